"""The walk from a job's functions to everything that they can reach in this process.

    functions ─► the job's functions and classes ─► the globals and attributes they use ─► functions in those ─► ...

`reach_of` walks once, hashes each value on its way, and returns a frozen `Reach`. A *place* is a variable that holds a
value. A *handle* is an object that cannot be pickled, such as a client.
"""

import builtins
import contextlib
import re
import sys
from collections.abc import Iterable, Mapping, Sequence, Set
from enum import Enum
from itertools import accumulate
from types import CodeType, FunctionType, ModuleType
from typing import Any

import msgspec

from jobrunner.engine.graph.stages import ROLES, JobDefinition
from jobrunner.engine.program import queries
from jobrunner.engine.program.classes import internals_of, is_dunder, is_ordinary_attribute
from jobrunner.engine.program.fingerprint import Fingerprinter
from jobrunner.engine.program.modules import imported_names, is_lazy_import, look_up, module_of_globals, resolve_global
from jobrunner.engine.program.sources import ProgramFiles
from jobrunner.engine.program.top_level import is_importable
from jobrunner.support.annotations import annotations_of
from jobrunner.support.bytecode import assigned_globals, global_names, nested_code, used_names

# A module name or class number, and an attribute path within it.
Place = tuple[str | int, str]

READS_ANY_ATTRIBUTE = frozenset(
    {"getattr", "hasattr", "vars", "dir", "__dict__", "attrgetter", "methodcaller", "getmembers"}
)

_READS_ANY_GLOBAL = frozenset({"globals", "eval", "exec", "__globals__", "modules"})

# IPython keeps the results of cells in these variables. They are not the names by which users know their objects.
_CELL_RESULT = re.compile(r"_{1,3}|_\d+")

# Code that uses one of these names may read the command line. argparse and optparse do so for their callers.
_READS_ARGUMENTS = frozenset(
    {"argv", "parse_args", "parse_known_args", "parse_intermixed_args", "parse_known_intermixed_args"}
)

# A larger collection holds data, which a search for code would take long to pass.
_CODE_ITEMS_MAX = 1_000


class SavedModule(msgspec.Struct, frozen=True, array_like=True):
    """A module of the job, as bundles store it. One that is not importable starts empty on a worker."""

    name: str
    is_importable: bool
    package: str | None = None
    file: str | None = None


class ReachedValue(msgspec.Struct, eq=False):
    """A global or class attribute that the functions can reach. Only the walk changes it."""

    value: object
    places: list[Place] = []
    fingerprint: bytes = b""
    has_job_instance: bool = False  # It contains an instance of one of the job's classes.
    size: int = 0  # Approximate, in bytes.
    handle: type | None = None  # The type of a handle in it.
    memory_writes: int = 0  # The changes that its in-memory databases have seen.
    code: list[Any] = []  # The functions, classes and modules in it.
    parent: "ReachedValue | None" = None  # Union-find parent among values that share an object.

    @property
    def group(self) -> "ReachedValue":
        root = self
        while root.parent is not None:
            root = root.parent
        return root


