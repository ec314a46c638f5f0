r"""How a CSV file writes its rows. Python's `csv` defines the syntax: a row ends at an unquoted \n, \r\n or \r."""

import csv
import io
import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, cast

import msgspec

from jobrunner.data.formats.csv.escapes import DatabaseTextReader, with_doubled_quotes

if TYPE_CHECKING:
    import _csv


class Dialect(msgspec.Struct, frozen=True, kw_only=True):
    delimiter: str = ","
    quote: str = '"'
    escape: str = ""
    skips_spaces: bool = False  # The spaces after a delimiter are no part of the field.
    is_padded: bool = False  # Neither are the spaces before it, as in columns that are aligned.
    empty_is_null: bool = False  # An unquoted empty field is None. A quoted one never is.
    fills_ragged: bool = False  # Missing last fields are None, and blank extra ones are dropped.
    allows_line_breaks: bool = True  # A row may span lines.

    @property
    def is_database_text(self) -> bool:
        """True for the text format of PostgreSQL, MariaDB and ClickHouse, which has escapes instead of quotes."""
        return bool(self.escape) and not self.quote

    @property
    def spaces(self) -> bytes:
        """The bytes of a blank line."""
        return " \t\r\n".replace(self.delimiter, "").encode()

    def has_quotes(self, data: bytes) -> bool:
        return bool(self.quote) and self.quote.encode() in data

    def has_escapes(self, data: bytes) -> bool:
        """Return whether `escape` changes how a block is parsed."""
        return bool(self.escape) and (self.escape.encode() in data or (self.is_database_text and b"\r" in data))

    def lines(self, data: bytes) -> list[bytes]:
        """Return the lines of a block, with their terminators."""
        return io.BytesIO(data).readlines() if self.is_database_text else data.splitlines(keepends=True)

    def text_lines(self, text: str) -> Iterator[str]:
        return io.StringIO(text, newline="\n" if self.is_database_text else "")

    def reader(self, lines: Iterable[str], *, strict: bool = True) -> _csv.Reader:
        """Return an iterator of the rows in these lines. It raises csv.Error."""
        delimiter, quote, escape = self.delimiter, self.quote, self.escape
        if self.is_database_text:
            return cast("_csv.Reader", DatabaseTextReader(lines, delimiter=delimiter, escape=escape, strict=strict))
        if escape:
            lines = with_doubled_quotes(lines, delimiter=delimiter, quote=quote, escape=escape, strict=strict)
        # input.line_bytes_max limits the size of a row.
        csv.field_size_limit(sys.maxsize)
        quoting = csv.QUOTE_NOTNULL if self.empty_is_null else csv.QUOTE_MINIMAL
        options: dict[str, Any] = {"quotechar": quote or None, "quoting": quoting if quote else csv.QUOTE_NONE}
        return csv.reader(lines, delimiter=delimiter, skipinitialspace=self.skips_spaces, strict=strict, **options)
