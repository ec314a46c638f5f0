"""A job that adds each line of its input to a counter."""

from collections.abc import Iterator

from jobrunner import Job, counter


def add_line(line: str) -> Iterator[tuple[str, int]]:
    counter("nanoseconds").add(int(line))
    yield line, 1


job = Job(map=add_line)
