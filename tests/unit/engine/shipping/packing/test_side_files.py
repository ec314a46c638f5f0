"""Selection, naming and validation of the files that ship with a job."""

import os
import zipfile
from pathlib import Path

import pytest

from jobrunner import Job, task
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.loading.side_files import temporary_side_files
from jobrunner.engine.shipping.packing.pickling import pack_job
from jobrunner.engine.shipping.packing.side_files import read_side_files
from jobrunner.support.errors import SpecError
from jobrunner.testing import run_inline


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/a.txt").write_text("a")
    Path("data/a#b.txt").write_text("ab")


def names(*files: str) -> list[str]:
    return [
        file.name
        for file in read_side_files(Job(map=str.split, files=files)._graph, BlobSpools(1 << 20), bytes_max=1000)
    ]


def test_file_keeps_its_name_unless_renamed() -> None:
    """The syntax matches Hadoop's -files. An existing file with # in its name is taken literally."""
    assert names("data/a.txt", "data/a.txt#b/c", "data/a#b.txt") == ["a.txt", "b/c", "a#b.txt"]
    assert names("data") == ["data/a#b.txt", "data/a.txt"]


@pytest.mark.parametrize(
    ("files", "line"),
    [
        (["none.txt"], "files= names 'none.txt'"),
        (["s3://bucket/a"], "takes local files"),
        (["data/a.txt", "./data/a.txt"], "files= has two files named 'a.txt'"),
        (["data/a.txt#../x"], "must be a relative path without '..'"),
        (["large"], r"files: .*large: .* at least 9437184 bytes, .*limits.job_data_bytes_max"),
    ],
)
def test_error_names_invalid_file(files: list[str], line: str) -> None:
    Path("large").write_bytes(bytes(9 << 20))
    with pytest.raises(SpecError, match=line):
        names(*files)


def test_large_files_and_archives_stay_out_of_bundle() -> None:
    """The masters replicate the bundle in their log."""
    noise = os.urandom(100_000)
    Path("noise").write_bytes(noise)
    with zipfile.ZipFile("packed.zip", "w") as archive:
        archive.write("noise")
    spools = BlobSpools(1 << 20)
    bundle = pack_job(
        Job(map=str.split, files=["data", "noise"], archives=["packed.zip"])._graph, spools, bytes_max=65_536
    )
    os.unlink("noise")
    with temporary_side_files(open_code(bundle).files):
        assert Path("noise").read_bytes() == Path("packed.zip/noise").read_bytes() == noise
        assert Path("data/a.txt").read_text() == "a" and len(bundle) < 10_000


def test_files_must_be_a_list() -> None:
    with pytest.raises(SpecError, match="files= must be a list of paths, not 'data'"):
        Job(map=str.split, files="data")


def test_side_files_are_available_inline(tmp_path: Path) -> None:
    """Testing a job must not require a cluster."""

    def read(line: str) -> list[tuple[str, str]]:
        return [(line, Path("a.txt").read_text() + Path(task().file("a.txt")).read_text() + str(Path("data").is_dir()))]

    assert run_inline(Job(map=read, files=["data/a.txt"]), ["x"]) == [("x", "aaTrue")]
    assert Path.cwd() == tmp_path
    with pytest.raises(SpecError, match=r"'a\.txt' was not shipped"):
        run_inline(Job(map=lambda line: [(task().file("a.txt"), 1)]), ["x"])


def test_program_in_a_zip_archive_stays_executable() -> None:
    Path("convert").touch(mode=0o755)
    with zipfile.ZipFile("tools.zip", "w") as archive:
        archive.write("convert")
        archive.write("data/a.txt")
    bundle = pack_job(Job(map=str.split, archives=["tools.zip"])._graph)
    with temporary_side_files(open_code(bundle).files):
        assert os.access("tools.zip/convert", os.X_OK)
        assert not os.access("tools.zip/data/a.txt", os.X_OK)
