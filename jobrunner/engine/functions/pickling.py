"""Pickling of keys and values as *rows*: one byte string each, which can be reordered and then loaded in one call.

    row     = the opcodes of a protocol 3 pickle, without the final STOP
    loading = prelude │ MARK │ row │ row ... │ LIST │ STOP

Protocol 3 is the last in which a pickle numbers its memo entries explicitly, so each row can reuse the numbers of the
row before it. Shared and cyclic references are preserved within a row, and rows never refer to each other. Immutable
values need no memo, so a whole list of them is pickled with one call and then cut into rows.

Pickling a reference to a class costs several times as much as pickling an instance. So the *prelude*, a fixed series
of opcodes, first puts common classes and the job's own classes in the memo. Every process of a job registers these in
the same order, so a number identifies even a class that cannot be imported, such as one defined inside a function.

Most values are flat: small containers, dataclasses or named tuples whose items are immutable. A shallow copy, or
*snapshot*, then captures the value (see `ObjectLayout`). Snapshots are pickled together like immutable values.

A memo also records whether two equal strings are one object. If a process is reused, object identity can depend on what
earlier tasks left in the user's caches, so a rerun could write different bytes. Jobs that reuse processes therefore
pickle immutable objects *by value* (without the memo), which is slower.
"""

import copyreg
import dataclasses
import io
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from importlib import import_module
from inspect import getattr_static, isdatadescriptor
from operator import attrgetter, methodcaller
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, NamedTuple, NoReturn
from zoneinfo import ZoneInfo

from jobrunner.data.columns.fields import as_row
from jobrunner.data.columns.torch_tensors import tensor_reducers
from jobrunner.engine.functions.code_pickling import CodeValuePickler
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.support.dates import Standard
from jobrunner.support.errors import NonRetryableError

_COMMON_OBJECTS = (set, frozenset, Decimal, Standard.date, Standard.datetime, timedelta, timezone, UTC, ZoneInfo)

# Kept small, because the memo is copied for each row.
_MEMO_CLASSES_MAX = 16

_PATH_LENGTH_MAX = 8  # Of a field in a message. A row may contain itself.
_NO_FIELD = object()

_PICKLING_ERRORS = (pickle.PicklingError, AttributeError, TypeError, ValueError, RecursionError)
# If a value contains the separator, splitting yields too many rows, which `dump_immutable` detects.
_SEPARATOR = b"\xf7row\x91end\xc0"
_PICKLED_SEPARATOR = pickle.SHORT_BINBYTES + bytes([len(_SEPARATOR)]) + _SEPARATOR
_KEY_BASES = (int, float, str, bytes, tuple, tzinfo)
_PICKLE_METHODS = ("__reduce__", "__reduce_ex__", "__getnewargs__", "__getnewargs_ex__", "__getinitargs__")
_KEEP_FOLD = methodcaller("__reduce_ex__", 4)  # For protocol 3, datetimes and times omit their `fold`.

Reduction = str | tuple[object, ...]  # The result of `__reduce__`.

# Pickles refer to these objects by index.
_shared_objects: list[Any] = list(_COMMON_OBJECTS)

_registered_classes: list[type] = []
_order: tuple[Sequence[int], int] = (), 0  # The latest arguments of `order_classes`.
_is_by_value = False


def set_pickling_by_value(*, is_on: bool) -> None:
    """Choose whether this process's rows are independent of the identity of immutable objects."""
    global _is_by_value
    _is_by_value = is_on


def register_classes(classes: Sequence[type]) -> None:
    """Register the classes of the job that this process runs."""
    global _order
    _registered_classes[:] = classes
    # An impossible value, so that `order_classes` does not return early.
    _order = (), -1
    order_classes(tuple(range(len(classes))), memo_class_count(len(classes)))


def memo_class_count(count: int) -> int:
    """Return how many of a job's `count` classes are in the memo."""
    return min(count, _MEMO_CLASSES_MAX)


def order_classes(order: Sequence[int], memo_size: int) -> None:
    """Number the classes and size the memo as in the run that a job resumes, so that the rows of both can be mixed.

    `order` has the index of each class among the registered ones, or -1 for one that the job no longer has.
    """
    global _order
    if _order == (order, memo_size):
        return
    _order = order, memo_size
    classes = [_registered_class(index) for index in order]
    _shared_objects[:] = [*_COMMON_OBJECTS, *classes]
    for cached in (_record_layouts, _memo_objects, _initial_memo, _prelude, _subclass_reducers, layouts):
        cached.cache_clear()


