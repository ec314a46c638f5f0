"""Dataset and GroupedDataset: the methods that extend a plan, and those that run it."""

import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, TypeVar, Unpack, overload

from msgspec.structs import replace

from jobrunner.api.job import Job
from jobrunner.dataset import results
from jobrunner.dataset.keys import Key, parse_key
from jobrunner.dataset.operators import Apply, Filter, FlatMap, Map, MapBatches, Ungroup
from jobrunner.dataset.plan import Concat, Joined, Limit, Narrow, Node, Shuffle, called
from jobrunner.dataset.records.grouping import (
    ByKey,
    ByKeyThenOrder,
    ByOrder,
    ByValue,
    FirstOfGroups,
    MapGroups,
    aggregating,
)
from jobrunner.dataset.records.joins import JoinSpec, Summarize
from jobrunner.errors import SpecError
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.tabular.parquet import Parquet
from jobrunner.formats.textual.csv import Csv
from jobrunner.formats.textual.jsonl import JsonLines
from jobrunner.functions.decorators import is_async, is_batch, takes_split
from jobrunner.functions.rate_limit import CallLimits
from jobrunner.functions.reducers import BuiltinReducer, Collect, Count, Distinct, First, Mean, Quantile, Reducer, Sum
from jobrunner.functions.user_function import short_name
from jobrunner.graph.limits import check_call_limits
from jobrunner.protocol.run_options import CollectOptions, WriteOptions, takes_options
from jobrunner.shipping.loop_variables import note_variables

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.client.handle import JobResult

T = TypeVar("T", covariant=True)
U = TypeVar("U")
Row = dict[str, Any]
KeyOf = str | Sequence[str] | Callable[[U], Any]
Url = str | PathLike[str]

_TOP_RECORDS_MAX = 10_000  # Up to this limit after sort(), each task keeps only its own first records.


