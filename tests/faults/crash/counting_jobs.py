"""Jobs that send extreme values to the masters."""

from collections.abc import Iterator

from jobrunner import Job, counter


def add_line(line: str) -> Iterator[tuple[str, int]]:
    counter("nanoseconds").add(int(line))
    yield line, 1


def long_column_name(line: str) -> Iterator[tuple[str, dict[str, int]]]:
    yield line, {"x" * int(line): 1}


job = Job(map=add_line)
wide_table = Job(map=long_column_name, output_format="arrow")
