"""JSON Lines: Python values or lossless record batches on input, and one object per row or pair on output.

Each value is one line, so any byte range can be read independently. Blank lines are skipped. Invalid JSON raises
BadInput. `json_documents.py` turns an array or indented objects into such lines. A line may also hold several objects.
"""

from __future__ import annotations

import json
import re
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from itertools import chain, islice, pairwise, repeat
from typing import Any, BinaryIO, TypedDict, cast

import msgspec
from msgspec.structs import force_setattr

from jobrunner.data.formats.column_names import check_same_columns
from jobrunner.data.formats.column_options import ColumnOptions, ColumnOptionSource
from jobrunner.data.formats.detection import detect_content, open_text
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.file_checks import cheap_to_open, map_files
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, overrides
from jobrunner.data.formats.lazy_imports import (
    arrow,
    arrow_types,
    column_texts,
    conversion,
    json_columns,
    np,
    pa,
    value_batches,
    value_texts,
    value_types,
)
from jobrunner.data.formats.options import hints_of, with_hints
from jobrunner.data.formats.outputs import (
    BadOutput,
    DataSink,
    PartitionedFormat,
    PartSink,
    RecordWriter,
    RowTextEncoder,
    RowWriter,
    StoredPart,
    duckdb_hint,
    refuse_durations,
    refuse_input_options,
)
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.readers import open_range, path_value
from jobrunner.data.formats.record_places import line_starts, without_rows
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.scans import TableSize
from jobrunner.data.formats.schemas import declared_schema, is_serialized_schema, load_schema
from jobrunner.data.formats.textual.blocks import BLOCK_BYTES, LIST_BYTES, Block, LineFormat, LineSource
from jobrunner.data.formats.textual.json_documents import (
    ADJACENT_BRACES,
    DocumentLines,
    has_separated_objects,
    is_document,
    may_hide_objects,
    object_starts,
)
from jobrunner.data.formats.textual.json_shapes import JsonShape
from jobrunner.data.formats.textual.lines import BatchReader, LineReader, split_lines
from jobrunner.data.formats.textual.sizes import text_table_size
from jobrunner.data.formats.textual.text import TypeRecordingWriter, json_encoder, recorded_types, write_lines
from jobrunner.data.formats.used_paths import PathStep, UsedPath
from jobrunner.data.storage.filesystem import open_input, read_exactly
from jobrunner.data.storage.partition_columns import file_columns, typed_value
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.errors import BadInput, SpecError, TaskError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.column_types import WHOLE_ROW, ColumnType
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.support.system.fallback_time import fallback_time
from jobrunner.support.system.gc_pause import gc_paused

_NUMBER_CLASSES = {"float64": float, "int64": int}
_encode = json_encoder(allow_nan=False)
_BLANK = " \t\r"  # JSON whitespace, except newline.

_ERROR_BYTE = re.compile(r"\(byte (\d+)\)")
_TOO_DEEP = "it is nested more deeply than Python's recursion limit allows; read such lines with read_text"

# A float represents every integer up to this one exactly.
_FLOAT_INTEGER_MAX = 1 << 53

# In a name of `columns`, a dot must be checked, and a struct cannot select a name that JSON escapes.
_SPECIAL_CHARACTER = re.compile(r'[."\\\x00-\x1f]')

# A reader decodes this much whole to learn the field names, so it does not prune a smaller input.
_SAMPLE_BYTES = LIST_BYTES // 2

# The submitter compares the fields of files by this much of each.
_FIRST_OBJECTS_BYTES = 1 << 15
_FIRST_OBJECTS_MAX = 8


class _JsonKeywords(PartitionedFormat, frozen=True, kw_only=True):
    schema: Any = None  # A pyarrow.Schema. In a decoded plan, it is serialized.
    columns: Sequence[str] = ()


