"""Locks outside the cluster: their names, what a job may do without its lock, and what a keeper says of a guard."""

from collections.abc import Mapping

import pytest

from jobrunner.errors import SpecError
from jobrunner.external_locks.address import ExternalLockAddress, check_external_lock, parse_external_lock
from jobrunner.external_locks.holder import ExternalLockReport, LockHolder
from jobrunner.external_locks.session import ExternalLockError, ExternalSessionEnded
from jobrunner.external_locks.table import ExternalLock, ExternalLockResponse, ExternalLockState
from jobrunner.ids import JobId, job_id_from_number
from jobrunner.master.state.commands import EndAttempts, Kill, RaiseLevel, RecordExternalLock
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.wait_reasons import wait_reason
from jobrunner.protocol.client import JobError
from jobrunner.protocol.worker import CommitTaskDone
from tests.support.fake_cluster import JOB, FakeCluster, cluster, run_slowly  # noqa: F401

GUARD = "etcd://host:2379/jobs"
OTHER = job_id_from_number(8)


# --- the URL ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "hosts", "name"),
    [
        ("zookeeper://zk1,zk2:2182/jobs", (("zk1", 2181), ("zk2", 2182)), "/jobs/s3:::b:daily"),
        ("etcd://[::1]/a/b/?ca=/ca.pem", (("::1", 2379),), "/a/b/s3:::b:daily"),
        ("etcd://host", (("host", 2379),), "/s3:::b:daily"),
        ("consul://127.0.0.1:8501/jobs", (("127.0.0.1", 8501),), "jobs/s3:::b:daily"),
    ],
)
def test_a_lock_has_the_name_that_people_write_in_their_scripts(
    url: str, hosts: tuple[tuple[str, int], ...], name: str
) -> None:
    """With another name, nobody would keep anybody away."""
    address = parse_external_lock(url)
    assert (address.hosts, address.lock_name("s3://b/daily")) == (hosts, name)


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("redis://host/jobs", "'redis://host/jobs', allowed: zookeeper://HOST"),
        ("etcd:host", "'etcd:host'"),
        ("etcd://host:99999/jobs", "'host:99999'"),
        ("etcd://host/a//b", "'/a//b'"),
        ("etcd://host/jobs?ttl=5", "'ttl', allowed: auth, ca, cert, key"),
        ("etcd://host/jobs?auth=secret", "absolute path"),
        ("etcd://host/jobs?cert=/a", "all three"),
        ("etcd://host/jobs?recipe=curator", "'recipe'"),
        ("zookeeper://host/jobs?recipe=mine", "kazoo or curator"),
    ],
)
def test_a_wrong_url_is_refused_in_one_line(url: str, says: str) -> None:
    with pytest.raises(SpecError) as refusal:
        parse_external_lock(url)
    assert says in str(refusal.value) and "\n" not in str(refusal.value)


def test_a_password_in_the_url_is_refused_and_not_shown() -> None:
    """The masters' log would keep it forever."""
    with pytest.raises(SpecError, match=r"allowed: \?auth=FILE") as refusal:
        parse_external_lock("etcd://ann:pin1234@host/jobs")
    assert "pin1234" not in str(refusal.value)


def test_a_missing_library_is_named_with_the_way_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.external_locks.address.find_spec", lambda name: None)
    with pytest.raises(SpecError, match=r"pip install 'jobrunner\[etcd\]'"):
        check_external_lock(GUARD, "/out")


# --- jobs -------------------------------------------------------------------------------------------------------------


def say(cluster: FakeCluster, state: ExternalLockState | None, detail: str = "", **more: bool) -> None:  # noqa: F811
    cluster.propose(RecordExternalLock(GUARD, "session 1", [ExternalLockResponse(JOB, state, detail, **more)]))


def phase(cluster: FakeCluster) -> JobPhase:  # noqa: F811
    return cluster.state.jobs[JOB].phase


