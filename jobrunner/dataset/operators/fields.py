"""The fields of records without a schema, and reading them by name.

A row that lacks a field has None there, as in SQL. But if no record has the field, the name is probably misspelled, and
the job fails. No single task can detect this, so tasks report the fields they have seen (see protocol/tally.py).

A field is still considered to exist after a filter has dropped all records that have it. So a task *notes* (saves)
the names before records are dropped, applies its stage's `FieldStep`s to them, and sends the result to the next stage.
`records/field_notes.py` has the operators that note them. They travel in the `Summary` of `records/summaries.py`.
"""

import sys
from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, TypeVar

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.dataset.expressions.tree import without_temporary_names
from jobrunner.dataset.plan.graph import describe_clashes
from jobrunner.engine.functions.context import dismiss, fail_provisionally, task
from jobrunner.engine.runtime.user_code import blame_record
from jobrunner.support.error_text import describe_missing_field
from jobrunner.support.errors import NonRetryableError

# Maps each field name to whether it certainly belongs to the dataset. A field is uncertain if it occurred only in
# function results that were then filtered out, since these are often error records. A join uses the uncertain fields of
# a side only if that side is empty. The name None stands for records that are not rows.
KnownFields = dict[object, bool]

_Error = TypeVar("_Error", bound=BaseException)
_SHOWN_FIELDS = 20
_MISSING = object()


def blame(error: _Error, record: object) -> _Error:
    """Make the failure report show this record, and return the error."""
    blame_record(error, record)
    return error


class FieldReader:
    """Reads fields by name in one task, and reports which of `names` occur. Error messages start with `method`."""

    def __init__(self, method: str, names: Sequence[str], *, parents: tuple[str, ...] = ()) -> None:
        """`parents` is the path to the records, if they are nested in others."""
        self._parents = parents
        self._names = set(names)
        self.unseen = set(names)
        self._method = method
        self._place = f"{method}, in {'.'.join(parents)!r}" if parents else method
        self.reported: set[str] = set()  # The names that this task has reported as missing.

    def column(self, records: Sequence[Any], name: str, *, are_dicts: bool = False) -> list[object]:
        """Return a field of each record. Raises NonRetryableError."""
        if not (are_dicts or {dict}.issuperset(map(type, records))):
            return [self.field(record, name) for record in records]

        # Call `field` once, because it reports whether the field exists.
        if name in self.unseen:
            self.field(next((record for record in records if name in record), records[0]), name)
        # Interned strings compare fastest.
        return list(map(dict.get, records, repeat(sys.intern(str(name)))))

    def field(self, record: Any, name: str) -> object:
        """Return a field, or None if the row lacks it. Raises NonRetryableError for a record that is not a row."""
        is_mapping = type(record) is dict or isinstance(record, Mapping)
        if is_mapping:
            value = record.get(name, _MISSING)
        else:
            value = getattr(record, name, _MISSING)
        if value is not _MISSING and (is_mapping or not callable(value)):
            if name in self.unseen:
                self.unseen.remove(name)
                dismiss(missing_field_key(self._method, *self._parents, name))
            return value

        if hasattr(record, "_asdict"):
            row = record._asdict()
        else:
            row = as_row(record)
        if row is None:
            problem = f"a record of type {type(record).__name__} has no field {name!r}"
            error = NonRetryableError(f"{self._place}: {problem}; pass a function instead of a name")
            raise blame(error, record) from None

        if name in self.unseen and name not in self.reported:
            self.reported.add(name)
            fields = without_temporary_names(row)
            names = ", ".join(map(repr, fields[:_SHOWN_FIELDS]))
            fail_provisionally(
                missing_field_key(self._method, *self._parents, name),
                f"{self._place}: {describe_missing_field(name, set(fields) - self._names)}",
                f"; one record has the fields {names:.500}" if fields else "; one record has no fields at all",
            )
        return None


def missing_field_key(method: str, *path: str) -> str:
    """Return the key of the provisional error that no record has a field which the call `method` reads."""
    return repr(("field", method, *map(str.__str__, path)))


class FieldStep(msgspec.Struct, frozen=True, kw_only=True):
    """What an operation does with the fields of its input."""

    method: str = ""
    reads: Sequence[str] = ()
    keeps_others: bool = True  # If False, the result has only the `added` fields.
    dropped: Sequence[str] = ()
    renamed: Mapping[Any, str] = {}
    added: Sequence[str] = ()
    stored: KnownFields = {}  # The fields of a materialized dataset, if this step decodes one.
    join: str = ""  # The name of the join, if this step is a join. It adds the fields noted for its right side.

    def apply(self, fields: KnownFields) -> KnownFields:
        """Mark the fields that the operation reads as found, and return the fields of its result."""
        for name in fields.keys() & self.reads:
            dismiss(missing_field_key(self.method, str(name)))
        names = [name for name in fields if self.keeps_others and name not in self.dropped]
        passed = {self.renamed.get(name, name): fields[name] for name in names}
        return passed | self.stored | dict.fromkeys(self.added, True)


def add_known_fields(fields: KnownFields, others: KnownFields) -> None:
    fields |= {name: is_certain for name, is_certain in others.items() if not fields.get(name)}


def known_fields(steps: Sequence[FieldStep]) -> KnownFields:
    """Return the fields that exist after `steps`.

    Call it once the task's records have passed them. Raises NonRetryableError.
    """
    fields: KnownFields = {}
    for position, step in enumerate(steps):
        fields = step.apply(fields)
        # Each entry is a function that returns the fields.
        noted = task().noted_fields.get(position, dict)()
        if step.join and (clashes := [name for name in noted if noted[name] and fields.get(name)]):
            raise NonRetryableError(f"{step.join}: {describe_clashes(clashes)}")
        add_known_fields(fields, noted)
    return fields
