"""Thousands of workers in one process, connected to three real masters.

A worker has jobrunner's connections, session and attempt core, but its slots are timers, and no data moves.
"""

import asyncio
import gc
import logging
import random
import signal
import subprocess
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.cluster.probed_masters import Reading, start_masters
from benchmarks.runner.definition import Figures
from jobrunner.cluster.directory import ClusterDir
from jobrunner.cluster.local import masters_of
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.protocol import client, worker
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.listener import raise_descriptor_limit
from jobrunner.protocol.values import PARTITIONS_MAX, EndCause, HostInfo, OutputFile, PartitionWeight, TaskKind, Weights
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.system.event_loop import run_loop
from jobrunner.worker.core import actions
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.daemon import artifact_cache
from jobrunner.worker.daemon.master_session import MasterSession

JOB = job_id_from_number(1)
MAP = "map"
OUTPUT_BYTES = 32 << 20
COUNTERS = {"input.records": 300_000, "input.bytes": OUTPUT_BYTES, "map.output_records": 300_000}
NO_TIMEOUT_S = 1e9
JOINING_MAX = 40


class Load(msgspec.Struct, frozen=True):
    """The parameters of a run. A task takes between half and one and a half times its usual time."""

    has_job: bool
    workers: int
    slots: int
    maps: int
    reduces: int
    map_s: float
    reduce_s: float
    stretch: int  # The factor by which all intervals and timeouts are longer than their defaults.
    idle_s: float  # How long idle load is measured.


# --- workers ----------------------------------------------------------------------------------------------------------


def digest_of(partition: int) -> int:
    return random.Random(partition).getrandbits(64)


class ClockedAttempts(AttemptTable):
    """The attempt core with a clock of its own, because one process cannot tick thousands of them."""

    @property
    def _now(self) -> float:
        return time.monotonic()

    @_now.setter
    def _now(self, now: float | None) -> None:
        pass


class DiscardingReader:
    """A MapOutputsReader that only counts the bytes of a whole table."""

    def __init__(self) -> None:
        self._offset = 0

    def request(self, version: int) -> worker.GetMapOutputs:
        return worker.GetMapOutputs(JOB, MAP, version, offset=self._offset)

    def add(self, part: worker.MapOutputsPart) -> bool:
        self._offset += len(part.data)
        return self._offset >= part.total


