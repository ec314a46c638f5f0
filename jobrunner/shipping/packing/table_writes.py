"""Refusal of a job whose modules write a table at their top level, which every worker's import would repeat.

A worker protects files from Python code (see `shipping/loading/importing.py`), but libraries write tables in native
code. So the submitter recognizes such calls by their names.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from jobrunner.errors import SpecError
from jobrunner.shipping.bundle import MAIN_ALIAS, ModuleSource
from jobrunner.shipping.loading.importing import FIX, is_main_guard, parse_module
from jobrunner.shipping.packing.local_modules import imported_names

_FORMATS = "avro|csv|dataset|delta|deltalake|excel|feather|iceberg|ipc|json|ndjson|orc|parquet|table|to_dataset"
_WRITE = f"(write|sink|to)_({_FORMATS})"
# If its result is used, a call such as `to_table(...)` or `to_json(...)` converts a value instead.
_CERTAIN_WRITE = f"(write|sink)_({_FORMATS})|to_(csv|feather|parquet)"


def refuse_table_writes(modules: Sequence[ModuleSource], roots: Iterable[str]) -> None:
    """Raise SpecError if a worker that imports the `roots` would repeat a write of the submitter."""
    if not any(module.was_imported and re.search(_WRITE.encode(), module.source) for module in modules):
        return  # Most jobs need no syntax tree.
    unread = {module.name: module for module in modules if module.was_imported}
    pending = list(roots)
    if "__main__" in pending:
        pending.append(MAIN_ALIAS)
    while pending:
        for name in accumulate(pending.pop().split("."), "{}.{}".format):
            if (module := unread.pop(name, None)) is not None:
                nodes = _top_level_of(module)
                _refuse_writes(nodes, module.file)
                pending += _imports(nodes, module)


def _top_level_of(module: ModuleSource) -> list[ast.AST]:
    try:
        return list(_run_on_import(parse_module(module.source, module.file)))
    except (SyntaxError, ValueError):  # The file was edited after its import. Workers report the error.
        return []


def _run_on_import(tree: ast.Module) -> Iterator[ast.AST]:
    """Yield the nodes that a worker's import may run, in the order of the source."""
    pending: list[ast.AST] = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            continue
        if isinstance(node, ast.If) and _needs_main(node):
            pending += reversed(node.orelse)
            continue
        yield node
        pending += reversed(list(ast.iter_child_nodes(node)))


def _needs_main(statement: ast.If) -> bool:
    """Return True for a main guard, also one with further conditions."""
    conditions = [statement.test]
    if isinstance(statement.test, ast.BoolOp) and isinstance(statement.test.op, ast.And):
        conditions = statement.test.values
    return any(is_main_guard(ast.If(condition, [], [])) for condition in conditions)


def _refuse_writes(nodes: Iterable[ast.AST], file: str) -> None:
    for node in nodes:
        match node:
            case ast.Expr(value=ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)) as call):
                is_write = bool(call.args or call.keywords) and re.fullmatch(_WRITE, name) is not None
            case ast.Call(func=ast.Attribute(attr=name), args=[_, *_]):  # Without a path, `to_csv` returns text.
                is_write = re.fullmatch(_CERTAIN_WRITE, name) is not None
            case _:
                continue
        if is_write:
            raise SpecError(
                f"{file}, line {node.lineno}: {name}() writes a table at the top level, and would run again on every "
                f"worker that imports the file: {FIX}"
            )


def _imports(nodes: Iterable[ast.AST], module: ModuleSource) -> Iterator[str]:
    """Yield the names of the modules that the import statements among `nodes` may import."""
    statements: list[ast.stmt] = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    code = compile(ast.Module(statements, []), module.file, "exec", dont_inherit=True)
    is_package = module.search is not None
    package = module.name if is_package else module.name.rpartition(".")[0]
    return imported_names([code], package)
