"""The `on_error` of Delta and Iceberg tables. The jobs run in this process."""

import gzip
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.support.errors import JobrunnerError
from tests.support.formats.tables import Lake

SCHEMA = pa.schema([("id", pa.int64()), pa.field("n", pa.int32(), nullable=False)])
MERGE = {"mode": "merge", "on": "id"}


@pytest.fixture
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    lake = Lake(getattr(request, "param", "delta"), tmp_path)
    lake.write([{"id": 0, "n": 0}], schema=SCHEMA)
    return lake


def write(lake: Lake, new: Any, **options: Any) -> Any:
    if isinstance(new, list):
        new = jr.from_items(new)
    options = {"mode": "append", "inline": True, "settings": {"attempt.failures_max": 1}} | options
    if lake.kind == "delta":
        return new.write_delta(lake.name, **options)
    return new.write_iceberg(lake.name, catalog=lake.catalog, **options)


def numbers(lake: Lake) -> list[int]:
    return sorted(row["n"] for row in lake.rows())


@pytest.mark.parametrize("kind", ["json", "csv"])
@pytest.mark.parametrize(("lake", "options"), [("delta", MERGE), ("iceberg", {})], indirect=["lake"])
@pytest.mark.ci_cases("delta-*-json", "iceberg-*-csv")
def test_bad_rows_are_kept_with_their_lines(lake: Lake, tmp_path: Path, kind: str, options: dict[str, Any]) -> None:
    rows = [(1, 1), (2, "many"), (3, 3.0), (4, 4.5), (5, 2**40), (6, None), (7, 7), (None, 8)]
    lines = ["", *(json.dumps({"id": id, "amount": n}) for id, n in rows)]
    if kind == "csv":
        lines = ["id,amount", *(f"{id or ''},{n or ''}" for id, n in rows)]
    (tmp_path / "new").write_text("\n".join(lines))
    new = getattr(jr, f"read_{kind}")(tmp_path / "new", incremental=True).rename({"amount": "n"})
    with pytest.raises(JobrunnerError, match="on_error="):
        write(lake, new, **options)
    result = write(lake, new, on_error="keep", **options)
    kept = list(jr.open_output(result.output, name="bad_records"))
    assert numbers(lake) == [0, 1, 3, 7] + [8] * (not options)
    assert [bad["line"] for bad in kept] == [3, 5, 6, 7] + [9] * bool(options)
    assert kept[0]["record"]["n"] == "many" and kept[0]["function"] == f"write_{lake.kind}"
    assert result.report.rows_rejected == len(kept)


@pytest.mark.parametrize("options", [{}, MERGE])
def test_default_shows_row_and_names_option(lake: Lake, options: dict[str, Any]) -> None:
    rows = [{"id": 1, "n": 1}, {"id": 2, "n": 2.5}]
    for new in (rows, jr.from_arrow(pa.Table.from_pylist(rows))):
        with pytest.raises(JobrunnerError, match=r"'id': 2, 'n': 2.5.*on_error="):
            write(lake, new, **options)


def test_too_many_bad_rows_or_other_faults_fail(lake: Lake) -> None:
    good = {"id": 1, "n": 1}
    for new, options, message in [
        ([{"id": 2}], {}, "1 of 1"),
        (jr.from_items([good]).union(jr.from_items([{"n": 2}])), MERGE | {"max_error_rate": 0.4}, "1 of 2"),
        ([good, good | {"other": 1}], {}, "schema_mode"),
        ([good, 5], {"mappers": 1}, "5"),
    ]:
        with pytest.raises(JobrunnerError, match=message):
            write(lake, new, on_error="skip", **options)
    assert numbers(lake) == [0]
    with pytest.raises(jr.SpecError, match="on_error"):
        jr.Job(map=lambda row: [row], output_format=jr.Delta(on_error="skip"))


