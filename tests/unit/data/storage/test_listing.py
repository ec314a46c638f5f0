"""Listing input files and reporting invalid inputs."""

import os
import re
from pathlib import Path

import pytest

from jobrunner.commit.directory.checks import check_output
from jobrunner.data.storage.filesystem import open_input, stat_input
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.urls import canonical_url, plain_url
from jobrunner.support.errors import SpecError


def make(root: Path, *names: str) -> None:
    for name in names:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)


def names(root: Path, *inputs: str) -> list[str]:
    return [os.path.relpath(file.url, root.resolve()) for file in list_inputs(inputs).files]


def test_directory_is_listed_recursively_in_path_order(tmp_path: Path) -> None:
    make(tmp_path, "b.txt", "a/z.txt", "a/b/c.txt", "a.txt", "_SUCCESS", ".hidden", "_logs/x", "a/.y/z")
    assert names(tmp_path, str(tmp_path)) == ["a.txt", "a/b/c.txt", "a/z.txt", "b.txt"]


def test_explicitly_named_hidden_file_is_listed(tmp_path: Path) -> None:
    make(tmp_path, "_x", ".d/y")
    assert names(tmp_path, str(tmp_path / "_x"), str(tmp_path / ".d")) == ["_x", ".d/y"]


def test_glob_lists_its_matches(tmp_path: Path) -> None:
    make(tmp_path, "a1.txt", "a0.txt", "_a.txt", "b.csv", "d/e.txt", "d/_f.txt", "_g/h.txt")
    assert names(tmp_path, f"{tmp_path}/*.txt") == ["a0.txt", "a1.txt"]
    assert names(tmp_path, f"{tmp_path}/**/*.txt") == ["a0.txt", "a1.txt", "d/e.txt"]
    assert names(tmp_path, f"{tmp_path}/_*.txt") == ["_a.txt"]
    assert names(tmp_path, f"{tmp_path}/[d]") == ["d/e.txt"]


def test_directory_with_only_hidden_files_is_reported(tmp_path: Path) -> None:
    """It would silently produce empty output. Another job's empty output is still a valid input."""
    make(tmp_path, "in/.a", "in/_logs/b", "made/_SUCCESS")
    (tmp_path / "empty").mkdir()
    with pytest.raises(SpecError, match=r"in: .*\.a\b"):
        list_inputs([f"{tmp_path}/in"])
    assert names(tmp_path, f"{tmp_path}/made", f"{tmp_path}/empty") == []


def test_existing_path_with_glob_characters_is_literal(tmp_path: Path) -> None:
    make(tmp_path, "a[1].txt")
    assert names(tmp_path, str(tmp_path / "a[1].txt")) == ["a[1].txt"]


def test_duplicate_file_is_listed_once_in_input_order(tmp_path: Path) -> None:
    """Otherwise its records would be counted twice."""
    make(tmp_path, "d/a", "d/b")
    (tmp_path / "link").symlink_to(tmp_path / "d")
    (tmp_path / "d" / "c").symlink_to(tmp_path / "d" / "a")
    os.symlink(tmp_path / "d", tmp_path / "d" / "loop")
    inputs = [str(tmp_path / "d/b"), f"file://{tmp_path}/d", str(tmp_path / "link"), f"{tmp_path}/d/../d/b"]
    assert names(tmp_path, *inputs) == ["d/b", "d/a"]


def test_all_missing_inputs_are_reported_at_once(tmp_path: Path) -> None:
    """Otherwise the user would have to fix one path at a time."""
    make(tmp_path, "fine")
    os.mkfifo(tmp_path / "pipe")
    os.symlink(tmp_path / "nowhere", tmp_path / "dangling")
    bad = ["gone", "none*", "pipe", "dangling"]
    with pytest.raises(SpecError) as caught:
        list_inputs([str(tmp_path / name) for name in ["fine", *bad]])
    assert len(caught.value.fields["problems"]) == 4
    assert all(name in str(caught.value) for name in bad)
    with pytest.raises(SpecError, match="dangling"):
        list_inputs([str(tmp_path)])


def test_non_utf8_name_is_reported_like_missing_input(tmp_path: Path) -> None:
    """Otherwise one such file deep in a directory would cause a traceback that does not name it."""
    make(tmp_path, "d/fine")
    (tmp_path / "d" / os.fsdecode(b"caf\xe9")).write_text("")
    with pytest.raises(SpecError, match=r"caf.udce9': the name is not UTF-8"):
        list_inputs([str(tmp_path)])


