"""`on_error`, `retries` and `max_error_rate`, in jobs and in every kind of stage of a dataset."""

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.formats import bad_records
from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.runtime import record_errors
from jobrunner.support.ids import AttemptId, StageName, job_id_from_number
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.plan_values import InputPlan
from jobrunner.testing import run_inline

Row = dict[str, Any]

HERE: dict[str, Any] = {"inline": True, "slots": 2}
ROWS = [{"n": n} for n in range(12)]
BAD = [3, 8]
GOOD = [n for n in range(12) if n not in BAD]
SCHEMA = pa.schema({"n": "int64"})


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def kept() -> list[Row]:
    return list(jr.open_output("out", name="bad_records"))


def written() -> list[int]:
    return sorted(row["n"] for row in jr.open_output("out"))


def check(row: Row) -> Row:
    if row["n"] in BAD:
        raise ValueError(f"cannot take {row['n']}")
    return row


class Flaky:
    """A function that fails twice for each even number, and always for those in BAD."""

    def setup(self) -> None:
        self.tries = Counter[int]()

    def __call__(self, row: Row) -> Any:
        jr.counter("tries").add()
        self.tries[row["n"]] += 1
        if row["n"] % 2 == 0 and self.tries[row["n"]] <= 2:
            raise ConnectionError
        return check(row)


class AsyncFlaky(Flaky):
    async def __call__(self, row: Row) -> Any:
        await asyncio.sleep(0)
        return super().__call__(row)


class FlakyGenerator(Flaky):
    """It also destroys its argument, and fails only after it has yielded."""

    def __call__(self, row: Row) -> Iterator[Row]:
        row["m"] = number = row.pop("n")
        yield {"n": number}
        super().__call__({"n": number})


class AsyncFlakyGenerator(FlakyGenerator):
    async def __call__(self, row: Row) -> AsyncIterator[Row]:
        for result in super().__call__(row):
            yield result
            await asyncio.sleep(0)


# The even numbers and 3 take three tries.
TRIES = 3 * 7 + 5

SOURCES: dict[str, Callable[[], jr.Dataset[Row]]] = {
    "records": lambda: jr.from_items(ROWS),
    "table": lambda: jr.from_arrow(pa.Table.from_pylist(ROWS)),
    "sorted records": lambda: jr.from_items(ROWS).sort("n"),
    "grouped table": lambda: jr.from_arrow(pa.Table.from_pylist(ROWS)).groupby("n").aggregate(c=jr.Count()).drop("c"),
}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("method", "function"),
    [
        ("map", Flaky),
        ("map", AsyncFlaky),
        ("filter", Flaky),
        ("filter", AsyncFlaky),
        ("flat_map", FlakyGenerator),
        ("flat_map", AsyncFlakyGenerator),
    ],
)
@pytest.mark.ci_cases("map-Flaky-*", "*-table", "flat_map-*-records")
def test_each_record_is_written_or_kept_once(source: str, method: str, function: type) -> None:
    """The sort follows so that the function's stage is not the last one, and its output is sampled."""
    rows = getattr(SOURCES[source](), method)(function, on_error="keep", retries=2, retry_delay=0)
    result = rows.sort("n").write_json("out", **HERE)
    assert written() == GOOD
    assert sorted((one["record"]["n"], one["reason"]) for one in kept()) == [
        (n, f"ValueError: cannot take {n}") for n in BAD
    ]
    assert {(one["job_id"], one["function"]) for one in kept()} == {(result.id, function.__name__)}
    assert (result.counters["input.bad_records"], result.counters["tries"]) == (2, TRIES)


@pytest.mark.parametrize("function", [FlakyGenerator, AsyncFlakyGenerator])
def test_job_repeats_calls(function: type) -> None:
    job = jr.Job(map=function, on_error="keep", retries=2, retry_delay=0, output_format="jsonl")
    result = job.run(items=ROWS, output="out", job_id="night 1", **HERE)
    assert result.report.rows_rejected == 2 and {one["job_id"] for one in kept()} == {"night 1"}
    assert (written(), result.counters["tries"]) == (GOOD, TRIES)
    assert [one["record"] for one in kept()] == [{"n": n} for n in BAD]