class SimulatedWorker:
    """The agent of one worker. It is the SessionOwner of its session."""

    def __init__(self, run: "Simulation", number: int) -> None:
        self.core = ClockedAttempts(run.load.slots)
        self._run = run
        self._early: list[worker.Instruct] = []  # Instructions that arrived before the response to the registration.
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots: dict[int, asyncio.Task[None]] = {}
        self._locations: dict[int, asyncio.Task[None]] = {}  # By version.

        identity = f"{random.Random(number).getrandbits(128):032x}"
        self._masters = MasterClient(
            run.cluster.addresses,
            cluster_id=run.cluster.cluster_id,
            cluster_token=run.token,
            role="worker",
            identity=identity,
            name=f"worker-{number}",
            decode=message_decoder().decode,
            on_push=self._on_push,
            settings=run.settings,
        )
        hello = worker.RegisterWorker(
            directory=identity,
            process=identity,
            name=number,
            address=f"10.0.{number // 256}.{number % 256}:7200",
            pid=1,
            host=HostInfo(f"node-{number}", identity, identity),
            slots=run.load.slots,
        )

        self._session = MasterSession(self, self.core, self._masters, hello, run.settings)
        self._spawn(self._session.run())

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await self._masters.close()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._run.check_task)
        return task

    def _on_push(self, connection: Connection, message: msgspec.Struct) -> None:
        if isinstance(message, LeaderChanged):
            self._masters.set_leader(*msgspec.structs.astuple(message), source=connection)
            if message.address and self.core.leader(message.epoch):
                self._session.send_heartbeat()
        elif isinstance(message, worker.Instruct):
            self._instruct(message)

    def _instruct(self, message: worker.Instruct) -> None:
        if message.session > self.core.session:
            self._early.append(message)
            return
        self.perform(self.core.instruct(message))
        if message.wants_heartbeat:
            self._session.send_heartbeat()

    def on_session_begun(self) -> None:
        self._run.sessions += 1
        early = self._early
        self._early = []
        for message in early:
            self._instruct(message)

    async def find_blocks(self) -> list[worker.BlockOffer]:
        return []

    async def wait_for_slots(self) -> None:
        await asyncio.sleep(0)

    def forget_all_but(self, jobs: set[str]) -> None:
        pass

    def perform(self, decided: Sequence[actions.Action]) -> None:
        for action in decided:
            if isinstance(action, actions.PrepareAttempt):
                self._spawn(self._prepare(action.start))
            elif isinstance(action, actions.RunAttempt):
                self._slots[action.slot] = self._spawn(self._attempt(action.start))
            elif isinstance(action, actions.KillSlot):
                if action.slot in self._slots:
                    self._slots.pop(action.slot).cancel()
                self._spawn(self._exit(action.slot))
        if self.core.has_reports:
            self._session.send_reports()

    async def _exit(self, slot: int) -> None:
        self.perform(self.core.slot_exited(slot, EndCause.SIGNAL, "killed"))

    async def _prepare(self, start: worker.Start) -> None:
        if start.kind is TaskKind.REDUCE:
            version = start.inputs[0].version
            if version not in self._locations:
                self._locations[version] = self._spawn(self._fetch_locations(version))
            await asyncio.shield(self._locations[version])
        self.perform(self.core.prepared(start.token, NO_TIMEOUT_S))

    async def _fetch_locations(self, version: int) -> None:
        """Download the whole table, and discard it: this process could not decode thousands of them."""
        timeout_s = self._run.settings.limits.call_timeout_ms / 1000
        while True:
            try:
                await artifact_cache.update_locations(self._masters, DiscardingReader(), version, timeout_s=timeout_s)
            except JobrunnerError:
                await asyncio.sleep(0.5)
            else:
                return

    async def _attempt(self, start: worker.Start) -> None:
        run = self._run
        began = time.monotonic()
        if start.kind is TaskKind.MAP:
            await asyncio.sleep(run.duration_s(start, run.load.map_s))
        elif start.kind is TaskKind.REDUCE:
            await asyncio.sleep(run.duration_s(start, run.load.reduce_s))
        ran_s = time.monotonic() - began
        self.perform(self.core.ended(run.result_of(start, ran_ms=int(1000 * ran_s)), int(1e6 * ran_s)))


# --- runs -------------------------------------------------------------------------------------------------------------


