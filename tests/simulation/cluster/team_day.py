"""A day of multi-user load on one cluster, with the real state, controller and scheduler, and stub workers.

    python -m tests.simulation.cluster.team_day [SEED] [JOBS]

Users submit many short jobs and some with hundreds of tasks. Workers fail and rejoin, and leaders change. There are no
sockets or disks, and time advances from event to event. `TeamDay.run` checks that:

- every job ends, and each output partition was computed from all map output;
- a queue or user that has demanded slots for longer than the longest task has its guaranteed share;
- a job with runnable tasks waits only if no slot is free or it is at its limit.
"""

import sys
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random
from zlib import crc32

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.scheduling.fair_share import QueueRule, SharingRules
from jobrunner.master.state.commands import (
    AnyCommand,
    CommandEntry,
    EndAttempts,
    Prioritize,
    PutChunk,
    RegisterSession,
    Submit,
)
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.client import JobState, StageSpec, SubmitJob
from jobrunner.protocol.values import HostInfo, OutputFile, Priority, TaskKind
from jobrunner.protocol.worker import (
    CommitOutcome,
    CommitTaskResult,
    HeldAttempt,
    Instruct,
    MapResult,
    OutputResult,
    Reclaim,
    Start,
    Stop,
)
from jobrunner.protocol.worker import WorkerHeartbeat as Heartbeat
from jobrunner.support.errors import SessionEnded
from jobrunner.support.ids import Epoch, JobId, SessionId, StageName, Token, job_id_from_number
from jobrunner.support.settings.structs import SessionSection, Settings
from tests.support.masters.fake_cluster import waiting_for
from tests.support.masters.stage_graphs import shuffle_from

MAP, REDUCE = StageName("map"), StageName("reduce")
HOUR_S = 3600.0
TASK_S_MAX = 600.0
RULES = SharingRules({"default": QueueRule(0.3), "etl": QueueRule(0.5), "web": QueueRule(0.2, share_max=0.5)})
TIMES = SessionSection(ttl_ms=120_000, heartbeat_ms=30_000)

# Tolerated slot deficit, caused by aging and by other jobs' continuing reduces.
SLACK = 3


