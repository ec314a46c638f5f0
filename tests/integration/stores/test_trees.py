"""File systems that publish by directory rename: HDFS through fsspec, and the fakes used by unit tests."""

from collections.abc import Iterator

import pytest

from jobrunner.commit.committer import DirectoryCommitter, OutputRequest
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.reader import open_output, verify_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.commit.registry import choose_committer, committer_for
from jobrunner.errors import CommitRefused, Refused, SpecError, StageGone
from jobrunner.ids import job_id_from_number
from jobrunner.spec.plan_values import IfExists, OutputTarget
from jobrunner.storage.hdfs import RenameResult, Tree, open_tree, probe_renames, rename_and_check
from jobrunner.storage.listing import list_inputs
from tests.support.commit_fixtures import make_plan, no_sleep, open_location, prepare, run_attempt, run_job
from tests.support.stores.hdfs_server import arrow_tree, webhdfs
from tests.support.stores.trees import FakeTree, MovesInside

KINDS = ["fake", "fake inside", "webhdfs", "httpfs", "arrow"]
REFUSES = {"fake", "webhdfs"}


def validate(url: str, if_exists: IfExists, preferred: str = "auto") -> OutputTarget:
    return choose_committer(url, preferred).validate(OutputRequest(url, if_exists))


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def tree(kind: str) -> Iterator[Tree]:
    if kind.startswith("fake"):
        yield FakeTree() if kind == "fake" else MovesInside()
    elif kind == "arrow":
        yield arrow_tree()
    else:
        with webhdfs(knows_options=kind == "webhdfs") as (url, _):
            yield open_tree(url)[0]


def test_tree_supports_operations_needed_for_commit(tree: Tree) -> None:
    """Missing paths are reported consistently, and no library-specific exceptions leak."""
    assert tree.info("/a") is None
    tree.make("/a/b")
    tree.make("/a/b")
    for path, data in (("/a/f", b"x" * 100_000), ("/a/empty", b"")):
        with tree.write(path) as file:
            file.write(data)
        entry = tree.info(path)
        assert entry is not None and (entry.bytes, entry.is_directory) == (len(data), False)
        assert tree.read(path) == data
    assert tree.list("/a") == ["b", "empty", "f"] and tree.list("/a/b") == []
    with pytest.raises(FileNotFoundError):
        tree.list("/nowhere")
    with pytest.raises(NotADirectoryError):
        tree.list("/a/f")
    with pytest.raises(FileNotFoundError):
        tree.read("/a/nothing")
    tree.delete("/a")
    tree.delete("/a")
    assert tree.info("/a") is None


def test_rename_results_are_determined_by_their_effect(tree: Tree, kind: str) -> None:
    """The probe detects the rename semantics and cleans up, and misplaced renames are undone."""
    occupied = RenameResult.OCCUPIED if kind in REFUSES else RenameResult.INSIDE
    tree.make("/r")
    assert probe_renames(tree, "/r") is occupied and tree.list("/r") == []
    tree.make("/r/a/x")
    tree.make("/r/b/y")
    assert (
        rename_and_check(tree, "/r/a", "/r/b") is occupied and tree.list("/r/b") == ["y"] and tree.list("/r/a") == ["x"]
    )
    assert rename_and_check(tree, "/r/a", "/r/c") is RenameResult.DONE and tree.list("/r") == ["b", "c"]
    assert rename_and_check(tree, "/r/a", "/r/d") is RenameResult.GONE
    tree.make("/r/e")
    if kind in REFUSES:
        assert tree.delete_empty("/r/e")
        with pytest.raises(OSError, match=r"PathIsNotEmpty|/r/b"):
            tree.delete_empty("/r/b")


