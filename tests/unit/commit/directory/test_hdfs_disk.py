"""Committing by renames that are not those of POSIX: HDFS's, and some that lie; struck and doubled at each request."""

import contextlib
import errno
from collections.abc import Iterator

import pytest

from jobrunner.commit.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.manifest import decode_manifest
from jobrunner.errors import CommitRefused, JobrunnerError, Refused, StageGone
from jobrunner.failpoints import NAMES, arm
from jobrunner.ids import job_id_from_number
from jobrunner.protocol.worker import Winners
from jobrunner.spec.plan_values import IfExists
from jobrunner.storage.hdfs import RenameResult, probe_renames, rename_and_check
from tests.support.commit_fixtures import make_plan, no_sleep, prepare, run_attempt, run_job, run_job_struck
from tests.support.stores.trees import FailsAfterwards, FakeTree, MovesInside, Replaces, SaysYes

OUT = "/results/out"
TREES = [FakeTree, MovesInside, SaysYes, FailsAfterwards]
REPLACING = [FakeTree, SaysYes, FailsAfterwards]
POINTS = [name for name in NAMES if name.startswith("commit.") and "retract" not in name and name != "commit.sealed"]


@pytest.fixture(params=TREES)
def tree(request: pytest.FixtureRequest) -> Iterator[FakeTree]:
    made: FakeTree = request.param()
    yield made
    arm("")


def make_commit(tree: FakeTree, number: int = 1, if_exists: IfExists = "error") -> DirectoryCommitter:
    plan = make_plan(number, f"hdfs://host{OUT}", if_exists, "rename")
    disk = RenameDisk(tree, refuses=not tree.moves_inside)
    return DirectoryCommitter(plan, disk=disk, path=OUT, sleep=no_sleep)


def seen(tree: FakeTree) -> tuple[str, list[str]] | None:
    """What any reader finds at the output: whose it is, and every part whole; None if there is nothing."""
    if OUT not in tree.entries:
        return None
    names = tree.names(OUT)
    manifest = decode_manifest(tree.entries[f"{OUT}/_SUCCESS"] or b"", where=OUT)
    assert sorted({"_SUCCESS", *(part.name.partition("/")[0] for part in manifest.files)}) == names
    for part in manifest.files:
        data = tree.entries[f"{OUT}/{part.name}"] or b""
        assert len(data) == part.bytes and data.startswith(manifest.job.encode() if part in manifest.parts else b"{}")
    return manifest.job, [name for name in names if name[0] != "_"]


def beside(tree: FakeTree) -> list[str]:
    return [name for name in tree.names("/results") if name != "out"]


def job(number: int, parts: int = 2) -> tuple[str, list[str]]:
    return job_id_from_number(number), [f"part-{n:05d}.txt" for n in range(parts)]


def test_an_output_appears_whole_and_alone(tree: FakeTree) -> None:
    """Any reader sees nothing or all, whatever the renames were said to have done."""
    commit = make_commit(tree)
    winners = prepare(commit, 3)
    assert seen(tree) is None
    for step in (lambda: commit.publish(winners), lambda: commit.publish(winners), commit.clean_up, commit.clean_up):
        step()
        assert seen(tree) == job(1, 3)
    assert beside(tree) == []
    assert commit.retract() == "published" and seen(tree) == job(1, 3)


@pytest.mark.parametrize("kind", REPLACING)
def test_an_output_replaces_another_where_renames_are_refused(kind: type[FakeTree]) -> None:
    """Old, for an instant nothing, new; nothing of the old is left."""
    tree = kind()
    run_job(make_commit(tree, 1), 3)
    run_job(make_commit(tree, 2, "replace"), 2)
    assert seen(tree) == job(2) and beside(tree) == []


@pytest.mark.parametrize("point", POINTS)
def test_a_step_that_fails_at_any_point_is_finished_by_another(tree: FakeTree, point: str) -> None:
    """Each step must be safe to repeat from wherever it was cut off."""
    commit = make_commit(tree)
    arm(f"{point}=error")
    run_job_struck(commit)
    assert seen(tree) == job(1) and beside(tree) == []


class Stopped(BaseException):
    """kill -9 of the process that sends the next request."""


def stop_before(tree: FakeTree, index: int, meanwhile: object = None) -> list[str]:
    """At the request of this number: end, or do `meanwhile` and go on. Returns the requests as they come."""
    passed: list[str] = []

    def gate(request: str, path: str) -> None:
        if isinstance(tree, SaysYes | FailsAfterwards) and request in ("info", "list", "read"):
            return  # What matters of those is how they change things; the looks between are struck with the others.
        passed.append(f"{request} {path}")
        if len(passed) == index + 1:
            tree.gate = lambda request, path: None
            if meanwhile is None:
                raise Stopped
            meanwhile()  # type: ignore[operator]

    tree.gate = gate
    return passed


def each_request(kind: type[FakeTree], if_exists: IfExists) -> Iterator[tuple[FakeTree, Winners, int]]:
    """A tree for each request of a publication, up to where there is none left; with an old output, if any is."""
    index, count = 0, 1
    while index < count:
        tree = kind()
        if if_exists == "replace":
            run_job(make_commit(tree, 1), 3)
        winners = prepare(make_commit(tree, 2, if_exists))
        if index == 0:  # Count them, on a copy.
            kept = dict(tree.entries)
            passed = stop_before(tree, 10_000)
            make_commit(tree, 2, if_exists).publish(winners)
            count = len(passed)
            tree.entries = kept
        yield tree, winners, index
        index += 1
    assert count > 5


