"""The options that CSV, JSON and Parquet sources share: `columns`, `types`, and a column with the path of each file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, ClassVar, cast

from msgspec.structs import force_setattr, replace

from jobrunner.data.formats.inputs import FileInputFormat, FileSource
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.options import PlannerHints, hints_of
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.storage.partition_columns import file_column_types, file_columns
from jobrunner.data.storage.urls import is_local, local_path
from jobrunner.support.error_text import AMBIGUOUS_FLOAT
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile


class ColumnOptions(FileInputFormat):
    """Base class of the formats that have these options. A subclass must be a msgspec.Struct with the fields below."""

    __slots__ = ()
    columns: Sequence[str]
    types: dict[str, Any]  # `_check_column_options` replaces each type with its name.
    _hints: ClassVar[PlannerHints]  # Internal options. `path_column` is the value of `include_file_paths=`.

    def _check_column_options(self, *other_list_options: str) -> None:
        """Validate the options and normalize them for storage in a plan. Raises SpecError."""
        for option in ("columns", *other_list_options):
            force_setattr(cast(Any, self), option, distinct_strings(option, getattr(self, option)))
        if not isinstance(self.types, Mapping):
            raise SpecError(f"types= must be a dict such as {{'id': 'string'}}, not {self.types!r:.200}")
        type_names = {name: _type_name(name, kind) for name, kind in self.types.items()}
        force_setattr(cast(Any, self), "types", type_names)
        if not isinstance(self._hints.path_column, str | None) or self._hints.path_column in ("", *self.types):
            raise self.open_source().path_column_error()

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        types = {name: self.types.get(name, kind) for name, kind in file_column_types(file).items()}
        return {name: kind for name, kind in types.items() if not self.columns or name in self.columns}

    def open_source(self) -> ColumnOptionSource:
        return ColumnOptionSource(self)


class ColumnOptionSource(FileSource):
    format: ColumnOptions

    def path_column_error(self) -> SpecError:
        path_column = hints_of(self.format).path_column
        return SpecError(f"include_file_paths= must be the name of a new column, not {path_column!r:.200}")

    def path_texts(self, file: InputFile) -> dict[str, str | None]:
        # The partition values in the file's path, as text.
        texts = file_columns(file)
        path_column = hints_of(self.format).path_column
        if path_column is None:
            return texts
        if path_column in texts:
            raise self.path_column_error()
        path = local_path(file.url) if is_local(file.url) else file.url
        return texts | {path_column: path}

    def declared_types(self) -> dict[str, pa.DataType]:
        return {name: value_texts.named_type(type_name) for name, type_name in self.format.types.items()}


def distinct_strings(option: str, texts: Any) -> tuple[str, ...]:
    """Return the value of an option as a plan stores it. Raises SpecError."""
    is_list = isinstance(texts, list | tuple) and all(isinstance(text, str) for text in texts)
    if not is_list or len(set(texts)) < len(texts):
        raise SpecError(f"{option}= must be a list of distinct strings, not {texts!r:.200}")
    return tuple(texts)


def with_stored_columns(
    format: FileInputFormat, file: InputFile, names: set[str], context: ReadContext
) -> FileInputFormat | None:
    """Implement `stored_columns_format` for a format that has the option `columns`, and a schema in each file."""
    stored = format.table_schema([file], context)
    if stored is None:
        return format
    columns = sorted(names.intersection(stored.names))
    return replace(cast(Any, format), columns=columns) if columns else None


def _type_name(column: str, kind: object) -> str:
    """Return the name under which a plan stores a value of the option `types`. Raises SpecError."""
    if isinstance(kind, str):
        if kind.lower() == "float":
            raise SpecError(f"types= for column {column!r}: {AMBIGUOUS_FLOAT}")
        with suppress(ValueError):
            # Accept these common names without importing pyarrow.
            if kind not in ("int64", "float64", "string"):
                value_texts.named_type(kind)
            return kind
    elif isinstance(kind, pa.DataType):
        return value_texts.type_name(kind)
    expected = "a pyarrow type or an alias such as 'string', 'int64', 'float64', 'date32' or 'decimal(10, 2)'"
    raise SpecError(f"the type of column {column!r} must be {expected}, not {kind!r:.100}")
