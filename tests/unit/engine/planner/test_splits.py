"""Input splits cover every byte exactly once, in order and within the size limits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.engine.planner.plan import Splits
from jobrunner.support.spec.plan_values import FileRange
from tests.support.inline.splits import sized_splits


def test_large_file_is_split_at_split_bytes_with_ten_percent_slop() -> None:
    """Without the slop, a file just over 32 MiB would need a second task for its last line."""
    assert sized_splits([310], split_bytes=100, files_max=10) == [
        [FileRange(0, 0, 100)],
        [FileRange(0, 100, 100)],
        [FileRange(0, 200, 110)],
    ]
    assert len(sized_splits([311], split_bytes=100, files_max=10)) == 4


def test_small_files_share_split_in_listing_order() -> None:
    """One task per tiny file is Hadoop's small-files problem."""
    assert sized_splits([40, 40, 40], split_bytes=100, files_max=10) == [
        [FileRange(0, 0, 40), FileRange(1, 0, 40)],
        [FileRange(2, 0, 40)],
    ]
    assert [len(split) for split in sized_splits([1] * 5, split_bytes=100, files_max=2)] == [2, 2, 1]


def test_empty_files_are_skipped() -> None:
    assert sized_splits([0, 5, 0], split_bytes=100, files_max=10) == [[FileRange(1, 0, 5)]]
    assert sized_splits([0, 0], split_bytes=100, files_max=10) == []
    assert sized_splits([], split_bytes=100, files_max=10) == []


@given(st.lists(st.integers(0, 500), max_size=30), st.integers(1, 200), st.integers(1, 5))
def test_every_byte_is_in_exactly_one_range_in_order(sizes: list[int], split: int, files: int) -> None:
    """A gap would lose input, and an overlap would count it twice."""
    splits = sized_splits(sizes, split_bytes=split, files_max=files)
    ranges = [file_range for part in splits for file_range in part]
    place = 0, 0
    for file_range in ranges:
        while place[0] < file_range.file:
            assert place[1] == sizes[place[0]]
            place = place[0] + 1, 0
        assert file_range.start == place[1] and file_range.length >= 1
        place = file_range.file, file_range.start + file_range.length
    assert sum(file_range.length for file_range in ranges) == sum(sizes)
    assert all(len(part) <= files and sum(p.length for p in part) <= max(split * 1.1, 1) for part in splits)
    assert all(splits)


@pytest.mark.long
@pytest.mark.extended
def test_plan_with_million_splits_is_small() -> None:
    """The plan must fit within the masters' job size limit, and ten copies within a worker's memory."""
    splits = Splits.pack(sized_splits([2_000_000], split_bytes=2, files_max=10))
    assert len(splits) == 1_000_000 and splits[999_999] == [FileRange(0, 1_999_998, 2)]
    assert sum(map(len, (splits.ends, splits.file, splits.start, splits.length))) < 200_000