@pytest.mark.parametrize(("kind", "if_exists"), [*((k, "error") for k in TREES), *((k, "replace") for k in REPLACING)])
def test_a_publisher_killed_at_any_request_is_followed_by_another(kind: type[FakeTree], if_exists: IfExists) -> None:
    """Readers see the old output, nothing, or the new: never a mixture."""
    for tree, winners, index in each_request(kind, if_exists):
        stop_before(tree, index)
        with contextlib.suppress(Stopped):
            make_commit(tree, 2, if_exists).publish(winners)
        tree.gate = lambda request, path: None
        assert seen(tree) in (None, job(1, 3), job(2))
        make_commit(tree, 2, if_exists).publish(winners)
        make_commit(tree, 2, if_exists).clean_up()
        assert seen(tree) == job(2) and beside(tree) == []


@pytest.mark.parametrize("until", ["published", "cleaned up", "replaced", "retracted"])
@pytest.mark.parametrize(("kind", "if_exists"), [*((k, "error") for k in TREES), *((k, "replace") for k in REPLACING)])
def test_a_publisher_that_wakes_late_changes_nothing(kind: type[FakeTree], if_exists: IfExists, until: str) -> None:
    """It would take away the next job's output, or a failed job's would appear."""
    if until == "replaced" and kind is MovesInside:
        pytest.skip("nothing is replaced there")
    for tree, winners, index in each_request(kind, if_exists):
        after: list[object] = []

        def meanwhile(tree: FakeTree = tree, winners: Winners = winners, after: list[object] = after) -> None:
            commit = make_commit(tree, 2, if_exists)
            if until == "retracted":
                commit.retract()
            else:
                commit.publish(winners)
            if until != "published":
                commit.clean_up()
            if until == "replaced":
                run_job(make_commit(tree, 3, "replace"), 1)
            after.append(seen(tree))

        stop_before(tree, index, meanwhile)
        error: BaseException | None = None
        try:
            make_commit(tree, 2, if_exists).publish(winners)
        except (JobrunnerError, OSError) as raised:
            error = raised
        tree.gate = lambda request, path: None
        if after:
            assert seen(tree) == after[0], (index, error)
        assert error is None or isinstance(error, CommitRefused | StageGone), error
        make_commit(tree, 2, if_exists).clean_up()
        assert beside(tree) == [], index


def test_a_set_up_that_wakes_late_neither_hides_the_stage_nor_brings_the_job_back(tree: FakeTree) -> None:
    """Where renames move inside, its instance of the stage lands within the one that counts."""
    index, is_done = 0, False
    while not is_done:
        tree.entries = {"": None}
        commit = make_commit(tree)
        winners: list[Winners] = []
        is_done = True

        def meanwhile(commit: DirectoryCommitter = commit, winners: list[Winners] = winners) -> None:
            nonlocal is_done
            is_done = False
            winners.append(prepare(commit))

        stop_before(tree, index, meanwhile)
        with contextlib.suppress(StageGone):
            make_commit(tree).set_up()
        tree.gate = lambda request, path: None
        (winners[:] or [winners.append(prepare(commit))])  # type: ignore[func-returns-value]
        commit.publish(winners[0])
        commit.clean_up()
        assert seen(tree) == job(1) and beside(tree) == [], index
        index += 1
    assert index > 10


def test_an_attempt_runs_once_and_not_after_the_job(tree: FakeTree) -> None:
    """Making a directory that exists is no error there: who was first is decided by a rename."""
    commit = make_commit(tree)
    commit.set_up()
    winner = run_attempt(commit, 0, attempt=1, token=100)
    with pytest.raises(Refused, match="has run before"):
        run_attempt(commit, 0, attempt=1, token=100)
    commit.publish(Winners([winner], {}))
    commit.clean_up()
    with pytest.raises(StageGone):
        run_attempt(commit, 1, token=101)
    assert beside(tree) == []


def test_what_somebody_else_made_at_the_outputs_name_stays_as_it_is(tree: FakeTree) -> None:
    """Between the look and the rename: HDFS would move our output into it, where globs would find it."""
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


def test_the_probe_finds_out_what_renames_do() -> None:
    """Replacing, merging and doing nothing are no way to publish; a manifest is used there."""
    outcomes = {FakeTree: RenameResult.OCCUPIED, MovesInside: RenameResult.INSIDE, Replaces: RenameResult.DONE}
    for kind, outcome in outcomes.items():
        tree = kind()
        tree.make("/results")
        assert probe_renames(tree, "/results") is outcome
        assert tree.names("/results") == []


def test_a_rename_is_what_it_did_and_not_what_it_said() -> None:
    """Success that was none would be an output that is not there; a failure that was none, a job run twice."""
    for kind, outcomes in (
        (SaysYes, [RenameResult.DONE, RenameResult.NOTHING]),
        (FailsAfterwards, [RenameResult.DONE] * 2),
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


def test_a_rename_that_nobody_does_is_an_error_that_time_may_mend() -> None:
    """Patience tries again, and says what was not done in the end."""
    tree = FakeTree()
    tree.make("/a/x")
    tree.do_rename = lambda source, target: None  # type: ignore[method-assign]
    with pytest.raises(OSError, match="no effect") as caught:
        RenameDisk(tree, refuses=True).rename("/a", "/b")
    assert caught.value.errno == errno.EAGAIN
