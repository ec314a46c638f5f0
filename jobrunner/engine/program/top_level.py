"""The top level of a user's module: which statements a worker's import runs, and whether a worker may import it.

A module ships in one of two ways. If its import would not start the job again, workers *import* it. Otherwise it is
*sent by value*, like a notebook: it starts empty on a worker, and gets only the values that the functions can reach.
"""

import ast
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import NamedTuple

from jobrunner.engine.program.sources import ProgramFiles, called_name, syntax_tree

MAIN_GUARD_HINT = 'move this under `if __name__ == "__main__":`'

_MAIN_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")


class TopLevel(NamedTuple):
    """The statements of a module, divided by who runs them."""

    imported: list[ast.stmt]  # A worker's import runs these, which include the `else` of a guard.
    guards: list[ast.If]  # Only the submitter runs their bodies.


def top_level_of(source: str | bytes) -> TopLevel:
    top_level = TopLevel([], [])
    pending = syntax_tree(source).body[::-1]
    while pending:
        statement = pending.pop()
        if isinstance(statement, ast.If) and _is_main_guard(statement.test):
            top_level.guards.append(statement)
            pending += reversed(statement.orelse)
        else:
            top_level.imported.append(statement)
    return top_level


def _is_main_guard(test: ast.expr) -> bool:
    """Return whether `__name__` makes a condition false in a worker's import."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(_is_main_guard, test.values))
    return ast.unparse(test) in _MAIN_TESTS


def nodes_run_on_import(source: str | bytes) -> Iterator[ast.AST]:
    """Yield the nodes that a worker's import may run, in the order of the source."""
    pending: list[ast.AST] = [syntax_tree(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            continue
        if isinstance(node, ast.If) and _is_main_guard(node.test):
            pending += reversed(node.orelse)
            continue
        yield node
        pending += reversed(list(ast.iter_child_nodes(node)))


def import_may_change_files(source: bytes) -> bool:
    """Return False if an import runs only common harmless statements, so that most jobs need no audit hook."""
    return any(map(_may_change_files, top_level_of(source).imported))


def _may_change_files(statement: ast.stmt) -> bool:
    match statement:
        case ast.Import() | ast.ImportFrom() | ast.FunctionDef() | ast.ClassDef():
            return False
        case ast.Assign(value=ast.Call() as call) if called_name(call) == "Job":
            return False
    return any(isinstance(node, ast.Call) for node in ast.walk(statement))


def is_importable(name: str, files: ProgramFiles) -> bool:
    """Return whether a worker can import the module without executing the line that submits this job."""
    namespace = vars(sys.modules[name])
    if files.is_loaded_under_alias(name) and any(frame.f_globals is namespace for frame in _running_frames()):
        # The module's top level may work only inside the program that loaded it.
        return False
    if name != "__main__" and not getattr(namespace["__spec__"], "_initializing", False):
        return True

    file = namespace.get("__file__")
    guards = top_level_of(files.text_of(file)).guards if isinstance(file, str) else []
    frame = top_level_frame(name)
    if frame is None:
        return bool(guards)
    return frame.f_code.co_filename == file and _has_line(guards, frame.f_lineno)


def top_level_frame(name: str) -> FrameType | None:
    """Return the frame that is running a module's top level, in any thread."""
    namespace = vars(sys.modules[name])
    frames = (frame for frame in _running_frames() if frame.f_globals is namespace)
    return next((frame for frame in frames if frame.f_code.co_name == "<module>"), None)


def _has_line(guards: Iterable[ast.If], line: int) -> bool:
    return any(guard.lineno <= line <= (guard.body[-1].end_lineno or 0) for guard in guards)


def _running_frames() -> Iterator[FrameType]:
    for innermost in sys._current_frames().values():
        for frame, _ in traceback.walk_stack(innermost):
            yield frame
