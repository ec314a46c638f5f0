"""The parts of a finished attempt as the output of a new one, converted if the output's schema has widened since.

    part ─┬─► a copy, if it has the output's types
          └─► its rows, from the part itself or from its row copy ─► the wider types ─► the format's writer

Running the task again would give the wider part too, but would repeat the calls of its functions.
"""

import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import BinaryIO, cast

import msgspec
import pyarrow as pa

from jobrunner.commit.directory.attempt import OutputWriter, finishing_in_background
from jobrunner.commit.directory.paths import renumbered_part
from jobrunner.data.columns.conversion import conform_batch
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.outputs import StoredPart, part_sink, writing, writing_rows
from jobrunner.data.formats.registry import is_built_in, row_output
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.formats.values.row_copies import copied_batches
from jobrunner.data.formats.values.spool import WriterContext
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.runtime.outputs import OutputObserver, open_files, write_rows
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Start
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData
from jobrunner.support.spec.column_types import is_row_schema, merge_schemas
from jobrunner.support.spec.plan_values import InputFile, OutputPlan
from jobrunner.support.system.files import make_directories, open_with_named_errors, remove_tree

_DAMAGED = "their output is damaged"
_NARROW = "other parts have wider column types"


class ReuseError(Exception):
    """A finished task cannot be reused. The message completes the sentence "the tasks run because ..."."""


class FinishedPart(msgspec.Struct, frozen=True):
    """A file of a finished attempt. Both functions raise ReuseError if what they read is gone."""

    file: OutputFile
    content: Callable[[], Iterable[bytes]]
    row_copy: Callable[[], Iterable[bytes]]  # See `row_copies.py`.


class PartCopier(msgspec.Struct, frozen=True):
    """Writes the files of the attempt `start`. `scratch` is a directory for temporary files."""

    plan: JobPlan
    start: Start
    scratch: str
    observer: OutputObserver

    def copy(self, parts: Sequence[FinishedPart]) -> list[OutputFile]:
        """Return the sealed files. Raises ReuseError, and the errors of the output's storage and format."""
        given = self.start.schemas | {self.plan.stage(self.start.attempt.stage).output: self.start.schema}
        files = [part.file for part in parts]
        wider = {
            name: _wider_schema(schema, [file for file in files if file.output == name])
            for name, schema in given.items()
        }

        with open_files(self.plan, self.start) as output:
            with finishing_in_background() as finish:
                for part in parts:
                    file = part.file
                    number = self.plan.part_number(self.start.attempt, file.output)
                    writer = output.create(renumbered_part(file.file, number), file.output)
                    self.observer.on_file(file.output, writer)
                    if schema := wider.get(file.output):
                        self._convert(part, writer, schema)
                    else:
                        _copy_content(part, writer)
                    writer.records = file.records
                    # A task without records has written its empty part as one of pairs.
                    has_become_rows = schema and is_row_schema(schema) and file.types and not is_row_schema(file.types)
                    writer.types = "{}" if has_become_rows else file.types
                    # Only the first file of an output has a schema.
                    writer.schema = file.schema and (schema or file.schema)
                    finish(writer)
            return output.seal()

    def _convert(self, part: FinishedPart, writer: OutputWriter, schema: str) -> None:
        output = self.plan.outputs.get(part.file.output, self.plan.output)
        try:
            if not is_row_schema(schema):
                self._convert_pairs(part, writer, output, schema)
            elif part_sink(row_output(output).format).shares_schema:
                self._convert_rows(part, writer, row_output(output), schema)
            else:
                # Only the types of the partition columns have changed, which no file has.
                _copy_content(part, writer)
        except CorruptData:
            raise ReuseError(_DAMAGED) from None
        except ColumnTypeError:
            # Running the task gives the error that names the value.
            raise ReuseError(_NARROW) from None

    def _convert_rows(self, part: FinishedPart, writer: OutputWriter, output: OutputPlan, schema: str) -> None:
        file_schema = RowBuffer(output.format, schema).file_schema()
        batches = (conform_batch(batch, file_schema) for batch in self._batches_in(part, output))
        with writing_rows(output, cast(BinaryIO, writer), file_schema) as rows:
            write_rows(rows, batches, self.observer.row_copy_of(writer, output))
        if rows.records != part.file.records:
            raise ReuseError(_DAMAGED)

    def _batches_in(self, part: FinishedPart, output: OutputPlan) -> Iterator[pa.RecordBatch]:
        if not part.file.records:
            return
        sink = part_sink(output.format)
        read_batches = sink.batch_reader()
        if sink.is_lossless and read_batches is not None:
            with self._downloaded(part.content(), part.file.checksum) as file:
                yield from filter(len, read_batches(file))
        else:
            with self._downloaded(part.row_copy()) as file:
                yield from copied_batches(file)

    def _convert_pairs(self, part: FinishedPart, writer: OutputWriter, output: OutputPlan, schema: str) -> None:
        file = part.file
        # The reader of the user's own format need not give back what was written.
        if file.records and not is_built_in(output.format):
            raise ReuseError(_NARROW)
        stored = StoredPart(
            name=file.file,
            file=InputFile(file.file, file.bytes, mtime_ns=-1),
            types=json.loads(file.schema),
            blocks=lambda: iter(part.content()),
            open=lambda: self._downloaded(part.content(), file.checksum),
        )
        with writing(output, cast(BinaryIO, writer), schema, WriterContext(self._scratch_directory)) as pairs:
            if file.records:
                pairs.write_pairs(part_sink(output.format).read_back(stored))

    @contextmanager
    def _downloaded(self, chunks: Iterable[bytes], checksum: str = "") -> Iterator[BinaryIO]:
        """Yield a seekable file with these bytes. Raises ReuseError unless they have the `checksum`, if given."""
        path = os.path.join(self._scratch_directory(), "earlier-part")
        crc = 0
        try:
            with open_with_named_errors(path) as file:
                for chunk in chunks:
                    crc = crc32(chunk, crc)
                    file.write(chunk)
            if checksum not in ("", f"crc32:{crc:08x}"):
                raise ReuseError(_DAMAGED)
            with open(path, "rb") as file:
                yield file
        finally:
            remove_tree(path)

    def _scratch_directory(self) -> str:
        make_directories(self.scratch, levels=2)  # <job>/<slot>
        return self.scratch


def _copy_content(part: FinishedPart, writer: OutputWriter) -> None:
    for chunk in part.content():
        writer.write(chunk)
    writer.flush()
    copied = writer.describe(part.file.output)
    if (copied.bytes, copied.checksum) != (part.file.bytes, part.file.checksum):
        raise ReuseError(_DAMAGED)


def _wider_schema(schema: str, files: Sequence[OutputFile]) -> str:
    """Return the schema to which an attempt's files of one output must be converted, or "". Raises ReuseError."""
    written = next((file.schema for file in files if file.schema), "")
    has_pairs = not is_row_schema(written) and any(file.records for file in files)
    merged = merge_schemas(schema, written)
    # Running the task gives the error that names the conflict.
    if merged is None or (has_pairs and is_row_schema(schema)):
        raise ReuseError(_NARROW)
    return merged if written and merged != written else ""
