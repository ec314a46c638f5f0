"""Reading the fields of records by name.

A row that lacks a field has None there, as in SQL. But if no record has the field, its name is a mistake, and the
job fails. No single task can tell, so tasks report what they have seen (see protocol/tally.py).
"""

import sys
from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, TypeVar

from jobrunner.data.columns.fields import as_row
from jobrunner.engine.functions.context import refute, suspect
from jobrunner.support.errors import Fatal

_Error = TypeVar("_Error", bound=BaseException)
_SHOWN_FIELDS = 20
_MISSING = object()


def blame(error: _Error, record: object) -> _Error:
    """Make the failure report show this record, and return the error."""
    from jobrunner.engine.runtime.user_code import blame_record

    blame_record(error, record)
    return error


class FieldReader:
    """Reads fields by name in one task, and reports which of `names` it has seen. `method` is named in errors."""

    def __init__(self, method: str, names: Sequence[str]) -> None:
        self.unseen = set(names)
        self._method = method
        self._suspected: set[str] = set()

    def column(self, records: Sequence[Any], name: str, *, are_dicts: bool = False) -> list[object]:
        """Return a field of each record. Raises Fatal."""
        if not (are_dicts or {dict}.issuperset(map(type, records))):
            return [self.field(record, name) for record in records]
        if name in self.unseen:
            self.field(next((record for record in records if name in record), records[0]), name)
        return list(map(dict.get, records, repeat(sys.intern(str(name)))))  # Identical keys compare fastest.

    def field(self, record: Any, name: str) -> object:
        """Return a field, or None if the row lacks it. Raises Fatal for a record that is not a row."""
        is_mapping = type(record) is dict or isinstance(record, Mapping)
        if is_mapping:
            value = record.get(name, _MISSING)
        else:
            value = getattr(record, name, _MISSING)
        if value is not _MISSING and (is_mapping or not callable(value)):
            if name in self.unseen:
                self.unseen.remove(name)
                refute(self._no_record_has(name))
            return value
        if hasattr(record, "_asdict"):
            row = record._asdict()
        else:
            row = as_row(record)
        if row is None:
            found = f"a record of type {type(record).__name__}, which has no field {name!r}"
            error = Fatal(f"{self._method}: found {found}; pass a function instead of a name")
            raise blame(error, record) from None
        if name in self.unseen and name not in self._suspected:
            self._suspected.add(name)
            names = ", ".join(map(repr, list(row)[:_SHOWN_FIELDS]))
            suspect(
                self._no_record_has(name), f"; one has the fields {names:.500}" if row else "; one has no fields at all"
            )
        return None

    def _no_record_has(self, name: str) -> str:
        return f"{self._method}: no record has the field {name!r}"
