"""Selection, naming and validation of the files that ship with a job."""

import os
from pathlib import Path

import pytest

from jobrunner import Job, task
from jobrunner.api.shipping.pickling import pack_job
from jobrunner.api.shipping.side_files import read_side_files
from jobrunner.errors import SpecError
from jobrunner.testing import run_inline


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a.txt").write_text("a")
    Path("data/a#b.txt").write_text("ab")


def names(*files: str) -> list[str]:
    return [file.name for file in read_side_files(Job(map=str.split, files=files), bytes_max=1000)]


def test_file_keeps_its_name_unless_renamed() -> None:
    """The syntax matches Hadoop's -files. An existing file with # in its name is taken literally."""
    assert names("data/a.txt", "data/a.txt#b/c", "data/a#b.txt") == ["a.txt", "b/c", "a#b.txt"]
    assert names("data") == ["data/a#b.txt", "data/a.txt"]


@pytest.mark.parametrize(
    ("files", "line"),
    [
        (["none.txt"], "files: found 'none.txt'"),
        (["s3://bucket/a"], "allowed: local files"),
        (["data/a.txt", "./data/a.txt"], "files: found two named 'a.txt'"),
        (["data/a.txt#../x"], "allowed: a relative path without .."),
        (["large"], r"found .*large of 9 MiB, allowed: 1000 bytes .* \(fsspec\.open\)"),
    ],
)
def test_error_names_invalid_file(files: list[str], line: str) -> None:
    Path("large").write_bytes(bytes(9 << 20))
    with pytest.raises(SpecError, match=line):
        names(*files)


def test_oversized_job_error_names_largest_files() -> None:
    """The size is limited because the masters replicate the bundle."""
    Path("noise").write_bytes(os.urandom(5000))
    with pytest.raises(SpecError, match=r"ships \d+ bytes, mostly in noise of 0.0 MiB"):
        pack_job(Job(map=str.split, files=["data", "noise"]), bytes_max=2000)
    with pytest.raises(SpecError, match="files: found 'data', allowed: a list of paths"):
        Job(map=str.split, files="data")


def test_side_files_are_available_inline(tmp_path: Path) -> None:
    """Testing a job must not require a cluster."""

    def read(line: str) -> list[tuple[str, str]]:
        return [(line, Path("a.txt").read_text() + Path(task().file("a.txt")).read_text() + str(Path("data").is_dir()))]

    assert run_inline(Job(map=read, files=["data/a.txt"]), ["x"]) == [("x", "aaTrue")]
    assert Path.cwd() == tmp_path
    with pytest.raises(SpecError, match=r"'a\.txt' was not shipped"):
        run_inline(Job(map=lambda line: [(task().file("a.txt"), 1)]), ["x"])
