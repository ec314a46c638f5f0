"""Reading a Lance table. Each fragment is a split, in which Lance selects the columns and rows."""

import json
from collections.abc import Iterator, Sequence
from functools import partial

import pyarrow as pa

import jobrunner as jr
from jobrunner import connectors
from jobrunner_lance.table import LanceSnapshot, open_dataset


class LanceScan(connectors.TableScan):
    def __init__(self, snapshot: LanceSnapshot, columns: Sequence[str], *, is_latest: bool) -> None:
        self.schema = snapshot.schema_of(columns)
        self._snapshot = snapshot
        self._is_latest = is_latest

    def select(self, columns: Sequence[str], filter: connectors.ScanFilter) -> connectors.ScanSelection:
        condition = filter.condition.to_sql(self._test_sql)
        return connectors.ScanSelection(
            splits=partial(self._splits, list(columns), condition),
            snapshots=[self._snapshot] if self._is_latest else [],
            is_cheap_to_repeat=True,
        )

    def _splits(self, columns: list[str], condition: str | None, context: jr.ReadContext) -> Iterator[jr.InputSplit]:
        for fragment in self._snapshot.dataset.get_fragments():
            request = {
                "url": self._snapshot.location,
                "version": self._snapshot.version,
                "fragment": fragment.fragment_id,
                "files": [file.path for file in fragment.data_files()],
                "columns": columns,
                "condition": condition,
            }
            name = f"{self._snapshot.location}, fragment {fragment.fragment_id}"
            size = sum(file.file_size_bytes or 0 for file in fragment.data_files())
            yield jr.InputSplit(name, json.dumps(request).encode(), size)

    def _test_sql(self, test: connectors.ColumnTest) -> str | None:
        """Translate tests of integers and text. Lance may compare other types differently, as it does with NaN."""
        data_type = self.schema.field(test.column).type
        literals = [_literal(value, data_type) for value in test.values]
        if not literals or None in literals or not test.column.isidentifier():
            return None
        return f"`{test.column}` {test.operator} ({', '.join(literals)})"


def _literal(value: object, data_type: pa.DataType) -> str | None:
    if type(value) is int and pa.types.is_signed_integer(data_type) and value.bit_length() < data_type.bit_width:
        return str(value)
    if type(value) is str and data_type == pa.string() and value.isprintable() and not {"'", "\\"} & set(value):
        return f"'{value}'"
    return None


def read_fragment(split: jr.InputSplit) -> Iterator[pa.RecordBatch]:
    request = json.loads(split.data)
    fragment = open_dataset(request["url"], request["version"]).get_fragment(request["fragment"])
    if fragment is None or [file.path for file in fragment.data_files()] != request["files"]:
        raise jr.NonRetryableError(f"{split.name}: the table was replaced while the job ran; run the job again")

    # Lance must read some column even to count rows. jobrunner drops those that it has not asked for.
    columns = request["columns"]
    yield from fragment.to_batches(columns=columns, filter=request["condition"], with_row_id=not columns)
