"""Pairs that are large: few are held at a time, few runs of them are merged at a time, and one too large is named."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest

from jobrunner.functions.reducers import Count
from jobrunner.ids import AttemptId, JobId, StageName, Token
from jobrunner.shuffle.files import merge as shuffle_merge
from jobrunner.shuffle.files.blocks import batch_peak, read_index
from jobrunner.shuffle.files.merge import merge_all, merge_batches
from jobrunner.shuffle.files.runs import FileRun, Run
from jobrunner.shuffle.map_side.buffer import CHUNK, BadPair, chunks, take_some
from jobrunner.shuffle.map_side.writer import MapOutputWriter
from jobrunner.spec.plan_values import ShufflePlan

PLAN = ShufflePlan(1, 1, 65_536, 8, 64, 65_536, 2, 1_000, "lz4", record_bytes_max=200_000)
SMALL, LARGE = b"x", b"x" * 100_000


def writer(directory: Path, number: int = 0, combine: Any = None, *, sort_values: bool = False) -> MapOutputWriter:
    attempt = AttemptId(JobId("j-x"), StageName("map"), number, 0)
    path = directory / f"{number}.jrb"
    return MapOutputWriter(directory / "scratch", path, attempt, Token(1), 1, PLAN, combine, sort_values=sort_values)


def run_of(directory: Path, number: int, pairs: list[Any]) -> FileRun:
    """Pairs as one map's output."""
    made = writer(directory, number)
    made.add(pairs)
    made.finish()
    path = directory / f"{number}.jrb"
    index = read_index(path)
    return FileRun(path, index.offsets[0], index.lengths[0], batch_peak(index, 0))


def give(made: MapOutputWriter, how: str) -> None:
    """Three pairs, the second of which is large."""
    pairs = [("small", "v"), ("heavy", "v" * 300_000), ("other", "v")]
    if how == "keys":
        made.add_counted(["small", "heavy" * 100_000, "other"])
    elif how == "table":
        made.add_table(pa.table({"key": [key for key, _ in pairs], "value": [value for _, value in pairs]}))
    else:
        made.add(pairs)
    made.finish()


@pytest.mark.parametrize("how", ["pairs", "keys", "table", "sorted"])
def test_a_pair_above_the_limit_is_named_by_its_key(tmp_path: Path, how: str) -> None:
    """Among a billion pairs the one that cannot be taken is hard to find by hand."""
    made = writer(tmp_path, combine=Count() if how == "keys" else None, sort_values=how == "sorted")
    with pytest.raises(BadPair, match=r"shuffle\.record_bytes_max = 200000 bytes") as caught:
        give(made, how)
    assert "'heavy" in str(caught.value) and len(str(caught.value)) < 400


def test_large_values_after_many_small_ones_are_not_taken_by_thousands() -> None:
    """The size of a chunk follows from what came before: a change must not cost 2,000 values of a megabyte."""
    taken = 0

    def source() -> Iterator[Any]:
        nonlocal taken
        for number in range(10_000):
            taken = number
            yield ("k", SMALL if number < 5_000 else LARGE)

    sizes = []
    for chunk in chunks(source()):
        sizes.append(sum(len(value) for _, value in chunk))
    assert max(sizes) <= 101 * len(LARGE) and taken == 9_999
    assert len(take_some(iter([SMALL] * 5_000), CHUNK)) == CHUNK


def test_a_block_file_says_how_large_its_batches_are(tmp_path: Path) -> None:
    """A reducer must know before it opens a run: a compressed one tells nothing by its length."""
    assert run_of(tmp_path, 0, [("a", 1), ("b", 2)]).peak < 100
    assert run_of(tmp_path, 1, [("a", SMALL), ("b", LARGE)]).peak > len(LARGE)


@pytest.mark.parametrize(("value", "at_once"), [(SMALL, 8), (LARGE, 2)])
def test_runs_of_large_rows_are_merged_few_at_a_time(
    tmp_path: Path, value: bytes, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch of each run is in memory: 64 runs of large values would be gigabytes."""
    merged: list[int] = []

    def counted(runs: Sequence[Run]) -> Iterator[Any]:
        merged.append(len(runs))
        return merge_batches(runs)

    (tmp_path / "scratch").mkdir()
    runs = [run_of(tmp_path, number, [("k", value), (f"k{number}", value)]) for number in range(11)]
    monkeypatch.setattr(shuffle_merge, "merge_batches", counted)
    rows = [row for batch in merge_all(runs, PLAN, tmp_path / "scratch") for row in batch.column("key").to_pylist()]
    assert rows == sorted(rows) and len(rows) == 22
    assert max(merged) == at_once
    assert list((tmp_path / "scratch").iterdir()) == []


def test_a_block_file_of_before_says_nothing_and_is_read(tmp_path: Path) -> None:
    """A worker that was stopped for a new version offers the blocks that it has."""
    run_of(tmp_path, 0, [("a", 1)])
    index = read_index(tmp_path / "0.jrb")
    assert batch_peak(msgspec.structs.replace(index, peaks=[]), 0) == 0
