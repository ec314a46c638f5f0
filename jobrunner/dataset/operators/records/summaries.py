"""The one message in which field names, and the types of keys, reach a later stage.

A task writes a `Summary` once it has seen all of its records. If the rows keep their order, it follows them, so no
task waits for another. If they are shuffled, it is the header of the task's output, and all headers are merged and
broadcast.
"""

from collections.abc import Iterable
from itertools import chain

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of
from jobrunner.data.columns.fields import Fields, as_row
from jobrunner.dataset.operators.chain import slices_of
from jobrunner.dataset.operators.fields import KnownFields, add_known_fields
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.records.field_notes import FIELDS_MAX
from jobrunner.dataset.operators.records.key_families import KeyFamily
from jobrunner.dataset.operators.records.key_numbers import KeyNumbers
from jobrunner.dataset.operators.tables.exchange import SUMMARY_COLUMN, broadcast
from jobrunner.dataset.operators.tables.packing import pickled, unpacked
from jobrunner.support.errors import NonRetryableError


class Summary(msgspec.Struct):
    """What a stage must know about all records of one input, also about those that were dropped before it."""

    fields: Fields = {}  # For a join: the fields of the rows, in order of appearance. All values are None.
    has_non_rows: bool = False
    key_families: set[KeyFamily] = set()
    argument_types: dict[pa.DataType, None] = {}  # For a window, as an ordered set.
    # The dataset's fields, including those of dropped records, and whether each is certain. A field is uncertain if it
    # was only assumed for an empty side, or seen only in a function's results that were then filtered out.
    known: KnownFields = {}
    key_numbers: set[KeyNumbers] = set()

    @classmethod
    def merged(cls, batches: Iterable[pa.RecordBatch]) -> "Summary":
        """Combine results of `to_batch`."""
        summary = cls()
        for batch in batches:
            for fields, has_non_rows, families, argument_types, known, *numbers in unpacked(batch.column(0)):
                summary.add_fields(fields)
                summary.has_non_rows |= has_non_rows
                summary.key_families.update(families)
                summary.argument_types |= argument_types
                add_known_fields(summary.known, known)
                summary.key_numbers.update(numbers)
        return summary

    def to_batch(self) -> pa.RecordBatch:
        # The pickle of a set would differ between attempts.
        values = self.fields, self.has_non_rows, sorted(self.key_families), self.argument_types, self.known
        return batch_of({SUMMARY_COLUMN: pickled([(*values, *sorted(self.key_numbers))])}, 1)

    def add_chunk(self, chunk: Chunk) -> None:
        rows = chunk.records if chunk.are_dicts else [row for row in map(as_row, chunk.records) if row is not None]
        self.has_non_rows |= len(rows) < len(chunk)
        self.add_fields(chain(*rows[:1], chunk.computed, *filter(None, rows)))

    def add_fields(self, names: Iterable[object]) -> None:
        self.fields.update(dict.fromkeys(names))
        if len(self.fields) > FIELDS_MAX:
            raise NonRetryableError(
                f"join: the rows have more than {FIELDS_MAX} different field names; nest such data in one field"
            )

    @property
    def has_only_non_rows(self) -> bool:
        return self.has_non_rows and not self.fields

    @property
    def is_empty(self) -> bool:
        return not (self.fields or self.has_non_rows)

    def add_unseen_fields(self, declared_names: Iterable[object] | None) -> None:
        """Add the fields of dropped records. If the side is empty, assume the fields that the user has declared."""
        assumed_names = []
        if self.is_empty:
            assumed_names = list(self.known if declared_names is None else declared_names)
        certain_names = list(self.fields)
        if not self.has_only_non_rows:
            certain_names += [name for name, is_certain in self.known.items() if is_certain]
        self.known = dict.fromkeys(assumed_names, False) | dict.fromkeys(certain_names, True)
        # The name None stands for records that are not rows.
        self.has_non_rows |= None in assumed_names
        self.add_fields(name for name in self.known if name is not None)


def summaries(edge: int) -> list[Summary]:
    """Return the summary of each input, given the position of the broadcast edge from `MergeSummaries`."""
    return [Summary.merged([row]) for row in slices_of(broadcast([edge]), 1)]
