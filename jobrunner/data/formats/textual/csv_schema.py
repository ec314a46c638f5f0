"""The columns of CSV files and their types, as the submitter finds them.

The names come from the headers of all files, and the types from a sample: all rows of a small input, and otherwise
evenly spaced windows in evenly spaced files. The sample depends only on the files, never on the splits or the settings
that choose them.
"""

from __future__ import annotations

import io
import json
import logging
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from operator import attrgetter
from typing import BinaryIO

from msgspec.structs import astuple, replace

from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE
from jobrunner.data.formats.file_checks import map_files, sample_of
from jobrunner.data.formats.lazy_imports import arrow, pa, pc, value_texts
from jobrunner.data.formats.read_context import (
    BLANK_COLUMNS,
    UNREADABLE_COLUMNS,
    ByteRange,
    ReadContext,
    ignore_record,
    planning_of,
)
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_reader import (
    NULL_SPELLINGS,
    CsvBatchReader,
    CsvReader,
    describe_repeated,
    repeated_names,
)
from jobrunner.data.formats.textual.csv_sample import (
    SAMPLE_BLOCK_BYTES,
    SAMPLE_BYTES,
    SAMPLED_FILES,
    WINDOWS,
    may_span_lines,
    sample_once,
)
from jobrunner.data.storage.filesystem import is_file_server, open_input, read_exactly, reading_ahead
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import is_local, is_utf8_encodable, shown_url
from jobrunner.support.errors import BadInput, SpecError, TaskError
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

logger = logging.getLogger(__name__)


