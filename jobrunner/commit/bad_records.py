"""`open_output(url, name="bad_records")`: the records that committed jobs stored because of `on_error="keep"`."""

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from jobrunner.commit.manifest import Manifest, Part
from jobrunner.commit.reader import Output
from jobrunner.data.formats.lazy_imports import pa, value_batches
from jobrunner.data.formats.textual.lines import split_lines
from jobrunner.protocol.values import BAD_RECORDS_NAME
from jobrunner.support.spec.job_key import text_of

if TYPE_CHECKING:
    import pyarrow.dataset as ds

_BATCH_ROWS = 1_024
_COLUMN_TYPES = {
    "job_id": "string",
    "function": "string",
    "file": "string",
    "byte": "int64",
    "line": "int64",
    "reason": "string",
    "record": "string",
    "is_cut": "bool",  # True if `record` was truncated.
}


class KeptRecords(Output):
    """The kept records of one or more jobs, oldest job first. In Arrow, `record` is JSON text."""

    def __init__(self, url: str, manifests: Sequence[Manifest]) -> None:
        self._open(url, manifests[-1], BAD_RECORDS_NAME)
        self._manifests = manifests

    @property
    def parts(self) -> list[Part]:
        return [part for manifest in self._manifests for part in manifest.bad_records]

    @property
    def columns(self) -> list[str]:
        return list(_COLUMN_TYPES)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for manifest in self._manifests:
            # The files do not contain the job's id, because a resumed run copies files from an earlier run.
            job_id = text_of(manifest.key) or manifest.job
            defaults = dict.fromkeys(_COLUMN_TYPES) | {"job_id": job_id, "is_cut": False}
            for part in manifest.bad_records:
                for line in split_lines(self.blocks(part)):
                    yield defaults | json.loads(line)

    def _batch_reader(self) -> "pa.RecordBatchReader":
        schema = pa.schema(_COLUMN_TYPES)
        return pa.RecordBatchReader.from_batches(schema, self._record_batches(schema))

    def _record_batches(self, schema: "pa.Schema") -> Iterator["pa.RecordBatch"]:
        rows = (row | {"record": json.dumps(row["record"], ensure_ascii=False)} for row in self)
        while chunk := list(islice(rows, _BATCH_ROWS)):
            yield value_batches.batch_of_rows(chunk, schema)

    def arrow(self, **options: Any) -> "ds.Dataset":
        """Return a pyarrow.dataset.Dataset that holds all records in memory."""
        import pyarrow.dataset

        return pyarrow.dataset.dataset(self._batch_reader().read_all(), **options)
