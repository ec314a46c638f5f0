"""Merges into Delta and Iceberg tables, compared with a model and with the libraries. The jobs run in this process."""

import dataclasses
import json
import math
import os
import random
import re
import struct
import zlib
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pyroaring
import pytest
from deltalake import DeltaTable
from pyiceberg import manifest

import jobrunner as jr
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.protocol.run_report import as_repeat
from jobrunner.support.errors import JobrunnerError
from tests.contract.connectors.test_table_reading import add_deletes, append, column, delta_by_hand
from tests.support.formats.tables import KINDS, Lake, Row, in_order
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

SMALL_BUFFERS = {"shuffle.buffer_bytes_max": 65_536, "shuffle.batch_rows_max": 16}
ONE_TRY = {"attempt.failures_max": 1}


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


@pytest.fixture
def delta(tmp_path: Path) -> Lake:
    return Lake("delta", tmp_path)


@pytest.fixture
def iceberg(tmp_path: Path) -> Lake:
    return Lake("iceberg", tmp_path)


def merge(lake: Lake, new: Any, on: Any = "id", *, slots: int = 2, settings: Any = None, **options: Any) -> Any:
    """Merge a list of rows, which has no schema, or a table or a dataset."""
    if isinstance(new, list):
        new = jr.from_items(new)
    elif isinstance(new, pa.Table):
        new = jr.from_arrow(new)
    options |= {"mode": "merge", "on": on, "inline": True, "slots": slots, "settings": ONE_TRY | (settings or {})}
    if lake.kind == "delta":
        return new.write_delta(lake.name, **options)
    return new.write_iceberg(lake.name, catalog=lake.catalog, **options)


def counts(result: Any) -> tuple[int, int, int]:
    report = result.report
    return report.rows_inserted, report.rows_updated, report.rows_deleted


def live_files(lake: Lake) -> list[str]:
    return [file.url for file in load_snapshot(lake.format().open_sink().address(lake.name)).scan().files]


def numbers(ids: Any, value: str = "old") -> pa.Table:
    return pa.table({"id": pa.array(ids, pa.int64()), "value": pa.array([value] * len(ids), pa.string())})


def rank(row: Row) -> tuple[bool, float]:
    sequence = row.get("seq")
    return sequence is not None, sequence or 0


def model(old: list[Row], new: list[Row], on: list[str], columns: list[str]) -> tuple[list[Row], tuple[int, int, int]]:
    """Return the table after a merge by `seq` and `gone`, and the numbers of inserted, updated and deleted rows."""
    table: dict[tuple[Any, ...], list[Row]] = {}
    for row in old:
        table.setdefault(tuple(row[name] for name in on), []).append(row)
    winners = {tuple(row[name] for name in on): row for row in sorted(new, key=rank)}
    inserted = updated = deleted = 0
    for key, winner in winners.items():
        rivals = table.get(key, [])
        if any(rank(rival) > rank(winner) for rival in rivals):
            continue
        if winner.get("gone"):
            table[key] = []
            deleted += len(rivals)
        else:
            table[key] = [{name: winner.get(name) for name in columns}]
            inserted += not rivals
            updated += bool(rivals)
            deleted += max(0, len(rivals) - 1)
    return in_order(row for rows in table.values() for row in rows), (inserted, updated, deleted)


