"""Tensors, vectors and column metadata, and the operations that make a training set."""

import json
import threading
from datetime import UTC, datetime
from decimal import Decimal
from hashlib import blake2b

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

SHAPE = {b"ARROW:extension:name": b"example.tensor", b"ARROW:extension:metadata": b"[1, 2]"}
TENSORS = np.arange(48, dtype=np.float32).reshape(2, 2, 3, 4)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def annotated(path="a.parquet", *, classes=("cat", "dog"), epsg=3857):
    tensor = pa.field("tensor", pa.list_(pa.int8()), metadata=SHAPE | {b"PARQUET:field_id": b"7"})
    crs = {"type": "ProjectedCRS", "name": path, "id": {"authority": "EPSG", "code": epsg}}
    geo = {"primary_column": "place", "columns": {"place": {"encoding": "WKB", "crs": crs, "bbox": [0, 0, 1, 1]}}}
    features = {"info": {"features": {"label": {"names": classes, "_type": "ClassLabel"}}}}
    fields = [("id", pa.int64()), ("label", pa.int64()), ("place", pa.binary()), tensor, ("box", pa.struct([tensor]))]
    schema = pa.schema(fields, {"geo": json.dumps(geo), "huggingface": json.dumps(features)})
    pq.write_table(pa.table([[1], [0], [b""], [[1, 2]], [{"tensor": [3, 4]}]], schema=schema), path)
    return jr.read_parquet(path)


def labels_of(schema):
    return list(json.loads(schema.metadata[b"huggingface"])["info"]["features"])


@pytest.mark.parametrize(
    "carry",
    [
        lambda rows: rows.filter(lambda row: True).sort("id").shuffle().distinct("id"),
        lambda rows: rows.select("id").join(rows, on="id"),
        lambda rows: rows.union(annotated("b.parquet")),
        lambda rows: rows.map(dict, schema=rows.schema),
        lambda rows: jr.from_arrow(rows.to_arrow(inline=True)),
    ],
)
def test_carried_columns_keep_their_metadata(carry):
    carry(annotated()).rename({"label": "animal", "place": "home"}).write_parquet("out", inline=True)
    schema = pq.read_table("out").schema
    assert schema.field("tensor").metadata == schema.field("box").type.field(0).metadata == SHAPE
    assert labels_of(schema) == ["animal"]
    geo = json.loads(schema.metadata[b"geo"])
    assert geo["primary_column"] == "home" and geo["columns"]["home"]["crs"]["id"]["code"] == 3857
    assert "bbox" not in geo["columns"]["home"]


def test_computed_columns_lose_their_metadata():
    rows = annotated()
    assert labels_of(rows.with_columns(label=1 - jr.col("label"), old="label").schema) == ["old"]
    assert labels_of(rows.groupby("label").aggregate(a=jr.Sum("label"), b=jr.First("label")).schema) == ["label", "b"]
    assert not rows.explode("tensor").schema.field("tensor").metadata
    assert not rows.select("id").schema.metadata


def test_lost_metadata_is_reported(caplog):
    rows = annotated().select("id", "label")
    assert not rows.union(jr.from_arrow(pa.table({"label": [7]}))).schema.metadata
    assert "'label' loses" in caplog.text
    rows.join(jr.from_items([{"id": 1}]), on="id").write_parquet("out", inline=True)
    assert "['label'] lose" in caplog.text
    annotated().select("id", "tensor").map(dict).write_parquet("mapped", inline=True)
    assert "['tensor'] lose" in caplog.text


@pytest.mark.parametrize(("column", "change"), [("label", {"classes": ["dog", "cat"]}), ("place", {"epsg": 25832})])
def test_sources_that_disagree_are_refused(column, change):
    left, right = annotated(), annotated("b.parquet", **change)
    matched = left.join(right.rename({column: "key"}), on=column, right_on="key", how="semi")
    for rows in (left.union(right), matched, jr.read_parquet("*.parquet")):
        with pytest.raises(jr.SpecError, match=f"'{column}' has different"):
            rows.distinct(column).count(inline=True)
        with pytest.raises(jr.SpecError, match=f"'{column}' has different"):
            rows.write_parquet("out", inline=True)
    assert jr.read_parquet("*.parquet", columns=["id"]).count(inline=True) == 2


@pytest.mark.parametrize("permutation", [None, [2, 0, 1]])
def test_functions_get_and_return_tensors(permutation):
    kind = pa.fixed_shape_tensor(pa.float32(), [2, 3, 4], permutation=permutation)
    column = kind.wrap_array(pa.array([None, *TENSORS.reshape(2, -1).tolist()], kind.storage_type))
    table = pa.table({"tensor": column, "box": pa.StructArray.from_arrays([column], ["tensor"])})
    rows = jr.from_arrow(table)
    expected = TENSORS[1].transpose(permutation or [0, 1, 2])
    last = rows.map(dict).collect(inline=True)[-1]
    np.testing.assert_array_equal(last["tensor"], expected, strict=True)
    np.testing.assert_array_equal(last["box"]["tensor"], expected, strict=True)
    assert rows.map(dict, schema=table.schema).to_arrow(inline=True) == table
    for batch_format in ("numpy", "pandas"):
        same = rows.map_batches(lambda batch: batch, 1, batch_format=batch_format, schema=table.schema)
        assert same.to_arrow(inline=True) == table
    with pytest.raises(jr.TaskError, match="shape"):
        jr.from_items([{"tensor": expected.T}]).map(dict, schema=table.schema).to_arrow(inline=True)


