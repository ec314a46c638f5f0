"""How large the splits of a job are, from what its map costs and how many slots there are."""

import os
from pathlib import Path

import pytest

from jobrunner import Each, Job, Sum, count_words
from jobrunner.api.prepare import make_request, prepare
from jobrunner.spec.settings import InputSection, Settings

MIB = 1 << 20


def words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


COUNTED, BY_LINE = Job(map=count_words(), reduce=Sum()), Job(map=words, reduce=Sum())


def splits(directory: Path, job: Job, size: int, slots: int, settings: Settings | None = None) -> int:
    path = directory / "in"
    path.touch()
    os.truncate(path, size * MIB)
    request = make_request(job, input=[str(path)], output=directory / "out", reducers=2)
    return len(prepare(job, request, settings or Settings(), slots=lambda: slots).plan.splits)


@pytest.mark.parametrize(
    ("size", "slots", "expected"), [(512, 2, 8), (512, 4, 16), (448, 2, 14), (2048, 2, 16), (96, 1, 3), (8192, 2, 64)]
)
def test_batch_functions_get_larger_splits_while_each_slot_has_four(
    tmp_path: Path, size: int, slots: int, expected: int
) -> None:
    """Small ones are folded, written and merged more often; with too few, slots stand idle at the end."""
    assert splits(tmp_path, COUNTED, size, slots) == expected


def test_splits_are_as_set_for_functions_of_a_record_and_where_the_user_says(tmp_path: Path) -> None:
    """A lost attempt of a slow function would cost more; and what was asked for is what is done."""
    assert splits(tmp_path, BY_LINE, 512, 2) == 16
    assert splits(tmp_path, COUNTED, 512, 2, Settings(input=InputSection(split_bytes=16 * MIB))) == 32


def test_splits_of_a_sort_stay_what_its_memory_was_made_for(tmp_path: Path) -> None:
    """Nothing is folded there: a larger split would be spilled and merged once more."""
    job = Job(map=count_words(), reduce=Each())
    assert splits(tmp_path, job, 512, 2) == 16
