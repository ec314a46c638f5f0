"""One program for new input, failed rows and a fixed function, with each kind of table."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from uuid import UUID

import pyarrow as pa
import pytest

import jobrunner as jr
from tests.support.stores.postgres import postgres

Table = tuple[jr.Dataset, Callable[..., jr.JobResult]]


@pytest.fixture(params=["delta", "iceberg", "sqlite", pytest.param("postgresql", marks=pytest.mark.extended)])
def table(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Table]:
    if request.param == "delta":
        yield jr.read_delta(tmp_path / "done"), partial(jr.Dataset.write_delta, url=tmp_path / "done")
    elif request.param == "iceberg":
        place = {"table": "lake.done", "catalog": tmp_path}
        yield jr.read_iceberg(**place), partial(jr.Dataset.write_iceberg, **place)
    else:
        with ExitStack() as stack:
            url = f"sqlite:///{tmp_path}/db" if request.param == "sqlite" else stack.enter_context(postgres()).url
            yield jr.read_database(url, "done"), partial(jr.Dataset.write_database, url=url, table="done")


def label(bad: tuple[int, ...], row: dict[str, int]) -> dict[str, int]:
    jr.counter("calls").add()
    assert row["id"] not in bad
    return row


@pytest.mark.parametrize("mode", [{"mode": "append"}, {"mode": "merge", "on": "id"}], ids=["append", "merge"])
def test_only_new_and_failed_rows_are_processed(table: Table, mode, caplog: pytest.LogCaptureFixture) -> None:
    done, write = table

    def calls(count: int, *bad: int) -> int:
        todo = jr.from_items([{"id": id} for id in range(count)]).skip_existing(done.select("id"), on="id")
        labels = todo.map(partial(label, bad), on_error="skip", schema={"id": "int64"})
        result = write(labels, max_error_rate=1, inline=True, **mode)
        return result.counters.get("calls", 0)

    assert calls(1, 0) == 1
    assert "does not exist yet" in caplog.text
    assert [calls(5, 3), calls(5, 3), calls(7), calls(7)] == [5, 1, 3, 0]
    assert done.sort("id").collect(inline=True) == [{"id": id} for id in range(7)]


def test_each_run_of_a_job_looks_for_the_table(tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text("id\n1\n2\n")
    todo = jr.read_csv(tmp_path / "in.csv").skip_existing(tmp_path / "done", on="id")
    assert (todo.count(), todo.take(1), todo.schema.names) == (2, [{"id": 1}], ["id"])

    job = todo.to_job(jr.Delta(mode="append"))
    assert [job.run(output=tmp_path / "done", inline=True).report.rows_inserted for _ in range(2)] == [2, 0]
    assert "skip_existing" in todo.filter(jr.col("id") > 0).explain()


def test_only_a_write_that_adds_rows_may_fail_all_calls(tmp_path: Path) -> None:
    rows = jr.from_items([{"id": 1}])
    rows.write_delta(tmp_path / "done", inline=True)
    failing = rows.map(partial(label, (1,)), on_error="keep")

    failing.write_delta(tmp_path / "done", mode="append", max_error_rate=1, masters=1)
    failing.write_delta(tmp_path / "done", mode="merge", on="id", max_error_rate=1, inline=True)
    with pytest.raises(jr.TaskError, match="no call succeeded"):
        failing.write_delta(tmp_path / "done", mode="overwrite", max_error_rate=1, inline=True)
    assert jr.read_delta(tmp_path / "done").count() == 1


def test_second_incremental_load_has_the_types_of_the_first(tmp_path: Path) -> None:
    for id, price in enumerate(["1.5", "7"]):
        path = tmp_path / f"{id}.csv"
        path.write_text(f"id,price\n{id},{price}\n")
        os.utime(path, (1e9, 1e9))
        todo = jr.read_csv(path, incremental=True).skip_existing(tmp_path / "done", on="id")
        labels = todo.select("id", cost=jr.col("price") * 2).map(lambda row: row | {"cost": str(row["cost"])})
        labels.write_delta(tmp_path / "done", mode="append", inline=True)

    assert {row["cost"] for row in jr.read_delta(tmp_path / "done").collect()} == {"3.0", "14.0"}


def test_directory_of_other_files_is_not_a_missing_table(tmp_path: Path) -> None:
    rows = jr.from_items([{"id": 1}])
    rows.write_parquet(tmp_path / "done", inline=True)

    with pytest.raises(jr.SpecError, match=r"^skip_existing: .* neither a Delta table nor empty .*read_parquet"):
        rows.skip_existing(tmp_path / "done", on="id").count(inline=True)
    assert rows.skip_existing(jr.read_parquet(tmp_path / "done"), on="id").count(inline=True) == 0


def test_every_kind_of_table_is_recognized_as_the_output(table: Table) -> None:
    done, write = table
    todo = jr.from_items([{"id": 1}]).skip_existing(done, on="id")
    for _ in ("missing", "existing"):
        with pytest.raises(jr.SpecError, match=r"skip_existing.* would delete"):
            write(todo, mode="overwrite", per_run=True, inline=True)
        write(todo, mode="append", inline=True)


def test_query_is_recognized_as_the_output(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/db"
    rows = jr.from_arrow(pa.table({"id": [1]}))
    rows.write_database(url, "done", inline=True)
    for database in (url, lambda: sqlite3.connect(tmp_path / "db")):
        todo = rows.skip_existing(jr.read_database(database, query="SELECT id FROM main.Done"), on="id")
        todo.write_database(url, "one", mode="overwrite", inline=True)
        with pytest.raises(jr.SpecError, match="would delete"):
            todo.write_database(url, "done", mode="overwrite", inline=True)


@pytest.mark.parametrize("on", ["id", ["id", "n"]], ids=str)
def test_uuid_is_found_in_any_form(on) -> None:
    ids = [UUID(int=0xA), UUID(int=0xB)]
    objects = jr.from_items([{"id": id, "n": 0} for id in ids])
    column = jr.from_arrow(pa.table({"id": pa.array([id.bytes for id in ids], pa.uuid()), "n": [0, 0]}))
    text = jr.from_arrow(pa.table({"id": list(map(str, ids)), "n": [0, 0]}))
    other_spelling = jr.from_items([{"id": id.hex.upper(), "n": 0} for id in ids])

    for rows, done in [(objects, text), (column, text), (objects, column), (text, column), (other_spelling, column)]:
        todo = rows.skip_existing(done.limit(1), on=on)
        assert todo.collect(inline=True, slots=1) == rows.collect(inline=True, slots=1)[1:]


def test_uuid_key_works_on_the_second_night(table: Table) -> None:
    done, write = table
    for count in (1, 2):
        todo = jr.from_items([{"id": UUID(int=id)} for id in range(count)]).skip_existing(done, on="id")
        write(todo, mode="append", inline=True)
    assert done.count(inline=True) == 2


def test_group_needs_the_whole_key(tmp_path: Path) -> None:
    todo = jr.from_items([{"id": 1, "part": 1}]).skip_existing(tmp_path / "done", on=["id", "part"])
    write = partial(jr.Dataset.write_delta, url=tmp_path / "done", inline=True)
    whole = todo.groupby("part", "id").aggregate(n=jr.Count())
    with pytest.raises(jr.SpecError, match=r"skip_existing.* per_run"):
        write(todo.groupby("id").aggregate(n=jr.Count()), mode="append")
    with pytest.raises(jr.SpecError, match="includes the key of skip_existing"):
        write(whole, mode="merge", on="id")
    assert write(whole.limit(5), mode="merge", on=["id", "part"]).report.rows_inserted == 1


@pytest.mark.parametrize("materializes", [False, True])
def test_part_of_a_row_must_not_be_set_aside(materializes: bool, tmp_path: Path) -> None:
    todo = jr.from_items([{"id": 1, "part": [1, 2]}]).skip_existing(tmp_path / "done", on="id")
    write = partial(jr.Dataset.write_delta, url=tmp_path / "done", mode="append", per_run=True, inline=True)
    for split in (todo.explode("part"), todo.flat_map(lambda row: [row, row], on_error="skip")):
        parts = split.materialize(inline=True) if materializes else split
        with pytest.raises(jr.SpecError, match=r"^map.* cannot skip or keep"):
            write(parts.map(dict, on_error="keep"))
        with pytest.raises(jr.SpecError, match=r"^the write cannot skip or keep"):
            write(parts, on_error="skip")
    assert write(parts).report.rows_inserted == 2


def test_step_that_may_divide_a_key_is_refused(tmp_path: Path) -> None:
    todo = jr.from_items([{"id": id, "part": [1, 2]} for id in range(2)]).skip_existing(tmp_path / "done", on="id")
    write = partial(jr.Dataset.write_delta, url=tmp_path / "done", mode="append", inline=True)

    write(todo.limit(1).explode("part").shuffle(seed=1))
    for divided in (todo.explode("part").sample(0.5), todo.flat_map(lambda row: [row, row]).limit(1)):
        for per_run in (False, True):
            with pytest.raises(jr.SpecError, match="only some rows of a key"):
                write(divided, per_run=per_run)


@pytest.mark.parametrize("materializes", [False, True])
def test_sample_picks_other_positions_in_each_run(table: Table, materializes: bool) -> None:
    done, write = table
    for night in range(2):
        rows = jr.from_items([{"night": night, "id": id} for id in range(40)])
        todo = rows.skip_existing(done, on=["night", "id"])
        if materializes:
            todo = todo.materialize(inline=True)
        write(todo.sample(0.5), mode="append", inline=True)
    ids = [row["id"] for row in done.collect(inline=True)]
    assert len(ids) < 2 * len(set(ids))


def test_stored_sample_of_new_rows_needs_per_run(tmp_path: Path) -> None:
    todo = jr.from_items([{"id": 1}]).skip_existing(tmp_path / "done", on="id")
    append = partial(todo.sample(1).materialize(inline=True).write_delta, tmp_path / "done", mode="append", inline=True)
    with pytest.raises(jr.SpecError, match="same positions"):
        append()
    assert append(per_run=True).report.rows_inserted == 1


def test_series_of_failures_only_warns_if_the_rows_return(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "in.csv").write_text("id\n0\n1\n2\n3\n")

    def run(*, skipped: str = "done", incremental: bool = False, rate: float = 1) -> jr.JobResult:
        todo = jr.read_csv(tmp_path / "in.csv", incremental=incremental).skip_existing(tmp_path / skipped, on="id")
        labels = todo.map(partial(label, (0, 1, 2)), on_error="keep")
        checks = {"negative": labels.filter(jr.col("id") < 0)}
        settings = {"input.consecutive_failures_max": 2}
        return labels.write_delta(
            tmp_path / "done", mode="append", max_error_rate=rate, checks=checks, settings=settings, inline=True
        )

    jr.from_items([{"id": 9}]).write_delta(tmp_path / "other", inline=True)
    for change in ({"skipped": "other"}, {"incremental": True}, {"rate": 0.9}):
        with pytest.raises(jr.TaskError, match="2 records in a row"):
            run(**change)
    assert run().report.rows_inserted == 1
    assert "may be an outage" in caplog.text


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_load_whose_calls_all_fail_records_nothing(inline: bool, tmp_path: Path) -> None:
    def run(*, rows: int, failures: int) -> jr.JobResult:
        path = tmp_path / f"{rows}.csv"
        path.write_text("\n".join(map(str, ["id", *range(rows)])))
        function = partial(label, tuple(range(failures)))
        labels = jr.read_csv(path, incremental=True).map(function, on_error="keep", schema={"id": "int64"})
        return labels.write_delta(tmp_path / "done", mode="append", max_error_rate=1, inline=inline)

    run(rows=99, failures=99)
    with pytest.raises(jr.TaskError, match="no call succeeded"):
        run(rows=100, failures=100)
    assert run(rows=100, failures=0).report.rows_inserted == 100
    assert run(rows=101, failures=100).report.rows_inserted == 1


@pytest.mark.parametrize("earlier", [[0], []], ids=["existing", "new"])
def test_overlapping_appends_write_no_key_twice(table: Table, earlier: list[int]) -> None:
    done, write = table
    append = partial(write, mode="append", inline=True)

    def todo(*ids: int | None) -> jr.Dataset:
        return jr.from_arrow(pa.table({"id": ids})).skip_existing(done.select("id"), on="id").materialize(inline=True)

    if earlier:
        append(todo(*earlier))
    first, overlapping, disjoint = todo(1, 2, None), todo(2, 3), todo(4, 4, None)
    append(first)
    with pytest.raises(jr.JobrunnerError, match=r"has the key \{'id': '?2"):
        append(overlapping)
    append(disjoint)
    assert done.sort("id").to_arrow(inline=True)["id"].to_pylist() == [*earlier, 1, 2, 4, 4, None, None]


def test_overlap_is_found_in_a_partition_column(tmp_path: Path) -> None:
    rows = jr.from_items([{"day": "monday", "n": 1}]).skip_existing(tmp_path / "done", on="day")
    append = partial(rows.materialize(inline=True).write_delta, tmp_path / "done", mode="append", partition_by="day")
    append(inline=True)
    with pytest.raises(jr.JobrunnerError, match="monday"):
        append(inline=True)


def test_key_may_return_if_only_a_part_of_the_table_is_skipped(table: Table) -> None:
    done, write = table
    for model in (1, 2, 2):
        todo = jr.from_items([{"id": 1, "model": model}]).skip_existing(done.filter(jr.col("model") == model), on="id")
        write(todo, mode="append", inline=True)
    assert done.count(inline=True) == 2


def test_rows_that_an_earlier_run_has_stored_are_not_appended_twice(tmp_path: Path) -> None:
    def run() -> None:
        todo = jr.from_items([{"id": 1}]).skip_existing(tmp_path / "done", on="id")
        stored = todo.materialize(output=tmp_path / "stored", job_id="monday", inline=True)
        stored.write_delta(tmp_path / "done", mode="append", inline=True)

    jr.from_items([{"id": 0}]).write_delta(tmp_path / "done", inline=True)
    run()
    with pytest.raises(jr.JobrunnerError, match="other versions of the input files or tables"):
        run()


def test_later_read_does_not_hide_that_the_table_was_missing(tmp_path: Path) -> None:
    todo = jr.from_items([{"id": 1}]).skip_existing(tmp_path / "done", on="id").materialize(inline=True)
    append = partial(todo.write_delta, tmp_path / "done", mode="append", inline=True)
    append()
    with pytest.raises(jr.JobrunnerError, match="has the key"):
        append(checks={"negative": jr.read_delta(tmp_path / "done").filter(jr.col("id") < 0)})


@pytest.mark.extended
def test_new_keys_need_no_further_privilege_and_ignore_the_collation() -> None:
    psycopg = pytest.importorskip("psycopg")
    with postgres() as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("""
            CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
            CREATE TABLE done (id text COLLATE any_case, label int);
            CREATE ROLE loader LOGIN;
            REVOKE TEMPORARY ON DATABASE postgres FROM public;
            GRANT CREATE ON SCHEMA public TO loader;
            GRANT SELECT, INSERT ON done TO loader""")
        url = server.url.replace("postgres@", "loader@")
        done = jr.read_database(url, "done")
        for id in "aAa":
            todo = jr.from_items([{"id": id, "label": 1}]).skip_existing(done, on="id")
            todo.write_database(url, "done", mode="append", inline=True)
        assert sorted(admin.execute("SELECT id FROM done")) == [("A",), ("a",)]


def test_missing_table_must_be_the_output(tmp_path: Path) -> None:
    todo = jr.from_items([{"id": 1}]).skip_existing(tmp_path / "dnoe", on="id")
    for rows in (todo, todo.materialize(inline=True)):
        with pytest.raises(jr.SpecError, match=r"dnoe.*not this job's output"):
            rows.write_delta(tmp_path / "done", mode="append", inline=True)
    assert todo.write_delta(tmp_path / "dnoe", inline=True).report.rows_inserted == 1