class JsonLines(_JsonKeywords, ColumnOptions, LineFormat, frozen=True):
    """One JSON value per line. On input, a file may also hold one array of values, or indented or concatenated objects.

    Args:
        types: For input, a pyarrow type or its alias for some fields. If all `columns` have a type, they are a schema.
            Otherwise "int64" and "float64" apply to numbers at any depth: {"prices": "float64"} reads [10] as [10.0].
            A struct may name only some fields of its objects.
        encoding: The text encoding of the input. By default, the setting `input.encoding`.
        partition_by: For output, the fields whose values name the directories of the parts, as in `day=2026-12-20/`.
        schema: For input, the schema of the objects. A missing field is None, and dates and times are ISO text. An
            object with any other field, or with a value that its type cannot hold, is a bad record.
        columns: For input, the only fields to read. A missing field is None.

    Raises:
        SpecError: If an option is invalid.
    """

    types: dict[str, Any] = msgspec.field(default_factory=dict)
    encoding: str = ""

    extension = ".jsonl"
    is_text = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_column_options()
        if self.schema is None or is_serialized_schema(self.schema):
            return
        force_setattr(self, "schema", declared_schema(self.schema))
        if self.types:
            raise SpecError("pass either schema= or types=, not both")

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        if self.columns and self.types.keys() >= set(self.columns):
            return pa.schema({name: value_texts.named_type(self.types[name]) for name in self.columns})
        schema = load_schema(self.schema)
        if schema is None or not self.columns:
            return schema
        return pa.schema([schema.field(name) for name in self.columns if name in schema.names])

    def with_columns(self, schema: pa.Schema) -> JsonLines:
        return with_hints(self, used_fields=tuple(schema.names))

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        # Without a schema, JsonReader adds the partition columns itself.
        if not self.open_source().has_schema:
            return {}
        return super().partition_columns(file)

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        content = detect_content(head, file.url, encoding=self.encoding)
        return content.is_splittable and not is_document(head[content.bom_bytes :], file.link or file.url)

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        unsplittable = super().check_files(files, context)
        if len(files) > 1 and not overrides(self, "read"):
            # The task that reads a file reports these.
            with suppress(TaskError, PermissionError):
                self._check_same_fields(cheap_to_open([file for file in files if file.bytes]), context)
        return unsplittable

    def _check_same_fields(self, files: Sequence[InputFile], context: ReadContext) -> None:
        """Raise SpecError if the first records of the files disagree about the names of their fields."""
        used = self.columns or self._hints.used_fields or ()
        # For a function, names may be data, and files may be unrelated. Then only those of all records count.
        combine = set.union if used else set.intersection
        objects = map_files(partial(_first_objects, encoding=self.encoding or context.encoding), files)
        names = (sorted(combine(*map(set, some))) if some else [] for some in objects)
        urls = (file.url for file in files)
        check_same_columns(zip(urls, names, strict=True), selected=used, declared=self.types, may_be_unrelated=not used)

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        if self.open_source().has_schema:
            return TypedJsonReader(stream, byte_range, self)
        if byte_range.context.batches:
            return JsonBatchReader(stream, byte_range, self)
        return JsonReader(stream, byte_range, self)

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return JsonWriter(stream)

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return JsonRowWriter(stream)

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        refuse_durations(schema, "JSON")
        return schema

    def check_output_options(self) -> None:
        refuse_input_options(self)

    def open_sink(self) -> DataSink:
        return JsonSink(self)

    def open_source(self) -> JsonSource:
        return JsonSource(self) if overrides(self, "read", "table_schema") else BuiltInJsonSource(self)


def _first_objects(file: InputFile, *, encoding: str) -> list[dict[str, Any]]:
    """Return the objects at the start of a file, whether they are in lines, indented or in an array."""
    with open_input(file) as stream:
        text = open_text(stream, file.url, encoding=encoding)
        head, _ = text.decode_losslessly(text.head + read_exactly(text.file, _FIRST_OBJECTS_BYTES))
    return _objects_in(head)


def _objects_in(head: str) -> list[dict[str, Any]]:
    objects: list[dict[str, Any]] = []
    end = 0
    with suppress(ValueError, RecursionError):
        while len(objects) < _FIRST_OBJECTS_MAX:
            value, end = json.JSONDecoder().raw_decode(head, head.index("{", end))
            objects.append(value)
    return objects


class JsonSource(ColumnOptionSource, LineSource):
    format: JsonLines

    @property
    def has_schema(self) -> bool:
        """True if the options determine all columns and their types."""
        return self.format.table_schema((), ReadContext()) is not None

    def table_size(self, files: Sequence[InputFile], schema: pa.Schema, context: ReadContext) -> TableSize | None:
        encoding = self.format.encoding or context.encoding
        return text_table_size(files, schema, encoding=encoding, rows_max=lambda block: block.count(b"}"))

    def declared_types(self) -> dict[str, pa.DataType]:
        schema = self.format.table_schema((), ReadContext()) or ()
        return super().declared_types() | {field.name: field.type for field in schema}

    def directory_columns(self, file: InputFile) -> Iterable[str]:
        # Without a schema the format reports no partition columns, since its reader adds them.
        return ColumnOptions.partition_columns(self.format, file)


