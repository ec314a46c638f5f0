"""The options of `Csv`, which documents them, apart from the code that reads and writes files."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Literal, Self

import msgspec

from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.outputs import PartitionedFormat
from jobrunner.data.formats.textual.lines import LineFormat
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile

_TSV = re.compile(r"\.tsv(\.(gz|bgz|bz2|xz|zst|lz4|snappy|deflate|zip))?$", re.IGNORECASE)


class _CsvKeywords(PartitionedFormat, frozen=True, kw_only=True):
    """The keyword-only options of Csv."""

    names: Sequence[str] = ()
    null_values: Sequence[str] = ()
    infer_types: bool | None = None
    _scanned: tuple[tuple[str, str], ...] | None = None  # The names and type names that `with_columns` was given.
    _table_columns: tuple[str, ...] = ()  # Those to which the `on_error` of the job's table would apply.
    _path_column: str | None = None


class CsvOptions(_CsvKeywords, ColumnOptions, LineFormat, frozen=True):
    columns: Sequence[str] = ()
    delimiter: str = ""
    types: dict[str, Any] = msgspec.field(default_factory=dict)
    quote: str = '"'
    escape: str = ""
    multiline: bool = False
    encoding: str = ""
    header: bool | None = None
    ragged: Literal["fail", "fill"] = "fail"

    @property
    def has_header(self) -> bool:
        if self.header is None:
            return not self.names
        return self.header

    def __post_init__(self) -> None:
        super().__post_init__()
        for option, character in (
            ("delimiter", self.delimiter or ","),
            ("quote", self.quote or "'"),
            ("escape", self.escape or "\\"),
        ):
            is_character = isinstance(character, str) and len(character) == 1
            if not is_character or not character.isascii() or character in "\n\r":
                raise SpecError(f"Csv: found {option} {character!r}, allowed: one ASCII character other than a newline")
        special = [character for character in (self._delimiter, self.quote, self.escape) if character]
        if len(set(special)) < len(special):
            found = f"{self._delimiter!r}, {self.quote!r} and {self.escape!r}"
            raise SpecError(f"Csv: found {found}, allowed: different ones")
        self.check_column_options("names", "null_values")
        if not isinstance(self.infer_types, bool | None):
            raise SpecError(f"Csv: found infer_types {self.infer_types!r:.200}, allowed: True or False")
        if self.ragged not in ("fail", "fill"):
            raise SpecError(f"Csv: found ragged {self.ragged!r}, allowed: fail or fill")

    @property
    def _delimiter(self) -> str:
        return self.delimiter or ","

    def delimiter_of(self, file: InputFile) -> str:
        if not self.delimiter and _TSV.search(file.link or file.url):
            return "\t"
        return self._delimiter

    @property
    def may_quote_newlines(self) -> bool:
        return True

    @property
    def allows_splits(self) -> bool:
        return not self.multiline

    def with_columns(self, schema: pa.Schema) -> Self:
        scanned = tuple((field.name, value_texts.type_name(field.type)) for field in schema)
        return msgspec.structs.replace(self, _scanned=scanned)

    def count_line_ends(self, data: bytes, before: bytes) -> int:
        """In CSV, a lone \\r also terminates a line, and \\r\\n counts once."""
        count = data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")
        if before + data[:1] == b"\r\n":
            count -= 1
        return count
