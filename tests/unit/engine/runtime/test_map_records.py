"""Per-record map functions: results, counts and error positions."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.runtime.user_code import UserCodeError
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.spec.scan_hints import ScanHints
from tests.support.inline.map_fakes import mapped


def numbers(line: str) -> Iterator[tuple[str, int]]:
    yield "lines", 1
    yield "sum", int(line)


def listed(line: str) -> list[tuple[str, int]] | None:
    return list(numbers(line)) if line else None


def add(source: Any, directory: Path, progress: Any = lambda: None) -> int:
    """Write map results to a writer, as an attempt does."""
    attempt = AttemptId(JobId("j-x"), StageName("map"), 0, 0)
    plan = ShufflePlan(reducers=1, compression="lz4")
    writer = MapOutputWriter(directory / "scratch", directory / "block", attempt, Token(1), 1, plan, Sum())
    with source.locate_errors():
        return writer.add(source.results(), progress)


@pytest.mark.parametrize("function", [numbers, listed])
@pytest.mark.parametrize("at", [0, 1, 700, 4_999, 9_999])
def test_error_names_failing_record(tmp_path: Path, function: Any, at: int) -> None:
    """Pairs are consumed in chunks of thousands, but the position must be exact."""
    lines = ["1\n"] * 10_000
    lines[at] = "x\n"
    (tmp_path / "in").write_text("".join(lines))
    with pytest.raises(UserCodeError) as caught:
        add(mapped(tmp_path / "in", function), tmp_path)
    assert caught.value.position.offset == 2 * at


@pytest.mark.parametrize("function", [numbers, listed])
def test_pair_count_is_exact_for_any_consumer(tmp_path: Path, function: Any) -> None:
    """The job's counter must match what its reducers receive."""
    (tmp_path / "in").write_text("1\n" * 3_000)
    assert add(mapped(tmp_path / "in", function), tmp_path) == 6_000
    assert len(list(mapped(tmp_path / "in", function).results())) == 6_000


def test_pairs_of_slow_record_report_progress(tmp_path: Path) -> None:
    """A chunk of 2,000 pairs at one per second would be mistaken for a hang."""
    told: list[int] = []
    seen: list[int] = []

    def slow(line: str) -> Iterator[tuple[str, int]]:
        for number in range(40):
            time.sleep(0)
            seen.append(len(told))
            yield "k", number

    (tmp_path / "in").write_text("1\n")
    task: Any = SimpleNamespace(
        clock=lambda: 0.0, progress=lambda: told.append(1), split=None, counter_values=dict, scan_hints=ScanHints()
    )
    assert len(list(mapped(tmp_path / "in", slow, task).results())) == 40
    # Fast steps double in size: 1, 2, 4, 8, 16 pairs.
    assert seen[-1] >= 4
