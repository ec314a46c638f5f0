"""Pairs in table formats: their types widen after they have been converted, and no value may change."""

import io
import json
from contextlib import nullcontext
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import Arrow, Parquet
from jobrunner.data.columns.rows import FIELDS_MAX
from jobrunner.data.formats.outputs import BadOutput, StoredPart, writing
from jobrunner.data.formats.values.batches import batches_of
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.support.spec.plan_values import InputFile, OutputPlan

LARGE = b"x" * (1 << 25)  # A key that sends all pairs so far to the spool.


def round_trip(format: Any, *groups: list[tuple[Any, Any]]) -> list[Any]:
    """Write groups of pairs that are converted separately, and return the values that are read back."""
    file = io.BytesIO()
    with writing(OutputPlan("", "error", format, format.extension), file) as writer:
        for pairs in groups:
            writer.write_pairs(pairs)
            assert writer.write_columns(pa.nulls(0), pa.nulls(0))
    types = json.loads(writer.stats.schema)
    part = StoredPart("part", InputFile("part", 0, -1), types, lambda: iter(()), lambda: nullcontext(file))
    return [value for _, value in format.open_sink().read_back(part)]


@pytest.mark.parametrize("key", [b"a", LARGE], ids=["held", "spooled"])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ((1, 2), (3, 0.5), [(1, 2.0), (3, 0.5)]),  # From an Arrow list to a struct.
        (("a", None), ("b", "c"), [("a", None), ("b", "c")]),  # From a struct to a list.
        ((1, 0.5), (1, 2, 3), [[1.0, 0.5], [1.0, 2.0, 3.0]]),
        ({"b": [(1, 2)]}, {"a": 1, "b": [(1, 0.5)]}, [{"a": None, "b": [(1, 2.0)]}, {"a": 1, "b": [(1, 0.5)]}]),
        (-1, 2**63, [-1, 2**63]),
        (np.array([1, 2], ">i4"), np.array([], bool), [[1, 2], []]),
    ],
)
def test_earlier_values_are_widened(key: bytes, first: Any, second: Any, expected: list[Any]) -> None:
    found = round_trip(Arrow(), [(key, first), (b"", None)], [(b"b", second)])
    assert repr(found) == repr([expected[0], None, expected[1]])


def test_value_that_no_longer_fits_is_named_with_its_key() -> None:
    with pytest.raises(BadOutput, match=r"key 'b': 9007199254740993 is not a value of type float"):
        round_trip(Arrow(), [("a", 1), ("b", 2**53 + 1), ("c", 1)], [("d", 0.5)])


def test_integer_that_overflows_a_decimal_is_refused() -> None:
    """Arrow's checked cast turns this one into 46826545.8."""
    values = [2**63, Decimal("1E-30")]
    with pytest.raises(BadOutput, match="more digits"):
        round_trip(Arrow(), list(enumerate(values)))
    with pytest.raises(BadOutput, match="more digits"):
        RowBuffer(Arrow()).add_all({"n": value} for value in values)


def test_parquet_refuses_empty_dict_instead_of_writing_null() -> None:
    with pytest.raises(BadOutput, match="Parquet has no type"):
        round_trip(Parquet(), [("a", {})])


def test_row_groups_of_pairs_are_small_enough_to_split() -> None:
    file = io.BytesIO()
    numbers = pa.array(np.arange(1 << 17))
    with writing(OutputPlan("", "error", Parquet(), ".parquet"), file) as writer:
        writer.write_columns(numbers, numbers)
    assert pq.ParquetFile(file).num_row_groups == 2


def test_batches_of_input_keep_what_an_output_refuses() -> None:
    wide = dict.fromkeys(map(str, range(FIELDS_MAX + 1)), 1)
    (batch,) = batches_of([{"wide": wide, "texts": ["\udcff"]}])
    assert batch.column("wide").to_pylist() == [wide]
    assert batch.column("texts").flatten().cast(pa.binary()).to_pylist() == ["\udcff".encode("utf-8", "surrogatepass")]