class BuiltInJsonSource(JsonSource):
    """JSON with the built-in reader, whose records are known to be as the files have them."""

    @property
    def may_know_columns(self) -> bool:
        return self.has_schema

    def absent_fields(
        self, files: Sequence[InputFile], names: Set[str], context: ReadContext, *, blocks_per_file: int | None
    ) -> list[str]:
        """Return those of `names` that no record has, if there are any records."""
        absent = set(names).intersection(self.format.columns or names) - {hints_of(self.format).path_column}
        plain_format = JsonLines(encoding=self.format.encoding)
        readers = (open_range(plain_format, ByteRange(file, 0, abs(file.bytes), context)) for file in files)
        blocks = chain.from_iterable(islice(reader, blocks_per_file) for reader in readers)

        has_records = False
        seen: set[str] = set()
        try:
            while absent and (records := next(blocks, None)) is not None:
                has_records |= bool(records)
                seen.update(*(record for record in records if type(record) is dict))
                absent -= seen
        except TaskError:
            # The job reports the error when it reads the file.
            return []
        if absent and seen:
            fields = [("earlier loads", sorted(absent)), (files[0].url, sorted(seen))]
            check_same_columns(fields, selected=names, declared=self.format.columns, may_be_unrelated=True)
        return sorted(absent) if has_records else []

    def stored_columns_format(self, file: InputFile, names: set[str], context: ReadContext) -> FileInputFormat:
        return JsonLines(encoding=self.format.encoding)

    def with_long_lists(self) -> InputFormat:
        """Return a format whose lists of records are long enough to become record batches."""
        return with_hints(self.format, wants_long_lists=True)

    def record_types(self) -> dict[str, pa.DataType]:
        """Return the types that some fields are known to have even without a scan."""
        declared = self.format.types

        # These two apply to the numbers at any depth of a field, so the field itself may have another type.
        names = [name for name in declared if declared[name] not in ("int64", "float64")]
        return {name: value_texts.named_type(declared[name]) for name in names}


class JsonSink(PartSink):
    format: JsonLines
    has_line_per_record = True
    shares_schema = False  # The files store no schema, so an empty part never needs rewriting.

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return _json_pairs(split_lines(part.blocks()), recorded_types(part))

    def row_text_encoder(self) -> RowTextEncoder:
        return JsonTextEncoder()

    def read_rows(self, part: StoredPart) -> Iterator[Any]:
        types = {name: kind for name, kind in part.columns.items() if name not in self.format.partition_by}
        rows = map(json.loads, split_lines(part.blocks()))
        return map(value_types.restorer(types, value_types.FROM_JSON) or value_types.unchanged, rows)

    def reading_hint(self, parts: str, *, has_rows: bool) -> str:
        if self.format.partition_by:
            return duckdb_hint("read_json", parts)
        return f"{duckdb_hint('read_json', parts)} or polars.read_ndjson({parts!r})"

    def pyarrow_dataset_format(self, columns: dict[str, Any] | None) -> Any:
        return "json"


