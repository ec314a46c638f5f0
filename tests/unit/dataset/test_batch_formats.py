"""Functions that get whole columns or whole groups in the form of another library."""

import traceback
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

pl = pytest.importorskip("polars")
pd = pytest.importorskip("pandas")

TABLE = pa.table({"key": ["b", None, "b"], "n": pa.array([3, 2, 1], pa.int32()), "big": [2**62 + 1, None, 0]})
ROWS = jr.from_arrow(TABLE)
COLUMN_CLASSES = {"arrow": pa.Array, "numpy": np.ndarray, "pandas": pd.Series, "polars": pl.Series}
TABLE_CLASSES = {"arrow": pa.Table, "numpy": dict, "pandas": pd.DataFrame, "polars": pl.DataFrame}


def test_map_batches_takes_polars() -> None:
    doubled = ROWS.map_batches(lambda frame: frame.select("key", pl.col("n") * 2), batch_format="polars")
    assert doubled.to_arrow(inline=True).to_pydict() == {"key": ["b", None, "b"], "n": [6, 4, 2]}


@pytest.mark.parametrize("batch_format", COLUMN_CLASSES)
def test_apply_gets_columns_and_keeps_schema_and_pruning(batch_format: Any, tmp_path: Path) -> None:
    def first(column: Any, constant: Any) -> Any:
        assert isinstance(column, COLUMN_CLASSES[batch_format])
        assert len(constant) == len(column)
        return column

    pq.write_table(TABLE, tmp_path / "rows.parquet")
    copies = {
        name: jr.apply(first, name, jr.lit(1), type=TABLE[name].type, batch_format=batch_format)
        for name in ("key", "big")
    }
    result = jr.read_parquet(tmp_path).select(**copies)

    assert "columns (2 of 3)" in result.explain()
    assert result.to_arrow(inline=True) == TABLE.select(["key", "big"])


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (lambda column: column[1:], "one value for each"),
        (lambda column: column / 2, "does not fit type=int64"),
        (lambda column: 1, "expected an array"),
    ],
)
def test_apply_refuses_a_wrong_result(function: Any, problem: str) -> None:
    with pytest.raises(jr.TaskError, match=problem):
        ROWS.select(x=jr.apply(function, "n", type="int64", batch_format="polars")).collect(inline=True)


@pytest.mark.parametrize(
    ("batch_format", "groups"),
    [
        *((name, ROWS.groupby("key")) for name in TABLE_CLASSES),
        ("polars", ROWS.groupby(lambda row: row["key"])),
        ("polars", jr.from_items(TABLE.to_pylist()).map(dict, schema=TABLE.schema).groupby("key")),
    ],
)
def test_map_groups_gets_each_group_whole(batch_format: Any, groups: jr.GroupedDataset[Any]) -> None:
    def check(key: str | None, group: Any) -> Any:
        assert isinstance(group, TABLE_CLASSES[batch_format])
        assert len(group["n"]) == (2 if key else 1)
        return group

    result = groups.map_groups(check, sort_by="n", batch_format=batch_format, schema=TABLE.schema)
    assert result.to_arrow(inline=True) == TABLE.take([1, 2, 0])


def test_frames_of_groups_need_a_schema(tmp_path: Path) -> None:
    path = tmp_path / "sales.jsonl"
    path.write_text('{"user": 1, "coupon": "a"}\n{"user": 2}\n')

    def coupons(**options: Any) -> jr.Dataset[Any]:
        groups = jr.read_json(path, **options).groupby("user")
        return groups.map_groups(lambda user, table: table.select(["coupon"]), batch_format="arrow")

    declared = coupons(schema={"user": "int64", "coupon": "string"})
    assert declared.collect(inline=True) == [{"coupon": "a"}, {"coupon": None}]
    with pytest.raises(jr.SpecError, match="needs rows with a schema"):
        coupons().collect(inline=True)
    with pytest.raises(jr.TaskError, match="needs rows with a schema"):
        coupons(incremental=True).write_delta(tmp_path / "out", mode="append", per_run=True, inline=True)


