"""Datasets on a real cluster."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.cli.output.formatting import status_text
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for
from tests.support.jobs.gates import wait_at_gate
from tests.support.pipelines.divided import DividedPipeline

# Of the whole worker, so a task cannot be retried with more.
MEMORY = 300 << 20

Side = tuple[int, int]
Table = jr.Dataset[dict[str, Any]]
HUGE_ROWS = 400_000  # Of 1,000 characters each, which exceeds MEMORY.
c = jr.col


def test_states_of_a_custom_aggregate_are_built_again_after_a_worker_is_killed(tmp_path: Path) -> None:
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    class InOrder(jr.Aggregate):
        def start(self, value: int) -> list[int]:
            return [value]

        def merge(self, left: list[int], right: list[int]) -> list[int]:
            return left + right

        def finish(self, state: list[int]) -> list[int]:
            wait_at_gate(gate, waiting)
            return state

    groups = jr.from_items(range(400)).groupby(lambda n: n % 2).aggregate(numbers=InOrder(), count=jr.Count())
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster, ThreadPoolExecutor() as pool:
        rows = pool.submit(groups.collect, cluster=cluster.directory, mappers=4)
        try:
            wait_until(lambda: waiting.exists() or rows.done(), what="a reduce task")
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
        finally:
            gate.touch()
        cluster.start_missing()
        assert rows.result(120) == [{"key": key, "numbers": [*range(key, 400, 2)], "count": 200} for key in (0, 1)]


def test_divided_keys_give_the_same_rows_after_a_kill_and_resume(tmp_path: Path) -> None:
    pipeline = DividedPipeline(tmp_path)
    pipeline.broken.touch()
    with cluster_for(tmp_path, masters=1, workers=2, slots=2) as cluster, ThreadPoolExecutor() as pool:
        write = partial(pipeline.dataset.write_parquet, pipeline.output, cluster=cluster.directory, mappers=3)
        pipeline.gate.touch()
        with pytest.raises(jr.TaskError, match="broken"):
            write()
        pipeline.gate.unlink()
        pipeline.broken.unlink()

        writing = pool.submit(write, resume=True)
        try:
            wait_until(lambda: pipeline.waiting.exists() or writing.done(), timeout_s=120, what="the last stage")
            assert any(stage.reused for job in cluster.client.jobs() for stage in job.stages)
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
        finally:
            pipeline.gate.touch()
        cluster.start_missing()
        writing.result(180)
    pipeline.check()


def test_key_filter_is_built_again_after_worker_and_leader_are_killed(tmp_path: Path) -> None:
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    def hold(number: int) -> dict[str, int]:
        wait_at_gate(gate, waiting)
        return {"id": number}

    items = jr.from_items(range(400)).map(hold, schema=pa.schema({"id": "int64"}))
    joined = items.join(jr.from_arrow(pa.table({"id": [7, 399]})), "id", broadcast=False)
    with cluster_for(tmp_path, masters=3, workers=1, slots=2) as cluster, ThreadPoolExecutor() as pool:
        writing = pool.submit(joined.write_parquet, tmp_path / "out", cluster=cluster.directory)
        try:
            wait_until(lambda: waiting.exists() or writing.done(), what="a task with the filter")
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
            cluster.kill_leader()
        finally:
            gate.touch()
        cluster.start_missing()
        result = writing.result(180)
    assert sorted(pq.read_table(tmp_path / "out")["id"].to_pylist()) == [7, 399]
    assert result.counters["join.filtered_rows"] == 398
    (building,) = [stage for stage in result.status.stages if stage.name.endswith("join-filter")]
    assert building.attempts["started"] > 1


def test_records_of_mixed_types_survive_kills_and_resume(tmp_path: Path) -> None:
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    def parse(number: int) -> dict[str, object]:
        return {"id": number % 300, "value": [number, str(number), {number}, None][number // 100]}

    def hold_and_fail(row: object) -> None:
        wait_at_gate(gate, waiting)
        raise jr.NonRetryableError("a bug")

    names = jr.from_items([{"id": 7, "name": "seven"}])
    rows = jr.from_items(range(400)).map(parse).distinct("id").join(names, "id", how="left").sort("id", descending=True)
    with cluster_for(tmp_path, masters=3, workers=1, slots=2) as cluster, ThreadPoolExecutor() as pool:
        options = {"cluster": cluster.directory, "reducers": 2}
        first_run = pool.submit(rows.map(hold_and_fail).collect, **options)
        try:
            wait_until(lambda: waiting.exists() or first_run.done(), what="the last stage")
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
            cluster.kill_leader()
        finally:
            gate.touch()
        cluster.start_missing()
        with pytest.raises(jr.TaskError, match="a bug"):
            first_run.result(180)

        found = rows.map(dict).collect(resume=True, **options)
        parsing = cluster.client.job(cluster.client.jobs()[0].id).status().stages[0]
        assert parsing.reused == parsing.tasks > 1
    assert found == [parse(number) | {"name": "seven" if number == 7 else None} for number in reversed(range(300))]


def test_sampled_and_spread_rows_survive_a_kill_and_resume(tmp_path: Path) -> None:
    gate, waiting, fixed = tmp_path / "gate", tmp_path / "waiting", tmp_path / "fixed"

    def label(row: dict[str, int]) -> int:
        while row["id"] > 550 and not fixed.exists():
            if gate.exists():
                raise jr.NonRetryableError("an outage")
            waiting.touch()
            jr.task().progress()
            time.sleep(0.02)
        return row["id"]

    pq.write_table(pa.table({"id": range(600)}), tmp_path / "in", row_group_size=100)
    sample = jr.read_parquet(tmp_path / "in").sample(0.5)
    labels = sample.repartition(3).filter(lambda row: row["id"] >= 400).map(label, concurrency=1)
    with cluster_for(tmp_path, masters=1, workers=1, slots=1) as cluster, ThreadPoolExecutor() as pool:
        first_run = pool.submit(labels.collect, cluster=cluster.directory, mappers=4)
        try:
            wait_until(lambda: waiting.exists() or first_run.done(), what="the last rows")
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
        finally:
            gate.touch()
        cluster.start_missing()
        with pytest.raises(jr.TaskError, match="an outage"):
            first_run.result(180)

        fixed.touch()
        found = labels.collect(cluster=cluster.directory, mappers=4, resume=True)
        stages = cluster.client.job(cluster.client.jobs()[0].id).status().stages
        assert all(stage.reused == stage.tasks for stage in stages[:5])
    assert found == [row["id"] for row in sample.collect(inline=True) if row["id"] >= 400]


def test_status_names_a_composite_hot_key(tmp_path: Path) -> None:
    sales = [{"country": "DE", "shop": 7 if id % 8 else id, "id": id} for id in range(4000)]
    key = ["country", "shop"]
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        for source in (jr.from_items(sales), jr.from_arrow(pa.Table.from_pylist(sales))):
            for skewed in (
                source.distinct("id").groupby(key).map_groups(lambda key, rows: [{"n": len(list(rows))}]),
                source.with_columns(previous=c("id").shift().over(key, order_by="id")),
                source.join(source.limit(1).select(*key), on=key, how="outer"),
                source.groupby(key).aggregate(ids=jr.Collect("id")),
            ):
                result = skewed.write_json(tmp_path / "out", mode="overwrite", cluster=cluster.directory, reducers=3)
                assert result.status.skew is not None
                hottest = result.status.skew.keys[0]
                assert (hottest.key, hottest.rows) == ("('DE', 7)", pytest.approx(3500, rel=0.2))


def test_status_names_functions_and_masters_find_a_misspelled_field(tmp_path: Path) -> None:
    @dataclass(frozen=True)
    class Sale:
        shop: str
        cents: int

    def parse(number: int) -> Sale:
        return Sale("ab"[number % 2], number)

    sales = jr.from_items(range(10)).map(parse)
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        where = cluster.directory
        assert sales.sort("cents", descending=True).take(2, cluster=where) == [parse(9), parse(8)]
        result = sales.groupby("shop").aggregate(total=jr.Sum("cents")).write_json(tmp_path / "out", cluster=where)
        with pytest.raises(jr.JobrunnerError, match="no record has the field 'cnets'"):
            sales.groupby("shop").aggregate(total=jr.Sum("cnets")).count(cluster=where)
    text = status_text(result.status)
    assert "map(parse) at test_datasets.py:" in text and "read 10 rows" in text and "wrote 2 rows" in text, text


def test_resume_reuses_the_stages_before_a_corrected_function(tmp_path: Path) -> None:
    """The correction adds a class, which changes the numbers by which the collected records refer to theirs."""

    @dataclass
    class Added:
        number: int

    @dataclass
    class Kept:
        number: int

    def crash(record: Kept) -> None:
        raise jr.NonRetryableError("a bug")

    ordered = jr.from_items(range(4)).map(Kept).sort("number")
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        with pytest.raises(jr.TaskError, match="a bug"):
            ordered.map(crash).collect(cluster=cluster.directory)
        corrected = ordered.map(lambda record: (Added(record.number), record))
        assert corrected.collect(cluster=cluster.directory, resume=True) == [(Added(n), Kept(n)) for n in range(4)]
        assert cluster.client.job(cluster.client.jobs()[0].id).status().stages[0].reused == 2
        twice = jr.from_items(["town"]).map(lambda name: [name, name])
        [[first, second]] = twice.collect(cluster=cluster.directory, reuse_processes=True)
        assert first == second and first is not second, "with reused processes, strings are pickled by value"
        # Their temporary outputs must outlast their cleanup.
        for job in cluster.client.jobs():
            cleanups = [one.state for one in cluster.client.job(job.id).attempts() if one.kind == "cleanup"]
            assert cleanups == ["done"]


@pytest.mark.parametrize(
    ("lefts", "rights"),
    [
        pytest.param((6_000, 100_000), (1, 1), marks=pytest.mark.extended),
        ((2, 1), (6_000, 100_000)),
        # A merge holds a dozen records, and the allocator frees them after a delay, so larger ones come near the limit.
        pytest.param((64, 5_000_000), (64, 5_000_000), marks=pytest.mark.extended),
    ],
    ids=["left", "right", "both"],
)
@pytest.mark.extended
def test_join_key_with_more_data_than_a_task_may_hold(lefts: Side, rights: Side, tmp_path: Path) -> None:
    """A side is a number of records and the size of each. All have one key."""

    def side(name: str, count: int, size: int) -> jr.Dataset[dict[str, Any]]:
        return jr.from_items(range(count)).map(lambda n: {"k": 1, name: n, f"{name}_text": "x" * size})

    joined = side("left", *lefts).join(side("right", *rights), "k")
    products = joined.map(lambda row: (row["left"] + 1) * (row["right"] + 1)).groupby(bool).aggregate(sum=jr.Sum())
    with cluster_for(tmp_path, SETTINGS | {"worker.memory_bytes": MEMORY}, masters=1, workers=1, slots=1) as cluster:
        result = products.collect(cluster=cluster.directory, mappers=3)
    assert result == [{"key": True, "sum": sum(range(lefts[0] + 1)) * sum(range(rights[0] + 1))}]


def _numbers(directory: Path, *, factor: int = 1) -> Table:
    """Store the numbers below 4,000 in four files. Those of the last are multiplied by `factor`."""
    directory.mkdir(exist_ok=True)
    for part in range(4):
        path = directory / f"{part}.parquet"
        ids = np.arange(1_000 * part, 1_000 * (part + 1))
        if part == 3 or not path.exists():
            values = ids * factor ** (part == 3)
            pq.write_table(pa.table({"id": ids, "key": ids % 7, "value": values}), path, row_group_size=250)
    return jr.read_parquet(directory)


def test_table_has_the_same_rows_in_the_same_order_after_its_shuffles_are_lost(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    waiting = tmp_path / "waiting"

    def hold(number: int) -> int:
        wait_at_gate(gate, waiting)
        return number

    numbers = _numbers(tmp_path / "numbers")
    totals = numbers.groupby("key").aggregate(median=jr.Quantile("value", 0.5), first=jr.First("id"))
    ordered = numbers.sample(0.5).join(totals, "key", broadcast=False).sort("median", descending=True)
    held = ordered.with_columns(id=jr.apply(hold, "id", type="int64"))
    with (
        cluster_for(tmp_path, masters=1, workers=2, slots=1) as cluster,
        ThreadPoolExecutor(1) as pool,
        ExitStack() as cleanup,
    ):
        cleanup.callback(gate.touch)
        result = pool.submit(held.to_arrow, reducers=3, cluster=cluster.directory)
        wait_until(lambda: waiting.exists() or result.done(), what="the last stage")
        cluster.kill_worker(0)
        cluster.kill_worker(1)
        gate.touch()
        cluster.start_missing()
        assert result.result(180) == ordered.to_arrow(inline=True)


@pytest.mark.extended
def test_resumed_table_reuses_only_what_an_edit_has_left_unchanged(tmp_path: Path) -> None:
    def crash(row: object) -> None:
        raise jr.NonRetryableError("a bug")

    def totals(*, value: Any = c("value") + 1, below: int = 3_900, factor: int = 1) -> Table:
        numbers = _numbers(tmp_path / "numbers", factor=factor)
        return numbers.filter(c("id") < below).groupby("key").aggregate(total=jr.Sum(value))

    def applied(function: Callable[[int], int]) -> dict[str, Any]:
        return {"value": jr.apply(function, "value", type="int64")}

    edits: list[tuple[dict[str, Any], dict[str, Any], int]] = [  # Before, after, and the number of reused scans.
        # `_numbers` writes the last file again.
        ({}, {}, 3),
        ({}, {"factor": 2}, 3),
        ({}, {"value": c("value") + 1.0}, 0),
        ({}, {"below": 3_100}, 0),
        (applied(lambda value: value + 1), applied(lambda value: value + 2), 0),
    ]
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        for number, (before, after, reused) in enumerate(edits):
            output = tmp_path / f"out{number}"
            with pytest.raises(jr.TaskError, match="a bug"):
                totals(**before).map(crash).write_json(output, cluster=cluster.directory, mappers=4)
            edited = totals(**after).map(dict)
            result = edited.write_json(output, cluster=cluster.directory, mappers=4, resume=True)
            assert sorted(map(repr, jr.open_output(output))) == sorted(map(repr, edited.collect(inline=True)))
            assert result.status.stages[0].reused == reused, after


def test_polars_expression_is_resumed_only_if_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pl = pytest.importorskip("polars")

    def crash(row: object) -> None:
        raise jr.NonRetryableError("a bug")

    def months(format: str) -> Table:
        # Polars does not print the format, so the two plans look the same.
        rows = jr.read_csv(tmp_path / "days.csv").select(month=pl.col("day").str.to_date(format).dt.month())
        return rows.groupby("month").aggregate(n=jr.Count())

    (tmp_path / "days.csv").write_text("day\n03/04/2026\n")
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster:
        for format, month, reused in [("%d/%m/%Y", 4, 1), ("%m/%d/%Y", 3, 0)]:
            output = tmp_path / f"out{month}"
            with pytest.raises(jr.TaskError, match="a bug"):
                months("%d/%m/%Y").map(crash).write_json(output, cluster=cluster.directory)
            result = months(format).map(dict).write_json(output, cluster=cluster.directory, resume=True)
            assert list(jr.open_output(output)) == [{"month": month, "n": 1}]
            assert result.status.stages[0].reused == reused

        monkeypatch.setattr(pl, "__version__", "2.2.99")
        with pytest.raises(jr.JobrunnerError, match=r"Polars 2\.2\.99, but a worker has Polars"):
            months("%d/%m/%Y").collect(cluster=cluster.directory)


def _characters(rows: Table) -> Table:
    return rows.aggregate(result=jr.Sum(c("text").str.len_chars()))


def _two_rows() -> Table:
    return jr.from_arrow(pa.table({"key": [1, 1]}))


def _huge_case(name: str, pipeline: Callable[[Table], Table], expected: float) -> object:
    marks = [pytest.mark.extended] * (name not in ("join", "CountDistinct"))
    return pytest.param(pipeline, expected, id=name, marks=marks)


@pytest.mark.parametrize(
    ("pipeline", "expected"),
    [
        _huge_case("join", lambda rows: _characters(_two_rows().join(rows, "key", how="outer")), 2_000 * HUGE_ROWS),
        _huge_case(
            "CountDistinct", lambda rows: rows.groupby("key").aggregate(result=jr.CountDistinct("text")), HUGE_ROWS
        ),
        _huge_case("sort", lambda rows: _characters(rows.sort("key").filter(bool)), 1_000 * HUGE_ROWS),
        _huge_case(
            "map_groups",
            lambda rows: rows.groupby("key").map_groups(lambda _, group: {"result": sum(1 for _ in group)}, "text"),
            HUGE_ROWS,
        ),
        _huge_case(
            "explode",
            lambda rows: _characters(rows.limit(600).with_columns(c=c("text").str.split("x")).explode("c")),
            1_000 * sum(1_001 - len(str(number)) for number in range(600)),
        ),
        _huge_case(
            "Quantile",
            lambda rows: (
                rows.join(jr.from_arrow(pa.table({"key": [1] * 60, "n": range(60)})), "key")
                .groupby("key")
                .aggregate(result=jr.Quantile("n", 0.5))
            ),
            29.5,
        ),
    ],
)
@pytest.mark.extended
def test_table_key_with_more_data_than_a_task_may_hold(
    pipeline: Callable[[Table], Table], expected: float, tmp_path: Path
) -> None:
    path = tmp_path / "huge.parquet"
    with pq.ParquetWriter(path, pa.schema({"key": "int64", "text": "string"}), compression="zstd") as writer:
        for numbers in np.arange(HUGE_ROWS).reshape(20, -1):
            texts = pc.utf8_rpad(pa.array(numbers).cast("string"), 1_000, "x")
            writer.write(pa.table({"key": np.ones_like(numbers), "text": texts}))
    with cluster_for(tmp_path, SETTINGS | {"worker.memory_bytes": MEMORY}, masters=1, workers=1, slots=1) as cluster:
        (row,) = pipeline(jr.read_parquet(path)).collect(cluster=cluster.directory, memory="256MiB")
    assert row["result"] == expected


@pytest.mark.extended
def test_windows_of_a_partition_larger_than_memory_survive_a_lost_worker(tmp_path: Path) -> None:
    gate, waiting = tmp_path / "gate", tmp_path / "waiting"

    def hold(batch: pa.RecordBatch) -> pa.RecordBatch:
        wait_at_gate(gate, waiting)
        return batch.drop_columns("text")

    ids = np.arange(HUGE_ROWS)
    texts = pc.utf8_lpad(pa.array(ids).cast(pa.string()), 1_000)
    table = pa.table({"id": ids, "key": ids * 0, "tie": ids % 2, "text": texts})
    pq.write_table(table, tmp_path / "rows.parquet", row_group_size=5_000)
    windows = jr.read_parquet(tmp_path / "rows.parquet").with_columns(
        number=jr.row_number().over("key", order_by="tie"),
        later=c("id").shift(-1).over("key", order_by="tie"),
        rows=jr.Count().over("key"),
    )

    settings = SETTINGS | {"worker.memory_bytes": MEMORY}
    with cluster_for(tmp_path, settings, masters=1, workers=1, slots=1) as cluster, ThreadPoolExecutor() as pool:
        writing = pool.submit(windows.map_batches(hold).write_parquet, tmp_path / "out", cluster=cluster.directory)
        try:
            wait_until(lambda: waiting.exists() or writing.done(), what="the first results")
            cluster.kill_worker(0)
            (cluster.directory / "worker-0").rename(tmp_path / "lost disk")
        finally:
            gate.touch()
        cluster.start_missing()
        writing.result(300)

    found = pq.read_table(tmp_path / "out").sort_by("number")
    in_order = [*range(0, HUGE_ROWS, 2), *range(1, HUGE_ROWS, 2)]
    assert found["id"].to_pylist() == in_order
    assert found["later"].to_pylist() == [*in_order[1:], None]
    assert found["rows"].unique().to_pylist() == [HUGE_ROWS]


def test_running_job_warns_of_expensive_calls_in_one_task(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    gate = tmp_path / "gate"

    def label(id: int) -> int:
        while not gate.exists():
            jr.task().progress()
            time.sleep(0.02)
        return id

    labels = jr.from_items([3]).flat_map(range).map(label, retries=1)
    with cluster_for(tmp_path, masters=1, workers=1, slots=2) as cluster, ThreadPoolExecutor() as threads:
        run = threads.submit(labels.collect, cluster=cluster.client)
        try:
            wait_until(lambda: "repartition()" in caplog.text, what="the warning")
        finally:
            gate.touch()
        assert run.result(120) == [0, 1, 2]

    (warning,) = (message for message in caplog.messages if "repartition()" in message)
    assert "map(label) at test_datasets.py" in warning
