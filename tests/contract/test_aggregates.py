"""Every aggregate, built in or a user's, gives the result of plain Python on every path."""

import statistics
import traceback
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.dataset.operators.records import folds
from jobrunner.dataset.operators.tables import aggregation
from jobrunner.engine.functions.aggregate import is_fold, without_field
from jobrunner.engine.shuffle.kernels import fold
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.testing import run_inline
from tests.support.inline import shuffle_pipeline

Pairs = list[tuple[int, Any]]
Rows = jr.Dataset[Any]


class SumOfSquares(jr.Aggregate):
    result_type = "float64"

    def start(self, value: Any) -> Any:
        return value**2

    def merge(self, left: Any, right: Any) -> Any:
        return left + right


class UnpicklableText(StringIO):
    def __reduce_ex__(self, protocol: object) -> Any:
        raise AssertionError("a state was pickled")


@dataclass(frozen=True)
class Joined(jr.Aggregate):
    """It depends on order, changes its states in place, and has a parameter but no result type."""

    field: str | None
    separator: str

    def start(self, value: object) -> StringIO:
        return self.deserialize(str(value).encode())

    def merge(self, left: StringIO, right: StringIO) -> StringIO:
        return self.add(left, right.getvalue())

    def add(self, state: StringIO, value: object) -> StringIO:
        state.write(f"{self.separator}{value}")
        return state

    def finish(self, state: StringIO) -> str:
        return state.getvalue()

    def serialize(self, state: StringIO) -> bytes:
        return state.getvalue().encode()

    def deserialize(self, data: bytes) -> StringIO:
        state = UnpicklableText()
        state.write(data.decode())
        return state


def skipping_none(function: Callable[[list[Any]], object], empty: object = None) -> Callable[[list[Any]], object]:
    def model(values: list[Any]) -> object:
        present = [value for value in values if value is not None]
        return function(present) if present else empty

    return model


MODELS: dict[jr.Aggregate, Callable[[list[Any]], object]] = {
    jr.Sum("x"): skipping_none(sum),
    jr.Count("x"): skipping_none(len, 0),
    jr.Min("x"): skipping_none(min),
    jr.Max("x"): skipping_none(max),
    jr.Mean("x"): skipping_none(statistics.fmean),
    jr.Std("x"): skipping_none(lambda values: pytest.approx(statistics.stdev(values)) if values[1:] else None),
    jr.CountDistinct("x"): skipping_none(lambda values: len(set(values)), 0),
    jr.TopK(2, "x"): skipping_none(lambda values: sorted(values, reverse=True)[:2], []),
    jr.Quantile("x", 0.5): skipping_none(statistics.median),
    jr.First("x"): lambda values: next(iter(values), None),
    jr.Collect("x"): list,
    SumOfSquares("x"): skipping_none(lambda values: sum(value * value for value in values)),
    Joined("x", ">"): skipping_none(lambda values: ">".join(map(str, values))),
}
BY_NAME = {type(aggregate).__name__: aggregate for aggregate in MODELS}
BUILT_IN = [name for name in BY_NAME if name in jr.__all__]

