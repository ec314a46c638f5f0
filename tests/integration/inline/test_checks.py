"""`checks=` and `min_rows=`. The jobs run in this process."""

from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from tests.support.formats.tables import Lake

APPEND: dict[str, Any] = {"mode": "append", "inline": True}
MERGE: dict[str, Any] = {"mode": "merge", "on": "id", "inline": True}
NEGATIVE = jr.col("id") < 0


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def table(*ids: int) -> Any:
    return jr.from_arrow(pa.table({"id": pa.array(ids, pa.int64())}))


def records(*ids: object) -> Any:
    return jr.from_items([{"id": id} for id in ids])


def ids_in(dataset: Any) -> list[int]:
    return sorted(row["id"] for row in dataset.collect(inline=True))


def deliver(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.mark.parametrize(
    ("kind", "mode"),
    [("parquet", "overwrite"), ("delta", "merge"), ("delta", "overwrite"), ("iceberg", "append"), ("sqlite", "merge")],
)
@pytest.mark.ci_cases("parquet-*", "delta-merge", "sqlite-*")
def test_check_sees_old_destination_and_failure_leaves_nothing(tmp_path: Path, kind: str, mode: str) -> None:
    options = MERGE if mode == "merge" else APPEND | {"mode": mode}
    catalog = Lake("iceberg", tmp_path).catalog
    write = {
        "parquet": partial(jr.Dataset.write_parquet, url="out", mode="overwrite", inline=True),
        "delta": partial(jr.Dataset.write_delta, url="out", **options),
        "iceberg": partial(jr.Dataset.write_iceberg, table="shop.out", catalog=catalog, **options),
        "sqlite": partial(jr.Dataset.write_database, url="sqlite:///app.db", table="out", **options),
    }[kind]
    old = {
        "parquet": jr.read_parquet("out"),
        "delta": jr.read_delta("out"),
        "iceberg": jr.read_iceberg("shop.out", catalog=catalog),
        "sqlite": jr.read_database("sqlite:///app.db", table="out"),
    }[kind]

    def load(new: Any) -> Any:
        return write(new, checks={"new id": new.join(old, on="id", how="semi")}, min_rows=2, job_id="night")

    write(table(1, 2))
    files = set(filter(Path.is_file, tmp_path.rglob("*")))
    with pytest.raises(jr.TaskError, match=r"(?s)'new id' found 1 row.*'id': 2"):
        load(table(2, 3))
    with pytest.raises(jr.TaskError, match=r"1 row .*min_rows = 2"):
        load(table(3))
    assert set(filter(Path.is_file, tmp_path.rglob("*"))) == files and ids_in(old) == [1, 2]
    load(table(3, 4))
    assert load(table(3, 4)).report.outcome == "already committed"
    assert ids_in(old) == [1, 2] * (mode != "overwrite") + [3, 4]


@pytest.mark.parametrize("source", [table, records])
@pytest.mark.ci_cases("table")
def test_error_has_all_failed_checks_and_few_rows(source: Any) -> None:
    new = source(*range(100), 7)
    repeated = new.groupby("id").aggregate(n=jr.Count()).filter(jr.col("n") > 1)
    checks = {f"passes {n}": new.filter(NEGATIVE) for n in range(12)} | {"unique": repeated, "all": new.union(new)}
    for shows, rows in [(True, 4), (False, 0)]:
        with pytest.raises(jr.TaskError, match="'unique' found 1 row, check 'all' found 202 rows") as caught:
            new.write_delta("out", **MERGE, checks=checks, mappers=2, settings={"attempt.show_record": shows})
        assert str(caught.value).count("{'id'") == rows and "passes" not in str(caught.value)
    assert not Path("out").exists()


def counted(row: dict[str, int]) -> dict[str, int]:
    jr.counter("calls").add(1)
    return row


@pytest.mark.parametrize("schema", [None, pa.schema({"id": pa.int64()})])
def test_shared_dataset_is_computed_once_and_keeps_order(schema: Any) -> None:
    new = records(3, 1, 2).map(counted, schema=schema).sort("id")
    result = new.write_json("out", checks={"sign": new.filter(NEGATIVE)}, min_rows=3, reducers=2, inline=True)
    assert [row["id"] for row in jr.open_output("out")] == [1, 2, 3]
    assert result.counters["calls"] == 3 and "check('sign')" in new.explain()


def test_misspelled_field_does_not_pass() -> None:
    new = records(1)
    with pytest.raises(jr.TaskError, match="typo"):
        new.write_json("out", checks={"sign": new.filter(jr.col("typo") < 0)}, inline=True)


@pytest.mark.parametrize("options", [APPEND, MERGE])
def test_rejected_rows_do_not_count(options: dict[str, Any]) -> None:
    table(1, 2, 3).write_delta("out", inline=True)
    with pytest.raises(jr.TaskError, match=r"1 row .*min_rows"):
        records(1, "x").write_delta("out", **options, on_error="keep", min_rows=2)


@pytest.mark.parametrize("format", ["json", "parquet", "csv", "delta"])
@pytest.mark.parametrize("on_error", ["skip", "keep"])
@pytest.mark.parametrize("bad_id", [0, 3])
def test_results_that_cannot_be_written_do_not_count(format: str, on_error: Any, bad_id: int) -> None:
    rows = jr.from_items(range(4)).map(lambda id: {"id": object() if id == bad_id else id}, on_error=on_error)
    write = partial(getattr(rows, f"write_{format}"), "out", inline=True)
    with pytest.raises(jr.TaskError, match=r"3 rows .*min_rows = 4"):
        write(min_rows=4)
    write(min_rows=3)
    assert ids_in(getattr(jr, f"read_{format}")("out")) == sorted({0, 1, 2, 3} - {bad_id})


def test_check_reads_new_files_that_output_rules_out_and_records_none() -> None:
    deliver("in/region=eu/a.csv", "id\n1\n")
    deliver("in/region=us/a.csv", "id\n2\n")
    new = jr.read_csv("in", incremental=True)
    eu = new.filter(jr.col("region") == "eu")
    with pytest.raises(jr.TaskError, match="'only eu' found 1 row"):
        eu.write_delta("out", **APPEND, checks={"only eu": new.filter(jr.col("region") != "eu")})
    eu.write_delta("out", **APPEND, checks={"sign": new.filter(NEGATIVE).limit(1)})
    assert eu.write_delta("out", **APPEND, checks={"none": new}, min_rows=1).report.outcome == "nothing new"
    new.write_delta("out", **APPEND, checks={"no eu": eu})
    assert ids_in(jr.read_delta("out")) == [1, 2]


def test_files_of_check_alone_do_not_affect_written_columns() -> None:
    deliver("in/region=eu/a.csv", "id\n1\n")
    deliver("in/region=us/a.csv", "id,state\n2.5,NY\n")
    new = jr.read_csv("in", incremental=True)
    eu = new.filter(jr.col("region") == "eu").map(lambda row: jr.task().count("calls", 1) or row)
    eu.write_delta("unchecked", **APPEND)
    result = eu.write_delta(
        "out", **APPEND, checks={"known": eu.join(new, on="region", how="anti"), "sign": new.filter(NEGATIVE)}
    )
    assert jr.read_delta("out").schema == jr.read_delta("unchecked").schema
    assert result.counters["calls"] == 1


@pytest.mark.parametrize("kind", ["csv", "delta"])
def test_source_of_check_alone_is_not_recorded(kind: str) -> None:
    table(1).write("a", kind, inline=True)
    table(2).write("b", kind, inline=True)
    a, b = (getattr(jr, f"read_{kind}")(name, incremental=True) for name in "ab")
    a.write_delta("out", **APPEND, checks={"sign": b.filter(NEGATIVE)})
    table(3).write_delta("out", mode="overwrite", checks={"sign": b.filter(NEGATIVE)}, inline=True)
    table(4).write_delta("out", **APPEND, checks={"all loaded": a.filter(jr.col("id") > 0)})
    with pytest.raises(jr.TaskError, match="all loaded"):
        table(5).write_delta("out", **APPEND, checks={"all loaded": b})
    a.union(b).write_delta("out", **APPEND)
    assert ids_in(jr.read_delta("out")) == [2, 3, 4]


def test_check_sees_csv_columns_in_types_of_table() -> None:
    jr.from_items([{"id": 0, "zip": "A"}]).write_delta("out", inline=True)
    deliver("new.csv", "id,zip\n1,12\n1.0,12\n")
    new = jr.read_csv("new.csv")
    new.write_delta("out", **APPEND, checks={"zip": new.filter(jr.col("zip").is_null())})
    for wrong in (new.distinct("id"), new.distinct(), new.groupby("id").aggregate()):
        several = wrong.aggregate(n=jr.Count()).filter(jr.col("n") > 1)
        new.write_delta("out", **APPEND, checks={"one id": several}, on_error="skip")


@pytest.mark.parametrize("options", [{"checks": []}, {"checks": {"sign": NEGATIVE}}, {"min_rows": -1}])
def test_invalid_option_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(jr.SpecError, match=next(iter(options))):
        records(1).to_job(**options)