@pytest.mark.skipif(os.geteuid() == 0, reason="root bypasses file permissions")
def test_unreadable_input_is_reported(tmp_path: Path) -> None:
    make(tmp_path, "d/secret", "closed/x")
    (tmp_path / "d/secret").chmod(0)
    (tmp_path / "closed").chmod(0)
    try:
        with pytest.raises(SpecError) as caught:
            list_inputs([str(tmp_path)])
    finally:
        (tmp_path / "closed").chmod(0o700)
    assert len(caught.value.fields["problems"]) == 2


def test_sizes_and_versions_are_listed(tmp_path: Path) -> None:
    make(tmp_path, "a")
    (file,) = list_inputs([str(tmp_path / "a")]).files
    assert (file.bytes, file.mtime_ns) == (1, (tmp_path / "a").stat().st_mtime_ns)
    assert stat_input(file.url).mtime_ns == file.mtime_ns


def test_remote_stores_are_listed_through_fsspec() -> None:
    import fsspec

    store = fsspec.filesystem("memory")
    store.pipe({"/listing/d/a.txt": b"1", "/listing/d/_b": b"2", "/listing/c.txt": b"33"})
    try:
        found = list_inputs(["memory://listing/d", "memory://listing/*.txt"]).files
        assert [(file.url, file.bytes) for file in found] == [
            ("memory:///listing/d/a.txt", 1),
            ("memory:///listing/c.txt", 2),
        ]
        with open_input(found[1].url) as file:
            assert file.read() == b"33"
        with pytest.raises(SpecError, match=r"gone.*nosuch"):
            list_inputs(["memory://listing/gone", "nosuch://x"])
    finally:
        store.rm("/listing", recursive=True)


def test_equivalent_urls_have_one_canonical_form(tmp_path: Path) -> None:
    """Otherwise two running jobs could write to the same output under different names."""
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    want = str((tmp_path / "real" / "out").resolve())
    for text in ("link/out", "real/out/", "link/../real/./out"):
        assert canonical_url(f"{tmp_path}/{text}") == want
        assert canonical_url(f"file://{tmp_path}/{text}") == want
    assert canonical_url("S3://bucket/x/") == "s3://bucket/x"


def test_tilde_is_expanded_everywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`open_output("~/out")` must find what a job wrote to `~/out`."""
    monkeypatch.setenv("HOME", str(tmp_path))
    make(tmp_path, "in/a")
    assert names(tmp_path, "~/in") == names(tmp_path, "~/in/*") == ["in/a"]
    assert canonical_url("~/out") == check_output("~/out", "error")


@pytest.mark.parametrize(
    ("url", "path"),
    [("file:/a/b", "/a/b"), ("file:///a/b", "/a/b"), ("file://localhost/a", "/a"), ("hdfs:/a", "hdfs:///a"),
     ("hdfs://nn/a", "hdfs://nn/a"), ("s3://b/a%20b", "s3://b/a%20b"), ("/a%20b", "/a%20b"), ("a:b", "a:b")],
)  # fmt: skip
def test_urls_follow_hadoop_conventions(url: str, path: str) -> None:
    """Hadoop prints local paths as file:/a/b, which must not create a directory named `file:`."""
    assert plain_url(url) == path


@pytest.mark.parametrize(
    ("url", "allowed"),
    [("s3:/b/a", "s3://b/a"), ("s3a:b", "s3a://b"), ("file://host/a", "file:///path on this machine"),
     ("file:a", "a path"), ("file:/a%20b", "/a b or /a%20b"), ("memory:/a", "memory://a")],
)  # fmt: skip
def test_ambiguous_urls_are_rejected(url: str, allowed: str, tmp_path: Path) -> None:
    """This also applies when a command reads an output."""
    with pytest.raises(SpecError, match=f"{re.escape(url)} is ambiguous.*{re.escape(allowed)}"):
        plain_url(url)
    with pytest.raises(SpecError, match="is ambiguous"):
        list_inputs([url])
    with pytest.raises(SpecError, match="is ambiguous"):
        canonical_url(url)


@pytest.mark.parametrize("url", ["sftp:/ann:hunter2@host/x", "https:/host/x?token=hunter2"])
def test_url_with_a_missing_slash_is_refused_without_its_secret(url: str) -> None:
    with pytest.raises(SpecError, match="ambiguous") as caught:
        plain_url(url)
    assert "hunter2" not in str(caught.value)
