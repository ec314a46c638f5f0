"""A scripted master that grants a session, serves blobs, accepts reports, and sends a test's instructions."""

import asyncio
import itertools
import os
import socket
import sys
import time
import zlib
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from jobrunner import __version__
from jobrunner.cluster.daemons import load_worker_web
from jobrunner.commit.directory.paths import hidden_name
from jobrunner.commit.registry import committer_for
from jobrunner.data.formats.textual.text import Text
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import AttemptPlan, JobPlan, Splits, StagePlan, blob_hash, encode_plan
from jobrunner.engine.shipping.bundle import Bundle, JobFunctions, pack_code, pickle_code
from jobrunner.protocol.client import GetJob, JobState, StageSpec
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.map_outputs import EncodedRows, pack_column, pack_sizes, part_at_offset
from jobrunner.protocol.messages import Ack, message_decoder
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.server import RpcServer, bind
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import OutputFile, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOwner,
    DrainSession,
    EdgeInput,
    Ended,
    GetMapOutputs,
    GetWinners,
    Instruct,
    Instruction,
    LeaveCluster,
    MapOutputsPart,
    MapResult,
    OfferBlocks,
    OfferResponse,
    OutputPlace,
    OutputResult,
    RegisterWorker,
    Registration,
    Report,
    ReportLostOutput,
    ReportResponse,
    Start,
    Verdict,
    Winner,
    Winners,
    WorkerHeartbeat,
    WorkerHeartbeatAck,
)
from jobrunner.support.encoding.integers import little_endian
from jobrunner.support.errors import ClusterUnavailable, SessionEnded
from jobrunner.support.ids import AttemptId, Epoch, Hash, JobId, SessionId, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import AttemptSection, OutputSection, SessionSection, Settings, WorkerSection
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan, OutputPlan, ShufflePlan
from jobrunner.worker.daemon.agent import Agent
from jobrunner.worker.directory import AgentConfig
from jobrunner.worker.process.forkserver import ForkServerHandle
from tests.support.masters.stage_graphs import shuffle_from

CLUSTER, TOKEN = "c" * 32, "secret"
DEADLINE_S = 60.0
SETTINGS = Settings(
    session=SessionSection(heartbeat_ms=50),
    attempt=AttemptSection(slot_attempts_max=1000),
    worker=WorkerSection(grace_ms=3_600_000),
)
_jobs = itertools.count(1)


async def until(condition: Callable[[], Any], what: str = "") -> Any:
    """Wait until a condition is truthy and return its value."""
    end = time.monotonic() + DEADLINE_S
    while not (found := condition()):
        assert time.monotonic() < end, f"waited {DEADLINE_S:g} s for {what or condition}"
        await asyncio.sleep(0.005)
    return found


class FakeJob:
    """A job with one input file per map task."""

    def __init__(
        self,
        root: Path,
        functions: StageFunctions,
        texts: list[str],
        *,
        reducers: int = 1,
        timeout_ms: int = 60_000,
        import_timeout_ms: int = 10_000,
        log_bytes_max: int = 100_000,
        memory_bytes: int = 0,
        sys_path: list[str] | None = None,
        params: dict[str, str] | None = None,
        reuse_processes: bool = False,
        show_record: bool = True,
    ) -> None:
        self.id: JobId = job_id_from_number(next(_jobs))
        self.output = root / f"out-{self.id}"
        inputs = []
        for number, text in enumerate(texts):
            path = root / f"{self.id}-{number}.txt"
            path.write_text(text)
            inputs.append(InputFile(str(path), path.stat().st_size, path.stat().st_mtime_ns))

        python = f"{sys.version_info.major}.{sys.version_info.minor}"
        pickled = pickle_code(JobFunctions({"map": functions, "reduce": functions}))
        bundle = Bundle(pickled, sys_path or [], python, reuse_processes=reuse_processes, release=__version__)
        self.code = pack_code(bundle)

        stages = [StageSpec(StageName("map"), TaskKind.MAP, len(texts), final=not reducers)]
        if reducers:
            stages.append(
                StageSpec(
                    StageName("reduce"), TaskKind.REDUCE, reducers, final=True, edges=shuffle_from(StageName("map"))
                )
            )
        shuffle = ShufflePlan(
            reducers=reducers,
            buffer_bytes_max=1 << 20,
            merge_runs_max=16,
            batch_rows_max=1024,
            fetch_bytes_max=1 << 20,
            fetch_retries_max=2,
            fetch_timeout_ms=1000,
            compression="lz4",
        )

        self.plan = JobPlan(
            job=self.id,
            name="test",
            code=blob_hash(self.code),
            params=params or {},
            inputs=inputs,
            splits=Splits.pack([FileRange(number, 0, file.bytes)] for number, file in enumerate(inputs)),
            stages=[StagePlan(*msgspec.structs.astuple(stage), shuffle=shuffle) for stage in stages],
            sources=(InputPlan(Text(), errors="replace", line_bytes_max=1 << 20),),
            output=OutputPlan(str(self.output), "error", Text(), ".txt"),
            attempt=AttemptPlan(
                import_timeout_ms,
                timeout_ms=timeout_ms,
                log_bytes_max=log_bytes_max,
                memory_bytes=memory_bytes,
                show_record=show_record,
            ),
            output_settings=OutputSection(publish_attempts_max=2, retry_ms=10),
        )
        self.encoded = encode_plan(self.plan)
        committer_for(self.plan).write_sentinel()

    def start(self, token: int, kind: TaskKind, partition: int = 0, *, attempt: int = 0, version: int = 0) -> Start:
        stage = StageName(kind.value)
        name = AttemptId(self.id, stage, partition, attempt)
        inputs = (EdgeInput(StageName("map"), version),) if kind is TaskKind.REDUCE else ()
        return Start(name, Token(token), kind, blob_hash(self.encoded), inputs)


