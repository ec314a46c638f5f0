"""The shortcuts for many sources, nested values and quoted lines change no result."""

import csv
import json
from functools import reduce
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.dataset.operators.tables.keys import comparable

c = jr.col
DAYS = range(14)


def rows_of(day: int) -> list[dict[str, int]]:
    return [{"id": 10 * day + number} for number in range(3)]


def read_day(directory: Path, format: str, day: int) -> jr.Dataset[Any]:
    path = directory / f"{day}.{format}"
    if format == "jsonl":
        path.write_text("\n".join(map(json.dumps, rows_of(day))))
    else:
        write = pq.write_table if format == "parquet" else pyarrow.csv.write_csv
        write(pa.Table.from_pylist(rows_of(day)), path)
    return jr.read(path, format)


@pytest.mark.parametrize("format", ["parquet", "csv", "jsonl"])
def test_sources_of_a_union_share_a_task_and_keep_their_own_expressions(tmp_path: Path, format: str) -> None:
    days = [read_day(tmp_path, format, day).filter(c("id") != 11 * day).with_columns(day=day) for day in DAYS]
    union = reduce(jr.Dataset.union, days)
    expected = [row | {"day": day} for day in DAYS for row in rows_of(day) if row["id"] != 11 * day]

    result = union.write_json(tmp_path / "out", inline=True, slots=1)
    assert list(jr.open_output(tmp_path / "out")) == expected
    assert [stage.tasks for stage in result.status.stages] == [1]
    assert union.sort("id", descending=True).collect(inline=True) == expected[::-1]


@pytest.mark.parametrize("format", ["parquet", "jsonl"])
def test_file_in_two_sources_is_read_twice_and_a_trial_reads_each_source(tmp_path: Path, format: str) -> None:
    days = [3, 1, 2, 1, 1, 0, 3]
    union = reduce(jr.Dataset.union, [read_day(tmp_path, format, day) for day in days])

    assert union.collect(inline=True) == [row for day in days for row in rows_of(day)]
    assert union.collect(inline=True, limit=1) == [rows_of(day)[0] for day in days]


@pytest.mark.parametrize("options", [{"settings": {"input.split_bytes": 1 << 17}}, {"mappers": 7}])
def test_csv_with_line_breaks_in_quotes_is_split_safely(tmp_path: Path, options: Any) -> None:
    rows = [{"id": number, "note": f'said "so",\n{number},' + "x\n" * 100} for number in range(6_000)]
    with open(tmp_path / "notes.csv", "w", newline="") as file:
        csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])

    result = jr.read_csv(tmp_path / "notes.csv").write_parquet(tmp_path / "out", inline=True, slots=3, **options)
    assert list(jr.open_output(tmp_path / "out")) == rows
    assert result.status.stages[0].tasks > 1


def add_tag(row: dict[str, Any]) -> dict[str, Any]:
    row["tags"].append(row["n"])
    return row


def test_function_gets_its_own_copy_of_what_exploded_rows_share(tmp_path: Path) -> None:
    order = {"tags": [], "items": [{"n": number} for number in range(5_000)], "last": 1}
    (tmp_path / "orders.jsonl").write_text(json.dumps(order))

    rows = jr.read_json(tmp_path / "orders.jsonl").explode("items").unnest("items").map(add_tag).collect(inline=True)
    assert json.dumps(rows) == json.dumps([{"tags": [number], "n": number, "last": 1} for number in range(5_000)])


def test_exploded_rows_are_also_copied_after_sources_that_share_a_task(tmp_path: Path) -> None:
    for day in DAYS:
        (tmp_path / f"{day}.jsonl").write_text('{"tags": [], "n": [1, 2]}')
    days = [jr.read_json(tmp_path / f"{day}.jsonl").explode("n") for day in DAYS]

    rows = reduce(jr.Dataset.union, days).map(add_tag).collect(inline=True)
    assert [row["tags"] for row in rows] == [[1], [2]] * len(DAYS)


def test_function_that_skips_rows_gets_the_start_of_each_group() -> None:
    sizes = [1, 3_000, 2, 40, 20_000, 33, 700, 1]
    table = pa.Table.from_pylist([{"key": key, "n": n} for key, size in enumerate(sizes) for n in range(size)])

    firsts = jr.from_arrow(table).groupby("key").map_groups(lambda key, rows: islice(rows, 35), sort_by="n")
    assert firsts.collect(inline=True) == [row for row in table.to_pylist() if row["n"] < 35]


def as_ordered(value: object) -> tuple[object, ...]:
    if isinstance(value, dict | list):
        return (tuple(map(as_ordered, value.values() if isinstance(value, dict) else value)),)
    return () if value is None else (value,)


TEXTS = st.lists(st.none() | st.text("\0\1a", max_size=2), max_size=2)
STRUCTS = st.fixed_dictionaries({"a": st.none() | TEXTS, "b": st.none() | st.decimals(-3, 3, places=2)})


@given(st.lists(st.lists(st.none() | STRUCTS, max_size=2), min_size=1))
def test_nested_keys_compare_like_tuples(values: list[Any]) -> None:
    data_type = pa.list_(pa.struct({"a": pa.list_(pa.string()), "b": pa.decimal128(5, 2)}))
    keys = comparable(pa.array(values, data_type)[1:]).to_pylist()
    tuples = [as_ordered(json.loads(json.dumps(value, sort_keys=True, default=float))) for value in values[1:]]

    assert list(map(sorted(keys).index, keys)) == list(map(sorted(tuples).index, tuples))


def test_explain_names_slow_paths_and_their_remedies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_SECONDS_MIN", "_SHARE_MIN"):
        monkeypatch.setattr(f"jobrunner.dataset.api.slow_paths.{name}", 0)
    for name in ("_FUNCTION_S_MIN", "_WEIGHT_MIN"):
        monkeypatch.setattr(f"jobrunner.protocol.advice.{name}", 0)
    (tmp_path / "days.jsonl").write_text('{"day": "2026-032", "month": "Feb 2026"}')

    slow = jr.read_json(tmp_path / "days.jsonl").select(day=c("day").str.to_date("%Y-%j"))
    slow.write_parquet(tmp_path / "slow", inline=True)
    assert "Pass schema= to read_json(" in slow.explain()
    assert '%Y-%j") left its values to Python' in slow.explain()

    typed = jr.read_json(tmp_path / "days.jsonl", columns=["month"], types={"month": "string"})
    fast = typed.select(day=c("month").str.to_date("%b %Y"))
    fast.write_parquet(tmp_path / "fast", inline=True)
    assert "advice" not in fast.explain()
