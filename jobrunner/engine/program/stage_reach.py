"""Everything that one stage's functions can reach, and nothing else, hashed so that two runs can be compared.

    functions ─► globals, closures, defaults, classes and modules, as `reach.py` finds them
              ─► top-level statements that are run for their effect, or that create a value which cannot be compared
              ─► the code of modules that only tasks import, and the names of installed packages

Each hash has a name that tells the user what has changed. Comments and line numbers affect no hash.
"""

import ast
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import msgspec

from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.traits import user_functions
from jobrunner.engine.program.classes import struct_options
from jobrunner.engine.program.effects import Statement, statements_of
from jobrunner.engine.program.fingerprint import has_custom_metaclass
from jobrunner.engine.program.libraries import DERIVED_ATTRIBUTES, library_named
from jobrunner.engine.program.modules import imported_names, module_of_globals, package_of
from jobrunner.engine.program.reach import READS_ANY_ATTRIBUTE, Place, Reach, ReachedValue, Walk
from jobrunner.engine.program.sources import MAIN_ALIAS, ModuleSource, ProgramFiles
from jobrunner.support.annotations import annotations_of
from jobrunner.support.bytecode import global_names, passed_globals, passed_words
from jobrunner.support.encoding.defaults import changed_fields
from jobrunner.support.spec.error_policy import ErrorPolicy

# Larger values are not hashed again for each stage.
_LARGE_BYTES = 1 << 16

# Larger collections and longer strings are not searched for file names.
_STRINGS_MAX = 500
TEXT_CHARS_MAX = 20_000

_HOOKS = frozenset({"setup", "setup_slot", "close", "close_slot"})


class StageReach(msgspec.Struct, frozen=True):
    """What some functions of a job reach."""

    classes: Mapping[str, tuple[bytes, bytes]]  # By name, the hashes of a class's shape and of its internals.
    values: Mapping[str, bytes]  # By the name of a variable.
    incomparable: Sequence[str]  # The names of the values whose hashes say nothing.
    statements: Mapping[str, list[str]]  # By module, the top-level statements that matter, without their layout.
    statement_strings: Sequence[tuple[str, str]]  # The module and a string for each file that these may read.
    task_modules: Mapping[str, bytes]  # The code of the modules that only tasks import.
    packages: Set[str]  # The top-level names of the modules that do not ship with the job.
    names: Set[str]  # The globals and attributes that the code uses.
    reads_arguments: bool  # It may read `sys.argv`.
    texts: frozenset[str]  # The strings other than docstrings and the names of fields.

    @property
    def imports_by_computed_name(self) -> bool:
        return not self.names.isdisjoint({"import_module", "__import__"})


class Program:
    """A job's code: the `reach` of all its functions, and the `modules` that ship with it.

    Our own objects count only by their names and by the options that were given to them. The values of `credentials`
    do not count, except in expressions.
    """

    def __init__(
        self, reach: Reach, modules: Sequence[ModuleSource], files: ProgramFiles, credentials: Sequence[str]
    ) -> None:
        self.reach = reach
        self.files = files
        self.credentials = credentials
        self.shipped = {module.name for module in modules}
        self.statements = {
            "__main__" if module.name == MAIN_ALIAS else module.name: statements_of(module.source)
            for module in modules
            if module.was_imported
        }

    def reach_of(self, functions: dict[str, Any], others: Set[int]) -> StageReach:
        """Walk from functions that are named by their role. `others` are the `function_ids` of the job."""
        return StageWalk(self, functions, others).result()


def function_ids(functions: Iterable[Any]) -> set[int]:
    """Return the ids of the user's functions that these stage functions call. A dataset fuses several into one."""
    called_functions = (called for function in functions for called in user_functions(function))
    return {id(function.__func__ if isinstance(function, MethodType) else function) for function in called_functions}


def _compared_fields(struct: msgspec.Struct) -> dict[str, object]:
    """Return the fields of one of our structs that affect every task.

    An error policy affects only the tasks in which a call has failed, and `records.run_of` covers those. A policy also
    makes earlier stages send the places of their records, which only messages need.
    """
    fields = sorted(changed_fields(struct).items())
    return {name: value for name, value in fields if not isinstance(value, ErrorPolicy) and name != "keeps_places"}


def _is_logger_class(value: object) -> bool:
    return isinstance(value, type) and "Logger" in value.__name__ and library_named(package_of(value)).is_logging


