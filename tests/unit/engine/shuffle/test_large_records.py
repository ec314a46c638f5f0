"""Large pairs: bounded buffering, reduced merge fan-in, and errors for oversized pairs."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest

from jobrunner.engine.functions.reducers import Count
from jobrunner.engine.shuffle.files import merge as shuffle_merge
from jobrunner.engine.shuffle.files.merge import merge_all, merge_batches
from jobrunner.engine.shuffle.files.runs import FileRun, SortedRun
from jobrunner.engine.shuffle.map_side.buffer import CHUNK, BadPair, chunks, take_chunk
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from tests.support.inline.block_files import read_index

PLAN = ShufflePlan(
    reducers=1,
    buffer_bytes_max=65_536,
    merge_runs_max=8,
    batch_rows_max=64,
    fetch_bytes_max=65_536,
    fetch_retries_max=2,
    fetch_timeout_ms=1_000,
    compression="lz4",
    record_bytes_max=200_000,
)
SMALL, LARGE = b"x", b"x" * 100_000


def writer(directory: Path, number: int = 0, combine: Any = None, *, sort_values: bool = False) -> MapOutputWriter:
    attempt = AttemptId(JobId("j-x"), StageName("map"), number, 0)
    path = directory / f"{number}.jrb"
    plan = msgspec.structs.replace(PLAN, sort_values=sort_values)
    return MapOutputWriter(directory / "scratch", path, attempt, Token(1), 1, plan, combine)


def run_of(directory: Path, number: int, pairs: list[Any]) -> FileRun:
    """Write pairs as one map's output and return its run."""
    made = writer(directory, number)
    made.add(pairs)
    made.finish()
    path = directory / f"{number}.jrb"
    index = read_index(path)
    return FileRun(path, index.offsets[0], index.lengths[0])


def give(made: MapOutputWriter, how: str) -> None:
    """Add three pairs, the second of which is large."""
    pairs = [("small", "v"), ("heavy", "v" * 300_000), ("other", "v")]
    if how == "keys":
        made.add(["small", "heavy" * 100_000, "other"])
    elif how == "table":
        made.add_table(pa.table({"key": [key for key, _ in pairs], "value": [value for _, value in pairs]}))
    else:
        made.add(pairs)
    made.finish()


@pytest.mark.parametrize("how", ["pairs", "keys", "table", "sorted"])
def test_oversized_pair_error_names_key(tmp_path: Path, how: str) -> None:
    """One oversized pair among a billion is hard to find by hand."""
    made = writer(tmp_path, combine=Count() if how == "keys" else None, sort_values=how == "sorted")
    with pytest.raises(BadPair, match=r"the limit of 200000 bytes") as caught:
        give(made, how)
    assert "'heavy" in str(caught.value) and len(str(caught.value)) < 400


def test_chunks_shrink_when_large_values_follow_small_ones() -> None:
    """The chunk size is based on earlier values, and must not admit 2,000 one-megabyte values."""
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
    assert len(take_chunk(iter([SMALL] * 5_000), CHUNK)) == CHUNK


def test_block_file_records_peak_batch_size(tmp_path: Path) -> None:
    """A reducer needs this before it opens a run, and the compressed length does not reveal it."""
    assert run_of(tmp_path, 0, [("a", 1), ("b", 2)]).peak_bytes < 100
    assert run_of(tmp_path, 1, [("a", SMALL), ("b", LARGE)]).peak_bytes > len(LARGE)


@pytest.mark.parametrize(("value", "at_once"), [(SMALL, 8), (LARGE, 2)])
def test_large_rows_reduce_merge_fan_in(
    tmp_path: Path, value: bytes, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One batch per run is in memory, so 64 runs of large values would take gigabytes."""
    merged: list[int] = []

    def counted(runs: Sequence[SortedRun]) -> Iterator[Any]:
        merged.append(len(runs))
        return merge_batches(runs)

    runs = [run_of(tmp_path, number, [("k", value), (f"k{number}", value)]) for number in range(11)]
    monkeypatch.setattr(shuffle_merge, "merge_batches", counted)
    rows = [row for batch in merge_all(runs, PLAN, tmp_path / "scratch") for row in batch.column("key").to_pylist()]
    assert rows == sorted(rows) and len(rows) == 22
    assert max(merged) == at_once
    assert list((tmp_path / "scratch").iterdir()) == []
