"""The less common forms of a dataset's operations."""

from collections.abc import Iterator

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import col

NUMBERS = pa.table({"n": [-3, 4]})


def test_reflected_operators_and_abs() -> None:
    rows = jr.from_arrow(NUMBERS).select(rest=7 % col("n"), size=abs(col("n")), is_large=False | (col("n") > 0))
    assert rows.collect(inline=True) == [
        {"rest": -2, "size": 3, "is_large": False},
        {"rest": 3, "size": 4, "is_large": True},
    ]


def test_expressions_are_hashed_by_identity() -> None:
    column = col("n")
    assert len({column, column, col("n")}) == 2


@pytest.mark.parametrize("result", [NUMBERS, NUMBERS.to_batches()[0]], ids=["table", "batch"])
def test_flat_map_may_return_arrow_data(result: pa.Table | pa.RecordBatch) -> None:
    assert jr.from_items([0]).flat_map(lambda _: result).collect(inline=True) == NUMBERS.to_pylist()


def test_filter_on_batches_refuses_numbers() -> None:
    rows = jr.from_arrow(NUMBERS).map_batches(lambda batch: batch)
    with pytest.raises(jr.TaskError, match=r"filter: .*int64"):
        rows.filter(col("n")).collect(inline=True)


def test_filter_cannot_add_rows() -> None:
    class Generous:
        def __call__(self, row: object) -> bool:
            return True

        def close(self) -> Iterator[object]:
            yield {"n": 5}

    with pytest.raises(jr.TaskError, match="a filter adds no rows"):
        jr.from_arrow(NUMBERS).filter(Generous).collect(inline=True)


def test_prompt_shows_plan_and_next_step() -> None:
    rows = jr.from_arrow(NUMBERS)
    assert "call aggregate()" in repr(rows.groupby("n"))
    plan = rows.explain()
    assert repr(plan) == str(plan)