def _registered_class(index: int) -> type:
    if index < 0:
        return type("RemovedClass", (_RemovedClass,), {})
    return _registered_classes[index]


def class_order() -> tuple[Sequence[int], int]:
    return _order


class _RemovedClass:
    def __new__(cls, *arguments: object) -> NoReturn:
        raise BadValue(
            "reused map output has an instance of a class that was changed or removed; "
            "run without resume=True (--resume)"
        )


def _shared_object(index: int) -> object:
    return _shared_objects[index]


@cache
def _memo_objects() -> list[object]:
    """Return the common objects, then two entries for each class: itself, and its `restore` or a placeholder."""
    objects: list[object] = list(_COMMON_OBJECTS)
    for cls, layout in _record_layouts().items():
        objects.append(cls)
        if layout is None:
            objects.append(partial(_RemovedClass))
        else:
            objects.append(layout.restore)
    return objects


def _memo_object(index: int) -> object:
    return _memo_objects()[index]


@cache
def _initial_memo() -> Any:
    pickler = pickle.Pickler(io.BytesIO())
    pickler.memo = {id(shared): (index, shared) for index, shared in enumerate(_memo_objects())}
    # Assigning this view to another pickler is faster than assigning a dict.
    return pickler.memo


@cache
def _prelude() -> bytes:
    """Return the opcodes that fill an unpickler's memo as `_initial_memo` does a pickler's."""
    opcodes = [pickle.GLOBAL, f"{__name__}\n{_memo_object.__name__}\n".encode()]
    for number in range(len(_memo_objects())):
        index = bytes([number])
        opcodes += pickle.DUP, pickle.BININT1, index, pickle.TUPLE1, pickle.REDUCE, pickle.BINPUT, index, pickle.POP
    return b"".join([*opcodes, pickle.POP])


class ObjectLayout(NamedTuple):
    """How to copy a value of one type without copying its items.

    `snapshot` returns a list, dict or tuple of the items. If a value has any other state, the snapshot holds the value
    itself, so that it does not count as flat. `restore` converts a snapshot to a value; it is None if the snapshot is
    already a copy of the value.
    """

    snapshot: Callable[[Any], Any]
    restore: Callable[[Any], Any] | None = None


NO_LAYOUT = ObjectLayout(lambda value: (value,))


@cache
def layouts() -> dict[type, ObjectLayout]:
    """Return the layouts of the built-in containers, and of the job's dataclasses and named tuples."""
    by_type: dict[type, ObjectLayout] = {
        tuple: ObjectLayout(tuple),
        list: ObjectLayout(list.copy),
        dict: ObjectLayout(dict.copy),
        set: ObjectLayout(tuple, set),
        frozenset: ObjectLayout(tuple, frozenset),
    }
    for cls, layout in _record_layouts().items():
        if layout is not None and _has_default_pickling(cls):
            by_type[cls] = layout
    return by_type


@cache
def _record_layouts() -> dict[type, ObjectLayout | None]:
    _, memo_size = _order
    job_classes = _shared_objects[len(_COMMON_OBJECTS) :]
    return {cls: _record_layout(cls) for cls in job_classes[:memo_size]}


def _record_layout(cls: Any) -> ObjectLayout | None:
    if issubclass(cls, tuple) and hasattr(cls, "_fields") and not cls.__dictoffset__:
        return ObjectLayout(tuple, partial(tuple.__new__, cls))
    if not hasattr(cls, "__dataclass_fields__") or cls.__new__ is not object.__new__:
        return None
    names = [field.name for field in dataclasses.fields(cls)]
    slots: set[str] = set()
    for base in cls.__mro__:
        slots.update(name for name, item in vars(base).items() if type(item) is MemberDescriptorType)
    if any(name not in slots and isdatadescriptor(getattr_static(cls, name, None)) for name in names):
        return None
    has_dict = bool(cls.__dictoffset__)
    # For one name, attrgetter does not return a tuple.
    if len(names) < 2:
        return None
    if has_dict and not slots:
        return ObjectLayout(_dict_reader(names), _compile_restore(cls, names))
    if not has_dict and slots == set(names):
        return ObjectLayout(_slots_reader(names), _compile_restore(cls, names))
    return None


