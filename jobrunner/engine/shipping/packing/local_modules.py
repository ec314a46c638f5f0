"""Discovery of the local (not installed) modules that must ship with a job.

    functions ──► their modules and imports ──► local modules ──► their imports ──► ...

Imports are found by scanning bytecode, which covers imports inside functions and does not import anything.
"""

import contextlib
import importlib.util
import linecache
import os
import sys
from collections.abc import Iterable
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, NamedTuple

import jobrunner
from jobrunner.engine.program.modules import (
    MODULES_MAX,
    code_with_imports,
    codes_in,
    imports_by_computed_name,
    imports_in,
    is_installed,
    loaded_local_modules,
    may_tolerate_missing_modules,
)
from jobrunner.engine.program.sources import MAIN_ALIAS, ModuleSource
from jobrunner.support.errors import SpecError

_job_files: set[str] = set()


def add_job_file(path: str) -> None:
    """Ship this file with its jobs, even if it is located among installed packages."""
    _job_files.add(path)


class FoundModules(NamedTuple):
    local: list[ModuleSource]
    required: list[str]  # Installed top-level modules that workers check for early, instead of failing in a task.
    imported: set[str]  # All names in import statements that are not local.


def find_modules(names: Iterable[str], codes: Iterable[CodeType], optional: Iterable[str]) -> FoundModules:
    """Return the local modules that these modules and functions depend on, and the names of installed dependencies.

    Packages imported only by the `optional` modules, such as the submitting script, are not required on workers.
    Raises SpecError if there are more than MODULES_MAX local modules.
    """
    search = _ModuleSearch()
    for name in names:
        search.add_module(name)
    search.scan(codes, package="", is_required=True)
    search.finish()
    installed = set(search.installed)
    for name in optional:
        if name == "__main__":
            search.add_main()
        else:
            search.add_module(name)
    modules = search.finish()
    imported = {name for name in search.imported if _is_installed_here(name.partition(".")[0])}
    return FoundModules(modules, sorted(filter(_is_installed_here, installed)), imported)


class _LocalFiles:
    """The `ProgramFiles` of this process."""

    def text_of(self, file: str) -> str:
        return "".join(linecache.getlines(file))

    def is_local_module(self, name: str) -> bool:
        spec = _loaded_spec(name)
        return spec is not None and _is_local(spec)

    def is_loaded_under_alias(self, name: str) -> bool:
        spec = _loaded_spec(name)
        if spec is None or not spec.has_location or spec.origin is None or spec.origin in _job_files:
            return False
        file_name = os.path.basename(spec.origin).removesuffix(".py")
        return file_name not in (name.rpartition(".")[2], "__init__")

    def code_of_unimported(self, name: str) -> tuple[Iterable[CodeType], str]:
        with contextlib.suppress(OSError, ValueError):
            spec = _ModuleSearch()._spec(name)
            if spec is not None and spec.has_location and spec.origin:
                with open(spec.origin, "rb") as file:
                    return codes_in(file.read(), spec.origin), spec.parent or ""
        return (), ""


local_files = _LocalFiles()


