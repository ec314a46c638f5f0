"""The operators that save the field names of records. See `dataset/operators/fields.py`."""

from collections.abc import Collection, Iterator
from itertools import chain
from typing import Any

from jobrunner.data.columns.fields import as_row
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import KnownFields
from jobrunner.engine.functions.context import dismiss, task

FIELDS_MAX = 10_000


class NoteFields(Operator, frozen=True):
    """Pass the records through, and save their field names until all `needed_names` have been seen."""

    step: int  # The index of the stage's `FieldStep` after which `known_fields` adds the saved names.
    needed_names: tuple[str, ...] | None  # None if all names are needed.
    is_certain: bool  # Whether the names surely belong to the dataset. A user's function may also emit error records.
    may_peek: bool  # True if an item can be read without calling a user's function.

    def run(self, items: Iterator[object]) -> Iterator[object]:
        # After rows have been spread, an operator may run several times in one task.
        fields: KnownFields = task().noted_fields.get(self.step, dict)()
        noting_items = self._note_fields(items, fields)

        def noted() -> KnownFields:
            # Nothing may have been read yet, as with limit(0).
            if self.may_peek and not fields:
                next(noting_items, None)
            return fields

        task().noted_fields[self.step] = noted
        return chain(noting_items, items)

    def _note_fields(self, items: Iterator[object], fields: KnownFields) -> Iterator[object]:
        seen = set[object]()
        for item in items:
            names = item if type(item) is dict else self.names_in(item, seen)
            if seen.issuperset(names):
                yield item
                continue
            seen.update(names)
            fields |= {name: self.is_certain and name is not None for name in names}
            yield item
            if len(seen) > FIELDS_MAX or (self.needed_names and seen.issuperset(self.needed_names)):
                return

    def names_in(self, item: Any, seen: set[object]) -> Collection[object]:
        """Return the fields of an item. Those in `seen` may be left out."""
        # Functions often return None for unparsable input, so ignore it.
        row = {} if item is None else as_row(item)
        # The name None stands for a record that is not a row.
        return [None] if row is None else row


class NoteChunkFields(NoteFields, frozen=True):
    takes = gives = "chunks"  # The input and output items are batches of records without a schema.

    def names_in(self, item: Any, seen: set[object]) -> Collection[object]:
        rows = item.records if item.are_dicts else [NoteFields.names_in(self, row, seen) for row in item.records]
        if not item.has_own_fields or len(seen.union(*rows)) == len(seen):
            return list(item.computed)
        return dict.fromkeys(chain(*rows, item.computed))


class NoteBatchFields(NoteFields, frozen=True):
    takes = gives = "batches"

    def names_in(self, item: Any, seen: set[object]) -> Collection[object]:
        return list(item.schema.names)


class FindNestedFields(Operator, frozen=True):
    """Pass the records through, and dismiss the errors of later calls about the nested fields that they have."""

    wanted: tuple[tuple[tuple[str, ...], str], ...]  # The path of each field, and the key of its provisional error.

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return chain(self._search(items), items)

    def _search(self, items: Iterator[object]) -> Iterator[object]:
        unseen = set(self.wanted)
        for item in items:
            for path, key in list(unseen):
                if self.has_path(item, path):
                    unseen.remove((path, key))
                    dismiss(key)

            yield item
            if not unseen:
                return

    def has_path(self, item: Any, path: tuple[str, ...]) -> bool:
        return _has_path(item, path)


class FindNestedChunkFields(FindNestedFields, frozen=True):
    takes = gives = "chunks"

    def has_path(self, item: Any, path: tuple[str, ...]) -> bool:
        from jobrunner.dataset.operators.records.pruned_columns import PrunedColumn  # Lazy, because it imports pyarrow.

        column = item.computed.get(path[0])
        if column is None:
            return item.has_own_fields and _has_path(item.records, path)
        if isinstance(column, PrunedColumn) and not column.may_have(path[1:]):
            return False
        return _has_path(column.values(), path[1:])


def _has_path(value: object, path: tuple[str, ...]) -> bool:
    """Return whether a row, or any item of a list, has a nested field."""
    if isinstance(value, list):
        return any(_has_path(item, path) for item in value)

    row = as_row(value) or {}
    return path[0] in row and (len(path) == 1 or _has_path(row[path[0]], path[1:]))