@pytest.mark.parametrize(
    "move",
    [
        lambda rows, ids: rows.sort("id").filter(jr.col("v").list.len() > 0),
        lambda rows, ids: rows.distinct().shuffle(),
        lambda rows, ids: rows.join(ids, on="id", broadcast=False),
        lambda rows, ids: ids.join(rows, on="id", broadcast=True),
        lambda rows, ids: jr.from_arrow(rows.to_arrow(inline=True)).join(ids, on="id"),
    ],
)
def test_vectors_stay_float32_without_a_schema(move):
    ids = jr.from_items([{"id": 2}, {"id": 1}])
    rows = ids.map_batches(lambda batch: {"id": batch["id"], "v": np.full((len(batch), 2), 0.1, np.float32)})
    vectors = move(rows, ids).to_arrow(inline=True)["v"]
    assert vectors.type.value_type == pa.float32()
    assert vectors.to_pylist() == [[float(np.float32(0.1))] * 2] * 2


@pytest.mark.parametrize(
    ("encoded", "columns"),
    [
        ("é".encode(), [pa.array(["é", None]), pa.array(["é", None], "large_string").dictionary_encode()]),
        (b"3/1", [pa.array([3, None], "int8"), [3.0, None], [Decimal("3.00"), None]]),
        (b"1000000000ns", [pa.array([10**9, None], "timestamp[ns]"), [datetime.fromtimestamp(1, UTC), None]]),
        (b"[b'a', None]", [[["a", None], None]]),
        (b"{'a': b'1/2'}", [[{"a": 0.5}, None], [{"b": None, "a": 0.5}, None]]),
    ],
)
def test_hash_never_changes(encoded, columns):
    expected = int.from_bytes(blake2b(b"7:" + encoded, digest_size=8).digest(), "little") >> 1
    for column in columns:
        table = jr.from_arrow(pa.table({"x": column}))
        for rows in (table, table.map(dict)):
            assert rows.select(x=jr.col("x").hash(7)).collect(inline=True) == [{"x": expected}, {"x": None}]


def test_shuffle_depends_only_on_its_seed():
    table = jr.from_arrow(pa.table({"id": range(500)}))

    def order(rows, **options):
        rows.write_parquet(f"out{len(orders)}", inline=True, **options)
        orders.append(pq.read_table(f"out{len(orders)}")["id"].to_pylist())
        return orders[-1]

    orders = []
    first = order(table.shuffle(1))
    assert sorted(first) == list(range(500)) and abs(np.corrcoef(first, range(500))[0, 1]) < 0.15
    for rows in (table, table.map(dict).filter(jr.col("id") >= 0)):
        assert order(rows.shuffle(1).select("id"), mappers=3, reducers=4) == first
        assert order(rows.shuffle(1).filter(jr.col("id") > 250).limit(5)) == [id for id in first if id > 250][:5]
    unseeded = table.shuffle()
    assert first != order(table.shuffle(2)) and order(unseeded) != order(unseeded)


@pytest.mark.parametrize("make", [pd.DataFrame, pl.DataFrame, pa.table, dict])
def test_groups_may_become_frames(make):
    def returning(key, rows):
        return make({"n": np.arange(key)})

    def yielding(key, rows):
        yield returning(key, rows)

    groups = jr.from_items([{"key": 2}]).groupby("key")
    for function in [returning] if make is dict else [returning, yielding]:
        assert groups.map_groups(function).collect(inline=True) == [{"n": 0}, {"n": 1}]


def test_yielded_dict_of_arrays_is_one_row():
    groups = jr.from_items([{"tokens": np.arange(3)}]).groupby(len)
    assert groups.map_groups(lambda key, rows: (row for row in rows)).count(inline=True) == 1


def test_hash_of_tensor_is_refused():
    rows = jr.from_arrow(pa.table({"tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(TENSORS)}))
    with pytest.raises(jr.SpecError, match="no stable hash"):
        rows.select(bucket=jr.col("tensor").hash()).collect(inline=True)


def test_dict_with_a_scalar_is_one_row():
    groups = jr.from_items([{"key": 2}]).groupby("key")
    assert groups.map_groups(lambda key, rows: {"mean": np.ones(3), "n": np.int64(1)}).count(inline=True) == 1


@pytest.mark.parametrize("items", [[None, {"a": 1}], [{"a": 1}, None]])
def test_map_that_returns_none_is_told_how_to_drop(items):
    with pytest.raises(jr.TaskError, match="flat_map"):
        jr.from_items(items).map(lambda item: item).write_parquet("out", inline=True, mappers=1)


def test_object_that_holds_a_model_is_told_of_setup_slot():
    class Embed:
        def __init__(self):
            self.model = threading.Lock()

        def __call__(self, row):
            return row

    with pytest.raises(jr.SpecError, match=r"Embed.*'model'.*setup_slot"):
        jr.from_items([1]).map(Embed()).collect(inline=True)
