"""The stored form of a materialized dataset without a schema: a line of Base64 for each record, or for each batch.

Batches stay batches, because Python values would lose their types. Rows with a schema are ordinary Arrow files.
"""

import base64
from collections.abc import Iterator, Sequence

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.dataset.operators import Operator, small_batches
from jobrunner.engine.functions.pickling import PortablePickler, load_portable, portable_names


class EncodeRecords(Operator, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[tuple[bytes, str]]:
        pickler = PortablePickler()
        return ((base64.b64encode(pickler.dumps(record)), "") for record in items)


class RecordDecoder:
    """It holds the classes of the job that has written the records, so they ship with each job that reads them."""

    def __init__(self, classes: Sequence[type]) -> None:
        self._classes = portable_names(classes)

    def __call__(self, line: str) -> object:
        return load_portable(base64.b64decode(line), self._classes)


class EncodeBatches(Operator, frozen=True):
    takes = "batches"

    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator[tuple[bytes, str]]:
        for batch in small_batches(items):
            stream = pa.BufferOutputStream()
            with pa.ipc.new_stream(stream, batch.schema) as writer:
                writer.write_batch(batch)
            yield base64.b64encode(stream.getvalue()), ""


def decode_batches(lines: "pa.RecordBatch") -> Iterator["pa.RecordBatch"]:
    for line in lines.column("line"):
        yield from pa.ipc.open_stream(base64.b64decode(line.as_buffer()))
