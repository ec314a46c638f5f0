"""The first rows of a file, directory or table, for `jobrunner head`. The format is detected unless it is given."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice

import pyarrow as pa

from jobrunner.client.job import Input
from jobrunner.client.submission.input_check import check_directories
from jobrunner.commit.reader import NoOutput, Output, manifest_of, open_output
from jobrunner.connectors.database.address import parse_address
from jobrunner.data.columns.rows import decode_arrow_schema
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.detection import is_zip
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.readers import open_range, open_split
from jobrunner.data.formats.registry import input_format, require_extras
from jobrunner.data.formats.values.batches import batch_of_rows
from jobrunner.data.storage.listing import list_first, list_sources, refuse_inputs
from jobrunner.data.storage.urls import compression_of, is_database_url, is_local, local_path, shown_url
from jobrunner.dataset.api.display import shown_column
from jobrunner.dataset.cache.contents import is_cache, stored_answers
from jobrunner.dataset.operators.tables.exchange import HeadRows
from jobrunner.dataset.scans.factory import open_scan
from jobrunner.dataset.scans.interface import local_context
from jobrunner.lakehouse.commit.discovery import find_table
from jobrunner.support.errors import CorruptData, JobrunnerError, SpecError, TaskError
from jobrunner.support.settings.structs import Settings

_FORMAT_BY_EXTENSION = {
    ".parquet": "parquet", ".parq": "parquet", ".pq": "parquet", ".arrow": "arrow", ".arrows": "arrow",
    ".feather": "arrow", ".ipc": "arrow", ".orc": "orc", ".avro": "avro", ".csv": "csv", ".tsv": "csv",
    ".json": "jsonl", ".jsonl": "jsonl", ".ndjson": "jsonl", ".warc": "warc", ".seq": "sequence",
}  # fmt: skip

# Their files provide the column types. For other outputs, the manifest does.
_TYPED_FORMATS = ("parquet", "arrow")

# The number of file names that are searched for a known extension.
_FILES_EXAMINED = 20

# The number of further rows that are searched for the type of a column that has only None.
_ROWS_EXAMINED = 1_000


def first_rows(url: str, count: int, *, format: str | None, settings: Settings) -> pa.Table:
    """Return up to `count` records as a table, even if they are not rows. Raises SpecError or CorruptData."""
    try:
        if format is None and is_database_url(url):
            address = parse_address(url)
            raise SpecError(f"head: name a table, as in `jobrunner head TABLE --format 'database:url={address}'`")
        if format is None:
            output = _output_at(url)
            if output is not None and _format_name(output) not in _TYPED_FORMATS:
                return _table_of_output(output, count)
            if output is None and is_cache(url):
                return _table_of_records(stored_answers(url), count, is_pair=False)
            format = _detect_format(url) if output is None else _format_name(output)
        resolved_format = input_format(format)
        scan = open_scan(Input(url, resolved_format), settings)
        if scan is None:
            # The format has no known columns.
            return _table_of_records(_records(url, resolved_format, settings), count, is_pair=False)
        batches = scan.narrow(scan.schema.names, []).read()  # All columns, and no filter.
        return pa.Table.from_batches(HeadRows(count).run(batches), scan.schema)
    except TaskError as error:
        # TaskError would wrongly suggest that a job has run.
        raise SpecError(error.message) from error
    except OSError as error:
        raise SpecError(shown_url(f"{url} cannot be read: {error.strerror or error}")) from error


def _output_at(url: str) -> Output | None:
    has_file_extension = os.path.splitext(url)[1].lower() in _FORMAT_BY_EXTENSION
    if has_file_extension and not (is_local(url) and os.path.isdir(local_path(url))):
        return None
    try:
        return open_output(url)
    except NoOutput, CorruptData:
        # Spark also writes a _SUCCESS file. Input validation reports real problems.
        return None


def _format_name(output: Output) -> str:
    entry = manifest_of(output).format_of(output.name)
    if entry is None:
        return ""
    return entry.type


def _table_of_output(output: Output, count: int) -> pa.Table:
    entry = manifest_of(output).format_of(output.name)
    if entry is not None and entry.schema:
        with suppress(ColumnTypeError):
            batch = batch_of_rows(list(islice(output, count)), decode_arrow_schema(entry.schema))
            return pa.Table.from_batches([batch])
    return _table_of_records(output, count, is_pair=output.columns is None)


def _detect_format(url: str) -> str:
    if table := find_table(url):
        return table.kind
    files, problems = list_first(url, _FILES_EXAMINED)
    refuse_inputs(problems)
    for file in files:
        # `link` is the path of a symlink to the file.
        name = (file.link or file.url).partition("?")[0].lower()
        if compression_of(name) or is_zip(name):
            name = os.path.splitext(name)[0]
        if format := _FORMAT_BY_EXTENSION.get(os.path.splitext(name)[1]):
            return format
    return "text"


def _records(url: str, format: InputFormat, settings: Settings) -> Iterator[object]:
    require_extras([format])
    context = local_context(settings.input)
    if not isinstance(format, FileInputFormat):
        for split in format.splits([url], context):
            yield from chain.from_iterable(open_split(format, split, context))
        return
    files = check_directories(list_sources([[url]]), refuses=settings.input.directory_checks == "fail").files
    for file in files:
        format.check_files([file], context)
        yield from chain.from_iterable(open_range(format, ByteRange(file, 0, abs(file.bytes), context)))


def _table_of_records(records: Iterable[object], count: int, *, is_pair: bool) -> pa.Table:
    """Return the first records as a table. With `is_pair`, a tuple of two is a key and its value."""
    remaining_rows = (_as_row(record, is_pair=is_pair) for record in records)
    rows = list(islice(remaining_rows, max(1, count)))
    values = {name: [row.get(name) for row in rows] for name in dict.fromkeys(chain.from_iterable(rows))}
    all_none_names = {name for name, column in values.items() if all(value is None for value in column)}
    for name, value in _first_values(all_none_names, remaining_rows).items():
        # This value determines the column's type, and is sliced off below.
        values[name].append(value)
    columns = [shown_column(column).slice(0, min(count, len(rows))) for column in values.values()]
    return pa.Table.from_arrays(columns, [str(name) for name in values])


def _first_values(names: set[object], rows: Iterator[dict[object, object]]) -> dict[object, object]:
    examples: dict[object, object] = {}
    if not names:
        return examples

    # These rows are not shown, so errors in them are ignored.
    with suppress(JobrunnerError, OSError):
        for row in islice(rows, _ROWS_EXAMINED):
            examples |= {name: row[name] for name in names - examples.keys() if row.get(name) is not None}
            if len(examples) == len(names):
                break
    return examples


def _as_row(record: object, *, is_pair: bool) -> dict[object, object]:
    if isinstance(record, dict):
        return record
    if is_pair and isinstance(record, tuple) and len(record) == 2:
        return {"key": record[0], "value": record[1]}
    if isinstance(record, str):
        return {"line": record}
    return {"record": record}
