"""Operators on the fields of rows: `select`, `with_columns`, `filter` by an expression, `drop`, `rename`, `explode`.

All but `Where` give dicts. `method` names the call in errors. Tasks report the fields that they have seen under it, so
two calls in one job need different names.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

from jobrunner.data.columns.fields import Fields, as_row
from jobrunner.data.formats.lazy_imports import object_reuse
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.fields import FieldReader, blame
from jobrunner.dataset.operators import Operator
from jobrunner.dataset.plan import Projection
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import Fatal


class ProjectFields(Operator, frozen=True):
    projection: Projection
    method: str

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(self.projection.computed.values())

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        from jobrunner.dataset.records.chunks import chunks_of
        from jobrunner.dataset.records.evaluation import RowEvaluator

        if not self.expressions:
            yield from map(self._reshaped, _rows_of(items, self.method, self.projection.reads))
            return
        evaluator = RowEvaluator(self.method, self.expressions)
        for chunk in chunks_of(_rows_of(items, self.method)):
            columns = evaluator.evaluate(chunk)
            rows = chunk.records
            if not self.projection.keeps_others:
                rows = [{} for _ in rows]
            for name, values in zip(self.projection.computed, columns, strict=True):
                for row, value in zip(rows, values, strict=True):
                    row[name] = value
            yield from chunk.replay(rows)

    def _reshaped(self, row: Fields) -> Fields:
        """Apply `drop`, `rename` or `unnest`. Raises Fatal."""
        projection = self.projection
        if projection.renamed:
            new_names: Mapping[Any, str] = projection.renamed
            self._refuse_clash(row, added=new_names.values(), removed=new_names)
            return {new_names.get(name, name): value for name, value in row.items()}
        if not projection.unnested:
            return {name: value for name, value in row.items() if name not in projection.dropped}
        result: Fields = {}
        for name, value in row.items():
            if name not in projection.unnested:
                result[name] = value
            elif (members := as_row(value)) is not None:
                self._refuse_clash(row, added=members, removed=projection.unnested)
                result |= members
            elif value is not None and not is_missing(value):
                raise blame(Fatal(f"{self.method}: the field {name!r} is {value!r:.200}, allowed: a dict or None"), row)
        return result

    def _refuse_clash(self, row: Fields, *, added: Iterable[object], removed: Container[object]) -> None:
        for name in added:
            if name in row and name not in removed:
                raise blame(Fatal(f"{self.method}: {self.projection.describe_clash(name)}"), row)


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


class Explode(Operator, frozen=True):
    """A row for each item of a list. Rows whose list is empty or None are dropped."""

    name: str
    method: str = "explode"

    def run(self, items: Iterator[object]) -> Iterator[Fields]:
        from jobrunner.data.columns.object_reuse import own_copy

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
