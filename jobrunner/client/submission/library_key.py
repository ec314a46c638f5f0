"""The key under which workers keep the libraries that a job imports. See `worker/process/libraries.py`.

Jobs have the same key if they come from one program, and would import a library under the same conditions.
"""

import ast
import hashlib
import os
import sys
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from functools import lru_cache
from types import CodeType

from jobrunner.engine.graph.limits import StepResources
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.runtime.ipc import package_of
from jobrunner.engine.shipping.bundle import Bundle
from jobrunner.engine.shipping.loading.importing import is_installed, is_main_guard, parse_module
from jobrunner.engine.shipping.packing.local_modules import MODULES_MAX
from jobrunner.engine.shipping.packing.pickling import runs_top_level
from jobrunner.engine.shipping.packing.snapshot import CapturedGlobals
from jobrunner.support import bytecode

# Tells this program from others, and keeps the values of its variables secret.
_SALT = os.urandom(16)

_ENVIRONMENT_NAMES = frozenset({"environ", "environb", "putenv", "load_dotenv"})
_CHANGING_NAMES = frozenset({"putenv", "load_dotenv", "update", "setdefault", "pop"})

# Every fork server has these packages anyway.
_PRELOADED = frozenset({"jobrunner", "numpy", "pyarrow", *sys.stdlib_module_names})


def library_key(job: JobGraph, bundle: Bundle, snapshot: CapturedGlobals) -> str:
    """Return the job's key, or "" if the job must import its libraries itself."""
    # Such a job has its own packages or its own working directory.
    if bundle.requirements or bundle.files:
        return ""

    environment_users = [code for code in snapshot.codes if _ENVIRONMENT_NAMES.intersection(code.co_names)]
    if any(map(_may_set_variables, environment_users)):
        return ""

    sources = [module.source for module in bundle.modules if runs_top_level(module, snapshot)]
    functions = list(filter(bytecode.has_imports, snapshot.codes))
    own_packages = {package_of(module.name) for module in bundle.modules}
    if _may_configure_before_import(list(map(_top_level, sources)), functions, own_packages=own_packages):
        return ""

    site_directories = [path for path in map(str, sys.path) if is_installed(path + os.sep) and os.path.exists(path)]
    conditions = (
        os.getpid(),
        dict(os.environ),
        [os.stat(path).st_mtime_ns for path in site_directories],
        bundle.sys_path,
        sources,
        # A job that may set a variable must not inherit a library from one that does not.
        [(code.co_code, code.co_names) for code in environment_users],
        # One library may change another when it is imported, as a plug-in does.
        sorted(_used_modules(functions, snapshot)),
        job.resources,
        sorted(
            {repr(resources) for stage in job.stages for resources in stage.resources if resources != StepResources()}
        ),
        # A query without functions should not wait for the libraries of other jobs.
        bool(snapshot.codes),
    )
    return hashlib.blake2b(ascii(conditions).encode(), key=_SALT, digest_size=16).hexdigest()


def _may_set_variables(code: CodeType) -> bool:
    """Return whether code that refers to the environment may also change it."""
    return bytecode.changes_items(code) or not _CHANGING_NAMES.isdisjoint(code.co_names)


def _used_modules(functions: Sequence[CodeType], snapshot: CapturedGlobals) -> set[str]:
    """Return the modules of libraries that the job's functions import or refer to."""
    imported = (name for code in functions for name in bytecode.imports_around_effects(code).all)
    return {name for name in (*imported, *snapshot.installed_modules()) if package_of(name) not in _PRELOADED}


def _may_configure_before_import(
    top_levels: Sequence[CodeType], functions: Sequence[CodeType], *, own_packages: Set[str]
) -> bool:
    """Return whether a statement such as `library.mode = 1` or `library.use(1)` may run before a library's import."""

    def libraries(modules: Iterable[str]) -> set[str]:
        return set(map(package_of, modules)) - _PRELOADED - own_packages

    imports = {code: bytecode.imports_around_effects(code) for code in (*top_levels, *functions)}
    for found in imports.values():
        # The user's own modules may import further libraries.
        has_own_import = not own_packages.isdisjoint(map(package_of, found.after_effect))
        if libraries(found.after_effect) or (has_own_import and libraries(found.before_effect)):
            return True

    # One module may configure a package, and other code may import more of it.
    importers = Counter(name for found in imports.values() for name in libraries(found.all))
    return any(importers[name] > 1 for code in top_levels for name in libraries(imports[code].before_effect))


@lru_cache(maxsize=MODULES_MAX)
def _top_level(source: bytes) -> CodeType:
    """Compile the statements that a worker's import of a module runs."""
    # The import reports a module that cannot be parsed, if the job needs it at all.
    with suppress(SyntaxError, ValueError):
        statements = [statement for statement in parse_module(source).body if not is_main_guard(statement)]
        return compile(ast.Module(statements, []), "<top level>", "exec", dont_inherit=True)
    return compile("", "<top level>", "exec")