class Dataset(Generic[T]):
    """A lazy sequence of records, which may be any Python values. Create one with `read_json`, `from_items` and so on.

        orders = read_json("orders/").filter(lambda order: order["cents"] > 0)
        totals = orders.groupby("day").aggregate(total=Sum("cents"), orders=Count())
        totals.write_parquet("sales")

    Nothing runs until `take`, `collect`, `count` or a `write` method is called. The whole chain then runs as one job,
    in which a dataset that is used twice is computed once. Methods return a new dataset, and raise SpecError for
    invalid arguments. Those that run the job also raise the errors of `Job.run`.

    A key is a field name, a list of field names, or a function of a record. A row is a dict, a dataclass or a pydantic
    model. A row that lacks a field has None there, but the job fails if no record has the field.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._runs = results.Runs(node)

    def __repr__(self) -> str:
        return f"<Dataset: {results.summary(self._node)}>"

    def _repr_html_(self) -> str:
        """Render a preview for a notebook. It is computed in this process, from the first records of each source."""
        return results.preview_html(self.limit(results.PREVIEW_ROWS)._node)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a task cannot use a Dataset; join() it, or use the list that its collect() returns")

    # --- fused into one task -----------------------------------------------------------------------------------------

    # A function and a class have separate overloads, because mypy cannot infer a lambda against a union.
    @overload
    def map(
        self, fn: Callable[[T], Awaitable[U]], *, concurrency: int | None = None, rate_limit: float | None = None
    ) -> "Dataset[U]": ...
    @overload
    def map(
        self,
        fn: Callable[[], Callable[[T], Awaitable[U]]],
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[T], U], *, rate_limit: float | None = None) -> "Dataset[U]": ...
    @overload
    def map(self, fn: Callable[[], Callable[[T], U]], *, rate_limit: float | None = None) -> "Dataset[U]": ...
    def map(
        self, fn: Callable[..., Any], *, concurrency: int | None = None, rate_limit: float | None = None
    ) -> "Dataset[Any]":
        """Replace each record by `fn(record)`.

        Here and in `flat_map`, `filter` and `map_batches`, `fn` may be async, and it may be a callable object or a
        class, with the methods `setup_slot`, `setup` and `close`. See `Step` for these, and for `concurrency` and
        `rate_limit`.
        """
        return self._apply(Map, fn, concurrency, rate_limit)

    @overload
    def flat_map(
        self,
        fn: Callable[[T], AsyncIterable[U] | Awaitable[Iterable[U] | None] | Iterable[U] | None],
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> "Dataset[U]": ...
    @overload
    def flat_map(
        self,
        fn: Callable[[], Callable[[T], AsyncIterable[U] | Awaitable[Iterable[U] | None] | Iterable[U] | None]],
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> "Dataset[U]": ...
    def flat_map(
        self, fn: Callable[..., Any], *, concurrency: int | None = None, rate_limit: float | None = None
    ) -> "Dataset[Any]":
        """Replace each record by the records that `fn(record)` yields or returns. None means no records."""
        return self._apply(FlatMap, fn, concurrency, rate_limit)

    @overload
    def filter(
        self, fn: Callable[[T], object], *, concurrency: int | None = None, rate_limit: float | None = None
    ) -> "Dataset[T]": ...
    @overload
    def filter(
        self,
        fn: Callable[[], Callable[[T], object]],
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> "Dataset[T]": ...
    def filter(
        self, fn: Callable[..., Any], *, concurrency: int | None = None, rate_limit: float | None = None
    ) -> "Dataset[T]":
        """Keep the records for which `fn(record)` is true."""
        return self._apply(Filter, fn, concurrency, rate_limit)

    def map_batches(
        self,
        fn: "Callable[[pa.RecordBatch], Any] | Callable[[], Callable[[pa.RecordBatch], Any]]",
        batch_size: int | None = None,
        *,
        concurrency: int | None = None,
        rate_limit: float | None = None,
    ) -> "Dataset[Row]":
        """Pass the records to `fn` as Arrow record batches. It returns a pyarrow.Table, a RecordBatch or None.

        A batch has a column for each field; lines of text are in the column `line`. It has at most `batch_size` rows,
        and by default as many as the input format reads at once, or 4,096. From files through `map_batches` to an
        output, the data stays in Arrow and keeps its types.
        """
        if batch_size is not None:
            _check_count("batch_size", batch_size, least=1)
        return self._apply(MapBatches, fn, concurrency, rate_limit, batch_size=batch_size)

    def _apply(
        self, kind: type[Apply], fn: Any, concurrency: int | None, rate_limit: float | None, **options: Any
    ) -> "Dataset[Any]":
        _check_function(kind, fn)
        check_call_limits(concurrency, rate_limit, [fn])
        limits = CallLimits(concurrency or 0, float(rate_limit or 0))
        call = called(kind.method, short_name(fn), short_name(fn))
        return Dataset(Narrow(call, (self._node,), kind(fn, limits, **options)))

    # --- with a shuffle ----------------------------------------------------------------------------------------------

    def groupby(self, key: KeyOf[T]) -> "GroupedDataset[T]":
        """Group the records by a key, for `aggregate` or `map_groups`. None is a key like any other."""
        return GroupedDataset(self._node, parse_key("groupby", key))

    def join(
        self,
        other: "Dataset[U]",
        on: KeyOf[T],
        right_on: KeyOf[U] | None = None,
        how: Literal["inner", "left", "outer", "semi", "anti"] = "inner",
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
                   the other side's fields.
        broadcast: True gives each task all of `other`, which must fit in its memory, so that this dataset needs no
                   shuffle. By default, that happens if `other` is known to be small. An outer join always shuffles.
        suffix:    Appended to the field names of `other` that this dataset has too. Without it, they fail the job.
        left_fields, right_fields: The fields of a side if it turns out to have no records at all. They are needed only
                   for a side that your own function computes; without them, the job then warns.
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
        inputs = [self._node, other._node]
        if broadcast and suffix and how != "outer":
            inputs.append(Narrow(call, (self._node,), Summarize()))
        return Dataset(Joined(call, tuple(inputs), spec, broadcast))

    def distinct(self, key: KeyOf[T] | None = None) -> "Dataset[T]":
        """Keep the first record for each key, or by default one of each set of equal records."""
        if key is None:
            parsed = _whole_record("distinct")
        else:
            parsed = parse_key("distinct", key)
        call = called("distinct", str(parsed))
        return Dataset(
            Shuffle(
                call=call,
                inputs=(self._node,),
                before=ByValue(parsed),
                after=FirstOfGroups(),
                combine=First(),
                sees_order=key is not None,
            )
        )

    def sort(self, key: KeyOf[T] | None = None, descending: bool | Sequence[bool] = False) -> "Dataset[T]":
        """Sort the records by a key, or by default by themselves. The sort is stable, and None is always last.

        With a list of fields, `descending` may be a list with the direction of each.
        """
        if key is None:
            parsed = _whole_record("sort")
        else:
            parsed = parse_key("sort", key)
        if not isinstance(descending, bool):
            is_list = isinstance(descending, list | tuple) and all(isinstance(one, bool) for one in descending)
            if not (is_list and parsed.is_tuple and len(descending) == len(parsed.fields)):
                allowed = "True, False, or a list of them with one for each field in a list"
                raise SpecError(f"sort: found descending={descending!r}, allowed: {allowed}")
            descending = tuple(descending)
        call = called("sort", str(parsed))
        return Dataset(Shuffle(call, (self._node,), ByOrder(parsed, descending), Ungroup(), is_sorted=True))

    # --- others ------------------------------------------------------------------------------------------------------

    def union(self, other: "Dataset[U]") -> "Dataset[T | U]":
        """Append the records of `other`. Duplicates are kept."""
        _check_dataset("union", other)
        return Dataset(Concat(called("union"), (self._node, other._node)))

    def limit(self, n: int) -> "Dataset[T]":
        """Keep the first `n` records. Which they are does not depend on the cluster, nor on the number of tasks.

        The steps that follow run in a single task, up to the next shuffle.
        """
        _check_count("limit", n, least=0)
        node = self._node
        call = called("limit", str(n))
        if isinstance(node, Shuffle) and isinstance(node.before, ByOrder) and 0 < n <= _TOP_RECORDS_MAX:
            call = replace(node.call, arguments=f"{node.call.arguments}, limit={n}".removeprefix(", "))
            return Dataset(Limit(call, node.inputs, n, replace(node.before, count=n)))
        return Dataset(Limit(call, (node,), n))

    def explain(self) -> str:
        """Return a description of the job's stages, with the functions in each, for `print`.

        Before a run it has the size of local input files. Afterwards it describes that run, with the rows and bytes
        that each stage read and wrote.
        """
        return self._runs.explain()

    def to_job(self, output_format: OutputFormat | str = "text", **options: Any) -> Job:
        """Return the job that writes this dataset, for `jobrunner run`, `jobrunner submit` and `Client.submit`.

        `options` are arguments of `Job`, such as `name`, `files`, `requirements`, `memory` and `gpus`.
        """
        return results.writing_job(self._node, output_format, **options)

    # --- running the job ---------------------------------------------------------------------------------------------

    @takes_options(CollectOptions)
    def take(self, n: int, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return the first `n` records, as `limit(n).collect()` does."""
        _check_count("take", n, least=0)
        return self._runs.collect(self.limit(n)._node, options)

    @takes_options(CollectOptions)
    def collect(self, **options: Unpack[CollectOptions]) -> list[T]:
        """Run the job and return all records, which must be picklable and fit in this process's memory."""
        return self._runs.collect(self._node, options)

    @takes_options(CollectOptions)
    def count(self, **options: Unpack[CollectOptions]) -> int:
        """Run the job and return the number of records."""
        return self._runs.count(options)

    @takes_options(WriteOptions)
    def write(self, url: Url, format: OutputFormat | str, **options: Unpack[WriteOptions]) -> "JobResult":
        """Run the job and write the records to a new directory, in any `output_format` of `Job`.

        Rows become columns, and tuples of two are written as (key, value) pairs. The parts of a sorted dataset are in
        order.
        """
        return self._runs.write(url, format, options)

    @takes_options(WriteOptions)
    def write_parquet(
        self,
        url: Url,
        *,
        partition_by: Sequence[str] = (),
        schema: "pa.Schema | None" = None,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as Parquet. See `Parquet` for `partition_by` and `schema`."""
        return self.write(url, Parquet(partition_by=partition_by, schema=schema), **options)

    @takes_options(WriteOptions)
    def write_csv(
        self,
        url: Url,
        *,
        partition_by: Sequence[str] = (),
        delimiter: str = ",",
        header: bool = True,
        **options: Unpack[WriteOptions],
    ) -> "JobResult":
        """Run the job and write the rows as CSV, with a header in each part unless `header` is false."""
        format = Csv(partition_by=partition_by, delimiter=delimiter, header=None if header else False)
        return self.write(url, format, **options)

    @takes_options(WriteOptions)
    def write_json(self, url: Url, *, partition_by: Sequence[str] = (), **options: Unpack[WriteOptions]) -> "JobResult":
        """Run the job and write the rows as JSON lines."""
        return self.write(url, JsonLines(partition_by=partition_by), **options)

    @takes_options(WriteOptions)
    def write_text(self, url: Url, **options: Unpack[WriteOptions]) -> "JobResult":
        """Run the job and write one line for each record: a string as it is, and a pair with a tab in between."""
        return self.write(url, "text", **options)


class GroupedDataset(Generic[T]):
    """The result of `Dataset.groupby`. Within a group, the records are in the order of the dataset."""

    def __init__(self, node: Node, key: Key) -> None:
        self._node = node
        self._key = key

    def __repr__(self) -> str:
        return f"<GroupedDataset by {self._key}: call aggregate() or map_groups()>"

    def aggregate(self, **reducers: Reducer) -> Dataset[Row]:
        """Return one row for each group, with the key's fields and the result of each reducer under its name.

            orders.groupby(["day", "country"]).aggregate(total=Sum("cents"), orders=Count())

        The key of a function is in the field `key`. `Sum`, `Mean`, `Min`, `Max` and `Distinct` take a field name and
        then skip None; if nothing is left, `Distinct` gives 0 and the others None. Without a name, reducers receive
        whole records, as `First()`, `TopK(n)` and `Collect()` always do. Each task combines its records before the
        shuffle.
        """
        key_names = self._key.names
        for name, reducer in reducers.items():
            if not isinstance(reducer, Reducer):
                allowed = 'a built-in reducer such as Sum("cents") or Count(); for a function, use map_groups()'
                raise SpecError(f"aggregate: found {name}={reducer!r}, allowed: {allowed}")
            if name in key_names:
                raise SpecError(f"aggregate: found the name {name!r}, which the key has too, allowed: another name")
        before, aggregation, after = aggregating(self._key, reducers)
        arguments = [f"by {self._key}", *(f"{name}={reducer}" for name, reducer in reducers.items())]
        call = called("aggregate", ", ".join(arguments))
        sees_order = any(map(_sees_order, reducers.values()))
        return Dataset(
            Shuffle(
                call=call, inputs=(self._node,), before=before, after=after, combine=aggregation, sees_order=sees_order
            )
        )

    @overload
    def map_groups(self, fn: Callable[[Any, Iterator[T]], Row], sort_by: KeyOf[T] | None = None) -> Dataset[Row]: ...
    @overload
    def map_groups(
        self, fn: Callable[[Any, Iterator[T]], Iterable[U] | None], sort_by: KeyOf[T] | None = None
    ) -> Dataset[U]: ...
    @overload
    def map_groups(
        self, fn: Callable[[], Callable[[Any, Iterator[T]], Iterable[U] | None]], sort_by: KeyOf[T] | None = None
    ) -> Dataset[U]: ...
    @overload
    def map_groups(self, fn: Callable[[Any, Iterator[T]], U], sort_by: KeyOf[T] | None = None) -> Dataset[U]: ...
    def map_groups(self, fn: Callable[..., Any], sort_by: KeyOf[T] | None = None) -> Dataset[Any]:
        """Replace each group by the records that `fn(key, records)` yields or returns. It may return a single row.

        `records` is a single-pass iterator, so a group need not fit in memory. With `sort_by`, it is in the order of
        `Dataset.sort`. The key of a list of fields is a tuple.
        """
        _check_function(MapGroups, fn)
        is_sorted = sort_by is not None
        before: ByKey | ByKeyThenOrder = ByKey(self._key)
        if is_sorted:
            before = ByKeyThenOrder(self._key, parse_key("map_groups", sort_by))
        call = called("map_groups", f"by {self._key}, {short_name(fn)}", short_name(fn))
        return Dataset(Shuffle(call, (self._node,), before, MapGroups(fn, is_sorted=is_sorted), sort_values=is_sorted))


def _sees_order(reducer: Reducer) -> bool:
    """Return whether the result may depend on the order of the records, apart from rounding and equal values."""
    if isinstance(reducer, Count | Sum | Mean | Distinct | Quantile):
        return False
    return isinstance(reducer, First | Collect) or reducer.field is None


def _whole_record(method: str) -> Key:
    return Key(method, (None,))


def _check_join_options(*, how: object, broadcast: object, suffix: object) -> None:
    if how not in ("inner", "left", "outer", "semi", "anti"):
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


def _check_function(kind: type[Apply], fn: object) -> None:
    method = kind.method
    note_variables(fn)
    if not callable(fn) or isinstance(fn, BuiltinReducer):
        raise SpecError(f"{method}: found {fn!r:.200}, allowed: a function, or a class or object with __call__")
    if takes_split(fn) or (is_batch(fn) and kind is not MapBatches):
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
    if kind in (Map, Filter) and (inspect.isgeneratorfunction(call) or inspect.isasyncgenfunction(call)):
        raise SpecError(
            f"{method}: found {short_name(fn)}, which yields, allowed: a function that returns; use flat_map()"
        )
    if kind is MapGroups and is_async(fn):
        raise SpecError("map_groups: found an async function, allowed: one that is not; call it in a map() afterwards")


def _check_dataset(method: str, other: object) -> None:
    if not isinstance(other, Dataset):
        raise SpecError(
            f"{method}: found a {type(other).__name__}, allowed: a Dataset; from_items() makes one of a list"
        )


def _check_count(name: str, value: object, *, least: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value < 1 << 63:
        raise SpecError(f"{name}: found {value!r}, allowed: an integer, at least {least}")