@pytest.fixture
def guarded(cluster: FakeCluster) -> FakeCluster:  # noqa: F811
    """A cluster with a job that waits for its lock."""
    cluster.register(1)
    cluster.submit(guard=GUARD)
    return cluster


def test_a_job_begins_only_when_it_has_its_lock(guarded: FakeCluster) -> None:
    """Somebody else may be changing the output."""
    say(guarded, ExternalLockState.WAITING, "held by host-7")
    guarded.run()
    reason = wait_reason(guarded.state, guarded.state.jobs[JOB])
    assert reason is not None and phase(guarded) == JobPhase.QUEUED
    assert reason.text == "the lock /jobs/:out at etcd://host:2379, held by host-7"
    say(guarded, ExternalLockState.HELD)
    guarded.run()
    assert phase(guarded) == JobPhase.COMMITTED_CLEAN
    assert guarded.state.guards.locks[JOB].is_over
    say(guarded, None)
    assert guarded.state.guards.locks == {}


@pytest.mark.parametrize("loss", ["another holder", "the session ended", "no answer", "a new leader"])
def test_a_lost_lock_stops_the_publication_and_not_the_work(guarded: FakeCluster, loss: str) -> None:
    """Hours of work would be lost, or the output of somebody else."""
    say(guarded, ExternalLockState.HELD)
    guarded.run_stage("setup")
    if loss == "a new leader":
        guarded.new_leader()
    elif loss == "the session ended":
        guarded.propose(RecordExternalLock(GUARD, "session 2"))
    else:
        say(guarded, ExternalLockState.IN_DOUBT if loss == "no answer" else ExternalLockState.WAITING, loss)
    for stage in ("map", "reduce", "publish"):
        guarded.run_stage(stage)
    assert guarded.state.jobs[JOB].all_sealed() and phase(guarded) == JobPhase.RUNNING
    guarded.propose(RecordExternalLock(GUARD, "session 2", [ExternalLockResponse(JOB, ExternalLockState.HELD)]))
    guarded.run()
    assert phase(guarded) == JobPhase.COMMITTED_CLEAN


def publishing(cluster: FakeCluster) -> FakeCluster:  # noqa: F811
    say(cluster, ExternalLockState.HELD)
    for stage in ("setup", "map", "reduce"):
        cluster.run_stage(stage)
    assert len(cluster.running("publish")) == 1
    return cluster


def test_a_publication_is_stopped_if_somebody_else_has_the_lock_and_begins_again_with_it(guarded: FakeCluster) -> None:
    publishing(guarded)
    say(guarded, ExternalLockState.IN_DOUBT, "no answer")
    guarded.tick()
    assert len(guarded.running("publish")) == 1
    say(guarded, ExternalLockState.WAITING, "host-7")
    guarded.tick()
    assert not guarded.running("publish") and phase(guarded) == JobPhase.COMMITTING
    say(guarded, ExternalLockState.HELD)
    guarded.end()
    assert phase(guarded) == JobPhase.COMMITTED_CLEAN


def test_a_slow_publication_gets_no_second_attempt_while_its_lock_is_in_doubt(guarded: FakeCluster) -> None:
    """No publication may begin without the lock."""
    guarded.register(7)
    publishing(guarded)
    ((slow, _),) = guarded.running("publish")
    for state, attempts in ((ExternalLockState.IN_DOUBT, 1), (ExternalLockState.HELD, 2)):
        say(guarded, state)
        run_slowly(guarded, slow, 60_000)
        assert len(guarded.running("publish")) == attempts


def test_a_publication_that_ended_before_it_was_stopped_counts(guarded: FakeCluster) -> None:
    """The output is there, whoever has the lock now."""
    publishing(guarded)
    ((session, start),) = guarded.running("publish")
    say(guarded, ExternalLockState.WAITING, "host-7")
    guarded.propose(EndAttempts(session, [CommitTaskDone(start.attempt, start.token, "done")]))
    assert phase(guarded) == JobPhase.COMMITTED


