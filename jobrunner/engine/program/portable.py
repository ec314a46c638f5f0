"""Hashes of functions that survive another checkout or a new Python, and the files that their source text writes."""

import ast
import inspect
import os
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, Field, is_dataclass
from types import CodeType, FunctionType
from typing import Any

from jobrunner.engine.program.effects import is_write_mode, strings_in
from jobrunner.engine.program.modules import is_installed
from jobrunner.engine.program.sources import ProgramFiles, called_name, syntax_tree
from jobrunner.engine.program.stage_reach import Program, StageReach, StageWalk
from jobrunner.engine.program.variables import own_functions
from jobrunner.support.annotations import annotations_of

# These methods of a path write to it.
_WRITING_METHODS = frozenset({"write_text", "write_bytes", "touch"})


def movable_reach(program: Program, role: str, function: object) -> StageReach:
    """Like `Program.reach_of`, but ignore the name and the directory of the function's module.

    They differ between `python job.py` and `jobrunner run job.py`, and between the checkouts of colleagues.
    """
    return _MovableWalk(program, role, function).result()


def portable_reach(program: Program, role: str, function: object) -> StageReach:
    """Like `movable_reach`, but hash the syntax of each function that has source text, in place of its bytecode."""
    return _PortableWalk(program, role, function).result()


class _MovableWalk(StageWalk):
    def __init__(self, program: Program, role: str, function: object) -> None:
        namespace = next((own.__globals__ for own in own_functions(function)), {})
        # If a script is reached too, two modules would have one name, and their variables could hide each other.
        self._own_module = None if "__main__" in program.reach.modules else namespace.get("__name__")
        directory = os.path.dirname(namespace.get("__file__") or "")
        self._own_directory = directory if os.path.isabs(directory) and directory != os.sep else None
        super().__init__(program, {role: function}, frozenset())

    def _module_name(self, name: str | None) -> str | None:
        return "__main__" if name and name == self._own_module else super()._module_name(name)

    def _represent(self, value: Any) -> Any:
        return super()._represent(self._without_directory(value))

    def _hash(self, name: str, parts: Any) -> tuple[bytes]:
        return super()._hash(name, type(parts)(map(self._without_directory, parts)))

    def _without_directory(self, value: Any) -> Any:
        return value.replace(self._own_directory, "\0") if type(value) is str and self._own_directory else value

    def _internals(self, cls: type) -> dict[str, Any]:
        internals = super()._internals(cls) | {"__module__": self._module_name(cls.__module__)}
        internals.pop("__classdictcell__", None)
        # A dataclass without a docstring gets its signature as one, which names the modules of its fields' types.
        if is_dataclass(cls) and str(cls.__doc__).startswith(f"{cls.__name__}("):
            internals.pop("__doc__", None)
        return internals


class _PortableWalk(_MovableWalk):
    def _represent_function(self, function: FunctionType) -> Any:
        definitions = [] if self.is_library_object(function) else _definitions(function.__code__, self._files)
        if not definitions or self._is_ours(function):
            return super()._represent_function(function)
        syntax = _plain_syntax(definitions)
        return self._hash("function", [syntax, annotations_of(function), *self._bound_values(function)])

    def _add_value(self, value: Any, place: tuple[str | int, str]) -> None:
        # Each Python generates the methods of a dataclass or a named tuple in its own way. An int identifies a class.
        if not (isinstance(place[0], int) and _is_generated(value)):
            super()._add_value(value, place)

    def _internals(self, cls: type) -> dict[str, Any]:
        internals = super()._internals(cls)
        if fields := internals.get("__dataclass_fields__"):
            internals["__dataclass_fields__"] = list(map(_plain_field, fields.values()))
        return internals

    def _represent(self, value: Any) -> Any:
        # The metadata of a dataclass's field has another class since Python 3.15.
        if type(value).__name__ in ("mappingproxy", "frozendict") and not value:
            return self._hash("no metadata", [])
        return super()._represent(value)

    def _syntax_of(self, statement: ast.stmt) -> str:
        return repr(_plain_syntax(statement))


def _is_generated(attribute: object) -> bool:
    """Return whether an attribute of a class is a method that has none of the user's code, even under a decorator."""
    if not isinstance(attribute, FunctionType | staticmethod | classmethod):
        return False
    function = inspect.unwrap(attribute)  # type: ignore[arg-type]
    file = function.__code__.co_filename if isinstance(function, FunctionType) else ""
    return file == "<string>" or is_installed(file)


def _plain_field(field: Field[object]) -> list[object]:
    """Return the options of a dataclass's field, without the object that stands for a missing one."""
    defaults = [[] if value is MISSING else [value] for value in (field.default, field.default_factory)]
    return [field.name, defaults, field.init, field.repr, field.compare, field.kw_only is True]


def _definitions(code: CodeType, files: ProgramFiles) -> list[ast.AST]:
    """Return the definition of a function. For a lambda, return all that start on its line."""
    definitions: list[ast.AST] = []
    for node in ast.walk(syntax_tree(files.text_of(code.co_filename))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            first = next(iter(getattr(node, "decorator_list", ())), node)
            if (getattr(node, "name", "<lambda>"), first.lineno) == (code.co_name, code.co_firstlineno):
                definitions.append(node)
    return definitions


def _plain_syntax(node: object) -> object:
    """Return a tree as lists. Empty fields are left out, because a later Python may add some."""
    if isinstance(node, ast.Constant):
        return [node.value]
    if isinstance(node, ast.AST):
        fields = [[name, _plain_syntax(value)] for name, value in ast.iter_fields(node) if value]
        return [type(node).__name__, *fields]
    return list(map(_plain_syntax, node)) if isinstance(node, list) else node


def written_strings(functions: Iterable[FunctionType], files: ProgramFiles) -> set[str]:
    """Return the strings that name a file which these functions write to, such as a log of their calls."""
    strings = set[str]()
    for function in functions:
        for call in _calls_in(_definitions(function.__code__, files)):
            if called_name(call) in _WRITING_METHODS:
                strings.update(strings_in(call.func, function.__globals__))
            elif called_name(call) == "open":
                given = strings_in(call, function.__globals__)
                strings.update(given if any(map(is_write_mode, given)) else ())
    return strings


def _calls_in(trees: Iterable[ast.AST]) -> Iterator[ast.Call]:
    return (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call))
