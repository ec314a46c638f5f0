"""Lance's data files. Each becomes one fragment of the table."""

import shutil
import tempfile
from collections.abc import Iterable, Iterator
from typing import BinaryIO

import pyarrow as pa
from lance.file import LanceFileReader, LanceFileWriter
from lance.fragment import DataFile, FragmentMetadata
from lance.schema import LanceSchema

import jobrunner as jr
from jobrunner import connectors

FILE_VERSION = "2.2"


class LanceWriter(jr.RowWriter):
    """A writer that fills a temporary file, because Lance cannot write to a stream."""

    def __init__(self, stream: BinaryIO, schema: pa.Schema) -> None:
        self._stream = stream
        self._directory = tempfile.TemporaryDirectory()
        self._path = f"{self._directory.name}/part.lance"
        self._writer = LanceFileWriter(self._path, schema, version=FILE_VERSION)

    def write_batch(self, batch: pa.RecordBatch) -> None:
        self._writer.write_batch(batch)

    def close(self) -> None:
        with self._directory:
            self._writer.close()
            with open(self._path, "rb") as file:
                shutil.copyfileobj(file, self._stream)


def read_footer(url: str) -> connectors.FileFooter:
    metadata = LanceFileReader(url, storage_options=connectors.object_store_options(url)).metadata()
    return connectors.FileFooter(metadata.schema, metadata.num_rows, metadata)


def fragment_of(file: connectors.DataFile, schema: pa.Schema) -> FragmentMetadata:
    """Describe a file of a table with this schema. The commit assigns the fragment's id."""
    field_ids = list(_leaf_ids(LanceSchema.from_pyarrow(schema).fields()))
    if file.footer.schema != schema or len(field_ids) != len(file.footer.columns):
        raise jr.SpecError(f"{file.path} does not have one column for each leaf of the table's schema")

    data_file = DataFile(
        file.path.removeprefix("data/"),
        fields=field_ids,
        column_indices=list(range(len(field_ids))),
        file_major_version=file.footer.major_version,
        file_minor_version=file.footer.minor_version,
        file_size_bytes=file.bytes,
    )
    return FragmentMetadata(id=0, files=[data_file], physical_rows=file.footer.num_rows)


def _leaf_ids(fields: Iterable) -> Iterator[int]:
    for field in fields:
        if field.children():
            yield from _leaf_ids(field.children())
        else:
            yield field.id()