class Reach(msgspec.Struct, frozen=True, eq=False):
    """The globals, classes and modules that some functions can reach, with the values that they had in the walk."""

    roots: Any  # Where the walk has started.
    defining_module: str  # It has defined the job, and workers import it first.
    hasher: Fingerprinter  # It hashes other values as the walk would, and knows the job's modules and classes.

    modules: Mapping[str, SavedModule]
    used: Set[str]  # Those of them that the roots reach, which may exclude `defining_module`.
    task_modules: Sequence[str]  # The job's modules that only tasks import.
    installed_modules: Set[str]  # Imported by the code, or reached directly or through a function or class.
    submodules: Sequence[str]  # Those that may be read as attributes, such as `xml.dom` after `import xml.dom`.

    functions: Sequence[FunctionType]  # Those of the job's own modules.
    codes: Sequence[CodeType]  # Their code objects, including nested ones.
    names: Set[str]  # The globals and attributes that any of them uses.
    assigned: Set[str]  # The globals that they assign.
    uses_hash: bool  # They use `hash`, other than to define the hash of an object.
    reads_arguments: bool  # They may read `sys.argv`.

    classes: Sequence[type]  # The job's own, with bases first. Their positions are their numbers.
    shapes: Sequence[bytes]  # For each class, a hash of its name, bases and fields.
    class_places: Sequence[Place | None]  # For each class, where an import would define it.

    reached: Mapping[int, ReachedValue]  # By `id()` of the value, in the order of discovery.
    generators: Sequence[object]  # Of random numbers.
    lookups: Sequence[Iterable[object]]  # The dicts and sets, and the constants of expressions.

    def values(self) -> list[Any]:
        """Return the globals and class attributes."""
        return [reached.value for reached in self.reached.values()]

    def describe(self, reached: ReachedValue) -> str:
        """Return a description such as "global 'TOTAL' of __main__"."""
        owner, name = reached.places[0]
        if isinstance(owner, str):
            return f"global {name!r} of {owner}"
        return f"attribute {name!r} of class {self.classes[owner].__qualname__}"

    def values_named(self, names: set[str]) -> list[object]:
        """Return the values of the variables and attributes that have these names."""
        values = [reached.value for reached in self.reached.values() for _, name in reached.places if name in names]
        for namespace in self.lookups:
            if isinstance(namespace, dict):
                values += [namespace[name] for name in namespace.keys() & names]
        for function in self.functions:
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                if name in names:
                    # The cell is empty.
                    with contextlib.suppress(ValueError):
                        values.append(cell.cell_contents)
        return values


def reach_of(
    roots: Any, defining_module: str, files: ProgramFiles, *, with_script: bool = False, skips_data: bool = False
) -> Reach:
    """Walk from `roots`.

    With `with_script`, the script is one of the job's modules even if nothing leads to it.
    With `skips_data`, the walk passes large collections by, and its fingerprints are useless.
    """
    walk = (_CodeWalk if skips_data else Walk)(roots, defining_module, files, with_script=with_script)
    return walk.reach()


