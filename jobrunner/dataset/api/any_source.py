"""A dataset of whatever is at a URL, for `jobrunner head`: files, an output, a table or a cache of answers."""

import os
from contextlib import suppress
from itertools import islice
from typing import Any

from jobrunner.commit.reader import NoOutput, Output, manifest_of, open_output
from jobrunner.connectors.database.address import parse_address
from jobrunner.data.columns.rows import decode_arrow_schema
from jobrunner.data.formats.detection import is_zip
from jobrunner.data.storage.listing import list_first, refuse_inputs
from jobrunner.data.storage.urls import compression_of, is_database_url, is_local, local_path
from jobrunner.dataset.api.dataset import Dataset
from jobrunner.dataset.api.sources import from_items, read
from jobrunner.dataset.cache.contents import is_cache, stored_answers
from jobrunner.lakehouse.commit.discovery import find_table
from jobrunner.support.errors import CorruptData, SpecError

_FORMAT_BY_EXTENSION = {
    ".parquet": "parquet", ".parq": "parquet", ".pq": "parquet", ".arrow": "arrow", ".arrows": "arrow",
    ".feather": "arrow", ".ipc": "arrow", ".orc": "orc", ".avro": "avro", ".csv": "csv", ".tsv": "csv",
    ".json": "jsonl", ".jsonl": "jsonl", ".ndjson": "jsonl", ".warc": "warc", ".seq": "sequence",
}  # fmt: skip

# Their files provide the column types. For other outputs, the manifest does.
_TYPED_FORMATS = ("parquet", "arrow")

# The number of file names that are searched for a known extension.
_FILES_EXAMINED = 20


def dataset_at(url: str, *, rows_min: int) -> Dataset[Any]:
    """Return a dataset of at least the first `rows_min` records at a URL. Raises SpecError, CorruptData or OSError."""
    if is_database_url(url):
        address = parse_address(url)
        raise SpecError(f"head: name a table, as in `jobrunner head TABLE --format 'database:url={address}'`")
    output = _output_at(url)
    if output is None:
        return from_items(islice(stored_answers(url), rows_min)) if is_cache(url) else read(url, _detect_format(url))

    entry = manifest_of(output).format_of(output.name)
    if entry is not None and entry.type in _TYPED_FORMATS:
        return read(url, entry.type)
    records = list(islice(output, rows_min))
    if entry is not None and entry.schema:
        # Text does not give every type back.
        with suppress(SpecError):
            return from_items(records, schema=decode_arrow_schema(entry.schema))
    return from_items({"key": each[0], "value": each[1]} if isinstance(each, tuple) else each for each in records)


def _output_at(url: str) -> Output | None:
    has_file_extension = os.path.splitext(url)[1].lower() in _FORMAT_BY_EXTENSION
    if has_file_extension and not (is_local(url) and os.path.isdir(local_path(url))):
        return None
    try:
        return open_output(url)
    except NoOutput, CorruptData:
        # Spark also writes a _SUCCESS file. Input validation reports real problems.
        return None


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