def check_columns(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> None:
    """Raise SpecError if the options name columns that no file has. Usually reads at most one header."""
    files = [file for file in files if file.bytes]
    # Newer files tend to sort last, and to have more columns.
    sample = sample_of(files[::-1])
    named_columns = {*options.types, *options.columns}
    if not named_columns and not options.names:
        return

    known_columns: dict[str, object] = {}
    for file in sample:
        try:
            names = _names_of(options, context, file)
        except (PermissionError, TaskError):
            # The task that reads the file reports this.
            return
        if names:
            known_columns |= dict.fromkeys([*names, *file_columns(file)])
        if known_columns.keys() >= named_columns:
            return

    if known_columns:
        problem = _describe_unknown(options, known_columns)
        if len(sample) == len(files):
            raise SpecError(problem)
        logger.warning("%s, based on %d of %d files", problem, len(sample), len(files))


def refuse_inference(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> None:
    """Raise SpecError because `infer_types=True` cannot be applied to these files, unless they are all empty."""
    try:
        if infer_schema(options, files, context) is None:
            return
    except TaskError as error:
        raise SpecError(f"input: {error.message}") from error
    except OSError as error:
        raise SpecError(shown_url(f"input: cannot infer the types: {error}; pass infer_types=False")) from error
    raise SpecError("CSV types are inferred only for read_csv; pass infer_types=False, and declare them with types=")


def infer_schema(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
    """Return the columns of all files in the order of their first appearance, or None if no file has any.

    Raises SpecError, BadInput, BadCompression or OSError.
    """
    files = [file for file in files if file.bytes]
    first_files: dict[str, InputFile] = {}
    repeated: dict[str, str] = {}
    for file, header in zip(files, map_files(partial(_names_of, options, context), files), strict=True):
        for name in header:
            first_files.setdefault(name, file)
        for name in repeated_names(header):
            repeated.setdefault(name, describe_repeated(file.url, name))
    names = list(first_files or options.names)
    if not names:
        return None

    known_columns = dict.fromkeys(
        [*names, *(name for file in files for name in options.open_source().path_texts(file))]
    )
    # All files may lack some columns of the output table, whose types are preferred if the sample fits them.
    expected = planning_of(context).expected
    known_columns |= dict.fromkeys(expected.optional)
    if not known_columns.keys() >= {*options.types, *options.columns}:
        raise SpecError(_describe_unknown(options, known_columns))

    if options.columns:
        names = [name for name in options.columns if name in names]
    if invalid := [name for name in names if not is_utf8_encodable(name)]:
        raise SpecError(f'the CSV column name {invalid[0]!r:.100} is not UTF-8; pass encoding=, such as "cp1252"')

    types = {name: value_texts.named_type(kind) for name, kind in options.types.items()}
    # `unparsed` columns stay text until they are written, so they need no inference.
    untyped_names = [name for name in names if name not in types and name not in expected.unparsed]
    blank_names: list[str] = []
    if untyped_names and options.infer_types is not False:
        sampled = _sampled_files(files, required={first_files[name] for name in untyped_names if files})
        has_all_files = len(sampled) == len(files)
        infer = partial(_infer_types, options, sampled, untyped_names, context, has_all_files=has_all_files)
        read_settings = (context.encoding, context.errors, context.line_bytes_max, context.partitioned)
        question = repr((type(options), astuple(options), untyped_names, has_all_files, read_settings, expected))
        inferred_types, blank_names = sample_once(sampled, infer, question=question)
        types |= inferred_types

    notes = {BLANK_COLUMNS: blank_names, UNREADABLE_COLUMNS: repeated}
    metadata = {key: json.dumps(note) for key, note in notes.items() if note} or None
    return pa.schema([(name, types.get(name, pa.string())) for name in names], metadata)


def _infer_types(
    options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext, *, has_all_files: bool
) -> tuple[dict[str, pa.DataType], list[str]]:
    """Sample these files, and return the types of the named columns, and the names of those that are blank."""
    expected = planning_of(context).expected
    sample, has_all_rows = _sample(options, files, names, context)

    types = {}
    for name, texts in sample.items():
        inferred = value_texts.infer_type(texts)
        if has_all_rows and has_all_files and texts.null_count == len(texts):
            inferred = pa.null()
        types[name] = expected.choose_type(name, texts, inferred, is_lenient=expected.is_lenient)

    string_columns = [name for name in sample if types[name] == pa.string() != expected.types.get(name)]
    if string_columns:
        first_file = min(files, key=attrgetter("url"))
        _suggest_null_values(options, first_file, {name: sample[name] for name in string_columns})

    blank_names = [name for name in sample if types[name] == pa.string() and value_texts.is_blank(sample[name])]
    return types, blank_names


# --- names -----------------------------------------------------------------------------------------------------------


def _names_of(options: CsvOptions, context: ReadContext, file: InputFile) -> Sequence[str]:
    """Return the column names of a file. Raises SpecError if its header would be read as a row."""
    untyped_options = replace(options, types={})
    # It opens the file itself.
    reader = CsvReader(io.BytesIO(), ByteRange(file, 0, 0, context), untyped_options)
    if options.names and options.header is None and set(reader.first_row()) >= set(options.names):
        raise SpecError(
            f"names={list(options.names)} is for files without a header, but {shown_url(file.url)} "
            "starts with these names; use columns= to select columns, or say header=True or header=False"
        )
    return reader.names()


def _describe_unknown(options: CsvOptions, known_columns: Mapping[str, object]) -> str:
    columns = f"its columns are {', '.join(map(repr, known_columns)):.500}"
    if unknown := [name for name in options.columns if name not in known_columns]:
        fix = "names= gives names to the columns of files without a header"
        return f"columns= names {', '.join(map(repr, unknown))}, which the CSV input lacks; {columns}; {fix}"
    unknown = [name for name in options.types if name not in known_columns]
    return f"types= names {', '.join(map(repr, unknown))}, which the CSV input lacks; {columns}"


# --- the sample ------------------------------------------------------------------------------------------------------


class _SampleReader(CsvBatchReader):
    text_bytes = 0  # The decompressed bytes read so far.
    is_at_end = False
    has_multiline_rows = False  # A field spans lines, so a line need not start a row.

    # The job refuses line breaks and equal names, if it must. Here, that would only spoil the other columns' types.
    _allows_line_breaks = True

    @cached_property
    def _column_types(self) -> dict[str, str]:
        return self._wanted_types()

    def _block_bytes(self) -> int:
        return SAMPLE_BLOCK_BYTES

    def first_batches(self, text_bytes: int) -> list[pa.RecordBatch]:
        """Return the rows in about the first `text_bytes` of the range, or those before an error."""
        batches = []
        # A task will handle the error later, according to the job's settings.
        with suppress(BadInput):
            for batch in self.batches():
                batches.append(batch)
                self.text_bytes += len(self._data)
                self.has_multiline_rows |= may_span_lines(
                    self._data, quote=self.options.quote, escape=self.options.escape
                )
                if self.text_bytes >= text_bytes:
                    return batches
            self.is_at_end = True
        return batches


def _sampled_files(files: Sequence[InputFile], *, required: set[InputFile]) -> Sequence[InputFile]:
    are_local = all(is_local(file.url) and file.bytes != UNSIZED for file in files)
    if are_local and sum(file.bytes for file in files) <= SAMPLE_BYTES:
        files = sample_of(files)
    else:
        files = files[:: -(-len(files) // SAMPLED_FILES)]
    return sorted({*files, *required}, key=lambda file: (file.bytes, file.url))


def _sample(
    options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext
) -> tuple[dict[str, pa.Array], bool]:
    """Return a sample of the named columns, and whether it has all rows. A file's unused budget goes to later files."""
    untyped_options = replace(options, types={}).with_columns(pa.schema([(name, pa.string()) for name in names]))
    # Tasks report undecodable lines. Skipping each of them here would only be slow.
    context = replace(context, errors="replace")
    chunks = {name: [arrow.text_column([])] for name in names}
    has_all_rows = True
    remaining_bytes = SAMPLE_BYTES
    with reading_ahead((file, RemoteFile.expect_start) for file in files):
        for number, file in enumerate(files):
            budget_bytes = max(SAMPLE_BLOCK_BYTES, remaining_bytes // (len(files) - number))
            with open_input(file) as stream:
                batches, text_bytes, is_at_end = _sample_file(untyped_options, stream, file, budget_bytes, context)
            remaining_bytes -= text_bytes
            has_all_rows &= is_at_end
            for batch in batches:
                for name, column in zip(batch.schema.names, batch.columns, strict=True):
                    chunks[name].append(column)
    return {name: pa.concat_arrays(columns) for name, columns in chunks.items()}, has_all_rows


def _sample_file(
    options: CsvOptions, stream: BinaryIO, file: InputFile, budget_bytes: int, context: ReadContext
) -> tuple[list[pa.RecordBatch], int, bool]:
    """Return about `budget_bytes` of a file's rows, the number of bytes used, and whether the whole file was read."""
    lenient_context = replace(context, counters={}, skip_record=ignore_record)
    head_reader = _SampleReader(stream, ByteRange(file, 0, UNBOUNDED_SIZE, lenient_context), options)
    is_seekable = file.bytes != UNSIZED and not is_file_server(file.url)
    is_splittable = options.is_splittable(file, read_exactly(stream, HEAD_BYTES))
    stream.seek(0)
    if file.bytes <= budget_bytes or not is_seekable or not is_splittable:
        return head_reader.first_batches(budget_bytes), head_reader.text_bytes, head_reader.is_at_end
    window_bytes = max(SAMPLE_BLOCK_BYTES, budget_bytes // WINDOWS)
    batches = head_reader.first_batches(window_bytes)
    if head_reader.has_multiline_rows:
        return batches, budget_bytes, False

    strict_context = replace(context, counters={}, skip_record=None)
    windows = max(2, budget_bytes // window_bytes)
    for window in range(1, windows):
        start = (file.bytes - window_bytes) * window // (windows - 1)
        stream.seek(0)
        reader = _SampleReader(stream, ByteRange(file, start, start + window_bytes, strict_context), options)
        # Reading the header again could download the whole file.
        if options.skip_rows or not options.names:
            reader._head = head_reader._head
        rows = reader.first_batches(window_bytes)
        if not reader.has_multiline_rows:
            batches += rows
    return batches, budget_bytes, False


# --- advice ----------------------------------------------------------------------------------------------------------


def _suggest_null_values(options: CsvOptions, file: InputFile, text_columns: Mapping[str, pa.Array]) -> None:
    """Warn of columns that are text only because of values such as NA."""
    names = []
    spellings: set[str] = set()
    for name, texts in text_columns.items():
        is_missing = pc.is_in(texts, value_set=arrow.text_column(NULL_SPELLINGS))
        if is_missing.true_count and value_texts.infer_type(texts.filter(pc.invert(is_missing))) != pa.string():
            names.append(name)
            spellings.update(texts.filter(is_missing).unique().to_pylist())
    if names:
        seen = sorted(spellings)
        null_values = [*options.null_values, *seen]
        format_argument = shlex.quote(f"csv:null_values={','.join(null_values)}")
        _warn_once(
            f"{shown_url(file.url)}: {', '.join(map(repr, seen))} makes these columns text: {', '.join(names):.500}; "
            f"if it means a missing value, pass null_values={null_values}, or to `jobrunner head` "
            f"--format {format_argument}"
        )


@lru_cache(maxsize=256)
def _warn_once(message: str) -> None:
    """Log a warning only once, although several actions may infer the same schema."""
    logger.warning("%s", message)
