"""The choice of the files to merge, and how many remain after a year."""

import random

import pytest

from jobrunner.dataset.cache.files import (
    ALL_PREFIXES,
    MERGED_BYTES_MAX,
    AnswerFile,
    answer_files,
    file_name,
    files_to_merge,
)
from jobrunner.support.errors import LogTooNew

MIB = 1 << 20


def merged_sizes(*sizes):
    files = [AnswerFile(str(number), size, 0, 1) for number, size in enumerate(sizes)]
    return [file.bytes for file in files_to_merge(files, ALL_PREFIXES)]


def test_listing_has_only_finished_files():
    name = file_name(first=1, last=255, random=b"\xab")
    assert name == "00000001-000000ff-ab.parquet"
    assert answer_files({name: 7, f"{name}.12.34.tmp": 3, "_probe-ab": 0}, "place") == [AnswerFile(name, 7, 1, 255)]


def test_newer_format_is_refused():
    with pytest.raises(LogTooNew, match=r"place/00000001-000000ff-ab.v2.parquet has format 2"):
        answer_files({"00000001-000000ff-ab.v2.parquet": 7}, "place")


def test_large_file_is_rewritten_only_to_double_it():
    assert merged_sizes(1, 1, 1) == []
    assert merged_sizes(MIB, 1, 1, 1, 1) == [1, 1, 1, 1]
    assert merged_sizes(*[MIB] * 4, 5 * MIB) == [MIB] * 4
    assert merged_sizes(*[MIB] * 4, 4 * MIB) == [*[MIB] * 4, 4 * MIB]
    assert sum(merged_sizes(*[MIB] * 100)) == MERGED_BYTES_MAX


def test_file_belongs_to_the_range_in_which_it_starts():
    files = [AnswerFile(str(number), 1, 5, 20) for number in range(4)]
    assert files_to_merge(files, range(10)) == files
    assert files_to_merge(files, range(10, 30)) == []


def test_each_byte_is_rewritten_only_a_few_times():
    choices = random.Random(0)
    files = []
    added_bytes = rewritten_bytes = 0
    for number in range(3_000):
        files.append(AnswerFile(str(number), choices.randrange(200_000), 0, 1))
        added_bytes += files[-1].bytes
        if merged := files_to_merge(files, ALL_PREFIXES):
            size = sum(file.bytes for file in merged)
            files = [file for file in files if file not in merged] + [AnswerFile(f"merged {number}", size, 0, 1)]
            rewritten_bytes += size
        assert len(files) <= 12 + added_bytes // (MERGED_BYTES_MAX // 4)
    assert rewritten_bytes < 6 * added_bytes
