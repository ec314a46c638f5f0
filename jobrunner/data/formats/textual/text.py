r"""Plain text: one record per line on input, and one UTF-8 line `key<TAB>value` per pair on output.

    str      unchanged, except \t \n \r \\ for tab, newline, CR and backslash
    None     empty
    float    repr(value)
    bytes    ASCII, with \xNN for other bytes
    Decimal  as a number
    numpy    as the equivalent Python value; an array as a list
    others   JSON, with dates as ISO 8601 strings

Input bytes that were not valid UTF-8 are written back unchanged. Other lone surrogates, which UTF-8 cannot encode,
become \udNNN.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from fractions import Fraction
from itertools import chain, islice
from typing import Any, BinaryIO, cast

import msgspec

from jobrunner.data.formats.detection import detect_content
from jobrunner.data.formats.lazy_imports import (
    arrow,
    column_texts,
    inference,
    np,
    object_reuse,
    pa,
    pa_csv,
    pc,
    value_types,
)
from jobrunner.data.formats.outputs import (
    CHUNK_PAIRS,
    BadOutput,
    ChunkedWriter,
    DataSink,
    FileStats,
    OutputFormat,
    PartSink,
    RecordWriter,
    StoredPart,
    as_pair,
    refuse_input_options,
)
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.blocks import LineFormat, LineSource
from jobrunner.data.formats.textual.delimited_text import DelimitedReader
from jobrunner.data.formats.textual.lines import BatchReader, LineReader, split_lines
from jobrunner.support.dates import Standard
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.column_types import ColumnType
from jobrunner.support.spec.plan_values import InputFile

_SPECIAL = re.compile(r"[\t\n\r\\]")
_ESCAPES = {"\t": "\\t", "\n": "\\n", "\r": "\\r", "\\": "\\\\"}
_ESCAPED = re.compile(r"\\([tnr\\])")
_UNESCAPED = {"t": "\t", "n": "\n", "r": "\r", "\\": "\\"}
_BYTE_TEXTS = [chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}" for byte in range(256)]
_BYTE_TEXTS[ord("\\")] = "\\\\"


class _WholeLine(str):
    __slots__ = ()


# If this is the value of all pairs, each key is written as a line, without escapes.
WHOLE_LINE = _WholeLine()


class RecordCount(int):
    """As the value of all pairs in the format "lines", it says how many records each key's line has packed."""


_WHOLE_LINE_TYPES = ["str"]  # The recorded types of a part that was written with WHOLE_LINE.


class Text(msgspec.Struct, LineFormat, OutputFormat, frozen=True):
    """Lines on input, and `key<TAB>value` on output.

    Args:
        encoding: The text encoding of the input. By default, the setting `input.encoding`.
        delimiter: For input, the text that ends a record, such as "\\n\\n" for paragraphs. By default, a line break.

    Raises:
        SpecError: If an option is invalid.
    """

    encoding: str = ""
    delimiter: str = ""

    extension = ".txt"
    is_text = True

    def __post_init__(self) -> None:
        if not isinstance(self.delimiter, str):
            raise SpecError(f"delimiter= must be a string, not {self.delimiter!r:.200}")

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return detect_content(head, file.url, encoding=self.encoding).is_splittable

    def open_source(self) -> LineSource:
        return _DelimitedSource(self) if self.delimiter else LineSource(self)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        if self.delimiter:
            return DelimitedReader(stream, byte_range, self, self.delimiter)
        if byte_range.context.batches:
            return BatchReader(stream, byte_range, self)
        return LineReader(stream, byte_range, self)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return TextWriter(stream)

    def check_output_options(self) -> None:
        refuse_input_options(self)

    def open_sink(self) -> DataSink:
        return TextSink(self)


class _DelimitedSource(LineSource):
    # The tasks that share a compressed file divide it at line breaks.
    allows_splits = False


class TextSink(PartSink):
    has_line_per_record = True

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        if part.types == _WHOLE_LINE_TYPES:
            return (line.decode("utf-8", "surrogateescape") for line in split_lines(part.blocks()))
        types = recorded_types(part) if part.types else ("str", "str")
        return _text_pairs(split_lines(part.blocks()), types)

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> Any:
        import pyarrow.dataset

        parse = pa_csv.ParseOptions(delimiter="\t", quote_char=False)
        return pyarrow.dataset.CsvFileFormat(parse, read_options=pa_csv.ReadOptions(column_names=["key", "value"]))


class Lines(msgspec.Struct, OutputFormat, frozen=True):
    """Output only: one line per pair, with the key and value concatenated verbatim."""

    extension = ".txt"
    is_text = True

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return LinesWriter(stream)

    def open_sink(self) -> DataSink:
        return _LinesSink(self)