KEYS: list[tuple[pa.DataType, Callable[[int], Any]]] = [
    (pa.int64(), lambda n: (n - 9) * 10**15),
    (pa.string(), lambda n: f"{'ü' * (n % 3) * 70}{n}"),
    (pa.date32(), lambda n: date(2026, 1, 1) + timedelta(n)),
    (pa.timestamp("us", "UTC"), lambda n: datetime(2026, 1, 1, tzinfo=UTC) + timedelta(microseconds=333 * n)),
    (pa.decimal128(30, 2), lambda n: Decimal(n - 9) / 4),
    (pa.float64(), lambda n: n / 3),
    (pa.binary(), lambda n: bytes([255, n % 256, n // 256])),
    (pa.int32(), lambda n: n),
]


@pytest.mark.parametrize("seed", range(int(os.environ.get("JOBRUNNER_SEEDS", "8"))))
@pytest.mark.ci_cases("delta-[01]", "iceberg-2")
def test_random_merges_equal_the_model(lake: Lake, seed: int) -> None:
    """The table has duplicates and rows without a key, and rows move between partitions."""
    rng = random.Random(f"{seed}{lake.kind}")
    key_type, key_of = KEYS[seed % len(KEYS)]
    schema = pa.schema(
        {"id": key_type, "shop": "string", "seq": "int64", "day": "string", "tags": pa.list_(pa.int64())}
    )
    on = rng.choice([["id"], ["id", "shop"]])
    partition_by = rng.choice([[], ["day"], ["shop"]])
    size = rng.choice([6, 40, 900])

    def random_row(low: int) -> Row:
        return {
            "id": key_of(rng.randrange(low, low + size)),
            "shop": rng.choice("ab"),
            "seq": rng.choice([None, 1, 2, 3, 4]),
            "day": rng.choice(["x", "y z", None]),
            "tags": rng.choice([None, [], [rng.randrange(9), None]]),
        }

    rows: list[Row] = []
    for number in range(3):
        part = [*(random_row(number * size) for _ in range(size)), random_row(0) | {"id": None}]
        lake.write(part, schema=schema, partition_by=partition_by)
        rows += part
    for _ in range(2):
        low = rng.randrange(3 * size)
        drawn = [random_row(low) | {"gone": rng.choice([None, False, False, True])} for _ in range(size)]
        new = list({(*(row[name] for name in on), row["seq"]): row for row in drawn}.values())
        new += rng.choices(new, k=3)
        given: Any = pa.Table.from_pylist(new, schema.append(pa.field("gone", pa.bool_())))
        if rng.random() < 0.5:
            given = new = [{name: value for name, value in row.items() if name != "tags"} for row in new]
            # One row must name the column, or the merge would refuse to erase it.
            given = [new[0] | {"tags": None}, *new[1:]]
        settings = rng.choice([None, SMALL_BUFFERS])
        result = merge(lake, given, on, sequence_by="seq", delete_if="gone", slots=rng.randint(1, 3), settings=settings)
        rows, expected_counts = model(rows, new, on, schema.names)
        assert lake.rows() == rows
        assert counts(result) == expected_counts
        assert result.report.rows_read == len(new)
    lake.assert_clean()


@pytest.mark.ci_cases("delta")
def test_result_equals_that_of_the_library(lake: Lake, tmp_path: Path) -> None:
    twin = Lake(lake.kind, tmp_path, table="twin")
    for one in (lake, twin):
        for start in (0, 50, 100):
            append(one, numbers(range(start, start + 50)))
    new = numbers(random.Random(0).sample(range(30, 200), 60), "new")
    result = merge(lake, new)
    if lake.kind == "delta":
        merger = twin.table().merge(new, "old.id = new.id", source_alias="new", target_alias="old")
        metrics = merger.when_matched_update_all().when_not_matched_insert_all().execute()
        expected = metrics["num_target_rows_inserted"], metrics["num_target_rows_updated"], 0
    else:
        upserted = twin.table().upsert(new, ["id"])
        expected = upserted.rows_inserted, upserted.rows_updated, 0
    assert lake.rows() == twin.rows() and counts(result) == expected


@pytest.mark.parametrize("key_of", [int, "customer-{:09d}".format], ids=["numbers", "text"])
@pytest.mark.ci_cases("delta-text", "iceberg-numbers")
def test_only_files_with_a_key_are_rewritten_and_others_are_not_opened(lake: Lake, key_of: Any) -> None:
    """There are more keys than intervals, in two files that are far apart."""
    files = []
    for number in range(5):
        ids = [key_of(n) for n in range(number * 10_000, number * 10_000 + 4_000, 2)]
        append(lake, pa.table({"id": ids, "value": [0] * len(ids)}))
        files += set(live_files(lake)) - set(files)
    for skipped in (files[1], files[2]):
        Path(skipped).unlink()
    ids = [*range(0, 4_000, 2), 30_001, *range(40_000, 44_000, 2)]
    result = merge(lake, pa.table({"id": list(map(key_of, ids)), "value": [1] * len(ids)}))
    assert counts(result) == (1, 4_000, 0)
    assert set(files) & set(live_files(lake)) == set(files[1:4])


def test_stages_of_merge_are_explained_by_line_of_user(lake: Lake) -> None:
    append(lake, numbers(range(3)))
    rows = jr.from_arrow(numbers(range(2), "new"))
    merge(lake, rows)
    assert set(re.findall(r" at (\S+\.py):", rows.explain())) == {Path(__file__).name}


def test_partition_values_rule_out_files(lake: Lake) -> None:
    append(lake, pa.table({"id": [1, 1], "shop": ["a", "b"], "value": [0, 0]}), ("shop",))
    (other,) = (url for url in live_files(lake) if "shop=b" in url)
    Path(other).unlink()
    assert counts(merge(lake, [{"id": 1, "shop": "a", "value": 1}], ["id", "shop"])) == (0, 1, 0)


def test_files_of_the_library_with_odd_partition_values(lake: Lake) -> None:
    shops = ["a b/%ü=+:", None, "100%25"]
    append(lake, pa.table({"id": range(6), "shop": shops * 2}), ("shop",))
    merge(lake, [{"id": id, "shop": "new"} for id in range(3)])
    assert lake.rows() == [{"id": id, "shop": shop} for id, shop in enumerate(["new"] * 3 + shops)]


def test_hot_key_that_exceeds_the_buffers(delta: Lake) -> None:
    append(delta, pa.table({"id": [7] * 20_000 + [8], "seq": range(20_001)}))
    new = pa.table({"id": [7] * 30_000, "seq": [*range(29_000), *[30_000] * 1_000]})
    result = merge(delta, new, sequence_by="seq", settings={"shuffle.buffer_bytes_max": 65_536})
    assert delta.rows() == [{"id": 7, "seq": 30_000}, {"id": 8, "seq": 20_000}] and counts(result) == (0, 1, 19_999)


def test_keys_are_compared_in_the_type_of_the_table(lake: Lake) -> None:
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    append(lake, pa.table({"id": pa.array([1], pa.int32()), "shop": ["a"], "at": [noon], "value": ["old"]}))
    new = pa.table({
        "id": [1.0], "shop": pa.array(["a"]).dictionary_encode(), "value": pa.array(["new"], pa.large_string()),
        "at": pa.array([noon], pa.timestamp("ns", "Asia/Tokyo")),
    })  # fmt: skip
    assert counts(merge(lake, new, ["id", "shop", "at"])) == (0, 1, 0)
    for wrong in ("1", 1.5, 2**40):
        with pytest.raises(jr.TaskError, match="field 'id'"):
            merge(lake, [{"id": wrong}])
    with pytest.raises(jr.SpecError, match="field 'id'"):
        merge(lake, pa.table({"id": ["1"]}))


def test_nan_is_a_key_but_no_sequence(lake: Lake) -> None:
    append(lake, pa.table({"id": [math.nan, 0.0, 1.0], "seq": [1.0, math.nan, 1.0], "value": ["old"] * 3}))
    new = pa.table({"id": [math.nan, -0.0, 1.0], "seq": [1.0, -5.0, math.nan], "value": ["new"] * 3})
    merge(lake, new, sequence_by="seq")
    found = {repr(row["id"]): row["value"] for row in lake.rows()}
    assert found == {"nan": "new", "-0.0": "new", "1.0": "old"} and len(lake.rows()) == 3


@pytest.mark.parametrize(
    ("new", "options", "message"),
    [
        ([{"id": 5}, {"id": None}], {}, "None for the key 'id'"),
        ([{"seq": 5}], {}, "None for the key 'id'"),
        ([{"id": 5}, {"id": 5}], {}, "the key id=5 occurs twice.*sequence_by"),
        ([{"id": 1, "seq": 2, "x": [1.0]}, {"id": 1, "seq": 2}], {"sequence_by": "seq"}, "tie at seq=2.*'x'"),
        ([{"id": 5, "seq": None}, {"id": 5, "gone": True}], {"sequence_by": "seq", "delete_if": "gone"}, "'gone'"),
        ([{"id": 5}], {"sequence_by": "seq"}, "no record has the field 'seq'"),
        ([{"id": 5, "gone": "false"}], {"delete_if": "gone"}, "booleans, but 'gone' has the type string"),
        ([{"id": 5, "other": 1}], {}, "'other'.*schema_mode"),
    ],
)
def test_bad_rows_fail_the_job(delta: Lake, new: list[Row], options: dict[str, str], message: str) -> None:
    append(delta, pa.table({"id": [1], "seq": [9], "x": [[0.0]]}))
    files = delta.files()
    with pytest.raises(jr.TaskError, match=message):
        merge(delta, new, **options)
    assert delta.files() == files


def test_equal_rows_and_losers_may_tie(delta: Lake) -> None:
    best = {"id": 1, "seq": 2, "x": math.nan, "nested": [math.nan]}
    result = merge(delta, [best, best | {"seq": 1}, best | {"seq": 1, "x": 0.0}, best], sequence_by="seq")
    assert repr(delta.rows()) == repr([best]) and counts(result) == (1, 0, 0)


@pytest.mark.parametrize(
    ("new", "options", "message"),
    [
        ([{"key": 1}], {"on": "key"}, "on= names 'key', which is not a column of the Delta table .*: id, x"),
        ([{"id": 1}], {"on": "x"}, "on= names 'x' of type list"),
        ([{"id": 1}], {"sequence_by": "seq"}, "sequence_by= names 'seq'"),
        (pa.table({"x": [[1.0]]}), {}, "on= names 'id', which is not a column of the new rows: x"),
        (pa.table({"id": [1]}), {"delete_if": "gone"}, "delete_if= names 'gone'"),
        (pa.table({"id": [1], "gone": [1]}), {"delete_if": "gone"}, "a column of booleans"),
        (pa.table({"id": [1], "other": [1]}), {}, "'other'.*schema_mode"),
        ([{"id": 1}], {"on": []}, "needs the key columns"),
        ([{"id": 1}], {"delete_if": "id"}, "different columns"),
        ([{"id": 1}], {"delete_if": "gone", "partition_by": ["gone"]}, "cannot partition by 'gone'"),
        ([{"id": 1}], {"sequence_by": "seq", "schema_mode": "merge", "schema": pa.schema({"id": "int64"})}, "'seq'"),
    ],
)
def test_wrong_columns_are_refused_before_any_work(delta: Lake, new: Any, options: Any, message: str) -> None:
    append(delta, pa.table({"id": [1], "x": [[0.0]]}))
    with pytest.raises(jr.SpecError, match=message):
        merge(delta, new, **options)


def test_only_a_dataset_may_merge(delta: Lake) -> None:
    format = jr.Delta(mode="merge", on="id")
    rows = jr.from_items([{"id": 1}])
    with pytest.raises(jr.SpecError, match="only a dataset"):
        jr.Job(map=lambda row: [row], output_format=format)
    with pytest.raises(jr.SpecError, match="are for merging"):
        jr.Delta(mode="append", on="id")
    job = dataclasses.replace(rows.to_job(jr.Delta(mode="append")), output_format=format)
    for _ in range(2):
        job.run(output=delta.name, inline=True)
    assert delta.rows() == [{"id": 1}]


def test_new_table_gets_the_winners(lake: Lake) -> None:
    """Each row is a task of its own, with other types."""
    new = [{"id": 1, "seq": 1}, {"id": 1.0, "seq": 2.5, "note": "late"}, {"id": 2, "seq": 1, "gone": True}]
    new += [{"id": kind(id), "seq": seq} for id in (3, 4, 5) for seq, kind in enumerate([float, int])]
    result = merge(lake, new, sequence_by="seq", delete_if="gone", slots=3, mappers=len(new))
    expected = [
        {"id": 1.0, "seq": 2.5, "note": "late"},
        *({"id": id, "seq": 1.0, "note": None} for id in (3.0, 4.0, 5.0)),
    ]
    assert lake.rows() == expected and counts(result) == (4, 0, 0)


@pytest.mark.ci_cases("delta")
def test_no_new_rows_and_no_remaining_rows(lake: Lake) -> None:
    merge(lake, numbers([]))
    assert lake.rows() == []
    merge(lake, numbers([1]))
    files = live_files(lake)
    assert counts(merge(lake, [])) == (0, 0, 0) and live_files(lake) == files
    assert counts(merge(lake, [{"id": 1, "gone": True}, {"id": 2, "gone": True}], delete_if="gone")) == (0, 0, 1)
    assert lake.rows() == [] == live_files(lake)
    lake.assert_clean()


@pytest.mark.ci_cases("delta")
def test_row_that_deletes_needs_no_required_columns(lake: Lake) -> None:
    schema = pa.schema([pa.field("id", pa.int64(), False), pa.field("value", pa.string(), False)])
    append(lake, numbers([1, 2]).cast(schema))
    merge(lake, [{"id": 1, "gone": True}], delete_if="gone")
    with pytest.raises(jr.TaskError, match="'value'"):
        merge(lake, [{"id": 2}])
    assert lake.rows() == [{"id": 2, "value": "old"}]


@pytest.mark.parametrize("has_schema", [False, True])
@pytest.mark.ci_cases("delta-False", "iceberg-True")
def test_merge_adds_columns(lake: Lake, has_schema: bool) -> None:
    append(lake, pa.table({"id": [1, 2], "day": ["a", "a"], "point": [{"x": 1}] * 2}), ("day",))
    rows = [{"id": 2, "day": "b", "point": {"x": 2, "y": 3}, "seq": 1}, {"id": 3, "day": "a"}]
    merge(lake, pa.Table.from_pylist(rows) if has_schema else rows, sequence_by="seq", schema_mode="merge")
    first = {"id": 1, "day": "a", "point": {"x": 1, "y": None}, "seq": None}
    assert lake.rows() == in_order([first, rows[0], rows[1] | {"point": None, "seq": None}])


def test_csv_without_deletions(delta: Lake, tmp_path: Path) -> None:
    for text in ("id,gone\n1,\n2,\n", "id,gone\n1,true\n3,\n"):
        (tmp_path / "new.csv").write_text(text)
        merge(delta, jr.read_csv(tmp_path / "new.csv"), delete_if="gone")
    assert delta.rows() == [{"id": 2}, {"id": 3}]


def test_functions_run_once_for_each_row(delta: Lake) -> None:
    def counted(row: Row) -> Row:
        jr.counter("calls").add()
        return row

    append(delta, numbers([1, 2]))
    new = jr.from_arrow(numbers([2, 3], "new")).map(counted).union(jr.from_arrow(numbers([4], "new")).sort("id"))
    result = merge(delta, new)
    assert result.counters["calls"] == 2 and counts(result) == (2, 1, 0)


def test_failing_records_are_kept_and_a_repeat_changes_nothing(lake: Lake) -> None:
    append(lake, pa.table({"id": [1, 2], "day": ["a", "b"]}), ("day",))
    new = jr.from_items(["2", "three"]).map(lambda text: {"id": int(text), "day": "c", "note": text}, on_error="keep")
    first, second = (merge(lake, new, schema_mode="merge", job_id="night-1") for _ in range(2))
    assert lake.rows() == [{"id": 1, "day": "a", "note": None}, {"id": 2, "day": "c", "note": "2"}]
    assert counts(first) == counts(second) == (0, 1, 0) and second.report == as_repeat(first.report)
    assert first.report.rows_rejected == len(list(jr.open_output(lake.location, name="bad_records"))) == 1


@pytest.mark.parametrize("suffix", ["jsonl", "csv"])
def test_only_new_files_are_merged(delta: Lake, tmp_path: Path, suffix: str) -> None:
    """The last night has no new file, and must not undo the correction."""
    nights = {
        "jsonl": ['{"id": 1, "n": 1}\n{"id": 2, "n": 1}\n', '{"id": 2, "n": 2, "note": "x"}\n'],
        "csv": ["id,n\n1,1\n2,1\n", "id,n,note\n2,2,x\n"],
    }
    read = {"jsonl": jr.read_json, "csv": jr.read_csv}[suffix]
    (landing := tmp_path / "landing").mkdir()
    found = []
    for number, text in enumerate([*nights[suffix], ""]):
        if text:
            (landing / f"{number}.{suffix}").write_text(text)
        found.append(counts(merge(delta, read(landing, incremental=True), schema_mode="merge")))
    assert found == [(2, 0, 0), (0, 1, 0), (0, 0, 0)]
    assert delta.rows() == [{"id": 1, "n": 1, "note": None}, {"id": 2, "n": 2, "note": "x"}]


def test_table_merges_into_itself(delta: Lake) -> None:
    append(delta, numbers([1, 2]))
    merge(delta, jr.read_delta(delta.name).filter(jr.col("id") == 2).with_columns(value=jr.lit("new")))
    assert delta.rows() == [{"id": 1, "value": "old"}, {"id": 2, "value": "new"}]


# --- other writers ---------------------------------------------------------------------------------------------------


def merge_during(lake: Lake, change: Callable[[], object], new: list[Row], **options: Any) -> Any:
    """Merge rows, while another writer changes the table after the submission."""

    def interfere(rows: list[Row]) -> list[Row]:
        change()
        return rows

    return merge(lake, jr.from_items([new]).flat_map(interfere), **options)


def delete(lake: Lake, id: int) -> None:
    lake.table().delete(f"id = {id}")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda lake: append(lake, numbers([500])), "another writer added"),
        (lambda lake: append(lake, numbers([1])), "another writer added"),
        (lambda lake: delete(lake, 2), "another writer changed rows"),
    ],
)
def test_conflicting_writer_fails_the_job(lake: Lake, change: Any, message: str) -> None:
    append(lake, numbers([1, 2]))
    new = numbers([1, 500], "new").to_pylist()
    with pytest.raises(JobrunnerError, match=message):
        merge_during(lake, lambda: change(lake), new)
    assert all(row["value"] == "old" for row in lake.rows())
    merge(lake, new)
    assert [row for row in lake.rows() if row["id"] != 2] == new
    lake.assert_clean()


