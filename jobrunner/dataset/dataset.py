"""Dataset and GroupedDataset: the methods that extend a plan, and those that run it."""

import inspect
import sys
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from os import PathLike
from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, TypedDict, TypeVar, Unpack, get_args, overload

from msgspec.structs import replace

from jobrunner.client.job import Job
from jobrunner.data.formats.lakehouse.formats import Delta, Iceberg
from jobrunner.data.formats.lakehouse.table import Mode, SchemaMode
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.schemas import SchemaLike, declared_schema
from jobrunner.data.formats.tabular.parquet import Compression, Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.dataset import results
from jobrunner.dataset.expressions.tree import Column, Expression, col, is_method_of_expression, lit
from jobrunner.dataset.plan import (
    AggregateNode,
    BatchFormat,
    CallSite,
    CheckedNode,
    Directions,
    DistinctNode,
    ExplodeNode,
    FilterNode,
    How,
    JoinNode,
    JoinSpec,
    Key,
    LimitNode,
    MapGroupsNode,
    MapNode,
    Node,
    Projection,
    ProjectNode,
    SampleNode,
    SortNode,
    UnionNode,
    called,
    parse_key,
    summary,
)
from jobrunner.dataset.planning.deferred import DeferredPlan
from jobrunner.dataset.planning.schemas import resolve
from jobrunner.dataset.spellings import DATASET_FIXES, GROUP_FIXES, no_attribute
from jobrunner.engine.functions.decorators import is_async, is_batch, takes_split
from jobrunner.engine.functions.rate_limit import RETRY_DELAY_S, CallLimits
from jobrunner.engine.functions.reducers import (
    BuiltinReducer,
    Reducer,
)
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.graph.limits import StepResources, check_call_limits, check_timeout, read_retry_delay
from jobrunner.engine.shipping.loop_variables import note_variables
from jobrunner.protocol.run_options import (
    CheckOptions,
    CollectOptions,
    OutputMode,
    TaskOptions,
    WriteOptions,
    choice,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call, public_methods
from jobrunner.support.spec.error_policy import ErrorPolicy, error_policy, refuse_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy, FileMode

if TYPE_CHECKING:
    import pandas as pd

    from jobrunner.client.remote.handle import JobResult
    from jobrunner.data.formats.database.writing.parts import Mode as DatabaseMode

T = TypeVar("T", covariant=True)
U = TypeVar("U")
Row = dict[str, Any]
KeyOf = str | Expression | Sequence[str | Expression] | Callable[[U], Any]
Url = str | PathLike[str]
TextCompression = Literal["none", "gzip", "zstd", "bz2", "deflate", "snappy"]


class JobKeywords(CheckOptions, TaskOptions, total=False):
    """The keyword arguments of `Dataset.to_job`."""

    name: str
    outputs: Mapping[str, OutputFormat | str]


class FilterKeywords(TypedDict, total=False):
    """The keyword arguments of `Dataset.filter`, for its overloads."""

    concurrency: int | None
    rate_limit: float | None
    on_error: BadRecordPolicy
    retries: int
    retry_delay: float | None
    timeout: float | None


class StepKeywords(TypedDict, total=False):
    """The keyword arguments of `map_groups`, for its overloads."""

    schema: SchemaLike
    cpus: float | None
    gpus: float | None
    memory: int | str | None


class MapKeywords(FilterKeywords, StepKeywords):
    """The keyword arguments of `Dataset.map` and `Dataset.flat_map`, for their overloads."""


@public_methods
class Dataset(Generic[T]):
    """A lazy sequence of records, which may be any Python values. Create one with `read_json`, `from_items` and so on.

        orders = read_json("orders/").filter(lambda order: order["cents"] > 0)
        totals = orders.groupby("day").aggregate(total=Sum("cents"), orders=Count())
        totals.write_parquet("sales")

    Nothing runs until `take`, `collect`, `count` or a `write` method is called. The whole chain then runs as one job,
    in which a dataset that is used twice is computed once. Methods return a new dataset, and raise SpecError for
    invalid arguments. Those that run the job also raise the errors of `Job.run`.

    A key is a field name, an expression, a list of those, or a function of a record. A row is a dict, a dataclass or a
    pydantic model. Rows with a `schema` stay in Arrow, and their names and types are checked before the job starts.
    Otherwise a row that lacks a field has None there, but the job fails if no record has the field.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._runs = results.Runs(node)

    def __repr__(self) -> str:
        return f"<Dataset: {summary(self._node)}>"

    def _repr_html_(self) -> str:
        """Render the schema and the plan for a notebook, and the first rows if that calls none of your functions."""
        return results.notebook_html(self._node, self._limited(results.PREVIEW_ROWS))

    @property
    @public_call
    def schema(self) -> "pa.Schema | None":
        """The names and types of the columns, or None if they are unknown, as after a `map` without `schema=`.

        It reads footers, table logs or a sample of CSV, but runs no job and none of your functions. Raises SpecError
        if those cannot be read, or if an operation has a wrong name or type.
        """
        return resolve(self._node, results.default_settings(), tolerated=()).schemas.get(self._node)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a task cannot use a Dataset; join() it, or use the list that its collect() returns")

    if not TYPE_CHECKING:  # Type checkers would accept any name.
        __iter__ = None  # Python would otherwise iterate through `__getitem__`.

        def __getattr__(self, name):
            raise no_attribute(self, name, DATASET_FIXES)

        def __getitem__(self, key):
            raise TypeError('a Dataset has no [...]; use select() or filter(), and col("name") for a column')

    # --- fused into one task -----------------------------------------------------------------------------------------

    # A function and a class have separate overloads, because mypy cannot infer a lambda against a union.
    @overload
    def map(self, fn: Callable[[T], Awaitable[U]], **options: Unpack[MapKeywords]) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[], Callable[[T], Awaitable[U]]], **options: Unpack[MapKeywords]) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[T], U], **options: Unpack[MapKeywords]) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[], Callable[[T], U]], **options: Unpack[MapKeywords]) -> "Dataset[U]": ...
    def map(
        self,
        fn: Callable[..., Any],
        *,
        schema: SchemaLike = None,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Any]":
        """Replace each record by `fn(record)`.

        Here and in `flat_map`, `filter` and `map_batches`, `fn` may be async, and it may be a callable object or a
        class, with the methods `setup_slot`, `setup` and `close`. See `Step` for these, and for `concurrency` and
        `rate_limit`. With `schema`, the results are rows of that schema, and one that does not fit fails the
        job. Later operations then run on columns, and are checked before the job starts.

        `on_error`, `retries` and `retry_delay` handle the exceptions of `fn`, here and in `flat_map` and `filter`: see
        `Job`. Kept records need an output, so `collect`, `count` and the like only skip and count them, unless given
        `output=`. A call that ends its process twice counts as one that raised, and so does one that takes more than
        `timeout` seconds, even in native code. Inline runs have no such protection.

        `cpus`, `gpus` and `memory` (bytes, or text such as "8GiB") are reserved for each task that calls `fn`, here and
        in `flat_map`, `map_batches` and `map_groups`. They default to those of the run. `gpus=0.5` lets two tasks share
        a device. Functions with different requests run in different stages, and the records keep their order.
        """
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus)
        return self._apply(
            "map", fn, concurrency, rate_limit, schema=schema, resources=resources, policy=policy, retry_delay_s=delay_s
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
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Any]":
        """Replace each record by the records that `fn(record)` yields or returns. None means no records."""
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus)
        return self._apply(
            "flat_map",
            fn,
            concurrency,
            rate_limit,
            schema=schema,
            resources=resources,
            policy=policy,
            retry_delay_s=delay_s,
        )

    @overload
    def filter(self, fn: Expression) -> "Dataset[T]": ...
    @overload
    def filter(self, fn: Callable[[T], object], **options: Unpack[FilterKeywords]) -> "Dataset[T]": ...
    @overload
    def filter(self, fn: Callable[[], Callable[[T], object]], **options: Unpack[FilterKeywords]) -> "Dataset[T]": ...
    def filter(
        self,
        fn: Callable[..., Any] | Expression,
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        on_error: BadRecordPolicy = "fail",
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
    ) -> "Dataset[T]":
        """Keep the records for which an expression, or `fn(record)`, is true. None does not count as true.

        An expression, such as `col("day") >= date(2026, 12, 1)`, is much faster, and lets the job skip files. A
        function must not change its record.
        """
        policy = error_policy(on_error, retries, timeout)
        delay_s = read_retry_delay(retry_delay, retries=retries)
        if not isinstance(fn, Expression):
            return self._apply("filter", fn, concurrency, rate_limit, policy=policy, retry_delay_s=delay_s)
        refuse_policy(policy, "with an expression, which calls no function for each record")
        check_call_limits(concurrency, rate_limit, [])
        return Dataset(FilterNode(_called_with("filter", str(fn), [fn]), (self._node,), fn))

    def map_batches(
        self,
        fn: Callable[..., Any],
        batch_size: int | None = None,
        *,
        batch_format: BatchFormat = "arrow",
        schema: SchemaLike = None,
        concurrency: int | None = None,
        rate_limit: float | None = None,
        retries: int = 0,
        retry_delay: float | None = None,
        timeout: float | None = None,
        cpus: float | None = None,
        gpus: float | None = None,
        memory: int | str | None = None,
    ) -> "Dataset[Row]":
        """Pass the records to `fn` in batches, and continue with the rows that it returns or yields.

        A batch has a column for each field; lines of text are in the column `line`. `fn` returns anything with
        `__arrow_c_stream__`, such as a pyarrow table or a pandas or Polars frame, or a dict of arrays, or None. The
        data stays in Arrow and keeps its types up to the output, or without `schema` up to the next shuffle.

        batch_size:   The rows of each batch but a task's last, unless they are too large for memory. By default as
                      many as the input has at once, or up to 4,096 records.
        batch_format: "arrow" for a `pyarrow.RecordBatch`, "pandas" for a data frame, or "numpy" for a dict of arrays.
        schema:       The columns of the results, as for `map`.
        retries, timeout: As for `map`, for each batch. A batch that still fails, fails the job.
        """
        if batch_size is not None:
            _check_count("batch_size", batch_size, least=1)
        if batch_format not in get_args(BatchFormat):
            raise SpecError(f"map_batches: found batch_format={batch_format!r}, allowed: 'arrow', 'pandas' or 'numpy'")
        if batch_format == "pandas":
            _check_pandas("map_batches")
        options: dict[str, Any] = {"batch_size": batch_size, "batch_format": batch_format}
        options["policy"] = error_policy("fail", retries, timeout)
        options["retry_delay_s"] = read_retry_delay(retry_delay, retries=retries)
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus)
        return self._apply("map_batches", fn, concurrency, rate_limit, schema=schema, resources=resources, **options)

    def _apply(
        self,
        method: str,
        fn: Any,
        concurrency: int | None,
        rate_limit: float | None,
        *,
        schema: SchemaLike = None,
        retry_delay_s: float = RETRY_DELAY_S,
        policy: ErrorPolicy | None = None,
        **options: Any,
    ) -> "Dataset[Any]":
        _check_function(method, fn)
        schema = declared_schema(method, schema)
        check_call_limits(concurrency, rate_limit, [fn])
        if policy is not None and policy.timeout_s:
            check_timeout(fn, concurrency=concurrency)
        limits = CallLimits(
            concurrency=concurrency or 0,
            rate=float(rate_limit or 0),
            in_threads=(concurrency or 1) > 1 and not is_async(fn),
            retry_delay_s=retry_delay_s,
        )
        call = called(method, short_name(fn), short_name(fn))
        return Dataset(MapNode(call, (self._node,), method, fn, limits, schema, policy, **options))

    # --- columns -----------------------------------------------------------------------------------------------------

    def select(self, /, *names: str, **expressions: Expression | str) -> "Dataset[Row]":
        """Keep only the columns `names`, followed by the named expressions: `select("id", net=col("price") * 0.8)`.

        A string among the expressions is the name of a column.
        """
        kept = _column_names("select", names)
        columns = [(name, col(name)) for name in kept] + _named_expressions("select", expressions)
        _column_names("select", [name for name, _ in columns], least=1)
        arguments = [*map(repr, kept), *(f"{name}={expression}" for name, expression in columns[len(kept) :])]
        return self._project(Projection(dict(columns), keeps_others=False), "select", ", ".join(arguments))

    def with_columns(self, /, **expressions: Expression | str) -> "Dataset[Row]":
        """Add columns, or replace them in place. All expressions see the row as it was before."""
        columns = _named_expressions("with_columns", expressions)
        arguments = ", ".join(f"{name}={expression}" for name, expression in columns)
        return self._project(Projection(dict(columns)), "with_columns", arguments)

    def drop(self, *names: str) -> "Dataset[Row]":
        """Remove columns, which must exist."""
        dropped = _column_names("drop", names)
        return self._project(Projection(dropped=dropped), "drop", ", ".join(map(repr, dropped)))

    def rename(self, names: Mapping[str, str]) -> "Dataset[Row]":
        """Rename columns, given as `{old: new}`. They keep their places."""
        if not isinstance(names, Mapping):
            raise SpecError(f"rename: found {names!r:.200}, allowed: a dict such as {{'old': 'new'}}")
        pairs = zip(_column_names("rename", list(names)), _column_names("rename", list(names.values())), strict=True)
        return self._project(Projection(renamed=dict(pairs)), "rename", repr(dict(names)))

    def explode(self, name: str) -> "Dataset[Row]":
        """Replace each row by one for each item of its list `name`. Rows whose list is empty or None are dropped."""
        (name,) = _column_names("explode", [name])
        return Dataset(ExplodeNode(called("explode", repr(name)), (self._node,), name))

    def unnest(self, name: str) -> "Dataset[Row]":
        """Replace the struct or dict `name` by a column for each of its fields. Their names must not be taken."""
        names = _column_names("unnest", [name])
        return self._project(Projection(unnested=names), "unnest", repr(names[0]))

    def _project(self, projection: Projection, method: str, arguments: str) -> "Dataset[Row]":
        call = _called_with(method, arguments, projection.computed.values())
        return Dataset(ProjectNode(call, (self._node,), projection))

    # --- with a shuffle ----------------------------------------------------------------------------------------------

    def groupby(self, key: KeyOf[T], *more: str | Expression) -> "GroupedDataset[T]":
        """Group the records by a key, for `aggregate` or `map_groups`. None is a key like any other.

        `groupby("a", "b")` means `groupby(["a", "b"])`.
        """
        if more:
            return GroupedDataset(self._node, parse_key("groupby", [key, *more]))
        return GroupedDataset(self._node, parse_key("groupby", key))

    def aggregate(self, /, **reducers: Reducer) -> "Dataset[Row]":
        """Return one row with the result of each reducer for all records, even if there are none.

        See `GroupedDataset.aggregate` for the reducers.
        """
        if not reducers:
            raise SpecError('aggregate: found no reducer, allowed: at least one, such as total=Sum("cents")')
        return GroupedDataset[T](self._node, Key("aggregate")).aggregate(**reducers)

    def join(
        self,
        other: "Dataset[U]",
        on: KeyOf[T],
        right_on: KeyOf[U] | None = None,
        how: How = "inner",
        *,
        broadcast: bool | None = None,
        suffix: str | None = None,
        left_fields: Sequence[str] | None = None,
        right_fields: Sequence[str] | None = None,
    ) -> "Dataset[Any]":
        """Combine each record with every record of `other` that has an equal key.

        Two rows become one dict with the fields of both, in which a key field of the same name appears once. Other
        records become the tuple (left, right). Keys match as in a dict, and one that is or contains None matches
        nothing. The job fails if the keys have types that cannot match, such as text and numbers.

        on:        The key of this dataset, and of `other` unless `right_on` is given.
        right_on:  The key of `other`.
        how:       "left" also keeps the unmatched records of this dataset, and "outer" those of both. They have None in
                   the other side's fields. "semi" keeps each record of this dataset that has a match, unchanged, and
                   "anti" each that has none.
        broadcast: True gives each task all of `other`, which must fit in its memory, so that this dataset needs no
                   shuffle. By default, that happens to a side that is known to be small. An outer join always shuffles.
        suffix:    Appended to the field names of `other` that this dataset has too. Without it, they fail the job.
        left_fields, right_fields: The fields of a side if it turns out to have no records at all. They are needed only
                   for a side without a schema that your own function computes; without them, the job then warns.
        """
        _check_dataset("join", other)
        left = parse_key("join", on)
        right = left
        if right_on is not None:
            right = parse_key("join", right_on)
        if left.fields and right.fields and len(left.fields) != len(right.fields):
            raise SpecError(f"join: found on={left} and right_on={right}, allowed: the same number of fields")
        _check_join_options(how=how, broadcast=broadcast, suffix=suffix)
        keys = f"on={left}"
        if str(right) != str(left):
            keys += f", right_on={right}"
        call = called("join", f"{keys}, how={how!r}")
        if left.function is None and right.function is None:  # "id" matches ["id"].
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
        return Dataset(JoinNode(call, (self._node, other._node), spec, broadcast))

    def distinct(self, key: KeyOf[T] | None = None, *more: str | Expression) -> "Dataset[T]":
        """Keep the first record for each key, or by default one of each set of equal records.

        `distinct("a", "b")` means `distinct(["a", "b"])`.
        """
        if more:
            parsed = parse_key("distinct", [key, *more])
        elif key is None:
            parsed = _whole_record("distinct")
        else:
            parsed = parse_key("distinct", key)
        return Dataset(DistinctNode(called("distinct", str(parsed)), (self._node,), parsed))

    def sort(self, key: KeyOf[T] | None = None, descending: bool | Sequence[bool] = False) -> "Dataset[T]":
        """Sort the records by a key, or by default by themselves. The sort is stable, and None is always last.

        With a list of fields, `descending` may be a list with the direction of each.
        """
        if key is None:
            parsed = _whole_record("sort")
        else:
            parsed = parse_key("sort", key)
        descending = _directions("sort", descending, parsed)
        return Dataset(SortNode(called("sort", str(parsed)), (self._node,), parsed, descending))

    # --- others ------------------------------------------------------------------------------------------------------

    def union(self, other: "Dataset[U]") -> "Dataset[T | U]":
        """Append the records of `other`. Duplicates are kept."""
        _check_dataset("union", other)
        return Dataset(UnionNode(called("union"), (self._node, other._node)))

    def limit(self, n: int, offset: int = 0) -> "Dataset[T]":
        """Skip `offset` records, and keep the next `n`. Which they are does not depend on the number of tasks.

        The steps that follow run in a single task, up to the next shuffle.
        """
        _check_count("limit", n, least=0)
        _check_count("offset", offset, least=0)
        return Dataset(self._limited(min(n, sys.maxsize - offset), offset))

    def _limited(self, n: int, offset: int = 0) -> LimitNode:
        arguments = str(n)
        if offset:
            arguments += f", offset={offset}"
        return LimitNode(called("limit", arguments), (self._node,), n, offset)

    def sample(self, fraction: float, seed: int = 0) -> "Dataset[T]":
        """Keep each record with the probability `fraction`, from 0 to 1.

        The choice depends only on `seed` and on the record's position in the dataset, not on the number of tasks. To
        find those positions, the job stores the records before it samples them.
        """
        if isinstance(fraction, bool) or not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise SpecError(f"sample: found {fraction!r}, allowed: a fraction from 0 to 1; for a count, add limit()")
        _check_count("seed", seed, least=0)
        return Dataset(SampleNode(called("sample", f"{fraction}, seed={seed}"), (self._node,), float(fraction), seed))

    def explain(self) -> str:
        """Return a description of the job's stages, with the functions in each, for `print`.

        For a table, it has the columns that are read, the filters, and the number of files that these rule out. After a
        run it describes that run, with the rows and bytes that each stage read and wrote, the seconds in each of your
        functions, and advice if it was slow.
        """
        return self._runs.explain()

    def to_job(self, output_format: OutputFormat | str = "text", **options: Unpack[JobKeywords]) -> Job:
        """Return the job that writes this dataset, for `jobrunner run`, `jobrunner submit` and `Client.submit`.

        `options` are `checks` and `min_rows`, as for `write`, and arguments of `Job`, such as `name`, `files`,
        `requirements`, `memory` and `gpus`. No source is opened until the job is submitted.
        """
        plan = self._deferred(options.pop("checks", None), options.pop("min_rows", None))
        return plan.to_job(output_format, **options)

    def _deferred(
        self, checks: Mapping[str, "Dataset[Any]"] | None, min_rows: int | None, compression: str | None = None
    ) -> DeferredPlan:
        if min_rows is not None:
            _check_count("min_rows", min_rows, least=0)
        if not isinstance(checks, Mapping | None):
            raise SpecError(f"checks: found a {type(checks).__name__}, allowed: a dict such as {{'name': dataset}}")
        root = self._node
        if checks:
            for name, check in checks.items():
                if not (isinstance(name, str) and name and isinstance(check, Dataset)):
                    allowed = "a name and the Dataset of the rows that must not exist, as from filter()"
                    raise SpecError(f"checks: found {name!r:.200}: {check!r:.200}, allowed: {allowed}")
            inputs = (root, *(check._node for check in checks.values()))
            root = CheckedNode(called("checks", ", ".join(map(repr, checks))), inputs, tuple(checks))
        return DeferredPlan(root, min_rows=min_rows or 0, compression=compression)

    # --- running the job ---------------------------------------------------------------------------------------------

    def take(self, n: int, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return the first `n` records, as `limit(n).collect()` does."""
        _check_count("take", n, least=0)
        return self._runs.collect(self._limited(n), options)

    def collect(self, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return all records, which must be picklable and fit in this process's memory."""
        return self._runs.collect(self._node, options)

    def show(self, n: int = 10, **options: Unpack[CollectOptions]) -> None:
        """Print the first `n` records as a table, with the types of its columns.

        A source with only filters and selections of columns is read in this process, unless options are given.
        """
        _check_count("show", n, least=0)
        options = results.collect_options(options)
        print(results.as_text(self._runs.first_rows(self._limited(n), options)))

    def to_arrow(self, **options: Unpack[CollectOptions]) -> "pa.Table":
        """Run the job and return all rows as a `pyarrow.Table`, which must fit in this process's memory."""
        return self._runs.to_arrow(options)

    def to_pandas(self, **options: Unpack[CollectOptions]) -> "pd.DataFrame":
        """Like `to_arrow`, as a pandas data frame. An integer column with nulls gets a nullable dtype such as Int64."""
        from jobrunner.dataset.tables.frames import to_frame

        _check_pandas("to_pandas")
        return to_frame(self._runs.to_arrow(options))

    def count(self, **options: Unpack[CollectOptions]) -> int:
        """Run the job and return the number of records."""
        return self._runs.count(options)

    def write(
        self, url: Url, format: OutputFormat | str, *, mode: OutputMode | None = None, **options: Unpack[WriteOptions]
    ) -> "JobResult":
        """Run the job and write the records to a new directory, in any `output_format` of `Job`.

        Rows become columns, and tuples of two are written as (key, value) pairs. The parts of a sorted dataset are in
        order.
        """
        return self._write(url, format, mode, options)

    def _write(
        self,
        url: Url,
        format: OutputFormat | str,
        mode: OutputMode | None,
        options: WriteOptions,
        compression: str | None = None,
    ) -> "JobResult":
        if compression is not None:
            choice(*get_args(TextCompression)).parse("compression", compression)
        plan = self._deferred(options.pop("checks", None), options.pop("min_rows", None), compression)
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
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as Parquet. See `Parquet` for the options of the format."""
        format = Parquet(
            partition_by=partition_by, schema=schema, compression=compression, max_file_bytes=max_file_bytes
        )
        return self.write(url, format, mode=mode, **options)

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
        """Run the job and commit the rows to a Delta table, in one transaction. See `Delta` for the options."""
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
        return self.write(url, format, **options)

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
        """Run the job and commit the rows to an Iceberg table, in one transaction. See `Iceberg` for the options."""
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
        return self.write(table, format, **options)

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
        """Run the job and write the rows to a table in PostgreSQL or SQLite, in one transaction and exactly once.

        See `Database` for the options.
        """
        from jobrunner.data.formats.database.format import Database

        format = Database(url, table=table, mode=mode, on=on, sequence_by=sequence_by, delete_if=delete_if)
        return self.write(table, format, **options)

    def write_csv(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        partition_by: Sequence[str] = (),
        delimiter: str = ",",
        header: bool = True,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as CSV, with a header in each part unless `header` is false."""
        format = Csv(partition_by=partition_by, delimiter=delimiter, header=None if header else False)
        return self._write(url, format, mode, options, compression)

    def write_json(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        partition_by: Sequence[str] = (),
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as JSON lines."""
        return self._write(url, JsonLines(partition_by=partition_by), mode, options, compression)

    def write_text(
        self,
        url: Url,
        *,
        mode: FileMode = "error",
        compression: TextCompression | None = None,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write one line for each record: a string as it is, and a pair with a tab in between."""
        return self._write(url, "text", mode, options, compression)


@public_methods
class GroupedDataset(Generic[T]):
    """The result of `Dataset.groupby`. Within a group, the records are in the order of the dataset."""

    def __init__(self, node: Node, key: Key) -> None:
        self._node = node
        self._key = key

    def __repr__(self) -> str:
        return f"<GroupedDataset by {self._key}: call aggregate() or map_groups()>"

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise no_attribute(self, name, GROUP_FIXES)

    def aggregate(self, /, **reducers: Reducer) -> Dataset[Row]:
        """Return one row for each group, with the key's fields and the result of each reducer under its name.

            orders.groupby(["day", "country"]).aggregate(total=Sum("cents"), orders=Count())

        The key of a function or of an expression is in the field `key`, or in a list `key_0`, `key_1` and so on.
        Every reducer takes a field name or an expression. All but `First` and `Collect` then skip None; if nothing is
        left, `Count` and `Distinct` give 0, `TopK` an empty list, and the others None. Without a field, reducers
        receive whole records. Each task combines its records before the shuffle.
        """
        key_names = self._key.names
        for name, reducer in reducers.items():
            if not isinstance(reducer, Reducer):
                allowed = 'a built-in reducer such as Sum("cents") or Count(); for a function, use map_groups()'
                raise SpecError(f"aggregate: found {name}={reducer!r}, allowed: {allowed}")
            if name in key_names:
                raise SpecError(f"aggregate: found the name {name!r}, which the key has too, allowed: another name")
        if len(set(key_names)) < len(key_names):
            raise SpecError(f"groupby: found {self._key}, whose fields would be named {list(key_names)}; rename one")
        arguments = [f"{name}={reducer}" for name, reducer in reducers.items()]
        if key_names:
            arguments.insert(0, f"by {self._key}")
        return Dataset(AggregateNode(called("aggregate", ", ".join(arguments)), (self._node,), self._key, reducers))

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
        schema: SchemaLike = None,
        cpus: float | None = None,
        gpus: float | None = None,
        memory: int | str | None = None,
    ) -> Dataset[Any]:
        """Replace each group by the records that `fn(key, records)` yields or returns. It may return a single row.

        `records` is a single-pass iterator, so a group need not fit in memory. With `sort_by` and `descending`, it is
        in the order of `Dataset.sort`. The key of a list of fields is a tuple. For `schema`, see `Dataset.map`.
        """
        _check_function("map_groups", fn)
        schema = declared_schema("map_groups", schema)
        order = None
        if sort_by is not None:
            order = parse_key("map_groups", sort_by)
            descending = _directions("map_groups", descending, order)
        elif descending is not False:
            raise SpecError("map_groups: found descending= without sort_by=, allowed: both or neither")
        call = called("map_groups", f"by {self._key}, {short_name(fn)}", short_name(fn))
        resources = StepResources.read(cpus=cpus, memory=memory, gpus=gpus)
        return Dataset(MapGroupsNode(call, (self._node,), self._key, fn, order, descending, schema, resources))


def _called_with(method: str, arguments: str, expressions: Iterable[Expression]) -> CallSite:
    names = (short_name(function) for expression in expressions for function in expression.functions)
    return called(method, arguments, next(names, ""))


def _directions(method: str, descending: object, key: Key) -> Directions:
    if isinstance(descending, bool):
        return descending
    if isinstance(descending, list | tuple) and key.is_tuple:
        directions = tuple(descending)
        if len(directions) == len(key.fields) and all(isinstance(one, bool) for one in directions):
            return directions
    allowed = "True, False, or a list of them with one for each field in a list"
    if isinstance(descending, str | Expression):
        allowed += '; to sort by several fields, put them in one list, as in ["a", "b"]'
    raise SpecError(f"{method}: found descending={descending!r}, allowed: {allowed}")


def _column_names(method: str, names: Sequence[object], *, least: int = 0) -> tuple[str, ...]:
    """Return the names of columns, which may also be given as `col(name)` or in one list. Raises SpecError."""
    if len(names) == 1 and isinstance(names[0], list | tuple) and method in ("select", "drop"):
        names = names[0]
    parsed: list[str] = []
    for given in names:
        name = given
        if isinstance(given, Column):
            name = given.name
        if isinstance(name, Expression) and method == "select":
            raise SpecError(f"select: found {name} without a name; write select(name={name})")
        if not isinstance(name, str):
            raise SpecError(f"{method}: found {name!r:.200}, allowed: the name of a column")
        if name in parsed:
            raise SpecError(f"{method}: found the name {name!r} twice, allowed: once")
        parsed.append(name)
    if len(parsed) < least:
        raise SpecError(f"{method}: found no column, allowed: at least one")
    return tuple(parsed)


def _named_expressions(method: str, expressions: Mapping[str, object]) -> list[tuple[str, Expression]]:
    named = []
    for name, given in expressions.items():
        if isinstance(given, Expression):
            named.append((name, given))
        elif isinstance(given, str):
            named.append((name, col(given)))
        elif callable(given):
            _refuse_uncalled(method, given)
            fix = f'write {name}=apply({short_name(given)}, "column", type=...)'
            raise SpecError(f"{method}: found a function for {name}, allowed: an expression; {fix}")
        else:
            named.append((name, lit(given)))
    return named


def _refuse_uncalled(method: str, fn: object) -> None:
    """Catch `col("day").dt.month`, which is a property in pandas."""
    if inspect.ismethod(fn) and is_method_of_expression(fn):
        raise SpecError(f"{method}: found {fn.__name__}() without its parentheses, allowed: an expression")


def _check_pandas(method: str) -> None:
    if find_spec("pandas") is None:
        raise SpecError(f"{method}: pandas is not installed; run: pip install pandas")


def _whole_record(method: str) -> Key:
    return Key(method, (None,))


def _check_join_options(*, how: object, broadcast: object, suffix: object) -> None:
    if how not in get_args(How):
        allowed = "'inner', 'left', 'outer', 'semi' or 'anti'"
        raise SpecError(f"join: found how={how!r}, allowed: {allowed}; for 'right', swap the sides")
    if not isinstance(broadcast, bool | None):
        raise SpecError(f"join: found broadcast={broadcast!r}, allowed: True, False or None")
    if suffix is not None and not (isinstance(suffix, str) and suffix):
        raise SpecError(f"join: found suffix={suffix!r}, allowed: text such as '_right', or None")


def _field_names(option: str, names: object) -> tuple[str, ...] | None:
    if names is None:
        return None
    if isinstance(names, list | tuple) and all(isinstance(name, str) for name in names):
        return tuple(names)
    raise SpecError(f"join: found {option}={names!r:.200}, allowed: a list of field names, or None")


def _check_function(method: str, fn: object) -> None:
    _refuse_uncalled(method, fn)
    note_variables(fn)
    if not callable(fn) or isinstance(fn, BuiltinReducer):
        allowed = "a function, or a class or object with __call__"
        if method == "filter":
            allowed += ', or an expression such as col("cents") > 0'
        raise SpecError(f"{method}: found {fn!r:.200}, allowed: {allowed}")
    if takes_split(fn) or (is_batch(fn) and method != "map_batches"):
        raise SpecError(
            f"{method}: found a @batch or @whole_split function, allowed: one of a record; use map_batches()"
        )
    call: object
    if inspect.isroutine(fn):
        call = fn
    elif isinstance(fn, type):
        call = fn.__call__
    else:
        call = type(fn).__call__
    if method in ("map", "filter") and (inspect.isgeneratorfunction(call) or inspect.isasyncgenfunction(call)):
        raise SpecError(
            f"{method}: found {short_name(fn)}, which yields, allowed: a function that returns; use flat_map()"
        )
    if method == "map_groups" and is_async(fn):
        raise SpecError("map_groups: found an async function, allowed: one that is not; call it in a map() afterwards")


def _check_dataset(method: str, other: object) -> None:
    if not isinstance(other, Dataset):
        fix = "from_items() makes one of a list, and from_arrow() of a table or data frame"
        raise SpecError(f"{method}: found a {type(other).__name__}, allowed: a Dataset; {fix}")


def _check_count(name: str, value: object, *, least: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value < 1 << 63:
        raise SpecError(f"{name}: found {value!r}, allowed: an integer, at least {least}")
