"""Summaries of text outputs, by which the runner compares the sides."""

from collections.abc import Iterator

from benchmarks.runner.definition import BenchmarkError, Trial


def output_lines(trial: Trial) -> Iterator[bytes]:
    """Yield the lines of all parts, in the order of the parts' names."""
    for part in sorted(trial.output.glob("[!._]*")):
        yield from part.read_bytes().splitlines()


def lines_in_any_order(trial: Trial) -> tuple[int, int]:
    """Return the number of lines, and the sum of their hashes."""
    hashes = list(map(hash, output_lines(trial)))
    if not hashes:
        raise BenchmarkError("the output is empty")
    return len(hashes), sum(hashes)


def lines_in_order(trial: Trial) -> tuple[int, int]:
    """Return the number of lines, and a hash of their sequence."""
    hashes = tuple(map(hash, output_lines(trial)))
    if not hashes:
        raise BenchmarkError("the output is empty")
    return len(hashes), hash(hashes)
