"""Coalesced partitions and divided keys, in this process. Inline runs choose their slices as the masters do."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.testing import run_inline

HOT = 17


def numbered_rows(count: int) -> list[dict[str, Any]]:
    return [{"id": number, "key": HOT if number % 2 else number * 7 % 400} for number in range(count)]


ROWS = numbered_rows(2_000)
OTHERS = [{"key": key, "name": f"n{key}-{copy}"} for key in range(10, 420) for copy in range(1 + (key == HOT))]
both_kinds = pytest.mark.parametrize("is_typed", [False, True], ids=["python rows", "table"])


def dataset_of(rows: list[dict[str, Any]], *, is_typed: bool) -> jr.Dataset[Any]:
    if is_typed:
        return jr.from_arrow(pa.Table.from_pylist(rows))
    return jr.from_items(rows)


def parts_of(dataset: jr.Dataset[Any], output: Path, **options: Any) -> list[list[dict[str, Any]]]:
    dataset.write(output, "jsonl", inline=True, **{"slots": 8, **options})
    return [list(map(json.loads, path.read_text().splitlines())) for path in sorted(output.glob("part-*"))]


def as_set(parts: list[list[dict[str, Any]]]) -> Counter[frozenset[tuple[str, Any]]]:
    return Counter(frozenset(row.items()) for part in parts for row in part)


# --- hot keys --------------------------------------------------------------------------------------------------------


def expected_join(lefts: list[dict[str, Any]], rights: list[dict[str, Any]], how: str) -> list[dict[str, Any]]:
    by_key = defaultdict(list)
    for row in rights:
        by_key[row["key"]].append(row)
    if how in ("semi", "anti"):
        return [row for row in lefts if (row["key"] in by_key) == (how == "semi")]
    rows = [left | right for left in lefts for right in by_key.get(left["key"], [])]
    nulls = dict.fromkeys([*lefts[0], *rights[0]])
    if how != "inner":
        rows += [nulls | row for row in expected_join(lefts, rights, "anti")]
    if how == "outer":
        rows += [nulls | row for row in expected_join(rights, lefts, "anti")]
    return rows


@both_kinds
@pytest.mark.parametrize("how", ["inner", "left", "semi", "anti", "outer"])
@pytest.mark.parametrize("is_left_hot", [True, False], ids=["left", "right"])
@pytest.mark.ci_cases("*-table", "*-left-python rows")
def test_join_divides_the_sides_that_it_can(tmp_path: Path, how: Any, *, is_typed: bool, is_left_hot: bool) -> None:
    sides = [ROWS, OTHERS]
    if not is_left_hot:
        sides.reverse()
    left, right = (dataset_of(rows, is_typed=is_typed) for rows in sides)
    joined = left.join(right, on="key", how=how, broadcast=False)
    parts = parts_of(joined, tmp_path / "out", reducers=8, mappers=6)
    assert len(parts) == 8
    assert as_set(parts) == as_set([expected_join(*sides, how=how)])
    with_hot_key = sum(any(row["key"] == HOT for row in part) for part in parts)
    assert (with_hot_key > 1) == (how == "inner" or (is_left_hot and how in ("left", "semi")))


@both_kinds
def test_semi_join_shuffles_a_hot_right_key_once_for_each_map(tmp_path: Path, *, is_typed: bool) -> None:
    left = dataset_of([{"key": HOT}, {"key": 3}], is_typed=is_typed)
    joined = left.join(dataset_of(ROWS, is_typed=is_typed), on="key", how="semi", broadcast=False)
    result = joined.write(tmp_path / "out", "jsonl", inline=True, reducers=2, mappers=2)
    assert list(jr.open_output(tmp_path / "out")) == [{"key": HOT}]
    assert sum(stage.rows or 0 for stage in result.status.stages) < len(ROWS) / 4


def test_piece_knows_the_fields_of_all_maps(tmp_path: Path) -> None:
    """A name clashes if any left row has it. The header partition must not be mistaken for the kept records."""

    def checked(row: dict[str, Any]) -> dict[str, Any]:
        if row["id"] == 3:
            raise ValueError("a bad record")
        return row

    left = jr.from_items([*ROWS, {"id": -1, "key": 11, "name": "own"}]).map(checked, on_error="keep")
    joined = left.join(jr.from_items(OTHERS), on="key", suffix="_right", broadcast=False)
    joined.write(tmp_path / "out", "jsonl", inline=True, reducers=8, mappers=6)
    output = jr.open_output(tmp_path / "out")
    assert all(row["name_right"] for row in output)
    assert sum(f'"key":{HOT},' in path.read_text().replace(" ", "") for path in tmp_path.glob("out/part-*")) > 1
    assert sum(len(path.read_text().splitlines()) for path in tmp_path.glob("out/_bad_records/*")) == 1


@both_kinds
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.ci_cases("False-python rows", "True-table")
def test_sort_divides_a_key_and_is_stable(tmp_path: Path, *, is_typed: bool, descending: bool) -> None:
    rows = numbered_rows(6_000)
    halves = [dataset_of(half, is_typed=is_typed) for half in (rows[:2_000], rows[2_000:])]
    ordered = halves[0].union(halves[1]).sort("key", descending=descending)
    parts = parts_of(ordered, tmp_path / "out", reducers=16, mappers=2)
    assert [row for part in parts for row in part] == sorted(rows, key=lambda row: row["key"], reverse=descending)
    assert len(parts) == 16 and max(map(len, parts)) <= 2 * len(rows) / 16


@both_kinds
def test_function_sees_all_of_its_key(*, is_typed: bool) -> None:
    sizes = dataset_of(ROWS, is_typed=is_typed).groupby("key").map_groups(lambda key, rows: [[key, len(list(rows))]])
    found = sizes.collect(inline=True, reducers=8, mappers=4)
    assert [size for key, size in found if key == HOT] == [1_000]


# --- small partitions ------------------------------------------------------------------------------------------------


@both_kinds
def test_late_small_stage_has_one_task(tmp_path: Path, *, is_typed: bool) -> None:
    counts = dataset_of(ROWS, is_typed=is_typed).groupby("key").aggregate(rows=jr.Count())
    twice = counts.groupby("rows").aggregate(keys=jr.Count()).sort("rows")
    assert parts_of(twice, tmp_path / "out", slots=32, mappers=2) == [
        [{"rows": 5, "keys": 200}, {"rows": 1_000, "keys": 1}]
    ]


def word_pairs(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def total(word: str, counts: Iterator[int]) -> Iterator[tuple[str, int]]:
    yield word, sum(counts)


@pytest.mark.parametrize(
    ("given", "options", "parts"),
    [
        ({"reduce": jr.Sum()}, {}, 1),
        ({"reduce": jr.Sum()}, {"settings": {"shuffle.coalesce_bytes": 1}}, 4),
        ({"reduce": jr.Sum()}, {"settings": {"shuffle.coalesce_bytes": 0}}, 4),
        ({"reduce": jr.Sum()}, {"reducers": 3}, 3),
        ({"reduce": jr.Sum(), "partition": lambda word, reducers: 0}, {}, 4),
        ({"reduce": jr.Sum(), "partition": jr.TotalOrder()}, {}, 4),
        # It may be slow, however small its input.
        ({"reduce": total}, {}, 4),
    ],
)
def test_number_of_parts(tmp_path: Path, given: dict[str, Any], options: dict[str, Any], parts: int) -> None:
    words = [f"w{number}" for number in range(50)]
    job = jr.Job(map=word_pairs, **given)
    job.run(items=[" ".join(words)] * 2, output=tmp_path / "out", inline=True, slots=4, **options)
    texts = [path.read_text().splitlines() for path in sorted(tmp_path.glob("out/part-*"))]
    assert len(texts) == parts and all(lines == sorted(lines) for lines in texts)
    assert sorted(line for lines in texts for line in lines) == sorted(f"{word}\t2" for word in words)


@both_kinds
@pytest.mark.parametrize("reducers", [1, 3])
def test_reducers_fixes_the_parts_of_a_union_of_shuffles(tmp_path: Path, reducers: int, *, is_typed: bool) -> None:
    first, second = (dataset_of(rows, is_typed=is_typed).sort("id", descending=True) for rows in (ROWS[:5], ROWS[5:9]))
    parts = parts_of(first.union(second), tmp_path / "out", reducers=reducers, mappers=1)
    assert len(parts) == reducers
    assert [row["id"] for part in parts for row in part] == [4, 3, 2, 1, 0, 8, 7, 6, 5]


@pytest.mark.parametrize("reducers", [1, 3])
@pytest.mark.parametrize("ending", ["map", "sort", "limit", "union"])
def test_reducers_fixes_the_parts_of_the_job_of_a_dataset(tmp_path: Path, ending: str, reducers: int) -> None:
    rows = jr.from_items(ROWS[:5])
    ordered = rows.sort("id", descending=True)
    dataset, ids = {
        "map": (rows, [0, 1, 2, 3, 4]),
        "sort": (ordered, [4, 3, 2, 1, 0]),
        "limit": (ordered.limit(3), [4, 3, 2]),
        "union": (ordered.union(ordered), [4, 3, 2, 1, 0] * 2),
    }[ending]
    result = dataset.to_job("jsonl", name="mine").run(output=tmp_path / "out", inline=True, reducers=reducers)
    assert len(list((tmp_path / "out").glob("part-*"))) == reducers
    assert [json.loads(line)["id"] for line in result.results()] == ids
    assert result.status.name == "mine"


def test_job_is_compiled_for_the_input_of_each_run(tmp_path: Path) -> None:
    source = tmp_path / "in.parquet"
    table = pa.table({"n": pa.array([2, 1], pa.int32())})
    pq.write_table(table, source)
    job = jr.read_parquet(source).to_job("parquet")
    moved = source.rename(tmp_path / "moved.parquet")
    job.run(input=moved, output=tmp_path / "moved", inline=True, reducers=2)
    assert pq.read_table(tmp_path / "moved").equals(table)
    pq.write_table(pa.table({"n": ["b", "a"]}), source)
    job.run(output=tmp_path / "changed", inline=True, reducers=2)
    assert pq.read_table(tmp_path / "changed").to_pydict() == {"n": ["b", "a"]}


@pytest.mark.parametrize("reducers", [None, 1, 3])
def test_run_inline_runs_the_stages_for_its_reducers(tmp_path: Path, reducers: int | None) -> None:
    numbers = jr.read_text(tmp_path / "unread").map(lambda line: {"n": int(line)})
    job = numbers.sort("n").limit(2).to_job("jsonl")
    assert run_inline(job, ["3", "1", "2"], reducers=reducers) == [{"n": 1}, {"n": 2}]


def test_parts_of_several_final_stages_are_consecutive(tmp_path: Path) -> None:
    counts = [jr.from_items(ROWS[:size]).groupby("key").aggregate(rows=jr.Count()) for size in (50, 70)]
    parts_of(counts[0].union(counts[1]), tmp_path / "out", slots=3)
    assert sorted(path.name for path in tmp_path.glob("out/part-*")) == [f"part-0000{n}.jsonl" for n in range(4)]
