"""Pickling of results with classes or functions that no import finds, such as the lambda of a `defaultdict`.

Stored pickles name this module and `_named_tuple_class`.
"""

import io
import operator
from collections import ChainMap, namedtuple
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

import cloudpickle


class CodeValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """cloudpickle, after the `reducers` and the `reducer_override` of the plain pickler that has failed.

    cloudpickle repeats the whole definition of a class in each pickle. That is slow, and the objects of two tasks then
    have two classes, and are unequal. So the classes that libraries commonly generate are generated again instead.
    """

    def __init__(self, file: io.BytesIO, reducers: Mapping[type, Any], reduce_first: Callable[[object], Any]) -> None:
        self.dispatch_table = ChainMap(dict(reducers), cloudpickle.Pickler.dispatch_table)
        self._reduce_first = reduce_first
        super().__init__(file, 5)

    def reducer_override(self, value: Any) -> Any:
        reduction = self._reduce_first(value)
        if reduction is not NotImplemented:
            return reduction

        generic = vars(value).get("__pydantic_generic_metadata__") if isinstance(value, type) else None
        if generic and generic["origin"]:
            return operator.getitem, (generic["origin"], generic["args"])

        reduction = super().reducer_override(value)
        if reduction is not NotImplemented and _is_plain_named_tuple(value):
            return _named_tuple_class, (value.__name__, value._fields)
        return reduction


def _is_plain_named_tuple(value: Any) -> bool:
    """Return whether a name and fields describe a class completely, as for the rows of pandas' `itertuples()`."""
    if not isinstance(value, type) or "_fields" not in vars(value) or vars(value).get("_field_defaults") != {}:
        return False
    plain_class = _named_tuple_class(value.__name__, vars(value)["_fields"])
    # Pickling an instance adds `__slotnames__`.
    return vars(value).keys() - vars(plain_class).keys() <= {"__slotnames__"}


@lru_cache(maxsize=256)
def _named_tuple_class(name: str, fields: tuple[str, ...]) -> type:
    return namedtuple(name, fields, rename=True)