@pytest.mark.parametrize("function", [Flaky, AsyncFlaky])
def test_last_error_fails_the_job_without_on_error(function: type) -> None:
    assert jr.from_items(ROWS[:3]).map(function, retries=2, retry_delay=0).collect(**HERE) == ROWS[:3]
    with pytest.raises(jr.TaskError, match=r"cannot take 3\n\(the last of 3 tries\)"):
        jr.from_items(ROWS).map(function, retries=2, retry_delay=0).collect(**HERE)
    with pytest.raises(jr.TaskError, match="ConnectionError"):
        jr.from_items(ROWS).map(function, retries=1, retry_delay=0).collect(**HERE)


class Noting(Flaky):
    def __call__(self, row: Row) -> Any:
        jr.named_output("seen").write(row)
        return [super().__call__(row)]


class AsyncNoting(Noting):
    async def __call__(self, row: Row) -> Any:
        return super().__call__(row)


@pytest.mark.parametrize("function", [Noting, AsyncNoting])
def test_only_last_try_writes_to_named_outputs(function: type) -> None:
    outputs: dict[str, list[Row]] = {}
    run_inline(
        jr.Job(map=function, on_error="skip", retries=2, retry_delay=0, outputs={"seen": "jsonl"}),
        ROWS,
        outputs=outputs,
    )
    assert outputs == {"seen": ROWS}


def test_pauses_grow_up_to_a_limit_and_report_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    calls: list[float] = []
    reports: list[float] = []
    monkeypatch.setattr(time, "sleep", slept.append)

    def fail(record: object) -> list[object]:
        calls.append(sum(slept))
        raise OSError

    attempt = AttemptId(job_id_from_number(1), StageName("map"), 0, 0)
    task = Task(attempt, {}, "", on_progress=lambda: reports.append(sum(slept)), clock=lambda: sum(slept))
    task.bad_records = bad_records.BadRecords(InputPlan(None))
    with running(task):
        assert list(record_errors.ErrorGuard(ErrorPolicy("skip", 10), CallLimits()).each(fail, ["a"])) == [()]
    for number in range(10):
        assert 0.74 < (calls[number + 1] - calls[number]) / min(60, 2**number) < 1.01
    assert max(after - before for before, after in zip([0, *reports], [*reports, sum(slept)], strict=True)) < 0.5


