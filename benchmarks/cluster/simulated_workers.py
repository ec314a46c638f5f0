"""One run of many_workers.py, against whichever version of jobrunner is importable.

    python -P benchmarks/simulated_workers.py run DIRECTORY LOAD_AS_JSON

Three real masters run in processes of their own, and all workers in this one. A worker has jobrunner's connections,
session and attempt core, but its slots are timers, and no data moves. The last line of output holds the figures.

This file imports nothing from benchmarks/, because it also runs against commit e70c36e1.
"""

import asyncio
import gc
import json
import logging
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from jobrunner.cluster.daemons import run_loop, run_master
from jobrunner.cluster.directory import ClusterDir, free_ports
from jobrunner.cluster.local import masters_of
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.service.server import MasterServer
from jobrunner.protocol import client, worker
from jobrunner.protocol.messages import LeaderChanged, message_decoder
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.listener import raise_descriptor_limit
from jobrunner.protocol.values import PARTITIONS_MAX, EndCause, HostInfo, OutputFile, PartitionWeight, TaskKind, Weights
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from jobrunner.worker.core import actions
from jobrunner.worker.core.attempts import AttemptTable
from jobrunner.worker.core.slots import PrefetchPolicy
from jobrunner.worker.daemon import artifact_cache
from jobrunner.worker.daemon.master_session import MasterSession

IS_OLD = not hasattr(worker, "MapOutputsPart")  # The messages of commit e70c36e1.
if not IS_OLD:
    from jobrunner.protocol import map_outputs

JOB = job_id_from_number(1)
MAP = "map"
OUTPUT_BYTES = 32 << 20
COUNTERS = {"input.records": 300_000, "input.bytes": OUTPUT_BYTES, "map.output_records": 300_000}
STRETCHED = {
    "raft": ("heartbeat_ms", "election_ms", "sync_hang_ms", "check_ms"),
    "session": ("ttl_ms", "heartbeat_ms", "beacon_ms"),
    "limits": ("call_timeout_ms", "connect_timeout_ms"),
}
PROBE_S = 0.01
NO_TIMEOUT_S = 1e9


class Load(msgspec.Struct, frozen=True):
    """The parameters of a run. A task takes between half and one and a half times its usual time."""

    mode: str
    workers: int
    slots: int
    maps: int
    reduces: int
    map_s: float
    reduce_s: float
    stretch: int  # The factor by which all intervals and timeouts are longer than their defaults.
    idle_s: float  # How long idle load is measured.
    lose_every_s: float  # 0: no worker is lost.
    limit_s: float  # The longest time that the locations, and then the reduce stage, may take.
    seed: int


# --- masters ----------------------------------------------------------------------------------------------------------


class Reading(msgspec.Struct, frozen=True):
    """A master's figures since its previous reading."""

    leads: bool
    cpu_s: float
    stall_ms: float  # The most CPU time between two runs of a timer that is due every PROBE_S.


class Probe:
    """Measures the event loop of a master, and prints a Reading on SIGUSR1.

    The timer that finds stalls is optional, because its wake-ups would count as load of an idle master.
    """

    def __init__(self, server: MasterServer, *, finds_stalls: bool) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._stall_s = 0.0
        self._cpu_s = time.process_time()
        self._loop.add_signal_handler(signal.SIGUSR1, self._print)
        if finds_stalls:
            self._on_timer(time.thread_time())
        self._print()

    def _on_timer(self, before_s: float) -> None:
        now_s = time.thread_time()
        self._stall_s = max(self._stall_s, now_s - before_s)
        self._loop.call_later(PROBE_S, self._on_timer, now_s)

    def _print(self) -> None:
        cpu_s = time.process_time()
        leads = self._server._controller is not None
        reading = Reading(leads=leads, cpu_s=cpu_s - self._cpu_s, stall_ms=1000 * self._stall_s)
        print(msgspec.json.encode(reading).decode(), flush=True)
        self._cpu_s = cpu_s
        self._stall_s = 0.0


def run_probed_master(directory: Path, number: int, *, mode: str) -> int:
    start = MasterServer.start

    async def start_with_probe(server: MasterServer, *arguments: Any) -> str:
        address = await start(server, *arguments)
        Probe(server, finds_stalls=mode == "job")
        return address

    MasterServer.start = start_with_probe
    return run_master(directory / "cluster.toml", number, init=True, join=False)


