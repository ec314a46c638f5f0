"""Every built-in format and the Avro example pass one contract suite, which rejects formats with typical bugs."""

import bz2
import gzip
import runpy
import struct
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any

import duckdb
import polars
import pyarrow as pa
import pyarrow.parquet
import pytest

import jobrunner as jr
from jobrunner import Csv, FileInputFormat, FixedLength, OutputFormat, RecordWriter, Text
from jobrunner.cli.output.display import reading_hint
from jobrunner.data.formats.registry import BUILT_IN, TABLES
from jobrunner.testing import check_input_format, check_output_format, check_row_format

ROOT = Path(__file__).parents[2]
COUNTS = [(f"wörd {number}", number**5) for number in range(12)]
NESTED = [(number, [date(2026, 1, number)] * 2) for number in range(1, 6)]
FIXED = [(b"%03d" % number, b"%05d" % number**2) for number in range(12)]

# The arguments of check_output_format by format name. It also checks the format's reader on the part.
OUTPUTS: dict[str, list[dict[str, Any]]] = {
    "text": [{"pairs": pairs, "detects_truncation": False} for pairs in (COUNTS, NESTED)],
    "csv": [{"pairs": pairs, "detects_truncation": False} for pairs in (COUNTS, NESTED)],
    "jsonl": [{"pairs": COUNTS}, {"pairs": NESTED}],
    "parquet": [{"pairs": COUNTS}, {"pairs": NESTED}],
    "arrow": [{"pairs": COUNTS}, {"pairs": NESTED}],
    "avro": [{"pairs": COUNTS}, {"pairs": NESTED}],
    "sequence": [{"pairs": COUNTS}, {"pairs": [(b"", None), (b"\xff" * 200, None)]}],
    "lines": [
        {"pairs": [("a", "b"), ("c", "")], "expected": ["ab", "c"], "reader": Text(), "detects_truncation": False}
    ],
    "hadoop": [
        {"pairs": [("a\\", 1), ("c", None)], "expected": ["a\\\t1", "c"], "reader": Text(), "detects_truncation": False}
    ],
    "records": [{"format": FixedLength(8), "pairs": FIXED, "reader": FixedLength(8, 3)}],
}
SEQUENCE_FILES = ["texts.seq", "texts-record-GzipCodec.seq", "texts-block-SnappyCodec.seq", "vints.seq"]


def test_every_built_in_format_is_checked() -> None:
    """test_orc.py, test_warc.py and test_table_*.py check their formats, on the files of other programs."""
    assert {*OUTPUTS, "files", "orc", "warc"} == set(BUILT_IN) - {*TABLES, "database"}


def test_files_as_records(tmp_path: Path) -> None:
    (tmp_path / "x.gz").write_bytes(b"\0not gzip")
    check_input_format("files", tmp_path / "x.gz", detects_truncation=False)


@pytest.mark.parametrize(("name", "case"), [(name, case) for name, cases in OUTPUTS.items() for case in cases])
@pytest.mark.ci_cases("[!pa]*", "avro-*", "parquet-case6", "arrow-case8")
def test_built_in_output_format(name: str, case: dict[str, Any]) -> None:
    check_output_format(**{"format": name, **case})


ROWS = [
    {"word": 'a,"b"\r\nc', "count": 1, "day": date(2026, 1, 2), "tags": ["x"]},
    {"word": "", "count": None, "note": "wörd", "tags": []},
]


@pytest.mark.parametrize("name", ["parquet", "arrow", "avro", "csv", "jsonl"])
@pytest.mark.ci_cases("parquet", "avro", "csv", "jsonl")
def test_built_in_row_format(name: str) -> None:
    # Only multiline=True splits such files.
    rows = [ROWS[0] | {"word": 'a,"b"'}, ROWS[1]] if name == "csv" else ROWS
    check_row_format(name, rows, detects_truncation=name != "csv")


@pytest.mark.parametrize("name", SEQUENCE_FILES)
def test_sequence_file_from_hadoop(name: str) -> None:
    check_input_format("sequence", ROOT / "tests/data/hadoop_files" / name)


def test_parquet_with_several_row_groups(tmp_path: Path) -> None:
    rows = [{"n": number} for number in range(6)]
    pa.parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "x", row_group_size=2, store_schema=False)
    check_input_format("parquet", tmp_path / "x", expected=rows)


