"""Pickles values whose class pickle cannot find by name, such as one that is defined in a function.

Every process of a job registers the job's classes in the same order, so a number identifies each of them.
"""

import io
import pickle
from collections.abc import Sequence
from typing import Any

_classes: list[type] = []


def register(classes: Sequence[type]) -> None:
    """Set the classes of the job that this process runs."""
    _classes[:] = classes


def dumps(value: Any) -> bytes:
    """Return a pickle that `pickle.loads` reads in any process of the job. Raises what pickling raises."""
    data = io.BytesIO()
    _NumberingPickler(data, 5).dump(value)
    return data.getvalue()


def _class(number: int) -> type:
    return _classes[number]


class _NumberingPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        return (_class, (_classes.index(value),)) if isinstance(value, type) and value in _classes else NotImplemented
