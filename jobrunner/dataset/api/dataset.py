"""Dataset and GroupedDataset: the methods that extend a plan, and those that run it."""

import inspect
import logging
import sys
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial, reduce
from operator import and_
from os import PathLike, fspath
from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, TypedDict, TypeVar, Unpack, get_args, overload

from msgspec.structs import replace

from jobrunner.client.job import Input, Job
from jobrunner.connectors.database.format import Database
from jobrunner.connectors.delta.format import Delta
from jobrunner.connectors.iceberg.format import Iceberg
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import output_format
from jobrunner.data.formats.schemas import SchemaLike, declared_schema
from jobrunner.data.formats.tabular.parquet import Compression, Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.dataset.api import results
from jobrunner.dataset.api.spellings import DATASET_FIXES, GROUP_FIXES, join_advice, missing_attribute_error
from jobrunner.dataset.api.windows import WindowColumns
from jobrunner.dataset.cache.options import CacheOptions, read_cache_options
from jobrunner.dataset.expressions.arguments import (
    BatchFormat,
    check_batch_format,
    checked,
    is_polars_expression,
    parse_type,
)
from jobrunner.dataset.expressions.tree import (
    CachedCall,
    Column,
    Expression,
    col,
    compares_columns,
    functions_in,
    is_method_of_expression,
    lit,
    temporary_name,
)
from jobrunner.dataset.loads.deferred import DeferredPlan
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.graph import (
    CallSite,
    Directions,
    How,
    JoinSpec,
    Key,
    Node,
    Projection,
    call_site,
    parse_key,
    summary,
)
from jobrunner.dataset.plan.schemas import resolve
from jobrunner.dataset.plan.sorted_limits import in_sorted_order
from jobrunner.engine.functions.aggregate import Aggregate, check_aggregate
from jobrunner.engine.functions.rate_limit import RETRY_DELAY_S, CallLimits
from jobrunner.engine.functions.reducers import WindowReducer
from jobrunner.engine.functions.traits import is_async, is_batch, is_stage_function
from jobrunner.engine.functions.user_function import check_constructor, short_name
from jobrunner.engine.graph.limits import (
    StepResources,
    check_call_limits,
    check_timeout,
    read_expensive,
    read_retry_delay,
)
from jobrunner.engine.shipping.loop_variables import note_variables
from jobrunner.lakehouse.format.table import Mode, SchemaMode
from jobrunner.protocol.run_options import (
    CheckOptions,
    CollectOptions,
    OutputMode,
    TaskOptions,
    WriteOptions,
    choice,
    parse_urls,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import NoPublicConstructor, private_constructor, public_call, public_methods
from jobrunner.support.settings.structs import TextCompression
from jobrunner.support.spec.error_policy import ErrorPolicy, error_policy, refuse_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy, FileMode

if TYPE_CHECKING:
    import pandas as pd
    import polars as pl

    from jobrunner.client.remote.handle import JobResult
    from jobrunner.connectors.database.writing.parts import Mode as DatabaseMode

T = TypeVar("T", covariant=True)
U = TypeVar("U")
Row = dict[str, Any]
KeyOf = str | Expression | Sequence[str | Expression] | Callable[[U], Any]
Url = str | PathLike[str]

logger = logging.getLogger(__name__)


class JobKeywords(CheckOptions, TaskOptions, total=False):
    """The keyword arguments of `Dataset.to_job`."""

    name: str
    outputs: Mapping[str, OutputFormat | str]


class _ExpensiveKeyword(TypedDict, total=False):
    expensive: bool


class FilterKeywords(_ExpensiveKeyword, total=False):
    """The keyword arguments of `Dataset.filter`, for its overloads."""

    concurrency: int | None
    rate_limit: float | None
    on_error: BadRecordPolicy
    retries: int
    retry_delay: float | None
    timeout: float | None


class StepKeywords(_ExpensiveKeyword, total=False):
    """The keyword arguments of `map_groups`, for its overloads."""

    schema: SchemaLike
    cpus: float | None
    gpus: float | None
    labels: Mapping[str, str] | None
    memory: int | str | None


class MapKeywords(FilterKeywords, StepKeywords):
    """The keyword arguments of `Dataset.flat_map`, for its overloads."""


class CachedMapKeywords(MapKeywords, total=False):
    """The keyword arguments of `Dataset.map`, for its overloads."""

    cache: Url | None
    keep_answers: str | bool


@public_methods
class Dataset(NoPublicConstructor, Generic[T]):
    """A lazy sequence of records, which may be any Python values. Create one with `read_json`, `from_items` and so on.

    Nothing runs until `take`, `collect`, `count` or a `write` method is called. The whole chain then runs as one job,
    in which a dataset that is used twice is computed once. The other methods return a new dataset, and raise SpecError
    for an invalid argument.

    A row is a dict, a dataclass or a pydantic model. Rows with a `schema` stay in Arrow, and their names and types are
    checked before the job starts. Otherwise a missing field is None, but the job fails if no record has the field.

    Examples:
        >>> orders = jr.from_items([{"day": 1, "cents": 5}, {"day": 1, "cents": -2}])
        >>> orders.filter(jr.col("cents") > 0).groupby("day").aggregate(total=jr.Sum("cents")).collect()
        [{'day': 1, 'total': 5}]
    """

    _created_by = "from_items(), read_csv() or another source"

    def _initialize(self: "Dataset[Any]", node: Node) -> None:
        self._node = node
        # Runs the plan, and keeps the last run's statistics for `explain`.
        self._runs = results.Runs(node)

    def __repr__(self) -> str:
        return f"<Dataset: {summary(self._node)}>"

    def _repr_html_(self) -> str:
        """Render the schema and the plan for a notebook, and the first rows if they are cheap to compute."""
        return results.notebook_html(self._node, self._limit_node(results.PREVIEW_ROWS, is_preview=True))

    @property
    @public_call
    def schema(self) -> "pa.Schema | None":
        """The names and types of the columns, or None if they are unknown, as after a `map` without `schema=`.

        It reads footers, table logs or a sample of CSV, but runs no job and none of your functions.

        Raises:
            SpecError: A source cannot be read, or a step uses a wrong name or type.

        Examples:
            >>> jr.from_items([1]).map(lambda n: {"n": n}, schema={"n": "int32"}).schema
            n: int32
        """
        with results.default_storage().applied():
            return resolve(results.as_planned_now(self._node), results.default_settings(), tolerated=()).result_schema()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a task cannot use a Dataset; join() it, or use the list that its collect() returns")

    if not TYPE_CHECKING:  # Type checkers would accept any attribute if they saw `__getattr__`.
        __iter__ = None  # Python would otherwise iterate through `__getitem__`.

        def __getattr__(self, name):
            raise missing_attribute_error(self, name, DATASET_FIXES)  # Suggests jobrunner's name for the method.

        def __getitem__(self, key):
            raise TypeError('a Dataset has no [...]; use select() or filter(), and col("name") for a column')

    # --- the user's functions, without a shuffle ----------------------------------------------------------------------

    # A function and a class have separate overloads, because mypy cannot infer a lambda against a union.
    @overload
    def map(self, fn: Callable[[T], Awaitable[U]], **options: Unpack[CachedMapKeywords]) -> "Dataset[U]": ...
    @overload
    def map(
        self, fn: Callable[[], Callable[[T], Awaitable[U]]], **options: Unpack[CachedMapKeywords]
    ) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[T], U], **options: Unpack[CachedMapKeywords]) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[], Callable[[T], U]], **options: Unpack[CachedMapKeywords]) -> "Dataset[U]": ...
    def map(
        self,
        fn: Callable[..., Any],
        *,
        schema: SchemaLike = None,
        expensive: bool = False,
        cache: Url | None = None,
        keep_answers: str | bool = False,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        labels: Mapping[str, str] | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Any]":
        """Return a dataset with `fn(record)` in place of each record.

        Args:
            fn: A function, which may be async, or a class or object with `__call__`. Its optional methods `setup_slot`
                and `close_slot` run once in each process, as for a model. `setup` and `close` run once in each task.
            schema: The columns of the results, as a `pyarrow.Schema` or a dict of types. Later steps are then checked
                before the job starts, and run on columns. A result that does not fit is a bad record.
            on_error: What happens to a record whose call raises, times out or crashes its process twice. "fail" fails
                the job, "skip" drops it, and "keep" also stores it for `open_output(url, name="bad_records")`.
            expensive: The calls are slow or paid for, and independent of each other. They get small tasks, and their
                results are stored, so that `resume` repeats none after a change to a later step.
            cache: A directory, or a URL on S3, GCS or Azure, that keeps each result under the record that gave it. No
                later run calls `fn` for that record again, and equal records are called once. It implies `expensive`.
                Records and results must be plain values, tuples, dates, decimals, UUIDs or numeric arrays; a record
                may be a `File`, and with `schema=` a result may be a dataclass or a model. Failures are not stored.
                If the cache has the answers of other code, the run stops before any call, and names what has changed.
            keep_answers: The fingerprint that this error names, to accept that one edit for all users of the cache.
                True accepts any code, for this run.
            concurrency: Calls in flight in each task. The default is 16 if `fn` is async, and otherwise 1.
            rate_limit: Calls per second in the whole job, including retries.
            retries: How often a failed call is repeated.
            retry_delay: Seconds before the first retry, by default 1. The delay doubles each time, up to 60.
            timeout: Seconds after which a call counts as failed, even in native code. Inline runs ignore it.
            cpus: CPUs to reserve for each task that calls `fn`. By default, those of the run.
            gpus: GPUs for each such task. With 0.5, two tasks share a device.
            labels: Ray's label selector for such tasks, as in {"ray.io/accelerator-type": "A10G"}. Ignored without Ray.
            memory: Memory for each such task, in bytes or as text such as "8GiB".

        Raises:
            SpecError: `fn` is not callable or yields, or another argument is invalid.

        Examples:
            >>> jr.from_items(["1", "x", "3"]).map(int, on_error="skip").collect()
            [1, 3]
        """
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus, labels=labels)
        return self._apply(
            "map",
            fn,
            expensive,
            concurrency,
            rate_limit,
            cache=read_cache_options(cache, keep_answers, fn, is_typed=schema is not None),
            schema=schema,
            resources=resources,
            policy=policy,
            retry_delay_s=delay_s,
        )

    @overload
    def flat_map(
        self,
        fn: Callable[[T], AsyncIterable[U] | Awaitable[Iterable[U] | None] | Iterable[U] | None],
        **options: Unpack[MapKeywords],
    ) -> "Dataset[U]": ...
    @overload
    def flat_map(
        self,
        fn: Callable[[], Callable[[T], AsyncIterable[U] | Awaitable[Iterable[U] | None] | Iterable[U] | None]],
        **options: Unpack[MapKeywords],
    ) -> "Dataset[U]": ...
    def flat_map(
        self,
        fn: Callable[..., Any],
        *,
        schema: SchemaLike = None,
        expensive: bool = False,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        labels: Mapping[str, str] | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Any]":
        """Return a dataset of all records that `fn(record)` yields or returns. None means no records.

        Args:
            fn: A function, which may be async, or a class or object as in `map`.
            schema: The columns of the results, as a `pyarrow.Schema` or a dict of types. Later steps are then checked
                before the job starts, and run on columns. A result that does not fit is a bad record.
            on_error: What happens to a record whose call raises, times out or crashes its process twice. "fail" fails
                the job, "skip" drops it, and "keep" also stores it for `open_output(url, name="bad_records")`.
            expensive: The calls are slow or paid for, and independent of each other. They get small tasks, and their
                results are stored, so that `resume` repeats none after a change to a later step.
            concurrency: Calls in flight in each task. The default is 16 if `fn` is async, and otherwise 1.
            rate_limit: Calls per second in the whole job, including retries.
            retries: How often a failed call is repeated.
            retry_delay: Seconds before the first retry, by default 1. The delay doubles each time, up to 60.
            timeout: Seconds after which a call counts as failed, even in native code. Inline runs ignore it.
            cpus: CPUs to reserve for each task that calls `fn`. By default, those of the run.
            gpus: GPUs for each such task. With 0.5, two tasks share a device.
            labels: Ray's label selector for such tasks, as in {"ray.io/accelerator-type": "A10G"}. Ignored without Ray.
            memory: Memory for each such task, in bytes or as text such as "8GiB".

        Raises:
            SpecError: `fn` is not callable, or another argument is invalid.

        Examples:
            >>> jr.from_items(["a b", "c"]).flat_map(str.split).collect()
            ['a', 'b', 'c']
        """
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus, labels=labels)
        return self._apply(
            "flat_map",
            fn,
            expensive,
            concurrency,
            rate_limit,
            schema=schema,
            resources=resources,
            policy=policy,
            retry_delay_s=delay_s,
        )

    @overload
    def filter(self, fn: "Expression | pl.Expr", *more: "Expression | pl.Expr") -> "Dataset[T]": ...
    @overload
    def filter(self, fn: Callable[[T], object], **options: Unpack[FilterKeywords]) -> "Dataset[T]": ...
    @overload
    def filter(self, fn: Callable[[], Callable[[T], object]], **options: Unpack[FilterKeywords]) -> "Dataset[T]": ...
    def filter(
        self,
        fn: "Callable[..., Any] | Expression | pl.Expr",
        *more: "Expression | pl.Expr",
        expensive: bool = False,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
    ) -> "Dataset[T]":
        """Return a dataset of the records for which a condition is true. None does not count as true.

        Args:
            fn: An expression, or a function that does not change its record. An expression is much faster, and lets the
                job skip files. A Polars expression works as in `select`. The keywords apply only to a function.
            *more: Further expressions, which must be true too: `filter(p, q)` means `filter(p & q)`.
            on_error: What happens to a record whose call raises, times out or crashes its process twice. "fail" fails
                the job, "skip" drops it, and "keep" also stores it for `open_output(url, name="bad_records")`.
            expensive: The calls are slow or paid for, and independent of each other. They get small tasks, and their
                results are stored, so that `resume` repeats none after a change to a later step.
            concurrency: Calls in flight in each task. The default is 16 if `fn` is async, and otherwise 1.
            rate_limit: Calls per second in the whole job, including retries.
            retries: How often a failed call is repeated.
            retry_delay: Seconds before the first retry, by default 1. The delay doubles each time, up to 60.
            timeout: Seconds after which a call counts as failed, even in native code. Inline runs ignore it.

        Raises:
            SpecError: An argument is invalid, or needs a function although `fn` is an expression.

        Examples:
            >>> jr.from_items([{"n": 1}, {"n": 5}]).filter(jr.col("n") > 2).collect()
            [{'n': 5}]
        """
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        own = [each for each in (fn, *more) if isinstance(each, Expression)]
        of_polars = [self._from_polars(each)[1] for each in (fn, *more) if is_polars_expression(each)]
        if len(own) + len(of_polars) < 1 + len(more):
            if more:
                raise SpecError("filter() takes several expressions, or one function; call it once for each function")
            return self._apply("filter", fn, expensive, concurrency, rate_limit, policy=policy, retry_delay_s=delay_s)

        refuse_policy(policy, "with an expression, which calls no function for each record")
        check_call_limits(concurrency, rate_limit, [])
        if expensive:
            raise SpecError("filter: expensive= needs a function; in an expression, pass it to jr.apply()")

        # Our own conditions come first, in a step of their own, so that they can still skip files.
        node = self._node
        for conditions in filter(None, (own, of_polars)):
            condition = reduce(and_, conditions)
            call = _call_site_with_expressions("filter", str(condition), [condition])
            windows = WindowColumns(node, [condition], call)
            node = windows.dropped_from(nodes.FilterNode(call, (windows.node,), *windows.expressions))
        return new_dataset(node)

    def map_batches(
        self,
        fn: Callable[..., Any],
        batch_size: int | None = None,
        *,
        batch_format: BatchFormat = "arrow",
        schema: SchemaLike = None,
        expensive: bool = False,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        labels: Mapping[str, str] | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Row]":
        """Pass the records to `fn` in batches, and return a dataset of the rows that it returns or yields.

        A batch has a column for each field; lines of text are in the column `line`.

        Args:
            fn: A function, a class, or an object such as `Model(path)`. A `setup_slot` method runs once per process.
                It returns a dict of arrays or tensors, a pyarrow table, a pandas or Polars frame, or None.
            batch_size: The number of rows per batch. A task's last batch, or without `gpus` one of very large
                rows, may have fewer. By default, as many as the input delivers at once.
            batch_format: "arrow" for a `pyarrow.RecordBatch`, "pandas" or "polars" for a frame, or "numpy" for a dict
                of arrays.
            on_error: "fail" fails the job if a call fails. With "skip" and "keep", the batch is halved until its bad
                rows are alone. They are dropped, and "keep" stores them for `open_output(url, name="bad_records")`.
            schema: The columns of the results, as a `pyarrow.Schema` or a dict of types. Later steps are then checked
                before the job starts, and run on columns. A result that does not fit is a bad record.
            expensive: The calls are slow or paid for, and independent of each other. They get small tasks, and their
                results are stored, so that `resume` repeats none after a change to a later step.
            concurrency: Calls in flight in each task. The default is 16 if `fn` is async, and otherwise 1.
            rate_limit: Calls per second in the whole job, including retries.
            retries: How often a failed call is repeated.
            retry_delay: Seconds before the first retry, by default 1. The delay doubles each time, up to 60.
            timeout: Seconds after which a call counts as failed, even in native code. Inline runs ignore it.
            cpus: CPUs to reserve for each task that calls `fn`. By default, those of the run.
            gpus: GPUs for each such task. With 0.5, two tasks share a device.
            labels: Ray's label selector for such tasks, as in {"ray.io/accelerator-type": "A10G"}. Ignored without Ray.
            memory: Memory for each such task, in bytes or as text such as "8GiB".

        Raises:
            SpecError: `fn` is not callable, another argument is invalid, or the frame's library is not installed.

        Examples:
            >>> class Model:
            ...     def setup_slot(self):
            ...         self.weight = 10
            ...
            ...     def __call__(self, batch):
            ...         return {"score": batch["x"] * self.weight}
            >>> jr.from_items([{"x": 1}, {"x": 2}]).map_batches(Model, 64, batch_format="numpy").collect()
            [{'score': 10}, {'score': 20}]
        """
        if batch_size is not None:
            _check_count("batch_size=", batch_size, minimum=1)
        check_batch_format("map_batches", batch_format)
        options: dict[str, Any] = {"batch_size": batch_size, "batch_format": batch_format}
        options["policy"] = error_policy(on_error, retries, timeout)
        options["retry_delay_s"] = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus, labels=labels)
        return self._apply(
            "map_batches", fn, expensive, concurrency, rate_limit, schema=schema, resources=resources, **options
        )

    def _apply(
        self,
        method: str,
        fn: Any,
        expensive: bool,
        concurrency: int | None,
        rate_limit: float | None,
        *,
        schema: SchemaLike = None,
        retry_delay_s: float = RETRY_DELAY_S,
        policy: ErrorPolicy | None = None,
        cache: CacheOptions | None = None,
        **options: Any,
    ) -> "Dataset[Any]":
        _check_function(method, fn)
        schema = declared_schema(schema)
        check_call_limits(concurrency, rate_limit, [fn])
        if policy is not None and policy.timeout_s:
            check_timeout(fn, concurrency=concurrency)
        limits = CallLimits(
            concurrency=concurrency or 0,
            rate=float(rate_limit or 0),
            in_threads=(concurrency or 1) > 1 and not is_async(fn),
            retry_delay_s=retry_delay_s,
            is_expensive=read_expensive(expensive) or cache is not None,
        )
        call = call_site(method, short_name(fn), short_name(fn))
        node_class = nodes.MapNode if cache is None else partial(nodes.CachedNode, cache=cache)
        return new_dataset(node_class(call, (self._node,), method, fn, limits, schema, policy, **options))

    # --- columns -----------------------------------------------------------------------------------------------------

    def select(self, /, *names: "str | pl.Expr", **expressions: "Expression | pl.Expr | str") -> "Dataset[Row]":
        """Return a dataset with only the columns `names`, followed by the named `expressions`.

        A string among the expressions is the name of a column. On rows with a schema, any argument may be a Polars
        expression that works row by row and has one output. Without a keyword, it has Polars' name.

        Raises:
            SpecError: No column is given, or a name is repeated. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).select("a", twice=jr.col("b") * 2).collect()
            [{'a': 1, 'twice': 4}]
        """
        columns = self._columns("select", names, expressions)
        arguments = (
            repr(name) if isinstance(value, Column) and name not in expressions else f"{name}={value}"
            for name, value in columns.items()
        )
        return self._project(Projection(columns, keeps_others=False), "select", ", ".join(arguments))

    def with_columns(self, /, *columns: "pl.Expr", **expressions: "Expression | pl.Expr | str") -> "Dataset[Row]":
        """Return a dataset with the named `expressions` as new or replaced columns. Each is computed from the input.

        Polars expressions work as in `select`. They have their own names, so they may also be passed as `columns`.

        Raises:
            SpecError: A value is not a valid expression. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).with_columns(c=jr.col("a") + jr.col("b")).collect()
            [{'a': 1, 'b': 2, 'c': 3}]
        """
        computed = self._columns("with_columns", columns, expressions)
        arguments = ", ".join(f"{name}={expression}" for name, expression in computed.items())
        return self._project(Projection(computed), "with_columns", arguments)

    def with_row_index(self, name: str = "index") -> "Dataset[Row]":
        """Return a dataset with a new first column `name`, an int64 that numbers the rows from 0 in their order.

        The rows stay in their tasks. The job stores them once, to count those of each task.

        Raises:
            SpecError: `name` is not a string. A name that is taken is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"a": 5}, {"a": 7}]).with_row_index().collect()
            [{'index': 0, 'a': 5}, {'index': 1, 'a': 7}]
        """
        (name,) = _column_names("with_row_index", [name])
        return new_dataset(nodes.RowIndexNode(call_site("with_row_index", repr(name)), (self._node,), name))

    def drop(self, *names: str) -> "Dataset[Row]":
        """Return a dataset without the columns `names`, which must exist.

        Raises:
            SpecError: A name is repeated or is not a string. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).drop("a").collect()
            [{'b': 2}]
        """
        dropped = _column_names("drop", names)
        return self._project(Projection(dropped=dropped), "drop", ", ".join(map(repr, dropped)))

    def rename(self, names: Mapping[str, str]) -> "Dataset[Row]":
        """Return a dataset with renamed columns, in the same order. `names` maps each old name to its new one.

        Raises:
            SpecError: Two columns get the same name. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).rename({"a": "id"}).collect()
            [{'id': 1, 'b': 2}]
        """
        if not isinstance(names, Mapping):
            raise SpecError(f"rename() takes a dict such as {{'old': 'new'}}, not {names!r:.200}")
        pairs = zip(_column_names("rename", list(names)), _column_names("rename", list(names.values())), strict=True)
        return self._project(Projection(renamed=dict(pairs)), "rename", repr(dict(names)))

    def explode(self, name: str, keep_empty: bool = False) -> "Dataset[Row]":
        """Return a dataset with a row for each item of the list column `name`.

        An empty list or None gives no row, or with `keep_empty` one row with None, as Spark's `explode_outer` does.

        Raises:
            SpecError: `name` is not a string. A column that is not a list is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"id": 1, "tag": ["a", "b"]}]).explode("tag").collect()
            [{'id': 1, 'tag': 'a'}, {'id': 1, 'tag': 'b'}]
        """
        (name,) = _column_names("explode", [name])
        if isinstance(keep_empty, str):
            raise SpecError("explode() takes one column; to explode lists side by side, use map_batches() with Polars")

        call = call_site("explode", repr(name))
        return new_dataset(nodes.ExplodeNode(call, (self._node,), name, checked("explode", keep_empty, bool)))

    def unnest(self, name: str) -> "Dataset[Row]":
        """Return a dataset in which the fields of the struct or dict `name` are columns. Their names must be unused.

        Raises:
            SpecError: `name` is not a string. A clash of names is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"id": 1, "point": {"x": 2, "y": 3}}]).unnest("point").collect()
            [{'id': 1, 'x': 2, 'y': 3}]
        """
        names = _column_names("unnest", [name])
        return self._project(Projection(unnested=names), "unnest", repr(names[0]))

    def _columns(self, method: str, unnamed: Sequence[object], named: Mapping[str, object]) -> dict[str, Expression]:
        """Return the result columns for the arguments of `select` or `with_columns`, in order."""
        if len(unnamed) == 1 and isinstance(unnamed[0], list | tuple | Iterator):
            unnamed = list(unnamed[0])

        columns = []
        for value in unnamed:
            if is_polars_expression(value):
                columns.append(self._from_polars(value))
            elif method == "select":
                columns += [(name, col(name)) for name in _column_names(method, [value])]
            else:
                raise TypeError(f"{method}() takes its expressions as keywords: name=...")

        own = {
            name: self._from_polars(value)[1] if is_polars_expression(value) else value for name, value in named.items()
        }
        columns += _named_expressions(method, own)
        _column_names(method, [name for name, _ in columns], minimum=1 if method == "select" else 0)
        return dict(columns)

    def _from_polars(self, expression: "pl.Expr") -> tuple[str, Expression]:
        from jobrunner.dataset.expressions.polars_expressions import from_polars  # Lazy, because it imports pyarrow.

        return from_polars(expression, input_schema=cache(lambda: self.schema))

    def _project(self, projection: Projection, method: str, arguments: str) -> "Dataset[Row]":
        for name, expression in projection.computed.items():
            if isinstance(expression, CachedCall):
                node = self._cached_column(name, expression)
                rest = replace(projection, computed={**projection.computed, name: Column(node.result)})
                projected = new_dataset(node)._project(rest, method, arguments)
                return projected.drop(node.result) if projection.keeps_others else projected

        call = _call_site_with_expressions(method, arguments, projection.computed.values())
        windows = WindowColumns(self._node, list(projection.computed.values()), call)
        computed = dict(zip(projection.computed, windows.expressions, strict=True))

        result = nodes.ProjectNode(call, (windows.node,), replace(projection, computed=computed))
        return new_dataset(windows.dropped_from(result) if projection.keeps_others else result)

    def _cached_column(self, name: str, call: CachedCall) -> nodes.CachedNode:
        """Return the step that adds the answers for the column `name` to the rows, under a temporary name."""
        arguments = {temporary_name(name, number): operand for number, operand in enumerate(call.operands, 1)}
        # `map` validates the function and its options.
        function: Any = call.function
        node = self.with_columns(**arguments).map(function, **call.map_options)._node
        assert isinstance(node, nodes.CachedNode), node

        batch_format = call.options.get("batch_format")
        return replace(
            node,
            call=replace(node.call, method="apply"),
            cache=replace(node.cache, is_typed=True, batch_format=batch_format, batch_size=call.batch_size),
            arguments=tuple(arguments),
            result=temporary_name(name, 0),
            result_type=call.options["type"],
        )

    # --- with a shuffle ----------------------------------------------------------------------------------------------

    def groupby(self, key: KeyOf[T], *more: str | Expression) -> "GroupedDataset[T]":
        """Return the records grouped by a key, for `aggregate` or `map_groups`. None is a key like any other.

        Args:
            key: A column name, an expression, a list of those, or a function of a record.
            *more: Further parts of the key: `groupby("a", "b")` means `groupby(["a", "b"])`.

        Raises:
            SpecError: The key has none of these forms. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"day": 1}, {"day": 1}]).groupby("day").aggregate(orders=jr.Count()).collect()
            [{'day': 1, 'orders': 2}]
        """
        if more:
            return _new_grouped_dataset(self._node, parse_key("groupby", [key, *more]))
        return _new_grouped_dataset(self._node, parse_key("groupby", key))

    def aggregate(self, /, **reducers: Aggregate) -> "Dataset[Row]":
        """Return a dataset of exactly one row, with the named `reducers` applied to all records.

        `GroupedDataset.aggregate` describes the reducers.

        Raises:
            SpecError: There is no reducer, or a value is not a complete `Aggregate`.

        Examples:
            >>> jr.from_items([{"n": 1}, {"n": 5}]).aggregate(total=jr.Sum("n"), rows=jr.Count()).collect()
            [{'total': 6, 'rows': 2}]
        """
        if not reducers:
            raise SpecError('aggregate() needs at least one reducer, such as total=Sum("cents")')
        return _new_grouped_dataset(self._node, Key("aggregate")).aggregate(**reducers)

    def join(
        self,
        other: "Dataset[U]",
        on: KeyOf[T] | None = None,
        right_on: KeyOf[U] | None = None,
        how: How | Literal["cross"] = "inner",
        *,
        broadcast: bool | None = None,
        suffix: str | None = None,
        left_fields: Sequence[str] | None = None,
        right_fields: Sequence[str] | None = None,
    ) -> "Dataset[Any]":
        """Return a dataset that combines each record with every record of `other` that has an equal key.

        Two rows become one dict with the fields of both, in which a key field of the same name appears once. Other
        records become the tuple (left, right). Keys match as in a dict, but a key that is or contains None matches
        nothing. The job fails if the keys have types that cannot match, such as text and numbers.

        Args:
            other: The right side.
            on: The key. A column name, an expression, a list of those, or a function of a record.
            right_on: The key of `other`, if it differs from `on`.
            how: "inner" keeps only matches. "left" also keeps this dataset's unmatched records, and "outer" those of
                both, with None in the other side's fields. "semi" keeps this dataset's records that have a match,
                unchanged, and "anti" those that have none. "cross" takes no key, and gives all pairs.
            broadcast: True gives each task all of `other`, which must fit in its memory, and so avoids a shuffle. By
                default, a side is broadcast if it is known to be small. An outer join always shuffles.
            suffix: Appended to the field names of `other` that both sides have. Without it, such names fail the job.
            left_fields: The field names of this dataset, in case it has neither a schema nor any records.
            right_fields: The same for `other`.

        Raises:
            SpecError: An argument is invalid, or `on` and `right_on` have different numbers of parts.

        Examples:
            >>> users = jr.from_items([{"id": 1, "name": "Ada"}])
            >>> jr.from_items([{"id": 1, "cents": 5}, {"id": 2, "cents": 7}]).join(users, on="id").collect()
            [{'id': 1, 'cents': 5, 'name': 'Ada'}]
        """
        _check_dataset("join", other)
        is_cross = how == "cross"
        if how == "cross":
            if on is not None or right_on is not None:
                raise SpecError('join: how="cross" takes no key; filter() its result, or use how="inner"')
            on, how = lit(0), "inner"
        elif on is None:
            raise SpecError('join() needs a key, as in on="id", or else how="cross" for all pairs')

        left, right = _join_keys(on, right_on)
        _check_join_options(how=how, broadcast=broadcast, suffix=suffix)
        keys = f"on={left}"
        if str(right) != str(left):
            keys += f", right_on={right}"
        call = call_site("join", "how='cross'" if is_cross else f"{keys}, how={how!r}")
        # Treat the keys "id" and ["id"] as equivalent.
        if left.function is None and right.function is None:
            left = replace(left, is_tuple=len(left.fields) > 1)
            right = replace(right, is_tuple=len(right.fields) > 1)
        spec = JoinSpec(
            left=replace(left, method="join, left side"),
            right=replace(right, method="join, right side"),
            how=how,
            suffix=suffix,
            left_fields=_field_names("left_fields", left_fields),
            right_fields=_field_names("right_fields", right_fields),
        )
        return new_dataset(nodes.JoinNode(call, (self._node, other._node), spec, broadcast))

    def skip_existing(self, table: "Url | Dataset[Any]", on: KeyOf[T]) -> "Dataset[T]":
        """Return a dataset without the records whose key is in a table, as an anti join does.

        A job that appends or merges into that table then processes only new records and those that have failed. If the
        table does not exist when the job runs, no record is dropped, and a write to any other output is refused.

        Such a write accepts only the steps that an incremental load does, and `limit`. It cannot overwrite the table.

        Args:
            table: The path or URL of a Delta table, or a dataset that reads a Delta, Iceberg or database table.
            on: The key in both, as for `join`. A key that is or contains None is never found.

        Raises:
            SpecError: An argument is invalid.

        Examples:
            >>> result = jr.from_items([{"id": 1}]).write_delta("labels")
            >>> jr.from_items([{"id": 1}, {"id": 2}]).skip_existing("labels", on="id").collect()
            [{'id': 2}]
        """
        key = parse_key("skip_existing", on)
        if isinstance(table, str | PathLike) and table:
            urls = parse_urls("table", table)
            read = call_site("read_delta", repr(shown_url(urls[0])))
            table = new_dataset(nodes.ReadNode(read, (), Input(urls, Delta())))
        if not isinstance(table, Dataset):
            raise SpecError(f"skip_existing() needs the path of a Delta table, or a Dataset, not {table!r:.200}")

        join = self.join(table, on, how="anti")._node
        assert isinstance(join, nodes.JoinNode)
        call = call_site("skip_existing", f"on={key}")
        return new_dataset(nodes.SkipExistingNode(call, join.inputs, join.spec, join.broadcast))

    def distinct(self, key: KeyOf[T] | None = None, *more: str | Expression) -> "Dataset[T]":
        """Return a dataset with only the first record for each key. It does not keep the order of an earlier `sort`.

        Args:
            key: A column name, an expression, a list of those, or a function of a record. By default, the record.
            *more: Further parts of the key: `distinct("a", "b")` means `distinct(["a", "b"])`.

        Raises:
            SpecError: The key has none of these forms. A missing column is reported by `schema` or the run.

        Examples:
            >>> jr.from_items([{"id": 1, "n": 5}, {"id": 1, "n": 7}]).distinct("id").collect()
            [{'id': 1, 'n': 5}]
        """
        if more:
            parsed_key = parse_key("distinct", [key, *more])
        elif key is None:
            parsed_key = _whole_record_key("distinct")
        else:
            parsed_key = parse_key("distinct", key)
        call = call_site("distinct", str(parsed_key))
        return new_dataset(nodes.DistinctNode(call, (self._node,), parsed_key))

    def sort(self, key: KeyOf[T] | None = None, descending: bool | Sequence[bool] = False) -> "Dataset[T]":
        """Return a dataset that is sorted by a key. The sort is stable, and None is always last.

        Args:
            key: A column name, an expression, a list of those, or a function of a record. By default, the record.
            descending: True puts the greatest first. If `key` is a list, this may be a list of the same length.

        Raises:
            SpecError: The key has none of these forms, or `descending` does not match it.

        Examples:
            >>> jr.from_items([{"n": 1}, {"n": None}, {"n": 5}]).sort("n", descending=True).collect()
            [{'n': 5}, {'n': 1}, {'n': None}]
        """
        if key is None:
            parsed_key = _whole_record_key("sort")
        else:
            parsed_key = parse_key("sort", key)
        descending = _parse_directions("sort", descending, parsed_key)
        call = call_site("sort", str(parsed_key))
        return new_dataset(nodes.SortNode(call, (self._node,), parsed_key, descending))

    def shuffle(self, seed: int | None = None) -> "Dataset[T]":
        """Put all records in a random order.

        Args:
            seed: With the same seed, the same input gives the same order, whatever the number of tasks. By default,
                each action has another order, which retried tasks and `resume` keep.

        Returns:
            A dataset with the same records and schema.

        Raises:
            SpecError: If `seed` is not a non-negative integer or None.

        Examples:
            >>> jr.from_items(range(5)).shuffle(seed=0).collect(inline=True)
            [1, 0, 4, 3, 2]
        """
        if seed is not None:
            _check_count("seed", seed, minimum=0)
        return new_dataset(nodes.RandomOrderNode(call_site("shuffle", f"seed={seed}"), (self._node,), seed))

    # --- others ------------------------------------------------------------------------------------------------------

    def union(self, other: "Dataset[U]", *more: "Dataset[U]") -> "Dataset[T | U]":
        """Return a dataset of these records, followed by those of `other` and of `more`. Duplicates are kept.

        Raises:
            SpecError: An argument is not a Dataset. Incompatible column types are reported by `schema` or the run.

        Examples:
            >>> jr.from_items([1, 2]).union(jr.from_items([2])).collect()
            [1, 2, 2]
        """
        node = self._node
        for dataset in (other, *more):
            _check_dataset("union", dataset)
            node = nodes.UnionNode(call_site("union"), (node, dataset._node))
        return new_dataset(node)

    def limit(self, n: int, offset: int = 0) -> "Dataset[T]":
        """Return a dataset of at most `n` records, after skipping the first `offset` records of the whole dataset.

        The steps that follow run in a single task, up to the next shuffle, unless one has an expensive function.

        Raises:
            SpecError: `n` or `offset` is not a non-negative integer.

        Examples:
            >>> jr.from_items(range(10)).limit(2, offset=5).collect()
            [5, 6]
        """
        _check_count("the argument of limit()", n, minimum=0)
        _check_count("offset=", offset, minimum=0)
        return new_dataset(self._limit_node(min(n, sys.maxsize - offset), offset))

    def _limit_node(self, n: int, offset: int = 0, *, is_preview: bool = False) -> nodes.LimitNode:
        arguments = str(n)
        if offset:
            arguments += f", offset={offset}"
        rows = in_sorted_order(self._node, is_preview=is_preview)
        return nodes.LimitNode(call_site("limit", arguments), (rows,), n, offset)

    def sample(self, fraction: float, seed: int = 0) -> "Dataset[T]":
        """Return a dataset that keeps each record with the probability `fraction`, from 0 to 1.

        The choice depends only on `seed` and on the record's position in the dataset, not on the number of tasks. To
        find those positions, the job reads a plain scan of files twice, and stores any other records before it samples
        them. Each run of an incremental load picks other positions.

        Raises:
            SpecError: `fraction` is out of range, or `seed` is not a non-negative integer.

        Examples:
            >>> 50 < jr.from_items(range(1000)).sample(0.1, seed=7).count() < 150
            True
        """
        if isinstance(fraction, bool) or not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise SpecError(f"sample() takes a fraction from 0 to 1, not {fraction!r}; for a count, add limit()")
        _check_count("seed=", seed, minimum=0)
        call = call_site("sample", f"{fraction}, seed={seed}")
        return new_dataset(nodes.SampleNode(call, (self._node,), float(fraction), seed))

    def repartition(self, n: int | None = None) -> "Dataset[T]":
        """Return the same records in the same order, divided evenly among `n` tasks for the steps that follow.

        Without `n`, they are divided among the cluster's slots. Use it before a slow step whose rows lie in few tasks.
        The job stores and shuffles all records, so they must be picklable, and `limit` cannot end earlier steps early.

        Raises:
            SpecError: `n` is not a positive integer.

        Examples:
            >>> jr.from_items([4]).flat_map(range).repartition(2).map(lambda n: (n, jr.task().partition)).collect()
            [(0, 0), (1, 0), (2, 1), (3, 1)]
        """
        if n is not None:
            _check_count("the argument of repartition()", n, minimum=1)
        return new_dataset(nodes.RepartitionNode(call_site("repartition", str(n or "")), (self._node,), n or 0))

    def explain(self) -> str:
        """Return a description of the job's stages, with the functions in each.

        For a table, it shows the columns that are read, the filters, and how many files they rule out. After a run, it
        adds the rows and bytes of each stage, the seconds in each of your functions, and advice if the run was slow.

        Raises:
            SpecError: A source cannot be read, or a step uses a wrong name or type.

        Examples:
            >>> "(shuffle)" in jr.from_items([2, 1]).sort().explain()
            True
        """
        return self._runs.explain()

    def to_job(self, output_format: OutputFormat | str = "text", **options: Unpack[JobKeywords]) -> Job:
        """Return the job that writes this dataset, for `jobrunner run`, `jobrunner submit` and `Client.submit`.

        Args:
            output_format: A name such as "parquet", or a format such as `Delta(mode="append")`.
            **options: `name` and `outputs` as in `Job`; `checks`, `min_rows` and the "Tasks" group of `RunOptions`.

        Raises:
            SpecError: The format or an option is invalid.

        Examples:
            >>> job = jr.from_items([{"n": 1}]).to_job("parquet", name="numbers")
            >>> result = job.run(output="numbers")
        """
        plan = self._deferred_plan(options.pop("checks", None), options.pop("min_rows", None))
        return plan.to_job(output_format, **options)

    def _deferred_plan(
        self,
        checks: Mapping[str, "Dataset[Any]"] | None,
        min_rows: int | None,
        compression: str | None = None,
        single_file: bool = False,
    ) -> DeferredPlan:
        if min_rows is not None:
            _check_count("min_rows=", min_rows, minimum=0)
        if not isinstance(checks, Mapping | None):
            raise SpecError(f"checks= must be a dict such as {{'name': dataset}}, not a {type(checks).__name__}")
        root = self._node
        if checks:
            for name, check in checks.items():
                if not (isinstance(name, str) and name and isinstance(check, Dataset)):
                    raise SpecError(
                        "checks= must map each name to a Dataset of the rows that must not exist, as from filter(), "
                        f"but it has {name!r:.200}: {check!r:.200}"
                    )
            inputs = (root, *(check._node for check in checks.values()))
            root = nodes.CheckedNode(call_site("checks", ", ".join(map(repr, checks))), inputs, tuple(checks))
        return DeferredPlan(root, min_rows=min_rows or 0, compression=compression, is_single_file=single_file)

    # --- running the job ---------------------------------------------------------------------------------------------

    def materialize(self, **options: Unpack[CollectOptions]) -> "Dataset[T]":
        """Run the job now, and return a dataset with the same records, order and schema that reads the stored result.

        Use it to get several results from one computation. The files lie where `collect` puts its own, and are deleted
        when no dataset or job refers to them any more, unless you name an `output`. A later write is guarded as if it
        read the original input.

        Args:
            **options: Where and how this job runs. See `RunOptions`. Later jobs take their own options.

        Raises:
            SpecError: An argument, the input or a column name is invalid, a source is incremental, or `limit` is set.
            TaskError: The job failed.

        Examples:
            >>> numbers = jr.from_items(["1", "2"]).map(int).materialize()
            >>> numbers.count(), numbers.collect()
            (2, [1, 2])
        """
        return new_dataset(self._runs.materialize(call_site("materialize"), options))

    def take(self, n: int, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return the first records as a list, as `limit(n).collect()` does.

        Args:
            n: The maximum number of records.
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items(range(10)).take(3)
            [0, 1, 2]
        """
        _check_count("the argument of take()", n, minimum=0)
        return self._runs.collect(self._limit_node(n), options)

    def collect(self, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return all records as a list. They must be picklable and fit in this process's memory.

        Args:
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items("a b".split()).map(str.upper).collect()
            ['A', 'B']
        """
        return self._runs.collect(self._node, options)

    def show(self, n: int = 10, **options: Unpack[CollectOptions]) -> None:
        """Print the first records as a table, with the types of its columns.

        A source with only filters and selections of columns is read in this process, unless options are given.

        Args:
            n: The maximum number of records.
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).show()
            a      b
            int64  int64
            -----  -----
                1      2
        """
        _check_count("the argument of show()", n, minimum=0)
        self._runs.show(self._limit_node(n, is_preview=True), options)

    def to_arrow(self, **options: Unpack[CollectOptions]) -> "pa.Table":
        """Run the job and return all rows as a `pyarrow.Table`, which must fit in this process's memory.

        Args:
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).to_arrow().to_pydict()
            {'a': [1], 'b': [2]}
        """
        return self._runs.to_arrow(options)

    def to_pandas(self, **options: Unpack[CollectOptions]) -> "pd.DataFrame":
        """Run the job and return all rows as a pandas frame. Integers with nulls get a nullable dtype such as Int64.

        Args:
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items([{"a": 1, "b": 2}]).to_pandas()
               a  b
            0  1  2
        """
        from jobrunner.dataset.expressions.frames import to_frame

        check_batch_format("to_pandas", "pandas")
        return to_frame(self._runs.to_arrow(options))

    def count(self, **options: Unpack[CollectOptions]) -> int:
        """Run the job and return the number of records.

        Args:
            **options: Where and how the job runs. See `RunOptions`.

        Raises:
            SpecError: An argument, the input or a column name is invalid. No job has started.
            TaskError: The job failed.

        Examples:
            >>> jr.from_items(["a", "b"]).count()
            2
        """
        return self._runs.count(options)

    def write(
        self, url: Url, format: OutputFormat | str, *, mode: OutputMode | None = None, **options: Unpack[WriteOptions]
    ) -> "JobResult":
        """Run the job and write the records in any format. The parts of a sorted dataset are in order.

        Args:
            url: The directory or table to write.
            format: A name such as "avro", or an `OutputFormat`. Tuples of two are written as (key, value) pairs.
            mode: What to do if the output exists, as in `write_parquet` or `write_delta`. By default, the mode of a
                table's `format`, or else "error".
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"n": 1}]).write("numbers", "arrow")
        """
        return self._write(url, format, mode, options)

    def _write(
        self,
        url: Url,
        format: OutputFormat | str,
        mode: OutputMode | None,
        options: WriteOptions,
        compression: str | None = None,
        *,
        single_file: bool = False,
    ) -> "JobResult":
        if not isinstance(single_file, bool):
            raise SpecError(f"single_file= must be True or False, not {single_file!r:.100}")
        # Readers go by the name of the file, so neither may the setting compress "a.csv", nor "a.csv.gz" be plain.
        if single_file and output_format(format).is_text:
            compression = compression or compression_of(fspath(url)) or "none"
        if compression is not None:
            choice(*get_args(TextCompression)).parse("compression", compression)
        plan = self._deferred_plan(options.pop("checks", None), options.pop("min_rows", None), compression, single_file)
        return self._runs.write(plan, url, format, mode, options)

    def write_parquet(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        partition_by: Sequence[str] = (),
        schema: SchemaLike = None,
        compression: Compression = "snappy",
        max_file_bytes: int | None = None,
        single_file: bool = False,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as Parquet files.

        Args:
            url: The directory to create, as a path or URL. It is complete once it contains `_SUCCESS`.
            mode: "error" refuses an existing output, and "overwrite" replaces that of an earlier job. Only
                "overwrite_all" may drop partitions for which this job has no rows.
            partition_by: The columns whose values name subdirectories, as in `day=2026-12-20/`.
            schema: The columns of the files. A row that does not fit fails the job. By default, the types of the rows.
            compression: "snappy", "zstd", "gzip", "lz4", "brotli" or "none".
            max_file_bytes: The size in bytes at which a task starts its next file.
            single_file: Write one file at `url`, in the dataset's order and with no `_SUCCESS`, instead of a directory.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"day": "mon", "n": 1}]).write_parquet("sales", partition_by=["day"])
        """
        format = Parquet(
            partition_by=partition_by, schema=schema, compression=compression, max_file_bytes=max_file_bytes
        )
        return self._write(url, format, mode, options, single_file=single_file)

    def write_delta(
        self,
        url: Url,
        *,
        mode: Mode = "error",
        on: str | Sequence[str] = (),
        sequence_by: str | None = None,
        delete_if: str | None = None,
        schema_mode: SchemaMode | None = None,
        on_error: BadRecordPolicy = "fail",
        partition_by: Sequence[str] = (),
        schema: SchemaLike = None,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and commit the rows to a Delta Lake table, in one transaction. It needs the extra `delta`.

        Args:
            url: The path or URL of the table, which is created if it does not exist.
            mode: What to do if the table exists: "error", "append", "overwrite", "overwrite_partitions" (only those for
                which the job has rows), or "merge" (replace the rows with the same key, and insert the others).
            on: For "merge", the key columns. A key must not contain None, or occur twice without `sequence_by`.
            sequence_by: For "merge", a column such as a timestamp. For each key, the row with the greatest value wins.
            delete_if: For "merge", a boolean column, which is not stored. Where it is true, the key is deleted.
            schema_mode: "merge" adds new columns to the table. "overwrite" replaces its schema, and needs that `mode`.
            on_error: What happens to a row that does not fit the table or has no key: "fail", "skip" or "keep".
            schema: The columns of a new table. By default, the types of the rows.
            partition_by: The partition columns of a new table.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"id": 1, "plan": "free"}]).write_delta("users")
            >>> result = jr.from_items([{"id": 1, "plan": "paid"}]).write_delta("users", mode="merge", on="id")
            >>> jr.read_delta("users").collect()
            [{'id': 1, 'plan': 'paid'}]
        """
        format = Delta(
            mode=mode,
            on=on,
            sequence_by=sequence_by,
            delete_if=delete_if,
            schema_mode=schema_mode,
            on_error=on_error,
            partition_by=partition_by,
            schema=schema,
        )
        return self._write(url, format, None, options)

    def write_iceberg(
        self,
        table: str,
        *,
        catalog: str | PathLike[str] | Mapping[str, str] | None = None,
        mode: Mode = "error",
        on: str | Sequence[str] = (),
        sequence_by: str | None = None,
        delete_if: str | None = None,
        schema_mode: SchemaMode | None = None,
        on_error: BadRecordPolicy = "fail",
        partition_by: Sequence[str] = (),
        schema: SchemaLike = None,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and commit the rows to an Iceberg table, in one transaction. It needs the extra `iceberg`.

        Args:
            table: An identifier such as "shop.sales". The table is created if it does not exist.
            catalog: A catalog's name in pyiceberg's configuration, its URI or properties, or a local directory. By
                default, pyiceberg's default catalog, or else the directory "./warehouse".
            mode: What to do if the table exists: "error", "append", "overwrite", "overwrite_partitions" (only those for
                which the job has rows), or "merge" (replace the rows with the same key, and insert the others).
            on: For "merge", the key columns. A key must not contain None, or occur twice without `sequence_by`.
            sequence_by: For "merge", a column such as a timestamp. For each key, the row with the greatest value wins.
            delete_if: For "merge", a boolean column, which is not stored. Where it is true, the key is deleted.
            schema_mode: "merge" adds new columns to the table. "overwrite" replaces its schema, and needs that `mode`.
            on_error: What happens to a row that does not fit the table or has no key: "fail", "skip" or "keep".
            schema: The columns of a new table. By default, the types of the rows.
            partition_by: The partition columns of a new table, or transforms such as "day(time)".
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"id": 1}]).write_iceberg("shop.users", catalog="./lake", mode="append")
        """
        format = Iceberg(
            catalog=catalog,
            mode=mode,
            on=on,
            sequence_by=sequence_by,
            delete_if=delete_if,
            schema_mode=schema_mode,
            on_error=on_error,
            partition_by=partition_by,
            schema=schema,
        )
        return self._write(table, format, None, options)

    def write_database(
        self,
        url: str,
        table: str,
        *,
        mode: "DatabaseMode" = "error",
        on: str | Sequence[str] = (),
        sequence_by: str | None = None,
        delete_if: str | None = None,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows to PostgreSQL or SQLite, in one transaction. It needs the database's extra.

        Args:
            url: "postgresql://USER@HOST/DATABASE" or "sqlite:///PATH". A password belongs in PGPASSWORD or ~/.pgpass.
            table: "NAME" or "SCHEMA.NAME", in its exact case. The table is created if it does not exist.
            mode: What to do if the table exists: "error", "append", "overwrite" (its rows, not its definition), or
                "merge" (update the rows with the same key, and insert the others; it needs a schema or a `select`).
            on: For "merge", the columns of a unique index, or the primary key of a new table.
            sequence_by: For "merge", a column such as a timestamp. For each key, the row with the greatest value wins.
            delete_if: For "merge", a boolean column, which is not stored. Where it is true, the key is deleted.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"id": 1}]).write_database("sqlite:///shop.db", "users", mode="append")
        """
        format = Database(url, table=table, mode=mode, on=on, sequence_by=sequence_by, delete_if=delete_if)
        return self._write(table, format, None, options)

    def write_csv(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        partition_by: Sequence[str] = (),
        delimiter: str = ",",
        header: bool = True,
        single_file: bool = False,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as CSV files.

        Args:
            url: The directory to create, as a path or URL. It is complete once it contains `_SUCCESS`.
            mode: "error" refuses an existing output, and "overwrite" replaces that of an earlier job. Only
                "overwrite_all" may drop partitions for which this job has no rows.
            compression: A codec such as "gzip" or "zstd", or "none". By default, the setting `output.compression`.
            partition_by: The columns whose values name subdirectories, as in `day=2026-12-20/`.
            delimiter: The character between fields.
            header: Whether each file starts with the column names.
            single_file: Write one file at `url`, in the dataset's order and with no `_SUCCESS`, instead of a directory.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"n": 1}]).write_csv("numbers", mode="overwrite", compression="gzip")
        """
        format = Csv(partition_by=partition_by, delimiter=delimiter, header=None if header else False)
        return self._write(url, format, mode, options, compression, single_file=single_file)

    def write_json(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        partition_by: Sequence[str] = (),
        single_file: bool = False,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as JSON Lines files.

        Args:
            url: The directory to create, as a path or URL. It is complete once it contains `_SUCCESS`.
            mode: "error" refuses an existing output, and "overwrite" replaces that of an earlier job. Only
                "overwrite_all" may drop partitions for which this job has no rows.
            compression: A codec such as "gzip" or "zstd", or "none". By default, the setting `output.compression`.
            partition_by: The columns whose values name subdirectories, as in `day=2026-12-20/`.
            single_file: Write one file at `url`, in the dataset's order and with no `_SUCCESS`, instead of a directory.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items([{"n": 1}]).write_json("numbers")
        """
        return self._write(
            url, JsonLines(partition_by=partition_by), mode, options, compression, single_file=single_file
        )

    def write_text(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        single_file: bool = False,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write one line for each record: a string as it is, and a pair with a tab in between.

        Args:
            url: The directory to create, as a path or URL. It is complete once it contains `_SUCCESS`.
            mode: "error" refuses an existing output, and "overwrite" replaces that of an earlier job. Only
                "overwrite_all" may drop partitions for which this job has no rows.
            compression: "gzip", "zstd", "bz2", "deflate", "snappy" or "none". By default, `output.compression`.
            single_file: Write one file at `url`, in the dataset's order and with no `_SUCCESS`, instead of a directory.
            **options: Where and how the job runs, and `checks`. See `RunOptions`.

        Returns:
            The finished job, with its counters and its report.

        Raises:
            SpecError: An argument or the input is invalid, or `mode` refuses the output. No job has started.
            TaskError: The job failed, and has committed nothing.

        Examples:
            >>> result = jr.from_items(["first line", "second line"]).write_text("lines")
        """
        return self._write(url, "text", mode, options, compression, single_file=single_file)


new_dataset = private_constructor(Dataset, Dataset._initialize)


@public_methods
class GroupedDataset(NoPublicConstructor, Generic[T]):
    """The result of `Dataset.groupby`. Within a group, the records are in the order of the dataset."""

    _created_by = "Dataset.groupby()"

    def _initialize(self: "GroupedDataset[Any]", node: Node, key: Key) -> None:
        self._node = node
        self._key = key

    def __repr__(self) -> str:
        return f"<GroupedDataset by {self._key}: call aggregate() or map_groups()>"

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise missing_attribute_error(self, name, GROUP_FIXES)

    def aggregate(self, /, **reducers: Aggregate) -> Dataset[Row]:
        """Return a dataset with one row for each group: the key's fields, and the result of each reducer.

        A key that is a function or an expression is in the field `key`, or for a list in `key_0`, `key_1` and so on.

        Args:
            **reducers: `Aggregate` objects, by the names of the results. Each takes a column name or an expression, or
                else receives whole records. All but `First` and `Collect` skip None. If no value is left, `Count` and
                `CountDistinct` give 0, `TopK` an empty list, and the others None.

        Raises:
            SpecError: A value is not a complete `Aggregate`, or its name is that of a key field.

        Examples:
            >>> orders = jr.from_items([{"day": 1, "cents": 5}, {"day": 1, "cents": 7}])
            >>> orders.groupby("day").aggregate(total=jr.Sum("cents"), largest=jr.Max("cents")).collect()
            [{'day': 1, 'total': 12, 'largest': 7}]
        """
        key_names = self._key.names
        for name, reducer in reducers.items():
            if not isinstance(reducer, Aggregate):
                raise SpecError(
                    f'aggregate: {name}= must be a built-in reducer such as Sum("cents") or Count(), not {reducer!r}; '
                    "for your own, pass an instance of a subclass of jr.Aggregate, or use map_groups()"
                )
            check_aggregate(reducer)
            if reducer.result_type is not None:
                parse_type(f"{type(reducer).__name__}.result_type", reducer.result_type)
            if name in key_names:
                raise SpecError(f"aggregate: the key already has the name {name!r}; choose another name for the result")
        if len(set(key_names)) < len(key_names):
            raise SpecError(f"groupby: the fields of the key {self._key} would be named {list(key_names)}; rename one")
        arguments = [f"{name}={reducer}" for name, reducer in reducers.items()]
        if key_names:
            arguments.insert(0, f"by {self._key}")
        call = call_site("aggregate", ", ".join(arguments))
        return new_dataset(nodes.AggregateNode(call, (self._node,), self._key, reducers))

    @overload
    def map_groups(
        self,
        fn: Callable[..., object],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        *,
        batch_format: BatchFormat,
        **options: Unpack[StepKeywords],
    ) -> Dataset[Row]: ...
    @overload
    def map_groups(
        self,
        fn: Callable[[Any, Iterator[T]], Row],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        **options: Unpack[StepKeywords],
    ) -> Dataset[Row]: ...
    @overload
    def map_groups(
        self,
        fn: Callable[[Any, Iterator[T]], Iterable[U] | None],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        **options: Unpack[StepKeywords],
    ) -> Dataset[U]: ...
    @overload
    def map_groups(
        self,
        fn: Callable[[], Callable[[Any, Iterator[T]], Iterable[U] | None]],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        **options: Unpack[StepKeywords],
    ) -> Dataset[U]: ...
    @overload
    def map_groups(
        self,
        fn: Callable[[Any, Iterator[T]], U],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        **options: Unpack[StepKeywords],
    ) -> Dataset[U]: ...
    def map_groups(
        self,
        fn: Callable[..., Any],
        sort_by: KeyOf[T] | None = None,
        descending: bool | Sequence[bool] = False,
        *,
        batch_format: BatchFormat | None = None,
        schema: SchemaLike = None,
        expensive: bool = False,
        cpus: float | None = None,
        gpus: float | None = None,
        labels: Mapping[str, str] | None = None,
        memory: int | str | None = None,
    ) -> Dataset[Any]:
        """Return a dataset of the records that `fn(key, records)` yields or returns for each group.

        Args:
            fn: A function or class. `records` is a single-pass iterator, so a group need not fit in memory. A key of
                several fields is a tuple. `fn` may also return a single row, a pyarrow table or a data frame.
                A returned dict that holds only arrays is a table of those columns. A yielded dict is always one row.
            sort_by: The key by which the records of a group are ordered, as in `Dataset.sort`.
            descending: With `sort_by`, True puts the greatest first.
            batch_format: With "polars" or "pandas", `records` is the whole group as a frame. With "arrow" it is a
                `pyarrow.Table`, and with "numpy" a dict of arrays. A group that takes more than about a quarter of the
                task's memory fails the job. The input needs a schema, so that all groups have the same columns.
            schema: The columns of the results, as a `pyarrow.Schema` or a dict of types. Later steps are then checked
                before the job starts, and run on columns. A result that does not fit fails the job.
            expensive: The calls are slow or paid for, and independent of each other. They get small tasks, and their
                results are stored, so that `resume` repeats none after a change to a later step.
            cpus: CPUs to reserve for each task that calls `fn`. By default, those of the run.
            gpus: GPUs for each such task. With 0.5, two tasks share a device.
            labels: Ray's label selector for such tasks, as in {"ray.io/accelerator-type": "A10G"}. Ignored without Ray.
            memory: Memory for each such task, in bytes or as text such as "8GiB".

        Raises:
            SpecError: `fn` is async or not callable, or another argument is invalid.

        Examples:
            >>> visits = jr.from_items([{"user": "a", "time": 9}, {"user": "a", "time": 4}])
            >>> visits.groupby("user").map_groups(lambda user, rows: next(rows), sort_by="time").collect()
            [{'user': 'a', 'time': 4}]
        """
        _check_function("map_groups", fn)
        if batch_format is not None:
            check_batch_format("map_groups", batch_format)
        schema = declared_schema(schema)
        order = None
        if sort_by is not None:
            order = parse_key("map_groups", sort_by)
            descending = _parse_directions("map_groups", descending, order)
        elif descending is not False:
            raise SpecError("map_groups: descending= needs sort_by=")
        call = call_site("map_groups", f"by {self._key}, {short_name(fn)}", short_name(fn))
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus, labels=labels)
        node = nodes.MapGroupsNode(
            call,
            (self._node,),
            self._key,
            fn,
            order,
            descending,
            schema,
            resources,
            batch_format,
            read_expensive(expensive),
        )
        return new_dataset(node)


_new_grouped_dataset = private_constructor(GroupedDataset, GroupedDataset._initialize)


def _call_site_with_expressions(method: str, arguments: str, expressions: Iterable[Expression]) -> CallSite:
    names = (short_name(function) for expression in expressions for function in functions_in(expression))
    return call_site(method, arguments, next(names, ""))


def _parse_directions(method: str, descending: object, key: Key) -> Directions:
    if isinstance(descending, bool):
        return descending
    if isinstance(descending, list | tuple) and key.is_tuple:
        directions = tuple(descending)
        if len(directions) == len(key.fields) and all(isinstance(direction, bool) for direction in directions):
            return directions
    message = f"{method}: descending= must be True, False, or a list with one for each key field, not {descending!r}"
    if isinstance(descending, str | Expression):
        message += '; to sort by several fields, put them in one list, as in ["a", "b"]'
    raise SpecError(message)


def _column_names(method: str, names: Sequence[object], *, minimum: int = 0) -> tuple[str, ...]:
    """Validate and return column names. Each may be `col(name)`, and `select` and `drop` also accept one list."""
    if len(names) == 1 and isinstance(names[0], list | tuple) and method in ("select", "drop"):
        names = names[0]
    parsed: dict[str, None] = {}
    for argument in names:
        name = argument
        if isinstance(argument, Column):
            name = argument.name
        if isinstance(name, Expression) and method == "select":
            raise SpecError(f"select: {name} needs a name; write select(name={name})")
        if not isinstance(name, str):
            raise SpecError(f"{method}() takes the name of a column, not {name!r:.200}")
        if name in parsed:
            raise SpecError(f"{method}: the name {name!r} is given twice")
        parsed[name] = None
    if len(parsed) < minimum:
        raise SpecError(f"{method}() needs at least one column")
    return tuple(parsed)


def _named_expressions(method: str, expressions: Mapping[str, object]) -> list[tuple[str, Expression]]:
    named = []
    for name, value in expressions.items():
        if isinstance(value, Expression):
            named.append((name, value))
        elif isinstance(value, str):
            named.append((name, col(value)))
        elif isinstance(value, Aggregate) and not isinstance(value, WindowReducer):
            raise SpecError(f"{method}: {value} is a reducer; use it in aggregate(), and join() the result to the rows")
        elif callable(value) and not isinstance(value, Aggregate):
            _refuse_uncalled(method, value)
            fix = f'write {name}=apply({short_name(value)}, "column", type=...)'
            raise SpecError(f"{method}: {name}= must be an expression, not a function; {fix}")
        else:
            named.append((name, lit(value)))
    return named


def _refuse_uncalled(method: str, fn: object) -> None:
    """Raise SpecError for a method that was not called, as in `col("day").dt.month` (a property in pandas)."""
    if inspect.ismethod(fn) and is_method_of_expression(fn):
        raise SpecError(f"{method}: {fn.__name__} is a method; call it with parentheses, as in {fn.__name__}()")


def _whole_record_key(method: str) -> Key:
    # The field None stands for the whole record.
    return Key(method, (None,))


def _join_keys(on: object, right_on: object) -> tuple[Key, Key]:
    left = parse_key("join", on)
    right = left
    if right_on is not None:
        right = parse_key("join", right_on)
    elif any(map(compares_columns, left.expressions)):
        raise SpecError(
            f"join: on= takes a key, not a condition such as {left}; name the column of each side, as in "
            'on="customer_id", right_on="id", and filter() the result by any other condition'
        )
    if left.fields and right.fields and len(left.fields) != len(right.fields):
        raise SpecError(f"join: on={left} and right_on={right} must have the same number of fields")
    return left, right


def _check_join_options(*, how: object, broadcast: object, suffix: object) -> None:
    if how not in get_args(How):
        allowed = "'inner', 'left', 'outer', 'semi', 'anti' or 'cross'"
        raise SpecError(f"join: how= must be {allowed}, not {how!r}{join_advice(how)}")
    if not isinstance(broadcast, bool | None):
        raise SpecError(f"join: broadcast= must be True, False or None, not {broadcast!r}")
    if suffix is not None and not (isinstance(suffix, str) and suffix):
        raise SpecError(f"join: suffix= must be text such as '_right', not {suffix!r}")


def _field_names(option: str, names: object) -> tuple[str, ...] | None:
    if names is None:
        return None
    if isinstance(names, list | tuple) and all(isinstance(name, str) for name in names):
        return tuple(names)
    raise SpecError(f"join: {option}= must be a list of field names, not {names!r:.200}")


def _check_function(method: str, fn: object) -> None:
    _refuse_uncalled(method, fn)

    # Record the loop variables that `fn` uses, to detect whether they change before the run.
    note_variables(fn)

    if not callable(fn) or isinstance(fn, Aggregate):
        allowed = "a function, or a class or object with __call__"
        if method == "filter":
            allowed += ', or an expression such as col("cents") > 0'
        raise SpecError(f"{method}() takes {allowed}, not {fn!r:.200}")
    if is_stage_function(fn) or (is_batch(fn) and method != "map_batches"):
        raise SpecError(f"{method}() cannot take a @batch or @whole_split function; use map_batches()")
    check_constructor(fn, method)

    call: object
    if inspect.isroutine(fn):
        call = fn
    elif isinstance(fn, type):
        call = fn.__call__
    else:
        call = type(fn).__call__

    if method in ("map", "filter") and (inspect.isgeneratorfunction(call) or inspect.isasyncgenfunction(call)):
        raise SpecError(f"{method}() takes a function that returns, but {short_name(fn)} yields; use flat_map()")
    if method == "map_groups" and is_async(fn):
        raise SpecError("map_groups() cannot take an async function; call it in a map() afterwards")


def _check_dataset(method: str, other: object) -> None:
    if not isinstance(other, Dataset):
        fix = "from_items() converts a list, and from_arrow() a table or data frame"
        raise SpecError(f"{method}() takes a Dataset, not a {type(other).__name__}; {fix}")


def _check_count(name: str, value: object, *, minimum: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value < 1 << 63:
        raise SpecError(f"{name} must be an integer of at least {minimum}, not {value!r}")
