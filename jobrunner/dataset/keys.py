"""Keys and fields of records: reading them, and encoding them for `sort` and `distinct`.

A row that lacks a field has None there, as in SQL. But if no record has the field, its name is a mistake, and the
job fails. No single task can tell, so tasks report what they have seen (see protocol/tally.py).
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import time, timedelta
from enum import Enum
from operator import itemgetter
from pathlib import PurePath
from typing import Any, TypeVar
from uuid import UUID

import msgspec

from jobrunner.errors import Fatal, SpecError
from jobrunner.functions.context import refute, suspect
from jobrunner.functions.decorators import is_async
from jobrunner.functions.user_function import prepare_callable, short_name
from jobrunner.shipping.loop_variables import note_variables

Fields = dict[object, object]  # The values of a row by name. A dict's names need not be strings.

_Error = TypeVar("_Error", bound=BaseException)
_SHOWN_FIELDS = 20
_MISSING = object()


def blame(error: _Error, record: object) -> _Error:
    """Make the failure report show this record, and return the error."""
    from jobrunner.runtime.user_code import blame_record

    blame_record(error, record)
    return error


def as_row(record: Any) -> Fields | None:
    """Return the fields of a dict, a dataclass or a pydantic model, or None for any other record."""
    kind = type(record)
    if kind is dict:
        return record  # type: ignore[no-any-return]
    if hasattr(kind, "__dataclass_fields__"):
        return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    if hasattr(kind, "__pydantic_fields__") or isinstance(record, Mapping):
        return dict(record)
    return None


class Key(msgspec.Struct, frozen=True):
    """What to read of each record: the result of `function`, or else `fields`, where None stands for the whole record.

    Several fields are read as a tuple, and so is a single one if `is_tuple`. `method` is named in errors.
    """

    method: str
    fields: tuple[str | None, ...] = ()
    function: Any = None
    is_tuple: bool = False

    def __str__(self) -> str:
        if self.function is not None:
            return short_name(self.function)
        if self.fields == (None,):
            return ""
        if self.is_tuple:
            return repr(list(self.fields))
        return repr(self.fields[0])

    @property
    def functions(self) -> tuple[Any, ...]:
        if self.function is None:
            return ()
        return (self.function,)

    def pairs(self, records: Iterator[object]) -> Iterator[tuple[Any, object]]:
        """Yield (key, record) for each record."""
        reader = KeyReader(self)
        read = reader.read
        for record in records:
            try:
                key = read(record)
            except Exception as error:
                key = reader.recover(record, error)
                read = reader.read
            yield key, record


def parse_key(method: str, key: object) -> Key:
    """Convert a field name, a list of field names or a function. Raises SpecError."""
    if isinstance(key, str):
        return Key(method, (key,))
    if callable(key) and not is_async(key):
        note_variables(key)
        return Key(method, function=key)
    if isinstance(key, list | tuple):
        names = tuple(key)
    else:
        names = ()
    if names and all(isinstance(name, str) for name in names) and len(set(names)) == len(names):
        return Key(method, names, is_tuple=True)
    allowed = "a field name, a list of different field names, or a function of a record that is not async"
    raise SpecError(f"{method}: found {key!r:.200}, allowed: {allowed}")


class KeyReader:
    """A Key in one task. Call `read`. If that raises, call `recover`, which may replace `read` with a faster function.

    This keeps the common case, a dict with all the fields, free of calls to Python code.
    """

    def __init__(self, key: Key) -> None:
        self._key = key
        self._unseen = {name for name in key.fields if name is not None}
        self._suspected: set[str] = set()
        self.read: Callable[[Any], Any] = _ask_to_recover
        if key.function is not None:
            self.read = _prepared(key)

    def recover(self, record: object, error: Exception) -> Any:
        """Return the key of a record for which `read` has raised `error`, or raise the error of a key function."""
        key = self._key
        if key.function is not None:
            raise blame(error, record)
        result = self._read_any(record)
        if not self._unseen:
            shape_matches = key.is_tuple == (len(key.fields) > 1)  # itemgetter returns a tuple only for several names.
            if type(record) is dict and None not in key.fields and shape_matches:
                self.read = itemgetter(*key.fields)
            else:
                self.read = self._read_any
        return result

    def _read_any(self, record: object) -> object:
        values = [record if name is None else self._field(record, name) for name in self._key.fields]
        if self._key.is_tuple:
            return tuple(values)
        return values[0]

    def _field(self, record: Any, name: str) -> object:
        is_mapping = type(record) is dict or isinstance(record, Mapping)
        if is_mapping:
            value = record.get(name, _MISSING)
        else:
            value = getattr(record, name, _MISSING)
        if value is not _MISSING and (is_mapping or not callable(value)):
            if name in self._unseen:
                self._unseen.remove(name)
                refute(self._no_record_has(name))
            return value
        if hasattr(record, "_asdict"):
            row = record._asdict()
        else:
            row = as_row(record)
        if row is None:
            found = f"a record of type {type(record).__name__}, which has no field {name!r}"
            error = Fatal(f"{self._key.method}: found {found}; pass a function instead of a name")
            raise blame(error, record) from None
        if name in self._unseen and name not in self._suspected:
            self._suspected.add(name)
            names = ", ".join(map(repr, list(row)[:_SHOWN_FIELDS]))
            suspect(self._no_record_has(name), f"; one has the fields {names:.500}")
        return None

    def _no_record_has(self, name: str) -> str:
        return f"{self._key.method}: no record has the field {name!r}"


def _prepared(key: Key) -> Callable[[object], object]:
    function = prepare_callable(key.function)
    if function.setup is not None or function.close is not None:
        raise Fatal(f"{key.method}: a key function cannot have setup() or close(); compute the key with map() first")
    return function.call


def _ask_to_recover(record: object) -> object:
    raise LookupError


# --- the order of sort() ---------------------------------------------------------------------------------------------

_FLIP = bytes(range(255, -1, -1))
_LAST = b"\xfe"  # Above every tag of functions/keys.py, flipped or not.


def sort_encoder(descending: bool | Sequence[bool]) -> Callable[[Any], bytes]:
    """Return a function that converts a key to bytes that sort as required, with None last in either direction.

    A sequence gives the direction for each element of a tuple. No result is a prefix of another, so flipping its bytes
    reverses the order.
    """
    from jobrunner.functions.keys import encode_key

    null = encode_key(None) + b"\x00"

    def encode(key: object, is_descending: bool = descending is True) -> bytes:
        if key is None:
            return _LAST
        if isinstance(key, tuple):
            body = b"".join([encode(element, is_descending) for element in key])
            if is_descending:
                return b"\xf4%b\xff" % body
            return b"\x0b%b\x00" % body
        data = encode_key(key, True) + b"\x00"
        if data == null:  # numpy's NaT.
            return _LAST
        if is_descending:
            return data.translate(_FLIP)
        return data

    if isinstance(descending, bool):
        return encode
    return lambda key: b"".join(map(encode, key, descending))


# --- the equality of distinct() --------------------------------------------------------------------------------------

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


def frozen(value: Any) -> object:
    """Convert any value to a valid key, such that two values are equal exactly if their keys are.

    A value of an unknown type is returned as is, for the shuffle to accept or reject.
    """
    if type(value) in _SCALARS:
        return value
    if isinstance(value, tuple):
        return ("tuple", *map(frozen, value))
    if isinstance(value, list):
        return ("list", *map(frozen, value))
    if isinstance(value, set | frozenset):
        return ("set", *_in_key_order(list(map(frozen, value))))
    row = as_row(value)
    if row is not None:
        if isinstance(value, Mapping):
            kind = "dict"
        else:
            kind = f"class {type(value).__qualname__}"
        if {str}.issuperset(map(type, row)):
            names: list[Any] = sorted(row)
        else:
            names = sorted(row, key=sort_encoder(False))
        return (kind, *[part for name in names for part in (frozen(name), frozen(row[name]))])
    if isinstance(value, Enum) and not isinstance(value, int | float | str | bytes):
        return f"enum {type(value).__qualname__}", frozen(value.value)
    if isinstance(value, timedelta):  # That of pandas prints differently, and has nanoseconds.
        return "timedelta", value.days, value.seconds, value.microseconds, getattr(value, "nanoseconds", 0)
    if isinstance(value, PurePath):
        return "path", str(value)
    if isinstance(value, UUID) or (isinstance(value, time) and value.tzinfo is None):
        return type(value).__name__, str(value)
    if getattr(value, "ndim", 0):
        return ("array", frozen(value.tolist()))
    return value


def _in_key_order(keys: list[object]) -> list[object]:
    return sorted(keys, key=sort_encoder(False))