def _dict_reader(names: list[str]) -> Callable[[Any], tuple[object, ...]]:
    def snapshot(value: Any) -> Any:
        state = value.__dict__
        if [*state] == names:
            return (*state.values(),)
        return (value,)

    return snapshot


def _slots_reader(names: list[str]) -> Callable[[Any], Any]:
    get_all = attrgetter(*names)

    def snapshot(value: Any) -> Any:
        try:
            return get_all(value)
        except AttributeError:
            return (value,)

    return snapshot


def _compile_restore(cls: Any, names: list[str]) -> Callable[[Any], Any]:
    """Compile a function that sets the fields of a new instance. Like pickle, it does not call the constructor."""
    if cls.__setattr__ is object.__setattr__:
        body = "".join(f"self.{name}, " for name in names) + "= items"
    else:
        body = "; ".join(f"assign(self, {name!r}, items[{index}])" for index, name in enumerate(names))
    scope = {"kind": cls, "new": object.__new__, "assign": object.__setattr__}
    exec(f"def restore(items): self = new(kind); {body}; return self", scope)
    return scope["restore"]  # type: ignore[no-any-return]


def _has_default_pickling(cls: type) -> bool:
    """Return True unless the class customizes pickling. Methods generated by the standard library do not count."""
    names = (*_PICKLE_METHODS, "__getstate__", "__setstate__", "__getattr__", "__getattribute__")
    modules = {getattr(getattr(cls, name, None), "__module__", None) for name in names}
    return modules <= {None, "collections", "dataclasses"} and cls not in copyreg.dispatch_table


@cache
def _subclass_reducers() -> dict[type, Callable[[Any], Reduction]]:
    """Return a dispatch table for the job's subclasses of key types that have a constructor but no pickling methods.

    Pickle would call that constructor with the finished value, which fails or converts the value a second time.
    The table also keeps the `fold` of subclasses of datetime and time.
    """
    job_classes = _shared_objects[len(_COMMON_OBJECTS) :]
    classes_with_fold = [
        cls for cls in job_classes if cls.__reduce_ex__ in (datetime.__reduce_ex__, time.__reduce_ex__)
    ]
    table: dict[type, Callable[[Any], Reduction]] = dict.fromkeys(classes_with_fold, _KEEP_FOLD)
    for cls in job_classes:
        for base in _KEY_BASES:
            if issubclass(cls, base) and _overrides_only_constructor(cls, base):
                table[cls] = partial(_reduce_subclass, base)
    return table


def _overrides_only_constructor(cls: type, base: type) -> bool:
    if cls.__new__ is base.__new__ and base is not tzinfo:
        return False
    return all(getattr(cls, name, None) is getattr(base, name, None) for name in _PICKLE_METHODS)


def _reduce_subclass(base: type, value: Any) -> Reduction:
    arguments = ()
    if base is not tzinfo:
        arguments = value.__getnewargs__()
    return _new_instance, (base, type(value), *arguments), value.__getstate__()


def _new_instance(base: Any, cls: type, *arguments: object) -> object:
    return base.__new__(cls, *arguments)


def _dispatch_table() -> dict[Any, Any]:
    table: dict[Any, Any] = {cls: cls.__reduce__ for cls in (Decimal, date, timedelta, timezone)}  # For speed only.
    table |= {Standard.datetime: _KEEP_FOLD, time: _KEEP_FOLD, ZoneInfo: _reduce_zone}
    table |= {**_subclass_reducers(), **tensor_reducers(), **copyreg.dispatch_table}
    if dateutil_zone := getattr(sys.modules.get("dateutil.tz"), "tzfile", None):
        table[dateutil_zone] = _reduce_dateutil_zone
    if interval := getattr(sys.modules.get("pyarrow"), "MonthDayNano", None):
        table[interval] = _reduce_interval
    return table