def test_compressed_csv(tmp_path: Path) -> None:
    """Compression makes truncation detectable. A single byte cannot be recognized without the extension."""
    (tmp_path / "x.csv.gz").write_bytes(gzip.compress(b"a;b\n1;2\n3;4\n"))
    check_input_format(Csv(delimiter=";"), tmp_path / "x.csv.gz", expected=[{"a": "1", "b": "2"}, {"a": "3", "b": "4"}])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress])
@pytest.mark.parametrize("name", ["text", "csv", "jsonl"])
def test_split_compressed_file(tmp_path: Path, name: str, compress: Any, encoding: str) -> None:
    """The file has two members, whose boundary falls inside a line."""
    data = ('"a"\n"x\ny"\r\n"é"\n\n7' if name == "csv" else '"a"\n""\r\n"é"\n\n"7"').encode(encoding)
    (tmp_path / "x").write_bytes(compress(data[:9]) + compress(data[9:]))
    check_input_format(name, tmp_path / "x", detects_truncation=False)


@pytest.mark.parametrize(("pairs", "block_bytes"), [(COUNTS, 30), ([("a", 1)] * 150, 200)])
def test_avro_example(pairs: list[tuple[str, int]], block_bytes: int) -> None:
    """The second case has blocks whose record count takes two bytes."""
    pytest.importorskip("fastavro")
    avro = runpy.run_path(str(ROOT / "examples/avro_format.py"))["PairsInAvro"](value="long", block_bytes=block_bytes)
    check_output_format(avro, pairs, expected=[{"key": key, "value": value} for key, value in pairs])


class Numbers(FileInputFormat, OutputFormat):
    """Pairs of an integer and a list of one integer, in 16 bytes each. `bug` selects a defect."""

    extension = ".bin"

    def __init__(self, bug: str) -> None:
        self.bug = bug

    def is_splittable(self, file: Any, head: bytes) -> bool:
        return True

    def read(self, stream: Any, byte_range: Any) -> Iterator[Any]:
        # Like a header that only the first range reads.
        if self.bug == "remembers":
            self.base = 0 if byte_range.start == 0 else getattr(self, "base", 100)
        first = byte_range.start // 16 if self.bug == "repeats" else -(-byte_range.start // 16)
        for offset in range(16 * first, byte_range.end, 16):
            stream.seek(offset)
            data = stream.read(16)
            if len(data) < 16 and self.bug == "drops":
                return
            key, value = struct.unpack("qq", data.ljust(16, b"\0") if self.bug == "pads" else data)
            yield key + getattr(self, "base", 0), [value]

    def open(self, stream: Any, schema: str) -> RecordWriter:
        return NumberWriter(stream, self.bug)


class NumberWriter(RecordWriter):
    def __init__(self, stream: Any, bug: str) -> None:
        self.stream, self.bug, self.pairs = stream, bug, list[Any]()

    def write(self, key: Any, value: Any) -> None:
        self.pairs.append((key, value))

    def write_pairs(self, pairs: Any) -> int:
        if self.bug == "keeps":
            self.pairs += pairs
            return len(self.pairs)
        return super().write_pairs(pairs) - (self.bug == "miscounts")

    def close(self) -> None:
        for key, value in self.pairs[self.bug == "loses" :]:
            self.stream.write(struct.pack("qq", key, sum(value)))


NUMBERS = [(number, [-number]) for number in range(1, 4)]


def test_correct_format_passes() -> None:
    check_output_format(Numbers(""), NUMBERS)


@pytest.mark.parametrize(
    ("bug", "message"),
    [
        ("repeats", "a split boundary at byte 1 "),
        ("remembers", "a split boundary at byte 1 "),
        ("drops", "3 bytes raises no error"),
        ("pads", "1 bytes changes a record"),
        ("keeps", "modifies later"),
        ("miscounts", "counted 2 of 3"),
        ("loses", "does not have the expected records"),
    ],
)
def test_defective_format_fails(bug: str, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        check_output_format(Numbers(bug), NUMBERS)


@pytest.mark.parametrize("partition_by", [[], ["shop"]])
@pytest.mark.parametrize("kind", [jr.Parquet, jr.Arrow, jr.JsonLines])
def test_reading_hints_work(kind: Any, partition_by: list[str], tmp_path: Path) -> None:
    rows = [{"n": 1, "shop": "a"}]
    format = kind(partition_by=partition_by)
    jr.Job(map=lambda row: [row], output_format=format).run(items=rows, output=tmp_path / "out", inline=True)
    for hint in reading_hint(str(tmp_path / "out"), format).split(" or "):
        found = eval(hint, {"duckdb": duckdb, "polars": polars})
        if isinstance(found, polars.LazyFrame):
            found = found.collect()
        assert pa.table(found).to_pylist() == rows
