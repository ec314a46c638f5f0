"""`output.compression`, for a job in which one part has no records."""

import bz2
import gzip
import zlib
from contextlib import nullcontext
from pathlib import Path

import duckdb
import pytest

import jobrunner as jr


def write(output: Path, format: str, codec: str) -> jr.JobResult:
    job = jr.Job(map=lambda number: [("a", number)], reduce=jr.Sum(), output_format=format)
    return job.run(items=[1, 2], output=output, reducers=2, inline=True, settings={"output.compression": codec})


@pytest.mark.parametrize("codec", ["gzip", "zstd", "bz2", "deflate", "snappy"])
def test_text_is_read_back(codec: str, tmp_path: Path) -> None:
    assert list(write(tmp_path / "out", "text", codec).results()) == ["a\t3"]
    assert jr.read_text(tmp_path / "out").collect(inline=True) == ["a\t3"]
    with pytest.raises(jr.SpecError, match="Arrow cannot read") if codec == "snappy" else nullcontext():
        assert jr.open_output(tmp_path / "out").arrow().to_table().to_pylist() == [{"key": "a", "value": "3"}]
    if decompress := {"gzip": gzip.decompress, "bz2": bz2.decompress, "deflate": zlib.decompress}.get(codec):
        stored = [part.read_bytes() for part in tmp_path.glob("out/part-*")]
        assert all(stored) and sorted(map(decompress, stored)) == [b"", b"a\t3\n"]  # type: ignore[arg-type]


@pytest.mark.parametrize("codec", ["gzip", "zstd"])
@pytest.mark.parametrize(
    ("format", "query"), [("csv", "read_csv(?, header=false, union_by_name=true)"), ("jsonl", "read_json(?)")]
)
def test_table_is_read_by_duckdb(codec: str, format: str, query: str, tmp_path: Path) -> None:
    write(tmp_path / "out", format, codec)
    assert duckdb.connect().execute(f"from {query}", [f"{tmp_path}/out/part-*"]).fetchall() == [("a", 3)]


def test_hadoop_codec_is_refused_for_a_table(tmp_path: Path) -> None:
    with pytest.raises(jr.SpecError, match="snappy does not work with Csv; use gzip or zstd"):
        write(tmp_path / "out", "csv", "snappy")
