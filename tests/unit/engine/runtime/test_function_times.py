"""The time in each user function. The clock advances only when a function spends time, so the results are exact."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.engine.functions.timing import function_times, timed_as_input
from jobrunner.engine.functions.user_function import TimedCalls
from jobrunner.support.spec.notes import FunctionLabel
from tests.support.fakes import fake_time
from tests.support.fakes.fake_time import spend

LABEL = FunctionLabel("map", "f")


@pytest.fixture(autouse=True)
def _fake_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(function_times, "clock", fake_time.clock)
    function_times.begin()


def times(result: jr.JobResult) -> dict[str, Any]:
    """Return the seconds of each function, together with those of its setup if there are any."""
    found: dict[str, Any] = {}
    for one in (function for stage in result.status.stages for function in stage.functions):
        seconds = (one.seconds, one.setup_seconds) if one.setup_seconds else one.seconds
        found[f"{one.role} {one.name.partition(' (')[0]}"] = seconds
    return found


class Words:
    def setup_slot(self) -> None:
        spend(100)

    def setup(self) -> None:
        spend(10)

    def __call__(self, number: int) -> Any:
        for _ in range(2):
            spend(1)
            yield number % 2, 1

    def close(self) -> Any:
        spend(5)
        yield 0, 0


def add(cost: int, key: int, values: Any) -> Any:
    spend(cost)
    yield key, sum(values)


def route(key: int, reducers: int) -> int:
    spend(7)
    return 0


def test_job_reports_each_function_and_its_setup(tmp_path: Path) -> None:
    job = jr.Job(map=Words, combine=partial(add, 3), reduce=partial(add, 4), partition=route)
    result = job.run(items=range(8), output=tmp_path / "out", inline=True, mappers=2, reducers=2)
    assert times(result) == {"map Words": (26, 120), "combine add": 12, "partition route": 28, "reduce add": 8}
    assert not any("Words" in name for name in result.counters)


def parse(row: Any) -> Any:
    spend(1)
    return row


def lookup(row: Any) -> Any:
    spend(20)
    yield row
    spend(10)
    return [row]


def parity(row: Any) -> int:
    spend(2)
    return int(row["n"] % 2)


def embed(batch: pa.RecordBatch) -> Any:
    spend(3)
    yield batch


def first(key: int, rows: Any) -> Any:
    held = list(rows)
    spend(4 * len(held))
    return held[:1]


def double(number: int) -> int:
    spend(5)
    return 2 * number


def test_dataset_reports_each_function_without_its_neighbours(tmp_path: Path) -> None:
    rows = jr.from_arrow(pa.table({"n": range(6)})).with_columns(m=jr.apply(double, "n", type="int64"))
    rows = rows.map(parse).flat_map(lookup).filter(parse).map_batches(embed, batch_size=4)
    groups = rows.groupby(parity).map_groups(first)
    result = groups.write_json(tmp_path / "out", inline=True, mappers=1)
    assert times(result) == {
        "apply double": 30, "map parse": 6, "flat_map lookup": 180, "filter parse": 12, "map_batches embed": 9,
        "key parity": 24, "map_groups first": 48,
    }  # fmt: skip
    text = groups.explain()
    assert "180.00 s in flat_map lookup (test_function_times.py:" in text
    assert "advice: The slowest function is lookup (test_function_times.py:" in text


@pytest.mark.parametrize(
    "keyed",
    [
        lambda rows: rows.groupby(parity).aggregate(count=jr.Count()),
        lambda rows: rows.groupby("n").map_groups(first, sort_by=parity),
        lambda rows: rows.sort(parity),
        lambda rows: rows.join(jr.from_items([{"k": 1}]), parity, right_on="k", broadcast=True),
    ],
)
def test_key_function_is_reported(keyed: Callable[[Any], Any], tmp_path: Path) -> None:
    rows = jr.from_items([{"n": number} for number in range(6)])
    assert times(keyed(rows).write_json(tmp_path / "out", inline=True, mappers=1))["key parity"] == 12


def flaky(row: Any) -> Any:
    spend(1)
    yield {"inverse": 1 / row["n"]}


@pytest.mark.parametrize("is_dataset", [False, True])
def test_failed_calls_take_time_too_and_are_kept_with_their_row(is_dataset: bool, tmp_path: Path) -> None:
    source = tmp_path / "in.parquet"
    pq.write_table(pa.table({"n": [3, 2, 1, 0, 1, 2]}), source)
    if is_dataset:
        result = jr.read_parquet(source).flat_map(flaky, on_error="keep").write_json(tmp_path / "out", inline=True)
    else:
        job = jr.Job(map=flaky, on_error="keep", input_format="parquet", output_format="jsonl")
        result = job.run(input=source, output=tmp_path / "out", inline=True)
    assert list(times(result).values()) == [6]
    assert [(one["line"], one["byte"]) for one in jr.open_output(tmp_path / "out", name="bad_records")] == [(4, None)]


def test_async_function_reports_how_long_tasks_waited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()

    async def fetch(number: int) -> Any:
        await asyncio.sleep(0.05)
        yield number, 1

    result = jr.Job(map=fetch, rate_limit=1000).run(items=[1], output=tmp_path / "out", inline=True)
    (function,) = result.status.stages[0].functions
    assert function.is_async and function.is_rate_limited and function.seconds > 0


def consume(calls: TimedCalls, count: int, *, returns_iterable: bool = False) -> int:
    """Make `count` calls, with 1 microsecond of other work after each result. Return the number of results."""
    results = 0
    for call, run in calls.runs(number for number in range(count)):
        for number in run:
            for _ in call(number) if returns_iterable else [call(number)]:
                spend(1e-6)
                results += 1
    return results


def test_cheap_calls_are_estimated_from_few_readings_of_the_clock() -> None:
    readings = fake_time.readings()
    assert consume(TimedCalls(lambda _: spend(1e-5), LABEL, returns_iterable=False), 100_000) == 100_000
    assert fake_time.readings() - readings < 3_000
    assert function_times.notes()[0].us == pytest.approx(1_000_000, rel=0.02)


def test_long_generator_is_sampled_too() -> None:
    def many(_: object) -> Iterator[None]:
        for _ in range(100_000):
            yield spend(1e-5)

    readings = fake_time.readings()
    assert consume(TimedCalls(many, LABEL, returns_iterable=True), 1, returns_iterable=True) == 100_000
    assert fake_time.readings() - readings < 3_000
    assert function_times.notes()[0].us == pytest.approx(1_000_000, rel=0.02)


def test_rare_slow_calls_are_all_timed() -> None:
    consume(TimedCalls(lambda number: spend(number % 200 == 199), LABEL, returns_iterable=False), 5_000)
    assert function_times.notes()[0].us == 25_000_000


def test_producing_the_input_is_not_the_time_of_its_reader() -> None:
    def read(parts: Iterator[None]) -> None:
        for _ in parts:
            spend(1)

    TimedCalls(read, LABEL, returns_iterable=False).call(timed_as_input(timed_as_input(spend(10) for _ in range(3))))
    assert function_times.notes()[0].us == 3_000_000