class RowPickler:
    """A converter of values to rows. Its methods raise BadValue for a value that cannot be pickled.

    Rows that are `transient` are never stored or compared, so they need not be pickled by value. Only `with_code` can
    they have classes and functions that are neither the job's nor importable.
    """

    def __init__(self, *, transient: bool = False, with_code: bool = True) -> None:
        self._is_transient = transient
        self._allows_code = with_code
        self._written: list[bytes] = []
        self._memo = _initial_memo()
        self._file = SimpleNamespace(write=self._written.append)
        self._pickler = pickle.Pickler(self._file, 3, fix_imports=False)
        self._pickler.dispatch_table = _dispatch_table()
        self._knows_tensors = False

    def dump(self, value: object) -> bytes:
        # A function may import PyTorch during any call.
        if not self._knows_tensors and "torch" in sys.modules:
            self._pickler.dispatch_table = _dispatch_table()
            self._knows_tensors = bool(tensor_reducers())

        pickler = self._pickler
        if _is_by_value and not self._is_transient:
            pickler = _TreePickler(self._file, 3, fix_imports=False)
            pickler.dispatch_table = self._pickler.dispatch_table
            pickler.fast = True
            pickler.seen = {}
        written = self._written
        pickler.memo = self._memo
        try:
            pickler.dump(value)
        except _PICKLING_ERRORS:
            written.clear()
            pickler.memo = self._memo
            pickler.dump(_NestedPickle(value, with_code=self._allows_code))
        if len(written) == 1:
            return written.pop()[:-1]
        return self._take_written()[:-1]

    def dump_flat(self, value: object) -> bytes:
        """Like `dump`, but faster, for an immutable value or a container of such values."""
        self._pickler.memo = self._memo
        self._pickler.fast = True
        try:
            self._pickler.dump(value)
            return self._take_written()[:-1]
        except _PICKLING_ERRORS:
            self._written.clear()
        finally:
            self._pickler.fast = False
        return self.dump(value)

    def dump_immutable(self, values: Sequence[object]) -> list[bytes]:
        """Return a row for each value. Shared references are not preserved, so values must be immutable."""
        separated: list[object] = [_SEPARATOR] * (2 * len(values) + 1)
        separated[1::2] = values
        self._pickler.memo = self._memo
        self._pickler.fast = True
        try:
            self._pickler.dump(tuple(separated))
            rows = self._take_written().split(_PICKLED_SEPARATOR)[1:-1]
        except _PICKLING_ERRORS:
            self._written.clear()
            rows = []
        finally:
            self._pickler.fast = False
        if len(rows) == len(values):
            return rows
        # Retry each value alone, so that its row does not depend on its neighbors.
        if len(values) == 1:
            return [self.dump(values[0])]
        return [self.dump_immutable([value])[0] for value in values]

    def dump_snapshots(self, snapshots: Sequence[object], kinds: Sequence[type | None]) -> list[bytes]:
        """Return a row for each immutable value or snapshot of a flat value. `kinds` has the types of the values."""
        rows = self.dump_immutable(snapshots)

        # The opcodes that fetch a type's `restore` from the memo.
        prefixes: dict[type | None, bytes] = {}
        for cls in set(kinds):
            if cls in layouts() and (restore := layouts()[cls].restore):
                prefixes[cls] = pickle.BINGET + bytes([_memo_objects().index(restore)])
        if not prefixes:
            return rows
        suffix = pickle.TUPLE1 + pickle.REDUCE
        return [prefixes[cls] + row + suffix if cls in prefixes else row for cls, row in zip(kinds, rows, strict=True)]

    def _take_written(self) -> bytes:
        data = b"".join(self._written)
        self._written.clear()
        return data


def load_rows(rows: bytes | memoryview) -> list[Any]:
    """Return the values of consecutive rows."""
    values: list[Any] = pickle.loads(b"".join([_prelude(), pickle.MARK, rows, pickle.LIST, pickle.STOP]))
    return values


def _reduce_zone(zone: ZoneInfo) -> Reduction:
    """Refer to the class, which is in the memo, instead of to one of its methods."""
    if zone.key:
        return ZoneInfo, (zone.key,)
    return zone.__reduce__()


def _reduce_dateutil_zone(zone: tzinfo) -> Reduction:
    """Refer to a zone by name if possible. Otherwise every row would hold its whole table of transitions."""
    gettz = sys.modules["dateutil.tz"].gettz
    name = repr(zone).rpartition("/zoneinfo/")[2].removesuffix("')")
    if "(" not in name and gettz(name) is zone:
        return _dateutil_zone, (name,)
    return zone.__reduce_ex__(3)


