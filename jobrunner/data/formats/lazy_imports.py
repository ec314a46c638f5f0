"""Modules that import pyarrow, numpy or an extra, loaded on first use.

A format's class shares a module with its reader and writer. Submitters construct that class and must not import
pyarrow, so format modules take these names from here. After its first use, an attribute is as fast as a real module's.
"""

import importlib
from typing import TYPE_CHECKING, Any

__all__ = [
    "arrow", "arrow_types", "compression", "conversion", "fastavro", "inference", "json_columns", "np",
    "object_reuse", "pa", "pa_csv", "pc", "pq", "row_values", "table_columns", "value_batches", "value_texts",
    "value_types",
]  # fmt: skip


class _LazyModule:
    def __init__(self, name: str) -> None:
        self._module_name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Introspection must not trigger the import.
            raise AttributeError(name)
        value = vars(self)[name] = getattr(importlib.import_module(self._module_name), name)
        return value


if TYPE_CHECKING:
    import fastavro
    import numpy as np
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.csv as pa_csv
    import pyarrow.parquet as pq

    from jobrunner.data.columns import arrow, conversion, inference, object_reuse
    from jobrunner.data.columns import rows as row_values
    from jobrunner.data.columns import types as arrow_types
    from jobrunner.data.formats.values import batches as value_batches
    from jobrunner.data.formats.values import json_columns
    from jobrunner.data.formats.values import known_columns as table_columns
    from jobrunner.data.formats.values import text_types as value_texts
    from jobrunner.data.formats.values import types as value_types
    from jobrunner.data.storage import compression
else:
    fastavro = _LazyModule("fastavro")
    np = _LazyModule("numpy")
    pa = _LazyModule("pyarrow")
    pc = _LazyModule("pyarrow.compute")
    pa_csv = _LazyModule("pyarrow.csv")
    pq = _LazyModule("pyarrow.parquet")
    arrow = _LazyModule("jobrunner.data.columns.arrow")
    arrow_types = _LazyModule("jobrunner.data.columns.types")
    conversion = _LazyModule("jobrunner.data.columns.conversion")
    inference = _LazyModule("jobrunner.data.columns.inference")
    value_batches = _LazyModule("jobrunner.data.formats.values.batches")
    json_columns = _LazyModule("jobrunner.data.formats.values.json_columns")
    object_reuse = _LazyModule("jobrunner.data.columns.object_reuse")
    row_values = _LazyModule("jobrunner.data.columns.rows")
    value_texts = _LazyModule("jobrunner.data.formats.values.text_types")
    value_types = _LazyModule("jobrunner.data.formats.values.types")
    compression = _LazyModule("jobrunner.data.storage.compression")
    table_columns = _LazyModule("jobrunner.data.formats.values.known_columns")
