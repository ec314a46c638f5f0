"""Tests for external locks: URLs and lock names, their effect on jobs, and the lock holder."""

from collections.abc import Mapping

import pytest

from jobrunner.master.external_locks.address import ExternalLockAddress, check_external_lock, parse_external_lock
from jobrunner.master.external_locks.holder import ExternalLockReport, LockHolder
from jobrunner.master.external_locks.session import ExternalLockError, ExternalSessionEnded
from jobrunner.master.external_locks.table import ExternalLock, ExternalLockResponse
from jobrunner.master.state.commands import EndAttempts, Kill, RecordExternalLock
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.wait_reasons import wait_reason
from jobrunner.protocol.client import JobError
from jobrunner.protocol.status import ExternalLockState, commit_lacks_lock
from jobrunner.protocol.worker import CommitOutcome, CommitTaskResult
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId, job_id_from_number
from tests.support.masters.fake_cluster import JOB, FakeCluster, cluster, run_slowly  # noqa: F401

LOCK_URL = "etcd://host:2379/jobs"
OTHER = job_id_from_number(8)


# --- URLs -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "hosts", "name"),
    [
        ("zookeeper://zk1,zk2:2182/jobs", (("zk1", 2181), ("zk2", 2182)), "/jobs/s3:::b:daily"),
        ("etcd://[::1]/a/b/?ca=/ca.pem", (("::1", 2379),), "/a/b/s3:::b:daily"),
        ("etcd://host", (("host", 2379),), "/s3:::b:daily"),
        ("consul://127.0.0.1:8501/jobs", (("127.0.0.1", 8501),), "jobs/s3:::b:daily"),
    ],
)
def test_lock_name_matches_name_used_by_other_tools(url: str, hosts: tuple[tuple[str, int], ...], name: str) -> None:
    """With different names, there would be no mutual exclusion."""
    address = parse_external_lock(url)
    assert (address.hosts, address.lock_name("s3://b/daily")) == (hosts, name)


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("redis://host/jobs", "or consul://..., not 'redis://host/jobs'"),
        ("etcd:host", "'etcd:host'"),
        ("etcd://host:99999/jobs", "'host:99999'"),
        ("etcd://host/a//b", "'/a//b'"),
        ("etcd://host/jobs?ttl=5", "'ttl'; its options are auth, ca, cert, key"),
        ("etcd://host/jobs?auth=secret", "absolute path"),
        ("etcd://host/jobs?cert=/a", "all three"),
        ("etcd://host/jobs?recipe=curator", "'recipe'"),
        ("zookeeper://host/jobs?recipe=mine", "kazoo or curator"),
    ],
)
def test_invalid_url_gets_one_line_error(url: str, says: str) -> None:
    with pytest.raises(SpecError) as refusal:
        parse_external_lock(url)
    assert says in str(refusal.value) and "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    ("rest", "says"),
    [
        ("ann:pin1234@host/jobs", r"add \?auth=FILE"),
        ("ann:pin1234?5@host/jobs", r"add \?auth=FILE"),
        ("host/jobs?auth=ann:pin1234", "absolute path"),
    ],
)
def test_password_in_url_is_rejected_and_not_echoed(rest: str, says: str) -> None:
    """Otherwise it would be stored in the Raft log."""
    with pytest.raises(SpecError, match=says) as refusal:
        parse_external_lock(f"etcd://{rest}")
    assert "pin1234" not in str(refusal.value)


def test_missing_library_error_shows_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.master.external_locks.address.find_spec", lambda name: None)
    with pytest.raises(SpecError, match=r"pip install 'etcd3gw>="):
        check_external_lock(LOCK_URL, "/out")


# --- jobs -------------------------------------------------------------------------------------------------------------


def say(cluster: FakeCluster, state: ExternalLockState | None, detail: str = "", **more: bool) -> None:  # noqa: F811
    cluster.propose(RecordExternalLock(LOCK_URL, "session 1", [ExternalLockResponse(JOB, state, detail, **more)]))