class _ModuleSearch:
    def __init__(self) -> None:
        self._modules: dict[str, ModuleSource] = {}
        self._unread: list[str] = []  # The added modules whose source has yet to be read and scanned.
        self._specs: dict[str, ModuleSpec | None] = {}
        self._has_dynamic_imports = False
        self.installed: set[str] = set()  # The top-level modules that are not local, and whose import is not optional.
        self.imported: set[str] = set()  # All imported names that are not local, optional or not.

    def add_module(self, name: str) -> None:
        """Add the module `name` and its parent packages, if they are local."""
        if name in self._modules or self._spec(name) is None:
            return
        if "." in name:
            self.add_module(name.rpartition(".")[0])
        if len(self._modules) == MODULES_MAX:
            raise SpecError(
                f"the job's functions import more than {MODULES_MAX} modules that are not installed, {name!r} among "
                "them: install the largest packages (pip install), here and on the workers"
            )
        self._modules[name] = ModuleSource(name, "")
        self._unread.append(name)

    def add_main(self) -> None:
        # The submitting script, which workers import under the name MAIN_ALIAS.
        main = sys.modules["__main__"]
        file = str(main.__file__)
        try:
            with open(file, "rb") as opened:
                source = opened.read()
        except OSError:
            source = local_files.text_of(file).encode()
        self._modules[MAIN_ALIAS] = ModuleSource(MAIN_ALIAS, file, source, was_imported=True)

        # IPython's %run clears the module of an earlier run, and does not restore this attribute.
        package = getattr(main, "__package__", None) or ""
        if package:
            self.add_module(package)
        self.scan(code_with_imports(source, file), package=package)

    def scan(self, codes: Iterable[CodeType], *, package: str, is_required: bool = False) -> None:
        """Add the modules that `codes` import, resolving relative imports against `package`."""
        for code in codes:
            if not self._has_dynamic_imports and imports_by_computed_name(code):
                self._has_dynamic_imports = True
                for name in loaded_local_modules(local_files):
                    self.add_module(name)
            for name, members in imports_in(code, package):
                self.add_module(name)
                if self._spec(name) is not None:
                    # A member may be a module.
                    for member in members:
                        self.add_module(f"{name}.{member}")
                    continue
                self.imported |= {name, *(f"{name}.{member}" for member in members)}
                if is_required and not may_tolerate_missing_modules(code):
                    self.installed.add(name.partition(".")[0])

    def finish(self) -> list[ModuleSource]:
        """Read the added modules, follow their imports transitively, and return all modules found."""
        while self._unread:
            name = self._unread.pop()
            spec = self._spec(name)
            assert spec is not None, name
            if spec.submodule_search_locations is None:
                search = None
                package = name.rpartition(".")[0]
            else:
                search = [*spec.submodule_search_locations]
                package = name

            if not spec.has_location:
                self._modules[name] = ModuleSource(name, "", search=search)
                continue

            assert spec.origin is not None, name
            loader: Any = spec.loader
            # The pytest loader provides neither source nor code.
            if not hasattr(loader, "get_code"):
                loader = SourceFileLoader(name, spec.origin)
            source = loader.get_data(spec.origin)
            self._modules[name] = ModuleSource(
                name=name, file=spec.origin, source=source, search=search, was_imported=name in sys.modules
            )

            # For an imported module, the caller has already scanned the functions that tasks can reach.
            self.scan(code_with_imports(source, spec.origin), package=package, is_required=name not in sys.modules)
        return [self._modules[name] for name in sorted(self._modules)]

    def _spec(self, name: str) -> ModuleSpec | None:
        """Return the spec of a local module, or None for any other name."""
        if name not in self._specs:
            if name in sys.modules:
                spec = _loaded_spec(name)
            else:
                spec = self._find(name)
            if spec is not None and _is_local(spec):
                self._specs[name] = spec
            else:
                self._specs[name] = None
        return self._specs[name]

    def _find(self, name: str) -> ModuleSpec | None:
        """Find a module's spec without importing its parent packages."""
        parent, _, child = name.rpartition(".")
        if not parent:
            if name in sys.stdlib_module_names:
                return None
            return importlib.util.find_spec(name)
        package = self._spec(parent)
        if package is None or package.submodule_search_locations is None:
            return None
        try:
            return PathFinder.find_spec(name, package.submodule_search_locations)
        except KeyError, ModuleNotFoundError:
            # For a directory without __init__.py, PathFinder expects the parent in sys.modules. The type of its error
            # depends on the version of Python.
            paths = [os.path.join(directory, child) for directory in package.submodule_search_locations]
            spec = ModuleSpec(name, loader=None)
            spec.submodule_search_locations = list(filter(os.path.isdir, paths))
            return spec


def _is_installed_here(name: str) -> bool:
    """Return True if `name` is a third-party top-level module installed here, and hence required on workers."""
    if name in sys.stdlib_module_names or name == jobrunner.__name__:
        return False
    return name in sys.modules or importlib.util.find_spec(name) is not None


def _loaded_spec(name: str) -> ModuleSpec | None:
    """Return the spec of the imported module `name`, or None for `__main__` and module aliases."""
    module = sys.modules.get(name)
    if not isinstance(module, ModuleType):
        return None

    # getattr would trigger the import of a lazy module.
    spec = module.__dict__.get("__spec__")
    if isinstance(spec, ModuleSpec) and spec.name == name:
        return spec
    return None


def _is_local(spec: ModuleSpec) -> bool:
    """Return True for a Python source file, or a directory of such files, that is not installed."""
    if spec.has_location:
        file = spec.origin or ""
        if not file.endswith(".py"):
            return False
    elif spec.submodule_search_locations:
        file = os.path.join(next(iter(spec.submodule_search_locations)), "")
    else:
        return False
    if file in _job_files:
        return True
    if is_installed(file):
        return False
    root = import_root(spec.name, file, is_package=spec.submodule_search_locations is not None)
    return not _has_packages(root)


def import_root(name: str, file: str, *, is_package: bool) -> str:
    """Return the entry of sys.path under which the module `name` is found in `file`."""
    root = os.path.dirname(file)
    for _ in range(name.count(".")):
        root = os.path.dirname(root)
    if is_package:
        return os.path.dirname(root)
    return root


@cache
def _has_packages(directory: str) -> bool:
    """Return True if pip has installed packages in this directory, as `pip install --target` does."""
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(directory))
    except OSError:
        # The path is inside an archive.
        return False
