"""A load gives the same table however its files arrive, or is refused."""

from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

pytest.importorskip("deltalake")

Rows = jr.Dataset[Any]
c = jr.col
FULL = jr.from_arrow(pa.table({"id": [1, 9], "n": [0, 0]}))
MERGE = {"mode": "merge", "on": "id"}
TOTAL = jr.Sum("n")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()


def load(rows: Rows, *nights: str, table: str = "table", **options: Any) -> list[tuple[Any, ...]]:
    """Deliver each text as a file and load it, or just load. Return the table's rows."""
    for text in nights or [""]:
        if text:
            Path(f"in/{len(list(Path('in').iterdir()))}").write_text(text)
        rows.write_delta(table, inline=True, slots=1, **{"mode": "append", **options})
    return sorted((tuple(row.values()) for row in jr.open_output(table)), key=repr)


def new_rows(**options: Any) -> Rows:
    return jr.read_csv("in", incremental=True, **options)


@pytest.mark.parametrize(
    ("step", "extend", "options"),
    [
        ("aggregate", lambda new: new.groupby("id").aggregate(n=TOTAL), MERGE),
        ("aggregate", lambda new: new.groupby("id", "file").aggregate(n=TOTAL), MERGE),
        ("aggregate", lambda new: new.with_columns(file=jr.lit("x")).groupby("file").aggregate(n=TOTAL), {}),
        ("aggregate", lambda new: new.map(dict).groupby("file").aggregate(n=TOTAL), {}),
        ("aggregate", lambda new: new.union(FULL).groupby("file").aggregate(n=TOTAL), {"mode": "merge", "on": "file"}),
        ("map_groups", lambda new: new.groupby("id").map_groups(lambda key, rows: rows), {}),
        ("distinct", lambda new: new.drop("file").distinct(), {}),
        ("distinct", lambda new: new.distinct("n"), MERGE),
        ("distinct", lambda new: new.distinct("id"), {"mode": "merge", "on": ["id", "n"]}),
        ("distinct", lambda new: new.distinct("id").with_columns(id=c("n")), MERGE),
        ("limit", lambda new: new.sort("n").limit(1), MERGE),
        ("join", lambda new: FULL.join(new, on="id", how="semi"), {}),
        ("join", lambda new: new.join(new, on="id", suffix="_other"), {}),
        ("join", lambda new: new.join(new, on="id", right_on="n", how="anti"), MERGE),
        ("union", lambda new: new.union(FULL), {}),
        ("union", lambda new: new.union(FULL).with_columns(gone=c("n") < 0), {**MERGE, "delete_if": "gone"}),
    ],
)
def test_step_that_depends_on_the_run_is_refused(step: str, extend: Callable[[Rows], Rows], options: Any) -> None:
    with pytest.raises(jr.SpecError, match=rf"incremental source, {step}\(.*into a table first.*per_run=True"):
        load(extend(new_rows(include_file_paths="file")), "id,n\n1,5\n", **options)
    assert not Path("table").exists()


@pytest.mark.ci_cases("*[03]")
@pytest.mark.parametrize(
    ("extend", "options"),
    [
        (lambda new: new.rename({"file": "f"}).groupby("id", "f").aggregate(n=TOTAL), {**MERGE, "sequence_by": "f"}),
        (lambda new: new.groupby("file").aggregate(n=TOTAL), {}),
        (lambda new: new.groupby("file").map_groups(lambda key, rows: next(rows)), {"mode": "merge", "on": "file"}),
        (lambda new: FULL.join(new.distinct("id"), on="id", how="semi"), MERGE),
        (lambda new: new.select("id").distinct().union(FULL.filter(c("id") > 5)), MERGE),
        (lambda new: new.distinct("id").select(key="id"), {"mode": "merge", "on": "key"}),
        (lambda new: new.join(FULL.groupby("id").aggregate(m=TOTAL), on="id", how="left").sort("n").shuffle(), {}),
        (lambda new: new.groupby("id").aggregate(n=TOTAL), {"mode": "overwrite"}),
    ],
)
def test_accepted_load_equals_a_single_run(extend: Callable[[Rows], Rows], options: Any) -> None:
    rows = extend(new_rows(include_file_paths="file"))
    assert load(rows, "id,n\n1,5\n1,6\n", "id,n\n1,7\n2,8\n", **options) == load(rows, table="once", **options)


