r"""The two kinds of delimited text that have an escape character.

    with quotes       1,"say \"hi\"",C:\new       as from Spark: the character escapes only inside quotes
    without quotes    1,call\nback,\N,C:\\new     the text format of PostgreSQL, MariaDB and ClickHouse

The `csv` module reads neither, because it drops an escape before any character. Here, an escape that these programs do
not write raises `csv.Error`, since programs disagree on its meaning. Without `strict`, it is kept as text.
"""

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

_CONTROL_CHARACTERS = {"0": "\0", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}


def _decoder(escape: str, meanings: Mapping[str, str], *, strict: bool) -> Callable[[str], str]:
    """Return a function that replaces each escaped character of a text with its meaning."""

    def meaning_of(match: re.Match[str]) -> str:
        if strict and match[1] not in meanings:
            raise csv.Error(f"unknown escape sequence {match[0]}; if {escape} is an ordinary character, omit escape=")
        return meanings.get(match[1], match[0])

    return partial(re.compile(f"{re.escape(escape)}(.)", re.DOTALL).sub, meaning_of)


def with_doubled_quotes(
    lines: Iterable[str], *, delimiter: str, quote: str, escape: str, strict: bool
) -> Iterator[str]:
    """Rewrite each line as standard CSV, in which a quote is escaped by another one."""
    meanings = {character: character for character in f"{escape}{delimiter}\r\n"} | {quote: 2 * quote}
    decode = _decoder(escape, meanings, strict=strict)
    d, q, e = map(re.escape, (delimiter, quote, escape))
    quoted_field = re.compile(f"({q}(?<![^{d}]{q})(?:[^{q}{e}]++|{e}.|{q}{q})*+)({q}?)", re.DOTALL)

    opening = ""  # A quote, if the line starts inside a quoted field.
    for line in lines:
        # Other text, a quoted field, and its closing quote or "", in turn.
        parts = quoted_field.split(opening + line)
        if escape in line:
            parts[1::3] = map(decode, parts[1::3])
        yield "".join(parts).removeprefix(opening)
        opening = quote if len(parts) > 1 and not parts[-2] else ""


class DatabaseTextReader:
    r"""Like `csv.reader`, for the text format of databases. Only \n may end the `lines`. The field \N is None."""

    def __init__(self, lines: Iterable[str], *, delimiter: str, escape: str, strict: bool) -> None:
        self.line_num = 0
        self._lines = iter(lines)
        self._delimiter = delimiter
        self._escape = escape
        self._strict = strict

        meanings = _CONTROL_CHARACTERS | {character: character for character in f"{escape}{delimiter}\r\n\t'\""}
        self._decode = _decoder(escape, meanings, strict=strict)
        d, e = map(re.escape, (delimiter, escape))
        self._field = re.compile(f"((?:[^{d}{e}]++|{e}.)*+){d}", re.DOTALL)

    def __iter__(self) -> "DatabaseTextReader":
        return self

    def __next__(self) -> list[str | None]:
        lines = [next(self._lines)]
        while self._ends_in_escape(lines[-1]):
            lines.append(next(self._lines, ""))
        if self._strict and not lines[-1]:
            raise csv.Error("unexpected end of data")
        self.line_num += len(lines)

        row = "".join(lines).removesuffix("\n")
        if not row:
            return []
        escape = self._escape
        null = f"{escape}N"
        fields = row.split(self._delimiter)
        if escape + self._delimiter in row:
            fields = self._field.findall(row + self._delimiter)
        return [field if escape not in field else None if field == null else self._decode(field) for field in fields]

    def _ends_in_escape(self, line: str) -> bool:
        text = line.removesuffix("\n")
        return text.endswith(self._escape) and (len(text) - len(text.rstrip(self._escape))) % 2 == 1
