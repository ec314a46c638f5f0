"""Restoration of the submitter's global values on a worker. The counterpart is `shipping/packing/snapshot.py`.

    import the modules ─► find or rebuild each class ─► compare each value ─► replace those that differ ─► the functions

If the import produces an equal value, that object is kept, so that references from libraries and other values remain
valid.
"""

import builtins
import contextlib
import importlib
import io
import os
import pickle
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

import msgspec

from jobrunner.engine.functions.pickling import register_classes
from jobrunner.engine.functions.random_numbers import adopt_generators
from jobrunner.engine.program.fingerprint import Fingerprinter
from jobrunner.engine.program.modules import MISSING, look_up
from jobrunner.engine.program.reach import Place, SavedModule
from jobrunner.engine.program.sources import MAIN_ALIAS
from jobrunner.engine.shipping.bundle import CachedFunction
from jobrunner.engine.shipping.loading.gpus import gpus
from jobrunner.engine.shipping.loading.importing import package_copy, warn
from jobrunner.engine.shipping.loading.open_files import watch_globals
from jobrunner.engine.shipping.loading.process_settings import apply_log_levels, apply_settings, apply_variables
from jobrunner.engine.shipping.variables import refuse_missed, unshared
from jobrunner.support.errors import NonRetryableError


class SavedClass(msgspec.Struct, frozen=True, array_like=True):
    """A class that the job defines, as the submitter has saved it.

    A worker uses the class that its own import defines at `place`, if that has the same name, bases and fields.
    Otherwise it rebuilds the class from pickles.
    """

    name: str
    place: Place | None
    shape: bytes  # A fingerprint of its name, bases and fields.
    skeleton: bytes | None  # A pickle of the class without its attributes, or None if it cannot be pickled.
    internals: dict[str, bytes]  # Attributes set by Python or a metaclass. All others are SavedValues.


class SavedValue(msgspec.Struct, frozen=True, array_like=True):
    """An object in the submitter and the variables that refer to it."""

    name: str
    places: list[Place]
    fingerprint: bytes
    problem: str = ""  # Why the value was not pickled, in which case the import must create it.
    is_assigned: bool = False  # The job's functions assign to it.
    may_differ: bool = False  # If it was not pickled, the import may create an unequal one, such as a client or pool.
    group: int = -1  # Values in the same group share objects, so they are kept or replaced together.
    memory_writes: int = 0  # The changes that its in-memory databases have seen. The import must make as many.


class SavedJob(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A job snapshot. `pickles` holds the picklable `values`, then the functions. Each may refer to earlier ones."""

    modules: list[SavedModule]
    submodules: list[str]  # Submodules of installed packages.
    classes: list[SavedClass]
    values: list[SavedValue]
    pickles: bytes
    has_generators: bool  # The functions can reach random number generators, which each task must reseed.
    settings: dict[str, Any] = {}  # Process-wide settings of Python and libraries. See process_settings.py.
    variables: dict[bytes, bytes] = {}  # Environment variables.
    task_modules: list[str] = []  # The modules of the job that only its functions import.
    log_levels: dict[str, int] = {}  # By the name of the logger.
    variable_names: list[bytes] = []  # Those of all environment variables of the submitter.


class RestoredJob(msgspec.Struct):
    """Where this process has the job's variables, and what the submitter had in them."""

    owners: dict[str | int, ModuleType | type] = {}  # By module name or class number.
    class_numbers: dict[int, int] = {}  # By `id()`.
    variables: dict[Place, SavedValue] = {}


restored = RestoredJob()


def restore(encoded: bytes) -> Any:
    """Import the modules of an encoded SavedJob, restore their values, and return the functions.

    Raises NonRetryableError for a value that was neither shipped nor recreated by the import. Propagates unpickling
    errors.
    """
    return _Restorer(msgspec.msgpack.decode(encoded, type=SavedJob)).run()


def make_function(code: CodeType, module: ModuleType, closure: tuple[CellType, ...] | None) -> FunctionType:
    """Create a function that shares the module's globals instead of copying them."""
    return FunctionType(code, vars(module), closure=closure)


def set_attributes(target: object, attributes: dict[str, object]) -> None:
    for name, value in attributes.items():
        setattr(target, name, value)


def make_cell() -> CellType:
    return CellType()


@cache
def make_sentinel(module: str, name: str) -> object:
    # A PEP 661 sentinel takes its caller's module.
    return eval(f"sentinel({name!r})", {"__name__": module})


def make_alias(name: str, scope: dict[str, object]) -> object:
    # Only the `type` statement evaluates its value lazily.
    exec(f"type {name} = __value__", scope)
    return scope[name]


def fill_alias(alias: object, state: tuple[dict[str, object], object]) -> None:
    scope, value = state
    scope["__value__"] = value


class SnapshotUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes, resolve: Callable[[Any], Any]) -> None:
        super().__init__(io.BufferedReader(io.BytesIO(data)))
        self._resolve = resolve

    def persistent_load(self, reference: Any) -> Any:
        return self._resolve(reference)


