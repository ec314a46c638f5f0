"""The types with which msgspec decodes only the used paths of JSON objects, and skips the rest.

No type of a value is inferred. A field may be missing, and a value of an unexpected kind is decoded whole.

Sometimes all field names of an object matter: `unnest` must find clashes, and the error for a misspelled name lists the
others. Such an object gets a struct with all names seen so far, which rejects any other. The reader then decodes the
block whole, and the shape learns the new names from it.
"""

import sys
from collections.abc import Iterable, Sequence, Set
from functools import lru_cache
from itertools import chain
from types import GenericAlias
from typing import Any, ClassVar

import msgspec

from jobrunner.data.formats.used_paths import PathStep, UsedPath, first_names, paths_inside

# Objects with more unused names than this are probably maps, whose names cannot be learned.
_UNUSED_NAMES_MAX = 200


class JsonStruct(msgspec.Struct, gc=False):
    """A JSON object without its unused fields. A missing field is UNSET. Structs are faster to build than dicts."""

    attributes: ClassVar[dict[str, str]] = {}  # The attribute for each field name.
    whole_fields: ClassVar[Set[str]] = frozenset()  # The fields whose values contain no `JsonStruct`.

    def __repr__(self) -> str:
        return repr(msgspec.to_builtins(self))


_SCALAR: Any = str | int | float | bool | None
_UNUSED: Any = JsonStruct | GenericAlias(list, JsonStruct | list | _SCALAR) | _SCALAR


class JsonShape:
    """The used paths of the values at one position in the records, and the field names that were seen there."""

    def __init__(self, paths: Set[UsedPath], *, known_names: Iterable[str] = ()) -> None:
        """`known_names` count as seen, even if no object has them."""
        self._needs_names = (PathStep.NAMES,) in paths
        self._seen = dict.fromkeys(known_names)
        self._fields = {name: JsonShape(paths_inside(paths, name)) for name in first_names(paths)}

        item_paths = paths_inside(paths - {()}, PathStep.ITEMS)
        self._items = JsonShape(item_paths) if item_paths else None
        self._is_object = bool(self._fields) or self._needs_names
        self._is_whole = () in paths or (self._is_object and self._items is not None)

    @property
    def _keeps_names(self) -> bool:
        return self._needs_names or not self._seen.keys() >= self._fields.keys()

    def learn(self, values: Sequence[Any]) -> None:
        """Note the field names in values that were decoded whole."""
        if self._is_whole:
            return
        if self._items is not None:
            self._items.learn([item for value in values if type(value) is list for item in value])

        objects = [value for value in values if type(value) is dict]
        if self._keeps_names:
            self._seen |= dict.fromkeys(chain.from_iterable(objects))
            self._is_whole = self._keeps_names and len(self._seen) > len(self._fields) + _UNUSED_NAMES_MAX
        for name, shape in self._fields.items():
            shape.learn([value[name] for value in objects if name in value])

    def object_type(self) -> Any:
        """Return a subclass of `JsonStruct` for the objects, or `dict` if they must be decoded whole."""
        if self._is_whole:
            return dict

        keeps_names = self._keeps_names
        types = {name: shape.value_type() for name, shape in self._fields.items()}
        fields = tuple((name, types.get(name, _UNUSED)) for name in self._seen if keeps_names or name in types)
        return _struct_type(fields, rejects_others=keeps_names)

    def value_type(self) -> Any:
        """Return a type that accepts every kind of JSON value."""
        if self._is_whole:
            return Any
        if self._items is not None:
            return GenericAlias(list, self._items.value_type()) | dict | _SCALAR
        return self.object_type() | list | _SCALAR if self._is_object else _UNUSED


@lru_cache(maxsize=256)
def _struct_type(fields: tuple[tuple[str, Any], ...], *, rejects_others: bool) -> type:
    # Python finds an attribute faster by an interned name.
    attributes = {name: sys.intern(f"field{index}") for index, (name, _) in enumerate(fields)}
    try:
        return msgspec.defstruct(
            "Fields",
            [(attributes[name], kind, msgspec.UNSET) for name, kind in fields],
            bases=(JsonStruct,),
            namespace={"attributes": attributes, "whole_fields": {name for name, kind in fields if kind is Any}},
            rename={attribute: name for name, attribute in attributes.items()},
            forbid_unknown_fields=rejects_others,
        )
    except ValueError:
        # A name has a character that JSON escapes.
        return dict
