"""The function of a stage, which is a chain of operators.

    input ─► operator ─► operator ─► ... ─► batches for the next stage, or records for the output

Each operator turns one iterator into another. A function may yield one mutable object repeatedly, so an operator that
buffers records must copy them.

Items are "records" (Python values), a reader's "lists" of them, "chunks" (records with some fields also as columns), or
Arrow "batches". A *branch* is one of several stages whose outputs, in order, make up a dataset, as after a union.
"""

import struct
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from itertools import chain, count, groupby, islice, repeat
from typing import Any, ClassVar, Literal, Self

import msgspec

from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, pa
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.tree import Expression, functions_in, has_expensive_apply
from jobrunner.dataset.operators.fields import FieldStep, known_fields
from jobrunner.dataset.operators.origins import slice_with_origin, task_cursor
from jobrunner.dataset.operators.records.copies import BATCH_RECORDS
from jobrunner.dataset.plan.graph import Key, Projection
from jobrunner.engine.functions.context import OutsideTask, SplitInfo, UnknownSplit, task
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.traits import FunctionTraits, Gives, Takes, is_expensive
from jobrunner.engine.runtime.cursor import RecordCursor
from jobrunner.engine.runtime.progress import Steps
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.error_policy import ErrorPolicy

Pair = tuple[object, object]

# A key and its values, whose types depend on the operator before the shuffle.
Group = tuple[Any, Iterator[Any]]

# The number of rows converted to dicts at once: few enough to stay in the CPU cache until used.
_LIST_ROWS = 1_024

# Branch, task, and a number within the task. It sorts in the order of the dataset.
_POSITION = struct.Struct(">HIQ")


