"""The checks that Parquet, ORC and Arrow input share."""

import io
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.feather
import pyarrow.orc
import pyarrow.parquet
import pytest

import jobrunner as jr
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.registry import input_format
from jobrunner.support.errors import BadInput
from jobrunner.support.settings.structs import Settings
from tests.support.formats.format_io import read_file

WRITERS = {
    "parquet": pyarrow.parquet.write_table,
    "orc": pyarrow.orc.write_table,
    "arrow": pyarrow.feather.write_feather,
}

pytestmark = pytest.mark.parametrize("format", WRITERS)


def encoded(format: str, text: str | bytes) -> bytes:
    sink = pa.BufferOutputStream()
    WRITERS[format](pa.table({"text": [text]}), sink, compression="none" if format == "parquet" else "uncompressed")
    return bytes(sink.getvalue())


def submit(format: Any, url: Any, output: Path) -> None:
    job = jr.Job(map=lambda row: [row], input_format=format, output_format="jsonl")
    prepare(make_request(job, input=url, output=output), Settings(), slots=lambda: 1)


def test_pipe_with_several_files_is_refused(format: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The libraries would read the rows of one file, and report no error."""
    first = encoded(format, "PAR1PAR1 ORC ORC ARROW1ARROW1")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(first)))
    submit(format, "-", tmp_path / "out")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(first + encoded(format, "b"))))
    with pytest.raises(jr.SpecError, match="<stdin> holds several files"):
        submit(format, "-", tmp_path / "out")


@pytest.mark.parametrize("texts", [("a", "b"), ("a", "b" * 100_000), ("a" * 100_000, "b"), ("a", "b", "c")], ids=len)
def test_concatenated_files_fail_the_task(format: str, texts: tuple[str, ...], tmp_path: Path) -> None:
    (path := tmp_path / "merged").write_bytes(encoded(format, texts[0]))
    assert read_file(input_format(format), path) == [{"text": texts[0]}]
    path.write_bytes(b"".join(encoded(format, text) for text in texts))
    with pytest.raises(BadInput, match="merged: holds several concatenated files"):
        read_file(input_format(format), path)


def test_file_may_store_concatenated_files_as_a_value(format: str, tmp_path: Path) -> None:
    (path := tmp_path / "archive").write_bytes(encoded(format, value := bytes(100) + 2 * encoded(format, "a")))
    assert read_file(input_format(format), path) == [{"text": value}]


def test_truncated_file_is_refused(format: str, tmp_path: Path) -> None:
    (directory := tmp_path / "in").mkdir()
    (directory / "1").write_bytes(encoded(format, "a"))
    (directory / "2").write_bytes(encoded(format, "b")[:-20])
    with pytest.raises(jr.SpecError, match=r"^input: [^;]*in/2: invalid"):
        submit(format, directory, tmp_path / "out")


def test_misspelled_column_is_refused(format: str, tmp_path: Path) -> None:
    (path := tmp_path / "table").write_bytes(encoded(format, "a"))
    kind: Any = type(input_format(format))
    submit(kind(columns=("text",)), path, tmp_path / "out")
    with pytest.raises(jr.SpecError, match=r"has no column txet \(it has text\)"):
        submit(kind(columns=("txet",)), path, tmp_path / "out")


def test_corrupt_column_name_is_refused(format: str, tmp_path: Path) -> None:
    (path := tmp_path / "table").write_bytes(encoded(format, "a").replace(b"text", b"te\xff\xff"))
    kind: Any = type(input_format(format))
    with pytest.raises(jr.SpecError, match="table: "):
        submit(kind(columns=("text",)), path, tmp_path / "out")


def test_file_of_another_format_is_refused(format: str, tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    (tmp_path / "in/data").write_bytes(encoded(format, "a"))
    (tmp_path / "in/README").write_text("The data of last week.\n")
    with pytest.raises(jr.SpecError, match=r"in/README is not an? \w+ file"):
        submit(format, tmp_path / "in", tmp_path / "out")