def phase(cluster: FakeCluster) -> JobPhase:  # noqa: F811
    return cluster.state.jobs[JOB].phase


@pytest.fixture
def guarded(cluster: FakeCluster) -> FakeCluster:  # noqa: F811
    """Return a cluster with a job that is waiting for its lock."""
    cluster.register(1)
    cluster.submit(lock_service=LOCK_URL)
    return cluster


def test_job_starts_only_after_acquiring_lock(guarded: FakeCluster) -> None:
    """Another client may be modifying the output."""
    say(guarded, ExternalLockState.WAITING, "held by host-7")
    guarded.run()
    reason = wait_reason(guarded.state, guarded.state.jobs[JOB])
    assert reason is not None and phase(guarded) == JobPhase.QUEUED
    assert reason.text == "the lock /jobs/:out at etcd://host:2379, held by host-7"
    say(guarded, ExternalLockState.HELD)
    guarded.run()
    assert phase(guarded) == JobPhase.COMMITTED_CLEAN
    assert guarded.state.external_locks.locks[JOB].is_over
    say(guarded, None)
    assert guarded.state.external_locks.locks == {}


@pytest.mark.parametrize("loss", ["another holder", "the session ended", "no answer", "a new leader"])
def test_lost_lock_blocks_publication_but_not_tasks(guarded: FakeCluster, loss: str) -> None:
    """Stopping the tasks would waste hours of work, and publishing could overwrite another client's output."""
    say(guarded, ExternalLockState.HELD)
    guarded.run_stage("setup")
    if loss == "a new leader":
        guarded.new_leader()
    elif loss == "the session ended":
        guarded.propose(RecordExternalLock(LOCK_URL, "session 2"))
    else:
        say(guarded, ExternalLockState.IN_DOUBT if loss == "no answer" else ExternalLockState.WAITING, loss)
    for stage in ("map", "reduce", "publish"):
        guarded.run_stage(stage)
    assert guarded.state.jobs[JOB].all_sealed() and phase(guarded) == JobPhase.RUNNING
    guarded.propose(RecordExternalLock(LOCK_URL, "session 2", [ExternalLockResponse(JOB, ExternalLockState.HELD)]))
    guarded.run()
    assert phase(guarded) == JobPhase.COMMITTED_CLEAN


def publishing(cluster: FakeCluster) -> FakeCluster:  # noqa: F811
    say(cluster, ExternalLockState.HELD)
    for stage in ("setup", "map", "reduce"):
        cluster.run_stage(stage)
    assert len(cluster.running("publish")) == 1
    return cluster


def test_publication_stops_on_lock_loss_and_restarts_on_reacquisition(guarded: FakeCluster) -> None:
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


def test_slow_publication_gets_no_speculative_attempt_while_lock_is_in_doubt(guarded: FakeCluster) -> None:
    """No publication may start without the lock."""
    guarded.register(7)
    publishing(guarded)
    ((slow, _),) = guarded.running("publish")
    for state, attempts in ((ExternalLockState.IN_DOUBT, 1), (ExternalLockState.HELD, 2)):
        say(guarded, state)
        run_slowly(guarded, slow, 60_000)
        assert len(guarded.running("publish")) == attempts


def test_publication_that_finishes_before_being_stopped_commits_job(guarded: FakeCluster) -> None:
    """The output exists, regardless of who holds the lock now."""
    publishing(guarded)
    ((session, start),) = guarded.running("publish")
    say(guarded, ExternalLockState.WAITING, "host-7")
    guarded.propose(EndAttempts(session, [CommitTaskResult(start.attempt, start.token, CommitOutcome.DONE)]))
    assert phase(guarded) == JobPhase.COMMITTED


def test_job_waiting_for_lock_can_be_killed(guarded: FakeCluster) -> None:
    """The lock may never become available."""
    guarded.propose(Kill(JOB, ""))
    assert phase(guarded) == JobPhase.KILLED