def test_deleting_the_row_that_has_won_fails_the_job(lake: Lake) -> None:
    append(lake, pa.table({"id": [1], "seq": [9]}))
    with pytest.raises(JobrunnerError, match="another writer changed rows"):
        merge_during(lake, lambda: delete(lake, 1), [{"id": 1, "seq": 1}], sequence_by="seq")
    merge(lake, [{"id": 1, "seq": 1}], sequence_by="seq")
    assert lake.rows() == [{"id": 1, "seq": 1}]


def test_table_that_appears_meanwhile_fails_the_job(lake: Lake) -> None:
    with pytest.raises(JobrunnerError, match="another writer added"):
        merge_during(lake, lambda: append(lake, numbers([1])), numbers([1], "new").to_pylist())
    assert lake.rows() == numbers([1]).to_pylist()


def test_unrelated_changes_do_not_fail_the_job(lake: Lake) -> None:
    append(lake, numbers([1, 2]))
    append(lake, numbers([900, 901]))

    def change() -> None:
        append(lake, numbers([100, 200]))
        delete(lake, 900)

    merge_during(lake, change, numbers([1, 500], "new").to_pylist())
    assert lake.rows() == in_order([*numbers([2, 100, 200, 901]).to_pylist(), *numbers([1, 500], "new").to_pylist()])


