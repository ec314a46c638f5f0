"""Gives the job's modules on a worker the values that they had in the submitter. `api/shipping/snapshot.py` is the
other side.

    import the modules ─► find or rebuild each class ─► compare each value ─► replace those that differ ─► the steps

A value that the import has made alike is kept, so that it stays the object that libraries and other values refer to.
"""

import builtins
import contextlib
import importlib
import io
import pickle
import sys
from collections.abc import Callable
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

import msgspec

from jobrunner.errors import Fatal
from jobrunner.functions import local_classes
from jobrunner.planner.code_bundle import MAIN_ALIAS, CachedFunction
from jobrunner.runtime.loading.fingerprint import MISSING, Fingerprinter, look_up
from jobrunner.runtime.random_numbers import adopt_generators

Place = tuple[str | int, str]  # The name of a module or the number of a class, and the path of an attribute in it.


class SavedModule(msgspec.Struct, frozen=True, array_like=True):
    """A module of the job. One that is not importable starts empty, as that of a notebook does."""

    name: str
    is_importable: bool
    package: str | None = None
    file: str | None = None


class SavedClass(msgspec.Struct, frozen=True, array_like=True):
    """A class of the job. If the import makes no class of this shape at `place`, it is rebuilt from the pickles."""

    name: str
    place: Place | None
    shape: bytes
    skeleton: bytes | None  # None: the class cannot be pickled.
    internals: dict[str, bytes]  # Attributes that Python or a metaclass has set. The others are a SavedValue each.


class SavedValue(msgspec.Struct, frozen=True, array_like=True):
    """An object of the submitter, and the variables that refer to it."""

    name: str
    places: list[Place]
    fingerprint: bytes
    problem: str = ""  # Why the value is not in the pickles, so that the import has to make it.
    is_assigned: bool = False  # The job's functions assign to it.
    may_differ: bool = False  # A helper module's client or pool, which each process makes for itself.
    group: int = -1  # Values with the same number share objects, so they are kept or replaced together.


class SavedJob(msgspec.Struct, frozen=True, array_like=True):
    """`pickles` has those `values` that have no problem, and then the steps. Each may refer to those before it."""

    modules: list[SavedModule]
    submodules: list[str]  # Of installed packages.
    classes: list[SavedClass]
    values: list[SavedValue]
    pickles: bytes
    has_generators: bool


def restore(encoded: bytes) -> Any:
    """Import the modules of an encoded SavedJob, restore their values, and return the steps.

    Raises Fatal for a value that is neither shipped nor made by the import, and what unpickling raises.
    """
    return _Restorer(msgspec.msgpack.decode(encoded, type=SavedJob)).run()


def make_function(code: CodeType, module: ModuleType, closure: tuple[CellType, ...] | None) -> FunctionType:
    """Make a function whose globals are those of the module, not a copy of them."""
    return FunctionType(code, vars(module), closure=closure)


def set_attributes(target: Any, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(target, name, value)


def make_cell() -> CellType:
    return CellType()


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, resolve: Callable[[Any], Any]) -> None:
        super().__init__(io.BufferedReader(io.BytesIO(data)))
        self._resolve = resolve

    def persistent_load(self, reference: Any) -> Any:
        return self._resolve(reference)


