"""The source of a program's modules, and its syntax trees."""

import ast
from collections.abc import Iterable
from functools import lru_cache
from importlib.util import decode_source
from types import CodeType
from typing import Protocol

import msgspec

from jobrunner.support.system.gc_pause import gc_paused

# Workers import the submitter's script under this name.
MAIN_ALIAS = "__jobrunner_main__"


class ModuleSource(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A module shipped with the job. `file` is its path on the client, or "" for a namespace package."""

    name: str
    file: str
    source: bytes = b""
    search: list[str] | None = None  # A package's submodule search path; None for a plain module.
    was_imported: bool = False  # The submitter has run its top level, so a worker must not repeat the side effects.


class ProgramFiles(Protocol):
    """What only the disk can tell about a program. A *local* module is one that is not installed, and so ships."""

    def text_of(self, file: str) -> str:
        """Return the source of a file or of a notebook's cell, or "" if there is none."""

    def is_local_module(self, name: str) -> bool:
        """Return whether a module is local, and already imported."""

    def is_loaded_under_alias(self, name: str) -> bool:
        """Return whether a program has loaded the module's file under another name, as Airflow does with a DAG."""

    def code_of_unimported(self, name: str) -> tuple[Iterable[CodeType], str]:
        """Return the code objects of a local module that has not been imported, and its package name."""


def syntax_tree(source: str | bytes) -> ast.Module:
    """Return a tree that all callers share, and must not change.

    It is empty for a cell with magics, and for a file that an edit after its import has made invalid.
    """
    try:
        text = decode_source(source) if isinstance(source, bytes) else source
        # Unlike a file's bytes, the lines of `linecache` always end with a newline.
        return _parse(text.removesuffix("\n"))
    except SyntaxError, ValueError:
        return ast.Module([], [])


@lru_cache(maxsize=256)  # Each run of a program ships the same modules.
def _parse(text: str) -> ast.Module:
    # Garbage collections would scan the many nodes again and again.
    with gc_paused(freezes=False):
        return ast.parse(text)


def called_name(node: ast.AST) -> str:
    """Return `c` for `a.b.c(...)`, and for `a.b.c`."""
    match node.func if isinstance(node, ast.Call) else node:
        case ast.Attribute(attr=name) | ast.Name(id=name):
            return name
    return ""