def test_per_run_gives_a_result_for_each_run() -> None:
    assert load(new_rows().aggregate(n=TOTAL), "n\n1\n2\n", "n\n4\n", per_run=True) == [(3,), (4,)]

    job = jr.Job(
        map=lambda line: [("lines", 1)],
        reduce=lambda key, ones: [{key: sum(ones)}],
        output_format=jr.Delta(mode="append"),
    )
    with pytest.raises(jr.SpecError, match=r"reduce function.*per_run=True"):
        job.run(input="in", output="counts", incremental=True, inline=True)
    job.run(input="in", output="counts", incremental=True, inline=True, per_run=True)
    assert jr.read_delta("counts").collect() == [{"lines": 5}]


def test_sample_picks_other_positions_in_each_run() -> None:
    text = "\n".join(["n", *map(str, range(200))])
    rows = load(new_rows().sample(0.1), text, text, text)
    assert len(set(rows)) > 0.7 * len(rows)


def test_later_loads_start_from_the_recorded_types() -> None:
    columns = {name: c(name).cast("string") for name in ("text", "number", "blank")}
    rows = new_rows().select(**columns)
    nights = [f"text,number,blank\n{row}\n" for row in ('3.9.1,1,""', "3.10,2.5,1.50", "4.0,3,2")]
    assert load(rows, *nights) == [("3.10", "2.5", "1.5"), ("3.9.1", "1", ""), ("4.0", "3.0", "2.0")]

    with pytest.raises(jr.TaskError, match=r"'many' is not a valid.*types="):
        load(rows, "text,number,blank\n5,many,1\n6,1,1\n")
    assert load(new_rows(on_error="skip").select(**columns))[3:] == [("6", "1.0", "1.0")]
    assert ("5", "many", "1.0") in load(rows, mode="overwrite")


def test_recorded_types_follow_a_pipeline_to_another_path() -> None:
    for night, values in enumerate([[0.5], [None], [2]]):
        pq.write_table(pa.table({"x": values}), f"in/{night}")
        rows = load(jr.read_parquet(f"in/{night}", incremental=True).select(x=c("x").fill_null(0).cast("string")))
    assert rows == [("0.0",), ("0.5",), ("2.0",)]


NIGHTS = {"csv": ("id,n\n1,1\n", "id\n2\n"), "jsonl": ('{"id": 1, "n": 1}', '{"id": 2}')}


@pytest.mark.ci_cases("*0-csv", "*1-jsonl")
@pytest.mark.parametrize("format", NIGHTS)
@pytest.mark.parametrize(
    ("extend", "options"),
    [
        (lambda new: new, {**MERGE, "sequence_by": "n"}),
        (lambda new: new.with_columns(m=c("n") + 1).filter(c("m") > 0), {}),
        (lambda new: new.select("id", "n").map(dict), {**MERGE, "sequence_by": "n"}),
        (lambda new: new.filter(c("n") > 0).select("id"), {}),
        (lambda new: new.join(FULL.select(n="id"), on="n"), {}),
        (lambda new: new.distinct("n"), {"per_run": True}),
    ],
)
def test_absent_column_must_not_decide(format: str, extend: Callable[[Rows], Rows], options: Any) -> None:
    new = jr.read("in", format, incremental=True)
    with pytest.raises(jr.SpecError, match=r"lack the column 'n'.*fill_null"):
        load(extend(new_rows() if format == "csv" else new), *NIGHTS[format], **options)

    # The second file does not count as loaded.
    unfiltered = jr.read("in", format, incremental=True, on_changed="skip")
    assert len(load(unfiltered.select("id"))) == 2


def test_absent_column_may_have_a_default() -> None:
    assert load(new_rows().filter(c("n").fill_null(1) > 0).select("id"), *NIGHTS["csv"]) == [(1,), (2,)]


def test_absent_json_field_may_be_tested_for_none() -> None:
    rows = jr.read_json("in", incremental=True).filter(c("n").is_null() | (c("id") == 1))
    assert load(rows, *NIGHTS["jsonl"]) == [(1, 1), (2, None)]


@pytest.mark.parametrize("how", ["join", "union"])
def test_filter_on_a_converted_column_skips_no_matching_file(how: str) -> None:
    Path("in/rate=7").mkdir()
    pq.write_table(pa.table({"id": [1]}), "in/rate=7/a.parquet")
    rates = jr.from_arrow(pa.table({"rate": [Decimal("7.00")]}))
    new = jr.read_parquet("in", incremental=True)

    rows = rates.join(new, on="rate") if how == "join" else rates.union(new)
    assert (Decimal(7), 1) in load(rows.filter(c("rate").cast("string") == "7.00"), per_run=True)