class _LinesSink(TextSink):
    def read_back(self, part: StoredPart) -> Iterator[Any]:
        raise part.unreadable("its lines do not mark the end of the key; read lines()")


class HadoopText(msgspec.Struct, OutputFormat, frozen=True):
    """Output only: Hadoop's TextOutputFormat. Nothing is escaped, and the names of the parts have no extension.

    A line is `key<TAB>value`, or only one of them if the other is None. It is read back as a pair of strings.
    """

    extension = ""
    is_text = True

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return LinesWriter(stream, b"\t")

    def open_sink(self) -> DataSink:
        return _HadoopTextSink(self)


class _HadoopTextSink(TextSink):
    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return (line.decode("utf-8", "surrogateescape").partition("\t")[::2] for line in split_lines(part.blocks()))


class TypeRecordingWriter(ChunkedWriter):
    """A writer that records key and value types, because its format loses them."""

    def __init__(self, stream: BinaryIO, pair_types: value_types.PairTypes) -> None:
        super().__init__(stream)
        self._pair_types = pair_types

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source = map(as_pair, pairs)
        count = 0
        convert_pair = self._convert_pair
        copy = object_reuse.copy_container
        while chunk := [(convert_pair(key, value), key, copy(value)) for key, value in islice(source, CHUNK_PAIRS)]:
            converted_pairs, keys, values = zip(*chunk, strict=True)
            self._write_chunk(list(converted_pairs))
            self._pair_types.add(keys, values)
            count += len(chunk)
        return count

    def close(self) -> FileStats:
        return FileStats(types=self._pair_types.encoded())


def write_lines(stream: BinaryIO, lines: pa.Array) -> None:
    """Write the concatenated values of a string column without nulls. Undecodable input bytes are restored."""
    _, offset_buffer, data_buffer = lines.buffers()
    offsets = np.frombuffer(offset_buffer, np.int32)[lines.offset :]
    data = data_buffer[int(offsets[0]) : int(offsets[len(lines)])].to_pybytes()
    if b"\xed" in data:  # The first byte of an encoded surrogate.
        data = encode_text(data.decode("utf-8", "surrogatepass"))
    stream.write(data)


def recorded_types(part: StoredPart) -> list[Any]:
    """Return the types that were recorded for a part. Raises SpecError if they are missing or ambiguous."""
    if not part.types:
        raise part.unreadable("its manifest records no types; read it with arrow()")
    if value_types.MIXED in part.types:
        column = "values"
        if part.types[0] == value_types.MIXED:
            column = "keys"
        raise part.unreadable(
            f"its {column} are of several types, which are ambiguous as text; read lines() or arrow(), or write Parquet"
        )
    return part.types


class TextWriter(TypeRecordingWriter):
    def __init__(self, stream: BinaryIO) -> None:
        super().__init__(stream, value_types.PairTypes())
        self._has_whole_lines = False

    def close(self) -> FileStats:
        if self._has_whole_lines:
            return FileStats(types=json.dumps(_WHOLE_LINE_TYPES))
        return super().close()

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source = iter(pairs)
        count = 0
        for first in islice(source, 1):
            source = chain((first,), source)
            if type(first) is tuple and len(first) == 2 and first[1] is WHOLE_LINE:
                self._has_whole_lines = True
                return LinesWriter(self._file).write_pairs(source)
        while True:
            keys, values = _take_columns(source)
            if not keys.values:
                return count
            parts = ["", "\t", "", "\n"] * len(keys.values)
            parts[0::4] = keys.texts()
            parts[2::4] = values.texts()
            self._file.write(encode_text("".join(parts)))
            self._pair_types.add(keys.values, values.values)
            count += len(keys.values)

    def write_columns(self, keys: pa.Array, values: pa.Array) -> bool:
        if not pa.types.is_string(keys.type) or not pa.types.is_int64(values.type):
            # The caller then writes the columns as pairs.
            return False
        empty, tab, newline = (arrow.text_scalar(text) for text in ("", "\t", "\n"))
        ends = pc.binary_join_element_wise(values.cast(pa.string()), empty, newline)
        lines = pc.binary_join_element_wise(keys, ends, tab)
        size = lines.view(pa.binary()).total_values_length
        data = lines.buffers()[2].to_pybytes()[:size]
        has_extra_separators = data.count(b"\t") != len(keys) or data.count(b"\n") != len(keys)
        if has_extra_separators or b"\r" in data or b"\\" in data:
            # A key needs escaping.
            return False
        self._file.write(data)
        self._pair_types.add_types("str", "int", has_blank=data.startswith(b"\t") or b"\n\t" in data)
        return True