def _dateutil_zone(name: str) -> object:
    zone = import_module("dateutil.tz").gettz(name)
    if zone is None:
        raise LookupError(f"dateutil does not know the time zone {name} on this worker")
    return zone


def _reduce_interval(interval: tuple[int, int, int]) -> Reduction:
    """Pickle a MonthDayNano. Its class claims to be in `builtins`, so pickle cannot find it."""
    return _interval, tuple(interval)


def _interval(months: int, days: int, nanoseconds: int) -> object:
    return import_module("pyarrow").MonthDayNano((months, days, nanoseconds))


@cache
def _is_immutable(cls: type) -> bool:
    """Return whether the identity of this type's instances is irrelevant. Their items may still be mutable."""
    if issubclass(cls, tuple | frozenset | tzinfo | Enum | type | FunctionType | BuiltinFunctionType | None):
        return True
    package = cls.__module__.partition(".")[0]
    is_known = package in sys.stdlib_module_names or package in ("numpy", "pandas")
    return is_known and cls.__hash__ not in (None, object.__hash__)


class _TreePickler(pickle.Pickler):
    """A pickler for fast mode, which has no memo. It raises ValueError for a frozenset or a shared mutable object."""

    seen: dict[int, object]  # Keeps temporary objects alive, so that their ids stay unique.

    def persistent_id(self, value: Any) -> None:
        cls: Any = type(value)
        if cls is str or cls is float or cls is int:
            return
        if cls is frozenset:
            raise ValueError("fast mode mistakes frozensets for cycles")
        if _is_immutable(cls):
            return
        if id(value) not in self.seen:
            self.seen[id(value)] = value
        elif hasattr(cls, "__dataclass_params__") and cls.__dataclass_params__.frozen:
            # Its __dict__ will be pickled again.
            self.seen.pop(id(getattr(value, "__dict__", None)), None)
        else:
            raise ValueError("a mutable object is shared")


class _NestedPickle:
    """A pickle inside a row, for a value that needs the latest protocol, a memo, or a class that the prelude lacks."""

    def __init__(self, value: object, *, with_code: bool) -> None:
        file = io.BytesIO()
        pickler_class = _GraphPickler if _is_by_value else _NumberingPickler
        pickler = pickler_class(file, 5)
        pickler.dispatch_table = _dispatch_table()
        try:
            pickler.dump(value)
            self._data = file.getvalue()
        except _PICKLING_ERRORS as error:
            if not with_code:
                raise BadValue(f"value {_describe_value(value)} cannot be pickled: {error}") from error
            self._data = _dumps_with_code(value, _reduce_shared_class)

    def __reduce__(self) -> Reduction:
        return pickle.loads, (self._data,)


def _dumps_with_code(value: object, reduce_first: Callable[[object], Any]) -> bytes:
    """Return a complete pickle of a value that plain pickle has refused. Raises BadValue."""
    file = io.BytesIO()
    try:
        CodeValuePickler(file, _dispatch_table(), reduce_first).dump(value)
    except _PICKLING_ERRORS as error:
        raise BadValue(f"{_describe_unpicklable(value)} cannot be pickled: {error}") from error
    return file.getvalue()


def _describe_unpicklable(value: object) -> str:
    """Name the field that cannot be pickled. The repr of the whole row may look harmless, as with a subclass of str."""
    path = list[str]()
    culprit = value
    while len(path) < _PATH_LENGTH_MAX:
        fields = culprit if isinstance(culprit, dict) else as_row(culprit) or {}
        name = next((name for name in fields if not _can_pickle(fields[name])), _NO_FIELD)
        if name is _NO_FIELD:
            break
        path.append(str(name))
        culprit = fields[name]
    if not path:
        return f"value {_describe_value(value)}"
    return f"field {'.'.join(path)!r}: value {_describe_value(culprit)}"


def _can_pickle(value: object) -> bool:
    pickler = CodeValuePickler(io.BytesIO(), _dispatch_table(), _reduce_shared_class)
    try:
        pickler.dump(value)
    except _PICKLING_ERRORS:
        return False
    return True


def _describe_value(value: object) -> str:
    try:
        return f"{value!r:.200} of type {type(value).__name__}"
    except RecursionError:
        return f"of type {type(value).__name__}"


