"""Arrow's threads must not own Python objects: releasing one while the interpreter exits aborts the process."""

import io
import threading
from pathlib import Path
from unittest.mock import Mock

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.columns import arrow
from jobrunner.data.storage import filesystem

ROWS = [{"n": 1, "shop": "a"}, {"n": 2, "shop": "b"}]


@pytest.mark.parametrize("format", ["arrow", "parquet"])
def test_only_python_threads_read_python_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, format: str) -> None:
    thread_types = set()

    class ObservedFile(io.FileIO):
        def seek(self, offset: int, whence: int = 0) -> int:
            thread_types.add(type(threading.current_thread()))
            return super().seek(offset, whence)

    output = tmp_path / "out"
    jr.from_items(ROWS).write(output, format, inline=True)
    monkeypatch.setattr(filesystem, "open", lambda path, mode, buffering: ObservedFile(path), raising=False)
    assert list(jr.open_output(output)) == ROWS
    assert jr.read(output, format).collect(inline=True) == ROWS
    assert thread_types
    # It represents a thread that native code has started.
    assert threading._DummyThread not in thread_types


def test_csv_is_parsed_from_arrow_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    native_reader = Mock(wraps=arrow.native_reader)
    monkeypatch.setattr("jobrunner.data.formats.csv.arrow_rows.arrow.native_reader", native_reader)
    monkeypatch.setattr("jobrunner.data.formats.csv.arrow_rows._BLOCK_BYTES_MIN", 0)
    (tmp_path / "a.csv").write_text("n,shop\n1,a\n2,b\n")
    assert jr.read_csv(tmp_path / "a.csv").collect(inline=True) == ROWS
    (data,) = native_reader.call_args.args
    copy = arrow.native_reader(data).read_buffer()
    assert copy.to_pybytes() == data
    assert copy.address != pa.py_buffer(data).address
