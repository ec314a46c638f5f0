"""The numbers of tasks that follow from the size of the input. The files are sparse, so their size costs nothing."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from jobrunner import InputFormat, InputSplit, Job, ReadContext, Sum
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.planner.counts import default_reducers, split_bytes_for
from jobrunner.support.settings.loader import checked_settings

MIB = 1 << 20
GIB = 1 << 30
TB = 10**12
TASKS_MAX = 1_000_000


def words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, counts: Iterator[int]) -> list[tuple[str, int]]:
    return [(word, sum(counts))]


def tasks_of(
    directory: Path, *, files: int, file_bytes: int, slots: int, job: Job | None = None, **options: Any
) -> list[int]:
    (directory / "in").mkdir()
    for number in range(files):
        path = directory / "in" / f"{number}.txt"
        path.write_text("a line\n" * 2_000)
        os.truncate(path, file_bytes)
    request = make_request(
        job or Job(map=words, reduce=Sum()), input=directory / "in", output=directory / "out", **options
    )
    built = prepare(request, checked_settings({}), slots=lambda: slots, one_host=True)
    return [stage.tasks for stage in built.submit.stages]


@pytest.mark.long
@pytest.mark.extended
def test_100_tb_are_planned_with_default_settings_and_no_worker(tmp_path: Path) -> None:
    assert tasks_of(tmp_path, files=100, file_bytes=TB, slots=0) == [186_300, 23_284]


@pytest.mark.parametrize(
    ("size", "slots", "options", "expected"),
    [
        (GIB, 0, {}, [32, 1]),
        (GIB, 6, {}, [32, 6]),
        (7 * GIB, 6, {}, [224, 12]),
        (7 * GIB, 6, {"reducers": 2}, [224, 2]),
        (7 * GIB, 2, {"limit": 10}, [1, 2]),
    ],
)
def test_reducers_fill_whole_waves_unless_they_are_given(
    tmp_path: Path, size: int, slots: int, options: dict[str, int], expected: list[int]
) -> None:
    assert tasks_of(tmp_path, files=1, file_bytes=size, slots=slots, **options) == expected


@pytest.mark.parametrize(
    ("size", "slots", "split_mib", "reducers"),
    [
        (TB // 10, 0, 32, 94),
        (TB, 0, 256, 466),
        (TB, 2_000, 64, 2_000),
        (10 * TB, 0, 512, 2_329),
        (100 * TB, 16_000, 512, 32_000),
        (1_000 * TB, 0, 4_096, 29_104),
    ],
)
def test_tasks_grow_with_input_and_free_slots_raise_their_number(
    size: int, slots: int, split_mib: int, reducers: int
) -> None:
    assert split_bytes_for(size, slots=lambda: slots, tasks_max=TASKS_MAX) == split_mib * MIB
    assert default_reducers(size, slots=slots, tasks_max=TASKS_MAX) == reducers


@pytest.mark.parametrize(
    ("size_mib", "combine", "maps"), [(7, None, 1), (8, None, 2), (30, None, 4), (128, None, 4), (30, total, 3)]
)
def test_small_input_is_divided_if_every_pair_is_shuffled(
    tmp_path: Path, size_mib: int, combine: Any, maps: int
) -> None:
    job = Job(map=words, reduce=total, combine=combine)
    assert tasks_of(tmp_path, files=1, file_bytes=size_mib * MIB, slots=3, job=job) == [maps, 3]


def test_resumed_run_keeps_its_reducers_until_input_has_doubled() -> None:
    assert default_reducers(8 * GIB, slots=3, tasks_max=TASKS_MAX, earlier=4) == 4
    assert default_reducers(9 * GIB, slots=3, tasks_max=TASKS_MAX, earlier=4) == 9


class LargeTable(InputFormat):
    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        split_bytes = context.split_bytes_for(256 * GIB)
        for start in range(0, 256 * GIB, split_bytes):
            yield InputSplit(f"from {start}", size=split_bytes)

    def read_split(self, split: InputSplit, context: ReadContext) -> list[str]:
        return []


def test_source_without_files_is_sized_by_what_its_splits_state(tmp_path: Path) -> None:
    job = Job(map=words, reduce=Sum(), input_format=LargeTable())
    built = prepare(make_request(job, input="table", output=tmp_path / "out"), checked_settings(None), slots=lambda: 0)
    assert [stage.tasks for stage in built.submit.stages] == [4_096, 256]