@pytest.mark.parametrize(
    ("outcome", "end"),
    [
        ("withdrawn", JobPhase.KILLED_CLEAN),
        ("published", JobPhase.COMMITTED_CLEAN),
    ],
)
def test_kill_during_blocked_publication_determines_its_outcome(
    guarded: FakeCluster, outcome: str, end: JobPhase
) -> None:
    """Scripts retry failed jobs but not killed ones. The stopped publisher's report arrives too late."""
    publishing(guarded)
    (publisher,) = guarded.running("publish")
    say(guarded, ExternalLockState.WAITING, "host-7")
    guarded.propose(Kill(JOB, "enough"))
    assert phase(guarded) == JobPhase.RETRACTING
    assert commit_lacks_lock(job_status(guarded.state, guarded.state.jobs[JOB]))
    guarded.tick()
    guarded.tick()
    (retractor,) = guarded.running("retract")
    for (session, start), said in ((retractor, outcome), (publisher, "refused")):
        guarded.propose(EndAttempts(session, [CommitTaskResult(start.attempt, start.token, said)]))
    guarded.end()
    assert phase(guarded) == end
    assert guarded.state.jobs[JOB].error == (None if outcome == "published" else JobError("killed", "enough"))


def test_permanent_lock_error_fails_job_only_before_start(guarded: FakeCluster) -> None:
    """A wrong password is reported immediately, but a rotated one must not discard completed work."""
    say(guarded, ExternalLockState.HELD)
    guarded.run_stage("setup")
    say(guarded, ExternalLockState.IN_DOUBT, "wrong password", is_final=True)
    assert phase(guarded) == JobPhase.RUNNING
    guarded.submit(job=OTHER, output="/other", lock_service=LOCK_URL)
    guarded.propose(
        RecordExternalLock(
            LOCK_URL, "session 1", [ExternalLockResponse(OTHER, ExternalLockState.IN_DOUBT, "wrong password", True)]
        )
    )
    error = guarded.state.jobs[OTHER].error
    assert error is not None and (error.kind, error.message) == (
        "external_lock",
        "output.external_lock, wrong password",
    )


def test_snapshot_preserves_locks_and_sessions(guarded: FakeCluster) -> None:
    """The next leader resumes them."""
    say(guarded, ExternalLockState.HELD)
    restored = decode_state(encode_state(guarded.state))
    assert restored.external_locks == guarded.state.external_locks and restored.external_locks.sessions == {
        LOCK_URL: "session 1"
    }
    assert "session 1" not in repr(RecordExternalLock(LOCK_URL, "session 1"))


# --- lock holder ------------------------------------------------------------------------------------------------------


class FakeLockService:
    """A first-come, first-served lock service with numbered sessions."""

    def __init__(self) -> None:
        self.lines: dict[str, list[str]] = {}
        self.live: set[str] = set()
        self.count = 0
        self.problem: Exception | None = None

    def open(self, address: ExternalLockAddress, id: str) -> "FakeLockSession":
        if self.problem is not None:
            raise self.problem
        if not id:
            self.count += 1
            id = str(self.count)
            self.live.add(id)
        return FakeLockSession(self, id)


class FakeLockSession:
    def __init__(self, lock_service: FakeLockService, id: str) -> None:
        self._guard, self.id = lock_service, id

    def renew(self) -> None:
        if self._guard.problem is not None:
            raise self._guard.problem
        if self.id not in self._guard.live:
            raise ExternalSessionEnded

    def take(self, lock: str, job: JobId) -> str | None:
        queue = self._guard.lines.setdefault(lock, [])
        if self.id not in queue:
            queue.append(self.id)
        return None if queue[0] == self.id else queue[0]

    def release(self, lock: str, job: JobId) -> None:
        if self.id in self._guard.lines.get(lock, ()):
            self._guard.lines[lock].remove(self.id)

    def end(self) -> None:
        self._guard.live.discard(self.id)

    def disconnect(self) -> None:
        pass


