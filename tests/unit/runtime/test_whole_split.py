"""`@whole_split`: a map function that is called once a task, with an iterator of its records."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from jobrunner import Each, Job, SpecError, Sum, TotalOrder, batch, whole_split
from jobrunner.api.prepare import make_request, prepare, resolve_settings
from jobrunner.runtime.user_code import UserCodeError
from jobrunner.testing import run_inline
from tests.support.map_fakes import mapped


def by_line(line: str) -> Iterator[tuple[str, int]]:
    yield line[:1], 1


@whole_split
def by_split(lines: Iterator[str]) -> list[tuple[str, int]]:
    totals: dict[str, int] = {}
    for line in lines:
        totals[line[:1]] = totals.get(line[:1], 0) + 1
    return list(totals.items())


@whole_split
class Adding:
    def setup(self) -> Iterator[tuple[str, int]]:
        yield "setup", 1

    def __call__(self, lines: Iterator[str]) -> None:
        self.count = sum(1 for _ in lines)

    def close(self) -> Iterator[tuple[str, int]]:
        yield "lines", self.count


def test_it_gives_what_the_same_function_of_one_record_gives() -> None:
    """The mark would change results, not only their price."""
    lines = ["ab", "ba", "ac", "c", ""]
    assert run_inline(Job(map=by_split, reduce=Sum()), lines) == run_inline(Job(map=by_line, reduce=Sum()), lines)


def test_all_pieces_of_a_split_are_one_stream(tmp_path: Path) -> None:
    """Called once a piece, a class would set its totals back in the middle of a task."""
    (tmp_path / "in").write_text("".join(f"{number}\n" for number in range(10_000)))
    source = mapped(tmp_path / "in", Adding)
    assert list(source.pairs()) == [("setup", 1), ("lines", 10_000)]
    assert source.counters()["input.records"] == 10_000


def test_an_error_has_the_place_of_the_record_that_was_taken_last(tmp_path: Path) -> None:
    """Nobody else knows which of a million lines it was."""
    (tmp_path / "in").write_text("1\n2\n3\nx\n5\n")

    @whole_split
    def numbers(lines: Iterator[str]) -> Iterator[tuple[str, int]]:
        for line in lines:
            yield "sum", int(line)

    source = mapped(tmp_path / "in", numbers)
    with pytest.raises(UserCodeError) as caught, source.locate_errors():
        list(source.pairs())
    assert caught.value.position.offset == 6


def test_a_total_order_samples_it(tmp_path: Path) -> None:
    """The sample goes through the map, which here wants an iterator."""
    (tmp_path / "in").write_text("".join(f"{number:03}\n" for number in range(300)))

    @whole_split
    def lines_of(lines: Iterator[str]) -> Iterator[tuple[str, None]]:
        return ((line, None) for line in lines)

    job = Job(map=lines_of, reduce=Each(), partition=TotalOrder())
    request = make_request(job, input=tmp_path / "in", output=tmp_path / "out", reducers=3)
    cuts = prepare(job, request, resolve_settings(None), slots=lambda: 2).plan.shuffle.cuts
    assert cuts is not None and [cut[1:] for cut in cuts] == [b"100", b"200"]


def test_a_batch_function_cannot_be_one() -> None:
    """One of the two marks would be without effect."""

    @batch
    @whole_split
    def both(lines: pa.RecordBatch) -> pa.RecordBatch:
        return lines

    with pytest.raises(SpecError, match="found both @batch and @whole_split"):
        Job(map=both, reduce=Sum())
