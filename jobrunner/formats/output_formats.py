"""Writer selection by output format."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, Protocol, cast

from jobrunner.formats.record_writers import PairWriter
from jobrunner.formats.text import TextWriter
from jobrunner.spec.formats import Arrow, Csv, JsonLines, Lines, Parquet, Records
from jobrunner.spec.plan_values import OutputPlan
from jobrunner.storage.compression import CompressingWriter
from jobrunner.storage.urls import compression_of


class Described(Protocol):
    """A file that carries metadata about its content, such as `commit.attempt.OutputWriter`."""

    records: int
    types: str
    schema: str


@contextmanager
def writing(plan: OutputPlan, file: BinaryIO, schema: str = "") -> "Iterator[TextWriter | PairWriter]":
    """Open a writer on `file`, compressing if the extension calls for it. Leaving the context finalizes the file.

    For table formats, `schema` is the schema of the parts sealed so far.
    """
    compression = compression_of(plan.extension)
    compressing = CompressingWriter(file, compression) if compression else None
    writer = open_writer(plan, cast(BinaryIO, compressing) if compressing else file, schema)
    yield writer
    writer.close()
    if compressing:
        compressing.close()


def describe(file: Described, writer: "TextWriter | PairWriter") -> None:
    """Copy the record count, types and schema from a writer to its file."""
    file.records, file.types, file.schema = writer.records, writer.types, writer.schema


def open_writer(plan: OutputPlan, file: BinaryIO, schema: str = "") -> "TextWriter | PairWriter":
    """Open a writer without compression. The caller closes `file`."""
    from jobrunner.formats import record_writers

    match plan.format:
        case Lines():
            return record_writers.LinesWriter(file)
        case Records(length=length):
            return record_writers.RecordsWriter(file, length)
        case Csv(delimiter=delimiter):
            return record_writers.CsvWriter(file, delimiter)
        case JsonLines():
            return record_writers.JsonWriter(file)
        case Parquet() | Arrow():
            from jobrunner.formats.table_writers import TableWriter

            return TableWriter(file, parquet=isinstance(plan.format, Parquet), schema=schema)
    return TextWriter(file)
