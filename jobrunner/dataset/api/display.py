"""Formatting a table as text for a terminal, for `show()`.

id     name    price
int64  string  decimal128(10, 2)
-----  ------  -----------------
    1  tea                  2.50
"""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal

import pyarrow as pa
from rich.cells import cell_len, set_cell_size

from jobrunner.data.columns.arrow import NoPythonValue, python_values
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError

_GAP = "  "
_VALUE_WIDTH_MAX = 40

# The columns and lines to assume if the output is not a terminal.
_DEFAULT_SIZE = (120, 24)

_ELLIPSIS = "..."


def format_table(table: pa.Table, *, width: int = 0) -> str:
    """Return the names, the types and all rows of a table, without a final line break.

    No line is wider than `width`, by default that of the terminal: long values are cut, and columns that do not fit
    continue in another block below. Unprintable characters are escaped.
    """
    if not table.num_columns:
        return f"(no columns; rows: {len(table)})"
    width = width or shutil.get_terminal_size(_DEFAULT_SIZE).columns
    value_width = max(_VALUE_WIDTH_MAX, (width + len(_GAP)) // table.num_columns - len(_GAP))
    columns = []
    for field, column in zip(table.schema, table.columns, strict=True):
        columns.append(_column_lines(field, column, width=width, value_width=min(width, value_width)))
    blocks = []
    for block in _split_into_blocks(columns, width):
        blocks.append("\n".join(_GAP.join(cells).rstrip() for cells in zip(*block, strict=True)))
    return "\n\n".join(blocks)


def shown_column(values: Sequence[object]) -> pa.Array:
    """Convert any Python values to a column for `format_table`."""
    try:
        return column_of(values)
    except ColumnTypeError:
        # The values have several types.
        return column_of(list(map(repr, values)))


def _column_lines(field: pa.Field, column: pa.ChunkedArray, *, width: int, value_width: int) -> list[str]:
    """Return the heading and the cells of one column as lines, padded to the same width."""
    heading = [_fit_to_width(field.name, width), _fit_to_width(str(field.type), width)]
    cells = [_fit_to_width(text, value_width) for text in _format_values(column)]
    column_width = max(map(cell_len, [*heading, *cells]))
    data_type = field.type
    if pa.types.is_integer(data_type) or pa.types.is_floating(data_type) or pa.types.is_decimal(data_type):
        cells = [text.rjust(column_width) for text in cells]
    return [set_cell_size(text, column_width) for text in (*heading, "-" * column_width, *cells)]


def _split_into_blocks(columns: Sequence[list[str]], width: int) -> Iterator[list[list[str]]]:
    block: list[list[str]] = []
    used_width = 0
    for lines in columns:
        column_width = cell_len(lines[0])
        if block and used_width + column_width > width:
            yield block
            block = []
            used_width = 0
        block.append(lines)
        used_width += column_width + len(_GAP)
    yield block


def _format_values(column: pa.ChunkedArray) -> list[str]:
    with suppress(NoPythonValue):
        return list(map(_format_value, python_values(column)))
    return [_format_cell(column.slice(row, 1)) for row in range(len(column))]


def _format_cell(cell: pa.ChunkedArray) -> str:
    """Format one cell. Arrow formats values that Python cannot represent, such as a time with nanoseconds."""
    with suppress(NoPythonValue):
        return _format_value(python_values(cell)[0])
    with suppress(pa.ArrowException):
        return str(cell.cast(pa.string())[0].as_py())
    printed = " ".join(cell.combine_chunks().to_string().split())
    return printed.removeprefix("[ ").removesuffix(" ]")


def _format_value(value: object) -> str:
    if isinstance(value, Decimal):
        return f"{value:f}"
    return str(value)


def _fit_to_width(text: str, width: int) -> str:
    # Truncate before escaping, because a value may be many megabytes long.
    prefix = text[: 2 * width + 1]
    escaped = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in prefix)
    if prefix == text and cell_len(escaped) <= width:
        return escaped
    return set_cell_size(escaped, width - len(_ELLIPSIS)) + _ELLIPSIS
