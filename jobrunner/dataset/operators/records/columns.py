"""Operators on the fields of rows: projections, `filter` by an expression, and `explode`.

All operators except `Where` produce dicts. `method` identifies the call in error messages and in the tasks' reports of
missing fields, so it must be unique within a job.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import countOf
from types import NoneType
from typing import TYPE_CHECKING, Any, Self

from msgspec.structs import replace

from jobrunner.data.columns.fields import Fields, MarkedArray, as_row
from jobrunner.data.formats.lazy_imports import arrow, np, object_reuse, pa
from jobrunner.dataset.expressions.tree import Expression, columns_in, field_path
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldReader, blame
from jobrunner.dataset.operators.output import ToOutput, row_or_pair
from jobrunner.dataset.operators.records.copies import copied_lists
from jobrunner.dataset.operators.records.float_marks import items_of, marked_items
from jobrunner.dataset.plan.graph import Projection
from jobrunner.engine.runtime.progress import Steps
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import NonRetryableError

if TYPE_CHECKING:
    from jobrunner.dataset.operators.records.chunks import Chunk
    from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator


class Projector(Operator, frozen=True):
    """A projection, and those that directly follow it. They run in one loop, so a stage can hold any number."""

    projection: Projection
    method: str = ""
    following: tuple[Self, ...] = ()

    is_per_row = True

    @property
    def functions(self) -> tuple[object, ...]:
        return self.projection.functions

    def can_precede(self, other: Operator) -> bool:
        """Return whether `other` can be one of `following`. A user's function needs batches of its own size."""
        return type(other) is type(self) and not self.functions and not other.functions


class ProjectFields(Projector, frozen=True):
    marks_floats: bool = False  # Whether float32 results are marked. See `known_types.py`.

    takes = gives = "chunks"  # The input and output items are `Chunk`s: lists of records, plus computed columns.

    def run(self, items: Iterator["Chunk"]) -> Iterator["Chunk"]:
        steps = [step.prepare() for step in (self, *self.following)]
        for chunk in items:
            for step in steps:
                chunk = step(chunk)
            yield chunk

    def prepare(self) -> Callable[["Chunk"], "Chunk"]:
        from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator

        evaluator = ChunkEvaluator(self.method, list(self.projection.computed.values()))
        return partial(
            self._project, evaluator, FieldReader(self.method, self.projection.reads), self._shared_columns()
        )

    def _shared_columns(self) -> set[str]:
        """Return the computed columns whose values may belong to another column of the result too."""
        computed = self.projection.computed
        readers = Counter(column for expression in computed.values() for column in columns_in(expression))

        shared = set()
        for name, expression in computed.items():
            path = field_path(expression)
            is_moved = path and readers[path[0]] == 1 and not self.projection.keeps_others
            if path != (name,) and not is_moved:
                shared.add(name)
        return shared

    def _project(self, evaluator: "ChunkEvaluator", fields: FieldReader, shared: set[str], chunk: "Chunk") -> "Chunk":
        projection = self.projection
        chunk = with_dicts(chunk, self.method)

        computed = dict(zip(projection.computed, evaluator.evaluate(chunk), strict=True))
        for name, column in computed.items():
            if name in shared:
                computed[name] = column.copied()
            if self.marks_floats:
                computed[name] = computed[name].with_marked_floats()
        if not projection.keeps_others:
            return replace(chunk, records=[{}] * len(chunk), computed=computed, extracted={})
        if computed:
            return replace(chunk, computed=chunk.computed | computed)

        inputs = {name: chunk.column(name, fields) for name in projection.reads}
        has_columns = projection.unnested or inputs.keys() <= chunk.computed.keys()
        if has_columns and (reshaped := chunk.reshaped(projection)) is not None:
            return reshaped

        cache = {name: column for name, column in (chunk.extracted | chunk.computed).items() if name not in inputs}
        # Clear the cache, because unnesting may add a field that was missing.
        if projection.unnested:
            cache = {}
        cache |= {new: inputs[old] for old, new in projection.renamed.items()}
        rows = list(map(self._reshaped, chunk.replay(Steps())))
        return replace(chunk, records=rows, computed={}, extracted=cache)

    def _reshaped(self, row: Fields) -> Fields:
        """Apply `drop`, `rename` or `unnest`. Raises NonRetryableError."""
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
                raise blame(
                    NonRetryableError(f"{self.method}: the field {name!r} must be a dict or None, not {value!r:.200}"),
                    row,
                )
        return result

    def _refuse_clash(self, row: Fields, *, added: Iterable[object], removed: Container[object]) -> None:
        for name in added:
            if name in row and name not in removed:
                raise blame(NonRetryableError(f"{self.method}: {self.projection.describe_clash(name)}"), row)


class Where(Operator, frozen=True):
    condition: Expression
    method: str = "filter"

    takes = gives = "chunks"
    is_per_row = True

    def run(self, items: Iterator["Chunk"]) -> Iterator["Chunk"]:
        from jobrunner.dataset.expressions.arrays import is_true
        from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator

        evaluator = ChunkEvaluator(self.method, [self.condition])
        for chunk in items:
            (results,) = evaluator.evaluate(chunk)
            # None unless the values convert to Arrow cheaply and without loss.
            array = results.simple_array()
            if array is not None and array.type == pa.bool_():
                rows = np.flatnonzero(is_true(array))
            else:
                rows = np.flatnonzero(
                    [self._is_true(result, chunk, row) for row, result in enumerate(results.values())]
                )
            if len(rows):
                yield chunk.take(rows)

    def _is_true(self, result: object, chunk: "Chunk", row: int) -> bool:
        if result is None or is_missing(result):
            return False

        # The name of NumPy's boolean depends on its version.
        if type(result).__name__ not in ("bool", "bool_"):
            problem = f"{self.condition} must be a boolean or None, not {result!r:.200} of type {type(result).__name__}"
            raise chunk.blame(NonRetryableError(f"{self.method}: {problem}; write a comparison"), row)
        return bool(result)


