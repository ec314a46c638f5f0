"""The fields of `Csv` and their validation, in a module that the readers can import. `Csv` documents them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time
from functools import partial
from typing import Any, Literal, Self, cast

import msgspec
from msgspec.structs import force_setattr, replace

from jobrunner.data.formats.column_options import (
    ColumnOptions,
    ColumnOptionSource,
    distinct_strings,
    with_stored_columns,
)
from jobrunner.data.formats.csv.columns import is_text
from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.csv.spellings import DEFAULT_NULLS, OTHER_COLUMNS
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, overrides
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.options import check_choice, with_hints
from jobrunner.data.formats.outputs import PartitionedFormat
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.scans import TableSize
from jobrunner.data.formats.textual.blocks import LineFormat, LineSource
from jobrunner.data.formats.textual.csv_sample import sample_spans_lines
from jobrunner.data.formats.textual.sizes import text_table_size
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.spec.plan_values import InputFile

_SPELLING_OPTIONS = ("null_values", "decimal", "date_format")

_TSV = re.compile(r"\.tsv(\.(gz|bgz|bz2|xz|zst|lz4|snappy|deflate|zip))?$", re.IGNORECASE)


def _has_whole_date(format: str) -> bool:
    day = date(2031, 12, 25)
    with suppress(ValueError, re.error):
        return datetime.strptime(datetime.combine(day, time(), UTC).strftime(format), format).date() == day
    return False


def _checked(keyword: str, value: Any) -> object:
    """Return a column's value of one of the _SPELLING_OPTIONS, as a plan stores it. Raises SpecError."""
    if keyword == "null_values":
        return distinct_strings(keyword, value)
    if keyword == "decimal":
        check_choice("decimal", value or ".", (".", ","))
    elif value and not (isinstance(value, str) and _has_whole_date(value)):
        raise SpecError(f"date_format= needs a day, a month and a year, as in '%d/%m/%Y', not {value!r}")
    return value


class _CsvKeywords(PartitionedFormat, frozen=True, kw_only=True):
    names: Sequence[str] = ()
    null_values: Sequence[str] | Mapping[str, Sequence[str]] = ()
    infer_types: bool | None = None
    skip_rows: int = 0
    date_format: str | Mapping[str, str] = ""
    decimal: str | Mapping[str, str] = ""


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

    def __post_init__(self) -> None:
        super().__post_init__()
        characters = {"delimiter": self.delimiter or ",", "quote": self.quote or "'", "escape": self.escape or "\\"}
        for option, character in characters.items():
            is_character = isinstance(character, str) and len(character) == 1
            if not is_character or not character.isascii() or character in "\n\r":
                raise SpecError(f"{option}= must be one ASCII character other than a newline, not {character!r}")
        special = [character for character in (self.delimiter or ",", self.quote, self.escape) if character]
        if len(set(special)) < len(special):
            raise SpecError(f"delimiter=, quote= and escape= must be different characters, not {special}")
        self._check_column_options("names")
        if type(self.skip_rows) is not int or self.skip_rows < 0:
            raise SpecError(f"skip_rows= must be a number of lines, not {self.skip_rows!r:.200}")

        # In pandas, header=0 means that there is a header.
        for option in ("header", "multiline", "infer_types"):
            if not isinstance(getattr(self, option), bool | None):
                raise SpecError(f"{option}= must be True or False, not {getattr(self, option)!r:.200}")
        check_choice("ragged", self.ragged, ("fail", "fill"))
        for keyword in _SPELLING_OPTIONS:
            option = getattr(self, keyword)
            if isinstance(option, Mapping):
                force_setattr(self, keyword, {name: _checked(keyword, value) for name, value in option.items()})
            else:
                force_setattr(self, keyword, _checked(keyword, option))

    def with_columns(self, schema: pa.Schema) -> Self:
        typed_columns = tuple((field.name, value_texts.type_name(field.type)) for field in schema)
        return with_hints(self, typed_columns=typed_columns)

    def open_source(self) -> CsvSource:
        return CsvSource(self) if overrides(self, "read") else BuiltInCsvSource(self)