class Simulation:
    def __init__(self, directory: Path, load: Load, masters: list[subprocess.Popen[bytes]]) -> None:
        self.load = load
        self.cluster = ClusterDir.read(directory)
        self.settings = self.cluster.settings()
        self.token = self.cluster.token
        self.sessions = 0  # Registrations.
        self._stall_ms = 0.0
        self._masters = masters
        self._client = masters_of(self.cluster)
        self._workers: list[SimulatedWorker] = []
        self._rng = random.Random(0)
        self._main = asyncio.current_task()
        self._input_digest = sum(map(digest_of, range(load.maps))) % 2**64
        self._weights = [self._random_weights() for _ in range(1000)]

    def check_task(self, task: asyncio.Task[None]) -> None:
        """End the run if a worker has crashed."""
        if not task.cancelled() and task.exception() is not None:
            logging.error("a simulated worker failed", exc_info=task.exception())
            self._main.cancel()

    def _random_weights(self) -> Weights:
        reduces = self.load.reduces
        largest = self._rng.sample(range(reduces), min(reduces, PARTITIONS_MAX))
        return Weights(tuple(PartitionWeight(partition, OUTPUT_BYTES // reduces, 100) for partition in largest))

    def duration_s(self, start: worker.Start, usual_s: float) -> float:
        """Return a task's run time, which is the same for all its attempts."""
        rng = random.Random(f"{start.kind} {start.attempt.partition}")
        return usual_s * rng.uniform(0.5, 1.5)

    def result_of(self, start: worker.Start, *, ran_ms: int) -> worker.Ended:
        attempt = start.attempt
        if start.kind is TaskKind.MAP:
            digest = digest_of(attempt.partition)
            size = OUTPUT_BYTES + digest % (OUTPUT_BYTES // 8)
            weights = self._weights[attempt.partition % len(self._weights)]
            return worker.MapResult(
                attempt, start.token, digest, 300_000, size, COUNTERS, weights=weights, ran_ms=ran_ms
            )
        if start.kind is TaskKind.REDUCE:
            file = OutputFile("main", f"part-{attempt.partition:05}.txt", 1, 1, "crc32:00000000")
            return worker.OutputResult(attempt, start.token, [file], self._input_digest, COUNTERS, ran_ms=ran_ms)
        return worker.CommitTaskResult(attempt, start.token, worker.CommitOutcome.DONE)

    async def _read_masters(self) -> list[Reading]:
        lines = [await asyncio.to_thread(master.stdout.readline) for master in self._masters]
        return [msgspec.json.decode(line, type=Reading) for line in lines]

    async def _leader_cpu_s(self) -> float:
        """Return the leader's CPU time since the last call, and note the longest stall of any master."""
        for master in self._masters:
            master.send_signal(signal.SIGUSR1)
        readings = await self._read_masters()
        self._stall_ms = max(self._stall_ms, *(reading.stall_ms for reading in readings))
        return max(readings, key=lambda reading: reading.leads).cpu_s

    async def _leader_cores(self, seconds: float) -> float:
        await self._leader_cpu_s()
        began = time.monotonic()
        await asyncio.sleep(seconds)
        return await self._leader_cpu_s() / (time.monotonic() - began)

    async def _until(self, is_true: Callable[[], bool]) -> None:
        while not is_true():
            await asyncio.sleep(0.05)

    async def _until_done(self, *, stage: int, tasks: int) -> None:
        while True:
            status = await self._client.call(client.GetJob(JOB))
            assert status.error is None, status.error
            if status.stages[stage].done == tasks:
                return
            await asyncio.sleep(0.25)

    async def _join(self) -> None:
        for number in range(self.load.workers):
            self._workers.append(SimulatedWorker(self, number))
            await self._until(lambda: len(self._workers) - self.sessions < JOINING_MAX)
        await self._until(lambda: all(worker.core.session for worker in self._workers))

    async def _submit(self) -> None:
        maps = client.StageSpec(MAP, TaskKind.MAP, self.load.maps, final=False)
        edges = (client.Edge(MAP, client.EdgeKind.SHUFFLE),)
        reduces = client.StageSpec("reduce", TaskKind.REDUCE, self.load.reduces, final=True, edges=edges)
        plan = blob_hash(b"plan")
        job = client.SubmitJob(
            job=JOB,
            name="load",
            output="s3://load/out",
            plan=plan,
            code=plan,
            stages=[maps, reduces],
            failures_max=4,
            submitted_ms=0,
            speculative_max=self.load.maps // 10,
            keeps=client.WorkRetention.WORKERS,
        )
        await self._client.call(client.SubmitWithBlobs(job, {plan: b"plan"}))

    async def _measure_idle(self) -> Figures:
        """Measure the load of liveness. Only the part that workers cause is slowed down by stretched timers."""
        empty = await self._leader_cores(self.load.idle_s / 4)
        await self._join()
        # The workers learn the intervals for a cluster of this size.
        await asyncio.sleep(self.load.idle_s / 2)
        cores = await self._leader_cores(self.load.idle_s)
        return {"The leader without a job, cores": empty + (cores - empty) * self.load.stretch}

    async def _measure_job(self) -> Figures:
        load = self.load
        epoch = self._client.leader_epoch
        await self._join()
        await self._leader_cpu_s()
        await self._submit()
        await self._until_done(stage=0, tasks=load.maps)
        await self._until_done(stage=1, tasks=load.reduces)
        cpu_s = await self._leader_cpu_s()
        return {
            "The leader's CPU time for a task, ms": 1000 * cpu_s / (load.maps + load.reduces),
            "The longest stall of a master, ms of CPU time": self._stall_ms,
            "Changes of leader": self._client.leader_epoch - epoch,
            "Expired sessions": self.sessions - load.workers,
        }

    async def measure(self) -> Figures:
        try:
            await self._read_masters()
            await self._client.call(client.GetCluster())
            await self._until(lambda: self._client.leader_epoch > 0)
            if self.load.has_job:
                return await self._measure_job()
            return await self._measure_idle()
        finally:
            await asyncio.gather(self._client.close(), *(worker.stop() for worker in self._workers))


def run_load(directory: Path, load: Load) -> Figures:
    raise_descriptor_limit()
    # Otherwise collections take most of this process's time.
    gc.set_threshold(200_000, 100, 100)
    logging.disable(logging.WARNING)
    masters = start_masters(directory, stretch=load.stretch, finds_stalls=load.has_job)

    async def measure() -> Figures:
        return await Simulation(directory, load, masters).measure()

    try:
        return run_loop(measure())
    finally:
        for master in masters:
            master.kill()
            master.wait()
