"""Globs match what those of Python and fsspec match, and hide no error."""

import glob
import os

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from jobrunner.data.storage.globs import expand_local
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.remote_tree import RemoteTree
from jobrunner.support.errors import SpecError

FILES = ["a.txt", "a/b.txt", "a/c/d.txt", "a/c/e.csv", "ab/c/.f", "x[1]/b.txt", "_hidden/b.txt"]
PATTERNS = ["*", "*/*", "**", "**/*.txt", "a*/c", "*/c/**", "**/c/*", "[a-x]?/*/*", "*/b.txt", "none/*", "a.txt/*"]


@pytest.fixture
def tree(tmp_path, monkeypatch):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("line")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_local_matches_are_those_of_python(tree):
    (tree / "link").symlink_to("a")
    (tree / "broken").symlink_to("nothing")
    for relative in [*PATTERNS, "*/", "**/", "a/../*", "./a/*"]:
        for pattern in (relative, f"{tree}/{relative}"):
            assert expand_local(pattern) == sorted(glob.glob(pattern, recursive=True, include_hidden=True)), pattern


def test_remote_matches_are_those_of_fsspec(monkeypatch):
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    filesystem = MemoryFileSystem()
    filesystem.pipe({f"/in/{name}": b"line" for name in FILES})
    for pattern in PATTERNS:
        expected = set(filesystem.glob(f"/in/{pattern}")) - {"/in"}
        assert {info["name"] for info in RemoteTree("memory://in").expand(f"/in/{pattern}")} == expected, pattern


def test_forbidden_directory_is_an_error_only_if_it_may_have_matches(tree, monkeypatch):
    scandir = os.scandir

    def guarded(path):
        if path in ("ab", "_hidden"):
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", guarded)
    assert len(list_inputs(["*[!b]/*.txt"]).files) == 2
    with pytest.raises(SpecError, match="ab: Permission denied"):
        list_inputs(["*/*.txt"])


@pytest.mark.parametrize("pattern", [".day*/*", ".day*/**", "**//.day1/*"])
def test_dot_in_one_part_lets_no_other_wildcard_match_dot_files(tree, pattern):
    (tree / ".day1").mkdir()
    (tree / ".day1/part").write_text("line")
    (tree / ".day1/.part.crc").write_text("checksum")
    assert [os.path.basename(file.url) for file in list_inputs([pattern]).files] == ["part"]
