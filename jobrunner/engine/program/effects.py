"""What the top-level statements of a module assign, and which of them run for their effect."""

import ast
import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import PurePath
from types import ModuleType
from typing import Any

import msgspec

from jobrunner.engine.program.modules import package_of
from jobrunner.engine.program.sources import called_name
from jobrunner.engine.program.top_level import top_level_of

# Calls to these never affect output.
_HARMLESS_PACKAGES = frozenset({"builtins", "jobrunner", "logging", "warnings"})

_SETTER = re.compile(r"_?(set|init|configure|register|patch|install)(up|ialize|attr)?(_|$)")  # Matches setter names.

is_write_mode = re.compile(r"[awx][bt+]{0,2}").fullmatch

_SEED_CALL = re.compile(rb"seed\w*\s*\(")


class Statement(msgspec.Struct, frozen=True, eq=False):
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
                if not has_call and is_job_module(package_of(namespace.get(name))):
                    # The stages that reach this attribute compare its value.
                    return False
        values = (namespace[name] for name in self.affects & namespace.keys())
        code = (value for value in values if callable(value) or isinstance(value, ModuleType))
        return not _HARMLESS_PACKAGES.issuperset(map(package_of, code))

    def strings_in_calls(self, namespace: dict[str, Any]) -> Iterator[str]:
        """Yield the strings that may name a file that the statement reads, such as the database that it opens."""
        for call in (node for node in ast.walk(self.node) if isinstance(node, ast.Call)):
            strings = strings_in(call, namespace)
            if not any(map(is_write_mode, strings)):
                yield from strings


def strings_in(tree: ast.AST, namespace: dict[str, Any]) -> list[str]:
    """Return the strings and paths that an expression has as constants, or names as globals."""
    nodes = list(ast.walk(tree))
    values = [node.value for node in nodes if isinstance(node, ast.Constant)]
    values += [namespace.get(node.id) for node in nodes if isinstance(node, ast.Name)]
    return [str(value) for value in values if isinstance(value, str | PurePath)]


def may_use_own_path(source: bytes) -> bool:
    return b"__file__" in source


def may_seed(source: bytes) -> bool:
    """Return False if a source certainly seeds no random number generator."""
    return _SEED_CALL.search(source) is not None


@lru_cache(maxsize=256)
def statements_of(source: bytes) -> list[Statement]:
    """Return the statements that a worker's import runs."""
    return list(map(_statement, top_level_of(source).imported))


def _statement(statement: ast.stmt) -> Statement:
    binds: set[str] = set()
    affects: set[str] = set()
    nodes: list[ast.AST] = [statement]
    for node in nodes:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                binds.add(node.name)
                affects.update(
                    _root_name(decorator) for decorator in node.decorator_list if "register" in called_name(decorator)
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
            case ast.Call() if _SETTER.match(called_name(node)):
                affects.add(_root_name(node))
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                affects.add(_root_name(node))
        nodes += ast.iter_child_nodes(node)

    return Statement(statement, binds=frozenset(binds), affects=frozenset(affects))


def _root_name(node: ast.expr) -> str:
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        if isinstance(node, ast.Call):
            node = node.func
        else:
            node = node.value
    if not isinstance(node, ast.Name):
        return ""
    return node.id
