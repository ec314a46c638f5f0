"""The options of `Csv`, which documents them, apart from the code that reads and writes files."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, Self

import msgspec

from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.outputs import PartitionedFormat
from jobrunner.data.formats.textual.lines import LineFormat
from jobrunner.support.error_text import AMBIGUOUS_FLOAT
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile

_TSV = re.compile(r"\.tsv(\.(gz|bgz|bz2|xz|zst|lz4|snappy|deflate|zip))?$", re.IGNORECASE)


class _CsvKeywords(PartitionedFormat, frozen=True, kw_only=True):
    """The keyword-only options of Csv."""

    names: Sequence[str] = ()
    null_values: Sequence[str] = ()
    infer_types: bool | None = None
    _scanned: tuple[tuple[str, str], ...] | None = None  # The names and type names that `with_columns` was given.
    _preferred: tuple[tuple[str, str], ...] = ()  # Those that `preferring` was given.


class CsvOptions(_CsvKeywords, LineFormat, frozen=True):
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
        for option in ("columns", "names", "null_values"):
            texts = getattr(self, option)
            is_list = isinstance(texts, list | tuple) and all(isinstance(text, str) for text in texts)
            if not is_list or len(set(texts)) < len(texts):
                raise SpecError(f"Csv: found {option} {texts!r:.200}, allowed: a list of different strings")
            msgspec.structs.force_setattr(self, option, tuple(texts))
        if not isinstance(self.infer_types, bool | None):
            raise SpecError(f"Csv: found infer_types {self.infer_types!r:.200}, allowed: True or False")
        if self.ragged not in ("fail", "fill"):
            raise SpecError(f"Csv: found ragged {self.ragged!r}, allowed: fail or fill")
        if not isinstance(self.types, Mapping):
            raise SpecError(f"Csv: found types {self.types!r:.200}, allowed: a dict such as {{'id': 'string'}}")
        type_names = {name: _type_name(name, kind) for name, kind in self.types.items()}
        msgspec.structs.force_setattr(self, "types", type_names)

    @property
    def _delimiter(self) -> str:
        return self.delimiter or ","

    def delimiter_of(self, file: InputFile) -> str:
        if not self.delimiter and _TSV.search(file.link or file.url):
            return "\t"
        return self._delimiter

    @property
    def allows_splits(self) -> bool:
        return not self.multiline

    def with_columns(self, schema: pa.Schema) -> Self:
        scanned = tuple((field.name, value_texts.type_name(field.type)) for field in schema)
        return msgspec.structs.replace(self, _scanned=scanned, _preferred=())

    def preferring(self, fields: Sequence[pa.Field]) -> Self:
        """Return a format that infers these types for the columns whose samples fit them."""
        preferred = tuple((field.name, value_texts.type_name(field.type)) for field in fields)
        return msgspec.structs.replace(self, _preferred=preferred)

    def count_line_ends(self, data: bytes, before: bytes) -> int:
        """In CSV, a lone \\r also terminates a line, and \\r\\n counts once."""
        count = data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")
        if before + data[:1] == b"\r\n":
            count -= 1
        return count


def _type_name(column: str, kind: object) -> str:
    """Return the form in which a plan stores a type of `Csv.types`. Raises SpecError."""
    if isinstance(kind, str):
        if kind.lower() == "float":
            raise SpecError(f"Csv: column {column!r}: {AMBIGUOUS_FLOAT}")
        with suppress(ValueError):
            if kind not in ("int64", "float64", "string"):  # The submitter of a Job needs no pyarrow for these.
                value_texts.named_type(kind)
            return kind
    elif isinstance(kind, pa.DataType):
        return value_texts.type_name(kind)
    allowed = "a pyarrow type, or an alias such as 'string', 'int64', 'float64', 'date32' or 'decimal(10, 2)'"
    raise SpecError(f"Csv: found type {kind!r:.100} of column {column!r}, allowed: {allowed}")
