"""The runtime filters and the indexes of joins: what they save, and that the rows are those of DuckDB."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.tables import joins, key_filters
from jobrunner.dataset.plan import estimates
from jobrunner.protocol.client import Edge, EdgeKind
from jobrunner.protocol.operations import by_operation

c = jr.col
Rows = jr.Dataset[Any]

ITEMS = pa.table({"id": [n // 2 for n in range(1_000)], "n": range(1_000), "part": [n // 250 for n in range(1_000)]})
WANTED = jr.from_arrow(pa.table({"id": [130, 140, None]}))
# The keys of the larger and of the smaller side, as SQL of the number n.
KEYS = {
    "widths": (["(n - 9)::int2"], ["(n - 9)::int8"]),
    "sparse": (["(n - 30) * 300000000000000000"], ["(n - 30) * 300000000000000000"]),
    "signs": (["n::uint64"], ["(n - 9)::int8"]),
    "decimals": (["n::int"], ["(n / 2)::decimal(9, 1)"]),
    "floats": (["if(n = 3, 'nan'::float, -(n::float))"], ["if(n = 3, 'nan'::double, 0 - n)"]),
    "text": (["repeat('é', n)"], ["repeat('é', n)"]),
    "times": (["make_timestamp(n * 1000)"], ["make_timestamp(n * 1000)::timestamp_ms"]),
    "several": (["n::text", "date '2026-01-01' + (n % 5)::int"], ["n::text", "date '2026-01-01' + (n % 2)::int"]),
}


@pytest.fixture(autouse=True)
def _small_broadcasts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(estimates, "TABLE_BYTES_MAX", 100)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def items() -> Rows:
    pq.write_table(ITEMS, "items.parquet", row_group_size=50)
    return jr.read_parquet("items.parquet")


def run(rows: Rows, **options: Any) -> tuple[pa.Table, dict[str, int]]:
    result = rows.write_parquet("out", inline=True, slots=2, mode="overwrite", **options)
    shown_rows = sum(operation.filtered_rows for operation in by_operation(result.status).stages)
    assert shown_rows == result.counters.get("join.filtered_rows", 0)
    return pq.read_table("out"), result.counters


def counted_rows(table: pa.Table) -> Counter[str]:
    return Counter(map(repr, table.to_pylist()))


@pytest.mark.ci_cases("*-inner-large", "several-*-small")
@pytest.mark.parametrize("left", ["large", "small"])
@pytest.mark.parametrize("how", ["inner", "left", "outer", "semi", "anti"])
@pytest.mark.parametrize("keys", KEYS)
def test_joins_agree_with_duckdb(keys: str, how: Any, left: str) -> None:
    database = duckdb.connect()
    numbers = {
        "large": "nullif(range // 4, 7) n from range(240)",
        "small": "nullif(range // 2 * 3, 6) n from range(14)",
    }
    names = {side: [f"{side}{position}" for position in range(len(KEYS[keys][0]))] for side in numbers}
    for side, terms in zip(numbers, KEYS[keys], strict=True):
        columns = ", ".join(map("{} as {}".format, terms, names[side]))
        table = pa.table(database.sql(f"select {columns} from (select {numbers[side]})"))
        pq.write_table(table, f"{side}.parquet", row_group_size=40)
        database.from_arrow(table).create(side)
    (right,) = set(numbers) - {left}
    sides = {side: jr.read_parquet(f"{side}.parquet") for side in numbers}
    found, counters = run(sides[left].join(sides[right], names[left], names[right], how=how, broadcast=False))
    condition = " and ".join(map("{} = {}".format, *names.values()))
    expected = pa.table(database.sql(f"from {left} {how.replace('outer', 'full')} join {right} on {condition}"))
    assert counted_rows(found) == counted_rows(expected)
    discards_large = how in ("inner", "semi") or (how != "outer" and right == "large")
    assert ("join.filtered_rows" in counters) == discards_large


@pytest.mark.parametrize(("low", "span"), [(-5, 64), (-(2**63), 63), (2**63 - 65, 65), (3, 190)])
def test_bitmap_is_exact_at_and_beyond_its_ends(low: int, span: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_filters, "_SLICE_ROWS", 100)
    wanted = [low, low + 9, low + span - 1]
    # These wrap around at the ends of int64.
    nearby = np.arange(-200, 200) + np.int64(low)
    large = jr.from_arrow(pa.table({"id": nearby}))
    found, counters = run(large.join(jr.from_arrow(pa.table({"id": wanted})), "id", broadcast=False))
    assert sorted(found["id"].to_pylist()) == wanted
    assert counters["join.filtered_rows"] == len(nearby) - len(wanted)


def test_bitmap_keeps_the_keys_of_all_batches() -> None:
    batches = [range(-3, 11), range(12, 90, 3), [600, 5, 301], [599]]  # Dense and sparse batches that share bytes.
    bitmap = key_filters._Bitmap(np.zeros(11, np.uint64), start=-3)
    for keys in batches:
        bitmap.add(np.array(keys))
    candidates = np.arange(-99, 999)
    assert set(candidates[bitmap.may_contain(candidates)].tolist()) == set().union(*batches)


def test_bloom_filter_keeps_keys_that_share_a_word() -> None:
    keys = np.arange(200)
    bloom_filter = key_filters._BloomFilter(np.zeros(64, np.uint64))
    bloom_filter.add(keys)
    assert bloom_filter.may_contain(keys).all()


def test_filter_reaches_the_scan_below_an_aggregate(items: Rows) -> None:
    totals = items.rename({"id": "key"}).groupby("key").aggregate(total=jr.Sum(c("n") * 2))
    joined = totals.join(WANTED, "key", "id")
    assert "key filter: id in " in joined.explain()
    found, _ = run(joined)
    assert sorted(found["total"].to_pylist()) == [1_042, 1_122]
    assert "read 50 rows" in joined.explain()
    assert "key filters removed 46 rows; wrote 2 rows" in joined.explain()


@pytest.mark.parametrize(("broadcast", "rows_written"), [(False, [4, 4, 4]), (True, [4, 4])])
def test_filter_adds_one_stage_and_no_copy(items: Rows, broadcast: bool, rows_written: list[int]) -> None:
    joined = items.join(items.filter(c("n") < 4).select("n"), "n", broadcast=broadcast)
    stages = joined.write_parquet("out", inline=True, slots=2).status.stages
    smaller_side, building, *others = stages
    assert building.edges == (Edge(smaller_side.name, EdgeKind.HEADERS),)
    assert [stage.rows for stage in (smaller_side, *others)] == rows_written


@pytest.mark.parametrize("broadcast", [False, True])
def test_smaller_side_stores_bad_records_beside_its_keys(items: Rows, broadcast: bool) -> None:
    Path("wanted.csv").write_text("id\n130\ntwo,fields\n140\n")
    found, counters = run(items.join(jr.read_csv("wanted.csv", on_error="keep"), "id", broadcast=broadcast))
    assert sorted(found["n"].to_pylist()) == [260, 261, 280, 281]
    assert counters["join.filtered_rows"] == 46
    (kept,) = Path("out").glob("_bad*/part-*")
    assert "two,fields" in kept.read_text()


@pytest.mark.ci_cases("parquet", "delta")
@pytest.mark.parametrize("format", ["parquet", "delta", "csv", "iceberg"])
def test_range_skips_files(format: str) -> None:
    place = {"catalog": "./lake"} if format == "iceberg" else {}
    getattr(jr.from_arrow(ITEMS), f"write_{format}")("shop.items", partition_by=["part"], inline=True, **place)
    items = getattr(jr, f"read_{format}")("shop.items", **place)
    found, counters = run(items.join(jr.from_arrow(pa.table({"part": pa.array([2], pa.int8())})), "part"))
    assert sorted(found["n"].to_pylist()) == list(range(500, 750))
    assert counters["input.records"] < 300
    found, counters = run(items.join(WANTED, "id"))
    assert sorted(found["n"].to_pylist()) == [260, 261, 280, 281]
    assert counters["input.records"] < 300 or format == "csv"


@pytest.mark.parametrize("format", ["parquet", "delta"])
@pytest.mark.parametrize("mappers", [1, 16])
def test_each_skipped_file_is_counted_once(format: str, mappers: int) -> None:
    if format == "parquet":
        pq.write_to_dataset(ITEMS.append_column("k", [[*range(250)] * 4]), "items", ["part"], row_group_size=50)
        # The plan already rules out the first row groups of each file.
        items = jr.read_parquet("items").filter(c("k") >= 100)
    else:
        jr.from_arrow(ITEMS).write_delta("items", partition_by=["part"], inline=True, mappers=1)
        items = jr.read_delta("items")

    joined = items.join(jr.from_arrow(pa.table({"part": [2]})), "part")
    _, counters = run(joined, mappers=mappers)
    assert counters["join.skipped_files"] == 3
    assert "key filters skipped 3 files;" in joined.explain()


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.limit(270),
        lambda rows: rows.sample(0.5),
        lambda rows: rows.distinct("part"),
        lambda rows: rows.filter(lambda row: True),
        lambda rows: rows.with_columns(m=jr.apply(abs, "n", type="int64")),
    ],
)
def test_some_steps_see_all_rows(items: Rows, step: Callable[[Rows], Rows]) -> None:
    alone, all_read = run(step(items))
    found, counters = run(step(items).join(WANTED, "id", broadcast=False))
    assert sorted(found["n"].to_pylist()) == [n for n in alone["n"].to_pylist() if n // 2 in (130, 140)]
    assert counters["input.records"] >= all_read["input.records"]


def test_check_sees_unmatched_rows(items: Rows) -> None:
    totals = items.groupby("id").aggregate(n=jr.Max("n"))
    with pytest.raises(jr.JobrunnerError, match="too large"):
        run(totals.join(WANTED, "id", broadcast=False), checks={"too large": totals.filter(c("n") == 999)})


def test_skipped_files_count_as_loaded() -> None:
    pq.write_to_dataset(ITEMS, "landing", partition_cols=["part"])
    for part, rows_read in ((2, range(250, 300)), (3, range(3))):
        joined = jr.read_parquet("landing", incremental=True).join(jr.from_arrow(pa.table({"part": [part]})), "part")
        assert joined.write_delta("table", mode="append", inline=True).counters.get("input.records", 0) in rows_read
    assert jr.read_delta("table").count() == 250


def test_trial_reads_the_same_first_rows(items: Rows) -> None:
    assert [row["n"] for row in items.join(WANTED, "id").collect(inline=True, limit=270)] == [260, 261]


def test_no_group_is_left_incomplete() -> None:
    pq.write_table(pa.table({"id": [1] * 49 + [2] * 51}), "items.parquet", row_group_size=50)
    counts = jr.read_parquet("items.parquet").groupby("id").aggregate(rows=jr.Count())
    unsigned = counts.with_columns(rest=(c("rows") - 2).cast("uint8"))
    found, _ = run(unsigned.join(jr.from_arrow(pa.table({"id": [1]})), "id"))
    assert found["rest"].to_pylist() == [47]


def test_too_many_keys_leave_their_range(items: Rows, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_filters, "KEYS_MAX", 1)
    pq.write_table(pa.table({"id": [130, 135, 131, 140]}), "wanted.parquet", row_group_size=1)
    found, counters = run(items.join(jr.read_parquet("wanted.parquet"), "id"))
    assert (len(found), counters["join.filtered_rows"]) == (8, 50 - 22)


def test_side_without_keys_leaves_nothing_to_read(items: Rows) -> None:
    found, counters = run(WANTED.filter(c("id").is_null()).join(items, "id", how="left"))
    assert found.to_pylist() == [{"id": None, "n": None, "part": None}]
    assert counters["input.records"] < 10


def test_filters_do_not_make_a_star_join_store_its_facts(items: Rows) -> None:
    for _ in range(9):
        items = items.join(jr.from_arrow(pa.table({"id": [1]})), "id", how="semi")
    _, scan = items.explain().split("items.parquet")
    assert "key filter" in scan and "(one-to-one)" not in scan


def test_slot_indexes_a_broadcast_side_once(items: Rows) -> None:
    twice = items.join(WANTED, "id", how="left").join(WANTED, "n", "id", how="anti")
    with mock.patch.object(joins, "_HashTable", wraps=joins._HashTable) as indexing:
        assert twice.count(inline=True, mappers=5, reuse_processes=True) == 998
    assert indexing.call_count == 2


@pytest.mark.parametrize("mask", [-1, 0xFFF, 3], ids=["distinct", "probes collide", "keys collide"])
def test_index_tells_texts_with_one_fingerprint_apart(mask: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joins, "fingerprints", lambda columns: np.array(columns[0].cast("int64")) & mask)
    left = jr.from_arrow(pa.table({"id": list(map(str, range(5_000)))}))
    right = pa.table({"id": list(map(str, range(0, 3_000, 3)))})
    assert left.join(jr.from_arrow(right), "id", broadcast=True).to_arrow() == right


def test_bad_records_are_kept_even_if_no_key_can_match() -> None:
    Path("items.csv").write_text("id\n" + "1\n" * 1_000 + "two,fields\n")
    rows = jr.read_csv("items.csv", on_error="keep").join(WANTED.filter(c("id") < 0), on="id")
    _, counters = run(rows)
    assert (counters["join.filtered_rows"], counters["input.bad_records_kept"]) == (1_000, 1)