def start_masters(directory: Path, load: Load) -> list[subprocess.Popen[bytes]]:
    stretch = load.stretch
    defaults = Settings()
    options = [f"--set=session.heartbeats_per_s_max={defaults.session.heartbeats_per_s_max // stretch}"]
    for section, names in STRETCHED.items():
        for name in names:
            options.append(f"--set={section}.{name}={getattr(getattr(defaults, section), name) * stretch}")
    options += [f"--address=127.0.0.1:{port}" for port in free_ports("127.0.0.1", 3)]
    command = [sys.executable, "-P", "-m", "jobrunner", "cluster", "init", str(directory), *options]
    subprocess.run(command, check=True, capture_output=True)
    masters = []
    for number in range(3):
        with open(directory / f"master-{number}.log", "w") as log:
            command = [sys.executable, "-P", sys.argv[0], "master", str(directory), str(number), load.mode]
            masters.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
    return masters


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

    def add(self, part: "worker.MapOutputsPart") -> bool:
        self._offset += len(part.data)
        return self._offset >= part.total


class SimulatedWorker:
    """The agent of one worker. It is the SessionOwner of its session."""

    def __init__(self, run: "Run", number: int) -> None:
        self.core = ClockedAttempts(run.load.slots, prefetch=PrefetchPolicy(0))
        self._run = run
        self._early: list[worker.Instruct] = []  # Instructions that arrived before the response to the registration.
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots: dict[int, asyncio.Task[None]] = {}
        self._locations: dict[int, asyncio.Task[None]] = {}  # By version.
        self._resumed: dict[int, asyncio.Event] = {}  # By the token of an attempt that waits for input.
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
        self._address = hello.address
        run.addresses.add(self._address)
        self._session = MasterSession(self, self.core, self._masters, hello, run.settings)
        self._spawn(self._session.run())

    async def stop(self) -> None:
        """Vanish, without telling the masters."""
        self._run.addresses.discard(self._address)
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
            elif not IS_OLD and isinstance(action, actions.ResumeAttempt):
                self._resumed.pop(action.token).set()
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
            self._run.located.add(start.attempt.partition)
        self.perform(self.core.prepared(start.token, NO_TIMEOUT_S))

    async def _fetch_locations(self, version: int) -> None:
        """Download the whole table, and discard it: this process could not decode thousands of them."""
        while True:
            try:
                if IS_OLD:
                    await self._fetch_old_locations(version)
                else:
                    await self._update(DiscardingReader(), version)
            except JobrunnerError:
                await asyncio.sleep(0.5)
            else:
                return

    async def _update(self, reader: "map_outputs.MapOutputsReader | DiscardingReader", version: int) -> None:
        timeout_s = self._run.settings.limits.call_timeout_ms / 1000
        await artifact_cache.update_locations(self._masters, reader, version, timeout_s=timeout_s)

    async def _fetch_old_locations(self, version: int) -> None:
        offset = 0
        while True:
            page = await self._masters.call(worker.GetMapOutputs(JOB, MAP, version, offset))
            offset += len(page.owner)
            if not page.more:
                return

    async def _attempt(self, start: worker.Start) -> None:
        run = self._run
        began = time.monotonic()
        if start.kind is TaskKind.MAP:
            await asyncio.sleep(run.duration_s(start, run.load.map_s))
            if start.attempt.partition == run.load.maps - 1:
                await run.may_finish_maps.wait()
        elif start.kind is TaskKind.REDUCE:
            await self._reduce(start, run.duration_s(start, run.load.reduce_s))
        ran_s = time.monotonic() - began
        self.perform(self.core.ended(run.result_of(start, ran_ms=int(1000 * ran_s)), int(1e6 * ran_s)))

    async def _reduce(self, start: worker.Start, duration_s: float) -> None:
        """Fetch for half of the time. The old leader stops a reduce whose input is lost before it has fetched all."""
        await self._run.may_reduce.wait()
        if self._run.load.mode == "losses" and not IS_OLD:
            await self._fetch(start, duration_s / 2)
        else:
            await asyncio.sleep(duration_s / 2)
        if IS_OLD:
            self.core.fetched(start.token)
        await asyncio.sleep(duration_s / 2)

    async def _fetch(self, start: worker.Start, duration_s: float) -> None:
        """Visit the workers in random order, and wait for the outputs of those that vanish before they are read."""
        run = self._run
        reader = map_outputs.MapOutputsReader(JOB, MAP)
        await self._update(reader, start.inputs[0].version)
        missing = set(range(run.load.maps))
        while True:
            by_address: dict[str, list[int]] = {}
            for number in missing:
                by_address.setdefault(reader.outputs.owners[reader.outputs.owner[number]].address, []).append(number)
            for address in random.sample(list(by_address), len(by_address)):
                if address in run.addresses:
                    await asyncio.sleep(duration_s * len(by_address[address]) / run.load.maps)
                if address in run.addresses:
                    missing.difference_update(by_address[address])
            if not missing:
                return
            await self._wait(start, reader, missing)

    async def _wait(self, start: worker.Start, reader: "map_outputs.MapOutputsReader", missing: set[int]) -> None:
        """Lend the slot and poll the locations, as an agent does once its pauses have reached their longest."""
        resumed = self._resumed[start.token] = asyncio.Event()
        self.perform(self.core.wait(start.token))
        self._session.send_heartbeat()
        while True:
            await asyncio.sleep(1.0)
            await self._update(reader, 0)
            if map_outputs.is_worth_fetching(reader.outputs, missing):
                break
        self.perform(self.core.wake(start.token))
        await resumed.wait()


