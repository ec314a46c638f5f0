"""Modules that import pyarrow or numpy, loaded on first use.

A format's class shares a module with its reader and writer. Submitters construct that class and must not import
pyarrow, so format modules take these names from here.
"""

from typing import TYPE_CHECKING

from jobrunner.support.system.imports import LazyModule, pa, pc

__all__ = [
    "arrow", "arrow_types", "column_texts", "compression", "conversion", "inference", "json_columns", "known_columns",
    "ndarrays", "notations", "np", "object_reuse", "pa", "pa_csv", "pc", "pq", "row_values", "value_batches",
    "value_texts", "value_types",
]  # fmt: skip


if TYPE_CHECKING:
    import numpy as np
    import pyarrow.csv as pa_csv
    import pyarrow.parquet as pq

    from jobrunner.data.columns import arrow, conversion, inference, ndarrays, object_reuse
    from jobrunner.data.columns import rows as row_values
    from jobrunner.data.columns import texts as column_texts
    from jobrunner.data.columns import types as arrow_types
    from jobrunner.data.formats.values import batches as value_batches
    from jobrunner.data.formats.values import json_columns, known_columns, notations
    from jobrunner.data.formats.values import text_types as value_texts
    from jobrunner.data.formats.values import types as value_types
    from jobrunner.data.storage import compression
else:
    np = LazyModule("numpy")
    pa_csv = LazyModule("pyarrow.csv")
    pq = LazyModule("pyarrow.parquet")
    arrow = LazyModule("jobrunner.data.columns.arrow")
    arrow_types = LazyModule("jobrunner.data.columns.types")
    column_texts = LazyModule("jobrunner.data.columns.texts")
    conversion = LazyModule("jobrunner.data.columns.conversion")
    inference = LazyModule("jobrunner.data.columns.inference")
    value_batches = LazyModule("jobrunner.data.formats.values.batches")
    json_columns = LazyModule("jobrunner.data.formats.values.json_columns")
    ndarrays = LazyModule("jobrunner.data.columns.ndarrays")
    object_reuse = LazyModule("jobrunner.data.columns.object_reuse")
    row_values = LazyModule("jobrunner.data.columns.rows")
    value_texts = LazyModule("jobrunner.data.formats.values.text_types")
    value_types = LazyModule("jobrunner.data.formats.values.types")
    compression = LazyModule("jobrunner.data.storage.compression")
    known_columns = LazyModule("jobrunner.data.formats.values.known_columns")
    notations = LazyModule("jobrunner.data.formats.values.notations")