def test_full_commit_protocol_works(tree: Tree, kind: str) -> None:
    """Publication is atomic, attempts run once, and stale steps have no effect."""
    commit = commit_on(tree, kind, 1)
    winners = prepare(commit, 3)
    with pytest.raises(Refused):
        run_attempt(commit, 0)
    commit.publish(winners)
    commit.publish(winners)
    commit.clean_up()
    assert tree.list("/r") == ["out"] and len(tree.list("/r/out")) == 4
    with pytest.raises(StageGone):
        run_attempt(commit, 0, attempt=1, token=300)
    foreign = commit_on(tree, kind, 2)
    again = prepare(foreign)
    with pytest.raises(CommitRefused, match="exists"):
        foreign.publish(again)
    assert foreign.retract() == "withdrawn"
    foreign.clean_up()
    assert tree.list("/r") == ["out"] and len(tree.list("/r/out")) == 4


def commit_on(tree: Tree, kind: str, number: int) -> DirectoryCommitter:
    plan = make_plan(number, "hdfs://host/r/out", commit="rename")
    return DirectoryCommitter(plan, disk=RenameDisk(tree, refuses=kind in REFUSES), path="/r/out", sleep=no_sleep)


def test_webhdfs_output_is_checked_committed_read_verified_and_recovered() -> None:
    """Uses only URLs, as the CLI does."""
    with webhdfs() as (host, tree):
        target = validate(f"{host}/new/out/", "error")
        url = target.url
        assert target == OutputTarget(f"{host}/new/out", "rename")
        assert list(tree.entries) == [""]
        plan = make_plan(1, url, commit="rename")
        commit = committer_for(plan)
        assert isinstance(commit, DirectoryCommitter)
        run_job(commit, 2)
        assert len(list(open_output(url))) == 2 and verify_output(url).ok
        assert len(list_inputs([url]).files) == 2
        with pytest.raises(SpecError, match=r"exists .the output of"):
            validate(url, "error")
        second = committer_for(make_plan(2, url, "replace", "rename"))
        winners = prepare(second, 3)  # type: ignore[arg-type]
        assert [(one.job, one.is_decided) for one in open_location(url).leftovers()] == [(job_id_from_number(2), False)]
        tree.gate = lambda request, path: stop_at(request, path, f"{url.partition('//')[2].partition('/')[2]}")
        with pytest.raises(CommitRefused):
            second.publish(winners)
        tree.gate = lambda request, path: None
        (found,) = open_location(url).recover()
        assert (found.job, found.outcome) == (job_id_from_number(2), RecoveryOutcome.PUBLISHED)
        assert open_output(url).job == job_id_from_number(2) and tree.names("/new") == ["out"]
        assert open_location(url).leftovers() == []


def stop_at(request: str, path: str, output: str) -> None:
    """Fail every rename from or to the output path."""
    if request == "rename" and f"/{output}" in path.split():
        raise OSError("the server is busy")


def test_invalid_output_gives_one_line_error() -> None:
    """Where renames move into existing directories, not even an empty directory can be replaced."""
    with webhdfs(knows_options=False) as (host, tree):
        tree.make("/r/empty")
        with tree.write("/r/full/mine.csv") as file:
            file.write(b"x")
        target = validate(f"{host}/r/out", "error")
        assert target.commit == "rename" and not target.can_swap and len(target.not_promised) == 1
        for name, if_exists, words in (
            ("out", "replace", "moves into an existing directory"),
            ("empty", "error", "it must not exist"),
            ("full", "error", "is not empty"),
            ("full/mine.csv/out", "error", "cannot write"),
        ):
            with pytest.raises(SpecError, match=words) as caught:
                validate(f"{host}/r/{name}", if_exists)  # type: ignore[arg-type]
            assert "\n" not in str(caught.value)
        assert tree.names("/r") == ["empty", "full"]
        assert validate(f"{host}/r/out", "error", "manifest").commit == "manifest"
    with pytest.raises(SpecError, match=r"cannot write to webhdfs://127\.0\.0\.1:1/r/out"):
        validate("webhdfs://127.0.0.1:1/r/out", "error")
