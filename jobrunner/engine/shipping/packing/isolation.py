"""The isolation of tasks that run in the user's own process.

On a cluster, each task starts from the state at submission, because it runs in its own fork. Inline tasks share one
heap, so isolation is checked instead: a task must not change a variable or object that the job's functions can reach.

    refused after the task    globals, class attributes, closure variables, default arguments, and their contents
    allowed                   random generators, which each task reseeds, and mocks
    allowed, and reset        functools caches, process-wide settings, the environment, lazily imported modules

A change cannot be undone, so later jobs that reach it are refused too, until the user has set the variable again.
"""

import gc
import os
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from types import FunctionType, ModuleType
from typing import Any, TypeGuard
from weakref import WeakKeyDictionary

import msgspec

from jobrunner.engine.functions.random_numbers import is_random_generator
from jobrunner.engine.program.fingerprint import ATOMS, Fingerprinter
from jobrunner.engine.program.modules import MISSING
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.shipping.bundle import CachedFunction
from jobrunner.engine.shipping.loading.process_settings import apply_settings, read_settings
from jobrunner.engine.shipping.packing.local_modules import local_files
from jobrunner.support.errors import SpecError

# Comparing a larger value after each task could take longer than the task.
_LARGE_BYTES = 1 << 20

# Once this much has been compared, all values wait for the end of the run. A job with a function for each of its many
# sources would otherwise take quadratic time.
_COMPARED_BYTES_MAX = 4 << 20

# Each remembered run keeps its values alive.
_FAILED_RUNS_MAX = 100


class _Variable(msgspec.Struct, frozen=True):
    """A name in a module or class, and the object that it referred to before the first task."""

    owner: ModuleType | type
    name: str
    value: object

    def is_rebound(self) -> bool:
        current = vars(self.owner).get(self.name, MISSING)
        # An import inside a function binds a module.
        if current is self.value or type(current) is ModuleType:
            return False
        is_atom = type(current) in ATOMS and type(current) is type(self.value)  # An immutable scalar.
        return not (is_atom and current == self.value)


class _TrackedObject(msgspec.Struct, frozen=True):
    """An object, and its fingerprint before the first task."""

    description: str
    value: object
    fingerprint: bytes
    size: int  # In bytes.


class _CacheState(msgspec.Struct, frozen=True):
    hits: int
    misses: int
    results: bytes  # The fingerprint of the cached results.


