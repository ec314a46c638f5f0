"""An operation never changes a value that it only carries, whatever types other records and tasks have."""

from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from http import HTTPStatus
from itertools import chain
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.dataset.operators.keys import as_shuffle_key, canonical, sort_encoder
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.records.key_columns import distinct_keys, join_keys, sort_keys
from jobrunner.dataset.operators.tables.keys import SortKey, sort_order
from jobrunner.dataset.operators.tables.packing import in_common_type, packed, unpacked
from jobrunner.engine.functions.keys import encode_key


@dataclass
class Box:
    content: object


ZONES = st.sampled_from([UTC, timezone(timedelta(hours=2)), ZoneInfo("Europe/Berlin")])
SCALARS = [
    st.none(),
    st.booleans(),
    st.integers(-9, 9),
    st.integers(2**63 - 2, 2**63 + 1),
    st.floats(),
    st.text("aé\0\6\udc80", max_size=3),
    st.binary(max_size=3),
    st.dates(),
    st.datetimes(),
    st.datetimes(datetime(2020, 1, 1), datetime(2030, 1, 1), timezones=ZONES),
    st.timedeltas(),
    st.decimals(-9, 9, places=2),
    st.uuids(),
]
OTHERS = [np.float32(0.1), np.float64(1), np.arange(2), HTTPStatus.OK, bytearray(b"a"), {1}, 1j, OrderedDict(a=1)]
WRAPPERS = [
    lambda values: st.none() | values,
    lambda values: st.tuples(values, values),
    lambda values: st.lists(values, max_size=2),
    lambda values: st.fixed_dictionaries({"b": values, "a": values}),
    lambda values: st.dictionaries(st.sampled_from(["a", "", "\udc80", 1]), values, max_size=2),
    lambda values: st.builds(Box, values),
]


@st.composite
def splits(draw, leaves=(*SCALARS, st.sampled_from(OTHERS)), wrappers=tuple(WRAPPERS)):
    """Draw three lists of three values. Each list has one type, and the types often share their outer levels."""
    levels = st.lists(st.sampled_from(wrappers), max_size=2)
    outer_levels = draw(levels)
    lists = []
    for _ in range(3):
        values = draw(st.sampled_from(leaves))
        for wrap in draw(levels)[:1] + outer_levels:
            values = wrap(values)
        lists.append(draw(st.lists(values, min_size=3, max_size=3)))
    return lists


IDS = jr.from_items([{"k": k} for k in range(9)])
OPERATIONS = {
    "sort": lambda rows: rows.sort("k"),
    "top": lambda rows: rows.sort(lambda row: row["k"]).limit(9),
    "distinct": lambda rows: rows.union(rows).distinct("k"),
    "left side": lambda rows: rows.join(IDS, "k", broadcast=False),
    "right side": lambda rows: IDS.join(rows, "k", how="outer"),
    "broadcast side": lambda rows: IDS.join(rows, "k", how="left", broadcast=True),
    "streamed side": lambda rows: rows.join(IDS, "k", how="semi", broadcast=True),
    "window": lambda rows: rows.with_columns(v=jr.col("v").shift(0).over(jr.col("k") % 2)),
    "first": lambda rows: rows.filter(jr.col("k") >= 0).groupby("k").aggregate(v=jr.First("v")),
    "explode": lambda rows: rows.map(lambda row: row | {"v": [row["v"]]}).explode("v"),
}


@pytest.mark.parametrize("examples", [3, pytest.param(60, marks=pytest.mark.extended)])
@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)
def test_operation_returns_the_same_values(operation, examples):
    @settings(max_examples=examples, deadline=None)
    @given(splits())
    @example([[1, 2, None], [1.0, -0.0, 2.5], [datetime(2026, 1, 1, fold=1)] * 3])
    def check(lists):
        rows = [{"k": k, "v": value} for k, value in enumerate(chain(*lists))]
        # Unlike ==, the text tells classes, zones, scales and the order of fields apart.
        assert repr(operation(jr.from_items(rows)).collect(inline=True, mappers=3, reducers=2)) == repr(rows)

    check()


@settings(deadline=None)
@given(splits())
def test_slices_of_packed_columns_concatenate(lists):
    column = pa.concat_arrays(in_common_type([packed(values)[1:] for values in lists]))
    assert repr(unpacked(column)) == repr([value for values in lists for value in values[1:]])


