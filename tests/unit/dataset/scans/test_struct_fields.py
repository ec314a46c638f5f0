"""Parquet sources read only the nested fields that a dataset uses."""

import json
from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.columns.conversion import conform_batch
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.rules import optimizer
from jobrunner.dataset.rules.struct_fields import prune_struct_fields

field = jr.col("s").struct.field
ITEMS = [{"x": 1, "y": "p"}, None, {"x": None, "y": "q"}]
FILES = [
    [{"k": 1, "s": {"a": 1, "b": "u", "in": {"c": 2, "d": 3}, "items": ITEMS}}, {"k": 2, "s": None}],
    [{"k": 3, "s": {"b": "v", "in": {"d": 4}, "items": [{"y": "r"}, {"y": "s"}]}}],
    [{"k": 1, "s": {"a": 5, "b": "w", "in.c": 6}}],
]
QUERIES = {
    "deep": lambda rows: rows.filter(field("b") > "a").select(c=field("in").struct.field("c")),
    "renamed": lambda rows: rows.rename({"s": "t"}).sort("k").select(a=jr.col("t").struct.field("a")),
    "null struct": lambda rows: rows.select(a=field("a"), missing=field("in").is_null()),
    "null of pruned": lambda rows: rows.select(c=field("in").struct.field("c"), missing=field("in").is_null()),
    "length": lambda rows: (
        rows.unnest("s").with_columns(n=jr.col("items").list.len()).explode("items").unnest("items").select("n", "x")
    ),
    "items": lambda rows: rows.unnest("s").explode("items").unnest("items").select("x", "b"),
    "number of items": lambda rows: rows.unnest("s").explode("items").select("a"),
    "suffix": lambda rows: rows.unnest("s").join(rows.unnest("s"), on="k", suffix="2").select("a2", "b"),
    "union": lambda rows: rows.union(rows.filter(field("b") == "u")).groupby(field("a")).aggregate(n=jr.Count()),
    "function": lambda rows: rows.filter(field("a") > 0).map(str),
    "unused result": lambda rows: rows.with_columns(a=field("a"), b=field("b").str.len_chars()).select("a"),
    "records": lambda rows: rows.join(jr.from_items([{"k": 1}, {"k": 3}]), on="k").select(a=field("a")),
    "window": lambda rows: rows.select(n=jr.Sum(field("a")).over(field("b"))),
}


@pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)
def test_pruning_changes_no_result(query, tmp_path, monkeypatch):
    for number, rows in enumerate(FILES):
        pq.write_table(pa.Table.from_pylist(rows), tmp_path / f"{number}.parquet")
    pruned = query(jr.read_parquet(tmp_path)).collect(inline=True)

    monkeypatch.setattr(optimizer, "REWRITES", [rule for rule in optimizer.REWRITES if rule is not prune_struct_fields])
    assert pruned == query(jr.read_parquet(tmp_path)).collect(inline=True)


def test_unused_field_is_not_read(tmp_path):
    path = tmp_path / "a.parquet"
    table = pa.Table.from_pylist([{"s": {"a": 1, "items": [{"x": 2, "y": "intact"}]}}])
    pq.write_table(table, path, compression="none", write_page_checksum=True)
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))

    items = jr.read_parquet(path).unnest("s").explode("items").unnest("items")
    assert items.select("a", "x").collect(inline=True) == [{"a": 1, "x": 2}]
    with pytest.raises(jr.JobrunnerError, match="checksum"):
        items.select("y").collect(inline=True)


@pytest.mark.parametrize(("sample", "value"), [(None, 5), ([], [5]), ({"a": None}, {"a": 5})])
def test_null_type_of_another_source_drops_no_value(sample, value):
    with pytest.raises(ColumnTypeError, match="null"):
        conform_batch(pa.record_batch({"v": [value]}), pa.table({"v": [sample]}).schema)


def test_struct_of_spark_is_pruned_beside_dotted_name(tmp_path):
    path = tmp_path / "a.parquet"
    table = pa.Table.from_pylist([{"s": {"body": "intact", "time": datetime(2026, 1, 1)}, "s.body": 1}])
    struct = {"type": "struct", "fields": [{"name": "time", "type": "timestamp"}]}
    footer = {"org.apache.spark.sql.parquet.row.metadata": json.dumps({"fields": [{"name": "s", "type": struct}]})}
    pq.write_table(table.replace_schema_metadata(footer), path, compression="none", write_page_checksum=True)
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))

    rows = jr.read_parquet(path).select("s.body", time=field("time"))
    assert rows.collect(inline=True) == [{"s.body": 1, "time": datetime(2026, 1, 1, tzinfo=UTC)}]