class TeamWorker:
    """Runs attempts in token order, up to its slot count. Commit tasks need no slot."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.sequence = 0
        self.held: dict[Token, Start] = {}
        self.running: set[Token] = set()


class TeamDay:
    def __init__(self, seed: int, *, jobs: int, users: int = 20, workers: int = 25, slots: int = 4) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.state = MasterState()
        self.epoch = 0
        self.marks: Counter[str] = Counter()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._workers: dict[SessionId, TeamWorker] = {}
        self._wants_since: dict[object, float] = {}
        self._short: dict[object, str] = {}  # Queues and users below their share at the last check.
        self._submitted = 0
        self._jobs, self._users, self._slots = jobs, users, slots
        self._awake = False

        self._lead()
        self._apply(PutChunk(blob_hash(b"x"), 0, 1, b"x"))
        for number in range(workers):
            self._join(number)

        # Submissions peak in the morning and afternoon.
        for _ in range(jobs):
            hour = self.rng.choice((self.rng.gauss(10, 1.5), self.rng.gauss(15, 2), self.rng.uniform(0, 23)))
            self._at(min(23.0, max(0.0, hour)) * HOUR_S, self._submit)
        for hour in range(1, 24):
            self._at(hour * HOUR_S + self.rng.uniform(0, 3000), self._lead)
        self._at(60.0, self._look)

    def run(self) -> Counter[str]:
        """Simulate the day until all jobs end. Return event counts."""
        while self._submitted < self._jobs or any(not job.ended for job in self.state.jobs.values()):
            assert self.now < 100 * HOUR_S, f"unfinished jobs: {[id for id, job in self.state.active.items()][:10]}"
            self.now, _, event = heappop(self._events)
            event()
        assert self.state.ended_counts == {JobState.COMMITTED: self._jobs}
        return self.marks

    def _at(self, when: float, event: Callable[[], None]) -> None:
        heappush(self._events, (max(when, self.now), next(self._numbers), event))

    # --- masters -----------------------------------------------------------------------------------------------------

    def _lead(self) -> None:
        """Start a new leader, which has only the replicated state."""
        self.epoch += 1
        limits = LeaderLimits(
            TIMES.ttl_ms / 1000, 8, self._jobs, gap_s=1e9, sharing=RULES, settings=Settings(session=TIMES)
        )
        self.leader = Controller(Epoch(self.epoch), self.now, limits)
        for session, worker in self._workers.items():
            worker.sequence = 0
            self._heartbeat(session)
        self._wants_since.clear()
        self.marks["leader"] += 1

    def _apply(self, command: AnyCommand) -> object:
        result = apply_entry(self.state, CommandEntry(1, int(self.now * 1000), Epoch(self.epoch), command))
        if isinstance(result, Exception):
            raise result
        self._wake()
        return result

    def _wake(self) -> None:
        if not self._awake:
            self._awake = True
            self._at(self.now + 0.002, self._tick)

    def _tick(self) -> None:
        self._awake = False
        proposals, instructs = self.leader.tick(self.state, self.now)
        for proposal in proposals:
            self._apply(proposal.command)
            self.leader.proposal_completed(proposal.key)
        for instruct in instructs:
            self._follow(instruct)

    # --- workers -----------------------------------------------------------------------------------------------------

    def _join(self, number: int) -> None:
        directory = f"{number}-{self.now}"
        command = RegisterSession(directory, "p", number, f"w{number}", 1, HostInfo("h", "b", "n"), self._slots)
        session = self._apply(command)
        assert isinstance(session, int)
        self._workers[SessionId(session)] = TeamWorker(self._slots)
        self._heartbeat(SessionId(session))
        self._at(self.now + self.rng.expovariate(1 / (12 * HOUR_S)), lambda: self._lose(SessionId(session), number))

    def _lose(self, session: SessionId, number: int) -> None:
        """Lose a machine and its disk, and add a replacement."""
        self.marks["worker lost"] += 1
        del self._workers[session]
        self._at(self.now + self.rng.uniform(10, 1200), lambda: self._join(number))

    def _heartbeat(self, session: SessionId) -> None:
        worker = self._workers.get(session)
        if worker is None:
            return
        held = [HeldAttempt(token, token in worker.running) for token in worker.held]
        self.leader.on_heartbeat(Heartbeat(session, Epoch(self.epoch), worker.sequence, held), self.now)
        self._wake()

    def _heartbeat_all(self) -> None:
        for session in list(self._workers):
            self._heartbeat(session)

    def _follow(self, instruct: Instruct) -> None:
        worker = self._workers.get(instruct.session)
        if worker is None:
            return
        worker.sequence = instruct.sequence
        for item in instruct.items:
            if isinstance(item, Start):
                worker.held[item.token] = item
            elif isinstance(item, Stop):
                worker.held.pop(item.token, None)
                worker.running.discard(item.token)
            elif isinstance(item, Reclaim) and item.token not in worker.running:
                worker.held.pop(item.token, None)
        self._fill(instruct.session, worker)
        if instruct.wants_heartbeat:
            self._heartbeat(instruct.session)

    def _fill(self, session: SessionId, worker: TeamWorker) -> None:
        busy = sum(worker.held[token].kind in (TaskKind.MAP, TaskKind.REDUCE) for token in worker.running)
        for token, start in list(worker.held.items()):
            is_task = start.kind in (TaskKind.MAP, TaskKind.REDUCE)
            if token in worker.running or (is_task and busy >= worker.slots):
                continue
            busy += is_task
            worker.running.add(token)
            seconds = self._seconds(start) if is_task else 0.05
            read = self.state.jobs[start.attempt.job].stages[MAP].digest_sum if start.kind is TaskKind.REDUCE else 0
            self._at(self.now + seconds, lambda s=start, t=seconds, r=read: self._end(session, s, t, r))  # type: ignore[misc]

    def _seconds(self, start: Start) -> float:
        """Return a task's duration, from 0.1 s to 10 min. Tasks of one job take similar times."""
        job, task = crc32(start.attempt.job.encode()) / 2**32, crc32(str(start.attempt.task).encode()) / 2**32
        return min(TASK_S_MAX, 0.1 * 6_000**job * (0.5 + task))

    def _end(self, session: SessionId, start: Start, seconds: float, read: int) -> None:
        worker = self._workers.get(session)
        if worker is None or start.token not in worker.running:
            return

        item: MapResult | OutputResult | CommitTaskResult
        if start.kind is TaskKind.MAP:
            item = MapResult(start.attempt, start.token, crc32(str(start.attempt.task).encode()), 1, 1, {"maps": 1})
        elif start.kind is TaskKind.REDUCE:
            files = [OutputFile("main", f"part-{start.attempt.partition}", 1, 1, "crc32:0")]
            item = OutputResult(start.attempt, start.token, files, read, {"reduces": 1})
        else:
            item = CommitTaskResult(start.attempt, start.token, CommitOutcome.DONE)

        del worker.held[start.token]
        worker.running.discard(start.token)
        try:
            self._apply(EndAttempts(session, [item]))
        except SessionEnded:
            return

        run_us = 0 if isinstance(item, CommitTaskResult) else int(seconds * 1e6)
        self.leader.on_report(session, [item], run_us, self.now)
        self._fill(session, worker)

    # --- users -------------------------------------------------------------------------------------------------------

    def _submit(self) -> None:
        rng, number = self.rng, self._submitted + 1
        self._submitted = number
        # A few users submit most jobs.
        user = min(int(rng.expovariate(0.2)), self._users - 1)
        maps = rng.choice((1, 1, 2, 5, 20, 20, 100, 400 if number % 10 == 0 else 10))
        stages = [
            StageSpec(MAP, TaskKind.MAP, maps, final=False),
            StageSpec(REDUCE, TaskKind.REDUCE, max(1, maps // 10), final=True, edges=shuffle_from(MAP)),
        ]
        job, data = job_id_from_number(number), blob_hash(b"x")
        if data not in self.state.blobs.complete:
            self._apply(PutChunk(data, 0, 1, b"x"))
        submit = SubmitJob(
            job, "day", f"/out{number}", data, data, stages, 4, int(self.now * 1000), f"user{user}", 10,
            queue=("default", "etl", "web")[user % 3], priority=rng.choice([*Priority, Priority.NORMAL]),
            slots_max=rng.choice((0, 0, 0, 0, 4)),
        )  # fmt: skip
        self._apply(Submit(submit))
        if number % 20 == 0:
            self._at(self.now + 60, lambda: self._prioritize(job))

    def _prioritize(self, job: JobId) -> None:
        if not self.state.jobs[job].ended:
            self._apply(Prioritize(job, self.rng.choice(list(Priority))))

    # --- invariants --------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Check the cluster twice a minute."""
        self._heartbeat_all()
        self._at(self.now + 30, self._look)
        self._at(self.now + 0.1, self._check)

    def _check(self) -> None:
        state, counts = self.state, self.state.assigned.slots
        slots = sum(session.slots for session in state.sessions.live.values())
        free = slots - sum(counts.queues.values())

        wants: set[object] = set()
        for job in state.active.values():
            submit = job.submit
            assert job.ended or waiting_for(state, job), f"{submit.job} has no wait reason"
            capped = submit.slots_max and counts.jobs.get(submit.job, 0) >= submit.slots_max
            most = max(1, int(RULES.of(submit.queue).share_max * slots))
            if job.stages and job.state == JobState.RUNNING and job.open_stages() and not capped:
                wants.add(submit.queue)
                if counts.queues.get(submit.queue, 0) < most:
                    wants.add((submit.queue, submit.user))

        self._wants_since = {key: self._wants_since.get(key, self.now) for key in wants}
        patient = [key for key, since in self._wants_since.items() if self.now - since > TASK_S_MAX + 60]
        if any(isinstance(key, tuple) for key in patient):
            assert free <= SLACK, f"{free} slots are free while {patient} are waiting"

        short: dict[object, str] = {}
        for key in patient:
            self.marks["share checked"] += 1
            if isinstance(key, str):
                due = min(RULES.of(key).weight, RULES.of(key).share_max) * slots
                if counts.queues.get(key, 0) < due - SLACK:
                    short[key] = f"{key}: {counts.queues} of {slots}, due {due}"
            elif isinstance(key, tuple):
                users = {user for user in (*counts.users, *wants) if isinstance(user, tuple) and user[0] == key[0]}
                due = counts.queues.get(key[0], 0) / len(users)
                if counts.users.get(key, 0) < due - SLACK:
                    short[key] = f"{key}: {counts.users}, due {due}"

        lasting = [text for key, text in short.items() if key in self._short]  # Ignore transient deficits.
        assert not lasting, f"below their share for 30 s: {lasting}"
        self._short = short


if __name__ == "__main__":
    asked = [int(word) for word in sys.argv[1:]]
    print(dict(TeamDay(asked[0] if asked else 1, jobs=asked[1] if len(asked) > 1 else 2_000).run()))