class Walk(Fingerprinter):
    """A walk in progress. Hashing a value shows its parts to `visit`, which adds further values to read."""

    def __init__(self, roots: Any, defining_module: str, files: ProgramFiles, *, with_script: bool = False) -> None:
        self._job_modules = _JobModules(files)
        super().__init__(self._job_modules.__getitem__)
        self._defining_module = defining_module
        self._files = files
        self._roots = roots

        self.modules: dict[str, SavedModule] = {}
        self.used: set[str] = set()
        self._module_values: dict[str, ModuleType] = {}  # Modules whose attributes the functions can read.
        self._libraries: dict[str, None] = {}  # The installed modules that the functions can reach.
        self._query_modules: dict[str, None] = {}  # The modules whose functions may run queries.
        self._scanned: set[str] = set()  # The unimported modules whose code has been searched.
        self._task_modules: list[str] = []  # Those of them that belong to the job.

        self._functions: dict[int, FunctionType] = {}
        self.codes: list[CodeType] = []
        self.names: dict[str, None] = {}
        self._assigned: set[str] = set()
        self._has_hash = False  # `hash` is passed as a value, for example as a dataset's key function.
        self._has_argv = False  # A variable holds `sys.argv` itself.
        self._annotations: list[object] = []  # Pickled with their functions, but not compared.

        self.classes: list[type] = []
        self._shapes: list[bytes] = []

        self._globals: dict[int, list[Place]] = {}  # Value id -> its locations in `modules`.
        self._values: dict[int, ReachedValue] = {}
        self._unread: list[ReachedValue] = []  # Values that are not fingerprinted yet.
        self._current_value: ReachedValue | None = None
        self._holders: dict[int, tuple[object, ReachedValue]] = {}  # Instance id -> first value that contains it.
        self.lookups: list[Iterable[object]] = []

        if with_script:
            self._add_module("__main__")
        if self.is_job_module(defining_module):
            self._add_module(defining_module)
        self.used.clear()
        # This calls `visit` for the objects that it encounters.
        self.fingerprint(roots)
        self._read_all()

    def reach(self) -> Reach:
        hasher = Fingerprinter(self.is_job_module)
        hasher.class_numbers = self.class_numbers
        # Excludes the wrapper functions that library decorators create.
        codes = set(self.codes)
        functions = [function for function in self._functions.values() if function.__code__ in codes]
        calls_hash = any("hash" in global_names(code) for code in codes if code.co_name != "__hash__")
        return Reach(
            roots=self._roots,
            defining_module=self._defining_module,
            hasher=hasher,
            modules=self.modules,
            used=self.used,
            task_modules=sorted(self._task_modules),
            installed_modules=self._job_modules.others(),
            submodules=self._submodules(),
            functions=functions,
            codes=self.codes,
            names=self.names.keys(),
            assigned=self._assigned,
            uses_hash=self._has_hash or calls_hash,
            reads_arguments=self._reads_arguments(),
            classes=self.classes,
            shapes=self._shapes,
            class_places=list(map(self._class_place, self.classes)),
            reached=self._values,
            generators=list(self.generators.values()),
            lookups=self.lookups,
        )

    def _reads_arguments(self) -> bool:
        return self._has_argv or not _READS_ARGUMENTS.isdisjoint(self.names)

    def _class_place(self, cls: type) -> Place | None:
        if cls.__module__ in self.modules and look_up(sys.modules[cls.__module__], cls.__qualname__) is cls:
            return cls.__module__, cls.__qualname__
        return next(iter(self._globals.get(id(cls), ())), None)

    def _submodules(self) -> list[str]:
        modules = list(self._libraries)
        lazy = (accumulate(name.split("."), "{}.{}".format) for name in list(getattr(sys, "lazy_modules", ())))
        imported = set(sys.modules).union(*lazy)
        for package in modules:
            modules += [f"{package}.{name}" for name in self.names if f"{package}.{name}" in imported]
        return modules[len(self._libraries) :]

    def visit(self, value: Any) -> None:
        cls = type(value)
        self._has_hash |= value is hash
        self._has_argv |= value is sys.argv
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
        for value in [self._roots, *(reached.value for reached in self._values.values())]:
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
        # After `from sys import argv`. Fingerprints are stored, and the arguments must not be.
        if reached.value is sys.argv:
            reached.fingerprint = b"sys.argv"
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
        self.modules[name] = SavedModule(
            name, is_importable(name, self._files), namespace.get("__package__"), namespace.get("__file__")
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
                    for owner, named in queries.named_in_computed_text(function, module, self._files):
                        self._add_module(owner)
                        self._add_globals(owner, sorted(named))

    def _add_imports(self, codes: Iterable[CodeType], package: str) -> None:
        """Add the job's modules that this code imports, including through modules that only tasks will import."""
        for name in imported_names(codes, package, self._files):
            if self.is_job_module(name):
                self.visit(sys.modules[name])
            elif name not in sys.modules and name not in self._scanned:
                self._scanned.add(name)
                inner, inner_package = self._files.code_of_unimported(name)
                if inner:
                    self._task_modules.append(name)
                self.names |= {name: None for code in inner for name in code.co_names}
                self._add_imports(inner, inner_package)

    def _add_globals(self, module: str, names: Iterable[str]) -> None:
        namespace = vars(sys.modules[module])
        for name in names:
            if name in namespace and (not is_dunder(name) or name in ("__getattr__", "__version__")):
                value = resolve_global(namespace, name)
                # Workers may be able to resolve a lazy import themselves.
                if not (is_lazy_import(value) and is_importable(module, self._files)):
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
            if is_ordinary_attribute(cls, name, value):
                self._add_value(value, (number, name))

    def _internals(self, cls: type) -> dict[str, Any]:
        return internals_of(cls)


class _CodeWalk(Walk):
    def _represent(self, value: Any) -> Any:
        if isinstance(value, list | tuple | dict | set | frozenset) and len(value) > _CODE_ITEMS_MAX:
            return None
        # The namespace that defines `hash` is no use of it.
        return None if value is vars(builtins) else super()._represent(value)


class _JobModules(dict[str | None, bool]):
    """Whether each module ships with the job. It remembers the modules that were asked about."""

    def __init__(self, files: ProgramFiles) -> None:
        self._files = files

    def __missing__(self, module: str | None) -> bool:
        self[module] = module in sys.modules and (module == "__main__" or self._files.is_local_module(module or ""))
        return self[module]

    def others(self) -> set[str]:
        return {name for name, is_job_module in self.items() if not is_job_module and name and name in sys.modules}


def _global_names_in(module: ModuleType) -> list[str]:
    return [name for name in list(vars(module)) if isinstance(name, str) and not is_dunder(name)]