# --- features of tables ----------------------------------------------------------------------------------------------


def delete_first_row(iceberg: Lake, path: str) -> None:
    add_deletes(iceberg, pa.table({"file_path": [path], "pos": [0]}), manifest.DataFileContent.POSITION_DELETES)


def test_iceberg_deleted_rows_neither_match_nor_return(iceberg: Lake) -> None:
    append(iceberg, pa.table({"id": [1, 2, 3], "seq": [9, 0, 0]}))
    (task,) = iceberg.table().scan().plan_files()
    path = task.file.file_path
    with pytest.raises(JobrunnerError, match="another writer changed rows"):
        merge_during(iceberg, lambda: delete_first_row(iceberg, path), [{"id": 2, "seq": 1}])
    assert counts(merge(iceberg, [{"id": 1, "seq": 1}, {"id": 3, "seq": 1}], sequence_by="seq")) == (1, 1, 0)
    assert iceberg.rows() == [{"id": 1, "seq": 1}, {"id": 2, "seq": 0}, {"id": 3, "seq": 1}]


def test_iceberg_files_of_earlier_schemas_and_partitionings(iceberg: Lake) -> None:
    append(iceberg, pa.table({"key": pa.array([1, 2, 3], pa.int32()), "day": ["a", "a", "b"]}), ("day",))
    iceberg.table().update_spec().remove_field("day").add_field("key", "bucket[2]").commit()
    iceberg.table().update_schema().rename_column("key", "id").commit()
    merge(iceberg, [{"id": 1, "day": "c"}])
    assert iceberg.rows() == in_order([{"id": 1, "day": "c"}, {"id": 2, "day": "a"}, {"id": 3, "day": "b"}])
    assert iceberg.table().scan("id = 2").to_arrow().num_rows == 1