def test_a_job_that_waits_for_a_lock_can_be_killed(guarded: FakeCluster) -> None:
    """The lock may never come back."""
    guarded.propose(Kill(JOB, ""))
    assert phase(guarded) == JobPhase.KILLED


@pytest.mark.parametrize(
    ("level", "outcome", "end"),
    [
        (2, "withdrawn", JobPhase.KILLED_CLEAN),
        (2, "published", JobPhase.COMMITTED_CLEAN),
        (1, "withdrawn", JobPhase.FAILED_CLEAN),  # As on masters of older versions.
    ],
)
def test_a_kill_while_the_publication_waits_finds_out_whether_it_happened(
    guarded: FakeCluster, level: int, outcome: str, end: JobPhase
) -> None:
    """Scripts repeat a job that has failed, but not one that was killed. The stopped publisher reports too late."""
    guarded.propose(RaiseLevel(level))
    publishing(guarded)
    (publisher,) = guarded.running("publish")
    say(guarded, ExternalLockState.WAITING, "host-7")
    guarded.propose(Kill(JOB, "enough"))
    assert phase(guarded) == JobPhase.RETRACTING
    assert job_status(guarded.state, guarded.state.jobs[JOB]).commit_lacks_lock
    guarded.tick()
    guarded.tick()
    (retractor,) = guarded.running("retract")
    for (session, start), said in ((retractor, outcome), (publisher, "refused")):
        guarded.propose(EndAttempts(session, [CommitTaskDone(start.attempt, start.token, said)]))
    guarded.end()
    assert phase(guarded) == end
    assert guarded.state.jobs[JOB].error == (None if outcome == "published" else JobError("killed", "enough"))


def test_a_guard_that_refuses_fails_a_job_only_before_it_has_begun(guarded: FakeCluster) -> None:
    """A wrong password is told at once. A changed one must not cost the work."""
    say(guarded, ExternalLockState.HELD)
    guarded.run_stage("setup")
    say(guarded, ExternalLockState.IN_DOUBT, "wrong password", is_final=True)
    assert phase(guarded) == JobPhase.RUNNING
    guarded.submit(job=OTHER, output="/other", guard=GUARD)
    guarded.propose(
        RecordExternalLock(
            GUARD, "session 1", [ExternalLockResponse(OTHER, ExternalLockState.IN_DOUBT, "wrong password", True)]
        )
    )
    error = guarded.state.jobs[OTHER].error
    assert error is not None and (error.kind, error.message) == ("guard", "output.guard, wrong password")


def test_a_snapshot_keeps_locks_and_sessions(guarded: FakeCluster) -> None:
    """The next leader goes on with them."""
    say(guarded, ExternalLockState.HELD)
    restored = decode_state(encode_state(guarded.state))
    assert restored.guards == guarded.state.guards and restored.guards.sessions == {GUARD: "session 1"}
    assert "session 1" not in repr(RecordExternalLock(GUARD, "session 1"))


# --- the keeper -------------------------------------------------------------------------------------------------------


class FakeGuard:
    """Gives each lock to the first who asks. Sessions are numbered."""

    def __init__(self) -> None:
        self.lines: dict[str, list[str]] = {}
        self.live: set[str] = set()
        self.count = 0
        self.problem: Exception | None = None

    def open(self, address: ExternalLockAddress, id: str) -> "FakeGuardSession":
        if self.problem is not None:
            raise self.problem
        if not id:
            self.count += 1
            id = str(self.count)
            self.live.add(id)
        return FakeGuardSession(self, id)


