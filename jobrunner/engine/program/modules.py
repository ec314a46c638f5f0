"""Names in modules and in import statements, and the modules to which values belong."""

import contextlib
import os
import sys
import types
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate
from types import CodeType, FunctionType, ModuleType
from typing import Any

import jobrunner
from jobrunner.engine.program.sources import ProgramFiles
from jobrunner.support.bytecode import Import, has_imports, imports, nested_code

MISSING: Any = object()

JOBRUNNER_DIRECTORY = os.path.dirname(os.path.abspath(jobrunner.__file__)) + os.sep
_STDLIB_DIRECTORY = os.path.dirname(os.path.abspath(os.__file__)) + os.sep
_INSTALLED_MARKERS = tuple(part + os.sep for part in ("site-packages", "dist-packages", ".whl", ".egg"))

MODULES_MAX = 2_000

# Code that uses one of these names may import any module.
_DYNAMIC_IMPORTS = frozenset({"import_module", "__import__", "iter_modules", "walk_packages"})

# These functions of importlib, importlib.resources and pkgutil import the module that their first argument names.
_IMPORTS_BY_NAME = frozenset({"import_module", "__import__", "files", "get_data"})

# Code that uses one of these names may treat its imports as optional.
_GUARDS = frozenset({"ImportError", "ModuleNotFoundError", "Exception", "BaseException", "suppress", "TYPE_CHECKING"})


def is_installed(file: str) -> bool:
    """Return True if the file belongs to the standard library, an installed package or jobrunner."""
    return file.startswith((JOBRUNNER_DIRECTORY, _STDLIB_DIRECTORY)) or any(part in file for part in _INSTALLED_MARKERS)


def package_of(value: object) -> str:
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


def module_of_globals(function: FunctionType) -> ModuleType | None:
    """Return the imported module that provides the function's globals, if any."""
    module = sys.modules.get(function.__globals__.get("__name__") or "")
    if getattr(module, "__dict__", None) is function.__globals__:
        return module
    return None


def is_lazy_import(value: object) -> bool:
    return type(value) is getattr(types, "LazyImportType", None)


def resolve_global(namespace: dict[str, Any], name: str) -> Any:
    """Return a global, or MISSING. A `lazy import` is resolved if its module exists."""
    if is_lazy_import(namespace.get(name)):
        with contextlib.suppress(ImportError):
            namespace[name] = namespace[name].resolve()
    return namespace.get(name, MISSING)


def look_up(owner: object, path: str) -> Any:
    """Return the attribute at a dotted path, or MISSING. The `__getattr__` of a module or class is not called."""
    for name in path.split("."):
        if owner is None or owner is MISSING:
            return MISSING
        if isinstance(owner, ModuleType):
            owner = resolve_global(vars(owner), name)
        elif isinstance(owner, type):
            owner = vars(owner).get(name, MISSING)
        else:
            owner = getattr(owner, name, MISSING)
    return owner


# --- import statements -----------------------------------------------------------------------------------------------


def imported_names(codes: Iterable[CodeType], package: str, files: ProgramFiles) -> Iterator[str]:
    """Yield the names of all modules that this code may import, resolving relative imports against `package`."""
    for code in codes:
        if imports_by_computed_name(code):
            yield from loaded_local_modules(files)
        for name, members in imports_in(code, package):
            yield from accumulate(name.split("."), "{}.{}".format)
            yield from (f"{name}.{member}" for member in members)


def imports_by_computed_name(code: CodeType) -> bool:
    return not _DYNAMIC_IMPORTS.isdisjoint(code.co_names)


def may_tolerate_missing_modules(code: CodeType) -> bool:
    return not _GUARDS.isdisjoint(code.co_names)


def loaded_local_modules(files: ProgramFiles) -> list[str]:
    return [name for name in list(sys.modules) if files.is_local_module(name)]


def imports_in(code: CodeType, package: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield (module name, imported names) for each import in a code object."""
    if not _may_import(code):
        return
    for level, name, members in _import_statements(code):
        if not level:
            yield name, members
        elif package:
            parent = package.rsplit(".", level - 1)[0]
            # In `from . import x`, the name is empty.
            absolute = f"{parent}.{name}".rstrip(".")
            yield absolute, members


# Code objects compare by value, so a modified file misses the cache.
@lru_cache(maxsize=4 * MODULES_MAX)
def _import_statements(code: CodeType) -> list[Import]:
    return list(imports(code, _IMPORTS_BY_NAME))


def _may_import(code: CodeType) -> bool:
    return has_imports(code) or not _IMPORTS_BY_NAME.isdisjoint(code.co_names)


def codes_in(source: bytes, file: str) -> list[CodeType]:
    """Return the code objects of a module, its own first. An invalid one has none, and a task's import reports it."""
    try:
        return nested_code(compile(source, file, "exec", dont_inherit=True))
    except SyntaxError, ValueError:
        return []


# Each job visits its modules in the same order, so a smaller cache would never hit.
@lru_cache(maxsize=MODULES_MAX)
def code_with_imports(source: bytes, file: str) -> Iterable[CodeType]:
    return [code for code in codes_in(source, file) if _may_import(code) or imports_by_computed_name(code)]