class LinesWriter(ChunkedWriter):
    """A writer of one line per pair: key, separator and value. If either is None, the separator is omitted too."""

    def __init__(self, stream: BinaryIO, separator: bytes = b"") -> None:
        super().__init__(stream)
        self._separator = separator

    def close(self) -> FileStats:
        # Record mixed types, so that no reader mistakes the lines for pairs.
        return FileStats(types=json.dumps([value_types.MIXED] * 2))

    def write_pairs(self, pairs: Iterable[Any]) -> int:
        source = iter(pairs)
        for first in islice(source, 1):
            source = chain((first,), source)
            if isinstance(as_pair(first)[1], RecordCount):
                return self._write_packed(source)
        return super().write_pairs(source)

    def _write_packed(self, pairs: Iterable[tuple[bytes, RecordCount]]) -> int:
        total = 0
        for line, count in pairs:
            self._write_chunk([line])
            total += count
        return total

    def _convert_pair(self, key: Any, value: Any) -> bytes:
        if value is WHOLE_LINE and type(key) is str:
            line = encode_text(key)
        elif key is None or value is None:
            line = as_bytes(key) + as_bytes(value)
        else:
            line = as_bytes(key) + self._separator + as_bytes(value)
        if b"\n" in line:
            if value is WHOLE_LINE:
                raise BadOutput(f"{key!r:.200} contains a newline, but must be one line: split it, or write JSON")
            pair = key, value
            raise BadOutput(f"{pair!r:.200} contains a newline, which this output format cannot escape")
        return line

    def _write_chunk(self, lines: list[bytes]) -> None:
        self._file.write(b"\n".join([*lines, b""]))

    def write_columns(self, keys: pa.Array, values: pa.Array) -> bool:
        columns = [as_binary(column) for column in (keys, values) if not pa.types.is_null(column.type)]
        if None in columns or not columns:
            return False
        empty = arrow.binary_scalar(b"", pa.large_binary())
        end = arrow.binary_scalar(b"\n", pa.large_binary())
        parts = [column.cast(pa.large_binary()) for column in columns if column is not None]
        if len(parts) == 2:
            parts.insert(1, arrow.binary_scalar(self._separator, pa.large_binary()))
        lines = pc.binary_join_element_wise(*parts, end, empty)
        size = int(pc.sum(pc.binary_length(lines)).as_py())
        data = memoryview(lines.buffers()[2])[:size]
        if np.count_nonzero(np.frombuffer(data, np.uint8) == ord("\n")) != len(keys):
            # A value contains a newline. The fallback to pairs reports which one.
            return False
        self._file.write(data)
        return True


def _text_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[tuple[Any, Any]]:
    parse_key, parse_value = (value_types.text_restorer(kind, unescape=unescaped) for kind in types)
    for line in lines:
        # surrogateescape round-trips input bytes that were not valid UTF-8.
        key, _, value = line.decode("utf-8", "surrogateescape").partition("\t")
        yield parse_key(key), parse_value(value)


class _TextColumn:
    """The keys or the values of a chunk. Scalars are appended to `values`, and formatted together later."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._texts: dict[int, str] = {}  # The text of the values that `capture` has formatted, by index in `values`.

    def capture(self, value: object) -> object:
        """Format a value before user code can modify it, and return a copy to append to `values`. Raises BadOutput."""
        self._texts[len(self.values)] = _FORMATTERS.get(type(value), format_text)(value)
        return object_reuse.copy_container(value)

    def is_last_value_large(self) -> bool:
        return object_reuse.is_large(self._texts.get(len(self.values) - 1, self.values[-1]))

    def texts(self) -> list[str]:
        """Return all values as text. Raises BadOutput."""
        values = self.values
        texts = self._texts
        if texts:
            return [texts[row] if row in texts else format_text(value) for row, value in enumerate(values)]
        kind, *other_classes = set(map(type, values))
        if other_classes:
            return list(map(format_text, values))
        if kind is str and not any(map("".join(values).__contains__, _ESCAPES)):
            return values
        try:
            return list(map(_FORMATTERS.get(kind, format_text), values))
        except ValueError:  # An integer with too many digits for `repr`.
            return list(map(format_text, values))


def _take_columns(source: Iterator[Any]) -> tuple[_TextColumn, _TextColumn]:
    """Consume a chunk of pairs, or fewer if they are large. Raises BadOutput."""
    keys = _TextColumn()
    values = _TextColumn()
    immutable_types = object_reuse.IMMUTABLE
    key_list = keys.values
    value_list = values.values
    step = object_reuse.SIZE_CHECK_PAIRS
    for end in range(step, CHUNK_PAIRS, step):
        for pair in islice(source, step):
            if type(pair) is tuple and len(pair) == 2:
                key, value = pair
            else:
                key, value = as_pair(pair)
            key_list.append(key if type(key) in immutable_types else keys.capture(key))
            value_list.append(value if type(value) in immutable_types else values.capture(value))
        if len(key_list) < end or keys.is_last_value_large() or values.is_last_value_large():
            break
    return keys, values


def as_bytes(value: object) -> bytes:
    """Return a key or value as bytes, without escaping strings."""
    if isinstance(value, bytes):
        return value
    if value is None:
        return b""
    if isinstance(value, str):
        return encode_text(value)
    return encode_text(format_text(value))


def as_binary(column: pa.Array) -> pa.Array | None:
    if pa.types.is_string(column.type) or pa.types.is_binary(column.type):
        return column.cast(pa.binary())
    return None


def encode_text(text: str) -> bytes:
    """Encode as UTF-8. Surrogates from `surrogateescape` become their bytes, and other lone surrogates \\udNNN."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        if len(text) == 1:
            return text.encode("ascii", "backslashreplace")
        return b"".join(map(encode_text, text))