class _Restorer(Fingerprinter):
    def __init__(self, snapshot: SavedJob) -> None:
        super().__init__(lambda module: module in self._modules or module == MAIN_ALIAS)
        self._snapshot = snapshot
        self._modules: dict[str, ModuleType] = {}
        self._classes: dict[int, type] = {}
        self._pending_internals: list[tuple[type, str, bytes]] = []  # Attributes to set: (class, name, pickle).
        self._values: list[object] = []
        self._matched_objects: dict[int, object] = {}  # Imported objects that matched a SavedValue, by id.

    def run(self) -> Any:
        snapshot = self._snapshot
        unshared.update({os.fsdecode(name): None for name in snapshot.variable_names if name not in os.environb})

        for module in snapshot.modules:
            # Create these first, because other modules may import them.
            if not module.is_importable:
                self._modules[module.name] = _empty_module(module)
        for module in snapshot.modules:
            if module.is_importable:
                self._modules[module.name] = _import(module.name)
        for module in snapshot.modules:
            # An import above may have replaced the empty module by loading its file.
            if not module.is_importable:
                self._modules[module.name] = sys.modules.get(module.name, self._modules[module.name])
        for name in snapshot.submodules:
            # The name may refer to an attribute instead of a submodule.
            with contextlib.suppress(ImportError):
                importlib.import_module(name)

        register_classes([self._class(number) for number in range(len(snapshot.classes))])
        self._set_internals(is_last_try=False)

        pickles = SnapshotUnpickler(snapshot.pickles, self._resolve)
        self._restore_values(pickles)
        self._set_internals(is_last_try=True)
        functions = pickles.load()

        apply_settings(snapshot.settings)
        apply_variables(snapshot.variables)
        apply_log_levels(snapshot.log_levels)

        if snapshot.has_generators:
            self.generators.clear()
            self.fingerprint([self._values, functions])  # As a side effect, this fills `self.generators`.
            adopt_generators(self.generators.values())

        restored.owners = dict([*self._modules.items(), *self._classes.items()])
        restored.class_numbers = self.class_numbers
        restored.variables = {place: value for value in snapshot.values for place in value.places}
        watch_globals(partial(_current_globals, snapshot.task_modules))
        return functions

    def _restore_values(self, pickles: SnapshotUnpickler) -> None:
        """Give each variable the imported object if that equals the submitter's value, or else the pickled one."""
        values = self._snapshot.values
        # Compare all values before replacing any, because one may contain another.
        imported = [self._find_equal(value) for value in values]
        changed_groups = {value.group for value, equal in zip(values, imported, strict=True) if equal is MISSING}
        # Only the import can create these.
        unshipped_groups = {value.group for value in values if value.problem}
        replaced_groups = changed_groups - unshipped_groups
        for value, equal in zip(values, imported, strict=True):
            chosen = equal
            if not value.problem:
                # Load it even if unused, because the pickles form one stream.
                shipped = pickles.load()
                if equal is MISSING or value.group in replaced_groups:
                    chosen = shipped
            self._values.append(chosen)

            # Cached results may depend on replaced values.
            if changed_groups and type(equal) is CachedFunction:
                equal.cache_clear()
            for place in value.places:
                _, name = place
                if not gpus.keeps_imported_device(name, imported=self._look_up(place), submitted=chosen):
                    self._assign(place, chosen)

    def _look_up(self, place: Place) -> Any:
        _, path = place
        return look_up(self._owner(place), path)

    def _resolve(self, reference: tuple[str, Any]) -> Any:
        kind, key = reference
        if kind == "module":
            return self._modules[key]
        if kind == "class":
            return self._class(key)
        if kind == "value":
            return self._values[key]
        if kind == "argv":
            return sys.argv
        submitter_path = os.fsdecode(key)
        # A path inside a shipped package maps to this worker's copy.
        path = package_copy.path_for_job(submitter_path)
        if package_copy.path_of(submitter_path) != submitter_path:
            package_copy.redirected_path = submitter_path
        return path if kind == "str" else Path(path)

    def _owner(self, place: Place) -> ModuleType | type:
        owner, _ = place
        if isinstance(owner, str):
            return self._modules[owner]
        return self._classes[owner]

    def _assign(self, place: Place, value: object) -> None:
        _, path = place
        # A dotted path, like `job.map`, is only read.
        if "." not in path and self._look_up(place) is not value:
            setattr(self._owner(place), path, value)

    def _class(self, number: int) -> type:
        if number in self._classes:
            return self._classes[number]
        record = self._snapshot.classes[number]
        cls = MISSING
        if record.place is not None:
            cls = self._look_up(record.place)
        if not isinstance(cls, type) or id(cls) in self.class_numbers or self.shape(cls) != record.shape:
            if record.skeleton is None:
                raise NonRetryableError(
                    f"class {record.name} cannot be pickled, and the import on this worker does not reproduce it; "
                    "define it at the top level of a module, independent of files and environment, and start the job "
                    'under `if __name__ == "__main__":`'
                )
            cls = SnapshotUnpickler(record.skeleton, self._resolve).load()
            self._pending_internals += [(cls, name, data) for name, data in record.internals.items()]
            if record.place is not None:
                self._assign(record.place, cls)
        self._classes[number] = cls
        self.class_numbers[id(cls)] = number
        return cls  # type: ignore[no-any-return]

    def _set_internals(self, *, is_last_try: bool) -> None:
        """Set the internal attributes of rebuilt classes. Those that need restored values succeed on the last try."""
        pending = self._pending_internals
        self._pending_internals = []
        for cls, name, data in pending:
            try:
                setattr(cls, name, SnapshotUnpickler(data, self._resolve).load())
            except Exception:
                if is_last_try:
                    raise
                self._pending_internals.append((cls, name, data))

    def _find_equal(self, value: SavedValue) -> Any:
        """Return the imported object that equals the value, or MISSING if the pickled value should be used."""
        imported = [self._look_up(place) for place in value.places]
        candidates = {id(candidate): candidate for candidate in imported if candidate is not MISSING}
        for candidate in candidates.values():
            # Objects that are distinct in the submitter must not become one object here.
            is_taken = id(candidate) in self._matched_objects and not value.problem
            # A value that is nested too deeply has no fingerprint.
            if is_taken or not value.fingerprint:
                continue
            if self.fingerprint(candidate, is_ordered=not value.problem) == value.fingerprint:
                self._check_handles(value)
                self._matched_objects[id(candidate)] = candidate
                return candidate

        if not value.problem:
            return MISSING
        for candidate in candidates.values():
            if candidate is None and value.is_assigned:
                # For example, a connection that each process opens lazily.
                return None
            if value.may_differ or self._is_incomparable(candidate):
                self.fingerprint(candidate)
                self._check_handles(value)
                refuse_missed()
                consequence = "tasks use the one created by this worker's import"
                warn(f"{value.name} cannot be compared with the submitter's value; {consequence}")
                return candidate

        outcome = "does not set it"
        if candidates:
            outcome = "produces a value that differs from the submitter's"
        raise NonRetryableError(
            f"{value.name} cannot be sent to workers ({value.problem}), and the import on this worker {outcome}; build "
            "it at import from data that every worker has (sort what comes from a set), or in setup(), or in a "
            "function with functools.cache"
        )

    def _check_handles(self, value: SavedValue) -> None:
        """Raise NonRetryableError if the object that was fingerprinted last may differ from the submitter's."""
        # Unlike a lock, a connection may have been opened with the default of a variable that this worker lacks.
        if self.handle is not None and self.handle.__module__ != "_thread":
            refuse_missed()
        if value.memory_writes not in (0, self.memory_writes):
            raise NonRetryableError(
                f"{value.name} has an in-memory database that the program changed after its import, which tasks "
                "would not see; fill it at the module's top level or in setup(), or keep it in a file"
            )

    def _is_incomparable(self, value: object) -> bool:
        """Return whether even a copy has a different fingerprint. PyTorch tensors, for example, pickle an address."""
        fingerprint = self.fingerprint(value, is_ordered=False)
        if not fingerprint:
            return True
        try:
            copy = pickle.loads(pickle.dumps(value, 5))
        except Exception:
            return False
        return self.fingerprint(copy, is_ordered=False) != fingerprint


def _current_globals(task_modules: list[str]) -> list[object]:
    values = [look_up(restored.owners[owner], path) for owner, path in restored.variables]
    for module in filter(None, map(sys.modules.get, task_modules)):
        values += [value for name, value in vars(module).items() if not name.startswith("__")]
    return values


def _import(name: str) -> ModuleType:
    if name != "__main__":
        return importlib.import_module(name)

    # Import under an alias so that its main guard is false.
    sys.modules[name] = importlib.import_module(MAIN_ALIAS)
    return sys.modules[name]


def _empty_module(module: SavedModule) -> ModuleType:
    empty = sys.modules[module.name] = ModuleType(module.name)
    vars(empty).update(__package__=module.package, __builtins__=builtins)
    if module.file is not None:
        empty.__file__ = package_copy.path_for_job(module.file)
    return empty
