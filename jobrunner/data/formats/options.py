"""The checks of options that built-in formats share, and the internal options that a dataset's planner sets."""

import inspect
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar, cast

import msgspec
from msgspec.structs import force_setattr, replace

from jobrunner.data.formats.used_paths import UsedPath
from jobrunner.support.errors import SpecError

Format = TypeVar("Format")


class PublicStructMeta(msgspec.StructMeta):
    """The metaclass of public structs that have private fields, which it omits from the constructor's signature."""

    @property
    def __signature__(cls) -> inspect.Signature:
        parameters = super().__signature__.parameters.values()
        return inspect.Signature([parameter for parameter in parameters if not parameter.name.startswith("_")])


class PlannerHints(msgspec.Struct, frozen=True, omit_defaults=True):
    """Internal options that a dataset sets. They ship with the format, in its private field `_hints`."""

    path_column: str | None = None  # The column that receives each file's path (the option `include_file_paths`).
    typed_columns: tuple[tuple[str, str], ...] | None = None  # CSV: the name and type of each column to read.
    table_columns: tuple[str, ...] = ()  # CSV: the output table's columns, whose error messages suggest `on_error`.
    recorded_columns: tuple[str, ...] = ()  # CSV: the columns whose types earlier loads have settled.
    used_fields: tuple[str, ...] | None = None  # JSON: the reader may omit all other fields.
    joined_fields: tuple[str, ...] = ()  # Those of them that a joined table has, so no record needs to.
    used_paths: tuple[UsedPath, ...] | None = None  # JSON: all other values may be incomplete.
    path_types: dict[str, str] = {}  # JSON: the destination's types for partition columns.
    wants_long_lists: bool = False  # JSON: each list of records becomes a record batch, so it should be long.
    checked_columns: tuple[str, ...] | None = ()  # Delta, Iceberg: the columns that `checks=` reads (None: all).
    notations: tuple[tuple[str, str], ...] = ()  # CSV: the date format or the decimal mark of some columns.


def hints_of(format: object) -> PlannerHints:
    """Return the internal options of a built-in format."""
    return cast(PlannerHints, cast(Any, format)._hints)


def with_hints(format: Format, **hints: object) -> Format:
    """Return a copy of a format with some fields of its `PlannerHints` changed, if it has any. Raises SpecError."""
    if not isinstance(format, msgspec.Struct) or not hasattr(format, "_hints"):
        return format
    return replace(format, _hints=replace(hints_of(format), **hints))


def check_choice(keyword: str, value: object, choices: Sequence[object]) -> None:
    if value not in choices:
        *others, last = map(repr, choices)
        raise SpecError(f"{keyword}= must be {', '.join(others)} or {last}, not {value!r}")


def normalize_column_names(format: msgspec.Struct, *keywords: str) -> None:
    """Convert options that hold one column name, or several, to tuples. Raises SpecError."""
    for keyword in keywords:
        value = getattr(format, keyword)
        names = tuple(value) if isinstance(value, Iterable) and not isinstance(value, str) else (value,)
        if not all(isinstance(name, str) and name for name in names) or len(set(names)) < len(names):
            raise SpecError(f"{keyword}= must be a list of distinct column names, not {value!r:.200}")
        force_setattr(format, keyword, names)
