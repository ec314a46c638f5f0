"""The stored form of a materialized dataset without a schema: a line of Base64 for each record, or for each batch.

Batches stay batches, because Python values would lose their types. Rows with a schema are ordinary Arrow files.
A second output has the field names, because a field exists even if a filter has dropped all records that have it.
"""

import base64
import json
from collections.abc import Iterator, Sequence

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.dataset.operators.chain import Operator, small_batches
from jobrunner.dataset.operators.fields import FieldStep, KnownFields, add_known_fields, known_fields
from jobrunner.engine.functions.context import named_output
from jobrunner.engine.functions.pickling import PortablePickler, load_portable, portable_names, short_portable_names
from jobrunner.engine.runtime.bad_results import converted_results
from jobrunner.protocol.values import FIELDS_OUTPUT


class EncodeRecords(Operator, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[tuple[bytes, str]]:
        pickler = PortablePickler()
        return ((base64.b64encode(data), "") for data in converted_results(pickler.dumps, items))


class RecordDecoder:
    """It holds the classes of the job that has written the records, so they ship with each job that reads them."""

    def __init__(self, classes: Sequence[type]) -> None:
        self._classes = portable_names(classes) | short_portable_names(classes)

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


class StoreFields(Operator, frozen=True):
    """Pass the lines through, and then write the field names that the task knows."""

    steps: tuple[FieldStep, ...]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        yield from items
        known = known_fields(self.steps)
        fields = [(name, is_certain) for name, is_certain in known.items() if isinstance(name, str | int | None)]
        named_output(FIELDS_OUTPUT).write({"fields": json.dumps(fields)})


def stored_fields(url: str) -> KnownFields:
    from jobrunner.commit.reader import open_output  # Lazy, because workers import this module too.

    fields: KnownFields = {}
    for row in open_output(url, name=FIELDS_OUTPUT):
        add_known_fields(fields, dict(json.loads(row["fields"])))
    return fields
