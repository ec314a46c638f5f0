"""The fingerprint of the code that one stage runs: everything that its functions can reach, and nothing else.

    functions ─► globals, closures, defaults, classes and modules, as `snapshot.py` finds them
              ─► top-level statements that are run for their effect, or that create a value which cannot be compared
              ─► the source of modules that only tasks import, and installed packages (`file_digests.py`)

The result has one hash for each of these parts, under a name that tells the user what has changed. Comments and line
numbers affect no hash. A *snapshot* holds the values that functions can reach. A *place* is a variable with such a
value, as (module name or class number, name). A *handle* is an object that cannot be pickled, such as a client.
"""

import ast
import decimal
import os
import re
import sys
import typing
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set
from functools import lru_cache
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import msgspec

from jobrunner.engine.functions.pickling import field_names_of
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.traits import user_functions
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.submitter import first_format
from jobrunner.engine.resume.submitter.file_digests import PackageDigest, file_digest, package_digest
from jobrunner.engine.resume.submitter.named_files import may_read_unaudited, named_files
from jobrunner.engine.shipping.bundle import MAIN_ALIAS, Bundle
from jobrunner.engine.shipping.loading.fingerprint import (
    has_custom_metaclass,
    module_of_globals,
)
from jobrunner.engine.shipping.loading.importing import is_main_guard, parse_module
from jobrunner.engine.shipping.loading.process_settings import read_settings
from jobrunner.engine.shipping.loading.restore import Place
from jobrunner.engine.shipping.packing.local_modules import code_of_unimported, imported_names
from jobrunner.engine.shipping.packing.snapshot import (
    READS_ANY_ATTRIBUTE,
    CapturedGlobals,
    ReachedValue,
    struct_options,
)
from jobrunner.support.annotations import annotations_of
from jobrunner.support.bytecode import (
    global_names,
    passed_globals,
)
from jobrunner.support.encoding.defaults import changed_fields
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.params import Params

# Larger values are not hashed again for each stage.
_LARGE_BYTES = 1 << 16

# Larger collections and longer strings are not searched for file names.
_STRINGS_MAX = 500
_TEXT_CHARS_MAX = 20_000

# Calls to these never affect output.
_HARMLESS_PACKAGES = frozenset({"builtins", "jobrunner", "logging", "warnings"})

# A logger's state differs between processes, and affects no output.
_LOGGING_PACKAGES = frozenset({"loguru", "structlog"})

_HOOKS = frozenset({"setup", "setup_slot", "close", "close_slot"})
_SETTER = re.compile(r"_?(set|init|configure|register|patch|install)(up|ialize|attr)?(_|$)")  # Matches setter names.
_WRITE_MODE = re.compile(r"[awx][bt+]{0,2}")
_UNPICKLERS = frozenset({"pickle", "_pickle", "cloudpickle", "dill", "joblib", "torch"})
# pydantic derives these attributes from a model's fields and methods. They contain addresses, which vary by process.
_DERIVED = re.compile(
    r"__pydantic_(core_schema|validator|serializer|setattr_handlers|parent_namespace)__|__signature__"
)
_SEED_CALL = re.compile(rb"seed\w*\s*\(")


class CodeFingerprint(msgspec.Struct, frozen=True):
    """The fingerprint of some functions. `reuse_blockers` say why their code cannot be compared between runs."""

    parts: dict[str, str]
    reuse_blockers: list[str]
    texts: frozenset[str] = frozenset()  # Reachable strings, which may name files that native code reads unobserved.


