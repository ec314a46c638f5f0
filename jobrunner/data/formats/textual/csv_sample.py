"""Samples of CSV files: their size, a cache of what they have shown, and the search for line breaks in fields."""

import os
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import TypeVar, cast

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.quotes import may_span_lines
from jobrunner.data.storage.filesystem import map_urls, open_input, read_exactly
from jobrunner.data.storage.urls import is_local, local_path
from jobrunner.support.spec.plan_values import InputFile

_Answer = TypeVar("_Answer")

SAMPLE_BLOCK_BYTES = 1 << 18  # The size of a read when rows are sampled.

# Decompressed bytes, divided equally among the sampled files (at least one block each).
SAMPLE_BYTES = 16 << 20

SAMPLED_FILES = 32  # The first file that contains each column is sampled too.

# The number of ranges sampled from a file that is larger than its part of SAMPLE_BYTES.
WINDOWS = 8

# A smaller input is quick to sample, and could be rewritten within one tick of the file system's clock.
_CACHED_BYTES_MIN = 1 << 20

_ANSWERS_MAX = 64
_answers: OrderedDict[Hashable, object] = OrderedDict()


def sample_once(files: Sequence[InputFile], sample: Callable[[], _Answer], *, question: Hashable) -> _Answer:
    """Return `sample()`, or its earlier result if `files` have not changed since. Raises OSError.

    `question` must contain everything else that the result depends on.
    """
    has_versions = all(file.etag or is_local(file.url) for file in files)
    if not has_versions or sum(file.bytes for file in files) < _CACHED_BYTES_MIN:
        return sample()

    # Tools such as `cp -p` set the modification time, but nothing can set the change time.
    change_times = tuple(os.stat(local_path(file.url)).st_ctime_ns for file in files if is_local(file.url))
    key = (question, tuple(files), change_times)

    answer = _answers.pop(key, None)
    if answer is None:
        answer = sample()
    _answers[key] = answer
    if len(_answers) > _ANSWERS_MAX:
        _answers.popitem(last=False)
    return cast(_Answer, answer)


def sample_spans_lines(files: Sequence[InputFile], dialect: Dialect) -> bool:
    """Return whether a row may span lines, in windows like those from which types are inferred."""
    sampled = files[:: -(-len(files) // SAMPLED_FILES)]
    sample = partial(_has_odd_window, sampled, dialect)
    return sample_once(sampled, sample, question=("spans lines", dialect))


def _has_odd_window(sampled: Sequence[InputFile], dialect: Dialect) -> bool:
    budget_bytes = SAMPLE_BYTES // len(sampled)
    window_bytes = max(SAMPLE_BLOCK_BYTES, budget_bytes // WINDOWS)
    count = max(2, budget_bytes // window_bytes)

    def has_odd_line(window: tuple[InputFile, int]) -> bool:
        file, start = window
        with open_input(file) as stream:
            stream.seek(start)
            data = read_exactly(stream, window_bytes)
        return may_span_lines(data.partition(b"\n")[2] if start else data, dialect)

    windows = {
        (file, max(0, file.bytes - window_bytes) * step // (count - 1)) for file in sampled for step in range(count)
    }
    return any(map_urls(has_odd_line, list(windows), urls=[file.url for file in sampled]))