def format_text(value: object) -> str:
    """Return a key or value as text. Raises BadOutput."""
    if isinstance(value, str):
        if _SPECIAL.search(value):
            return _SPECIAL.sub(lambda match: _ESCAPES[match[0]], value)
        return str.__str__(value)

    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        try:
            return int.__repr__(value)
        except ValueError:
            # Python limits that conversion to a few thousand digits.
            return str(Decimal(value))
    if isinstance(value, float):
        return float.__repr__(value)
    if isinstance(value, bytes):
        return "".join([_BYTE_TEXTS[byte] for byte in value])

    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    if isinstance(value, arrow.NUMPY):
        return format_text(without_numpy(value))
    if isinstance(value, Fraction):
        return str(value)
    return _format_json(value)


def without_numpy(value: Any) -> Any:
    """Convert a numpy scalar or array to a Python value; return other values unchanged. Raises BadOutput."""
    try:
        if isinstance(value, arrow.NUMPY):
            return arrow.from_numpy(column_texts.numpy_with_short_floats(value))
        return value
    except arrow.NoPythonValue as error:
        shown = f"{value!r:.200}"
        raise BadOutput(f"{shown} cannot be written as text: {error}", value=shown) from error


def unescaped(text: str) -> str:
    r"""Undo the escapes \t \n \r \\ of text output."""
    if "\\" in text:
        return _ESCAPED.sub(lambda match: _UNESCAPED[match[1]], text)
    return text


def _format_json(value: object) -> str:
    try:
        return _encode_json(value)
    except (TypeError, ValueError, RecursionError) as error:
        shown = f"{value!r:.200}"
        raise BadOutput(
            f"{shown} of type {type(value).__name__} cannot be written as text: {error}", value=shown
        ) from error


def json_default(value: Any) -> Any:
    if isinstance(value, Decimal | Fraction):
        return str(value)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, bytes):
        return "".join([_BYTE_TEXTS[byte] for byte in value])
    if hasattr(value, "tolist") or hasattr(value, "item"):
        # An array or scalar from numpy or a similar library.
        return inference.plain_value(column_texts.numpy_with_short_floats(value))
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def json_encoder(*, allow_nan: bool) -> Callable[[Any], str]:
    """Return a faster `json.dumps` that reuses one C encoder instead of creating one for each call.

    The C encoder's API is undocumented, so any error falls back to `json.dumps`.
    """
    ancestors: dict[int, object] = {}  # For the detection of cycles.
    encode: Any = None
    with suppress(AttributeError, TypeError):
        make_encoder = cast(Any, json.encoder).c_make_encoder
        quote = json.encoder.encode_basestring
        # After `quote`: indent, the key and item separators, sort_keys and skipkeys.
        encode = make_encoder(ancestors, json_default, quote, None, ": ", ", ", False, False, allow_nan)

    def dumps(value: Any) -> str:
        try:
            return "".join(encode(value, 0))
        except Exception:
            ancestors.clear()
        return json.dumps(value, ensure_ascii=False, default=json_default, allow_nan=allow_nan)

    return dumps


_encode_json = json_encoder(allow_nan=True)

# What `format_text` would select for these exact types.
_FORMATTERS: dict[type, Callable[[Any], str]] = {
    int: repr,
    float: repr,
    tuple: _format_json,
    list: _format_json,
    dict: _format_json,
    Standard.date: _format_json,
    Standard.datetime: _format_json,
}
