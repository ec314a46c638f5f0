"""A job that fails on purpose, for practicing debugging. See docs/tutorial.md for a walkthrough.

jobrunner run examples/fails_on_purpose.py examples/data/access/monday.log

It sums the response sizes in an access log by status code. One line has "-" instead of a number.
"""

from collections.abc import Iterator

from jobrunner import Job, Sum


def sent(line: str) -> Iterator[tuple[str, int]]:
    status, size = line.split()[-2:]
    yield status, int(size)


job = Job(map=sent, reduce=Sum())