class _Restorer(Fingerprinter):
    def __init__(self, snapshot: SavedJob) -> None:
        super().__init__()
        self._snapshot = snapshot
        self._modules: dict[str, ModuleType] = {}
        self._classes: dict[int, type] = {}
        self._unset: list[tuple[type, str, bytes]] = []  # Internals of rebuilt classes.
        self._values: list[Any] = []
        self._kept: dict[int, Any] = {}  # Objects of the import that stand for a SavedValue, by id.

    def is_own(self, module: str | None) -> bool:
        return module in self._modules or module == MAIN_ALIAS

    def run(self) -> Any:
        snapshot = self._snapshot
        for module in snapshot.modules:
            if not module.is_importable:  # These first, because the others may import them.
                self._modules[module.name] = _empty_module(module)
        for module in snapshot.modules:
            if module.is_importable:
                self._modules[module.name] = _import(module.name)
        for name in snapshot.submodules:
            with contextlib.suppress(ImportError):  # The function may mean another attribute of this name.
                importlib.import_module(name)
        local_classes.register([self._class(number) for number in range(len(snapshot.classes))])
        self._set_internals(is_last_try=False)
        # All are compared before any is replaced, because one of them may be a part of another.
        imported = [self._find_equal(value) for value in snapshot.values]
        replaced = {value.group for value, found in zip(snapshot.values, imported, strict=True) if found is MISSING}
        pinned = {value.group for value in snapshot.values if value.problem}  # Only the import has these objects.
        pickles = _Unpickler(snapshot.pickles, self._resolve)
        for value, found in zip(snapshot.values, imported, strict=True):
            shipped = MISSING if value.problem else pickles.load()
            is_replaced = found is MISSING or (value.group in replaced and value.group not in pinned)
            self._values.append(shipped if is_replaced else found)
            if replaced and type(found) is CachedFunction:  # The import may have cached results of other values.
                found.cache_clear()
            for place in value.places:
                self._assign(place, self._values[-1])
        self._set_internals(is_last_try=True)
        steps = pickles.load()
        if snapshot.has_generators:
            self.generators.clear()
            self.fingerprint([self._values, steps])
            adopt_generators(self.generators.values())
        return steps

    def _resolve(self, reference: tuple[str, Any]) -> Any:
        kind, key = reference
        return self._modules[key] if kind == "module" else self._class(key) if kind == "class" else self._values[key]

    def _owner(self, place: Place) -> Any:
        return self._modules[place[0]] if isinstance(place[0], str) else self._classes[place[0]]

    def _assign(self, place: Place, value: Any) -> None:
        owner, name = self._owner(place), place[1]
        if "." not in name and look_up(owner, name) is not value:  # A path into a Job is only read.
            setattr(owner, name, value)

    def _class(self, number: int) -> type:
        if number in self._classes:
            return self._classes[number]
        record = self._snapshot.classes[number]
        kind: Any = MISSING if record.place is None else look_up(self._owner(record.place), record.place[1])
        if not isinstance(kind, type) or id(kind) in self.class_numbers or self.shape(kind) != record.shape:
            if record.skeleton is None:
                raise Fatal(
                    f"class {record.name} cannot be pickled, and the import on this worker does not define it as the "
                    "submitter has it; define it at the top level of a module, independent of files and environment"
                )
            kind = _Unpickler(record.skeleton, self._resolve).load()
            self._unset += [(kind, name, data) for name, data in record.internals.items()]
            if record.place is not None:
                self._assign(record.place, kind)
        self._classes[number], self.class_numbers[id(kind)] = kind, number
        return kind  # type: ignore[no-any-return]

    def _set_internals(self, *, is_last_try: bool) -> None:
        """Unpickling an instance may need the internals of its class, but an internal may also hold an instance."""
        unset, self._unset = self._unset, []
        for kind, name, data in unset:
            try:
                setattr(kind, name, _Unpickler(data, self._resolve).load())
            except Exception:
                if is_last_try:
                    raise
                self._unset.append((kind, name, data))

    def _find_equal(self, value: SavedValue) -> Any:
        """Return the object of the import that equals the value, or MISSING if the pickled one is to be used."""
        found = [look_up(self._owner(place), place[1]) for place in value.places]
        candidates = {id(one): one for one in found if one is not MISSING}
        for one in candidates.values():
            is_taken = id(one) in self._kept and not value.problem  # The submitter has two objects here.
            if not is_taken and self.fingerprint(one, is_ordered=not value.problem) == value.fingerprint != b"":
                self._kept[id(one)] = one
                return one
        if not value.problem:
            return MISSING
        for one in candidates.values():
            if one is None and value.is_assigned:  # Such as a connection that each process opens at its first use.
                return None
            if value.may_differ or self._is_incomparable(one):
                print(f"jobrunner: {value.name} cannot be compared with the submitter's value; tasks use the one "
                      "that this worker's import has made", file=sys.stderr)  # fmt: skip
                return one
        outcome = "gives it another value than the submitter has" if candidates else "does not set it"
        raise Fatal(
            f"{value.name} cannot be sent to workers ({value.problem}), and the import on this worker {outcome}; build "
            "it at import from data that every worker has (sort what comes from a set), or in setup(), or in a "
            "function with functools.cache"
        )

    def _is_incomparable(self, value: Any) -> bool:
        """Return whether even a copy has another fingerprint. The pickle of a PyTorch tensor has its address."""
        fingerprint = self.fingerprint(value, is_ordered=False)
        if not fingerprint:
            return True
        try:
            copy = pickle.loads(pickle.dumps(value, 5))
        except Exception:
            return False
        return self.fingerprint(copy, is_ordered=False) != fingerprint


def _import(name: str) -> ModuleType:
    if name != "__main__":
        return importlib.import_module(name)
    sys.modules[name] = importlib.import_module(MAIN_ALIAS)  # Under another name, so that its main guard is false.
    return sys.modules[name]


def _empty_module(module: SavedModule) -> ModuleType:
    made = sys.modules[module.name] = ModuleType(module.name)
    vars(made).update(__package__=module.package, __builtins__=builtins)
    if module.file is not None:
        made.__file__ = module.file
    return made
