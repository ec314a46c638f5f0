"""Detection of jobs that may compare paths to files in their own packages.

Paths in variables are normally redirected to the worker's copy of a package, but paths in records and parameters are
not. Two paths to the same file would then compare unequal, so no path is redirected for such a job.
"""

import ast
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import PosixPath
from types import CodeType

from jobrunner.engine.program.reach import Reach
from jobrunner.engine.program.sources import ProgramFiles, called_name, syntax_tree

_COMPARING_CALLS = {"startswith", "removeprefix", "is_relative_to", "relative_to", "relpath"}
_CONVERTING_CALLS = {"str", "Path", "fspath", "join", "abspath", "realpath", "resolve", "as_posix", "map", "set"}


def compares_paths_in(reach: Reach, prefixes: tuple[str, ...], given: Iterable[object], files: ProgramFiles) -> bool:
    """Return whether a path with such a prefix is `given` to the job, a key of a dict or set, or a compared value."""
    compared = reach.values_named(set(_compared_names(reach.codes, files)))
    operands = (value if isinstance(value, list | tuple) else [value] for value in compared)
    values = chain(given, *reach.lookups, *operands)
    return any(f"{value}{os.sep}".startswith(prefixes) for value in values if type(value) in (str, PosixPath))


def _compared_names(codes: Sequence[CodeType], files: ProgramFiles) -> Iterator[str]:
    """Yield the variables and attributes that this code compares with anything but a constant."""
    lines = {(code.co_filename, line) for code in codes for _, _, line in code.co_lines()}
    for file in {code.co_filename for code in codes}:
        for node in ast.walk(syntax_tree(files.text_of(file))):
            if not isinstance(node, ast.Compare | ast.Call) or (file, node.lineno) not in lines:
                continue
            operands = list(ast.iter_child_nodes(node))
            compares = isinstance(node, ast.Compare) or called_name(node) in _COMPARING_CALLS
            if compares and not any(isinstance(operand, ast.Constant) for operand in operands):
                yield from chain.from_iterable(map(_operand_names, operands))


def _operand_names(node: ast.AST) -> Iterator[str]:
    """Yield the names that make up an operand. In `word in load(PATH)`, PATH is not one of them."""
    if isinstance(node, ast.Call):
        if called_name(node) in _CONVERTING_CALLS:
            yield from chain.from_iterable(map(_operand_names, [*ast.iter_child_nodes(node.func), *node.args]))
    elif name := called_name(node):
        yield name
    else:
        yield from chain.from_iterable(map(_operand_names, ast.iter_child_nodes(node)))