@settings(deadline=None)
@given(splits(SCALARS, WRAPPERS[:2]), st.booleans())
def test_keys_do_not_depend_on_their_chunk(lists, descending):
    for values in (lists[0] * 11, chain(*lists)):
        keys = list(map(canonical, values))
        assert sort_keys(keys, descending).to_pylist() == list(map(sort_encoder(descending), keys))

        are_null = [None in (key if type(key) is tuple else [key]) for key in keys]
        expected = [None if is_null else encode_key(key) for key, is_null in zip(keys, are_null, strict=True)]
        assert join_keys(keys).to_pylist() == expected

        for records in (keys, [{"b": key, "a": [key]} for key in keys]):
            assert distinct_keys(records).to_pylist() == [encode_key(as_shuffle_key(each), True) for each in records]


@pytest.mark.parametrize(("width", "base"), [(1, 1), (3, 256), (40, 2), (40, 256)])
def test_keys_of_one_length_sort_as_bytes(width, base):
    keys = list(map(bytes, np.random.default_rng(0).integers(base, size=(200, width), dtype=np.uint8))) * 2
    order = sort_order(pa.record_batch({"key": [b"", *keys]})[1:], [SortKey("key")])
    assert order.tolist() == sorted(range(len(keys)), key=keys.__getitem__)


def test_records_keep_their_fields():
    records = [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1}, {}, None, Box(1)]
    for mappers in (1, len(records)):
        assert repr(jr.from_items(records).sort(lambda _: 0).collect(inline=True, mappers=mappers)) == repr(records)


@pytest.mark.parametrize("node", [dict, OrderedDict])
def test_nodes_that_refer_to_one_another_stay_linked(node):
    def parse(key):
        nodes = []
        nodes += [node(siblings=nodes) for _ in range(50)]
        return {"k": key, "nodes": nodes}

    (row,) = jr.from_items([0]).map(parse).sort("k").collect(inline=True)
    assert row["nodes"][0]["siblings"][49] is row["nodes"][49]


def test_shared_parts_of_a_deep_value_are_not_multiplied():
    def parse(key):
        value = []
        for _ in range(16):
            value = [value, value]
        return {"k": key, "v": value}

    rows = jr.from_items([0]).map(parse).sort("k")
    assert rows.map(lambda row: row["v"][0] is row["v"][1]).collect(inline=True) == [True]


def test_repeated_rows_are_packed_in_pieces(monkeypatch):
    lengths = []
    pack = Chunk.packed
    monkeypatch.setattr(Chunk, "packed", lambda chunk, names: lengths.append(len(chunk)) or pack(chunk, names))

    rows = jr.from_items([{"text": "x" * 20_000, "n": list(range(50))}]).explode("n").distinct("text")
    assert len(rows.collect(inline=True, settings={"shuffle.buffer_bytes_max": 65_536})) == 1
    assert max(lengths) <= 4


@pytest.mark.parametrize("broadcast", [False, True])
def test_clash_of_unused_fields_is_found(broadcast, tmp_path):
    (tmp_path / "a.jsonl").write_text('{"k": 1, "a": 1}\n{"k": 1, "b": 2}\n')
    joined = jr.read_json(tmp_path).join(jr.from_arrow(pa.table({"k": [1], "b": [3]})), "k", broadcast=broadcast)
    with pytest.raises(jr.TaskError, match="both sides have the field 'b'"):
        joined.select("k").collect(inline=True)


def test_dropped_rows_leave_no_type_in_the_output(tmp_path):
    rows = jr.from_items([{"k": 0, "v": [1]}, {"k": 0, "v": [2]}, {"k": -1, "v": []}]).sort("k").filter(jr.col("k") < 0)
    rows.union(jr.from_items([{"k": 1, "v": ["x"]}])).write_parquet(tmp_path / "out", inline=True, reducers=1)
    assert pq.read_table(tmp_path / "out")["v"].to_pylist() == [[], ["x"]]


def test_limit_stops_the_function_before_a_broadcast_join():
    rows = jr.from_items(range(1_000)).map(lambda k: {"k": k, "v": 1 / (k - 100)})
    assert len(rows.join(IDS, "k", broadcast=True).take(3, inline=True, mappers=1)) == 3
