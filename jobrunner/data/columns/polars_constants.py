"""Serializing a Polars expression so that equal expressions give equal bytes in every process."""

import json
import re
from contextlib import suppress
from io import BytesIO
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    import polars as pl

# The values of `is_in` are an Arrow stream, which the function's name follows in both the JSON and the binary form.
_VALUES_IN_JSON = re.compile(r'{"List":(\[[\d,]*\])}}}\],"function":{"Boolean":{"IsIn"')
_NAME_IN_BINARY = b"\xa8function\x81\xa7Boolean\x81\xa4IsIn"


def serialize_sorted(expression: "pl.Expr") -> bytes:
    """Serialize an expression, and sort the values of each `is_in`. Polars keeps the arbitrary order of a set."""
    import polars as pl

    serialized = expression.meta.serialize()
    if _NAME_IN_BINARY not in serialized:
        return serialized

    for numbers in _VALUES_IN_JSON.findall(expression.meta.serialize(format="json")):
        stream = bytes(json.loads(numbers))
        # Values that have no order stay as they are.
        with suppress(pl.exceptions.PolarsError):
            values = pl.read_ipc_stream(BytesIO(stream)).to_series().sort()
            if values.has_nulls() and values.dtype in (pl.String, pl.Binary):
                # A sort leaves traces of where the nulls were.
                values = pl.Series(values.to_list(), dtype=values.dtype)

            # In the newer layout, the text of long strings would keep its old order.
            sorted_stream = values.to_frame().write_ipc_stream(None, compat_level=pl.CompatLevel.oldest()).getvalue()
            serialized = serialized.replace(_as_operand(stream), _as_operand(sorted_stream))
    return serialized


def _as_operand(stream: bytes) -> bytes:
    return msgspec.msgpack.encode(stream) + _NAME_IN_BINARY