def test_iceberg_files_partitioned_by_a_double_are_refused(iceberg: Lake) -> None:
    append(iceberg, pa.table({"id": [1, 2], "rate": [0.1, 0.2]}), ("rate",))
    iceberg.table().update_spec().remove_field("rate").commit()
    with pytest.raises(jr.SpecError, match="partitioned by a double"):
        merge(iceberg, [{"id": 1}])
    table = jr.read_iceberg(iceberg.name, catalog=iceberg.catalog)
    table.write(iceberg.name, iceberg.format(mode="overwrite"), inline=True)
    merge(iceberg, [{"id": 1, "rate": None}])
    assert iceberg.rows() == [{"id": 1, "rate": None}, {"id": 2, "rate": 0.2}]


@pytest.mark.parametrize("setting", ["delta.appendOnly", "delta.enableChangeDataFeed"])
def test_delta_settings_that_forbid_a_merge(delta: Lake, setting: str) -> None:
    append(delta, numbers([1]), configuration={setting: "true"})
    with pytest.raises(jr.SpecError, match=setting):
        merge(delta, [{"id": 1}])
    DeltaTable(delta.name).alter.set_table_properties({setting: "false"})
    merge(delta, numbers([1, 2]))
    assert sorted(row["id"] for row in delta.rows()) == [1, 2]