def test_rejected_row_takes_no_part_in_merge(lake: Lake) -> None:
    new = [{"id": 0, "gone": True}, {"id": 1, "n": 1, "other": "new"}, {"id": 1, "n": 2, "gone": "yes"}]
    write(lake, new, **MERGE, delete_if="gone", schema_mode="merge", on_error="skip")
    assert lake.rows() == [new[1]]


def test_new_table_rejects_rows_without_key(tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path)
    write(lake, [{"n": 1}, {"id": 2, "n": 2}], **MERGE, on_error="skip")
    assert numbers(lake) == [2]


@pytest.mark.parametrize("options", [{"reducers": 2}, MERGE | {"sequence_by": "n"}])
def test_csv_columns_are_compared_as_values(lake: Lake, tmp_path: Path, options: dict[str, Any]) -> None:
    (tmp_path / "new.csv").write_text("id,n\n1,10\n1.0,11\n2,many\n")
    write(lake, jr.read_csv(tmp_path / "new.csv").distinct("id"), on_error="skip", **options)
    assert numbers(lake) == [0, 10]


def test_option_changes_no_type_of_new_column(lake: Lake, tmp_path: Path) -> None:
    (tmp_path / "new.csv").write_text("id,n\n0,5\n")
    write(lake, jr.read_csv(tmp_path / "new.csv").with_columns(copy="n"), **MERGE, schema_mode="merge", on_error="skip")
    assert lake.rows() == [{"id": 0, "n": 5, "copy": 5}]


@pytest.mark.parametrize(("options", "good_rows"), [({}, 1), (MERGE, 1), ({}, 900_000)])
def test_default_shows_csv_row_in_or_after_sample(
    lake: Lake, tmp_path: Path, options: dict[str, Any], good_rows: int
) -> None:
    # It is sampled only at its start.
    path = tmp_path / "new.csv.gz"
    path.write_bytes(gzip.compress(b"id,n\n" + b"1000000000,1000000000\n" * good_rows + b"777,many\n", 1))
    row = "'id': 777, 'n': 'many'" if good_rows == 1 else "777,many"
    with pytest.raises(jr.TaskError, match=f"{row}.*on_error="):
        write(lake, jr.read_csv(path), **options)


def test_one_bad_cell_does_not_reject_its_whole_column(lake: Lake, tmp_path: Path) -> None:
    (tmp_path / "new").write_text("id,n\n1,1\nnone,2\n,3\n")
    with pytest.raises(JobrunnerError, match=r"no value of 'id' .*types="):
        write(lake, jr.read_csv(tmp_path / "new").map(dict), on_error="skip")
    declared = jr.read_csv(tmp_path / "new", types={"id": "int64"}).map(dict)
    write(lake, declared, on_error="skip", settings={"input.bad_records": "skip"})
    assert numbers(lake) == [0, 1, 3]


def test_inferred_column_with_a_fitting_value_rejects_only_bad_rows(lake: Lake, tmp_path: Path) -> None:
    (tmp_path / "new").write_text("id,n\n,1\n2.5,2\n3,3.5\n")
    write(lake, jr.read_csv(tmp_path / "new").map(dict), on_error="skip")
    assert numbers(lake) == [0, 1]


def test_empty_text_that_a_check_has_seen_does_not_become_none(lake: Lake) -> None:
    given = jr.from_items([{"key": "", "n": 1}, {"key": 2, "n": 2}])
    new = given.rename({"key": "id"})
    for missing in (given.filter(jr.col("key").is_null()), new.filter(lambda row: row["id"] is None)):
        with pytest.raises(JobrunnerError, match=r"'id'.*on_error="):
            write(lake, new, checks={"has id": missing})
    write(lake, new, checks={"has id": missing}, on_error="skip")
    assert numbers(lake) == [0, 2]
    write(lake, new, checks={"positive": new.filter(jr.col("n") < 0)})
    assert numbers(lake) == [0, 1, 2, 2]
