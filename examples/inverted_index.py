"""Build an inverted index that maps each word to the files that contain it.

jobrunner run examples/inverted_index.py examples/data/rhymes
"""

import os
import re
from collections.abc import Iterator

from jobrunner import Job, task


def words(line: str) -> Iterator[tuple[str, str]]:
    split = task().split
    assert split is not None, "a map task always has a split"
    for word in re.findall(r"\w+", line.lower()):
        yield word, os.path.basename(split.path)


def once(word: str, names: Iterator[str]) -> Iterator[tuple[str, str]]:
    """Deduplicate the file names within a map task, so that each is shuffled only once per word."""
    for name in sorted(set(names)):
        yield word, name


def files(word: str, names: Iterator[str]) -> Iterator[tuple[str, str]]:
    yield word, " ".join(sorted(set(names)))


job = Job(map=words, combine=once, reduce=files)
