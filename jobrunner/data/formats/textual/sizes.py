"""Upper bounds on the row count and memory size of small text files, to decide whether a join can broadcast them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from jobrunner.data.formats.detection import open_text
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.scans import TableSize
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.urls import is_local
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

# The submitter does not measure larger inputs.
TEXT_BYTES_MAX = 16 << 20

_REMOTE_FILES_MAX = 16
_BLOCK_BYTES = 1 << 20

# The maximum number of UTF-8 bytes that one non-ASCII input byte can become.
_UTF8_GROWTH_MAX = 3


def text_table_size(
    files: Sequence[InputFile], schema: pa.Schema, *, encoding: str, rows_max: Callable[[bytes], int]
) -> TableSize | None:
    """Return upper bounds on the row count and on the memory for the columns of `schema`, or None for large files.

    `rows_max` bounds the number of rows that end in a block of text. Raises BadCompression or OSError.
    """
    sizes = [file.bytes for file in files]
    remote_files = [file for file in files if not is_local(file.url)]
    if UNSIZED in sizes or sum(sizes) > TEXT_BYTES_MAX or len(remote_files) > _REMOTE_FILES_MAX:
        return None

    rows = 0
    text_bytes = 0
    for file in files:
        if not file.bytes:
            continue

        # The last line may be unterminated.
        rows += 1
        with open_input(file) as stream:
            text = open_text(stream, file.url, encoding=encoding)
            block = text.head
            while block:
                rows += rows_max(block)
                text_bytes += _utf8_bytes_max(block)
                if text_bytes > TEXT_BYTES_MAX:
                    return None
                block = read_exactly(text.file, _BLOCK_BYTES)

    fixed_bytes = sum(_fixed_bytes(field.type, count=rows, text_bytes=text_bytes) for field in schema)
    if all(pa.types.is_primitive(field.type) for field in schema):
        return TableSize(rows, fixed_bytes)
    return TableSize(rows=rows, bytes=fixed_bytes + text_bytes)


def _utf8_bytes_max(block: bytes) -> int:
    if block.isascii():
        return len(block)
    non_ascii = len(block.translate(None, bytes(range(128))))
    return len(block) + (_UTF8_GROWTH_MAX - 1) * non_ascii


def _fixed_bytes(data_type: pa.DataType, *, count: int, text_bytes: int) -> int:
    """Return an upper bound on the memory for `count` values of a type, excluding string contents."""
    data_type = getattr(data_type, "storage_type", data_type)
    if pa.types.is_dictionary(data_type):
        return 8 * count + _fixed_bytes(data_type.value_type, count=count, text_bytes=text_bytes)

    # Enough for a number or an offset. One more byte is added below for the validity bit.
    width = 8
    if pa.types.is_fixed_size_binary(data_type) or pa.types.is_decimal(data_type):
        width = max(8, data_type.byte_width)
    items = count
    if pa.types.is_fixed_size_list(data_type):
        items = count * data_type.list_size
    elif not pa.types.is_struct(data_type):
        # An item of a list takes a character and a comma.
        items = text_bytes // 2
    children = [data_type.field(number).type for number in range(data_type.num_fields)]
    return (width + 1) * count + sum(_fixed_bytes(child, count=items, text_bytes=text_bytes) for child in children)