def test_delta_file_with_a_deletion_vector_is_searched_but_not_rewritten(delta: Lake, tmp_path: Path) -> None:
    Path(delta.name).mkdir(parents=True)
    pq.write_table(pa.table({"id": [1, 2]}), f"{delta.name}/a.parquet")
    data = struct.pack("<I", 1681511377) + pyroaring.BitMap64([0]).serialize()
    vector = tmp_path / "vector.bin"
    vector.write_bytes(b"\1" + struct.pack(">I", len(data)) + data + struct.pack(">I", zlib.crc32(data)))
    found = {"storageType": "p", "pathOrInlineDv": vector.as_uri(), "offset": 1, "sizeInBytes": len(data)}
    more = {"deletionVector": found | {"cardinality": 1}, "stats": '{"numRecords":2}'}
    delta_by_hand(delta, [column("id", "long")], {"a.parquet": more}, ["deletionVectors"])
    assert counts(merge(delta, [{"id": 1}])) == (1, 0, 0)
    with pytest.raises(JobrunnerError, match=r"merge: .*a\.parquet has a deletion vector"):
        merge(delta, [{"id": 2}])
    assert delta.read() == [{"id": 1}, {"id": 2}]
    jr.read_delta(delta.name).write_delta(delta.name, mode="overwrite", inline=True)
    merge(delta, [{"id": 2, "gone": True}], delete_if="gone")
    assert delta.read() == [{"id": 1}]


