"""`@whole_split`: map functions that are called once per task with an iterator over its records."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from jobrunner import Identity, Job, SpecError, Sum, TotalOrder, batch, whole_split
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.runtime.user_code import UserCodeError
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing import run_inline
from tests.support.inline.map_fakes import mapped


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


def test_whole_split_matches_per_record_function() -> None:
    """The decorator must affect only performance, not results."""
    lines = ["ab", "ba", "ac", "c", ""]
    assert run_inline(Job(map=by_split, reduce=Sum()), lines) == run_inline(Job(map=by_line, reduce=Sum()), lines)


def test_all_chunks_of_split_form_one_stream(tmp_path: Path) -> None:
    """If called once per chunk, a class would reset its totals in the middle of a task."""
    (tmp_path / "in").write_text("".join(f"{number}\n" for number in range(10_000)))
    source = mapped(tmp_path / "in", Adding)
    assert list(source.results()) == [("setup", 1), ("lines", 10_000)]
    assert source.tally()[0]["input.records"] == 10_000


def test_error_has_position_of_last_consumed_record(tmp_path: Path) -> None:
    """The user has no other way to find one line among a million."""
    (tmp_path / "in").write_text("1\n2\n3\nx\n5\n")

    @whole_split
    def numbers(lines: Iterator[str]) -> Iterator[tuple[str, int]]:
        for line in lines:
            yield "sum", int(line)

    source = mapped(tmp_path / "in", numbers)
    with pytest.raises(UserCodeError) as caught, source.locate_errors():
        list(source.results())
    assert caught.value.position.offset == 6


def test_total_order_samples_whole_split_function(tmp_path: Path) -> None:
    """The sample passes through the map function, which here expects an iterator."""
    (tmp_path / "in").write_text("".join(f"{number:03}\n" for number in range(300)))

    @whole_split
    def lines_of(lines: Iterator[str]) -> Iterator[tuple[str, None]]:
        return ((line, None) for line in lines)

    job = Job(map=lines_of, reduce=Identity(), partition=TotalOrder())
    request = make_request(job, input=tmp_path / "in", output=tmp_path / "out", reducers=3)
    range_bounds = prepare(request, checked_settings(None), slots=lambda: 2).plan.stages[0].shuffle.range_bounds
    assert range_bounds is not None and [bound[1:] for bound in range_bounds] == [b"100", b"200"]


def test_batch_and_whole_split_cannot_be_combined() -> None:
    """One of the two decorators would have no effect."""

    @batch
    @whole_split
    def both(lines: pa.RecordBatch) -> pa.RecordBatch:
        return lines

    with pytest.raises(SpecError, match="cannot have both @batch and @whole_split"):
        Job(map=both, reduce=Sum())
