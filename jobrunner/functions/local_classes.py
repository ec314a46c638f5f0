"""Pickling of values whose class cannot be imported by name, such as a class defined inside a function.

Every process of a job registers the job's classes in the same order, so each class is identified by its index.
"""

import io
import pickle
from collections.abc import Sequence
from typing import Any

_classes: list[type] = []


def register(classes: Sequence[type]) -> None:
    """Register the classes of the job that this process runs."""
    _classes[:] = classes


def dumps(value: Any) -> bytes:
    """Pickle a value so that `pickle.loads` can read it in any process of the job. Propagates pickling errors."""
    data = io.BytesIO()
    _NumberingPickler(data, 5).dump(value)
    return data.getvalue()


def _class(number: int) -> type:
    return _classes[number]


class _NumberingPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        return (_class, (_classes.index(value),)) if isinstance(value, type) and value in _classes else NotImplemented