class FakeGuardSession:
    def __init__(self, guard: FakeGuard, id: str) -> None:
        self._guard, self.id = guard, id

    def renew(self) -> None:
        if self._guard.problem is not None:
            raise self._guard.problem
        if self.id not in self._guard.live:
            raise ExternalSessionEnded

    def take(self, lock: str, job: JobId) -> str:
        line = self._guard.lines.setdefault(lock, [])
        if self.id not in line:
            line.append(self.id)
        return "" if line[0] == self.id else f"session {line[0]}"

    def release(self, lock: str, job: JobId) -> None:
        if self.id in self._guard.lines.get(lock, ()):
            self._guard.lines[lock].remove(self.id)

    def end(self) -> None:
        self._guard.live.discard(self.id)

    def leave(self) -> None:
        pass


def new_keeper(guard: FakeGuard) -> LockHolder:
    return LockHolder("etcd://127.0.0.1:1/jobs", lambda report: None, guard.open)


def locks(**outputs: str) -> Mapping[JobId, ExternalLock]:
    return {JobId(job): ExternalLock(GUARD, output, 0) for job, output in outputs.items()}


def test_a_session_is_in_the_log_before_it_holds_a_lock() -> None:
    """A lock of an unknown session would keep the next leader out until its time is over."""
    guard = FakeGuard()
    keeper = new_keeper(guard)
    assert keeper.look("", locks(a="/out")) == ExternalLockReport("1")
    assert keeper.look("", locks(a="/out")) == ExternalLockReport("1")  # The log is slow.
    assert guard.lines == {}
    held = ExternalLockReport("1", [ExternalLockResponse(JobId("a"), ExternalLockState.HELD)])
    assert keeper.look("1", locks(a="/out")) == held
    assert new_keeper(guard).look("1", locks(a="/out")) == held  # The next leader.
    guard.live.clear()
    assert keeper.look("1", locks(a="/out")) == ExternalLockReport("")


def test_two_outputs_with_the_same_name_there_have_the_lock_in_turn() -> None:
    """One session has one place in line. Releasing it for the first job would take it from the second."""
    guard, wanted = FakeGuard(), dict(locks(a="/x/y", b="/x:y"))
    keeper = new_keeper(guard)
    keeper.look("", wanted)
    answers = keeper.look("1", wanted).answers
    assert [(one.state, one.detail) for one in answers] == [("held", ""), ("waiting", "held by jobrunner job a")]
    wanted[JobId("a")] = ExternalLock(GUARD, "/x/y", 0, is_over=True)
    assert [one.state for one in keeper.look("1", wanted).answers] == [None, "held"]
    assert keeper.look("1", {JobId("b"): ExternalLock(GUARD, "/x:y", 0, is_over=True)}) == ExternalLockReport(
        "", [ExternalLockResponse(JobId("b"), None)]
    )
    assert guard.lines == {"/jobs/:x:y": []} and not guard.live


def test_a_silent_guard_says_so_once_and_what_libraries_say_is_not_shown() -> None:
    """An answer that changes each second would fill the log. An address may hold a session."""
    guard = FakeGuard()
    keeper = new_keeper(guard)
    for text in ("http://host/session/renew/secret", "another text"):
        guard.problem = ConnectionError(text)
        (answer,) = keeper.look("1", locks(a="/out")).answers
        assert answer == ExternalLockResponse(
            JobId("a"), ExternalLockState.IN_DOUBT, "which cannot be reached: Connection refused"
        )
    guard.problem = ExternalLockError("wrong password", is_final=True)
    (answer,) = keeper.look("1", locks(a="/out")).answers
    assert (answer.detail, answer.is_final) == ("which refuses: wrong password", True)


def test_a_lock_of_a_killed_job_is_forgotten_if_its_guard_was_never_reached() -> None:
    guard, over = FakeGuard(), {JobId("a"): ExternalLock(GUARD, "/out", 0, is_over=True)}
    guard.problem = ConnectionError()
    assert new_keeper(guard).look("", over) == ExternalLockReport("", [ExternalLockResponse(JobId("a"), None)])
