"""fastavro, imported on first use, so that the format can report a missing extra."""

from typing import TYPE_CHECKING

from jobrunner.support.system.imports import LazyModule

__all__ = ["fastavro"]

if TYPE_CHECKING:
    import fastavro
else:
    fastavro = LazyModule("fastavro")