class ToChunks(Operator, frozen=True):
    """Collect copies of the records. If `names` is given, later operators use no other fields."""

    names: tuple[str, ...] | None
    keeps_positions: bool = True  # Only expressions and functions need to know where each record comes from.

    gives = "chunks"

    def run(self, items: Iterator[object]) -> Iterator["Chunk"]:
        from jobrunner.dataset.operators.records.chunks import chunk_of_copies, chunks_of

        used = None if self.names is None else set(self.names)
        if self.keeps_positions:
            return chunks_of(items, used)
        return (chunk_of_copies(copies, used) for copies in copied_lists(items, used=used, as_dicts=False))


class Explode(Operator, frozen=True):
    """Yield a row for each item of a list field. With `keeps_empty`, an empty list or None counts as [None]."""

    name: str
    method: str = "explode"
    keeps_empty: bool = False
    marks_floats: bool = False  # Whether float32 items are marked. See `known_types.py`.

    takes = gives = "chunks"
    is_per_row = True
    shares_values = True

    def run(self, items: Iterator["Chunk"]) -> Iterator["Chunk"]:
        from jobrunner.dataset.operators.records.mixed_columns import ValueColumn
        from jobrunner.dataset.operators.records.pruned_columns import PrunedColumn

        fields = FieldReader(self.method, [self.name])
        for any_chunk in items:
            chunk = with_dicts(any_chunk, self.method)
            column = chunk.column(self.name, fields)
            item_column: type[ValueColumn] = ValueColumn
            if isinstance(column, PrunedColumn) and column.classes <= {list, NoneType}:
                item_column = PrunedColumn
                lists = [values or [] for values in column.decoded] if NoneType in column.classes else column.decoded
            else:
                lists = column.values()

            if countOf(map(type, lists), list) < len(lists):
                lists = [self._items_of(value, chunk, row) for row, value in enumerate(lists)]
            if self.keeps_empty:
                lists = [list(values) or [None] for values in lists]

            yield from chunk.exploded(self.name, lists, item_column)

    def _items_of(self, value: Any, chunk: "Chunk", row: int) -> Iterable[object]:
        if value is None or is_missing(value):
            return ()
        if type(value) is MarkedArray:
            value = items_of(value)
        if not (isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0):
            raise chunk.blame(self._not_a_list_error(value), row)

        items: Iterable[object] = value
        return marked_items(items) if self.marks_floats else items

    def _not_a_list_error(self, value: object) -> NonRetryableError:
        shown = f"{value!r:.200} of type {type(value).__name__}"
        return NonRetryableError(
            f"{self.method}: the field {self.name!r} must be a list, a tuple, an array or None, not {shown}"
        )


class CopyRecords(Operator, frozen=True):
    def run(self, items: Iterator[object]) -> Iterator[object]:
        return map(object_reuse.copy_if_mutable, items)


class ChunksToOutput(Operator, frozen=True):
    """Pass chunks to an output that infers their types. Packed columns reach it without becoming Python values."""

    takes = "chunks"
    gives = "row_lists"

    def run(self, items: Iterator["Chunk"]) -> Iterator[Any]:
        from jobrunner.data.formats.values.row_buffer import as_bad_output

        for chunk in (piece for whole in items for piece in whole.pieces()):
            with as_bad_output():
                if columns := chunk.columns():
                    yield arrow.batch_of({name: columns[name].output_array(name) for name in columns}, len(chunk))
                else:
                    yield ToOutput().run(chunk.replay(Steps()))


class JsonToOutput(ChunksToOutput, frozen=True):
    """Pass parsed JSON to an output, which need not copy it, because no function has seen it."""

    infers_types: bool  # Only then can the output take columns.

    def run(self, items: Iterator["Chunk"]) -> Iterator[Any]:
        for chunk in items:
            if self.infers_types and not chunk.has_own_fields:
                yield from super().run(iter([chunk]))
            else:
                yield chunk.rows() if chunk.are_dicts else list(map(row_or_pair, chunk.replay(Steps())))


def with_dicts(chunk: "Chunk", method: str) -> "Chunk":
    """Convert the records of a chunk to dicts. Raises NonRetryableError if one is not a row."""
    if chunk.are_dicts:
        return chunk

    rows = list(checked_rows(chunk.replay(Steps()), method))
    return replace(chunk, records=rows, extracted={}, are_dicts=True)


def checked_rows(records: Iterator[object], method: str, names: Sequence[str] = ()) -> Iterator[Fields]:
    """Yield the fields of each record, and report which of `names` occur.

    Raises NonRetryableError if a record is not a row.
    """
    reader = FieldReader(method, names)
    for record in records:
        row = as_row(record)
        if row is None:
            problem = f"a record of type {type(record).__name__} is not a dict, a dataclass or a pydantic model"
            raise blame(NonRetryableError(f"{method}: {problem}; convert it with map()"), record)
        if reader.unseen:
            for name in names:
                reader.field(row, name)
        yield row