class Isolation(Fingerprinter):
    """Records the state that a job's functions can reach, and checks that inline tasks leave it unchanged."""

    def __init__(self, snapshot: Reach) -> None:
        super().__init__(snapshot.hasher.is_job_module)
        self.class_numbers = snapshot.hasher.class_numbers  # Fingerprints identify the job's classes by these numbers.
        self._imported = set(sys.modules)
        self._cached_functions: set[Any] = set()
        self._unset_properties: list[tuple[dict[str, object], str]] = []  # Empty cached properties: (__dict__, name).
        self._cached_properties: dict[type, list[str]] = {}
        self._rebound: list[_Variable] = []  # The variables that a failed run has assigned, with their new values.
        self._changed: list[_TrackedObject] = []
        self._compared_bytes = 0
        self._parts_of_frozen: dict[int, tuple[object, list[object]]] = {}

        owners = _owners_of(snapshot)
        names = [name for name in snapshot.names if not name.startswith("__")]
        self._variables = [_Variable(owner, name, vars(owner).get(name, MISSING)) for owner in owners for name in names]
        self._class_attributes = {cls: set(vars(cls)) for cls in snapshot.classes}

        tracked = {id(value): (name, value) for name, value in _state_of(snapshot) if type(value) not in ATOMS}
        # A tracked object inside another is hashed as a reference, so that errors name the innermost changed object.
        self._references = {key: (value, ("watched", key)) for key, (_, value) in tracked.items()}
        self._is_finding_caches = True
        self._tracked = []
        for description, value in tracked.values():
            fingerprint = self._shallow_fingerprint(value)
            self._tracked.append(_TrackedObject(description, value, fingerprint, size=self.size))
        self._is_finding_caches = False
        self._caches = {function: self._cache_state(function) for function in self._cached_functions}

    @contextmanager
    def task(self) -> Iterator[None]:
        """Run one task in the block. Raises SpecError if it changes state. `check_remaining` completes the check."""
        with self._remembering_changes():
            with self.process():
                yield
            for variable in self._rebound_variables():
                raise _state_change_error(_describe(variable))
            if self._compared_bytes <= _COMPARED_BYTES_MAX:
                self._check_contents(tracked for tracked in self._tracked if tracked.size <= _LARGE_BYTES)

    def check_remaining(self) -> None:
        """Raise SpecError for a change that was too costly to seek after each task. Call this before using a result."""
        with self._remembering_changes():
            checks_all = self._compared_bytes > _COMPARED_BYTES_MAX
            self._check_contents(tracked for tracked in self._tracked if checks_all or tracked.size > _LARGE_BYTES)

    def leftover_in(self, snapshot: Reach) -> str | None:
        """Describe a change that this run's tasks left behind and that another job would see, or return None."""
        owners = _owners_of(snapshot)
        for variable in self._rebound:
            is_reached = variable.name in snapshot.names and variable.owner in owners
            if is_reached and not variable.is_rebound():
                return _describe(variable)
        reached = {id(value) for _, value in _state_of(snapshot)}
        for tracked in self._changed:
            if id(tracked.value) in reached and self._has_changed(tracked):
                return tracked.description
        return None

    def _rebound_variables(self) -> Iterator[_Variable]:
        yield from (variable for variable in self._variables if variable.is_rebound())
        # `setattr` can create names that are not in the code. Skip private names, which libraries use for caches.
        for cls, before in self._class_attributes.items():
            for name in sorted(vars(cls).keys() - before):
                if not name.startswith("_"):
                    yield _Variable(cls, name, MISSING)

    @contextmanager
    def _remembering_changes(self) -> Iterator[None]:
        """If the block fails, for whatever reason, record everything that tasks have changed."""
        try:
            yield
        except BaseException:
            for variable in self._rebound_variables():
                value = vars(variable.owner).get(variable.name, MISSING)
                self._rebound.append(_Variable(variable.owner, variable.name, value))
            self._changed = [tracked for tracked in self._tracked if self._has_changed(tracked)]
            if self._rebound or self._changed:
                _failed_runs.append(self)
            raise

    @contextmanager
    def process(self) -> Iterator[None]:
        """Run the block as if in a worker's process. Afterwards, reset what tasks are allowed to change."""
        settings = read_settings()
        environment = dict(os.environ)
        try:
            yield
        finally:
            apply_settings(settings)
            _restore_environment(environment)
            self._clear_caches()
            self._forget_imports()

    def _clear_caches(self) -> None:
        """Drop what tasks have cached, since it may depend on the task or on the parameters of this run."""
        for function, before in self._caches.items():
            if self._has_cache_changed(function, before):
                function.cache_clear()
                self._caches[function] = self._cache_state(function)
        for attributes, name in self._unset_properties:
            attributes.pop(name, None)

    def _has_cache_changed(self, function: Any, before: _CacheState) -> bool:
        """Return whether a task has added a result to a cache, or modified one that was cached before the run."""
        info = function.cache_info()
        if info.misses != before.misses:
            return True
        return info.hits != before.hits and self._cache_state(function).results != before.results

    def _forget_imports(self) -> None:
        """Unload the job's modules that only tasks have imported, because no snapshot covers their state."""
        for name in sys.modules.keys() - self._imported:
            if local_files.is_local_module(name):
                del sys.modules[name]
            else:
                self._imported.add(name)

    def _check_contents(self, objects: Iterable[_TrackedObject]) -> None:
        for tracked in objects:
            self._compared_bytes += tracked.size
            if self._has_changed(tracked):
                raise _state_change_error(tracked.description)

    def _has_changed(self, tracked: _TrackedObject) -> bool:
        fingerprint = self._shallow_fingerprint(tracked.value)
        # An object that pickles differently each time cannot be compared.
        return fingerprint != tracked.fingerprint and fingerprint == self._shallow_fingerprint(tracked.value)

    # --- fingerprints -------------------------------------------------------------------------------------------------

    def _shallow_fingerprint(self, value: object) -> bytes:
        """Return the fingerprint of a tracked object, without the contents of other tracked objects."""
        self._memo = dict(self._references)
        del self._memo[id(value)]
        return self.fingerprint(value)

    def _cache_state(self, function: Any) -> _CacheState:
        info = function.cache_info()
        results = b""
        if info.currsize:
            self._memo = dict(self._references)
            # A cache has no API to list its results.
            results = self.fingerprint(gc.get_referents(function))
        return _CacheState(hits=info.hits, misses=info.misses, results=results)

    def _changeable_parts(self, frozen: object) -> list[object]:
        """Return the objects below one of our frozen structs that a task could change.

        Most of a dataset's plan is such structs, and walking them after each task would dominate tiny tasks.
        """
        if id(frozen) not in self._parts_of_frozen:
            parts = {}
            unread: list[Any] = [frozen]
            seen = {id(frozen)}
            for value in unread:
                if type(value) is tuple or _is_frozen_by_us(value):
                    items = value if isinstance(value, tuple) else msgspec.structs.astuple(value)
                    unread += [item for item in items if id(item) not in seen]
                    seen.update(map(id, items))
                elif type(value) not in ATOMS:
                    parts[id(value)] = value
            # The entry keeps the struct alive, so that its id stays unique.
            self._parts_of_frozen[id(frozen)] = frozen, list(parts.values())
        return self._parts_of_frozen[id(frozen)][1]

    def visit(self, value: Any) -> None:
        """Examine an object that `Fingerprinter` traverses."""
        if not self._is_finding_caches:
            return
        cls = type(value)
        if cls is CachedFunction and not self.is_library_object(value):
            self._cached_functions.add(value)
        if cls not in self._cached_properties:
            self._cached_properties[cls] = _cached_properties(cls)
        for name in self._cached_properties[cls]:
            attributes = getattr(value, "__dict__", None)
            if type(attributes) is dict and name not in attributes:
                self._unset_properties.append((attributes, name))

    def _represent_object(self, value: Any) -> Any:
        # functools.singledispatch has its cache in a WeakKeyDictionary.
        if is_random_generator(value) or _is_mock(value) or type(value) is WeakKeyDictionary:
            return ("may change",)
        if _is_frozen_by_us(value):
            return self._hash("frozen", self._changeable_parts(value))
        return super()._represent_object(value)