class FakeMaster:
    """A single master that is always the leader. `verdict` decides the response to a report."""

    def __init__(self) -> None:
        self.blobs: dict[Hash, bytes] = {}
        self.registered: list[RegisterWorker] = []
        self.beats: list[WorkerHeartbeat] = []
        self.beats_at_offer: list[WorkerHeartbeat] = []  # Heartbeats received before blocks were offered.
        self.ended: list[Ended] = []
        self.offered: list[OfferBlocks] = []
        self.lost: list[ReportLostOutput] = []

        self.lost_owner: BlockOwner | None = None  # A false location to report for map outputs.
        self.page_rows = 1_000  # Rows per response for map outputs and winners.
        self.verdict: Callable[[Ended], Verdict] = lambda _: Verdict.ACCEPTED
        self.asked_jobs: list[JobId] = []
        self.cleaned_up = False  # Returned by GetJob.
        self.session_over = False
        self.drain_requests = 0  # The response is never that the worker is drained.
        self.has_left = False
        self.keep = True  # The response to offered blocks.
        self.mute = False  # Respond to everything with ClusterUnavailable.
        self.asked: list[str] = []  # Requests for blobs, map outputs and winners.

        self.heartbeat_ms = 50
        self.session = 100
        self.epoch = 1
        self._sequence = itertools.count(1)
        self._tokens = itertools.count(1)
        self._connections: list[Connection] = []
        self._decoder = message_decoder()

        self.server = RpcServer(
            cluster_id=CLUSTER, cluster_token=TOKEN, settings=SETTINGS, handler=self, identity="a" * 32
        )
        self.server.values["/blobs/"] = self._blob

    async def start(self, sock: socket.socket | None = None) -> str:
        with mock.patch("jobrunner.protocol.rpc.server.bind", return_value=sock or bind("127.0.0.1", 0)):
            return await self.server.start()

    def add(self, job: FakeJob) -> FakeJob:
        for data in (job.code, job.encoded):
            self.blobs[blob_hash(data)] = data
        return job

    def token(self) -> int:
        return next(self._tokens)

    def instruct(self, *items: Instruction, wants_heartbeat: bool = False) -> None:
        message = Instruct(
            Epoch(self.epoch),
            SessionId(self.session),
            next(self._sequence),
            list(items),
            wants_heartbeat=wants_heartbeat,
        )
        for connection in self._connections:
            connection.push(message)

    async def do(self, job: FakeJob, kind: TaskKind, partition: int = 0, **options: int) -> Ended:
        """Run one attempt and wait for it to finish."""
        start = job.start(self.token(), kind, partition, **options)
        self.instruct(start)
        return await self.end_of(start)

    async def end_of(self, start: Start) -> Ended:
        found: list[Ended] = await until(
            lambda: [report for report in self.ended if report.token == start.token], f"the end of {start.attempt}"
        )
        return found[0]

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        return self._decoder.decode(body)

    def on_open(self, peer: Connection) -> None:
        self._connections.append(peer)

    def on_close(self, peer: Connection) -> None:
        self._connections.remove(peer)

    def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
        raise AssertionError(message)

    async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
        if self.mute:
            raise ClusterUnavailable("no leader")

        if isinstance(message, RegisterWorker):
            self.registered.append(message)
            self.session_over, self.session = False, self.session + 1
            return Registration(SessionId(self.session), Epoch(self.epoch), self.heartbeat_ms)

        if self.session_over or (isinstance(message, WorkerHeartbeat) and not message.session):
            raise SessionEnded("over")
        if isinstance(message, WorkerHeartbeat):
            self.beats.append(message)
            return WorkerHeartbeatAck(Epoch(self.epoch), self.heartbeat_ms)
        if isinstance(message, Report):
            self.ended += message.items
            return ReportResponse([self.verdict(item) for item in message.items])
        if isinstance(message, DrainSession):
            self.drain_requests += 1
            return DrainStatus(draining=True, running=1, needed=0, drained=False)
        if isinstance(message, LeaveCluster):
            self.has_left = True
            return Ack()
        if isinstance(message, OfferBlocks):
            self.offered.append(message)
            self.beats_at_offer = list(self.beats)
            return OfferResponse([self.keep] * len(message.blocks))
        if isinstance(message, ReportLostOutput):
            self.lost.append(message)
            return Ack()

        if isinstance(message, GetMapOutputs | GetWinners):
            self.asked.append(type(message).__name__)
        if isinstance(message, GetMapOutputs):
            return self._map_outputs(message)
        if isinstance(message, GetJob):
            self.asked_jobs.append(message.job)
            return JobStatus(message.job, "", JobState.FAILED, None, "", "", "", [], {}, None, self.cleaned_up, 1)
        assert isinstance(message, GetWinners), message
        return self._winners(message)

    def _map_outputs(self, asked: GetMapOutputs) -> MapOutputsPart:
        done = sorted(
            (item for item in self.ended if isinstance(item, MapResult) and item.attempt.job == asked.job),
            key=lambda item: item.attempt.partition,
        )
        hello = self.registered[-1]
        owner = self.lost_owner or BlockOwner(SessionId(self.session), hello.directory, hello.address)

        rows = EncodedRows(
            version=asked.version,
            count=len(done),
            partition=None,
            owners=[(owner.session, owner.directory, owner.address)],
            fallback=OutputPlace.MISSING,
            is_done=pack_column(array("B", [1] * len(done))),
            owner=pack_column(array("Q", [owner.session] * len(done))),
            attempt=pack_column(array("Q", [item.attempt.attempt for item in done])),
            token=pack_column(array("Q", [item.token for item in done])),
            size_bits=pack_sizes(item.bytes for item in done),
            digest=little_endian(array("Q", [item.digest for item in done])),
        )

        data = msgspec.msgpack.encode(rows)
        bytes_max = len(data) * self.page_rows // max(1, len(done)) + 1
        return part_at_offset(data, zlib.crc32(data), asked.offset, bytes_max=bytes_max, is_newest=True)

    def _winners(self, asked: GetWinners) -> Winners:
        sealed = [item for item in self.ended if isinstance(item, OutputResult) and item.attempt.job == asked.job]
        rows = [Winner(item.attempt.partition, item.attempt.attempt, item.token, item.files) for item in sealed]
        end = asked.offset + self.page_rows
        return Winners(rows[asked.offset : end], {}, len(rows) > end)

    async def _blob(self, name: str) -> bytes | None:
        self.asked.append("blob")
        return self.blobs.get(Hash(name))


