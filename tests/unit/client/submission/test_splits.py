"""Choice of split size, based on the kind of map function and the number of slots."""

import os
from pathlib import Path

import pytest

from jobrunner import Identity, Job, Sum, batch
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.support.settings.structs import InputSection, Settings

MIB = 1 << 20


def words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


COUNTED, BY_LINE = Job(map=batch(lambda lines: None), reduce=Sum()), Job(map=words, reduce=Sum())


def splits(directory: Path, job: Job, size: int, slots: int, settings: Settings | None = None) -> int:
    path = directory / "in"
    path.touch()
    os.truncate(path, size * MIB)
    request = make_request(job, input=[str(path)], output=directory / "out", reducers=2)
    return len(prepare(request, settings or Settings(), slots=lambda: slots).plan.splits)


@pytest.mark.parametrize(
    ("size", "slots", "expected"), [(512, 2, 8), (512, 4, 16), (448, 2, 14), (2048, 2, 16), (96, 1, 3), (8192, 2, 64)]
)
def test_batch_functions_get_larger_splits_while_each_slot_has_four(
    tmp_path: Path, size: int, slots: int, expected: int
) -> None:
    """Small splits need more combining, writing and merging; too few leave slots idle at the end."""
    assert splits(tmp_path, COUNTED, size, slots) == expected


def test_split_size_is_unchanged_for_record_functions_or_explicit_setting(tmp_path: Path) -> None:
    """Larger splits make a slow function's lost attempts more costly, and explicit settings take precedence."""
    assert splits(tmp_path, BY_LINE, 512, 2) == 16
    assert splits(tmp_path, COUNTED, 512, 2, Settings(input=InputSection(split_bytes=16 * MIB))) == 32


def test_split_size_is_unchanged_for_sort(tmp_path: Path) -> None:
    """A sort combines nothing, so a larger split would only add a spill and a merge."""
    job = Job(map=batch(lambda lines: None), reduce=Identity())
    assert splits(tmp_path, job, 512, 2) == 16
