"""Reading a compressed file in ranges equals reading it whole. Files are split only for idle slots."""

import bz2
import gzip
import io
import lzma
import random
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from jobrunner import Csv, Parquet, Text
from jobrunner.client.submission.input_check import StoredFiles
from jobrunner.data.formats.detection import estimate_text_bytes
from jobrunner.data.formats.readers import open_file_range
from jobrunner.data.storage.compression import BadCompression
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.engine.planner.splits import plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import Workload
from jobrunner.support.errors import BadInput
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan, TextRanges
from tests.support.inline.splits import division_of

TEXT = random.Random(1).randbytes(20_000).hex("\n", 10).encode()
CODECS: dict[str, Callable[[bytes], bytes]] = {"gzip": gzip.compress, "bz2": bz2.compress, "xz": lzma.compress}


def stored(path: Path, data: bytes) -> InputFile:
    path.write_bytes(data)
    return stat_input(str(path))


def outcome(file: InputFile, format: Any, cuts: list[int], *, batches: bool = False) -> Any:
    """Return the records with their positions, the skipped records and the counters."""
    plan, records, skipped = (
        InputPlan(format=format, errors="replace", line_bytes_max=1 << 20, bad_records="skip"),
        [],
        [],
    )
    counters: dict[str, int] = {}
    for start, end in pairwise(sorted({0, file.bytes, *(cut % file.bytes for cut in cuts)})):
        file_range = FileRange(0, start, end - start)
        reader = open_file_range(plan, [file], file_range, counters, lambda *bad: skipped.append(bad), batches=batches)
        for some in (batch.to_pylist() for batch in reader.batches()) if batches else reader:
            records += [(record, reader.position(number)) for number, record in enumerate(some)]
    return records, skipped, counters


fields = st.sampled_from([b"", b"x", b"\xff", b'5"', b'"a,b"', b'"\n"', b'"1,2\n3,4\r\n""\n5,6\n7,8\n"', b"x,extra"])
rows = st.builds(lambda *parts: b"%s,%s%s" % parts, fields, fields, st.sampled_from([b"\n", b"\r\n", b"\n\n"]))


@given(st.lists(rows, max_size=8), st.lists(st.integers(0, 99), max_size=4), st.integers(1, 200), st.booleans())
@example([b'x,"1,2\n3,4\n5,6\n7,8\n"\n', b"y,z\n"], list(range(99)), 40, False)
def test_csv_ranges_give_each_row_once(rows: list[bytes], cuts: list[int], text_bytes: int, batches: bool) -> None:
    with TemporaryDirectory() as directory, patch("jobrunner.data.formats.textual.csv_reader.LIST_BYTES", 3):
        file = stored(Path(directory, "in"), gzip.compress(b'\xef\xbb\xbfa,"b\nc"\n' + b"".join(rows)))
        split = replace(file, cut=TextRanges(2, text_bytes))
        assert outcome(split, Csv(), cuts, batches=batches) == outcome(file, Csv(), [], batches=batches)


def test_unterminated_quote_is_an_error_at_any_boundary(tmp_path: Path) -> None:
    file = replace(stored(tmp_path / "in", gzip.compress(b'a,b\n1,"2\n3,4\n5,6\n')), cut=TextRanges(2, 20))
    for cut in range(file.bytes):
        with pytest.raises(BadInput, match="byte 4: unterminated"):
            outcome(file, Csv(), [cut])


def test_malformed_row_that_spans_lines_is_not_skipped(tmp_path: Path) -> None:
    """Every line has an even number of quotes, but the second one opens a field."""
    with pytest.raises(BadInput, match="byte 4: invalid CSV row"):
        outcome(stored(tmp_path / "in", b'a,b\n5","c\nx,y\n"a"b,c\n'), Csv(), [])


