"""A module that imports pyarrow, loaded on first use. See `data/formats/lazy_imports.py`."""

from typing import TYPE_CHECKING

from jobrunner.support.system.imports import LazyModule

__all__ = ["table_schemas"]

if TYPE_CHECKING:
    from jobrunner.lakehouse.format import schemas as table_schemas
else:
    table_schemas = LazyModule("jobrunner.lakehouse.format.schemas")