# --- runs -------------------------------------------------------------------------------------------------------------


class Run:
    def __init__(self, directory: Path, load: Load, masters: list[subprocess.Popen[bytes]]) -> None:
        self.load = load
        self.cluster = ClusterDir.read(directory)
        self.settings = self.cluster.settings()
        self.token = self.cluster.token
        self.addresses: set[str] = set()  # Of the workers that have not vanished.
        self.sessions = 0  # Registrations.
        self.located: set[int] = set()  # The reduces whose workers have downloaded the locations.
        self.may_finish_maps = asyncio.Event()  # These two separate the start of the reduces from other load.
        self.may_reduce = asyncio.Event()
        self.figures: dict[str, float] = {}
        self._masters = masters
        self._client = masters_of(self.cluster)
        self._workers: list[SimulatedWorker] = []
        self._created = 0
        self._rng = random.Random(load.seed)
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
        """Return a task's run time, which is the same for all its attempts and in all versions."""
        rng = random.Random(f"{self.load.seed} {start.kind} {start.attempt.partition}")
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
        return worker.CommitTaskResult(attempt, start.token, "done")

    async def _read_masters(self) -> list[Reading]:
        lines = [await asyncio.to_thread(master.stdout.readline) for master in self._masters]
        return [msgspec.json.decode(line, type=Reading) for line in lines]

    async def _measure(self, phase: str = "") -> list[float]:
        """Return the masters' CPU seconds since the last call, the leader's first. Record the longest stall of any."""
        for master in self._masters:
            master.send_signal(signal.SIGUSR1)
        readings = await self._read_masters()
        if phase:
            self.figures[f"longest stall, {phase}, ms"] = max(reading.stall_ms for reading in readings)
        return [reading.cpu_s for reading in sorted(readings, key=lambda reading: not reading.leads)]

    async def _cores(self, seconds: float) -> list[float]:
        """Return the masters' loads over the next seconds, the leader's first."""
        await self._measure()
        began = time.monotonic()
        await asyncio.sleep(seconds)
        return [cpu_s / (time.monotonic() - began) for cpu_s in await self._measure()]

    async def _until(self, is_true: Callable[[], bool], limit_s: float = NO_TIMEOUT_S) -> None:
        deadline = time.monotonic() + limit_s
        while not is_true() and time.monotonic() < deadline:
            await asyncio.sleep(0.05)

    async def _until_done(self, stage: int, tasks: int, limit_s: float = NO_TIMEOUT_S) -> int:
        """Wait until so many tasks of a stage are done, or for `limit_s`. Return the number that is done."""
        deadline = time.monotonic() + limit_s
        while True:
            status = await self._client.call(client.GetJob(JOB))
            if status.error is not None:
                raise SystemExit(f"the job failed: {status.error}")
            done = status.stages[stage].done
            if done >= tasks or time.monotonic() > deadline:
                return done
            await asyncio.sleep(0.25)

    def _add_worker(self) -> None:
        self._workers.append(SimulatedWorker(self, self._created))
        self._created += 1

    async def _join(self) -> None:
        while len(self._workers) < self.load.workers:
            for _ in range(min(20, self.load.workers - len(self._workers))):
                self._add_worker()
            await self._until(lambda: self.sessions >= len(self._workers) - 20)
        await self._until(lambda: all(one.core.session for one in self._workers))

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

    async def _count_listed_workers(self) -> int:
        """Return the number of workers that `cluster status` would show, or 0 if it fails."""
        try:
            page = await self._client.call(client.GetCluster())
            listed = len(page.workers)
            while getattr(page, "next", None) is not None:
                page = await self._client.call(client.GetCluster(after=page.next))
                listed += len(page.workers)
        except JobrunnerError:
            return 0
        return listed

    async def idle(self) -> None:
        """Measure the load of liveness. Only the part that workers cause is slowed down by stretched timers."""
        empty, *_ = await self._cores(self.load.idle_s / 4)
        await self._join()
        await asyncio.sleep(self.load.idle_s / 2)  # The workers learn the intervals for a cluster of this size.
        cores, *_ = await self._cores(self.load.idle_s)
        self.figures["idle leader at default timers, cores"] = empty + (cores - empty) * self.load.stretch

    async def job(self) -> None:
        load = self.load
        epoch = self._client.leader_epoch
        await self._join()
        await self._measure("registration")
        idle_cores = await self._cores(load.idle_s)
        await self._submit()
        await self._until_done(0, load.maps // 3)
        first_cpu_s, *_ = await self._measure("first third of the maps")
        self.figures["workers in cluster status"] = await self._count_listed_workers()
        await self._until_done(0, load.maps - 1)
        other_cpu_s, *_ = await self._measure("other maps and cluster status")
        self.figures["leader's CPU per map, ms"] = 1000 * (first_cpu_s + other_cpu_s) / load.maps
        began = time.monotonic()
        self.may_finish_maps.set()
        await self._until(lambda: len(self.located) >= min(load.reduces, load.workers * load.slots), load.limit_s)
        self.figures["reduces with locations"] = len(self.located)
        cpu_s = await self._measure("start of the reduces")
        elapsed_s = time.monotonic() - began
        self.figures["leader's CPU for locations, s"] = cpu_s[0] - idle_cores[0] * elapsed_s
        self.figures["all masters' CPU for locations, s"] = sum(cpu_s) - sum(idle_cores) * elapsed_s
        self.may_reduce.set()
        self.figures["reduces done"] = await self._until_done(1, load.reduces, load.limit_s)
        await asyncio.sleep(load.idle_s)
        await self._measure("reduces and commit")
        self.figures["changes of leader"] = self._client.leader_epoch - epoch
        self.figures["expired sessions"] = self.sessions - load.workers

    async def losses(self) -> None:
        load = self.load
        self.may_finish_maps.set()
        self.may_reduce.set()
        await self._join()
        await self._submit()
        await self._until_done(0, load.maps)
        began = time.monotonic()
        lost = 0
        while True:
            until_s = load.limit_s
            if load.lose_every_s:
                until_s = min(until_s, (lost + 1) * load.lose_every_s)
            done = await self._until_done(1, load.reduces, began + until_s - time.monotonic())
            if done == load.reduces or until_s == load.limit_s:
                break
            await self._workers.pop(self._rng.randrange(len(self._workers))).stop()
            self._add_worker()
            lost += 1
        self.figures["reduce stage, s"] = time.monotonic() - began
        self.figures["reduces done"] = done
        self.figures["workers lost"] = lost

    async def main(self) -> None:
        try:
            await self._read_masters()
            await self._client.call(client.GetCluster())
            await self._until(lambda: self._client.leader_epoch > 0)
            await self._measure()
            await getattr(self, self.load.mode)()
        finally:
            await asyncio.gather(self._client.close(), *(one.stop() for one in self._workers))


def run_load(directory: Path, load: Load) -> None:
    raise_descriptor_limit()
    gc.set_threshold(200_000, 100, 100)  # Otherwise collections take most of this process's time.
    logging.disable(logging.WARNING)
    masters = start_masters(directory, load)

    async def run() -> None:
        one = Run(directory, load, masters)
        await one.main()
        print(json.dumps(one.figures))

    try:
        run_loop(run())
    finally:
        for master in masters:
            master.kill()
            master.wait()


def main() -> None:
    role, directory, *arguments = sys.argv[1:]
    if role == "master":
        number, mode = arguments
        sys.exit(run_probed_master(Path(directory), int(number), mode=mode))
    run_load(Path(directory), msgspec.json.decode(arguments[0], type=Load))


if __name__ == "__main__":
    main()