class StageWalk(Walk):
    def __init__(self, job: Program, functions: dict[str, Any], others: Set[int]) -> None:
        self._job = job
        self._packages: set[str] = set()  # Top-level names of the modules reached that do not ship with the job.
        self._imported: set[str] = set()
        self._labels: dict[int, str] = {}  # Class names, by id.
        self._included: dict[Statement, str] = {}  # The top-level statements to hash, each with its module.
        self._texts: set[str] = set()  # The strings reached, which may name data files.
        self._is_among_names = False  # Whether the strings that are being hashed may be names of fields or variables.
        # A class often has both the map and the reduce function as methods.
        self._other_stage_functions = others - function_ids(functions.values())
        self._skipped_methods: list[tuple[Any, Place]] = []
        super().__init__(None, job.reach.defining_module, job.files)
        # The job's walk has already classified most modules.
        self.is_job_module = job.reach.hasher.is_job_module
        for role, function in functions.items():
            if function is not None:
                self._add_value(function, ("", role))
        self._read_all()
        while self._add_skipped_methods() | self._add_statements() | self._add_unpickled():
            self._read_all()

    # --- collecting the reachable values ---

    def visit(self, value: Any) -> None:
        is_code = isinstance(value, type | ModuleType | FunctionType | BuiltinFunctionType)
        if is_code and not self.is_job_module(package := package_of(value)):
            self._packages.add(package)
        if issubclass(type(value), PurePath):
            self._texts.add(str(value))
        super().visit(value)

    def _hash(self, name: str, parts: Any) -> tuple[bytes]:
        if self._job.credentials:
            # A list and a tuple have different hashes, and an unused credential must change none.
            parts = type(parts)(map(self._without_credentials, parts))
        if len(parts) <= _STRINGS_MAX and len(self._texts) < 10 * _STRINGS_MAX:
            texts = (part for part in parts if type(part) is str and len(part) <= TEXT_CHARS_MAX)
            # A field or a function called "results" says nothing about a directory of that name.
            has_names = self._is_among_names or name == "function"
            self._texts.update(text for text in texts if not (has_names and text.isidentifier()))
        return super()._hash(name, parts)

    def _without_credentials(self, value: Any) -> Any:
        for credential in self._job.credentials if type(value) in (str, bytes) else ():
            value = (
                value.replace(credential, "\0")
                if isinstance(value, str)
                else value.replace(os.fsencode(credential), b"\0")
            )
        return value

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
        self._imported.update(imported_names(codes, package, self._files))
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
        has_unpickler = any(library_named(name).loads_pickles for name in self._packages | self._imported)
        if not has_unpickler or not self.names.keys() & {"load", "loads", "Unpickler"}:
            return False
        count = len(self._values)
        for module in sorted({*self._job.statements, *self._job.reach.modules} & sys.modules.keys()):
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

    def _include(self, module: str, statement: Statement) -> None:
        self._included[statement] = module
        nodes = list(ast.walk(statement.node))
        names = [node.id for node in nodes if isinstance(node, ast.Name)]
        attributes = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
        self.names |= dict.fromkeys([*names, *attributes])
        self._add_globals(module, names)

    # --- hashing the values ---

    def _read_value(self, reached: ReachedValue) -> None:
        """Fingerprint a value. For a large one, reuse the fingerprint from the whole job's walk if possible."""
        job_value = self._job.reach.reached.get(id(reached.value))

        # Class numbers depend on other stages, the state of loggers and compiled functions on the process, and the
        # modules of our own classes on the release.
        classes = self._job.reach.hasher.class_numbers
        parts = job_value.code if job_value else []
        has_unstable_part = any(
            id(part) in classes
            or _is_logger_class(part)
            or library_named(package_of(part)).is_compiler
            or self._is_ours(part)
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

        # Limits affect only timing, and are often lowered after a failure.
        if type(value) is CallLimits:
            return "limits"
        if _is_logger_class(type(value)):
            return "logger"
        if self._is_job_ufunc(value):
            # As for any handle, the statement that defines it is compared instead.
            self.handle = type(value)
            return "handle", value.__name__

        was_among_names = self._is_among_names
        self._is_among_names = type(value) is CodeType or self._is_ours(type(value))
        result = super()._represent_object(value)
        self._is_among_names = was_among_names
        return result

    def _represent(self, value: Any) -> Any:
        # The items of a set do not pass through `_hash` as they are.
        return super()._represent(self._without_credentials(value))

    def _is_ours(self, code: object) -> bool:
        """Return whether a class or function is jobrunner's own, and a later release may therefore move or edit it."""
        # A wrapper has the `__module__` of the function that it wraps.
        module = module_of_globals(code) if isinstance(code, FunctionType) else code
        return package_of(module) == "jobrunner"

    def _is_job_ufunc(self, value: Any) -> bool:
        """Return True for a NumPy ufunc that Numba has compiled from the job's code. It reveals only its name."""
        if type(value).__name__ != "ufunc":
            return False
        nodes = (statement.node for statements in self._job.statements.values() for statement in statements)
        return any(isinstance(node, ast.FunctionDef) and node.name == value.__name__ for node in nodes)

    def _reduce(self, value: Any) -> list[Any]:
        is_pickled_by_field = isinstance(value, msgspec.Struct) and type(value).__reduce__ is msgspec.Struct.__reduce__
        if is_pickled_by_field and self._is_ours(type(value)):
            # A filter that compares rows with a credential gives other rows for another one.
            constants: Iterable[object] = getattr(value, "_shipped_constants", tuple)()
            revealed = [ascii(each).encode().hex() for each in constants if self._without_credentials(each) is not each]
            return [type(value), _compared_fields(value), *revealed]

        return library_named(type(value).__module__).definition(value) or super()._reduce(value)

    def _internals(self, cls: type) -> dict[str, Any]:
        internals = super()._internals(cls)
        internals = {
            name: internals[name]
            for name in internals
            if name != "__firstlineno__" and not DERIVED_ATTRIBUTES.fullmatch(name)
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
            name = f"{self._module_name(cls.__module__)}.{cls.__qualname__}"
            duplicates = sum(label.rstrip("'") == name for label in self._labels.values())
            self._labels[id(cls)] = name + "'" * duplicates
        return self._labels[id(cls)]

    def _name(self, place: Place) -> str:
        owner, name = place
        if isinstance(owner, int):
            return f"{self._label(self.classes[owner])}.{name}"
        if owner:
            return f"{self._module_name(owner)}.{name}"
        return f"the {name}"

    # --- the result ---

    def result(self) -> StageReach:
        classes = {
            self._label(cls): (shape, self.fingerprint(self._internals(cls)))
            for cls, shape in zip(list(self.classes), self._shapes, strict=True)
        }

        values: dict[str, bytes] = {}
        incomparable = []
        for reached in list(self._values.values()):
            names = [self._name(place) for place in reached.places if "." not in place[1]]
            values |= dict.fromkeys(names, reached.fingerprint)
            if not reached.fingerprint or (reached.handle and not any(map(self._is_created_by_import, reached.places))):
                incomparable.append(self._name(reached.places[-1]))

        statements = {
            str(self._module_name(module)): [
                self._syntax_of(each.node) for each in self._job.statements[module] if each in self._included
            ]
            for module in dict.fromkeys(self._included.values())
        }
        statement_strings = [
            (module, text)
            for statement, module in self._included.items()
            for text in statement.strings_in_calls(vars(sys.modules[module]))
        ]

        # This adds to the packages and the texts.
        task_modules = self._read_imported_modules()
        documented = (*self._functions.values(), *self.classes)
        docstrings = {owner.__doc__ for owner in documented if isinstance(owner.__doc__, str)}
        # These were passed over among the names in the code.
        words = {word for code in self.codes for word in passed_words(code)}
        return StageReach(
            classes=classes,
            values=values,
            incomparable=incomparable,
            statements=statements,
            statement_strings=statement_strings,
            task_modules=task_modules,
            packages=self._packages,
            names=self.names.keys(),
            reads_arguments=self._reads_arguments(),
            texts=frozenset((self._texts | words) - docstrings),
        )

    def _syntax_of(self, statement: ast.stmt) -> str:
        return ast.dump(statement)

    def _read_imported_modules(self) -> dict[str, bytes]:
        """Hash the job's modules that only tasks import, and note the packages that functions import."""
        hashes = {}
        for name in sorted(self._imported):
            if name in self._job.shipped and name not in sys.modules:
                codes, _ = self._files.code_of_unimported(name)
                hashes[name] = self.fingerprint(list(codes)[:1])
                self._texts.update(word for code in codes for word in passed_words(code))
            elif name not in self._job.shipped and "." not in name and not self.is_job_module(name):
                self._packages.add(name)
        return hashes

    def _is_created_by_import(self, place: Place) -> bool:
        module, name = self._global_of(place)
        return any(name in statement.binds for statement in self._job.statements.get(module, ()))
