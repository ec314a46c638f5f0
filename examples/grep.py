r"""Find the lines that match a regular expression, with their file names.

jobrunner run examples/grep.py examples/data/access --param 'pattern= 40[0-9] '

This is a map-only job: each map task writes one part, in input order.
"""

import functools
import re
from collections.abc import Iterator

from jobrunner import Job, counter, param, task


@functools.cache
def pattern() -> re.Pattern[str]:
    return re.compile(param("pattern"))


def matches(line: str) -> Iterator[tuple[str, str]]:
    if pattern().search(line):
        counter("matching_lines").add()
        split = task().split
        yield (split.path if split else ""), line


job = Job(map=matches)