@pytest.mark.extended
@needs_spark(TABLES_PYTHON)
def test_spark_reads_merged_tables(delta: Lake, iceberg: Lake, tmp_path: Path) -> None:
    days = [date(2026, 1, 1), date(2026, 1, 2), None]
    for lake in (delta, iceberg):
        append(lake, pa.table({"id": range(6), "day": days * 2, "value": ["old"] * 6}), ("day",))
        new = [{"id": 0, "day": days[1], "note": "moved"}, {"id": 2, "gone": True}, {"id": 9, "value": "new"}]
        merge(lake, new, delete_if="gone", schema_mode="merge")

    program = (
        f"spark.read.format('delta').load({delta.name!r}).write.json('delta')\n"
        f"spark.read.format('iceberg').load({iceberg.table().metadata_location!r}).write.json('iceberg')"
    )
    run_spark(TABLES_PYTHON, program, tmp_path, table_settings({"type": "hadoop", "warehouse": str(tmp_path)}))

    expected = [
        {"id": 0, "day": "2026-01-02", "note": "moved"},
        {"id": 1, "day": "2026-01-02", "value": "old"},
        {"id": 3, "day": "2026-01-01", "value": "old"},
        {"id": 4, "day": "2026-01-02", "value": "old"},
        {"id": 5, "value": "old"},
        {"id": 9, "value": "new"},
    ]
    for kind in KINDS:
        lines = [line for part in tmp_path.glob(f"{kind}/part-*") for line in part.read_text().splitlines()]
        assert in_order(map(json.loads, lines)) == in_order(expected)


