"""Pick the writer for an output format."""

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
    """A file with a description of its content, such as `commit.attempt.OutputWriter`."""

    records: int
    types: str
    schema: str


@contextmanager
def writing(plan: OutputPlan, file: BinaryIO, schema: str = "") -> "Iterator[TextWriter | PairWriter]":
    """Open a writer to `file`, with compression if the extension says so. Leaving the context writes the end of the
    file.

    `schema` is that of the parts that are already sealed, if the format is a table.
    """
    compression = compression_of(plan.extension)
    compressing = CompressingWriter(file, compression) if compression else None
    writer = open_writer(plan, cast(BinaryIO, compressing) if compressing else file, schema)
    yield writer
    writer.close()
    if compressing:
        compressing.close()


def describe(file: Described, writer: "TextWriter | PairWriter") -> None:
    """Set the description of a file from its writer."""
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
