"""The modes of new files and directories in an output."""

import os
import stat
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.data.storage.permissions import make_output_directories
from jobrunner.data.storage.temporary import new_temporary_url
from tests.support.commits.destinations import KINDS, rows_with, write


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def mode_below(parent: Path) -> int:
    make_output_directories(str(parent / "a/b"))
    assert mode_of(parent / "a") == mode_of(parent / "a/b")
    return mode_of(parent / "a") & 0o777


@pytest.mark.parametrize(
    ("parent", "umask", "expected"),
    [
        (0o775, 0o022, 0o775),
        (0o777, 0o077, 0o777),
        (0o775, 0o077, 0o770),
        (0o755, 0o077, 0o700),
        (0o700, 0o022, 0o755),
        (0o733, 0o077, 0o733),
        (0o766, 0o077, 0o700),
        (0o1777, 0o022, 0o755),
    ],
    ids=oct,
)
def test_directory_is_open_to_those_who_can_replace_it(parent: int, umask: int, expected: int, tmp_path: Path) -> None:
    tmp_path.chmod(parent)
    os.umask(umask)
    assert mode_below(tmp_path) == expected
    assert mode_of(tmp_path) == parent


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory any group")
@pytest.mark.parametrize(("parent", "expected"), [(0o775, 0o755), (0o2775, 0o775), (0o777, 0o777)], ids=oct)
def test_another_group_gains_nothing(parent: int, expected: int, tmp_path: Path) -> None:
    os.chown(tmp_path, -1, 12345)
    tmp_path.chmod(parent)
    assert mode_below(tmp_path) == expected


def test_mask_of_an_acl_is_not_taken_for_the_group(tmp_path: Path) -> None:
    # The owner, a named user, the group, the mask and others. Each has a tag, permissions and an id.
    entries = [(1, 7, -1), (2, 7, os.geteuid()), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_access", acl)
    except AttributeError, OSError:
        pytest.skip("this file system has no POSIX ACLs")
    assert (mode_of(tmp_path), mode_below(tmp_path)) == (0o775, 0o755)


def test_temporary_result_follows_only_the_umask(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    assert mode_below(Path(new_temporary_url(str(tmp_path), "cluster", 1))) == 0o755


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("umask", "directory_mode"), [(0o027, 0o770), (0o002, 0o775)], ids=oct)
def test_everything_in_an_output_follows_the_rule(kind: str, umask: int, directory_mode: int, tmp_path: Path) -> None:
    if kind == "iceberg":
        pytest.importorskip("pyiceberg")
    tmp_path.chmod(0o770)
    os.umask(umask)
    write(kind, rows_with(1), tmp_path, inline=True)

    for path in tmp_path.rglob("*"):
        assert mode_of(path) == (directory_mode if path.is_dir() else 0o666 & ~umask), path