@pytest.mark.parametrize("text_bytes", [1, len(TEXT), 10 * len(TEXT)])
def test_truncation_is_an_error_with_any_estimate(tmp_path: Path, text_bytes: int) -> None:
    file = replace(stored(tmp_path / "in", gzip.compress(TEXT)[:-3]), cut=TextRanges(2, text_bytes))
    with pytest.raises(BadCompression):
        outcome(file, Text(), [file.bytes // 2])


def test_range_reads_proportional_part_and_reports_progress_while_skipping(tmp_path: Path) -> None:
    file = replace(stored(tmp_path / "in", bz2.compress(TEXT)), cut=TextRanges(2, len(TEXT)))
    calls, file_range = [], FileRange(0, file.bytes // 2, file.bytes - file.bytes // 2)
    plan = InputPlan(format=Text(), errors="strict", line_bytes_max=99)
    reader = open_file_range(plan, [file], file_range, {}, progress=lambda: calls.append(1))
    assert len(next(iter(reader))) == pytest.approx(1_000, abs=1)
    assert calls


@pytest.mark.parametrize("codec", CODECS)
def test_estimate_covers_all_members(codec: str) -> None:
    data = CODECS[codec](TEXT) * 100
    assert estimate_text_bytes(io.BytesIO(data), len(data), codec) == pytest.approx(100 * len(TEXT), rel=0.1)
    assert estimate_text_bytes(io.BytesIO(data[:3] + TEXT), len(data), codec) == 0


def test_estimate_counts_a_whole_bzip2_block_of_repeated_bytes() -> None:
    data = bz2.compress(b"x" * 20_000_000)
    assert estimate_text_bytes(io.BytesIO(data), len(data), "bz2") == 20_000_000


def test_gzip_trailer_corrects_misleading_start_unless_it_covers_one_of_several_members() -> None:
    text = TEXT * 25 + b"\n" * 9_000_000
    data = gzip.compress(text, 1)
    assert estimate_text_bytes(io.BytesIO(data), len(data), "gzip") == len(text)
    data = gzip.compress(TEXT * 25, 1) * 2
    assert estimate_text_bytes(io.BytesIO(data), len(data), "gzip") == pytest.approx(50 * len(TEXT), rel=0.1)


class UncheckedFiles(StoredFiles):
    def whole_files(self, *arguments: Any) -> set[int]:
        return set()


def ranges(*files: InputFile, slots: int = 4, split_bytes: int = 100, **workload: Any) -> list[int]:
    workloads = [Workload(**{"format": Text()} | workload)]
    request = SplitRequest(workloads=workloads, section=InputSection(split_bytes=split_bytes), slots=lambda: slots)
    return [getattr(file.cut, "count", 0) for file in plan_splits(files, request, UncheckedFiles()).files]


def test_files_are_split_only_for_idle_slots(tmp_path: Path) -> None:
    packed, slow = stored(tmp_path / "a", gzip.compress(TEXT)), stored(tmp_path / "b", bz2.compress(TEXT))
    plain, tiny = stored(tmp_path / "c", TEXT), stored(tmp_path / "d", gzip.compress(b"x"))

    assert ranges(packed, tiny) == [4, 0]
    assert ranges(packed, packed) == [2, 2]
    assert ranges(packed, packed, packed) == [0, 0, 0]
    assert ranges(packed, slow, slots=1_000) == [64, 16]
    assert ranges(packed, split_bytes=len(TEXT) // 3) == [3]
    assert ranges(packed, split_bytes=len(TEXT)) == ranges(packed, slots=1) == ranges(plain) == [0]
    assert [ranges(packed, format=format) for format in (Csv(multiline=True), Parquet())] == [[0]] * 2
    assert ranges(packed, needs_whole_files=True) == [0]


def test_highly_compressed_file_is_split(tmp_path: Path) -> None:
    path = tmp_path / "log.gz"
    path.write_bytes(gzip.compress(b"GET /health 200\n" * 250_000))
    file = InputFile(str(path), path.stat().st_size, -1)
    assert file.bytes < 10_000 and ranges(file, split_bytes=1_000_000) == [4]


def test_each_range_gets_own_task_regardless_of_size() -> None:
    files = [InputFile("a", 10, 0, cut=TextRanges(3, 100)), InputFile("b", 0, 0, cut=TextRanges(2, 100))]
    (splits,) = division_of(files, InputSection(split_bytes=100), whole={0}).splits
    assert list(splits) == [[FileRange(0, 0, 3)], [FileRange(0, 3, 3)], [FileRange(0, 6, 4)]]