class Operator(msgspec.Struct, frozen=True):
    """One operation in a stage's chain. `takes` and `gives` name the forms of its input and output items."""

    takes: ClassVar[Takes | Literal["chunks"]] = "records"
    gives: ClassVar[Gives | Literal["chunks"]] = "records"
    stops_early: ClassVar[bool] = False  # Whether it reads only the first items of each task.
    is_per_row: ClassVar[bool] = False  # Whether each row gives its results, whatever task and rows it comes with.
    shares_values: ClassVar[bool] = False  # Whether several results hold one object, so a user's function needs copies.
    stores_results: ClassVar[bool] = False  # See `FunctionTraits`.

    def run(self, items: Iterator[Any]) -> Iterator[object]:
        raise NotImplementedError

    def start(self, items: Iterator[Any], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        """Like `run`. Also add the iterators that call setup() and close() to `hook_calls`, for `_finish`."""
        return self.run(items)

    def input_from(self, items: Iterator[Any], item_form: str) -> Iterator[Any]:
        """Convert items of any form to what the operator takes."""
        if self.takes == "chunks":
            return _as_chunks(items, item_form)
        if item_form == "chunks" or self.takes == "records":
            return _as_records(items, item_form)
        return items

    def _arguments(self) -> Iterator[object]:
        for value in msgspec.structs.astuple(self):
            yield from value if isinstance(value, tuple) else [value]

    @property
    def functions(self) -> tuple[object, ...]:
        """The user's functions that the operator calls. By default, they are collected from its fields."""
        functions = list[object]()
        for argument in self._arguments():
            if isinstance(argument, Expression):
                functions += functions_in(argument)
            elif isinstance(argument, Key | Projection | Operator):
                functions += argument.functions
        return tuple(functions)

    @property
    def all_expressions(self) -> Iterator[Expression]:
        for argument in self._arguments():
            if isinstance(argument, Expression):
                yield argument
            elif isinstance(argument, Projection):
                yield from argument.computed.values()
            elif isinstance(argument, Key):
                yield from argument.expressions
            elif isinstance(argument, Operator):
                yield from argument.all_expressions

    @property
    def applications(self) -> "tuple[Application, ...]":
        """The operators that apply a function with its options: this one, or those in its fields."""
        inner = (argument for argument in self._arguments() if isinstance(argument, Operator))
        return tuple(application for operator in inner for application in operator.applications)

    @property
    def policies(self) -> tuple[ErrorPolicy, ...]:
        policies = (application.policy for application in self.applications)
        return tuple(policy for policy in policies if policy and not policy.is_default)

    def for_branch(self, branch: int) -> Self:
        """Return the operator for one branch. Operators that key records by position need the branch's index."""
        if "branch" in self.__struct_fields__:
            return msgspec.structs.replace(self, branch=branch)
        return self

    def before_limit(self) -> Self:
        """Return a variant that starts with small batches, because a later limit may need only a few records."""
        if "starts_small" in self.__struct_fields__:
            return msgspec.structs.replace(self, starts_small=True)
        return self

    @property
    def on_records(self) -> "Operator | None":
        """An equivalent operator on records, if that is faster when the next operator takes records anyway."""
        return None


class OnBatches(Operator, frozen=True):
    takes: ClassVar[Takes | Literal["chunks"]] = "batches"
    gives: ClassVar[Gives | Literal["chunks"]] = "batches"


class Application(Operator, frozen=True):
    """An operator that holds a user's function with its options. See `functions.py`."""

    function: Any
    limits: CallLimits | None = None
    policy: ErrorPolicy | None = None

    may_yield: ClassVar[bool] = True  # Whether one call may keep yielding results for a long time.

    @property
    def cache_directory(self) -> str | None:
        """The URL of the function's stored answers, which is "" until the job is submitted. None without a cache."""
        return None

    @property
    def batch_rows(self) -> int:
        return 1

    @property
    def functions(self) -> tuple[object, ...]:
        return (self.function,)

    @property
    def applications(self) -> "tuple[Application, ...]":
        return (self,)


class Fused(msgspec.Struct, frozen=True, dict=True):
    """A chain of operators as the map or reduce function of a stage. `takes` is the form of the stage's input."""

    operators: tuple[Operator, ...]
    takes: Takes
    gives: Gives
    steps: tuple[FieldStep, ...] = ()  # How the operators change the field names. See `fields.py`.
    is_rescan: bool = False
    result_policy: ErrorPolicy | None = None

    @cached_property
    def __jobrunner__(self) -> FunctionTraits:
        steps = [application for operator in self.operators for application in operator.applications]
        expressions = (expression for step in self.operators if step.functions for expression in step.all_expressions)
        has_expensive_step = any(is_expensive(step.function, step.limits, step.policy) for step in steps)
        return FunctionTraits(
            takes=self.takes,
            gives=self.gives,
            is_stage_function=True,
            is_rescan=self.is_rescan,
            functions=tuple(function for operator in self.operators for function in operator.functions),
            policies=tuple(policy for operator in self.operators for policy in operator.policies),
            with_timeout=tuple(step.function for step in steps if step.policy and step.policy.timeout_s),
            with_cache=tuple(step.function for step in steps if step.cache_directory is not None),
            cache_directories=tuple(step.cache_directory for step in steps if step.cache_directory),
            has_expensive_calls=has_expensive_step or has_expensive_apply(expressions),
            stores_results=any(operator.stores_results for operator in self.operators),
            result_policy=self.result_policy,
            stops_early=any(operator.stops_early for operator in self.operators),
            batch_rows=max((step.batch_rows for step in steps), default=1),
            row_adding_steps=sum(step.may_yield for step in steps) + sum(step.shares_values for step in self.operators),
        )

    @property
    def __name__(self) -> str:
        return "dataset"

    def __deepcopy__(self, memo: object) -> "Fused":
        # No copy is needed, because each operator prepares its own function for each task.
        return self

    def __call__(self, stream: Iterable[object]) -> Iterator[object]:
        with suppress(OutsideTask):
            if task().split is None:
                # Asking this split for a file name raises NonRetryableError.
                task().split = task().whole_split = UnknownSplit(files=0)
        hook_calls: list[Iterator[object]] = []
        results = chained(self.operators, iter(stream), self.takes, hook_calls)
        return chain(results, _finish(hook_calls, self.steps))


class FusedWithArrays(Fused, frozen=True):
    """A chain in which a function may get arrays that were nested objects in 0.2.0. `resume` compares the name."""


def chained(
    operators: Iterable[Operator], items: Iterator[Any], item_form: str, hook_calls: list[Iterator[object]]
) -> Iterator[object]:
    """Chain operators, converting items between them as needed. `item_form` is the input's form, such as "batches"."""
    for operator in operators:
        items = operator.start(operator.input_from(items, item_form), hook_calls)
        item_form = operator.gives
    return items


def _as_chunks(items: Iterator[Any], item_form: str) -> Iterator[object]:
    from jobrunner.dataset.operators.records.chunks import chunk_of_batch, chunk_of_list, chunks_of

    if item_form == "lists":
        return map(chunk_of_list, filter(len, items))
    if item_form == "batches":
        return map(chunk_of_batch, slices_of(items, BATCH_RECORDS))
    if item_form == "records":
        return chunks_of(items)
    return items


def _as_records(items: Iterator[Any], item_form: str) -> Iterator[object]:
    if item_form == "batches":
        return records_in(items)
    if item_form != "chunks":
        return items
    from jobrunner.dataset.operators.records.chunks import records_in_chunks

    return records_in_chunks(items)


def _finish(hook_calls: list[Iterator[object]], steps: tuple[FieldStep, ...]) -> Iterator[object]:
    """Call the close() methods that were not reached because a limit stopped early, and discard their records."""
    deque(chain.from_iterable(hook_calls), 0)
    # Called for its side effect: a field that only dropped records had is not reported as missing.
    known_fields(steps)
    yield from ()


def records_in(batches: Iterable["pa.RecordBatch"]) -> Iterator[object]:
    """Return the rows of batches as dicts, and report progress as they are consumed."""
    return tracked_records((batch, dict_rows(batch)) for batch in small_batches(batches))


def small_batches(batches: Iterable["pa.RecordBatch"]) -> Iterator["pa.RecordBatch"]:
    return slices_of(batches, _LIST_ROWS)


def dict_rows(batch: "pa.RecordBatch") -> list[dict[str, object]]:
    """Return the rows of a batch as dicts. Raises NonRetryableError for a value that Python cannot hold."""
    try:
        return rows_of(batch)
    except RowConversionError as error:
        raise NonRetryableError(f"{error}; drop() or cast() that column before a function receives the rows") from None


def tracked_records(lists: Iterable[tuple["pa.RecordBatch", list[Any]]]) -> Iterator[object]:
    """Iterate over the records of (batch, records) pairs, and keep the input position for error reports current."""

    def parts() -> Iterator[Iterable[object]]:
        # Divides the records into short lists, and reports progress after each.
        steps = Steps()
        for batch, records in lists:
            cursor = task_cursor()
            if origin := cursor.origins.get(id(batch)):
                cursor.enter(origin, len(records))
            else:
                # A dummy, so that the task's own cursor stays at the source's batch.
                cursor = RecordCursor()
            end = 0
            for step in steps.of([records]):
                end += len(step)
                yield cursor.step(step, end)
            cursor.leave()

    return chain.from_iterable(parts())


def slices_of(batches: Iterable["pa.RecordBatch"], rows_max: int | None) -> Iterator["pa.RecordBatch"]:
    """Cut batches to at most `rows_max` rows, and drop empty ones."""
    for batch in filter(len, batches):
        size = rows_max or len(batch)
        for start in range(0, len(batch), size):
            yield from slice_with_origin(batch, start, size)


class ToTypedRows(Operator, frozen=True):
    """Convert batches to dicts. Vectors of float32 become `Float32List`s, so that they keep their type."""

    takes = "batches"

    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator[object]:
        return tracked_records((batch, self._rows(batch)) for batch in small_batches(items))

    def _rows(self, batch: "pa.RecordBatch") -> list[dict[str, object]]:
        rows = dict_rows(batch)
        for field in batch.schema:
            if arrow_types.contains_type(field.type, arrow_types.is_float32_vector):
                for row in rows:
                    row[field.name] = arrow.with_typed_lists(row[field.name], field.type, arrow_types.is_float32_vector)
        return rows


# --- between stages --------------------------------------------------------------------------------------------------


class RefuseRecords(Operator, frozen=True):
    """Fail the job if there is any record."""

    reason: str

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for _ in items:
            raise NonRetryableError(self.reason)
        yield from ()


class Head(Operator, frozen=True):
    count: int
    offset: int = 0

    stops_early = True

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return islice(items, self.offset, self.offset + self.count)


class OperatorsByFile(OnBatches, frozen=True):
    """Apply other operators to the rows of each file. `numbers` has the position in `chains` for each path."""

    chains: tuple[tuple[Operator, ...], ...]
    numbers: Mapping[str, int]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for number, results in groupby(items, lambda item: self._current_number()):
            for operator in self.chains[number]:
                results = operator.run(results)
            yield from results

    def _current_number(self) -> int:
        split = task().split
        assert isinstance(split, SplitInfo), split
        if split.path not in self.numbers:
            raise NonRetryableError(
                f"union: {shown_url(split.path)} appeared while the job was being planned; run it again"
            )
        return self.numbers[split.path]


class ChunksByFile(OperatorsByFile, frozen=True):
    takes = gives = "chunks"


def positions(branch: int) -> Iterator[bytes]:
    """Yield ascending keys, which follow those of earlier tasks and branches."""
    return map(_POSITION.pack, repeat(branch), repeat(task().rank), count())
