"""Refusal of a job whose modules write a table at their top level, which every worker's import would repeat.

A worker's import stops Python code from overwriting files (see `shipping/loading/importing.py`), but libraries write
tables in native code. So the submitter recognizes such calls by their names.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from jobrunner.engine.program.modules import imported_names
from jobrunner.engine.program.sources import MAIN_ALIAS, ModuleSource, ProgramFiles, called_name
from jobrunner.engine.program.top_level import MAIN_GUARD_HINT, nodes_run_on_import
from jobrunner.support.errors import SpecError

_FORMATS = (
    "avro|csv|database|dataset|delta|deltalake|excel|feather|iceberg|ipc|json|ndjson|orc|parquet|sql|table|to_dataset"
)
_WRITE = f"(write|sink|to)_({_FORMATS})"
# These calls write a file even if their result is used. Others, such as `text = to_json(...)`, only convert a value.
_WRITING_FUNCTION = f"(write|sink)_({_FORMATS})"
_WRITING_METHOD = f"{_WRITING_FUNCTION}|to_(csv|feather|parquet|sql)"
# These methods have common names, so they are matched only on the result of a function in _OPENS_TABLE.
_TABLE_METHOD = "add_files|append|delete|dynamic_partition_overwrite|merge|overwrite|update|upsert"
_OPENS_TABLE = "DeltaTable|create_table|create_table_if_not_exists|load_table"
_NOT_FILES = ("None", "sys.stdout", "sys.stderr")


def refuse_table_writes(modules: Sequence[ModuleSource], roots: Iterable[str], files: ProgramFiles) -> None:
    """Raise SpecError if a worker that imports the `roots` would repeat a write of the submitter."""
    pattern = f"{_WRITE}|{_OPENS_TABLE}".encode()
    if not any(module.was_imported and re.search(pattern, module.source) for module in modules):
        # Most jobs need no syntax tree.
        return
    unread = {module.name: module for module in modules if module.was_imported}
    pending = list(roots)
    if "__main__" in pending:
        # Workers import the submitter's script under this name.
        pending.append(MAIN_ALIAS)
    while pending:
        for name in accumulate(pending.pop().split("."), "{}.{}".format):
            if (module := unread.pop(name, None)) is not None:
                nodes = list(nodes_run_on_import(module.source))
                _refuse_writes(nodes, module.file)
                pending += _imports(nodes, module, files)


def _refuse_writes(nodes: Sequence[ast.AST], file: str) -> None:
    statements = {node.value for node in nodes if isinstance(node, ast.Expr)}
    tables = _table_variables(nodes)
    for node in nodes:
        if not isinstance(node, ast.Call):
            continue
        if _writes_file(node, is_statement=node in statements) or _changes_table(node, tables):
            raise SpecError(
                f"{file}, line {node.lineno}: {called_name(node)}() writes a table at the top level, and would run "
                f"again on every worker that imports the file: {MAIN_GUARD_HINT}"
            )


def _writes_file(call: ast.Call, *, is_statement: bool) -> bool:
    name = called_name(call)
    if call.args and ast.unparse(call.args[0]) in _NOT_FILES:
        return False
    if is_statement:
        return bool(call.args or call.keywords) and re.fullmatch(_WRITE, name) is not None

    # Without a path, `to_csv` returns text.
    if not call.args:
        return False
    if isinstance(call.func, ast.Attribute):
        return re.fullmatch(_WRITING_METHOD, name) is not None
    return re.fullmatch(_WRITING_FUNCTION, name) is not None


def _changes_table(call: ast.Call, tables: set[str]) -> bool:
    """Return whether a call commits to an Iceberg or Delta table, which may be in one of the variables `tables`."""
    if not isinstance(call.func, ast.Attribute) or not re.fullmatch(_TABLE_METHOD, call.func.attr):
        return False
    receiver = call.func.value
    return _opens_table(receiver) or ast.unparse(receiver) in tables


def _table_variables(nodes: Iterable[ast.AST]) -> set[str]:
    variables = set[str]()
    for node in nodes:
        if isinstance(node, ast.Assign) and _opens_table(node.value):
            variables.update(map(ast.unparse, node.targets))
    return variables


def _opens_table(node: ast.expr) -> bool:
    if not isinstance(node, ast.Call):
        return False
    name = called_name(node)
    # A catalog's `load_table` is a method, so a plain function of that name must be the user's own.
    is_method = isinstance(node.func, ast.Attribute)
    return name == "DeltaTable" or (is_method and re.fullmatch(_OPENS_TABLE, name) is not None)


def _imports(nodes: Iterable[ast.AST], module: ModuleSource, files: ProgramFiles) -> Iterator[str]:
    statements: list[ast.stmt] = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    code = compile(ast.Module(statements, []), module.file, "exec", dont_inherit=True)
    is_package = module.search is not None
    package = module.name if is_package else module.name.rpartition(".")[0]
    return imported_names([code], package, files)
