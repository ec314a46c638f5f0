"""Finds the globals that a query refers to, so that they are sent to workers.

The bytecode of a function does not mention `LIMIT` in pandas' `frame.query("delay > @LIMIT")`, or `rates` in DuckDB's
`sql("from batch, rates")` or `table("rates")`. The text of such queries is therefore searched for names.

A query is *computed* if it is neither a literal nor a global string. Its text may come from a parameter or a file, so
all data of the module is sent for `query` and `eval`, and all of its tables for SQL.
"""

import ast
import re
import sys
from collections.abc import Iterator, Mapping, Sequence, Set
from functools import lru_cache
from types import FunctionType, ModuleType

from jobrunner.engine.program.libraries import library_of
from jobrunner.engine.program.sources import ProgramFiles, syntax_tree
from jobrunner.engine.program.top_level import top_level_of
from jobrunner.support.bytecode import assigned_globals, global_names, nested_code

_READS_VARIABLES = frozenset({"query", "eval"})
_OPENS_TABLE = frozenset({"table", "view"})
QUERY_METHODS = _READS_VARIABLES | _OPENS_TABLE | {"sql", "execute", "executemany", "from_query"}

_VARIABLE_IN_TEXT = re.compile(r"@(?<!\w@)(\w+)")
_ATTRIBUTES_IN_TEXT = re.compile(r"@(?<!\w@)\w+\.([\w.]+)")
_TABLE_IN_TEXT = re.compile(r"""(?:\b(?:from|join|pivot|unpivot|summarize|table)\s|[,(])\s*["']?(\w+)""", re.IGNORECASE)
_DATA_PACKAGES = {"argparse", "datetime", "decimal", "re", "types", "uuid"}
_DATA_TYPES = (type(None), int, float, complex, str, bytes, list, tuple, set, frozenset, dict, range)


def named_in(strings: Sequence[str], namespace: Mapping[str, object]) -> set[str]:
    """Return the globals that the strings may name."""
    text = " ".join(strings)
    names = namespace.keys() & _VARIABLE_IN_TEXT.findall(text)

    # Ordinary prose has the word "from" too, so only tables count there.
    if tables := {name for name, value in namespace.items() if _is_table(value)}:
        names |= tables.intersection([*strings, *_TABLE_IN_TEXT.findall(text)])
    return names


def attributes_in(strings: Sequence[str]) -> list[str]:
    """Return the attributes that the strings read from variables."""
    text = " ".join(strings)
    return sorted({name for path in _ATTRIBUTES_IN_TEXT.findall(text) for name in path.split(".")})


def named_in_computed_text(
    function: FunctionType, module: ModuleType, files: ProgramFiles
) -> Iterator[tuple[str, set[str]]]:
    """Yield (module name, globals) for the data that the computed queries of a function in `module` may name.

    Globals that only the main program defines are left out. Tasks lack them, and so cannot see a wrong value.
    """
    source = files.text_of(function.__code__.co_filename)
    methods = _methods_with_computed_text(function, source)
    if not methods:
        return

    undefined = _main_program_names(source)
    namespace = {name: value for name, value in vars(module).items() if name not in undefined}
    if methods.isdisjoint(_READS_VARIABLES):
        yield module.__name__, {name for name, value in namespace.items() if _is_table(value)}
        return

    yield module.__name__, {name for name, value in namespace.items() if _is_data(value, files)}
    for imported in namespace.values():
        if type(imported) is ModuleType and files.is_local_module(imported.__name__):
            yield imported.__name__, {name for name, value in vars(imported).items() if _is_data(value, files)}


def _methods_with_computed_text(function: FunctionType, source: str) -> set[str]:
    code = function.__code__
    lines = {line for nested in nested_code(code) for _, _, line in nested.co_lines()}
    constants = {name for name in global_names(code) if type(function.__globals__.get(name)) is str}
    constants -= assigned_globals(code)

    methods = set()
    for method, call in _query_calls(source):
        match call.args:
            case [ast.Constant(), *_]:
                is_computed = False
            case [ast.Name(id=name), *_]:
                is_computed = name not in constants
            case _:
                is_computed = bool(call.args or call.keywords)
        if method in _OPENS_TABLE and not _may_call_duckdb(call, function.__globals__, source):
            continue
        if is_computed and call.lineno in lines:
            methods.add(method)
    return methods


def _may_call_duckdb(call: ast.Call, namespace: Mapping[str, object], source: str) -> bool:
    """Return False for a namesake of DuckDB's methods, such as `pyarrow.table` or the `view` of a tensor."""
    match call.func:
        case ast.Attribute(value=ast.Name(id=name)) if isinstance(owner := namespace.get(name), ModuleType):
            return owner.__name__ == "duckdb"
    return "duckdb" in sys.modules or "duckdb" in source


@lru_cache(maxsize=8)
def _query_calls(source: str) -> list[tuple[str, ast.Call]]:
    calls = []
    for node in ast.walk(syntax_tree(source)):
        match node:
            case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)) if name in QUERY_METHODS:
                calls.append((name, node))
    return calls


@lru_cache(maxsize=8)
def _main_program_names(source: str) -> set[str]:
    """Return the globals that a module assigns only under its main guard."""
    statements, guards = top_level_of(source)
    if any(isinstance(node, ast.ImportFrom) and node.names[0].name == "*" for node in statements):
        return set()

    guarded = (statement for guard in guards for statement in (guard.test, *guard.body))
    variables = (node for statement in guarded for node in ast.walk(statement) if isinstance(node, ast.Name))
    names = {node.id for node in variables if isinstance(node.ctx, ast.Store)}
    imported = compile(ast.Module(statements, []), "<module>", "exec", dont_inherit=True)
    return names - {*imported.co_names, *assigned_globals(imported)}


def _is_data(value: object, files: ProgramFiles) -> bool:
    """Return whether a global is a value to compute with, unlike code or a library's client."""
    cls = type(value)
    is_job_instance = cls.__module__ == "__main__" or files.is_local_module(cls.__module__)
    return (
        is_job_instance or issubclass(cls, _DATA_TYPES) or library_of(cls).has_tables or _is_from(cls, _DATA_PACKAGES)
    )


def _is_table(value: object) -> bool:
    """Return whether an SQL engine could read a global as a table. DuckDB also takes a dict of arrays."""
    if type(value) is dict:
        value = next(iter(value.values()), None)
    return library_of(type(value)).has_tables


def _is_from(cls: type, packages: Set[str]) -> bool:
    return any(str(base.__module__).partition(".")[0] in packages for base in cls.__mro__)