class JobFingerprinter:
    """Computes the fingerprints of a job's stages, from its captured globals and its code bundle.

    If it `is_portable`, jobrunner's own objects count only by their names and by the options that were given to them.
    """

    def __init__(self, snapshot: CapturedGlobals, bundle: Bundle, *, is_portable: bool = True) -> None:
        self.is_portable = is_portable
        self.snapshot = snapshot
        self.bundle = bundle
        self.statements = {
            "__main__" if module.name == MAIN_ALIAS else module.name: _statements(module.source)
            for module in bundle.modules
            if module.was_imported
        }
        self._packages: dict[str, PackageDigest] = {}

    def of(self, functions: dict[str, Any], others: Set[int] = frozenset()) -> CodeFingerprint:
        """Fingerprint functions by their role, such as "map function". `others` are the `function_ids` of the job."""
        try:
            return _StageGlobals(self, functions, others).result()
        except Exception as error:
            # Inspecting an object can run user code, which must not fail the submission.
            reuse_blocker = f"the code cannot be inspected ({type(error).__name__})"
            return CodeFingerprint(parts={}, reuse_blockers=[reuse_blocker])

    def class_names(self) -> list[str]:
        """Return a name for each of the snapshot's classes that identifies it in other runs of the job.

        It includes the fields of a dataclass or named tuple, because shuffle rows store them by position.
        """
        classes = self.snapshot.classes
        names = [f"{cls.__module__}.{cls.__qualname__}{field_names_of(cls) or ''}" for cls in classes]
        counts = Counter(names)
        seen = Counter[str]()
        for number, cls in enumerate(classes):
            if counts[names[number]] > 1:
                names[number] += f" {digest(self.of({'class': cls}).parts)}"
            seen[names[number]] += 1
            # Tell duplicates apart: C, C', C''.
            names[number] += "'" * (seen[names[number]] - 1)
        return names

    def named_files(self, code: CodeFingerprint, params: Params, own: Set[str]) -> tuple[str, ...]:
        """Return the data files whose paths occur in the functions' strings, or in the parameters that they read."""
        module_directories = sorted({os.path.dirname(module.file) for module in self.bundle.modules})
        values = (str(value)[:_TEXT_CHARS_MAX] for name, value in params.items() if name in code.texts)
        return named_files({*code.texts, *values}, module_directories, own)

    def may_be_seeded(self) -> bool:
        """Return False if the program has certainly not seeded a global random number generator."""
        sources = [module.source for module in self.bundle.modules]
        sources += [text.encode() for text in self.bundle.texts.values()]
        if self.snapshot.is_job_module("__main__"):
            try:
                with open(vars(sys.modules["__main__"])["__file__"], "rb") as file:
                    sources.append(file.read())
            except KeyError, TypeError, OSError:  # A notebook or a prompt.
                return True
        return any(map(_SEED_CALL.search, sources))

    def packages(self, names: Iterable[str]) -> dict[str, str]:
        """Return the digests of these installed packages, following the imports of small packages."""
        digests: dict[str, str] = {}
        unread = list(names)
        for name in unread:
            # Every dataset uses msgspec through its operators. Like jobrunner, it is compared by version only.
            if name in digests or name in sys.stdlib_module_names or name in ("jobrunner", "msgspec", ""):
                continue
            if name not in self._packages:
                self._packages[name] = package_digest(name)
            digests[name] = self._packages[name].digest
            unread += self._packages[name].imports
        return digests


# --- top-level statements --------------------------------------------------------------------------------------------


class _Statement(msgspec.Struct, frozen=True, eq=False):
    """A statement that runs when a module is imported."""

    node: ast.stmt
    binds: frozenset[str]  # The globals that it assigns.
    # The globals that it may mutate: `a` in an assignment to `a.b` or `a[b]`, or in a call `a.b(...)` that discards its
    # result or looks like a setter.
    affects: frozenset[str]

    def has_effect(self, namespace: dict[str, Any], is_job_module: Callable[[str], bool]) -> bool:
        """Return whether the statement may change a module, class or function, and so affects every stage."""
        match self.node:
            case ast.Assign(targets=[ast.Attribute(value=ast.Name(id=name))]) if self.affects == {name}:
                has_call = any(isinstance(node, ast.Call) and _root_name(node) == name for node in ast.walk(self.node))
                if not has_call and is_job_module(_package_of(namespace.get(name))):
                    # The stages that reach this attribute compare its value.
                    return False
        values = (namespace[name] for name in self.affects & namespace.keys())
        code = (value for value in values if callable(value) or isinstance(value, ModuleType))
        return not _HARMLESS_PACKAGES.issuperset(map(_package_of, code))


