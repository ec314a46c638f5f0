"""Fake clusters with several users and queues, for tests of fair sharing."""

from collections import Counter

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.scheduling.fair_share import PRIORITY_WEIGHTS, QueueRule, SharingRules
from jobrunner.master.state.commands import Assign, Command, PutChunk, Submit
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.values import Capacity, ResourceRequest, TaskKind
from jobrunner.protocol.worker import MapResult, Start
from jobrunner.support.ids import Epoch, JobId, SessionId, job_id_from_number
from tests.support.masters.fake_cluster import MAP, FakeCluster

RULES = SharingRules({"default": QueueRule(0.2), "etl": QueueRule(0.5), "web": QueueRule(0.3, share_max=0.5)})


class SharedCluster(FakeCluster):
    """A cluster with queues. Checks the fairness of every placement if `rules` define shares."""

    def __init__(self, rules: SharingRules = RULES) -> None:
        self.rules = rules
        self.checks_turns = False
        super().__init__()

    def new_leader(self) -> None:
        super().new_leader()
        limits = LeaderLimits(ttl_s=1e9, queue_max=8, jobs_kept_max=1000, sharing=self.rules)
        self.leader = Controller(Epoch(self.epoch), self.now, limits)

    def add(self, number: int, maps: int, **more: object) -> JobId:
        """Submit a map-only job, which needs one slot for each map."""
        job, data = job_id_from_number(number), b"data"
        self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [StageSpec(MAP, TaskKind.MAP, maps, final=True, resources=more.get("resources", ResourceRequest()))]
        submit = SubmitJob(job, "x", f"/out{number}", blob_hash(data), blob_hash(data), stages, 4, 1, **more)  # type: ignore[arg-type]
        self.propose(Submit(submit))
        return job

    def propose(self, command: Command, epoch: int | None = None) -> object:
        if isinstance(command, Assign) and self.checks_turns:
            self._check_turns(command)
        return super().propose(command, epoch)

    def _check_turns(self, command: Assign) -> None:
        """Independently compute which job was furthest below its share at each placement."""
        counts, slots = self.state.assigned.slots, sum(one.slots for one in self.state.sessions.live.values())
        has: Counter[object] = Counter(counts.queues) + Counter(counts.users) + Counter(counts.jobs)
        wants = {job: sum(stage.open_count for stage in one.open_stages()) for job, one in self.state.started.items()
                 if one.phase == "running"}  # fmt: skip

        for placement in command.placements:
            if placement.stage != MAP:
                continue
            able = []
            for job in (job for job, count in wants.items() if count):
                submit = self.state.jobs[job].submit
                rule = self.rules.of(submit.queue)
                most = max(1, int(rule.share_max * slots)) if rule.share_max < 1 else slots
                if has[submit.queue] < most and (not submit.slots_max or has[job] < submit.slots_max):
                    path = (submit.queue, (submit.queue, submit.user), job)
                    able.append((path, (rule.weight, 1.0, PRIORITY_WEIGHTS[submit.priority])))

            mine = next((entry for entry in able if entry[0][2] == placement.job), None)
            assert mine is not None, f"{placement.job} exceeds its slot limit"
            for level in range(3):
                turns = {path[level]: (has[path[level]] + 1) / weights[level]
                         for path, weights in able if path[:level] == mine[0][:level]}  # fmt: skip
                assert turns[mine[0][level]] <= min(turns.values()) * 1.000001, (
                    f"{mine[0][level]} was scheduled out of turn"
                )

            for key in mine[0]:
                has[key] += 1
            wants[placement.job] -= 1

    def slots_of(self, *jobs: JobId) -> list[int]:
        return [self.state.assigned.slots.jobs.get(job, 0) for job in jobs]

    def settle(self) -> None:
        """Tick until the leader is idle, without finishing any map."""
        for _ in range(6):
            self.tick()
            self.finish_all("setup")

    def end_one(self, job: JobId, run_us: int = 1_000_000) -> None:
        """Finish a job's oldest running map."""
        session, start = min((pair for pair in self.running("map") if pair[1].attempt.job == job), key=_token)
        self.finish(session, start)
        self.leader.on_report(session, [MapResult(start.attempt, start.token, 0, 0, 0, {})], run_us, self.now)


def _token(pair: tuple[SessionId, Start]) -> int:
    return pair[1].token


QUEUES = {"default": QueueRule(0.3), "etl": QueueRule(0.3), "web": QueueRule(0.3, share_max=0.25)}


class ThreeQueueCluster(SharedCluster):
    """A cluster with the queues of QUEUES. Each slot has one CPU, and each worker one GPU."""

    def __init__(self, *workers: int) -> None:
        super().__init__(SharingRules(QUEUES))
        self.sessions = [
            self.register(name, slots, capacity=Capacity(1_000 * slots, gpus=1)) for name, slots in enumerate(workers)
        ]

    def begin(self, user: str, maps: int = 100, **more: object) -> JobId:
        job = self.add(len(self.state.jobs) + 1, maps, user=user, **more)
        self.settle()
        return job
