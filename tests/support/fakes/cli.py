"""An in-memory cluster that responds to client messages like the masters, without sockets."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from jobrunner import Client
from jobrunner.cli.app import make_app
from jobrunner.cli.commands import clusters, jobs, logs, run
from jobrunner.cli.discovery import ClusterAddress
from jobrunner.client.remote.client import new_client
from jobrunner.client.remote.cluster_connection import ClusterConnection
from jobrunner.client.remote.remote_cluster import RemoteCluster
from jobrunner.client.remote.sessions import Sessions
from jobrunner.master.config import consensus_info
from jobrunner.protocol.client import (
    AttemptInfo,
    AttemptList,
    FindJobs,
    GetAttempts,
    GetCluster,
    GetHistory,
    GetJob,
    HaveBlobs,
    JobError,
    JobMatches,
    JobState,
    KillJob,
    ListJobs,
    MissingBlobs,
    PrioritizeJob,
    PutBlob,
    SubmitJob,
    SubmitResponse,
    SubmitWithBlobs,
    WaitJob,
)
from jobrunner.protocol.cluster import GetSlots, SlotCount
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.status import (
    ClusterInfo,
    JobHistory,
    JobList,
    JobStatus,
    MasterInfo,
    StageStatus,
    WorkerInfo,
)
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.support.errors import UnknownJob
from jobrunner.support.ids import AttemptId, JobId, RecordPosition, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import ClusterSection, Settings

JOB = job_id_from_number(77)
ENDED = (JobState.COMMITTED, JobState.FAILED, JobState.KILLED)


def status_of(state: JobState, *, version: int = 1, output: str = "/data/out", job: JobId = JOB) -> JobStatus:
    """Return the status that the masters would report for a job in `state`."""
    ended = state in ENDED
    attempts = {"started": 4, "failed": 1, "lost": 0, "superseded": 0, "exception": 1}
    return JobStatus(
        id=job,
        name="wordcount",
        state=state,
        waiting_for=None if ended else "a worker: none is live",
        output=output,
        submitted_at="2023-11-14T22:13:20.000Z",
        finished_at="2023-11-14T22:13:22.500Z" if ended else None,
        stages=[StageStatus(StageName("map"), TaskKind.MAP, 3, 1, 2, attempts)],
        counters={"lines": 5},
        error=user_error() if state is JobState.FAILED else None,
        cleaned_up=ended,
        version=version,
        user="ann",
        params={"length": "4"},
        command="jobrunner run wordcount.py",
    )


def user_error() -> JobError:
    return JobError(
        "exception",
        "ValueError: bad line",
        task=f"{JOB}/map/1",
        attempt=f"{JOB}/map/1/3",
        traceback='Traceback (most recent call last):\n  File "job.py", line 3, in words\nValueError: bad line\n',
        input=RecordPosition("/data/in.txt", 42),
    )


def failed_attempt(worker: str = "") -> AttemptInfo:
    id = AttemptId(JOB, StageName("map"), 1, 3)
    return AttemptInfo(
        id, Token(9), TaskKind.MAP, EndCause.EXCEPTION, worker, "ValueError: bad line", "Traceback: x", "the tail\n"
    )


@dataclass
class FakeMasters:
    """Fake masters that record all messages and advance each job through `states`, one step per request."""

    states: list[JobState] = field(default_factory=lambda: [JobState.RUNNING, JobState.COMMITTED])
    received: list[Any] = field(default_factory=list)
    jobs: dict[JobId, JobStatus] = field(default_factory=dict)
    blobs: dict[str, bytes] = field(default_factory=dict)
    attempts: list[AttemptInfo] = field(default_factory=list)
    slots: int = 3
    fail_submit: Exception | None = None
    closed: bool = False

    async def call(self, message: Any, *, deadline_s: float, timeout_s: float) -> Any:
        self.received.append(message)
        match message:
            case HaveBlobs(hashes=hashes):
                return MissingBlobs([name for name in hashes if name not in self.blobs])
            case PutBlob(hash=name, offset=offset, data=data):
                assert offset == len(self.blobs.get(name, b""))
                self.blobs[name] = self.blobs.get(name, b"") + data
                return Ack()
            case SubmitWithBlobs(job=submit, blobs=blobs):
                self.blobs |= blobs
                return await self.call(submit, deadline_s=deadline_s, timeout_s=timeout_s)
            case SubmitJob(job=job, output=output):
                existing = job in self.jobs
                if not existing:
                    self.jobs[job] = status_of(self.states[0], output=output, job=job)
                if self.fail_submit:
                    raise self.fail_submit
                return SubmitResponse(job, existing)
            case WaitJob(job=job, timeout_ms=timeout_ms) if timeout_ms >= 1000:
                return await self._wait(job)
            case GetJob(job=job) | WaitJob(job=job):
                await asyncio.sleep(0)
                return self._advance(job)
            case KillJob(job=job):
                if self._job(job).state not in (*ENDED, JobState.COMMITTING):
                    self.jobs[job] = status_of(JobState.KILLED, version=99, job=job)
                return self._job(job)
            case FindJobs(prefix=prefix):
                found = [job for job in self.jobs if job.startswith(prefix)]
                return JobMatches(found, len(found))
            case PrioritizeJob(job=job, priority=priority):
                self.jobs[job] = msgspec.structs.replace(self._job(job), priority=priority)
                return self.jobs[job]
            case ListJobs():
                return JobList(list(self.jobs.values()))
            case GetHistory(job=job, task=task):
                return JobHistory(str(task or job), "done", [])
            case GetAttempts():
                return AttemptList(self.attempts)
            case GetSlots():
                return SlotCount(self.slots)
            case GetCluster():
                return cluster_info(self.slots)
        raise AssertionError(f"unexpected message from a client: {message}")

    async def upload_blob(self, blob, file, size):
        self.blobs[blob.hash] = file.read()

    async def close(self) -> None:
        self.closed = True

    def _job(self, job: JobId) -> JobStatus:
        if job not in self.jobs:
            raise UnknownJob(f"no job {job}", job=job)
        return self.jobs[job]

    def _advance(self, job: JobId) -> JobStatus:
        now = self._job(job)
        if now.state in self.states[:-1]:
            state = self.states[self.states.index(now.state) + 1]
            after = status_of(state, version=now.version + 1, output=now.output, job=job)
            self.jobs[job] = after
        return now

    async def _wait(self, job: JobId) -> JobStatus:
        while self._job(job).state not in ENDED:
            await asyncio.sleep(0.001)
            self._advance(job)
        return self._job(job)


def client_over(calls: Any, *, settings: Settings | None = None) -> Client:
    """Return a client that sends its requests to `calls`."""

    def connect() -> Any:
        return calls

    cluster = RemoteCluster(("fake:1",), token="", cluster_id="", settings=settings or Settings())
    cluster.connection = ClusterConnection(connect, cluster.settings.limits)
    cluster.sessions = Sessions(cluster.connection)
    return new_client(cluster)


def cluster_info(slots: int = 3) -> ClusterInfo:
    return ClusterInfo(
        cluster_id="c" * 32,
        leader=1,
        epoch=4,
        consensus=consensus_info(ClusterSection(), voters=3),
        masters=[
            MasterInfo(0, "a" * 32, "127.0.0.1:1", 11, "follower", 4, 9, 9),
            MasterInfo(1, "b" * 32, "127.0.0.1:2", None, "down", 3, 0, 0),
        ],
        workers=[
            WorkerInfo(0, "127.0.0.1:3", 12, "host", slots, "live", 1),
            WorkerInfo(1, "127.0.0.1:4", 13, "host", 8, "lost", 0),
        ],
        jobs={"running": 1, "committed": 2},
    )


WORDCOUNT = (
    "from jobrunner import Job, Sum\ndef words(line):\n    return [(line, 1)]\njob = Job(map=words, reduce=Sum())\n"
)


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeMasters:
    fake = FakeMasters()
    for module in (clusters, jobs, logs, run):
        monkeypatch.setattr(module, "open_client", lambda *_, **__: client_over(fake))
    monkeypatch.setattr(logs, "locate", lambda *_: ClusterAddress(("a:1",), "", "token", tmp_path))
    monkeypatch.setenv("JOBRUNNER_CLUSTER", "a:1")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "wordcount.py").write_text(WORDCOUNT)
    (tmp_path / "in.txt").write_text("a\n")
    return fake


def invoke(*words: str, status: int = 0) -> tuple[str, str]:
    """Run a command, assert that it exits with `status`, and return (stdout, stderr)."""
    result = CliRunner().invoke(make_app(), words)
    assert result.exit_code == status, (result.exit_code, result.output)
    assert 'Traceback (most recent call last):\n  File "/' not in result.stderr
    return result.stdout, result.stderr
