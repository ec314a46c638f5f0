"""Detection of jobs that may compare paths to files in their own packages.

Paths in variables are normally redirected to the worker's copy of a package, but paths in records and parameters are
not. Two paths to the same file would then compare unequal, so no path is redirected for such a job.
"""

import ast
import linecache
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import PosixPath
from types import CodeType

from jobrunner.data.storage.blobs import read_stored
from jobrunner.engine.shipping.loading.importing import parse_module
from jobrunner.engine.shipping.packing.snapshot import CapturedGlobals
from jobrunner.support.spec.plan_values import OpaqueSplit

_COMPARING_CALLS = {"startswith", "removeprefix", "is_relative_to", "relative_to", "relpath"}
_CONVERTING_CALLS = {"str", "Path", "fspath", "join", "abspath", "realpath", "resolve", "as_posix", "map", "set"}


def compares_paths_in(snapshot: CapturedGlobals, directories: Iterable[str]) -> bool:
    """Return whether a path in these directories is in the job's data, a key of a dict or set, or a compared value."""
    prefixes = tuple(directory + os.sep for directory in directories)
    compared = snapshot.values_named(set(_compared_names(snapshot.codes)))
    operands = (value if isinstance(value, list | tuple) else [value] for value in compared)
    # `given_values` are the job's URLs and parameters. `lookups` are the dicts, sets and constants that it can reach.
    values = chain(snapshot.given_values, *snapshot.lookups, *operands)
    if any(f"{value}{os.sep}".startswith(prefixes) for value in values if type(value) in (str, PosixPath)):
        return True
    encoded = list(map(os.fsencode, prefixes))
    return any(prefix in data for data in map(_data_of, snapshot.given_splits) for prefix in encoded)


def _data_of(split: OpaqueSplit) -> bytes:
    return b"".join(read_stored(split.data)) if split.is_stored else split.data


def _compared_names(codes: Sequence[CodeType]) -> Iterator[str]:
    """Yield the variables and attributes that this code compares with anything but a constant."""
    lines = {(code.co_filename, line) for code in codes for _, _, line in code.co_lines()}
    for file in {code.co_filename for code in codes}:
        # A notebook's cell may have magics.
        with suppress(SyntaxError):
            for node in ast.walk(parse_module("".join(linecache.getlines(file)))):
                if not isinstance(node, ast.Compare | ast.Call) or (file, node.lineno) not in lines:
                    continue
                operands = list(ast.iter_child_nodes(node))
                compares = isinstance(node, ast.Compare) or _last_name(node.func) in _COMPARING_CALLS
                if compares and not any(isinstance(operand, ast.Constant) for operand in operands):
                    yield from chain.from_iterable(map(_operand_names, operands))


def _operand_names(node: ast.AST) -> Iterator[str]:
    """Yield the names that make up an operand. In `word in load(PATH)`, PATH is not one of them."""
    if isinstance(node, ast.Call):
        if _last_name(node.func) in _CONVERTING_CALLS:
            yield from chain.from_iterable(map(_operand_names, [*ast.iter_child_nodes(node.func), *node.args]))
    elif name := _last_name(node):
        yield name
    else:
        yield from chain.from_iterable(map(_operand_names, ast.iter_child_nodes(node)))


def _last_name(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""