# Enough for spills, with large groups, small ones, and one without values.
MANY_PAIRS = [(9, None), *((n // 20 % 2 if n % 5 else n, n * 7 % 23 if n % 11 else None) for n in range(120))]


def test_every_built_in_aggregate_has_a_model() -> None:
    classes = [value for name in jr.__all__ if isinstance(value := getattr(jr, name), type)]
    assert {cls.__name__ for cls in classes if issubclass(cls, jr.Aggregate)} == {"Aggregate", *BUILT_IN}


@shuffle_pipeline.small
def check_jobs(pairs: Pairs) -> None:
    pairs = [(key, value) for key, value in pairs if value is not None]
    maps = [pairs[:5], pairs[5:-5], pairs[5:][-5:]]
    tables = [pa.table(list(zip(*part, strict=True)), names=["key", "value"]) for part in maps if part]
    groups = shuffle_pipeline.model(maps)

    for name in sorted(BY_NAME.keys() - {"Quantile"}):
        expected = {key: MODELS[BY_NAME[name]](values) for key, values in groups.items()}
        reducer = without_field(BY_NAME[name])
        assert dict(pair for key in groups for pair in reducer(key, groups[key])) == expected, name

        for inputs in (maps, tables or maps):
            combine = reducer if is_fold(reducer) else None
            (output,), spills = shuffle_pipeline.run(inputs, 1, reducer, combine, table=inputs is tables)
            assert output == sorted(expected.items()), name
            assert spills or len(groups) < 20, name


def check_dataset(rows: Rows, pairs: Pairs, names: list[str]) -> None:
    def results(values: list[Any]) -> dict[str, object]:
        return {name: MODELS[BY_NAME[name]](values) for name in names}

    aggregates = {name: BY_NAME[name] for name in names}
    groups = sorted(shuffle_pipeline.model([pairs]).items())
    with (
        patch.object(ShufflePlan, "buffer_bytes", 2_000),
        patch.multiple(folds, _CHUNK_VALUES=3, _BUFFERED_NUMBERS_MAX=10),
    ):
        grouped = rows.groupby("k").aggregate(**aggregates).collect(inline=True, mappers=2, reducers=2)
        total = rows.aggregate(**aggregates).collect(inline=True, mappers=2)
    assert grouped == [{"k": key, **results(values)} for key, values in groups]
    assert total == [results([value for _, value in pairs])]


@pytest.mark.parametrize("examples", [1, pytest.param(20, marks=pytest.mark.extended)])
def test_aggregates_agree_with_python_on_every_path(examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(st.lists(st.tuples(st.integers(0, 3), st.none() | st.integers(-99, 99)), max_size=60), st.booleans())
    @example(MANY_PAIRS, False)
    def check(pairs: Pairs, has_floats: bool) -> None:
        if has_floats:
            pairs = [(key, None if value is None else value / 4) for key, value in pairs]
        items = [{"k": key, "x": value} for key, value in pairs]
        schema = pa.schema({"k": "int64", "x": "float64" if has_floats else "int64"})
        records = jr.from_items(items)
        table = jr.from_arrow(pa.Table.from_pylist(items, schema))

        check_jobs(pairs)
        check_dataset(records, pairs, list(BY_NAME))
        check_dataset(table, pairs, BUILT_IN)
        check_dataset(table, pairs, list(BY_NAME))
        # After an expression, records are in chunks, which Arrow folds.
        check_dataset(records.with_columns(x=jr.col("x") + 0), pairs, ["Sum", "Count", "Min", "Max", "Mean", "First"])

        # Kernels are optional. A job's CountDistinct is a layout of the keys instead of a fold.
        with patch.dict(fold.KERNELS, {jr.CountDistinct: fold.KERNELS[jr.CountDistinct]}, clear=True):
            check_jobs(pairs)
        with patch.dict(aggregation.KERNELS, clear=True):
            check_dataset(table, pairs, [*BUILT_IN, "SumOfSquares"])

    check()


# --- types -----------------------------------------------------------------------------------------------------------


def both_forms(values: list[Any]) -> list[Rows]:
    return [jr.from_items([{"x": value} for value in values]), jr.from_arrow(pa.table({"x": values}))]


def test_result_has_the_declared_type_with_and_without_a_schema() -> None:
    class AsText(SumOfSquares):
        def finish(self, state: object) -> str:
            return "many"

    for rows in both_forms([3, 4]):
        result = rows.aggregate(energy=SumOfSquares(jr.col("x") * 1))
        assert repr(result.collect(inline=True)) == "[{'energy': 25.0}]"
        with pytest.raises(jr.TaskError, match="many"):
            rows.aggregate(energy=AsText("x")).collect(inline=True)

    assert result.schema == pa.schema({"energy": "float64"})
    assert rows.aggregate(path=Joined("x", "")).schema is None


@pytest.mark.parametrize(
    "column",
    [
        pa.array([0.1, None, 0.7], pa.float32()),
        pa.array([2**63, None, 1], pa.uint64()),
        pa.array([Decimal("1.10"), None, Decimal("2.25")]),
        pa.array([timedelta(1), None, timedelta(2)], pa.duration("s")),
        pa.array([date(2026, 1, 2), None, date(2026, 1, 1)]),
        pa.array([datetime(2026, 10, 25, hour, 30, tzinfo=UTC) for hour in (1, 0, 1)], pa.timestamp("ms", "CET")),
        pa.array(["b", None, "a"]).dictionary_encode(),
        pa.nulls(3),
    ],
    ids=lambda column: str(column.type),
)
def test_custom_aggregate_changes_neither_keys_nor_built_in_results(column: pa.Array) -> None:
    rows = jr.from_arrow(pa.table({"x": column, "n": [1, 2, 3]}))
    built_in = {name: BY_NAME[name] for name in ("Min", "First", "Collect", "CountDistinct", "TopK")}
    for groups in (rows, rows.groupby("x")):
        expected = groups.aggregate(**built_in).to_arrow(inline=True)
        found = groups.aggregate(**built_in, own=SumOfSquares("n")).to_arrow(inline=True).drop_columns("own")
        assert (found.schema, found.to_pylist()) == (expected.schema, expected.to_pylist())


def test_custom_aggregate_sees_sorted_order_and_skips_none_only_in_datasets() -> None:
    for rows in both_forms([2, None, 3, 1]):
        assert rows.sort("x").aggregate(path=Joined("x", ">")).collect(inline=True) == [{"path": "1>2>3"}]

    joined = Joined(None, ">")
    assert jr.from_items([1, None, 2]).aggregate(path=joined).collect(inline=True) == [{"path": "1>2"}]
    job = jr.Job(map=lambda value: [("k", value)], reduce=joined, partition=jr.TotalOrder())
    assert run_inline(job, [1, None, 2], reducers=2) == [("k", "1>None>2")]


def test_first_of_equal_keys_represents_them() -> None:
    pairs = [(key, 2) for key in (1, True, -1, 0.0)]
    outputs, _ = shuffle_pipeline.run([pairs], 1, SumOfSquares(), SumOfSquares())
    shuffle_pipeline.assert_output(outputs, {-1: 4, 0.0: 4, 1: 8})


def test_sum_called_directly_adds_an_array_before_it_is_refilled() -> None:
    array = np.zeros(1)
    refilled = (np.add(array, 1, out=array) for _ in range(3))
    ((_, total),) = jr.Sum()("k", refilled)
    assert total.tolist() == [6]


# --- errors ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"start": jr.Aggregate.start}, r"define start\(self, value\)"),
        ({"merge": jr.Aggregate.merge}, r"define merge\(self, left, right\)"),
        ({"serialize": lambda self, state: b""}, "define deserialize"),
        ({"finish": lambda self, state: (yield state)}, "without async or yield"),
        ({"setup": lambda self: None}, "would never be called"),
    ],
)
def test_unusable_class_is_refused_before_the_job_starts(members: dict[str, object], message: str) -> None:
    unusable = type("Unusable", (SumOfSquares,), members)()
    with pytest.raises(jr.SpecError, match=message):
        jr.Job(map=str.split, reduce=unusable)
    with pytest.raises(jr.SpecError, match=message):
        jr.from_items([]).aggregate(x=unusable)


def test_unsupported_uses_are_refused() -> None:
    with pytest.raises(AttributeError, match="for SumOfSquares, use groupby"):
        SumOfSquares("x").over("k")
    with pytest.raises(jr.SpecError, match=r"subclass of jr\.Aggregate"):
        type("Squares", (jr.Sum,), {})
    with pytest.raises(jr.SpecError, match=r"write SumOfSquares\(\)"):
        jr.Job(map=str.split, reduce=SumOfSquares)
    with pytest.raises(jr.SpecError, match="if it differs from reduce="):
        jr.Job(map=str.split, combine=SumOfSquares(), reduce=jr.Sum())
    with pytest.raises(jr.SpecError, match=r"Odd\.result_type: unknown type"):
        jr.from_items([]).aggregate(x=type("Odd", (SumOfSquares,), {"result_type": "number"})())


@pytest.mark.parametrize("method", ["start", "add", "merge", "finish", "serialize", "deserialize"])
@pytest.mark.parametrize("error_type", [TypeError, StopIteration])
def test_error_of_any_method_reaches_the_user(method: str, error_type: type[Exception]) -> None:
    def fail(*arguments: object) -> None:
        raise error_type("from the user")

    broken = type("Broken", (Joined,), {method: fail})(None, "")
    job = jr.Job(map=lambda value: [("k", value)], reduce=broken)
    rows = jr.from_items(range(20)).aggregate(x=broken)
    for run in (lambda: run_inline(job, range(20)), lambda: rows.collect(inline=True, mappers=2)):
        with pytest.raises((error_type, RuntimeError, jr.TaskError)) as raised:
            run()
        assert 'raise error_type("from the user")' in "".join(traceback.format_exception(raised.value))


# --- memory and bytes ------------------------------------------------------------------------------------------------


class LargeState(jr.Aggregate):
    def start(self, value: object) -> bytearray:
        return bytearray(200_000)

    def merge(self, left: bytearray, right: bytearray) -> bytearray:
        return left

    def finish(self, state: bytearray) -> int:
        return len(state)


@pytest.mark.parametrize("is_job", [pytest.param(True, marks=pytest.mark.extended), False])
def test_large_states_are_not_all_in_memory(is_job: bool) -> None:
    def run(keys: int) -> list[Any]:
        records = [*range(keys)] * 8
        if is_job:
            return run_inline(jr.Job(map=lambda key: [(key, 1)], reduce=LargeState()), records)
        return jr.from_items(records).groupby(abs).aggregate(size=LargeState()).collect(inline=True, mappers=2)

    # The first run imports modules.
    run(1)
    with patch.object(ShufflePlan, "buffer_bytes", 4 << 20):
        tracemalloc.start()
        try:
            assert len(run(300)) == 300
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 300 * 200_000 / 2


def test_custom_sum_shuffles_a_hundredth_of_the_bytes_of_map_groups(tmp_path: Path) -> None:
    numbers = np.random.default_rng(0).integers(1_000, size=1_000_000)
    groups = jr.from_arrow(pa.table({"k": numbers % 10, "x": numbers})).groupby("k")
    folded = groups.aggregate(total=SumOfSquares("x"), rows=jr.Count())
    mapped = groups.map_groups(lambda key, rows: {"total": sum(row["x"] ** 2 for row in rows)})

    folded_bytes = folded.write_parquet(tmp_path / "folded", inline=True).status.stages[0].bytes
    mapped_bytes = mapped.write_parquet(tmp_path / "mapped", inline=True).status.stages[0].bytes
    assert 0 < 100 * folded_bytes < mapped_bytes
