"""The conversion of a pandas frame to Arrow, for `from_arrow` and the results of `map_batches`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import pyarrow as pa

from jobrunner.data.columns.fields import MapDict
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import TEMPORAL, contains_type, family

if TYPE_CHECKING:
    import pandas as pd


def table_of_frame(frame: pd.DataFrame, types: Mapping[str, pa.DataType]) -> pa.Table:
    """Return the columns of a frame, followed by the named levels of its index. It may share the frame's memory.

    `types` has the target types of columns that hold Python objects. Raises ColumnTypeError, and the errors of pyarrow.
    """
    named_series = list(frame.items())
    for level, name in enumerate(frame.index.names):
        if name is not None and name not in frame.columns:  # Such as the keys after a groupby.
            named_series.append((name, frame.index.get_level_values(level).to_series()))
    names = [str(name) for name, _ in named_series]
    columns = [_convert_series(series, str(name), types.get(str(name))) for name, series in named_series]
    return pa.Table.from_arrays(columns, names)


def _convert_series(series: pd.Series, name: str, target: pa.DataType | None) -> pa.Array | pa.ChunkedArray:
    if series.dtype == "category" and series.cat.categories.inferred_type in ("interval", "period"):
        series = series.cat.rename_categories(str)  # Converts `pandas.cut` bins to usable keys and outputs.
    if series.dtype != object:
        return pa.array(series)
    if target is None:
        with suppress(pa.ArrowException, OverflowError):
            inferred = pa.array(series)
            # pyarrow infers a temporal type from the first value, and would truncate later values to that type.
            has_times = contains_type(inferred.type, lambda inner: family(inner) in TEMPORAL)
            has_maps = contains_type(inferred.type, pa.types.is_struct) and any(map(_has_map, series))
            if not has_times and not has_maps:
                return inferred
    return column_of(series.where(series.notna(), None).tolist(), target, name)


def _has_map(value: object) -> bool:
    """Return whether a value holds a dict from a map column, which pyarrow would turn into a struct."""
    if type(value) is dict:
        return any(map(_has_map, value.values()))
    if type(value) is list:
        return any(map(_has_map, value))
    return type(value) is MapDict
