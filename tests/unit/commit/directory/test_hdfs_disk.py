"""Commits with non-POSIX renames (HDFS, and stores that misreport results), with faults injected at each request."""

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
from tests.support.commit_fixtures import make_plan, no_sleep, prepare, run_attempt, run_job, run_job_with_failpoint
from tests.support.stores.trees import FakeTree, FalseSuccess, LostRenameResponses, MovesInside, Replaces

OUT = "/results/out"
TREES = [FakeTree, MovesInside, FalseSuccess, LostRenameResponses]
REPLACING = [FakeTree, FalseSuccess, LostRenameResponses]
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
    """Return the job and parts that a reader sees at the output, checking each part, or None if there is no output."""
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


def test_output_appears_atomically_without_leftovers(tree: FakeTree) -> None:
    """Readers see all or nothing, regardless of what the renames report."""
    commit = make_commit(tree)
    winners = prepare(commit, 3)
    assert seen(tree) is None
    for step in (lambda: commit.publish(winners), lambda: commit.publish(winners), commit.clean_up, commit.clean_up):
        step()
        assert seen(tree) == job(1, 3)
    assert beside(tree) == []
    assert commit.retract() == "published" and seen(tree) == job(1, 3)


@pytest.mark.parametrize("kind", REPLACING)
def test_output_is_replaced_if_store_rejects_rename_onto_directory(kind: type[FakeTree]) -> None:
    """Readers see the old output, briefly nothing, then the new output with no old files."""
    tree = kind()
    run_job(make_commit(tree, 1), 3)
    run_job(make_commit(tree, 2, "replace"), 2)
    assert seen(tree) == job(2) and beside(tree) == []


@pytest.mark.parametrize("point", POINTS)
def test_step_failing_at_any_point_is_finished_by_retry(tree: FakeTree, point: str) -> None:
    """Each step must be safe to repeat after an interruption at any point."""
    commit = make_commit(tree)
    arm(f"{point}=error")
    run_job_with_failpoint(commit)
    assert seen(tree) == job(1) and beside(tree) == []


class Stopped(BaseException):
    """Simulates SIGKILL of the process that sends the next request."""


def stop_before(tree: FakeTree, index: int, meanwhile: object = None) -> list[str]:
    """At request `index`, crash, or else run `meanwhile` and continue. Return a live list of the requests."""
    passed: list[str] = []

    def gate(request: str, path: str) -> None:
        if isinstance(tree, FalseSuccess | LostRenameResponses) and request in ("info", "list", "read"):
            return  # Only mutating requests are fault points; the reads between them are covered implicitly.
        passed.append(f"{request} {path}")
        if len(passed) == index + 1:
            tree.gate = lambda request, path: None
            if meanwhile is None:
                raise Stopped
            meanwhile()  # type: ignore[operator]

    tree.gate = gate
    return passed


def each_request(kind: type[FakeTree], if_exists: IfExists) -> Iterator[tuple[FakeTree, Winners, int]]:
    """Yield a fresh tree for each request of a publication, with an old output if one is to be replaced."""
    index, count = 0, 1
    while index < count:
        tree = kind()
        if if_exists == "replace":
            run_job(make_commit(tree, 1), 3)
        winners = prepare(make_commit(tree, 2, if_exists))
        if index == 0:  # Count the requests on a copy.
            kept = dict(tree.entries)
            passed = stop_before(tree, 10_000)
            make_commit(tree, 2, if_exists).publish(winners)
            count = len(passed)
            tree.entries = kept
        yield tree, winners, index
        index += 1
    assert count > 5


@pytest.mark.parametrize(("kind", "if_exists"), [*((k, "error") for k in TREES), *((k, "replace") for k in REPLACING)])
def test_publisher_killed_at_any_request_is_finished_by_another(kind: type[FakeTree], if_exists: IfExists) -> None:
    """Readers see the old output, nothing, or the new output, but never a mixture."""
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
def test_stale_publisher_changes_nothing(kind: type[FakeTree], if_exists: IfExists, until: str) -> None:
    """It could otherwise remove the next job's output or publish a failed job."""
    if until == "replaced" and kind is MovesInside:
        pytest.skip("this store does not support replacement")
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


def test_stale_setup_neither_hides_staging_nor_revives_job(tree: FakeTree) -> None:
    """Where renames move into existing directories, its instance ends up nested in the current one."""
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


def test_attempt_runs_once_and_never_after_job(tree: FakeTree) -> None:
    """mkdir succeeds on existing directories there, so a rename decides the race."""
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
        RenameDisk(tree, refuses=True).rename("/a", "/b")
    assert caught.value.errno == errno.EAGAIN