@pytest.mark.parametrize("concurrency", [None, 2])
@pytest.mark.parametrize("method", ["job", "map", "flat_map", "filter"])
def test_retry_delay_is_first_pause(method: str, concurrency: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    waited: list[float] = []
    pauses = record_errors.ErrorGuard.pauses
    monkeypatch.setattr(
        record_errors.ErrorGuard, "pauses", lambda guard, tries: waited.append(sum(pauses(guard, tries))) or []
    )
    options = {"retries": 2, "retry_delay": 8, "concurrency": concurrency}
    if method == "job":
        run = partial(jr.Job(map=check, **options).run, items=[{"n": 3}], output="out")
    else:
        run = getattr(jr.from_items([{"n": 3}]), method)(check, **options).count
    with pytest.raises(jr.TaskError, match="cannot take 3"):
        run(**HERE)
    first, second = waited
    assert 5.9 < first < 8.1 and 11.9 < second < 16.1


async def same(row: Row) -> Row:
    return row


@pytest.mark.parametrize("guarded", [dict, same])
def test_errors_of_neighbours_are_not_skipped(guarded: Any) -> None:
    rows = jr.from_items(ROWS)
    for failing in (rows.map(check).map(guarded, on_error="skip"), rows.map(guarded, on_error="skip").map(check)):
        with pytest.raises(jr.TaskError, match="cannot take 3"):
            failing.count(**HERE)
    with pytest.raises(jr.TaskError, match=r"converting the results of .* 12 of 12"):
        rows.map(guarded, on_error="skip", schema=pa.schema({"n": "bool"})).collect(**HERE)


def test_dataset_that_is_used_twice_keeps_a_record_once() -> None:
    rows = jr.from_items(ROWS).map(check, on_error="keep", schema=SCHEMA)
    result = rows.union(rows).distinct().write_parquet("out", **HERE)
    assert (written(), len(kept()), result.counters["input.bad_records"]) == (GOOD, 2, 2)


def test_filter_before_outer_join_and_regrouped_stage_keep_records() -> None:
    right = jr.from_items(ROWS).filter(check, on_error="keep")
    joined = jr.from_items(ROWS).join(right, on="n", how="outer")
    rows = joined.map(check, on_error="keep").map(lambda row: {"n": row["n"], "odd": row["n"] % 2})
    rows.write_parquet("out", partition_by=["odd"], reducers=2, **HERE)
    assert written() == GOOD
    assert Counter(one["function"] for one in kept()) == {"check": 2, "check #2": 2}


def test_each_step_of_a_job_keeps_records() -> None:
    first = jr.Step(map=lambda row: [(check(row)["n"], 1)], reduce=jr.Sum())
    second = jr.Step(map=lambda pair: [(1 // pair[0], 1)], reduce=jr.Sum())
    jr.Job(steps=[first, second], on_error="keep").run(items=ROWS, output="out", **HERE)
    assert [(one["function"], one["record"]) for one in kept()] == [
        ("lambda in 1-map", {"n": 3}),
        ("lambda in 1-map", {"n": 8}),
        ("lambda in 2-map", [0, 1]),
    ]


@pytest.mark.parametrize(
    ("build", "lines"),
    [
        (lambda rows: rows, [5, 10]),
        (lambda rows: rows.filter(jr.col("n") > 0).map(same), [5, 10]),
        (lambda rows: rows.map(dict, schema=SCHEMA), [None, None]),
    ],
)
def test_kept_record_has_its_own_line_or_none(build: Any, lines: list[int | None]) -> None:
    Path("in.jsonl").write_text("{oops\n" + "".join(f'{{"n": {n}}}\n' for n in range(5000)))
    rows = build(jr.read_json("in.jsonl")).map(check, on_error="keep")
    rows.write_json("out", settings={"input.bad_records": "keep"}, **HERE)
    assert [one["line"] for one in kept() if one["function"]] == lines
    assert [(one["line"], one["record"]) for one in kept() if not one["function"]] == [(1, "{oops")]
    table = pa.table(jr.open_output("out", name="bad_records"))
    assert sorted(table["record"].to_pylist()) == ['"{oops"', '{"n": 3}', '{"n": 8}']


def test_job_whose_calls_all_fail_leaves_the_old_output() -> None:
    jr.from_items(ROWS).write_json("out", **HERE)
    assert kept() == []
    options = {"mode": "overwrite", "max_error_rate": 1, **HERE}
    rows = jr.from_items(ROWS).map(lambda row: row, on_error="skip").map(lambda row: row["m"], on_error="skip")
    with pytest.raises(jr.TaskError, match=r"no call succeeded: lambda #2 failed for 12 of 12 .*KeyError: 'm'"):
        rows.union(jr.from_items(ROWS)).write_json("out", **options)
    with pytest.raises(jr.TaskError, match="no call succeeded"):
        jr.Job(map=lambda row: row["m"], on_error="keep").run(items=ROWS, output="out", **options)
    assert len(written()) == 12
    assert jr.from_items(ROWS).filter(lambda row: False).map(check, on_error="skip").count(**HERE) == 0


@pytest.mark.parametrize("mappers", [1, 4])
def test_rate_is_that_of_each_function_in_the_whole_job(mappers: int) -> None:
    """`check` fails for 2 of 12 records, and the lambda for 1 of 10."""
    rows = jr.from_items(ROWS[:4]).union(jr.from_items(ROWS[4:])).map(check, on_error="skip")
    rows = rows.map(lambda row: 1 / row["n"], on_error="skip")
    options = {"mappers": mappers, "settings": {"input.bad_records_max": 1}, **HERE}
    assert rows.count(max_error_rate=2 / 12, **options) == 9
    with pytest.raises(jr.TaskError, match=r"max_error_rate = 0\.16: check failed for 2 of 12 records \(16\.67%\)"):
        rows.count(max_error_rate=0.16, **options)
    with pytest.raises(jr.TaskError, match="bad_records_max = 1"):
        rows.count(**options)


def test_rate_also_limits_records_that_cannot_be_parsed() -> None:
    Path("in.jsonl").write_text("1\n{\n{\n2\n")
    options = {"settings": {"input.bad_records": "skip", "input.bad_records_max": 1}, **HERE}
    assert jr.read_json("in.jsonl").count(max_error_rate=0.5, **options) == 2
    with pytest.raises(jr.TaskError, match="parsing the input failed for 2 of 4"):
        jr.read_json("in.jsonl").count(max_error_rate=0.4, **options)


def test_kept_records_beyond_the_buffer_are_all_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bad_records, "_BUFFER_BYTES_MAX", 100_000)
    Path("in.csv").write_text("n\n" + "3\n" * 2000 + "1\n")
    rows = jr.read_csv("in.csv").map(check, on_error="keep").sort("n")
    rows.write_json("out", max_error_rate=1, settings={"input.consecutive_failures_max": 2001}, **HERE)
    assert sorted(one["line"] for one in kept()) == list(range(2, 2002))


def test_collect_keeps_records_only_with_an_output(caplog: pytest.LogCaptureFixture) -> None:
    rows = jr.from_items(ROWS).map(check, on_error="keep")
    assert [row["n"] for row in rows.collect(**HERE)] == GOOD
    assert "kept only with an output" in caplog.text and "check failed for 2 of 12 records" in caplog.text
    assert rows.count(output="out", **HERE) == 10
    assert len(kept()) == 2 and "all kept" in caplog.text


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda rows: rows.map(check, on_error="ignore"), "on_error= must be .*, not 'ignore'"),
        (lambda rows: rows.flat_map(check, retries=-1), "retries= must be .*, not -1"),
        (lambda rows: rows.filter(check, retries=True), "retries= must be .*, not True"),
        (lambda rows: rows.filter(jr.col("n") > 0, on_error="skip"), "with an expression"),
        (
            lambda rows: rows.map(check, retries=1, retry_delay=-1),
            "retry_delay= must be a number of seconds from 0 to 60, not -1",
        ),
        (lambda rows: rows.filter(check, retry_delay=1), "no effect without retries"),
        (
            lambda rows: jr.Job(map=check, retries=1, retry_delay="1s"),
            "retry_delay= must be a number of seconds from 0 to 60, not '1s'",
        ),
        (lambda rows: rows.to_job(retries=1), "whole dataset"),
        (lambda rows: rows.count(max_error_rate=5), "a share from 0 to 1"),
        (lambda rows: rows.count(max_error_rate=float("nan")), "a share from 0 to 1"),
        (lambda rows: jr.Job(map=jr.batch(lambda table: table), retries=1), "many records at once"),
        (lambda rows: jr.Job(map=check, outputs={"bad_records": "jsonl"}), "'main' and 'bad_records' are reserved"),
    ],
)
def test_invalid_arguments_are_refused(build: Any, message: str) -> None:
    with pytest.raises(jr.SpecError, match=message):
        build(jr.from_items(ROWS))


def leak_secrets(row: Row) -> Row:
    if row["n"] in BAD:
        raise ValueError(f"refused {jr.param('api_key')} and {os.environ['SHOP_PASSWORD']}")
    return row


@pytest.mark.parametrize("after_shuffle", [False, True])
def test_reason_of_kept_record_shows_no_secret(
    after_shuffle: bool, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SHOP_PASSWORD", "made-up-Lk2m90")
    rows = jr.from_items(ROWS)
    if after_shuffle:
        rows = rows.sort("n")

    result = rows.map(leak_secrets, on_error="keep").write_json("out", params={"api_key": "made-up-Zq7x41"}, **HERE)

    assert {row["reason"] for row in kept()} == {"ValueError: refused *** and ***"}
    assert "made-up" not in repr(result) + "".join(capfd.readouterr())