@lru_cache(maxsize=256)
def _statements(source: bytes) -> list[_Statement]:
    try:
        body = parse_module(source).body
    except SyntaxError, ValueError:
        return []
    return [_statement(node) for node in body if not is_main_guard(node)]


def _statement(statement: ast.stmt) -> _Statement:
    binds: set[str] = set()
    affects: set[str] = set()
    nodes: list[ast.AST] = [statement]
    for node in nodes:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                binds.add(node.name)
                affects.update(
                    _root_name(decorator) for decorator in node.decorator_list if "register" in _called_name(decorator)
                )
                continue
            case ast.alias():
                binds.add(node.asname or node.name)
            case ast.Name(ctx=ast.Store()):
                binds.add(node.id)
            case ast.Expr(value=ast.Call()):
                affects.add(_root_name(node.value))
            case ast.Call(func=ast.Name(id="setattr"), args=[target, *_]):
                affects.add(_root_name(target))
            case ast.Call() if _SETTER.match(_called_name(node)):
                affects.add(_root_name(node))
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                affects.add(_root_name(node))
        nodes += ast.iter_child_nodes(node)

    return _Statement(statement, binds=frozenset(binds), affects=frozenset(affects))


def _root_name(node: ast.expr) -> str:
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        if isinstance(node, ast.Call):
            node = node.func
        else:
            node = node.value
    if not isinstance(node, ast.Name):
        return ""
    return node.id


def _called_name(node: ast.expr) -> str:
    """Return `c` for `a.b.c(...)`, and for the decorator `a.b.c`."""
    if isinstance(node, ast.Call):
        node = node.func
    return str(getattr(node, "attr", None) or getattr(node, "id", ""))


def function_ids(functions: Iterable[Any]) -> set[int]:
    """Return the ids of the user's functions that these stage functions call. A dataset fuses several into one."""
    called_functions = (called for function in functions for called in user_functions(function))
    return {id(function.__func__ if isinstance(function, MethodType) else function) for function in called_functions}


def _type_hints(function: Any) -> dict[str, Any]:
    """Return the annotations of a function or `partial`, with strings evaluated."""
    return typing.get_type_hints(getattr(function, "func", function), include_extras=True)


def _numba_definition(compiled: Any) -> dict[str, object]:
    """Return the Python function and the options of a compiled function."""
    # This is what Numba pickles, including a random id.
    state: dict[str, object] = compiled._reduce_states()
    state.pop("uuid", None)
    for name in state.keys() & {"sigs", "siglist", "typesigs"}:
        # Unless the signatures are declared, each call with new types adds one.
        state[name] = repr(state[name]) if state.get("frozen", True) else None

    # The pickles of Numba's types contain serial numbers.
    state["locals"] = repr(state.get("locals"))
    return state


def _compared_fields(struct: msgspec.Struct) -> dict[str, object]:
    """Return the fields of one of our structs that affect every task.

    An error policy affects only the tasks in which a call has failed, and `records.run_of` covers those. A policy also
    makes earlier stages send the places of their records, which only messages need.
    """
    fields = sorted(changed_fields(struct).items())
    return {name: value for name, value in fields if not isinstance(value, ErrorPolicy) and name != "keeps_places"}


def _is_logger_class(value: object) -> bool:
    return isinstance(value, type) and "Logger" in value.__name__ and _package_of(value) in _LOGGING_PACKAGES


def _package_of(value: object) -> str:
    """Return the top-level module that defines a module, function, class or instance."""
    if isinstance(value, ModuleType):
        return value.__name__.partition(".")[0]
    owner = None
    if callable(value):
        owner = getattr(value, "__self__", None)
    if owner is None or isinstance(owner, ModuleType):
        owner = value
    if callable(owner):
        name = getattr(owner, "__module__", None)
    else:
        name = type(owner).__module__
    if not isinstance(name, str):
        return ""
    return name.partition(".")[0]