def test_delete_column_that_no_row_has_is_reported(delta: Lake, caplog: pytest.LogCaptureFixture) -> None:
    new = jr.from_items([{"id": 1}]).union(jr.from_items([{"id": 2, "gone": False}]))
    merge(delta, new, delete_if="gone")
    assert "delete_if" not in caplog.text
    merge(delta, [{"id": 1}], delete_if="gone")
    assert "no new row has the field 'gone'" in caplog.text
    with pytest.raises(jr.SpecError, match="delete_if= names 'gone'"):
        merge(delta, new.select("id"), delete_if="gone")


def test_advice_for_repeated_keys_leads_to_the_right_table(delta: Lake) -> None:
    new = jr.from_items([{"id": 1, "seq": 5, "n": 1}, {"id": 1, "seq": 5, "n": 2}])
    with pytest.raises(JobrunnerError, match=r"sequence_by=.*distinct"):
        merge(delta, new)
    assert counts(merge(delta, new.distinct("id"))) == (1, 0, 0)
    with pytest.raises(JobrunnerError, match="tells them apart"):
        merge(delta, new, sequence_by="seq")
    merge(delta, new, sequence_by="n")
    assert delta.rows() == [{"id": 1, "seq": 5, "n": 2}]


@pytest.mark.extended
@needs_spark(TABLES_PYTHON)
def test_merge_works_after_a_purge_in_spark(delta: Lake, tmp_path: Path) -> None:
    delta.write([{"id": id, "n": 0} for id in (1, 2, 3)])
    table = f"delta.`{delta.name}`"
    statements = [
        f"ALTER TABLE {table} SET TBLPROPERTIES ('delta.enableDeletionVectors'='true')",
        f"DELETE FROM {table} WHERE id = 1",
        f"REORG TABLE {table} APPLY (PURGE)",
    ]
    settings = table_settings({"type": "hadoop", "warehouse": str(tmp_path)})
    run_spark(TABLES_PYTHON, f"for statement in {statements}: spark.sql(statement)", tmp_path, settings)
    assert list(Path(delta.name).rglob("deletion_vector_*"))
    merge(delta, [{"id": 2, "n": 5}])
    assert delta.read() == [{"id": 2, "n": 5}, {"id": 3, "n": 0}]


def test_advice_for_a_change_feed_and_a_numeric_flag(delta: Lake) -> None:
    append(delta, numbers([1, 2]))
    new = jr.from_arrow(pa.table({"id": [1], "gone": [1]}))
    with pytest.raises(jr.SpecError, match="a column of booleans"):
        merge(delta, new, delete_if="gone")
    merge(delta, new.select("id", gone=jr.col("gone") == 1), delete_if="gone")
    delta.table().alter.set_table_properties({"delta.enableChangeDataFeed": "true"})
    with pytest.raises(jr.SpecError, match="merge with another engine"):
        merge(delta, numbers([2], "new"))
    delta.table().merge(numbers([2], "new"), "s.id = t.id", "s", "t").when_matched_update_all().execute()
    assert delta.read() == [{"id": 2, "value": "new"}]