def test_group_function_may_give_rows_tables_or_nothing() -> None:
    def both(key: object, table: pa.Table) -> Any:
        yield {"n": 0}
        yield table.select(["n"])

    for function, expected in [
        (both, [0, 2, 0, 3, 1]),
        (lambda key, table: [table.select(["n"])], [2, 3, 1]),
        (lambda key, table: key and {"n": len(table)}, [2]),
    ]:
        rows = ROWS.groupby("key").map_groups(function, batch_format="arrow").collect(inline=True)
        assert rows == [{"n": n} for n in expected]


@pytest.mark.parametrize("schema", [None, {"key": "int64", "seen": pa.list_(pa.int64())}])
def test_group_function_may_reuse_its_result_row(schema: Any) -> None:
    class Reuser:
        def __init__(self) -> None:
            self.row: dict[str, Any] = {"key": 0, "seen": [0]}

        def __call__(self, key: int, table: pa.Table) -> Any:
            self.row["key"] = self.row["seen"][0] = key
            return pa.Table.from_pylist([self.row]) if key % 1_000 == 7 else self.row

    groups = jr.from_arrow(pa.table({"key": np.arange(5_000)})).groupby("key")
    rows = groups.map_groups(Reuser, batch_format="arrow", schema=schema).collect(inline=True)
    assert sorted(rows, key=lambda row: row["key"]) == [{"key": key, "seen": [key]} for key in range(5_000)]


@pytest.mark.parametrize(("schema", "unfit"), [({"n": "int64"}, {"n": "seven"}), (None, 7.5)])
def test_result_row_that_does_not_fit_names_its_group(schema: Any, unfit: object) -> None:
    groups = jr.from_arrow(pa.table({"key": np.arange(100)})).groupby("key")
    rows = groups.map_groups(lambda key, _: [unfit if key == 7 else {"n": key}], batch_format="arrow", schema=schema)

    with pytest.raises(jr.TaskError, match="needs rows that fit a table") as caught:
        rows.collect(inline=True)
    assert "the record was in the group 7\n" in "".join(traceback.format_exception(caught.value))


def test_limit_stops_the_calls_for_groups() -> None:
    class FewCalls:
        calls = 0

        def __call__(self, key: int, table: pa.Table) -> dict[str, int]:
            self.calls += 1
            assert self.calls < 100
            return {"key": key}

    groups = jr.from_arrow(pa.table({"key": np.arange(5_000)})).groupby("key")
    assert len(groups.map_groups(FewCalls, batch_format="arrow").limit(3).collect(inline=True)) == 3


def test_group_that_is_too_large_fails_with_its_key_and_size() -> None:
    groups = jr.from_arrow(pa.table({"key": np.full(20_000, 7)})).groupby("key")
    options: Any = {"inline": True, "settings": {"shuffle.buffer_bytes_max": 65_536}}

    def size(key: int, table: pa.Table) -> dict[str, int]:
        return {"rows": len(table)}

    with pytest.raises(jr.TaskError, match=r'the group 7 has 20,000 rows and 16\d,\d+ bytes.*memory="1GiB"'):
        groups.map_groups(size, batch_format="arrow").collect(**options)
    assert groups.map_groups(size, batch_format="arrow", memory="1GiB").collect(**options) == [{"rows": 20_000}]


def test_apply_refuses_a_series_whose_rows_have_moved() -> None:
    def negate_odd(numbers: Any) -> Any:
        return pd.concat([-numbers[numbers % 2 == 1], numbers[numbers % 2 == 0]])

    rows = jr.from_arrow(pa.table({"n": range(100)}))
    moved = jr.apply(negate_odd, "n", type="int64", batch_format="pandas")
    with pytest.raises(jr.TaskError, match="rows in another order"):
        rows.select(n=moved).collect(inline=True)

    restored = jr.apply(lambda n: negate_odd(n).sort_index(level=-1), "n", type="int64", batch_format="pandas")
    assert rows.select(n=restored).collect(inline=True) == [{"n": -n if n % 2 else n} for n in range(100)]