def _reduce_shared_class(value: object) -> Any:
    if isinstance(value, type) and value in _shared_objects:
        return _shared_object, (_shared_objects.index(value),)
    return NotImplemented


class _NumberingPickler(pickle.Pickler):
    reducer_override = staticmethod(_reduce_shared_class)


class _GraphPickler(pickle._Pickler):
    """A pickler whose memo has only mutable objects. The C implementation has no hook for that."""

    reducer_override = staticmethod(_reduce_shared_class)

    def memoize(self, value: Any) -> None:
        if not _is_immutable(value.__class__):
            super().memoize(value)  # type: ignore[misc]


# --- pickles for other jobs ------------------------------------------------------------------------------------------


def _full_name(cls: type) -> str:
    module = str(cls.__module__)
    # Workers import the script under another name, which also starts with underscores.
    is_of_script = module.startswith("__")
    return f"{'__main__' if is_of_script else module}:{cls.__qualname__}"


def portable_names(classes: Sequence[type]) -> dict[str, type]:
    """Give a job's classes names that do not depend on its other classes, unless one module has two of a name."""
    return _numbered(sorted(classes, key=field_names_of), _full_name)


def short_portable_names(classes: Sequence[type]) -> dict[str, type]:
    """Return the names in what releases before 0.3.0 have stored. They lack the module."""
    return _numbered(classes, attrgetter("__qualname__"))


def _numbered(classes: Sequence[type], name_of: Callable[[type], str]) -> dict[str, type]:
    counts = Counter[str]()
    named = {}
    for cls in classes:
        name = name_of(cls)
        counts[name] += 1
        named[f"{name} {counts[name]}"] = cls
    return named


def field_names_of(cls: type) -> list[str]:
    if issubclass(cls, tuple):
        return list(getattr(cls, "_fields", ()))
    return list(getattr(cls, "__dataclass_fields__", ()))


def class_names(name_of: Callable[[type], str] = _full_name) -> list[str]:
    """Return the names by which a later run finds the registered classes, which it may reach in another order.

    A name includes the fields, because rows store them by position.
    """
    counts = Counter[str]()
    names = {}
    for cls in sorted(_registered_classes, key=lambda cls: str(cls.__module__)):
        name = f"{name_of(cls)}({', '.join(field_names_of(cls))})"
        names[id(cls)] = name + "'" * counts[name]
        counts[name] += 1
    return [names[id(cls)] for cls in _registered_classes]


def _portable_class(name: str) -> NoReturn:
    raise AssertionError(f"only load_portable() can find the class {name}")


class PortablePickler(pickle.Pickler):
    """A pickler for values that another job loads, which numbers its classes differently."""

    def __init__(self) -> None:
        self._written: list[bytes] = []
        super().__init__(SimpleNamespace(write=self._written.append), 4)
        self.dispatch_table = _dispatch_table()
        self._names = {id(cls): name for name, cls in portable_names(_registered_classes).items()}

    def reducer_override(self, value: object) -> Any:
        if id(value) in self._names:
            return _portable_class, (self._names[id(value)],)
        return NotImplemented

    def dumps(self, value: object) -> bytes:
        """Return a complete pickle. Raises BadValue."""
        self.clear_memo()
        self._written.clear()
        try:
            self.dump(value)
        except _PICKLING_ERRORS:
            return _dumps_with_code(value, self.reducer_override)
        return b"".join(self._written)


class _PortableUnpickler(pickle.Unpickler):
    classes: Mapping[str, type]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._class_named if found is _portable_class else found

    def _class_named(self, name: str) -> type:
        if name not in self.classes:
            raise NonRetryableError(missing_classes_message([name.rpartition(" ")[0]]))
        return self.classes[name]


def missing_classes_message(names: Sequence[str]) -> str:
    return (
        f"an earlier run has stored objects of the class {' or '.join(names)}, which has changed, or which the "
        "functions no longer use; run them again with another job_id and output"
    )


def load_portable(data: bytes, classes: Mapping[str, type]) -> object:
    """Load a pickle of `PortablePickler`, given the `portable_names` of the classes of its job."""
    unpickler = _PortableUnpickler(io.BytesIO(data))
    unpickler.classes = classes
    return unpickler.load()