def new_holder(lock_service: FakeLockService) -> LockHolder:
    return LockHolder("etcd://127.0.0.1:1/jobs", lambda report: None, lock_service.open)


def locks(**outputs: str) -> Mapping[JobId, ExternalLock]:
    return {JobId(job): ExternalLock(LOCK_URL, output, 0) for job, output in outputs.items()}


def test_session_is_logged_before_it_acquires_locks() -> None:
    """A lock held by an unrecorded session would block the next leader until the session expires."""
    lock_service = FakeLockService()
    holder = new_holder(lock_service)
    assert holder.poll("", locks(a="/out")) == ExternalLockReport("1")
    assert holder.poll("", locks(a="/out")) == ExternalLockReport("1")  # Not in the log yet.
    assert lock_service.lines == {}
    held = ExternalLockReport("1", [ExternalLockResponse(JobId("a"), ExternalLockState.HELD)])
    assert holder.poll("1", locks(a="/out")) == held
    assert new_holder(lock_service).poll("1", locks(a="/out")) == held  # The next leader.
    lock_service.live.clear()
    assert holder.poll("1", locks(a="/out")) == ExternalLockReport("")


def test_holder_with_a_blank_description_keeps_the_job_waiting() -> None:
    lock_service = FakeLockService()
    lock_service.lines["/jobs/:out"] = ["\n"]
    holder = new_holder(lock_service)
    holder.poll("", locks(a="/out"))
    (response,) = holder.poll("1", locks(a="/out")).responses
    assert (response.state, response.detail) == (ExternalLockState.WAITING, "held by another client")


def test_jobs_with_same_lock_name_run_serially() -> None:
    """A session queues only once per lock, so releasing it for one job would also release it for the other."""
    lock_service, wanted = FakeLockService(), dict(locks(a="/x/y", b="/x:y"))
    holder = new_holder(lock_service)
    holder.poll("", wanted)
    responses = holder.poll("1", wanted).responses
    assert [(one.state, one.detail) for one in responses] == [("held", ""), ("waiting", "held by jobrunner job a")]
    wanted[JobId("a")] = ExternalLock(LOCK_URL, "/x/y", 0, is_over=True)
    assert [one.state for one in holder.poll("1", wanted).responses] == [None, "held"]
    assert holder.poll("1", {JobId("b"): ExternalLock(LOCK_URL, "/x:y", 0, is_over=True)}) == ExternalLockReport(
        "", [ExternalLockResponse(JobId("b"), None)]
    )
    assert lock_service.lines == {"/jobs/:x:y": []} and not lock_service.live


def test_outage_reason_is_stable_and_omits_library_messages() -> None:
    """A reason that changed every second would fill the log, and a library message may contain the session id."""
    lock_service = FakeLockService()
    holder = new_holder(lock_service)
    for text in ("http://host/session/renew/secret", "another text"):
        lock_service.problem = ConnectionError(text)
        (answer,) = holder.poll("1", locks(a="/out")).responses
        assert answer == ExternalLockResponse(
            JobId("a"), ExternalLockState.IN_DOUBT, "which cannot be reached: Connection refused"
        )
    lock_service.problem = ExternalLockError("wrong password", is_final=True)
    (answer,) = holder.poll("1", locks(a="/out")).responses
    assert (answer.detail, answer.is_final) == ("which rejects the request: wrong password", True)


def test_killed_job_drops_lock_if_service_was_never_reached() -> None:
    lock_service, over = FakeLockService(), {JobId("a"): ExternalLock(LOCK_URL, "/out", 0, is_over=True)}
    lock_service.problem = ConnectionError()
    assert new_holder(lock_service).poll("", over) == ExternalLockReport("", [ExternalLockResponse(JobId("a"), None)])
