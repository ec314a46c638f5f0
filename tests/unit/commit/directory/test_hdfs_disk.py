"""Non-POSIX renames: HDFS, and stores that misreport results. See also tests/contract/test_committers.py."""

import errno

import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.data.storage.hdfs import RenameResult, probe_renames, rename_and_check
from jobrunner.support.errors import CommitRefused
from tests.support.commits.commit_fixtures import make_plan, no_sleep, prepare
from tests.support.stores.trees import FakeTree, FalseSuccess, LostRenameResponses, MovesInside, Replaces

OUT = "/results/out"
TREES = [FakeTree, MovesInside, FalseSuccess, LostRenameResponses]


@pytest.fixture(params=TREES)
def tree(request: pytest.FixtureRequest) -> FakeTree:
    return request.param()


def make_commit(tree: FakeTree) -> DirectoryCommitter:
    plan = make_plan(1, f"hdfs://host{OUT}", commit="rename")
    disk = RenameDisk(tree, can_replace=not tree.moves_inside)
    return DirectoryCommitter(plan, disk=disk, path=OUT, sleep=no_sleep)


def beside(tree: FakeTree) -> list[str]:
    return [name for name in tree.names("/results") if name != "out"]


def test_foreign_directory_at_output_is_untouched(tree: FakeTree) -> None:
    """If it appears between the check and the rename, HDFS moves the output into it, where globs would match it."""
    commit = make_commit(tree)
    winners = prepare(commit)

    def gate(request: str, path: str) -> None:
        if request == "rename" and path.endswith(f" {OUT}") and f"{OUT}/mine" not in tree.entries:
            tree.entries[OUT] = None
            tree.entries[f"{OUT}/mine"] = b"x"

    tree.gate = gate
    with pytest.raises(CommitRefused):
        commit.publish(winners)
    assert commit.retract() == "withdrawn"
    commit.clean_up()
    assert tree.names(OUT) == ["mine"] and beside(tree) == []


def test_probe_detects_rename_semantics() -> None:
    """Renames that replace, merge or do nothing cannot publish, so such stores use a manifest commit."""
    outcomes = {FakeTree: RenameResult.OCCUPIED, MovesInside: RenameResult.INSIDE, Replaces: RenameResult.DONE}
    for kind, outcome in outcomes.items():
        tree = kind()
        tree.make("/results")
        assert probe_renames(tree, "/results") is outcome
        assert tree.names("/results") == []


def test_rename_result_is_verified_rather_than_trusted() -> None:
    """A false success would report a missing output, and a false failure would run the job twice."""
    for kind, outcomes in (
        (FalseSuccess, [RenameResult.DONE, RenameResult.NOTHING]),
        (LostRenameResponses, [RenameResult.DONE] * 2),
    ):
        tree = kind()
        for number, outcome in enumerate(outcomes):
            tree.make(f"/a{number}/x")
            assert rename_and_check(tree, f"/a{number}", f"/b{number}") is outcome
    assert rename_and_check(tree, "/nothing", "/c") is RenameResult.GONE
    inside = MovesInside()
    for path in ("/a/x", "/b/y"):
        inside.make(path)
    assert (
        rename_and_check(inside, "/a", "/b") is RenameResult.INSIDE
        and inside.names("/a") == ["x"]
        and inside.names("/b") == ["y"]
    )


def test_rename_without_effect_is_retryable_error() -> None:
    """The retry policy retries it and finally reports the failed operation."""
    tree = FakeTree()
    tree.make("/a/x")
    tree.do_rename = lambda source, target: None  # type: ignore[method-assign]
    with pytest.raises(OSError, match="no effect") as caught:
        RenameDisk(tree, can_replace=True).rename("/a", "/b")
    assert caught.value.errno == errno.EAGAIN
