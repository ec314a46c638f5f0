"""A column of three values for each kind of Arrow type that Python can hold. The last value is null where possible."""

from datetime import date, time
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def _column(first: Any, second: Any, kind: pa.DataType) -> pa.Array:
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, _column(first, second, kind.storage_type))
    return pa.array([first, second, None], kind)


_POINT = pa.struct([pa.field("x", pa.int8(), nullable=False), ("tags", pa.list_(pa.large_string()))])
_TENSOR = pa.fixed_shape_tensor(pa.float32(), [2, 2])

COLUMNS = {
    "bool": _column(True, False, pa.bool_()),
    "int8": _column(1, -128, pa.int8()),
    "int32": _column(1, 2**31 - 1, pa.int32()),
    "uint64": _column(1, 2**64 - 1, pa.uint64()),
    "float16": pa.array(np.array([1.5, 0.1, -0.0], np.float16)),
    "float32": _column(0.1, -2.5, pa.float32()),
    "decimal": _column(Decimal("1.25"), Decimal(-3), pa.decimal128(10, 2)),
    "decimal38": _column(Decimal("9" * 30 + ".00000001"), Decimal("-1E-8"), pa.decimal128(38, 8)),
    "decimal256": _column(Decimal("1.25"), Decimal(10**50), pa.decimal256(60, 2)),
    "hundreds": _column(Decimal(100), Decimal(1200), pa.decimal128(6, -2)),
    "string": _column("", "é", pa.string()),
    "large_string": _column("a", "é", pa.large_string()),
    "large_binary": _column(b"\xff", b"", pa.large_binary()),
    "fixed_binary": _column(b"ab", b"cd", pa.binary(2)),
    "date": _column(date.min, date.max, pa.date32()),
    "date64": _column(date.min, date(2026, 1, 1), pa.date64()),
    "time_s": _column(time(1), time(2, 3, 4), pa.time32("s")),
    "time_ns": _column(time(1), time.max, pa.time64("ns")),
    "repeated_hour": _column(1_792_888_200, 1_792_891_800, pa.timestamp("s", "Europe/Berlin")),
    "zoned_ns": _column(0, 10**18, pa.timestamp("ns", "Europe/Berlin")),
    "offset_ms": _column(-1, 10**9, pa.timestamp("ms", "+05:30")),
    "duration": _column(1_000, -2_000, pa.duration("ns")),
    "interval": _column(pa.MonthDayNano([1, -2, 2**40]), pa.MonthDayNano([0, 0, 0]), pa.month_day_nano_interval()),
    "map": _column([("a", 1), ("b", None)], [], pa.map_(pa.string(), pa.int32())),
    "repeated_keys": _column([("a", 1), ("a", 2)], [], pa.map_(pa.string(), pa.int32())),
    "list_keys": _column([([1], {"x": 1})], [], pa.map_(pa.list_(pa.int8()), _POINT)),
    "vector": pa.array([[1, 2], [3, None], [5, 6]], pa.list_(pa.float32(), 2)),
    "large_list": _column([1, None], [], pa.large_list(pa.int16())),
    "list_view": _column([1, 2], [], pa.list_view(pa.int16())),
    "struct": _column({"x": 1, "tags": ["a"]}, {"x": 2}, _POINT),
    "tensor": pa.ExtensionArray.from_storage(_TENSOR, pa.array([[1, 2, 3, 4]] * 3, _TENSOR.storage_type)),
    "dictionary": _column("b", "a", pa.dictionary(pa.int8(), pa.string(), ordered=True)),
    "dictionaries": _column(["a"], ["b", "a"], pa.list_(pa.dictionary(pa.int32(), pa.string()))),
    "runs": pc.run_end_encode(_column(1, 1, pa.int32())),
    "null": pa.nulls(3),
}
if hasattr(pa, "uuid"):
    COLUMNS["uuid"] = _column(UUID(int=1).bytes, UUID(int=2).bytes, pa.uuid())
    COLUMNS["bool8"] = _column(1, 0, pa.bool8())


def batch_of(*names: str) -> pa.RecordBatch:
    """Return the columns with these names, as far as this version of pyarrow has their types."""
    return pa.record_batch({name: COLUMNS[name] for name in names if name in COLUMNS})
