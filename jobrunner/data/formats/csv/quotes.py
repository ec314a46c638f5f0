"""What the quotes of a block show about its rows. Counting them with NumPy is much faster than parsing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from jobrunner.data.formats.csv.dialect import Dialect
from jobrunner.data.formats.lazy_imports import np


def stray_quotes(block: bytes, dialect: Dialect) -> Sequence[int]:
    """Return the offsets of the quotes that neither delimit a field nor are doubled, or of an unpaired last one."""
    if not dialect.has_quotes(block):
        return ()
    codes = np.frombuffer(b"\n" + block + b"\n", np.uint8)
    quotes = np.flatnonzero(codes == ord(dialect.quote))
    if len(quotes) % 2:
        return [int(quotes[-1]) - 1]
    opening = quotes[0::2]
    closing = quotes[1::2]
    # A quote beside a quote is a doubled one.
    may_adjoin = np.zeros(256, bool)
    may_adjoin[[ord("\n"), ord("\r"), ord(dialect.delimiter), ord(dialect.quote)]] = True
    strays = np.concatenate([opening[~may_adjoin[codes[opening - 1]]], closing[~may_adjoin[codes[closing + 1]]]])
    return cast(Sequence[int], strays - 1)


def may_span_lines(lines: bytes, dialect: Dialect) -> bool:
    r"""Return whether a line that ends with \n has an unpaired quote, or an escape before that in a database's text."""
    if escape := dialect.escape.encode():
        lines = lines.replace(2 * escape, b"")
        if dialect.is_database_text:
            return escape + b"\n" in lines
        lines = lines.replace(escape + dialect.quote.encode(), b"")
    if not dialect.has_quotes(lines):
        return False

    codes = np.frombuffer(lines, np.uint8)
    quotes = np.flatnonzero(codes == ord(dialect.quote))
    quotes_before_line_ends = np.searchsorted(quotes, np.flatnonzero(codes == ord("\n")))
    return bool((quotes_before_line_ends % 2).any())


def has_open_line(block: bytes, dialect: Dialect) -> bool:
    r"""Like `may_span_lines`, but also for a line that ends with \r, or with the block."""
    return may_span_lines((block if dialect.is_database_text else block.replace(b"\r", b"\n")) + b"\n", dialect)


def has_plain_lines(block: bytes, dialect: Dialect) -> bool:
    r"""Return whether only \n ends the lines of a block, and no quote is escaped."""
    has_lone_cr = b"\r" in block and block.count(b"\r") != block.count(b"\r\n")
    return not has_lone_cr and not dialect.has_escapes(block)


def plain_size(block: bytes, dialect: Dialect) -> int:
    """Return the size of a block's complete rows, if they are well-formed and quotes alone show their ends, or 0."""
    if dialect.has_escapes(block) or (not dialect.allows_line_breaks and has_open_line(block, dialect)):
        return 0
    quote = dialect.quote.encode()
    if not dialect.has_quotes(block) or block.count(quote) % 2 == 0:
        return 0 if len(stray_quotes(block, dialect)) else len(block)
    if len(stray_quotes(block + quote, dialect)) or not has_plain_lines(block, dialect):
        return 0

    # The block ends inside quotes. Go back line by line, until the quotes before the line are balanced.
    end = len(block)
    later_quotes = 0
    while later_quotes % 2 == 0:
        start = block.rfind(b"\n", 0, end - 1) + 1
        later_quotes += block.count(quote, start, end)
        end = start
    return end