class JsonReader(LineReader):
    """A reader of lists of JSON values. It adds partition columns itself, since each object may override them."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: JsonLines) -> None:
        super().__init__(stream, byte_range, options)
        self.options = options
        self._hints = hints_of(options)  # Internal options that a dataset's planner sets.
        self._gives_structs = self._hints.wants_long_lists and not (options.types or self._hints.path_column)
        self._pruning_decoder: msgspec.json.Decoder[Any] | None = None
        # The blocks in which a record was found not to be JSON. Later ones are searched for those, ever more closely.
        self._surprises = 0

    def _blocks(self) -> Iterator[Block]:
        if not self._source.start:
            self._open_document()
        # A dataset converts each list of records to one record batch.
        are_long = self._hints.wants_long_lists or isinstance(self, BatchReader)
        return self._source.blocks(0 if are_long else LIST_BYTES, self._take_records)

    def _record_starts(self) -> Sequence[int]:
        blank = _BLANK.encode() + b"\n"
        if not any(self._cuts_within_lines(self._data)) and len(starts := line_starts(self._data, blank=blank)):
            return cast(Sequence[int], starts)
        spans = pairwise(
            sorted([*line_starts(self._data).tolist(), *self._cuts_within_lines(self._data), len(self._data)])
        )
        return [start for start, end in spans if self._data[start:end].strip(blank)] or [0]

    def _without_malformed(self, data: bytes) -> bytes:
        """Return a block without the bad records that are quick to find, if those are skipped."""
        if self.skip_record is None:
            return data
        if self._errors == "strict" and not data.isascii() and not self._source.is_decodable(data):
            self._drop_undecodable()
        if not self._surprises or len(data) < 2 or self._source.text.encoding != "utf-8":
            return self._remaining_data() if self._dropped else data

        starts = self._indexed_starts()
        suspects = _unbraced_records(data, starts)
        if self._surprises > 1:
            suspects += self._malformed_records()
        reasons = {}
        for index in set(suspects).difference(self._dropped):
            line = self._source.text.decode_losslessly(data[slice(*self._span_of(index))])[0].rstrip("\r\n")
            if line.strip(_BLANK) and (reason := self._problem_of(line, self._offset + int(starts[index]))):
                reasons[index] = reason
        self._drop(reasons)
        return self._remaining_data()

    def _malformed_records(self) -> Iterator[int]:
        """Yield the indices of the records near those places in the block at which msgspec fails."""
        starts = self._indexed_starts()
        decoder = msgspec.json.Decoder(msgspec.Raw)  # It builds no values.
        index = 0
        while index < len(starts):
            try:
                decoder.decode_lines(memoryview(self._data)[starts[index] :])
                return
            except (msgspec.DecodeError, RecursionError) as error:
                byte = _ERROR_BYTE.search(str(error))
            end = bisect_right(starts, starts[index] + int(byte[1])) if byte else len(starts)
            # A record that is cut off can take in the next line, and fail only in the one after it.
            yield from range(max(index, end - 3), end)
            index = end

    def _problem_of(self, line: str, offset: int) -> str:
        """Return why a line is not JSON, or "" if it is. Raises BadInput if it may hide other records."""
        try:
            json.loads(line)
        except (ValueError, RecursionError) as error:
            if has_separated_objects(line.encode(errors="replace")):
                raise self._unskippable_error(offset) from error
            return _TOO_DEEP if isinstance(error, RecursionError) else str(error)
        return ""

    def _take_records(self, unfinished_line: list[bytes]) -> bytes:
        if not ADJACENT_BRACES.search(unfinished_line[-1]):
            return b""

        # The last complete object stays, to show that the rest is not a line of its own.
        data = b"".join(unfinished_line)
        end = max(object_starts(data)[1:-1], default=0)
        unfinished_line[:] = [data[end:]]
        return data[:end]

    def _cuts_within_lines(self, data: bytes) -> Iterator[int]:
        """Yield the offsets of the records that follow an object in their line. Raises BadInput."""
        is_whole_file = self._offset == self._source.text.start_offset and b"\n" not in data
        if not is_whole_file and not ADJACENT_BRACES.search(data):
            return

        line_start = 0
        for line in data.split(b"\n"):
            if is_whole_file or ADJACENT_BRACES.search(line):
                starts = object_starts(line)
                if may_hide_objects(line, rest_start=starts[-1], is_whole_file=is_whole_file):
                    raise self._unskippable_error(self._offset + line_start + starts[-1])
                yield from (line_start + start for start in starts[1:] if start < len(line))
            line_start += len(line) + 1

    def _unskippable_error(self, offset: int) -> BadInput:
        reason = "it cannot be skipped, because no newline separates it from the next one; repair the file"
        message = f"{shown_url(self.url)}: the JSON object at byte {offset} is malformed; {reason}"
        return BadInput(message, url=self.url, offset=offset)

    def _open_document(self) -> None:
        """Turn an array or indented objects into lines. Raises BadInput."""
        source = self._source
        file = source.text.file
        head = source.text.head
        is_array = head.lstrip().startswith(b"[")
        # Read past the first line, to see whether more lines follow.
        if is_array:
            head = head + read_exactly(file, max(0, BLOCK_BYTES - len(head)))
            source.text = msgspec.structs.replace(source.text, head=head)
        self._refuse_other_spellings(head)
        if is_document(head[:BLOCK_BYTES], self._range.file.link or self.url):
            lines = DocumentLines(file, self.url, is_array=is_array, offset=source.text.start_offset)
            source.read_whole(msgspec.structs.replace(source.text, file=lines, head=lines.convert(head)))

    def _refuse_other_spellings(self, head: bytes) -> None:
        """Raise BadInput if the file spells a used field differently. The submitter opens only some remote files."""
        used = self.options.columns or self._hints.used_fields or ()
        supplied = {*self._hints.joined_fields, *file_columns(self._range.file)}
        absent = [name for name in used if name not in supplied and name.isascii() and f'"{name}"'.encode() not in head]
        if not absent or is_local(self.url):
            return
        names = sorted(
            set().union(*_objects_in(head[:_FIRST_OBJECTS_BYTES].decode(self._source.text.encoding, "replace")))
        )
        fields = [("the job", absent), (self.url, names)]
        try:
            check_same_columns(fields, selected=used, declared=self.options.types, may_be_unrelated=True)
        except SpecError as error:
            raise BadInput(error.message, url=self.url, offset=0) from None

    @cached_property
    def _defaults(self) -> dict[str, object]:
        """The values of the fields that an object lacks."""
        options = self.options
        file = self._range.file
        defaults: dict[str, object] = dict.fromkeys(options.columns)
        if not self._range.context.partitioned:
            return defaults
        for name, recorded in ColumnOptions.partition_columns(options, file).items():
            if kind := options.types.get(name) or self._hints.path_types.get(name):
                (defaults[name],) = arrow.python_values(path_value(options, file, name, value_texts.named_type(kind)))
            else:
                defaults[name] = typed_value(file_columns(file)[name], recorded)
        return defaults

    def _decode(self, data: bytes) -> list[Any]:
        data = self._without_malformed(data)
        values = self._decode_used_fields(data)
        for name, kind in self.options.types.items():
            self._convert_field(data, values, name, kind)
        if path_column := self._hints.path_column:
            path = self.options.open_source().path_texts(self._range.file)[path_column]
            for index, value in enumerate(values):
                if type(value) is not dict or path_column in value:
                    reason = f"include_file_paths needs an object without the field {path_column!r}"
                    raise self._error(index, reason).as_fatal()
                value[path_column] = path
        values = self._without_rejected(values)
        if defaults := self._defaults:
            return [defaults | value if type(value) is dict else value for value in values]
        return values

    @cached_property
    def _shape(self) -> JsonShape | None:
        """The parts of the records that a dataset uses, or None if the records must be decoded whole."""
        hints = self._hints
        columns = self.options.columns
        if (
            hints.used_paths is None
            or self._source.text.encoding != "utf-8"
            or any(map(_SPECIAL_CHARACTER.search, columns))
        ):
            return None

        paths = {*hints.used_paths, *self._checked_paths()}
        if columns:
            paths = {path for path in paths if path[0] in columns}
        elif hints.used_fields is None:
            paths.add((PathStep.NAMES,))

        # The reader or a join supplies these fields, so no object needs to have them.
        supplied = [*self._defaults, *hints.joined_fields, *filter(None, [hints.path_column])]
        paths.update((name, PathStep.PRESENCE) for name in columns or [*(hints.used_fields or ()), *supplied])
        return JsonShape(paths, known_names=supplied)

    def _checked_paths(self) -> list[UsedPath]:
        """Return the paths that the reader itself uses."""
        return [(name,) for name in self.options.types]

    def _decode_used_fields(self, data: bytes) -> list[Any]:
        """Decode a block, if possible without the fields that the dataset does not use. Raises BadInput."""
        if self._shape is not None and (self._pruning_decoder is not None or len(data) > _SAMPLE_BYTES):
            with suppress(msgspec.DecodeError, RecursionError, UnicodeDecodeError):
                structs = self._decode_structs(data, self._shape)
                return structs if self._gives_structs and not self._defaults else msgspec.to_builtins(structs)
        return self._decode_values(data)

    def _decode_structs(self, data: bytes, shape: JsonShape) -> list[Any]:
        if not data.isascii():
            # msgspec does not check the text that it skips.
            data.decode()

        if self._pruning_decoder is None:
            sample_end = data.find(b"\n", _SAMPLE_BYTES) + 1
            self._pruning_decoder = _learned_decoder(shape, data[:sample_end] or data)
        with suppress(msgspec.ValidationError):
            return _decode_lines(data, self._pruning_decoder)

        # An object may have a name that the shape must keep, but has not seen yet.
        self._pruning_decoder = _learned_decoder(shape, data)
        return _decode_lines(data, self._pruning_decoder)

    def _convert_field(self, data: bytes, values: list[Any], name: str, kind: str) -> None:
        """Give a field its declared type, in the `values` of a block that have it. Raises BadInput."""
        indices = [index for index, value in enumerate(values) if type(value) is dict and name in value]
        if kind in _NUMBER_CLASSES:
            for index in indices:
                value = values[index][name]
                if type(value) in (str, bool):
                    self._reject(index, f"{name}: {value!r:.100} is not a valid {kind}")
                values[index][name] = self._convert_numbers(value, kind, index, name)
            return
        field = pa.field(name, value_texts.named_type(kind))
        source = self._decode_values(data, str) if pa.types.is_decimal(field.type) else values
        inputs = [source[index][name] for index in indices]
        column = self._column(inputs, indices, field, skips_other_fields=True)
        for index, value in zip(indices, arrow.python_values(column), strict=True):
            values[index][name] = value

    def _column(
        self, values: list[Any], indices: Sequence[int], field: pa.Field, *, skips_other_fields: bool
    ) -> pa.Array:
        """Convert the values of the records at `indices`, and reject those that do not fit. Raises BadInput."""
        convert = partial(json_columns.json_column, field=field, skips_other_fields=skips_other_fields)
        if self.skip_record is None:
            with suppress(arrow_types.ColumnTypeError):
                return convert(values)
            first = conversion.first_failure(len(values), lambda start, end: convert(values[start:end]))
            try:
                convert(values[first : first + 1])
            except arrow_types.ColumnTypeError as error:
                raise self._error(indices[first], str(error)) from None
            # No single record is at fault, so this raises the first error again.
            return convert(values)

        column, reasons = json_columns.fitting_column(values, field, skips_other_fields=skips_other_fields)
        for row, reason in reasons.items():
            self._reject(indices[row], reason)
        return column

    def _decode_values(self, data: bytes, parse_float: type[str] | None = None) -> list[Any]:
        """Decode a block, keeping only the fields in `columns`, if given. `parse_float=str` keeps decimals exact."""
        columns = tuple(self.options.columns)
        parents = tuple(sorted({name.partition(".")[0] for name in columns}.difference(columns)))
        values = self._decode_fields(data, columns + parents, parse_float)

        for name in columns:
            if "." in name:
                self._refuse_path(name, values)
        if parents:
            return [{name: value[name] for name in columns if name in value} for value in values]
        return values

    def _refuse_path(self, name: str, objects: list[dict[str, Any]]) -> None:
        """Raise if a name in `columns` is the path of a nested field, for which every row would get None."""
        parent, child, *_ = name.split(".")
        for index, value in enumerate(objects):
            if name not in value and type(value.get(parent)) is dict and child in value[parent]:
                fix = f'read "{parent}", and select col("{parent}").struct.field("{child}")'
                raise self._error(index, f"columns= takes only top-level fields, not {name!r}; {fix}").as_fatal()

    def _decode_fields(self, data: bytes, columns: tuple[str, ...], parse_float: type[str] | None) -> list[Any]:
        if self._source.text.encoding == "utf-8" and "".join(columns).isascii():
            with suppress(msgspec.DecodeError, RecursionError):
                return _decode_lines(data, _decoder(columns or None, parse_float))
        spans = pairwise([0, *self._cuts_within_lines(data), len(data)])
        separated = b"\n".join(data[start:end] for start, end in spans)
        lines = (line for line in self._lines(separated) if line.strip(_BLANK))
        values = [self._decode_line(index, line, parse_float) for index, line in enumerate(lines)]
        self._surprises += bool(self._rejected)
        if not columns:
            return values
        for index, value in enumerate(values):
            if not isinstance(value, dict):
                self._reject(index, f"{value!r:.100} is not an object, and only an object has columns")
                value = {}
            values[index] = {name: value[name] for name in columns if name in value}
        return values

    def _decode_line(self, index: int, line: str, parse_float: type[str] | None) -> object:
        """Decode a line, or reject it. `json` is slower than msgspec, but accepts NaN and lone surrogates."""
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            return _decoder(None, parse_float).decode(line)
        with suppress(ValueError, RecursionError):
            return json.loads(line, parse_float=parse_float)
        self._reject(index, self._problem_of(line, self.position(index).offset) or _TOO_DEEP)
        return {}

    def _convert_numbers(self, value: object, kind: str, index: int, name: str) -> object:
        """Convert all numbers in a value to one type. Raises BadInput if the conversion is lossy."""
        if type(value) is list:
            return [self._convert_numbers(item, kind, index, name) for item in value]
        if type(value) is dict:
            return {key: self._convert_numbers(item, kind, index, name) for key, item in value.items()}
        if type(value) is int and kind == "float64" and abs(value) <= _FLOAT_INTEGER_MAX:
            return float(value)
        if type(value) is float and kind == "int64" and value.is_integer():
            return int(value)
        if type(value) in (int, float) and type(value) is not _NUMBER_CLASSES[kind]:
            self._reject(index, f"{name}: {value!r:.100} is not a valid {kind}")
        return value


@lru_cache(maxsize=64)
def _decoder(columns: tuple[str, ...] | None, parse_float: type[str] | None) -> msgspec.json.Decoder[Any]:
    """Return a decoder. If all names in `columns` are ASCII, it skips the other fields."""
    kind: Any = Any
    # msgspec 0.23 drops the non-ASCII keys of a TypedDict.
    if columns is not None and "".join(columns).isascii():
        kind = cast(Any, TypedDict)("Columns", dict.fromkeys(map(sys.intern, columns), Any), total=False)
    return msgspec.json.Decoder(kind, float_hook=parse_float)


def _unbraced_records(data: bytes, starts: Sequence[int]) -> list[int]:
    """Return the indices of the records that are not between braces, as most that are cut off are not."""
    codes = np.frombuffer(data, np.uint8)
    last_bytes = np.append(starts, len(data))[1:] - 2
    last_bytes -= codes[last_bytes] == ord("\r")
    is_braced = (codes[np.asarray(starts)] == ord("{")) & (codes[last_bytes] == ord("}"))
    return np.flatnonzero(~is_braced).tolist()


def _learned_decoder(shape: JsonShape, data: bytes) -> msgspec.json.Decoder[Any]:
    """Let a shape learn the field names in a block of lines, and return its decoder."""
    shape.learn(_decode_lines(data, _decoder(None, None)))
    return msgspec.json.Decoder(shape.object_type())


def _decode_lines(data: bytes, decoder: msgspec.json.Decoder[Any]) -> list[Any]:
    """Decode the values in a block of lines. Raises msgspec.DecodeError, RecursionError.

    msgspec's `decode_lines` is fast, but also accepts values that span lines. It is used only if every line
    break lies between "}" and "{", which is impossible inside a value, and if only objects share a line.
    """
    codes = np.frombuffer(data, np.uint8)
    ends = np.flatnonzero(codes[:-1] == ord("\n"))
    # The last byte of each line, before \n or \r\n.
    last_bytes = ends - 1 - (codes[ends - 1] == ord("\r"))
    if data.startswith(b"{") and (codes[last_bytes] == ord("}")).all() and (codes[ends + 1] == ord("{")).all():
        # JSON has no cycles, so a collection would find nothing.
        with gc_paused(freezes=False):
            values = decoder.decode_lines(data)
        if len(values) == len(ends) + 1 or len(set(map(type, values))) == 1:
            return values
    blank = _BLANK.encode()
    return [decoder.decode(line) for line in data.split(b"\n") if line.strip(blank)]


class JsonBatchReader(JsonReader, BatchReader):
    """A reader of record batches with one column per field. A new batch starts when a field's type changes."""

    _earlier_records = 0  # Records in the earlier batches of this block.

    def position(self, record: int) -> RecordPosition:
        return super().position(self._earlier_records + record)

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        self._earlier_records = 0
        try:
            for batch in value_batches.batches_of(self._decode(data), is_strict=True):
                yield batch
                self._earlier_records += len(batch)
        except value_batches.BatchConversionError as error:
            advice = 'types={"a": "float64"} reads all numbers in column a as floats'
            raise self._error(0, f"at or after this line: {error}; {advice}").as_fatal() from error


