"""Operators on the fields of rows: `select`, `with_columns`, `filter` by an expression, `drop`, `rename`, `explode`.

All but `Where` give dicts. `method` names the call in errors. Tasks report the fields that they have seen under it, so
two calls in one job need different names.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from jobrunner.data.formats.lazy_imports import object_reuse
from jobrunner.data.formats.values.fields import Fields, as_row
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.fields import FieldReader, blame
from jobrunner.dataset.operators import Operator
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import Fatal


class Compute(Operator, frozen=True):
    """The named results, which all see the input row. With `keeps_others`, they replace or follow its fields."""

    columns: tuple[tuple[str, Expression], ...]
    keeps_others: bool
    method: str = ""

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(expression for _, expression in self.columns)

    @property
    def reads(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for expression in self.expressions for name in expression.columns))

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        from jobrunner.dataset.records.chunks import chunks_of
        from jobrunner.dataset.records.evaluation import RowEvaluator

        method = self.method or ("with_columns" if self.keeps_others else "select")
        evaluator = RowEvaluator(method, [expression for _, expression in self.columns])
        for chunk in chunks_of(_rows_of(items, method)):
            columns = evaluator.evaluate(chunk)
            rows = chunk.records
            if not self.keeps_others:
                rows = [{} for _ in rows]
            for (name, _), values in zip(self.columns, columns, strict=True):
                for row, value in zip(rows, values, strict=True):
                    row[name] = value
            yield from chunk.replay(rows)


class Where(Operator, frozen=True):
    """The records for which the condition is true."""

    condition: Expression
    method: str = "filter"

    only_filters = True

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return (self.condition,)

    def run(self, items: Iterator[object]) -> Iterator[object]:
        from jobrunner.dataset.records.chunks import chunks_of
        from jobrunner.dataset.records.evaluation import RowEvaluator

        evaluator = RowEvaluator(self.method, [self.condition])
        for chunk in chunks_of(items):
            (results,) = evaluator.evaluate(chunk)
            for record, result in zip(chunk.replay(chunk.records), results, strict=True):
                if result is True or (result is not False and self._is_true(result, record)):
                    yield record

    def _is_true(self, result: object, record: object) -> bool:
        if result is None or is_missing(result):
            return False
        if type(result).__name__ not in ("bool", "bool_"):  # That of numpy.
            found = f"{self.condition} is {result!r:.200} of type {type(result).__name__}"
            raise blame(Fatal(f"{self.method}: {found}, allowed: true, false or None; write a comparison"), record)
        return bool(result)


class Drop(Operator, frozen=True):
    names: tuple[str, ...]
    method: str = "drop"

    @property
    def reads(self) -> tuple[str, ...]:
        return self.names

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        for row in _rows_of(items, self.method, self.names):
            kept = row.copy()
            for name in self.names:
                kept.pop(name, None)
            yield kept


class Rename(Operator, frozen=True):
    """Rows whose fields keep their places. `names` has pairs of an old and a new name, which apply all at once."""

    names: tuple[tuple[str, str], ...]
    method: str = "rename"

    @property
    def reads(self) -> tuple[str, ...]:
        return tuple(old for old, _ in self.names)

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        new_names: dict[object, object] = dict(self.names)
        old_names = [old for old, _ in self.names]
        introduced = {new for _, new in self.names} - set(old_names)
        for row in _rows_of(items, self.method, old_names):
            renamed = {new_names.get(name, name): value for name, value in row.items()}
            if len(renamed) < len(row) or not introduced.isdisjoint(row):
                raise blame(self._clash(row), row)
            yield renamed

    def _clash(self, row: Fields) -> Fatal:
        old_names = {old for old, _ in self.names}
        taken = {name for name in row if name not in old_names}
        for old, new in self.names:
            if new in taken:
                return Fatal(f"{self.method}: cannot rename {old!r} to {new!r}, which exists; drop() that field first")
            taken.add(new)
        raise AssertionError(self.names)


class Explode(Operator, frozen=True):
    """A row for each item of a list. Rows whose list is empty or None are dropped."""

    name: str
    method: str = "explode"

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        from jobrunner.data.formats.values.object_reuse import own_copy

        name = self.name
        for row in _rows_of(items, self.method, [name]):
            values: Any = row.get(name)
            if values is None or is_missing(values):
                continue
            if not (isinstance(values, list | tuple) or getattr(values, "ndim", 0) > 0):
                raise blame(self._no_list(values), row)
            others = row | {name: None}
            for value in values:
                exploded = own_copy(others)  # A later function may modify it.
                exploded[name] = object_reuse.copy_if_mutable(value)
                yield exploded

    def _no_list(self, value: object) -> Fatal:
        found = f"the field {self.name!r} is {value!r:.200} of type {type(value).__name__}"
        return Fatal(f"{self.method}: {found}, allowed: a list, a tuple, an array or None")


def _rows_of(records: Iterator[object], method: str, names: Sequence[str] = ()) -> Iterator[Fields]:
    """Yield the fields of each record, and report which of `names` occur. Raises Fatal for a record that is no row."""
    reader = FieldReader(method, names)
    for record in records:
        row = as_row(record)
        if row is None:
            found = f"a record of type {type(record).__name__}, allowed: a dict, a dataclass or a pydantic model"
            raise blame(Fatal(f"{method}: found {found}; convert it with map()"), record)
        if reader.unseen:
            for name in names:
                reader.field(row, name)
        yield row
