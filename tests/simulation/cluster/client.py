"""A simulated client that submits jobs, retries requests, kills some jobs and waits for all.

It checks its responses: an acknowledged job is never lost, and a reported final state never changes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from random import Random
from typing import TYPE_CHECKING, Any
from zlib import crc32

import msgspec
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.protocol.client import (
    GetJob,
    HaveBlobs,
    HostRules,
    KillJob,
    PrioritizeJob,
    PutBlob,
    StageSpec,
    SubmitJob,
    SubmitWithBlobs,
    WorkRetention,
)
from jobrunner.protocol.locations import encode_locations
from jobrunner.protocol.messages import LeaderChanged
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import InputPath, Priority, ResourceRequest, TaskKind
from jobrunner.support.errors import JobrunnerError, OutputBusy, RequestRefused
from jobrunner.support.ids import AttemptId, Hash, JobId, StageName, TaskId
from jobrunner.support.spec.plan_values import DataHost
from tests.simulation.cluster.balanced import BALANCED_GRAPHS
from tests.simulation.cluster.faults import QUEUES
from tests.simulation.cluster.network import Actor, Caller
from tests.simulation.consensus.world import MS
from tests.support.masters.stage_graphs import GRAPHS, SHAPES, chain_of, shuffle_from

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld

MAP, REDUCE = StageName("map"), StageName("reduce")
CHAIN = tuple(StageName(name) for name in ("1-map", "1-reduce", "2-map", "2-reduce"))
CODE = b"code of all jobs"
GIB = 1 << 30


@dataclass(frozen=True)
class SimJob:
    """A job description. The maps of a `fickle` job are nondeterministic."""

    id: JobId
    output: str
    maps: int
    reduces: int
    fickle: bool
    failures_max: int
    replace: bool = False  # May replace another job's output.
    empty: float = 0.0  # Fraction of maps with empty output.
    graph: str = ""  # A key of GRAPHS, or "" for a linear job.
    stage_count: int = 0  # If it is set, `graph` is a key of SHAPES.
    given_stages: tuple[StageSpec, ...] = ()  # If set, the job has these, with their own requests and no limits.

    def hosts(self, partition: int) -> list[DataHost]:
        """Return a split's hosts: none, two that may have no worker, or one that is private to worker 0."""
        # Most jobs have no hosts at all.
        if self.given_stages or crc32(b"located" + self.id.encode()) % 3:
            return []
        # A worker could not report that it lacks a split which is not among the job's input paths.
        if self.stage_count and partition >= self.maps:
            return []
        number = crc32(f"hosts {self.id}/{partition}".encode())
        replicas = [DataHost(f"w{number // 3 % 6}"), DataHost(f"w{number // 18 % 6}")]
        return ([], replicas, [DataHost("w0", is_private=True)])[number % 3]

    def locations(self, stage: StageSpec) -> bytes:
        splits = range(stage.first_split, stage.first_split + stage.tasks) if stage.reads_splits else ()
        return encode_locations(map(self.hosts, splits))

    @property
    def blobs(self) -> list[bytes]:
        return [CODE, self.plan, *filter(None, map(self.locations, self.stages))]

    @property
    def map_only(self) -> bool:
        return not self.reduces

    @property
    def plan(self) -> bytes:
        return b"plan of " + self.id.encode()

    @property
    def split(self) -> bool:
        """True if partition 0 is heavily skewed. Derived from the id, so that it consumes no random numbers."""
        return self.is_balanced or (self.reduces > 1 and crc32(self.id.encode()) % 3 == 0)

    @property
    def is_balanced(self) -> bool:
        return self.graph in BALANCED_GRAPHS

    @property
    def has_checkpoint(self) -> bool:
        return crc32(b"checkpoint" + self.id.encode()) % 5 == 0

    @property
    def keeps(self) -> WorkRetention | None:
        """With WORKERS, a draining worker hands its output over. Simulated attempts recompute it instead of copying."""
        if self.has_checkpoint:
            return WorkRetention.CHECKPOINT
        return (None, WorkRetention.WORKERS)[crc32(b"keeps" + self.id.encode()) % 2]

    @property
    def chained(self) -> int:
        """Number of stages of a two-step job (3 if the second step is map-only), or 0 for a one-step job."""
        return 3 + crc32(b"chain" + self.id.encode()) % 2 if self.reduces and crc32(self.id.encode()) % 3 == 1 else 0

    @cached_property
    def stages(self) -> list[StageSpec]:
        if self.given_stages:
            return list(self.given_stages)
        if self.stage_count:
            return SHAPES[self.graph](self.stage_count, self.reduces)
        if self.graph:
            return (GRAPHS | BALANCED_GRAPHS)[self.graph](self.maps, self.reduces)
        if self.map_only:
            return [StageSpec(MAP, TaskKind.MAP, self.maps, final=True)]
        if not self.chained:
            return [
                StageSpec(MAP, TaskKind.MAP, self.maps, final=False),
                StageSpec(REDUCE, TaskKind.REDUCE, self.reduces, final=True, edges=shuffle_from(MAP)),
            ]
        names = CHAIN[: self.chained]
        kinds = (TaskKind.MAP, TaskKind.REDUCE, TaskKind.MAP, TaskKind.REDUCE)
        return chain_of(*zip(names, kinds, (self.maps, self.reduces, self.reduces, self.reduces), strict=False))

    def schema_of(self, output: str, partition: int) -> str:
        """Return the schema that a partition's own values need, or "" for text. No schema fits two outputs."""
        is_table = crc32(b"table" + self.id.encode()) % 2
        types = ("null", "int", "float") if output == "main" else ("null", "str", "str")
        return f'["str","{types[partition % 3]}"]' if is_table else ""

    def stage(self, name: StageName) -> StageSpec | None:
        """Return a submitted stage, or None for a commit stage."""
        return next((spec for spec in self.stages if spec.name == name), None)

    def output_partition(self, task: AttemptId | TaskId) -> int:
        """Return the job-wide number of a final task's partition."""
        earlier = takewhile(lambda spec: spec.name != task.stage, self.stages)
        return sum(spec.tasks for spec in earlier if spec.final) + task.partition

    def made(self, stage: StageName, partition: int, input_digest: int) -> int:
        """Return the output digest of a task in a later stage, which depends on its input digest."""
        return crc32(f"{self.id}/{stage}/{partition}/{input_digest}".encode()) << 20 | 1

    def digest(self, partition: int, token: int, rng: Random) -> int:
        """Return a map's output digest, which is deterministic unless the job is fickle."""
        number = crc32(f"{self.id}/{partition}".encode())
        digest = 0 if number % 1000 < 1000 * self.empty else number << 20
        return digest + (rng.randint(0, 2) if self.fickle else 0)

    @property
    def resources(self) -> ResourceRequest:
        """The resource request of each task. Worker 0 can always satisfy it."""
        number = crc32(b"needs" + self.id.encode())
        return (
            ResourceRequest(number % 4 * 1_000, number // 7 % 3 * GIB, number // 11 % 3 * 1_000)
            if number % 3 == 0
            else ResourceRequest()
        )

    @property
    def sharing(self) -> dict[str, Any]:
        """The job's fair-share options."""
        number = crc32(b"share" + self.id.encode())
        return {
            "queue": ("default", *QUEUES)[number % 3],
            "user": ("", "ann", "bob")[number // 3 % 3],
            "priority": tuple(Priority)[number // 9 % 5],
            "slots_max": (0, 0, 1, 2)[number // 45 % 4],
        }

    def submit(self, submitted_ms: int) -> SubmitJob:
        inputs = tuple(InputPath(f"/in{number}", number, number, number + 1) for number in range(self.maps))
        stages = [replace(stage, resources=self.resources) for stage in self.stages]
        if crc32(b"mixed" + self.id.encode()) % 3 == 0:
            stages[1::2] = self.stages[1::2]
        stages = [replace(stage, is_expensive=crc32(f"{self.id}/{stage.name}".encode()) % 5 == 0) for stage in stages]
        submit = SubmitJob(
            self.id, "sim", self.output, blob_hash(self.plan), blob_hash(CODE), stages, self.failures_max,
            submitted_ms, attempts_kept_max=self.maps + 4,
            resources=self.resources, rules=HostRules(inputs, losses_max=5, access_timeout_ms=2_500),
            keeps=self.keeps, **self.sharing,
        )  # fmt: skip
        if self.given_stages:
            return replace(submit, stages=self.stages, resources=ResourceRequest(), queue="default", slots_max=0)
        for position, blob in enumerate(map(self.locations, self.stages)):
            submit = submit.with_locations(blob_hash(blob), position) if blob else submit
        return submit


class SimClient(Actor):
    def __init__(self, world: ControlWorld, name: str) -> None:
        super().__init__(world, name)
        self.jobs: list[SimJob] = []
        self.acknowledged: set[JobId] = set()
        self.cleaned_up: set[JobId] = set()
        self.begin()
        self.caller = Caller(self)

    def pushed(self, message: msgspec.Struct) -> None:
        if isinstance(message, LeaderChanged):
            self.caller.leader_is(message.epoch, message.address)

    def submit(self, job: SimJob) -> None:
        self.jobs.append(job)
        self.world.outputs.submit(job.id)
        self.world.note(f"{self.name} submits {job}")
        self._put(job)

    def _ask(
        self, message: msgspec.Struct, then: Callable[[msgspec.Struct], None], refused: Callable[[JobrunnerError], None]
    ) -> None:
        self.caller.ask(message, then, refused)

    def _put(self, job: SimJob) -> None:
        """Upload each blob in two chunks, then submit. Start over if a blob is missing by then.

        Half of the jobs send their blobs with the submission instead.
        """
        if crc32(b"blobs" + job.id.encode()) % 2:
            self._submit(job, {blob_hash(data): data for data in job.blobs})
            return
        messages: list[msgspec.Struct] = [HaveBlobs([blob_hash(CODE), blob_hash(job.plan)])]
        for data in job.blobs:
            cut = len(data) // 2
            messages += [
                PutBlob(blob_hash(data), 0, len(data), data[:cut]),
                PutBlob(blob_hash(data), cut, len(data), data[cut:]),
            ]
        self._send(job, messages)

    def _send(self, job: SimJob, messages: list[msgspec.Struct]) -> None:
        if not messages:
            self._submit(job, {})
            return
        self._ask(messages[0], lambda answer: self._send(job, messages[1:]), lambda error: self._put_later(job))

    def _submit(self, job: SimJob, blobs: dict[Hash, bytes]) -> None:
        submit = SubmitWithBlobs(job.submit(self.world.wall_ms(self.name)), blobs)
        self._ask(submit, lambda answer: self._accepted(job), lambda error: self._not_accepted(job, error))

    def _put_later(self, job: SimJob) -> None:
        self.later(50 * MS, lambda: self._put_again(job))

    def _put_again(self, job: SimJob) -> None:
        """Retry a submission, unless the job has already finished and been evicted.

        A real client would run it again (see limits.jobs_kept_max), but the history cannot check two runs of one id.
        """
        if job.id in self.world.control.forgotten:
            self.world.mark("evicted before its client saw the result")
            self.cleaned_up.add(job.id)
        else:
            self._put(job)

    def _accepted(self, job: SimJob) -> None:
        self.acknowledged.add(job.id)
        self.world.control.acknowledged(job.id)
        if crc32(b"change" + job.id.encode()) % 2:
            priority = tuple(Priority)[crc32(job.id.encode()) % 5]
            prioritize = PrioritizeJob(job.id, priority)
            self._ask(prioritize, lambda answer: self.world.mark("priority changed"), lambda error: None)
        self._watch(job)

    def _not_accepted(self, job: SimJob, error: JobrunnerError) -> None:
        if isinstance(error, OutputBusy):
            self.world.mark("output busy")
        assert isinstance(error, RequestRefused), error
        if "jobs_running_max" in str(error):
            self.world.mark("too many jobs")
        self._put_later(job)

    def kill(self, job: SimJob) -> None:
        """Request a kill. A "too late" response is acceptable."""
        self.world.note(f"{self.name} kills {job.id}")
        self._ask(KillJob(job.id, "enough"), lambda answer: self._learned(job, answer), lambda error: None)

    def _watch(self, job: SimJob) -> None:
        self._ask(GetJob(job.id), lambda answer: self._learned(job, answer), lambda error: self._unknown(job, error))

    def _unknown(self, job: SimJob, error: JobrunnerError) -> None:
        if job.id in self.world.control.forgotten:
            self.cleaned_up.add(job.id)
            return
        raise AssertionError(f"{job.id} was acknowledged, but then raised {error}")

    def _learned(self, job: SimJob, answer: msgspec.Struct) -> None:
        assert isinstance(answer, JobStatus)
        self.world.control.shown(answer)
        if answer.cleaned_up:
            self.cleaned_up.add(job.id)
        else:
            self.later(100 * MS, lambda: self._watch(job))
