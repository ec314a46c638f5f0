"""Single-process benchmark of the real state machine, scheduler and leader with thousands of workers.

    python -m benchmarks.scale [--workers 10000] [--slots 1] [--tasks 1000000] [--task-ms 1000] [--map-only]
                                      [--jobs 1] [--beside TREE [--rounds 3]]

There are no sockets and no other masters. As on a leader, each entry is encoded, decoded and applied once, and each
instruction is encoded. Workers are minimal: they run their assignments, report them, and send heartbeats. Time is
simulated, and CPU time is measured. With --map-only, each task seals its own output file. With --jobs, the tasks are
divided among that many jobs.

Prints entries and messages per task, their sizes, time per task by step, the cost of a snapshot, of `status` and of a
leader change, and memory use. With --beside, this version and the one in TREE alternate, each time in a new process,
and medians and ratios are printed.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from collections import Counter, deque
from pathlib import Path
from statistics import median

import msgspec

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.leader.leases import heartbeat_ms_of
from jobrunner.master.state.commands import (
    LEVEL,
    AnyCommand,
    CommandEntry,
    EndAttempts,
    PutChunk,
    RegisterSession,
    Submit,
    decode_entry,
    encode_entry,
)
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.values import HostInfo, OutputFile, TaskKind
from jobrunner.protocol.worker import (
    CommitTaskResult,
    HeldAttempt,
    Instruct,
    MapResult,
    OutputResult,
    Report,
    Start,
    WorkerHeartbeat,
)
from jobrunner.support.ids import Epoch, Hash, SessionId, StageName, job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.support.masters.stage_graphs import shuffle_from

JOB = job_id_from_number(1)
HOST = HostInfo("host", "boot", "pids")
_encode = msgspec.msgpack.Encoder().encode


class Clock:
    """CPU seconds by activity."""

    def __init__(self) -> None:
        self.spent: Counter[str] = Counter()
        self.count: Counter[str] = Counter()
        self.bytes: Counter[str] = Counter()
        self.peak: Counter[str] = Counter()
        self._at = time.process_time()

    def restart(self) -> None:
        self._at = time.process_time()

    def charge(self, what: str, size: int = 0) -> None:
        now = time.process_time()
        self.spent[what] += now - self._at
        self.count[what] += 1
        self.bytes[what] += size
        self.peak[what] = max(self.peak[what], size)
        self._at = now


class Cluster:
    def __init__(self, workers: int, slots: int, task_s: float) -> None:
        self.state = MasterState()
        self.clock = Clock()
        self.now = 0.0
        self._map_only = False
        self._settings = Settings()
        self._slots, self._task_s = slots, task_s
        self._running: dict[SessionId, deque[Start]] = {}
        self._free_at: dict[SessionId, float] = {}
        self._beat_at: dict[SessionId, float] = {}
        self._sequence: dict[SessionId, int] = {}
        self.lead(1)
        for number in range(workers):
            id = self.propose(RegisterSession(f"{number:032x}", "p", number, f"10.0.0.1:{number}", 1, HOST, slots))
            assert isinstance(id, int)
            session = SessionId(id)
            self._running[session] = deque()
            self._free_at[session] = self._sequence[session] = 0
            self._beat_at[session] = number / workers * self.beat_s(workers)

    def beat_s(self, workers: int) -> float:
        return heartbeat_ms_of(self._settings.session, workers) / 1000

    def lead(self, epoch: int) -> None:
        self.epoch = Epoch(epoch)
        section = self._settings
        limits = LeaderLimits(section.session.ttl_ms / 1000, section.worker.queue_max, section.limits.jobs_kept_max)
        self.leader = Controller(self.epoch, self.now, limits)
        self._sequence = dict.fromkeys(self._sequence, 0)

    def propose(self, command: AnyCommand) -> object:
        name = type(command).__name__
        self.clock.restart()
        data = encode_entry(CommandEntry(LEVEL, 0, self.epoch, command))
        self.clock.charge(f"encode {name}", len(data))
        entry = decode_entry(data)
        self.clock.charge(f"decode {name}")
        result = apply_entry(self.state, entry)
        self.clock.charge(f"apply {name}")
        if isinstance(result, Exception):
            raise result
        return result

    def submit(self, tasks: int, *, map_only: bool, number: int = 0) -> None:
        self.propose(PutChunk(blob_hash(b"plan"), 0, 4, b"plan"))
        stages = [StageSpec(StageName("map"), TaskKind.MAP, tasks, final=map_only)]
        if not map_only:
            stages.append(
                StageSpec(StageName("reduce"), TaskKind.REDUCE, 1, final=True, edges=shuffle_from(StageName("map")))
            )
        self._map_only = map_only
        plan = Hash(blob_hash(b"plan"))
        job = job_id_from_number(number + 1)
        user = f"user{number % 20}"
        self.propose(Submit(SubmitJob(job, "scale", f"/out{number}", plan, plan, stages, 4, 0, user)))

    def turn(self) -> None:
        """Process due heartbeats and finished attempts, then tick the leader until it is idle."""
        self.now += 0.05
        for session in self._running:
            if self._beat_at[session] <= self.now:
                self._beat(session)
            if self._running[session] and self._free_at[session] <= self.now:
                self._report(session)
        while self._tick():
            pass

    def _beat(self, session: SessionId) -> None:
        held = [HeldAttempt(start.token, False) for start in self._running[session]]
        beat = WorkerHeartbeat(session, self.epoch, self._sequence[session], held)
        self._beat_at[session] = self.now + self.beat_s(len(self._running))
        self.clock.restart()
        self.clock.charge("worker", len(_encode(beat)))
        self.leader.on_heartbeat(beat, self.now)
        self.clock.charge("beat", len(_encode(beat)))

    def _report(self, session: SessionId) -> None:
        queue = self._running[session]
        count = min(len(queue), max(self._slots, int(0.05 / self._task_s)))
        items = [_end_of(queue.popleft(), map_only=self._map_only) for _ in range(count)]
        self._free_at[session] = self.now + self._task_s
        run_us = int(self._task_s * 1e6) * count
        self.clock.charge("worker")
        self.clock.charge("report", len(_encode(Report(session, items, run_us))))
        self.propose(EndAttempts(session, items))
        self.leader.reported(session, items, run_us, self.now)
        self.clock.charge("reported")

    def _tick(self) -> bool:
        self.clock.restart()
        proposals, instructs = self.leader.tick(self.state, self.now)
        self.clock.charge("tick")
        for proposal in proposals:
            self.propose(proposal.command)
            self.leader.settled(proposal.key)
        for instruct in instructs:
            self.clock.restart()
            self.clock.charge("instruct", len(_encode(instruct)))
            self._follow(instruct)
        return bool(proposals or instructs)

    def _follow(self, instruct: Instruct) -> None:
        session = instruct.session
        self._sequence[session] = instruct.sequence
        starts = [item for item in instruct.items if isinstance(item, Start)]
        if not self._running[session]:
            self._free_at[session] = self.now + self._task_s
        self._running[session].extend(starts)
        self.clock.charge("worker")

    @property
    def done(self) -> int:
        return sum(job.stages[StageName("map")].done for job in self.state.jobs.values())


def _end_of(start: Start, *, map_only: bool) -> "MapResult | OutputResult | CommitTaskResult":
    counters = {"input.records": 1000, "input.bytes": 100_000}
    if start.kind is TaskKind.REDUCE or (start.kind is TaskKind.MAP and map_only):
        name = f"part-{start.attempt.partition:05}.txt"
        file = OutputFile("main", name, 1000, 100_000, f"crc32:{start.token:08x}")
        return OutputResult(start.attempt, start.token, [file], 0, counters)
    if start.kind is TaskKind.MAP:
        return MapResult(start.attempt, start.token, 0, 0, 1000, counters)
    return CommitTaskResult(start.attempt, start.token, "done")


def resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize() / 2**20


def report(cluster: Cluster, tasks: int) -> None:
    clock = cluster.clock
    mine = {name: spent for name, spent in clock.spent.items() if name != "worker"}
    whole = sum(mine.values())
    print(f"\nCPU time of the leader: {whole:.1f} s for {tasks} tasks, {1e6 * whole / tasks:.1f} us a task, "
          f"{tasks / whole:.0f} decisions/s")  # fmt: skip
    print(f"{'':24}{'times':>9}{'us a task':>11}{'bytes a task':>14}{'largest':>9}")
    for name, spent in sorted(mine.items(), key=lambda item: -item[1]):
        if spent > 0.01:
            print(f"{name:24}{clock.count[name]:9}{1e6 * spent / tasks:11.2f}{clock.bytes[name] / tasks:14.1f}"
                  f"{clock.peak[name]:9}")  # fmt: skip


def measured(what: str, action: "object", times: int = 3) -> object:
    """Run an action several times and print its best time."""
    best, result = float("inf"), None
    for _ in range(times):
        began = time.process_time()
        result = action()  # type: ignore[operator]
        best = min(best, time.process_time() - began)
    print(f"{what}: {1000 * best:.1f} ms")
    return result


def figures(cluster: Cluster, asked: argparse.Namespace) -> dict[str, float]:
    """Return the metrics that --beside compares. Worker registration is a one-time cost and is excluded."""
    spent = cluster.clock.spent
    joining = sum(seconds for name, seconds in spent.items() if name.endswith(RegisterSession.__name__))
    return {
        "ticks, us a task": 1e6 * spent["tick"] / asked.tasks,
        "whole leader, us a task": 1e6 * (spent.total() - spent["worker"] - joining) / asked.tasks,
        "one tick, ms": 1e3 * spent["tick"] / cluster.clock.count["tick"],
        "registration, us a worker": 1e6 * joining / asked.workers,
        "simulated time, s": cluster.now,
    }


def compare(other: Path, rounds: int) -> None:
    """Run this file against the master code of both versions."""
    if not (other / "jobrunner").is_dir():  # Otherwise the installed version would be measured.
        sys.exit(f"--beside: found {other}, allowed: a directory that contains the package jobrunner")
    trees = other.resolve(), Path(__file__).resolve().parents[1]
    runs: tuple[list[dict[str, float]], ...] = [], []
    for number in range(rounds):
        for side in (1, 0) if number % 2 else (0, 1):
            command = [sys.executable, __file__, *sys.argv[1:], "--json"]
            printed = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(trees[side])})
            runs[side].append(json.loads(printed))
    print(f"{f'median [range] of {rounds}':28}{other.name:>28}{'this version':>28}{'ratio':>8}")
    for name in runs[0][0]:
        theirs, ours = ([run[name] for run in side] for side in runs)
        cells = (f"{median(one):.1f} [{min(one):.1f}..{max(one):.1f}]".rjust(28) for one in (theirs, ours))
        print(f"{name:28}{''.join(cells)}{median(ours) / median(theirs):8.2f}")


def submit_all(cluster: Cluster, asked: argparse.Namespace) -> None:
    for number in range(asked.jobs):
        cluster.submit(asked.tasks // asked.jobs, map_only=asked.map_only, number=number)


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--workers", type=int, default=10_000)
    words.add_argument("--slots", type=int, default=1)
    words.add_argument("--tasks", type=int, default=1_000_000)
    words.add_argument("--task-ms", type=int, default=1_000)
    words.add_argument("--map-only", action="store_true")
    words.add_argument("--jobs", type=int, default=1)
    words.add_argument("--beside", type=Path, metavar="TREE", help="a checkout of another version")
    words.add_argument("--rounds", type=int, default=3)
    words.add_argument("--json", action="store_true", help="print only what --beside compares")
    asked = words.parse_args()
    asked.tasks -= asked.tasks % asked.jobs
    if asked.json:
        cluster = Cluster(asked.workers, asked.slots, asked.task_ms / 1000)
        submit_all(cluster, asked)
        while cluster.done < asked.tasks:
            cluster.turn()
        print(json.dumps(figures(cluster, asked)))
    elif asked.beside:
        compare(asked.beside, asked.rounds)
    else:
        show_all(asked)


def show_all(asked: argparse.Namespace) -> None:
    began_mib = resident_mib()
    cluster = Cluster(asked.workers, asked.slots, asked.task_ms / 1000)
    workers_mib = resident_mib()
    print(f"memory: {1024 * (workers_mib - began_mib) / asked.workers:.2f} KiB a worker")
    submit_all(cluster, asked)
    halfway = False
    while cluster.done < asked.tasks:
        cluster.turn()
        if cluster.done >= asked.tasks // 2 and not halfway:
            halfway = True
            report(cluster, cluster.done)
            show_state(cluster, "half way")
            cluster.lead(2)  # A new leader has only the replicated state, so all workers report again.
            measured("  first turn of a new leader", cluster.turn, 1)
    job_mib = resident_mib()
    report(cluster, asked.tasks)
    show_state(cluster, "all maps done")
    print(f"memory: {1024 * 1024 * (job_mib - workers_mib) / asked.tasks:.0f} bytes a task; {job_mib:.0f} MiB in all, "
          f"peak {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB with snapshots")  # fmt: skip


def show_state(cluster: Cluster, when: str) -> None:
    print(f"\n{when}:")
    data = measured("  snapshot encoded", lambda: SnapshotEncoder().encode(cluster.state))
    assert isinstance(data, bytearray)
    print(f"  snapshot: {len(data) / 2**20:.1f} MiB")
    measured("  snapshot decoded", lambda: decode_state(data))
    status = measured("  status", lambda: job_status(cluster.state, cluster.state.jobs[JOB]))
    print(f"  status: {len(_encode(status))} bytes")


if __name__ == "__main__":
    sys.exit(main())