class CsvSource(ColumnOptionSource, LineSource):
    format: CsvOptions

    @property
    def has_header(self) -> bool:
        if self.format.header is None:
            return not self.format.names
        return self.format.header

    @property
    def dialect(self) -> Dialect:
        """The dialect as far as the options state it."""
        return Dialect(delimiter=self.format.delimiter or ",", quote=self.format.quote, escape=self.format.escape)

    def spellings(self) -> dict[str, dict[str, Any]]:
        """Return the options of `Spelling`, each as a dict by column."""
        stated = {keyword: getattr(self.format, keyword) or {} for keyword in _SPELLING_OPTIONS}
        options = {
            keyword: each if isinstance(each, dict) else {OTHER_COLUMNS: each} for keyword, each in stated.items()
        }
        # The parser of a database's text recognizes \N itself. Once decoded, the text \\N would look the same.
        parsed = f"{self.format.escape}N" if self.dialect.is_database_text else None
        nulls = {name: [text for text in texts if text != parsed] for name, texts in options["null_values"].items()}
        return options | {"null_values": nulls}

    def delimiter_of(self, file: InputFile) -> str:
        if not self.format.delimiter and _TSV.search(file.link or file.url):
            return "\t"
        return self.format.delimiter or ","

    @property
    def may_quote_newlines(self) -> bool:
        return True

    def quotes_newlines(self, files: Sequence[InputFile]) -> bool:
        return bool(self.format.quote or self.format.escape) and sample_spans_lines(files, self.dialect)

    @property
    def allows_splits(self) -> bool:
        return not self.format.multiline

    def count_line_ends(self, data: bytes, before: bytes) -> int:
        """Count line ends in `data`, which follows the byte `before`. A lone \\r counts, and \\r\\n counts once."""
        if (b"\r" not in data and before != b"\r") or self.dialect.is_database_text:
            return super().count_line_ends(data, before)
        count = data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")
        if before + data[:1] == b"\r\n":
            count -= 1
        return count

    def table_size(self, files: Sequence[InputFile], schema: pa.Schema, context: ReadContext) -> TableSize | None:
        line_ends = partial(self.count_line_ends, before=b"")
        return text_table_size(files, schema, encoding=self.format.encoding or context.encoding, rows_max=line_ends)

    @property
    def infers_types(self) -> bool:
        return super().infers_types and self.format.infer_types is not False

    def stored_columns_format(self, file: InputFile, names: set[str], context: ReadContext) -> FileInputFormat | None:
        as_text = with_hints(replace(self.format, infer_types=False, types={}, columns=()), path_column=None)
        # This file may lack a column that these options name.
        stored = with_stored_columns(replace(as_text, null_values=(), decimal="", date_format=""), file, names, context)
        return stored and replace(cast(Any, stored), null_values=self.format.null_values)


class BuiltInCsvSource(CsvSource):
    """CSV with the built-in reader, which can parse its text as any type."""

    def has_rows(self, files: Sequence[InputFile], context: ReadContext) -> bool:
        """Return False if the files have only headers, and so cannot tell the types of their columns."""
        as_text = replace(self.format, infer_types=False, types={})
        strict = replace(context, skip_record=None)
        readers = (open_range(as_text, ByteRange(file, 0, abs(file.bytes), strict)) for file in files if file.bytes)
        try:
            return any(any(reader) for reader in readers)
        except JobrunnerError:
            # A malformed row counts. The job reports the error when it reads the file.
            return True

    def with_settled_types(self, types: Mapping[str, pa.DataType], unparsed: Iterable[str]) -> FileInputFormat:
        """Return a format that parses text as if these types, which it has inferred, were declared.

        Those columns keep the default spellings of None, and the `unparsed` ones get them, since a writer types them.
        """
        null_values = self.spellings()["null_values"]
        names = {*unparsed, *(name for name in types if not is_text(types[name]))}.difference(self.format.types)
        format = replace(self.format, types={**self.format.types, **types})
        if not names or OTHER_COLUMNS in null_values:
            return format
        return replace(format, null_values=dict.fromkeys(sorted(names), DEFAULT_NULLS) | null_values)

    def for_dataset(self) -> InputFormat:
        """Require type inference, so that files that cannot be sampled are not silently read as strings."""
        if self.format.infer_types is None:
            return replace(self.format, infer_types=True)
        return self.format