class Cluster:
    """A fake master and a real agent with real processes."""

    def __init__(self, root: Path, fork_server: ForkServerHandle, *, slots: int = 2) -> None:
        self.root = root
        self.master = FakeMaster()
        self._fork_server = fork_server
        self._slots = slots

    async def __aenter__(self) -> "Cluster":
        address = await self.master.start()
        self.agent = Agent(agent_config(self.root, (address,), slots=self._slots), self._fork_server, load_worker_web)
        self._life = asyncio.create_task(self.agent.run())
        await until(lambda: self.master.beats, "the first heartbeat")
        return self

    async def __aexit__(self, *_: object) -> None:
        self.agent.stop()
        self.status = await self._life
        await self.master.server.stop()

    def job(self, functions: StageFunctions, texts: list[str], **options: Any) -> FakeJob:
        return self.master.add(FakeJob(self.root, functions, texts, **options))

    def log(self, start_or_end: Any, stream: str = "stdout") -> bytes:
        attempt = start_or_end.attempt
        path = self.root / "jobs" / attempt.job / "logs" / attempt.stage / str(attempt.partition) / str(attempt.attempt)
        return (path / stream).read_bytes() if (path / stream).exists() else b""


def agent_config(root: Path, masters: tuple[str, ...], *, slots: int = 2) -> AgentConfig:
    return AgentConfig(
        cluster_id=CLUSTER,
        cluster_token=TOKEN,
        masters=masters,
        settings=SETTINGS,
        directory=str(root / "worker-1"),
        cluster_dir=str(root),
        name=1,
        slots=slots,
    )


def failed(report: Ended) -> AttemptFailure:
    assert isinstance(report, AttemptFailure), report
    return report


def sealed_text(job: FakeJob, report: Ended) -> str:
    """Return the contents of an OutputResult's only file."""
    assert isinstance(report, OutputResult), report
    (file,) = report.files
    assert isinstance(file, OutputFile)
    attempt = report.attempt
    stage = job.output.parent / f".{job.output.name}.jr-{job.id}"
    folder = f"{attempt.partition}-{attempt.attempt}-{report.token}"
    return (stage / "attempts" / folder / hidden_name(file.file)).read_text()


def alive(pid: int) -> bool:
    """Return whether a process is running and is not a zombie."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except ProcessLookupError, FileNotFoundError:
        return False
