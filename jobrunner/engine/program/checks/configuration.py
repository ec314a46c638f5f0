"""Refusal of a script whose configuration of a library would be lost, because the script is sent by value.

Workers never run the top level of such a script. A line there *configures* a library if it

- assigns to an attribute or item of an imported module, or
- only calls a function of one, whose name starts with `set`, `register` or `add_`, or ends with `_limit`.

The rule is short so that users can predict it. It ignores what reaches tasks in another way.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import Any, NamedTuple

from jobrunner.engine.program.libraries import library_name
from jobrunner.engine.program.reach import Reach, reach_of
from jobrunner.engine.program.sources import ProgramFiles
from jobrunner.engine.program.top_level import nodes_run_on_import, top_level_frame
from jobrunner.support.errors import SpecError

_SETTER = re.compile(r"(set|register|add_)\w*|\w*_limit")

# Tasks get these settings from the submitter, or jobrunner manages them. See `shipping/loading/process_settings.py`.
_REACHES_TASKS = re.compile(
    r"""
    (jobrunner|decimal)\..* | os\.environb?(\..*)? | locale\.setlocale | numpy\.seterr
    | sys\.(path|argv|setrecursionlimit|set_int_max_str_digits)
    | .*\.set\w*seed\w* | (numpy\.)?random\.set_?state | torch\.set_rng_state
    | .*\.(setLevel|set_verbosity\w*) | logging\.root\.level
    """,
    re.VERBOSE,
)


class _Setting(NamedTuple):
    line: int
    target: str  # The function or attribute as the script spells it.
    library: str
    owner: object  # The value of the variable with which `target` starts.


def configures_libraries(module: str, files: ProgramFiles) -> bool:
    return any(_settings(module, files))


def refuse_lost_configuration(reach: Reach, functions: list[object], files: ProgramFiles) -> None:
    """Raise SpecError if a module that is sent by value configures a library that the user's `functions` use."""
    for module in reach.modules.values():
        if module.is_importable:
            continue
        settings = [setting for setting in _settings(module.name, files) if not _is_sent(setting.owner, reach)]
        if not settings:
            continue

        # `reach` also has the libraries that only our own operators use, such as Arrow.
        used = reach_of(functions, reach.defining_module, files, skips_data=True).installed_modules
        libraries = set(map(library_name, used))
        for setting in settings:
            if setting.library in libraries:
                raise SpecError(
                    f"{module.file}, line {setting.line}: {setting.target} would not apply in tasks, because workers "
                    "cannot import a file that starts its job outside a main guard; start the job under "
                    '`if __name__ == "__main__":` and leave this line above it, or move the line into your function'
                )


def _is_sent(value: object, reach: Reach) -> bool:
    """Return whether tasks get a copy of an object. Modules, classes and functions are sent only by their names."""
    return id(value) in reach.reached and not isinstance(value, ModuleType) and not callable(value)


def _settings(module: str, files: ProgramFiles) -> Iterator[_Setting]:
    """Yield the lines that may have configured a library before the job started. A notebook has none."""
    namespace = vars(sys.modules[module])
    nodes = list(nodes_run_on_import(files.text_of(namespace.get("__file__") or "")))
    imported = _imported_paths(nodes, namespace)
    last_line = _last_line_run(module, nodes)
    for node in nodes:
        for target in _configured_by(node):
            name, *attributes = _names_in(target)
            if name not in imported or target.lineno > last_line:
                continue
            path = ".".join([imported[name], *attributes])
            is_setting = not isinstance(node, ast.Expr) or _SETTER.fullmatch(path.rpartition(".")[2])
            # The globals of the job's own modules are sent, whoever has set them.
            reaches_tasks = files.is_local_module(path.partition(".")[0]) or _REACHES_TASKS.fullmatch(path)
            if is_setting and not reaches_tasks:
                yield _Setting(target.lineno, ast.unparse(target), library_name(path), namespace.get(name))


def _configured_by(node: ast.AST) -> list[ast.expr]:
    """Return the function that a statement only calls, or the attribute or item that a node assigns to."""
    match node:
        case ast.Expr(ast.Call(function)):
            return [function]
        case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
            return [node]
    return []


def _names_in(target: ast.expr) -> list[str]:
    """Return a, b and c for `a.b[0].c`. The first name is "" if the target starts with anything else, like a call."""
    match target:
        case ast.Name(name):
            return [name]
        case ast.Attribute(owner, name):
            return [*_names_in(owner), name]
        case ast.Subscript(owner):
            return _names_in(owner)
    return [""]


def _imported_paths(nodes: Iterable[ast.AST], namespace: Mapping[str, Any]) -> dict[str, str]:
    """Return the full names of what a module has imported, by variable."""
    statements = (node for node in nodes if isinstance(node, ast.ImportFrom) and not node.level)
    paths = {alias.asname or alias.name: f"{node.module}.{alias.name}" for node in statements for alias in node.names}
    modules = {name: value.__name__ for name, value in list(namespace.items()) if issubclass(type(value), ModuleType)}
    return paths | modules


def _last_line_run(module: str, nodes: Iterable[ast.AST]) -> int:
    """Return the last line of a module that may have run. That is the present one, unless it is in a loop."""
    frame = top_level_frame(module)
    if frame is None:
        return sys.maxsize
    loops = (node for node in nodes if isinstance(node, ast.For | ast.While) and node.lineno <= frame.f_lineno)
    return max([frame.f_lineno, *(loop.end_lineno or 0 for loop in loops)])