class TypedJsonReader(JsonReader, BatchReader):
    """A reader of objects that have the declared schema, as record batches or as their rows."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: JsonLines) -> None:
        super().__init__(stream, byte_range, options)
        schema = options.table_schema((), byte_range.context)
        assert schema is not None
        self._names = frozenset(schema.names)
        self._fields = list(schema)
        # When bad records are skipped, convert all fields, so that column pruning does not change which are skipped.
        if self._hints.used_fields is not None and self.skip_record is None:
            self._fields = [field for field in schema if field.name in self._hints.used_fields]

        self._gives_structs = False
        self._prunes = self.skip_record is None and any(field.type.num_fields for field in schema)

    def _checked_paths(self) -> list[UsedPath]:
        # A required field that was skipped would seem to be missing.
        with_required = [(field.name,) for field in self._fields if not conversion.allows_nulls(field.type)]
        return [(PathStep.NAMES,), *with_required]

    def _block_bytes(self) -> int:
        # The Python objects of a larger block are slower to convert.
        return BLOCK_BYTES

    def _decode(self, data: bytes) -> list[Any]:
        (batch,) = self._batches(data)
        return rows_of(batch)

    def _batches(self, data: bytes) -> Iterable[pa.RecordBatch]:
        data = self._without_malformed(data)
        rows = self._decode_used_fields(data) if self._prunes else self._decode_values(data)
        exact_rows = rows  # With floats kept as strings.
        if any(pa.types.is_decimal(field.type) for field in self._fields):
            exact_rows = self._decode_values(data, str)

        if not set(map(type, rows)) <= {dict} or not all(map(self._names.issuperset, rows)):
            is_known = self._names.issuperset
            for index in [index for index, row in enumerate(rows) if type(row) is not dict or not is_known(row)]:
                self._reject(index, self._describe_shape(rows[index]))
                rows[index] = exact_rows[index] = {}

        columns = {}
        for field in self._fields:
            source = exact_rows if pa.types.is_decimal(field.type) else rows
            values = list(map(dict.get, source, repeat(field.name), repeat(self._path_value(field))))
            skips_other_fields = bool(self.options.types)
            columns[field.name] = self._column(values, range(len(rows)), field, skips_other_fields=skips_other_fields)
        return [
            without_rows(pa.RecordBatch.from_struct_array(arrow.struct_of(columns, len(rows))), self._drop_rejected())
        ]

    def _describe_shape(self, row: object) -> str:
        if not isinstance(row, dict):
            return f"the schema requires an object, not {row!r:.100}"
        unknown = next(name for name in row if name not in self._names)
        return f"field {unknown!r}: the schema has no such field; add it to schema="

    def _path_value(self, field: pa.Field) -> object:
        """Return the JSON value of a partition column, which an object may override, or None. Raises BadInput."""
        text = file_columns(self._range.file).get(field.name)
        if text is None:
            return None
        column = path_value(self.options, self._range.file, field.name, field.type)
        if pa.types.is_temporal(field.type):
            return text
        return column[0].as_py()


class JsonWriter(TypeRecordingWriter):
    def __init__(self, file: BinaryIO) -> None:
        # None is written as null, not as "".
        super().__init__(file, value_types.PairTypes(blank=False))

    def _convert_pair(self, key: Any, value: Any) -> bytes:
        return _encode_line({"key": key, "value": value}, (key, value))

    def _write_chunk(self, lines: list[bytes]) -> None:
        self._file.write(b"".join(lines))


def _encode_line(value: object, shown: object) -> bytes:
    """Encode a value as a line. Raises BadOutput, with a message that quotes `shown`."""
    try:
        # UTF-8 cannot hold a lone surrogate, such as half of an emoji. Its escape in JSON is that of Python.
        return _encode(value).encode(errors="backslashreplace") + b"\n"
    except (TypeError, ValueError, RecursionError) as error:
        reason = str(error)
        if "Out of range float" in reason:
            reason = "JSON has no NaN or infinity; use None"
        raise BadOutput(f"{shown!r:.200} cannot be written as JSON: {reason}") from error


class JsonTextEncoder(RowTextEncoder):
    """A converter of rows to JSON lines, which it returns in a single column named WHOLE_ROW."""

    def encode(self, rows: list[dict[str, Any]], omitted: Sequence[str]) -> dict[str, Any]:
        columns = self._columns_of(rows)
        if omitted:
            rows = [{name: value for name, value in row.items() if name not in omitted} for row in rows]
        try:
            lines = list(map(_encode_line, rows, rows))
        except BadOutput:
            # Find the failing field, to name it in the error.
            for name, values in columns.items():
                for value in values:
                    _encode_line(value, {name: value})
            raise
        return {WHOLE_ROW: arrow.binary_column(lines).view(pa.string())}

    def encode_batch(self, batch: pa.RecordBatch, omitted: Sequence[str]) -> dict[str, Any]:
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        written = {name: column for name, column in columns.items() if name not in omitted}
        try:
            lines = column_texts.json_texts(arrow.struct_of(written, len(batch)), end="\n")
        except column_texts.NeedsPython:
            with fallback_time.measuring():
                return self.encode(self._captured_rows(batch), omitted)

        self._record_types({name: [column_texts.example_value(column)] for name, column in columns.items()})
        return {WHOLE_ROW: lines}


class JsonRowWriter(RowWriter):
    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write_batch(self, batch: pa.RecordBatch) -> None:
        write_lines(self._stream, batch.column(WHOLE_ROW))


def _json_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[tuple[Any, Any]]:
    restorers = [value_types.restorer(kind, value_types.FROM_JSON) or value_types.unchanged for kind in types]
    restore_key, restore_value = restorers
    for pair in map(json.loads, lines):
        yield restore_key(pair["key"]), restore_value(pair["value"])
