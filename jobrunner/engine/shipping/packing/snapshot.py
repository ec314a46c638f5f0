"""Capture of the values that a job's functions can reach in the submitter. See also `shipping/loading/restore.py`.

    stages ─► the job's functions and classes ─► the globals and attributes they use ─► functions in those ─► ...

Workers import the job's modules, but the submitter may have modified a global after import, or computed it from a file
that workers lack. Each value is therefore fingerprinted, and also pickled in case the worker's copy differs. Oversized
and unpicklable values get only a fingerprint.
"""

import ast
import builtins
import contextlib
import io
import linecache
import logging
import os
import re
import sys
import traceback
import zlib
from abc import ABCMeta
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from enum import Enum, EnumType
from functools import lru_cache, partial
from itertools import accumulate
from pathlib import PosixPath
from types import CellType, CodeType, FrameType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

import cloudpickle
import msgspec

from jobrunner.engine.functions.random_numbers import global_generator, global_generator_name
from jobrunner.engine.graph.stages import ROLES, JobDefinition
from jobrunner.engine.shipping.bundle import (
    CachedFunction,
    CodePickler,
    function_attributes,
    pickle_code,
    reduce_cached,
    reduce_validated_call,
)
from jobrunner.engine.shipping.loading import restore
from jobrunner.engine.shipping.loading.fingerprint import (
    ATOMS,  # The types without components, such as int and str.
    Fingerprinter,
    alias_value,
    has_custom_metaclass,
    is_large_atom,
    is_lazy_import,
    is_type_alias,
    look_up,
    module_of_globals,
    reduce_environment,
    reduce_native_function,
    resolve_global,
)
from jobrunner.engine.shipping.loading.importing import is_main_guard, parse_module
from jobrunner.engine.shipping.loading.process_settings import read_log_levels, read_settings, read_variables
from jobrunner.engine.shipping.loading.restore import Place
from jobrunner.engine.shipping.packing import queries
from jobrunner.engine.shipping.packing.local_modules import (
    code_of_unimported,
    imported_names,
    is_loaded_under_alias,
    is_local_module,
)
from jobrunner.support.annotations import annotations_of
from jobrunner.support.bytecode import (
    assigned_globals,
    global_names,
    nested_code,
    used_names,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.ray_objects import refuse_ray_object
from jobrunner.support.spec.plan_values import OpaqueSplit

READS_ANY_ATTRIBUTE = frozenset(
    {"getattr", "hasattr", "vars", "dir", "__dict__", "attrgetter", "methodcaller", "getmembers"}
)
_READS_ANY_GLOBAL = frozenset({"globals", "eval", "exec", "__globals__", "modules"})

# IPython keeps the results of cells in these variables. They are not the names by which users know their objects.
_CELL_RESULT = re.compile(r"_{1,3}|_\d+")

_METHODS = (FunctionType, staticmethod, classmethod, property)
_CHUNK_BYTES = 1 << 20

logger = logging.getLogger(__name__)


class ReachedValue(msgspec.Struct, eq=False):
    """A global or class attribute that the functions can reach."""

    value: object
    places: list[Place] = msgspec.field(default_factory=list)  # Its variables, as (module or class number, name).
    fingerprint: bytes = b""
    has_job_instance: bool = False  # It contains an instance of one of the job's classes.
    size: int = 0  # Approximate, in bytes.
    problem: str = ""  # Why the value is not pickled, or "" if it is.
    is_too_large: bool = False
    handle: type | None = None  # The type of an unpicklable object in it, such as a client.
    memory_writes: int = 0  # The changes that its in-memory databases have seen.
    code: list[Any] = []  # The functions, classes and modules in it.
    parent: "ReachedValue | None" = None  # Union-find parent among values that share an object.

    @property
    def group(self) -> "ReachedValue":
        root = self
        while root.parent is not None:
            root = root.parent
        return root


class CapturedGlobals(Fingerprinter):
    """The globals, classes and modules that a job's functions can reach, with their current values.

    The search starts at `roots`. `defining_module` has defined the job, and workers import it first.

    `modules` and `classes` hold the job's reachable modules and classes, and `codes` the code objects of its functions.
    """

    def __init__(self, roots: Any, defining_module: str) -> None:
        super().__init__()
        self.modules: dict[str, restore.SavedModule] = {}
        self.codes: list[CodeType] = []
        self.used: set[str] = set()  # Modules reachable from the roots, which may exclude `defining_module`.
        self.roots = roots
        self.defining_module = defining_module
        self.given_values: Iterable[object] = ()  # The URLs of the job's input files and output, and its parameters.
        self.given_splits: Iterable[OpaqueSplit] = ()  # The job's input other than files, such as items.
        self.package_roots: tuple[str, ...] = ()  # Paths into these are pickled as paths into a worker's copy.
        # The reachable dicts, sets and expression constants, which `compares_paths_in` searches for file paths.
        self.lookups: list[Iterable[object]] = []

        self._current_value: ReachedValue | None = None
        self._holders: dict[int, tuple[object, ReachedValue]] = {}  # Instance id -> first value that contains it.
        self._scanned: set[str] = set()  # The unimported modules whose code has been searched.
        self._task_modules: list[str] = []  # Those of them that belong to the job.
        self._annotations: list[object] = []  # Pickled with their functions, but not compared.
        self._is_job_module_by_name: dict[str | None, bool] = {}

        self._globals: dict[int, list[Place]] = {}  # Value id -> its locations in `modules`.
        self._values: dict[int, ReachedValue] = {}
        self._unread: list[ReachedValue] = []  # Values that are not fingerprinted yet.

        self.classes: list[type] = []
        self._shapes: list[bytes] = []  # For each of `classes`, a hash of its name, bases and fields.

        self._functions: dict[int, FunctionType] = {}
        self.names: dict[str, None] = {}  # Names used by any of the functions.
        self._assigned: set[str] = set()  # The names of the globals that the functions assign.
        self._module_values: dict[str, ModuleType] = {}  # Modules whose attributes the functions can read.
        self._libraries: dict[str, None] = {}  # The installed modules that the functions can reach.
        self._query_modules: dict[str, None] = {}  # The modules whose functions may run queries.

        if self.is_job_module(defining_module):
            self._add_module(defining_module)
            self.used.clear()
        # This calls `visit` for the objects that it encounters.
        self.fingerprint(roots)
        self._read_all()

    def is_job_module(self, module: str | None) -> bool:
        if module not in self._is_job_module_by_name:
            is_job_module = module in sys.modules and (module == "__main__" or is_local_module(module or ""))
            self._is_job_module_by_name[module] = is_job_module
        return self._is_job_module_by_name[module]

    def installed_modules(self) -> set[str]:
        """Return the installed modules that the roots can reach, directly or through a function or class."""
        others = (name for name, is_job_module in self._is_job_module_by_name.items() if not is_job_module)
        return {name for name in others if name and name in sys.modules}

    def values_named(self, names: set[str]) -> list[object]:
        """Return the values of the reachable variables and attributes that have these names."""
        values = [reached.value for reached in self._values.values() for _, name in reached.places if name in names]
        for namespace in self.lookups:
            if isinstance(namespace, dict):
                values += [namespace[name] for name in namespace.keys() & names]
        for function in self._functions.values():
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                if name in names:
                    # The cell is empty.
                    with contextlib.suppress(ValueError):
                        values.append(cell.cell_contents)
        return values

    # --- reachability ------------------------------------------------------------------------------------------------

    def visit(self, value: Any) -> None:
        cls = type(value)
        if self._current_value and issubclass(cls, type | ModuleType | FunctionType):
            self._current_value.code.append(value)
        if cls in (dict, set, frozenset):
            self.lookups.append(value)
        elif "_shipped_constants" in vars(cls):  # An expression of a dataset.
            self.lookups.append(value._shipped_constants())

        if issubclass(cls, type):
            self._add_class(value)
            return
        if issubclass(cls, ModuleType):
            if self.is_job_module(value.__name__) and sys.modules[value.__name__] is value:
                self._add_module(value.__name__)
                self._module_values[value.__name__] = value
            else:
                self._libraries[value.__name__] = None
            return

        if self._current_value and self._has_identity(cls):
            _, holder = self._holders.setdefault(id(value), (value, self._current_value))
            if holder.group is not self._current_value.group:
                self._current_value.group.parent = holder.group

        if cls is FunctionType and id(value) not in self._functions and not self.is_library_object(value):
            self._add_function(value)

        # Unrelated globals share such an object.
        is_singleton = value is None or (cls is tuple and not value)
        if id(value) not in self._values and not is_singleton:
            for place in self._globals.get(id(value), ()):
                self._add_value(value, place)

    def _has_identity(self, cls: type) -> bool:
        """Return whether the job may compare instances by identity, so that shared instances must stay shared."""
        return cls is object or (self.is_job_module(cls.__module__) and not issubclass(cls, Enum))

    def _read_all(self) -> None:
        while True:
            self._add_module_attributes()
            self._add_subclasses()
            if not self._unread and not self._annotations and len(self._shapes) == len(self.classes):
                self._add_globals_in_queries()
                if not self._unread:
                    return
            while len(self._shapes) < len(self.classes):
                cls = self.classes[len(self._shapes)]
                self._shapes.append(self.shape(cls))
                self.fingerprint(self._internals(cls))
            while self._annotations:
                self.fingerprint(self._annotations.pop())
            while self._unread:
                self._current_value = self._unread.pop()
                self._read_value(self._current_value)
            self._current_value = None

    def _add_globals_in_queries(self) -> None:
        """Add the globals that a query may name. Its text can be anywhere, such as in a constant or a closure."""
        if not self._query_modules:
            return

        strings = self._reachable_strings()
        for module in self._query_modules:
            self._add_globals(module, sorted(queries.named_in(strings, vars(sys.modules[module]))))

        # As in "delay > @config.LIMIT".
        attributes = queries.attributes_in(strings)
        for module in list(self._module_values):
            self._add_globals(module, attributes)

    def _reachable_strings(self) -> list[str]:
        strings = self._strings = []
        for value in [self.roots, *self.values()]:
            self.fingerprint(value)
        for cls in list(self.classes):
            self.shape(cls)
        self._strings = None

        # The items of sets are hashed as bytes.
        for items in self.lookups:
            if isinstance(items, set | frozenset):
                strings += [item for item in items if type(item) is str]
        return strings

    def _add_module_attributes(self) -> None:
        for name, module in list(self._module_values.items()):
            if READS_ANY_ATTRIBUTE.isdisjoint(self.names):
                self._add_globals(name, [*self.names, "__getattr__"])
            else:
                self._add_globals(name, _global_names_in(module))

    def _add_subclasses(self) -> None:
        if "__subclasses__" not in self.names:
            return

        # The list grows, so this also finds the subclasses of subclasses.
        for base in self.classes:
            subclasses: list[type] = type.__subclasses__(base)
            for subclass in subclasses:
                self._add_class(subclass)

    def _read_value(self, reached: ReachedValue) -> None:
        reached.fingerprint = self.fingerprint(reached.value)
        reached.has_job_instance = self.has_job_instance
        reached.size = self.size
        reached.handle = self.handle
        reached.memory_writes = self.memory_writes

    def _reads_any_global(self, code: CodeType, names: list[str]) -> bool:
        return not _READS_ANY_GLOBAL.isdisjoint(names)

    def _add_module(self, name: str) -> None:
        self.used.add(name)
        if name in self.modules:
            return
        module = sys.modules[name]
        namespace = vars(module)
        self.modules[name] = restore.SavedModule(
            name, _is_importable(name), namespace.get("__package__"), namespace.get("__file__")
        )
        for key in _global_names_in(module):
            if _CELL_RESULT.fullmatch(key) and not self.modules[name].is_importable:
                continue

            value = namespace[key]
            self._globals.setdefault(id(value), []).append((name, key))
            if issubclass(type(value), JobDefinition):
                # The object in `job = Job(map=Model())` has no other name than `job.map`.
                for part in ROLES:
                    self._globals.setdefault(id(getattr(value, part)), []).append((name, f"{key}.{part}"))

    def _add_function(self, function: FunctionType) -> None:
        self._functions[id(function)] = function
        code = function.__code__
        module = module_of_globals(function)
        if module is not None and not self.is_job_module(module.__name__):  # A wrapper from a library's decorator.
            return

        codes = nested_code(code)
        self.codes += codes
        self._annotations.append(annotations_of(function))
        names = used_names(code)
        self.names |= dict.fromkeys(names)
        self._assigned |= assigned_globals(code)
        self._add_imports(codes, function.__globals__.get("__package__") or "")

        if module is not None:
            self._add_module(module.__name__)
            if self._reads_any_global(code, names):
                self._add_globals(module.__name__, _global_names_in(module))
            else:
                self._add_globals(module.__name__, global_names(code))
            if not queries.QUERY_METHODS.isdisjoint(names):
                self._query_modules[module.__name__] = None
                if self.modules[module.__name__].is_importable:
                    for owner, named in queries.named_in_computed_text(function, module):
                        self._add_module(owner)
                        self._add_globals(owner, sorted(named))

    def _add_imports(self, codes: Iterable[CodeType], package: str) -> None:
        """Add the job's modules that this code imports, including through modules that only tasks will import."""
        for name in imported_names(codes, package):
            if self.is_job_module(name):
                self.visit(sys.modules[name])
            elif name not in sys.modules and name not in self._scanned:
                self._scanned.add(name)
                inner, inner_package = code_of_unimported(name)
                if inner:
                    self._task_modules.append(name)
                self.names |= {name: None for code in inner for name in code.co_names}
                self._add_imports(inner, inner_package)

    def _add_globals(self, module: str, names: Iterable[str]) -> None:
        namespace = vars(sys.modules[module])
        for name in names:
            if name in namespace and (not _is_dunder(name) or name in ("__getattr__", "__version__")):
                value = resolve_global(namespace, name)
                # Workers may be able to resolve a lazy import themselves.
                if not (is_lazy_import(value) and _is_importable(module)):
                    self._add_value(value, (module, name))

    def _add_value(self, value: object, place: Place) -> None:
        reached = self._values.get(id(value))
        if reached is None:
            reached = self._values[id(value)] = ReachedValue(value)
            self._unread.append(reached)
        if place not in reached.places:
            reached.places.append(place)

    def _add_class(self, cls: type) -> None:
        if id(cls) in self.class_numbers or self.is_library_object(cls):
            return
        if self.is_job_module(cls.__module__):
            self._add_module(cls.__module__)
        elif cls.__module__ in sys.modules and cls.__module__ not in ("types", "abc"):  # make_dataclass uses these.
            return

        # Bases get lower numbers, so that workers restore them first.
        for base in (*cls.__bases__, type(cls)):
            self._add_class(base)
        number = self.class_numbers[id(cls)] = len(self.classes)
        self.classes.append(cls)
        for name, value in vars(cls).items():
            if _is_ordinary_attribute(cls, name, value):
                self._add_value(value, (number, name))

    def _internals(self, cls: type) -> dict[str, Any]:
        """Return the attributes that are needed only to rebuild the class."""
        _, _, (attributes, _), *_ = _reduce_class(cls)
        internals = {
            name: value
            for name, value in attributes.items()
            if name not in ("_abc_impl", "__annotations_cache__") and not _is_ordinary_attribute(cls, name, value)
        }

        # Python 3.15 generates a dataclass's docstring when it is first read, which must not count as a change.
        if is_dataclass(cls):
            internals["__doc__"] = cls.__doc__

        # Since Python 3.14, a function of the class computes its annotations, and cloudpickle drops that function.
        if annotations := annotations_of(cls):
            internals["__annotations__"] = annotations
        return internals | {"__qualname__": cls.__qualname__}

    # --- pickling ----------------------------------------------------------------------------------------------------

    def pickle(self, bytes_max: int) -> bytes:
        """Return a pickle that restores the values and loads as the roots. `bytes_max` limits the compressed values.

        Raises SpecError for a value that can be neither shipped nor imported. Errors from pickling the roots propagate.
        """
        # Restore methods before the instances that may need them, and components before their containers.
        values = sorted(self._values.values(), key=lambda reached: (reached.has_job_instance, reached.size))
        try:
            pickles = self._pickle_values(values, _LimitedBuffer(bytes_max))
        except Exception:
            self._mark_skipped(values, bytes_max)
            pickles = self._pickle_values(values, _LimitedBuffer(sys.maxsize))

        classes = [self._class_record(number, bytes_max) for number in range(len(self.classes))]
        numbers = {reached: number for number, reached in enumerate(values)}
        records = [self._value_record(reached, numbers[reached.group]) for reached in values]
        modules = list(self.modules.values())
        snapshot = restore.SavedJob(
            modules=modules,
            submodules=self._submodules(),
            classes=classes,
            values=records,
            pickles=pickles,
            has_generators=bool(self.generators),
            settings=read_settings(),
            variables=read_variables(self.functions()),
            task_modules=sorted(self._task_modules),
            log_levels=read_log_levels(value for value in self.values() if issubclass(type(value), logging.Logger)),
            variable_names=sorted(os.environb),
        )
        return pickle_code(_PickledCall(restore.restore, (msgspec.msgpack.encode(snapshot),)))

    def _value_record(self, reached: ReachedValue, group: int) -> restore.SavedValue:
        name = self._describe(reached)
        _, variable = reached.places[0]
        is_assigned = variable in self._assigned

        if reached.problem and reached.handle is not None:
            type_name = f"{reached.handle.__module__}.{reached.handle.__qualname__}"
            logger.warning("%s: a %s cannot be sent to workers; tasks use the one created on import", name, type_name)

        is_in_helper_module = all(
            isinstance(owner, str) and owner not in (self.defining_module, "__main__") for owner, _ in reached.places
        )
        # Another module's unpicklable value is usually a client or a pool, so workers accept their own with a warning.
        may_differ = is_in_helper_module and not reached.is_too_large

        return restore.SavedValue(
            name=name,
            places=reached.places,
            fingerprint=reached.fingerprint,
            problem=reached.problem,
            is_assigned=is_assigned,
            may_differ=may_differ,
            group=group,
            memory_writes=reached.memory_writes,
        )

    def values(self) -> list[Any]:
        """Return the globals and class attributes that the roots can reach."""
        return [reached.value for reached in self._values.values()]

    def value_fingerprints(self) -> list[bytes]:
        return [reached.fingerprint for reached in self._values.values()]

    def described_values(self) -> list[tuple[str, object]]:
        """Return each of the `values` with its description, such as "global 'TOTAL' of __main__"."""
        return [(self._describe(reached), reached.value) for reached in self._values.values()]

    def functions(self) -> list[FunctionType]:
        """Return the reachable functions that are defined in the job's own modules."""
        # Excludes the wrapper functions that library decorators create.
        codes = set(self.codes)
        return [function for function in self._functions.values() if function.__code__ in codes]

    def _submodules(self) -> list[str]:
        """Return the submodules that functions may access as attributes, as with `xml.dom` after `import xml.dom`."""
        modules = list(self._libraries)
        lazy = (accumulate(name.split("."), "{}.{}".format) for name in list(getattr(sys, "lazy_modules", ())))
        imported = set(sys.modules).union(*lazy)
        for package in modules:
            modules += [f"{package}.{name}" for name in self.names if f"{package}.{name}" in imported]
        return modules[len(self._libraries) :]

    def _pickle_values(self, values: list[ReachedValue], sink: "_LimitedBuffer") -> bytes:
        earlier: dict[int, int] = {}
        pickler = _SnapshotPickler(sink, self, earlier)
        for number, reached in enumerate(values):
            if not reached.problem:
                pickler.dump(reached.value)
            earlier[id(reached.value)] = number
        pickler.dump(self.roots)
        return sink.getvalue()

    def _mark_skipped(self, values: list[ReachedValue], bytes_max: int) -> None:
        """Set `problem` for the values to skip: the unpicklable ones, and then the largest ones until the rest fit."""
        earlier: dict[int, int] = {}
        sizes: dict[ReachedValue, int] = {}
        too_large = f"it does not fit into limits.job_bytes_max, which leaves {bytes_max} bytes for it, compressed"
        for number, reached in enumerate(values):
            try:
                sink = _LimitedBuffer(bytes_max)
                _SnapshotPickler(sink, self, earlier).dump(reached.value)
                sizes[reached] = len(zlib.compress(sink.getvalue(), 1))
            except _SizeLimitError:
                reached.problem = too_large
            except SpecError:
                raise
            except Exception as error:
                # Pickling runs user-defined __reduce__ and __getstate__ methods.
                reached.problem = " ".join(f"{type(error).__name__}: {error}".split())
            earlier[id(reached.value)] = number

        total = sum(sizes.values())
        for reached in sorted(filter(self._may_be_imported, sizes), key=lambda reached: -sizes[reached]):
            if total > bytes_max:
                reached.problem = too_large
                total -= sizes[reached]

        # In the order of discovery, so that the error names a variable of the function, not one that it leads to.
        for reached in self._values.values():
            reached.is_too_large = reached.problem == too_large
            if reached.problem and not self._may_be_imported(reached):
                raise SpecError(
                    f"{self._describe(reached)} cannot be sent to workers: {reached.problem}; build it in setup(), "
                    'or at the top level of a file that starts the job only under `if __name__ == "__main__":`'
                )

            # A dict built from a set has a different order in each process.
            if reached.problem:
                reached.fingerprint = self.fingerprint(reached.value, is_ordered=False)

    def _may_be_imported(self, reached: ReachedValue) -> bool:
        for owner, name in reached.places:
            place = self._class_place(owner) if isinstance(owner, int) else (owner, name)
            if place is not None and self.modules[str(place[0])].is_importable:
                return True
        return False

    def _class_place(self, number: int) -> Place | None:
        cls = self.classes[number]
        if cls.__module__ in self.modules and look_up(sys.modules[cls.__module__], cls.__qualname__) is cls:
            return cls.__module__, cls.__qualname__
        return next(iter(self._globals.get(id(cls), ())), None)

    def _class_record(self, number: int, bytes_max: int) -> restore.SavedClass:
        def pickled(value: object) -> bytes:
            sink = _LimitedBuffer(bytes_max)
            _SnapshotPickler(sink, self, {}).dump(value)
            return sink.getvalue()

        cls = self.classes[number]
        # A pickle that creates the class without its attributes.
        skeleton = None
        internals = {}

        # Workers report the error if they need these pickles.
        with contextlib.suppress(Exception):
            constructor, arguments = _reduce_class(cls)[:2]
            is_plain = type(cls) in (type, ABCMeta) and not issubclass(cls, tuple)
            # cloudpickle would set `__slots__` only after class creation.
            if is_plain and "__slots__" in vars(cls):
                _, _, _, namespace, *_ = arguments
                namespace["__slots__"] = vars(cls)["__slots__"]
            internals = {name: pickled(value) for name, value in self._internals(cls).items()}
            skeleton = pickled(_PickledCall(constructor, (*arguments[:-2], None, None)))  # Omits a random class id.
        name = f"{cls.__module__}.{cls.__qualname__}"
        return restore.SavedClass(
            name=name,
            place=self._class_place(number),
            shape=self._shapes[number],
            skeleton=None if _is_compiled_struct(cls) else skeleton,
            internals=internals,
        )

    def _describe(self, reached: ReachedValue) -> str:
        owner, name = reached.places[0]
        if isinstance(owner, str):
            return f"global {name!r} of {owner}"
        return f"attribute {name!r} of class {self.classes[owner].__qualname__}"


class _PickledCall:
    """An object that unpickles as the result of a function call."""

    def __init__(self, function: object, arguments: tuple[object, ...]) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[object, ...]:
        return self._call


class _SnapshotPickler(CodePickler):
    """A pickler that stores the job's modules, classes and `earlier` values by reference."""

    def __init__(self, file: io.BytesIO, snapshot: CapturedGlobals, earlier: Mapping[int, int]) -> None:
        super().__init__(file)
        self._snapshot = snapshot
        self._earlier = earlier
        self._roots = snapshot.package_roots
        self._source_files = {code.co_filename for code in snapshot.codes}

    def persistent_id(self, value: Any) -> tuple[str, int | str | bytes] | None:
        cls = type(value)
        is_in_package = self._roots and cls in (str, PosixPath) and str(value).startswith(self._roots)
        # Tracebacks keep the submitter's file names.
        if is_in_package and value not in self._source_files:
            return cls.__name__, os.fsencode(value)
        if cls in ATOMS and not is_large_atom(value):
            return None
        if id(value) in self._snapshot.class_numbers:
            return "class", self._snapshot.class_numbers[id(value)]
        if cls is ModuleType and value.__name__ in self._snapshot.modules and sys.modules[value.__name__] is value:
            return "module", value.__name__
        if id(value) in self._earlier:
            return ("value", self._earlier[id(value)])
        return None

    def reducer_override(self, value: Any) -> Any:
        refuse_ray_object(value)
        cls = type(value)
        snapshot = self._snapshot

        if cls is FunctionType and not snapshot.is_library_object(value):
            module = module_of_globals(value)
            if module is None or module.__name__ not in snapshot.modules:
                return self._dynamic_function_reduce(value)
            attributes = function_attributes(value)
            arguments = value.__code__, module, value.__closure__
            return restore.make_function, arguments, attributes, None, None, restore.set_attributes

        if cls is CellType:
            # Filled after creation, to support shared and recursive closures.
            with contextlib.suppress(ValueError):
                return restore.make_cell, (), {"cell_contents": value.cell_contents}, None, None, restore.set_attributes
            return restore.make_cell, ()

        if cls is CachedFunction and not snapshot.is_library_object(value):
            return reduce_cached(value)

        is_sentinel = cls is getattr(builtins, "sentinel", None)
        # These pickle by name, but workers cannot import a notebook.
        if is_sentinel or is_type_alias(value):
            saved_module = snapshot.modules.get(value.__module__)
            if saved_module is not None and not saved_module.is_importable:
                if is_sentinel:
                    return restore.make_sentinel, (saved_module.name, value.__name__)
                return _reduce_alias(value)

        if value is os.environ:
            return reduce_environment(value)
        if name := global_generator_name(value):
            return global_generator, (name,)
        return reduce_validated_call(value) or reduce_native_function(value) or super().reducer_override(value)


class _SizeLimitError(Exception):
    pass


class _LimitedBuffer(io.BytesIO):
    """A buffer that raises _SizeLimitError once its compressed size exceeds `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._compressor: zlib._Compress | None = None
        self._compressed = 0

    def write(self, data: Any) -> int:
        if hasattr(data, "raw"):
            view = data.raw()
        else:
            view = memoryview(data)
        for start in range(0, len(view), _CHUNK_BYTES):
            chunk = view[start : start + _CHUNK_BYTES]
            super().write(chunk)
            if self._compressor is None and self.tell() > self._bytes_max:
                self._compressor = zlib.compressobj(1)
                # Compression starts only now, so it must catch up.
                chunk = self.getvalue()
            if self._compressor is not None:
                self._compressed += len(self._compressor.compress(chunk) + self._compressor.flush(zlib.Z_SYNC_FLUSH))
                if self._compressed > self._bytes_max:
                    raise _SizeLimitError
        return len(view)


def _reduce_alias(alias: Any) -> tuple[object, ...]:
    if alias.__type_params__:
        cls: Any = type(alias)
        return partial(cls, type_params=alias.__type_params__), (alias.__name__, alias_value(alias))

    # The value is added later, because an alias may be recursive.
    scope = {"__name__": alias.__module__}
    return restore.make_alias, (alias.__name__, scope), (scope, alias_value(alias)), None, None, restore.fill_alias


def _reduce_class(cls: type) -> Any:
    return cloudpickle.cloudpickle._dynamic_class_reduce(cls)


def _is_compiled_struct(cls: type) -> bool:
    """Return whether msgspec has fixed fields or options when it created the class, which a rebuilt one would lack."""
    if not issubclass(cls, msgspec.Struct):
        return False
    if annotations_of(cls) or "__post_init__" in vars(cls):
        return True
    base = next(base for base in cls.__bases__ if issubclass(base, msgspec.Struct))
    return struct_options(cls) != struct_options(base)


def struct_options(cls: type[msgspec.Struct]) -> dict[str, object]:
    """Return the options and fields of a Struct, which are not in its `__dict__`."""
    config = cls.__struct_config__
    options = {f"option {name}": getattr(config, name) for name in dir(config) if not name.startswith("_")}
    return options | {"fields": (cls.__struct_encode_fields__, cls.__struct_defaults__)}


def _is_dunder(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _global_names_in(module: ModuleType) -> list[str]:
    return [name for name in list(vars(module)) if isinstance(name, str) and not _is_dunder(name)]


def _is_ordinary_attribute(cls: type, name: str, value: object) -> bool:
    """Return False for class attributes that are internal to Python or to a metaclass."""
    if isinstance(value, _METHODS):
        return name not in ("__annotate__", "__annotate_func__", "__dict__", "_new_member_", "__new_member__")
    if _is_dunder(name) or name == "_abc_impl" or isinstance(value, MemberDescriptorType | GetSetDescriptorType):
        return False
    if isinstance(cls, EnumType):
        return not name.startswith("_") and name not in cls.__members__
    is_plain = type(value) in ATOMS or type(value) in (tuple, list, dict, set, frozenset)
    return not has_custom_metaclass(cls) or (is_plain and not name.startswith("_"))


def _is_importable(name: str) -> bool:
    """Return whether a worker can import the module without executing the line that submits this job."""
    namespace = vars(sys.modules[name])
    if is_loaded_under_alias(name) and any(frame.f_globals is namespace for frame in _running_frames()):
        # The module's top level may work only inside the program that loaded it.
        return False
    if name != "__main__" and not getattr(namespace["__spec__"], "_initializing", False):
        return True
    file = namespace.get("__file__")
    if isinstance(file, str):
        guards = _guarded_lines("".join(linecache.getlines(file)))
    else:
        guards = []
    for frame in _running_frames():
        if frame.f_globals is namespace and frame.f_code.co_name == "<module>":
            return frame.f_code.co_filename == file and any(frame.f_lineno in lines for lines in guards)
    return bool(guards)


def _running_frames() -> Iterator[FrameType]:
    for innermost in sys._current_frames().values():
        for frame, _ in traceback.walk_stack(innermost):
            yield frame


@lru_cache(maxsize=8)
def _guarded_lines(source: str) -> list[range]:
    """Return the lines of each `if __name__ == "__main__":` block."""
    try:
        statements = parse_module(source).body
    except SyntaxError:
        return []
    return [
        range(statement.lineno, (statement.body[-1].end_lineno or 0) + 1)
        for statement in statements
        if isinstance(statement, ast.If) and is_main_guard(statement)
    ]