_failed_runs: deque[Isolation] = deque(maxlen=_FAILED_RUNS_MAX)


def refuse_leftover_state(snapshot: Reach) -> None:
    """Raise SpecError if a job would start from what a task of an earlier inline run has left in this process."""
    for run in _failed_runs:
        description = run.leftover_in(snapshot)
        if description is not None:
            raise SpecError(
                f"{description} still holds what a task of an earlier inline run or preview left in it; "
                "run the statement that defines it again"
            )


def _owners_of(snapshot: Reach) -> list[ModuleType | type]:
    modules = [sys.modules[name] for name in sorted(snapshot.used)]
    return [*modules, *snapshot.classes]


def _state_of(snapshot: Reach) -> Iterator[tuple[str, object]]:
    """Yield a description and an object for everything that can hold state. The last description of an object wins."""
    yield "an object that one of the job's functions is bound to", snapshot.roots
    for function in snapshot.functions:
        name = function.__qualname__
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            yield f"a default argument of {name}", default
        for variable, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            yield f"closure variable {variable!r} of {name}", cell
    for reached in snapshot.reached.values():
        yield snapshot.describe(reached), reached.value


def _describe(variable: _Variable) -> str:
    if isinstance(variable.owner, type):
        return f"attribute {variable.name!r} of class {variable.owner.__qualname__}"
    return f"global {variable.name!r} of {variable.owner.__name__}"


def _state_change_error(description: str) -> SpecError:
    return SpecError(
        f"a task changed {description}, which other tasks would not see on a cluster, and it stays changed here; "
        "keep the state in the instance of a class or in a function with functools.cache, count with counter(), or "
        "pass reuse_processes=True if the output does not depend on what earlier tasks leave"
    )


def _restore_environment(before: dict[str, str]) -> None:
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    for name, value in before.items():
        if os.environ.get(name) != value:
            os.environ[name] = value


def _cached_properties(cls: type) -> list[str]:
    return [name for base in cls.__mro__ for name, value in vars(base).items() if type(value) is cached_property]


def _is_frozen_by_us(value: object) -> TypeGuard[msgspec.Struct]:
    is_frozen = isinstance(value, msgspec.Struct) and value.__struct_config__.frozen
    return is_frozen and type(value).__module__.startswith("jobrunner.")


def _is_mock(value: object) -> bool:
    mock = sys.modules.get("unittest.mock")
    if mock is None:
        return False
    # `create_autospec` wraps its mock in a function.
    if type(value) is FunctionType:
        value = vars(value).get("mock")
    return issubclass(type(value), mock.NonCallableMock)