# --- one stage -------------------------------------------------------------------------------------------------------


class _StageGlobals(CapturedGlobals):
    """The part of a job's snapshot that some of its functions reach."""

    def __init__(self, job: JobFingerprinter, functions: dict[str, Any], others: Set[int]) -> None:
        self._job = job
        self._packages: set[str] = set()  # Top-level names of the modules reached that do not ship with the job.
        self._imported: set[str] = set()
        self._labels: dict[int, str] = {}  # Class names, by id.
        self._included: dict[_Statement, str] = {}  # The top-level statements to hash, each with its module.
        self._reuse_blockers: list[str] = []
        self._texts: set[str] = set()  # The strings reached, which may name data files.
        # A class often has both the map and the reduce function as methods.
        self._other_stage_functions = others - function_ids(functions.values())
        self._skipped_methods: list[tuple[Any, Place]] = []
        super().__init__(None, job.snapshot.defining_module)
        self._is_job_module_by_name |= job.snapshot._is_job_module_by_name
        for role, function in functions.items():
            if function is not None:
                self._add_value(function, ("", role))
        self._read_all()
        while self._add_skipped_methods() | self._add_statements() | self._add_unpickled():
            self._read_all()

    # --- collecting the reachable values ---

    def visit(self, value: Any) -> None:
        is_code = isinstance(value, type | ModuleType | FunctionType | BuiltinFunctionType)
        if is_code and not self.is_job_module(package := _package_of(value)):
            self._packages.add(package)
        if issubclass(type(value), PurePath):
            self._texts.add(str(value))
        super().visit(value)

    def _hash(self, name: str, parts: Any) -> tuple[bytes]:
        if len(parts) <= _STRINGS_MAX and len(self._texts) < 10 * _STRINGS_MAX:
            self._texts.update(part for part in parts if type(part) is str and len(part) <= _TEXT_CHARS_MAX)
        return super()._hash(name, parts)

    def _add_function(self, function: FunctionType) -> None:
        super()._add_function(function)
        if (module := module_of_globals(function)) is None or not self.is_job_module(module.__name__):
            return
        code = function.__code__
        namespace = function.__globals__
        modules = {name: namespace[name] for name in global_names(code) if isinstance(namespace.get(name), ModuleType)}
        modules = {name: value for name, value in modules.items() if self.is_job_module(value.__name__)}
        # Disassembling is slow.
        if modules:
            # The callee may read any attribute.
            for name in modules.keys() & passed_globals(code):
                self._add_globals(modules[name].__name__, list(vars(modules[name])))
        if "__doc__" in global_names(code):
            self._add_value(module.__doc__, (module.__name__, "__doc__"))

    def _add_class(self, cls: type) -> None:
        """Add a class and the globals in its string annotations, which libraries evaluate to convert data."""
        is_new = id(cls) not in self.class_numbers
        super()._add_class(cls)
        if not is_new or not self.is_job_module(cls.__module__):
            return
        words = re.findall(r"\w+", repr([*annotations_of(cls).values()]))
        namespace = vars(sys.modules[cls.__module__])
        words = [word for word in words if id(namespace.get(word, word)) not in self._other_stage_functions]
        self.names |= dict.fromkeys(words)
        self._add_globals(cls.__module__, words)

    def _reads_any_global(self, code: CodeType, names: list[str]) -> bool:
        """Return whether the code may read any global. Unlike the base class, ignore methods like `model.eval()`."""
        may_be_called = not {"globals", "eval", "exec"}.isdisjoint(global_names(code))
        return may_be_called or "__globals__" in names or {"sys", "modules"} <= {*names}

    def _add_imports(self, codes: Iterable[CodeType], package: str) -> None:
        self._imported.update(imported_names(codes, package))
        super()._add_imports(codes, package)

    def _add_value(self, value: Any, place: Place) -> None:
        if isinstance(value, staticmethod | classmethod):
            function = value.__func__
        else:
            function = value

        # An int identifies a class.
        if isinstance(place[0], int) and id(function) in self._other_stage_functions:
            self._skipped_methods.append((value, place))
        else:
            super()._add_value(value, place)

    def _add_skipped_methods(self) -> bool:
        """Add the methods of other stages that this stage may call. Return whether there were any."""
        is_dynamic = not READS_ANY_ATTRIBUTE.isdisjoint(self.names)
        skipped = self._skipped_methods
        self._skipped_methods = []
        for value, (number, name) in skipped:
            cls = self.classes[int(number)]
            has_only_job_bases = all(self.is_job_module(base.__module__) for base in cls.__mro__[:-1])
            is_library_based = has_custom_metaclass(cls) or not has_only_job_bases
            may_be_called = name in self.names or name in _HOOKS or name.startswith("__")
            if is_dynamic or is_library_based or may_be_called:
                super()._add_value(value, (number, name))
            else:
                self._skipped_methods.append((value, (number, name)))
        return len(self._skipped_methods) < len(skipped)

    def _add_unpickled(self) -> bool:
        """If the code loads a pickle, add the job's top-level classes and functions. Return True if any is new."""
        has_unpickler = _UNPICKLERS & (self._packages | self._imported)
        if not has_unpickler or not self.names.keys() & {"load", "loads", "Unpickler"}:
            return False
        count = len(self._values)
        for module in sorted({*self._job.statements, *self._job.snapshot.modules} & sys.modules.keys()):
            for name, value in list(vars(sys.modules[module]).items()):
                is_defined = isinstance(value, type | FunctionType) and value.__module__ == module
                if is_defined and id(value) not in self._other_stage_functions:
                    self._add_value(value, (module, name))
        return len(self._values) > count

    def _add_statements(self) -> bool:
        """Add top-level statements that have side effects or set up unpicklable objects. Return True if any is new."""
        handles = {
            self._global_of(place) for reached in self._values.values() if reached.handle for place in reached.places
        }
        count = len(self._included)
        for module, statements in self._job.statements.items():
            module_handles = {name for owner, name in handles if owner == module}
            for statement in statements:
                if statement in self._included or module not in sys.modules:
                    continue
                touches_handle = module_handles & (statement.binds | statement.affects)
                if touches_handle or statement.has_effect(vars(sys.modules[module]), self.is_job_module):
                    self._include(module, statement)
        return len(self._included) > count

    def _global_of(self, place: Place) -> tuple[str, str]:
        """Return the module and the global through which an import creates the value at a place."""
        owner, name = place
        if isinstance(owner, int):
            return self.classes[owner].__module__, self.classes[owner].__qualname__.partition(".")[0]
        return owner, name.partition(".")[0]

    def _include(self, module: str, statement: _Statement) -> None:
        self._included[statement] = module
        nodes = list(ast.walk(statement.node))
        names = [node.id for node in nodes if isinstance(node, ast.Name)]
        attributes = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
        self.names |= dict.fromkeys([*names, *attributes])
        self._add_globals(module, names)

    def _files_read(self, module: str, statement: _Statement) -> Iterator[str]:
        """Yield the paths that a statement may pass to a library, such as the database that it opens."""
        namespace = vars(sys.modules[module])
        module_directory = os.path.dirname(namespace.get("__file__") or "")
        for call in (node for node in ast.walk(statement.node) if isinstance(node, ast.Call)):
            nodes = list(ast.walk(call))
            values = [node.value for node in nodes if isinstance(node, ast.Constant)]
            values += [namespace.get(node.id) for node in nodes if isinstance(node, ast.Name)]
            strings = [str(value) for value in values if isinstance(value, str | PurePath)]
            if not any(map(_WRITE_MODE.fullmatch, strings)):
                paths = (os.path.join(start, text) for text in strings for start in ("", module_directory))
                yield from (path for path in paths if not path.endswith((".log", ".py")) and os.path.isfile(path))

    # --- hashing the values ---

    def _read_value(self, reached: ReachedValue) -> None:
        """Fingerprint a value. For a large one, reuse the fingerprint from the whole job's snapshot if possible."""
        job_value = self._job.snapshot._values.get(id(reached.value))

        # Class numbers depend on other stages, the state of loggers and compiled functions on the process, and the
        # modules of our own classes on the release.
        classes = self._job.snapshot.class_numbers
        parts = job_value.code if job_value else []
        has_unstable_part = any(
            id(part) in classes or _is_logger_class(part) or _package_of(part) == "numba" or self._is_ours(part)
            for part in parts
        )
        if job_value is None or job_value.size < _LARGE_BYTES or has_unstable_part:
            super()._read_value(reached)
            return
        reached.fingerprint = job_value.fingerprint
        reached.handle = job_value.handle
        for part in job_value.code:
            self.visit(part)

    def _represent_object(self, value: Any) -> Any:
        if id(value) in self.class_numbers:
            return "class", self._label(value)
        if isinstance(value, type) and self._is_ours(value):
            return "our class", value.__qualname__
        if isinstance(value, type) and _package_of(value) == "jobrunner":
            return "class", first_format.first_path(value)

        # Limits affect only timing, and are often lowered after a failure.
        if type(value) is CallLimits:
            return "limits"
        if _is_logger_class(type(value)):
            return "logger"
        if self._is_job_ufunc(value):
            # As for any handle, the statement that defines it is compared instead.
            self.handle = type(value)
            return "handle", value.__name__
        return super()._represent_object(value)

    def _is_ours(self, code: object) -> bool:
        """Return whether a class or function is jobrunner's own, and a later release may therefore move or edit it."""
        # A wrapper has the `__module__` of the function that it wraps.
        module = module_of_globals(code) if isinstance(code, FunctionType) else code
        return self._job.is_portable and _package_of(module) == "jobrunner"

    def _is_job_ufunc(self, value: Any) -> bool:
        """Return True for a NumPy ufunc that Numba has compiled from the job's code. It reveals only its name."""
        if type(value).__name__ != "ufunc":
            return False
        nodes = (statement.node for statements in self._job.statements.values() for statement in statements)
        return any(isinstance(node, ast.FunctionDef) and node.name == value.__name__ for node in nodes)

    def _reduce(self, value: Any) -> list[Any]:
        is_pickled_by_field = isinstance(value, msgspec.Struct) and type(value).__reduce__ is msgspec.Struct.__reduce__
        if is_pickled_by_field and self._is_ours(type(value)):
            return [type(value), _compared_fields(value)]
        if is_pickled_by_field and _package_of(value) == "jobrunner":
            constructor, arguments, *rest = super()._reduce(value)
            return [constructor, first_format.first_fields(value) if constructor is type(value) else arguments, *rest]

        # Workers must not compare it like this, because their import may have compiled it with other globals.
        if _package_of(type(value)) == "numba" and hasattr(value, "_reduce_states"):
            return [type(value), _numba_definition(value)]

        match f"{type(value).__module__.partition('.')[0]}.{type(value).__name__}":
            # The other attributes of Decorator and TypeAdapter contain memory addresses.
            case "pydantic.Decorator":
                return [value.func, value.info]
            case "pydantic.TypeAdapter":
                return [value._type, value._config]
            case "pydantic.ValidateCallWrapper" if hasattr(value, "function"):
                # It evaluates the annotations.
                return [*super()._reduce(value), _type_hints(value.function)]
            case "msgspec.Factory":
                # It cannot be pickled.
                return [value.factory]
        return super()._reduce(value)

    def _internals(self, cls: type) -> dict[str, Any]:
        internals = super()._internals(cls)
        internals = {
            name: internals[name] for name in internals if name != "__firstlineno__" and not _DERIVED.fullmatch(name)
        }

        if issubclass(cls, msgspec.Struct):
            internals |= struct_options(cls)
        return internals

    def _represent_function(self, function: FunctionType) -> Any:
        if self._is_ours(function):
            return self._hash("our function", [function.__code__.co_qualname, *self._bound_values(function)])
        result = super()._represent_function(function)
        if self.is_library_object(function):
            return result
        annotations = annotations_of(function)
        code = function.__code__
        return self._hash(
            "function", [result, function.__qualname__, code.co_flags, code.co_posonlyargcount, annotations]
        )

    def _bound_values(self, function: FunctionType) -> list[object]:
        """Return what distinguishes the functions that one `def` statement creates."""
        if self.is_library_object(function):
            return []
        return [function.__defaults__, function.__kwdefaults__, function.__closure__, vars(function)]

    def _label(self, cls: type) -> str:
        if id(cls) not in self._labels:
            name = f"{cls.__module__}.{cls.__qualname__}"
            duplicates = sum(label.rstrip("'") == name for label in self._labels.values())
            self._labels[id(cls)] = name + "'" * duplicates
        return self._labels[id(cls)]

    def _name(self, place: Place) -> str:
        owner, name = place
        if isinstance(owner, int):
            return f"{self._label(self.classes[owner])}.{name}"
        if owner:
            return f"{owner}.{name}"
        return f"the {name}"

    # --- the result ---

    def result(self) -> CodeFingerprint:
        parts: dict[str, str] = {}
        for cls, structure_hash in zip(list(self.classes), self._shapes, strict=True):
            parts[f"class {self._label(cls)}"] = digest(structure_hash, self.fingerprint(self._internals(cls)))

        for reached in list(self._values.values()):
            names = [self._name(place) for place in reached.places if "." not in place[1]]
            parts |= dict.fromkeys(names, reached.fingerprint.hex())
            if not reached.fingerprint or (reached.handle and not any(map(self._is_created_by_import, reached.places))):
                self._reuse_blockers.append(
                    f"{self._name(reached.places[-1])} cannot be compared with its earlier value"
                )

        for module in dict.fromkeys(self._included.values()):
            included = [
                ast.dump(statement.node) for statement in self._job.statements[module] if statement in self._included
            ]
            parts[f"a top-level statement of {module}"] = digest(included)
        for statement, module in self._included.items():
            for path in self._files_read(module, statement):
                parts[f"the file {os.path.relpath(path)!a}"] = file_digest(path)

        parts |= self._module_parts()
        if not {"import_module", "__import__"}.isdisjoint(self.names):
            self._reuse_blockers.append("the code imports modules by computed names")

        documented = (*self._functions.values(), *self.classes)
        docstrings = {owner.__doc__ for owner in documented if isinstance(owner.__doc__, str)}
        strings: frozenset[str] = frozenset()
        if may_read_unaudited(self._packages, self.names):
            # The code may open files without a Python audit event.
            strings = frozenset(self._texts - docstrings)
        return CodeFingerprint(parts=parts, reuse_blockers=self._reuse_blockers, texts=strings)

    def _is_created_by_import(self, place: Place) -> bool:
        module, name = self._global_of(place)
        return any(name in statement.binds for statement in self._job.statements.get(module, ()))

    def _module_parts(self) -> dict[str, str]:
        """Hash the modules that only tasks import, the installed packages, and their process-wide settings."""
        parts = {}
        shipped = {module.name for module in self._job.bundle.modules}
        for name in sorted(self._imported):
            if name in shipped and name not in sys.modules:
                codes, _ = code_of_unimported(name)
                parts[f"module {name}"] = self.fingerprint(list(codes)[:1]).hex()
            elif name not in shipped and "." not in name and not self.is_job_module(name):
                self._packages.add(name)
        parts |= {f"package {name}": value for name, value in sorted(self._job.packages(self._packages).items())}
        settings = read_settings()
        for name in (decimal.__name__, *sorted({"locale", "numpy"} & self._packages & settings.keys())):
            parts[f"a setting of {name}"] = digest(settings[name])
        return parts
