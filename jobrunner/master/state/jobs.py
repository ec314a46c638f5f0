"""The replicated state of one job: its stages, worker exclusions, counters, errors and event history."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.job_lifecycle import (
    CLEAN_PHASES,
    ENDED_PHASES,
    NEEDS_LOCK,
    PUBLIC_STATES,
    JobEvent,
    JobPhase,
    commit_task_due,
    next_phase,
)
from jobrunner.master.state.tasks import COMMIT_KINDS, PipelinedEdge, StageRecord, TaskEvent, TaskState
from jobrunner.protocol.balancing import PartitionSizes, choose_slices, shares_of, tasks_reading
from jobrunner.protocol.client import (
    AttemptInfo,
    EdgeKind,
    HistoryEvent,
    JobError,
    JobState,
    OutputTotals,
    StageSpec,
    SubmitJob,
    add_output_files,
)
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.stage_graph import StageGraph, pipelined_edges
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.values import (
    COUNTS_AS_FAILURE,
    BalancingRule,
    OutputFile,
    PartitionShare,
    ResourceRequest,
    TaskKind,
)
from jobrunner.protocol.worker import Denial, combine_digests
from jobrunner.support.ids import AttemptId, SessionId, StageName, Token
from jobrunner.support.spec.column_types import is_row_schema

# --- exclusions -------------------------------------------------------------------------------------------------------
# Exclusions record the workers that must not run some of a job's tasks. The rules are in apply/access.py.
#
# A task requires access to paths, and possibly to the network:
#
#     task                            paths                       network
#     map that reads the job's input  the inputs of its split
#     task that reads map output                                  reaches all workers that store map output
#     task that stores map output                                 is reachable
#     final task, commit task         the output
#
# Every task also requires the paths that no worker has accessed yet, so no work starts on a job that cannot finish.

# Limit on workers shown in a status, or remembered after they are lost or the job ends.
LISTED_MAX = 100

# A worker that fails to reach more than this many sources is considered cut off from all.
SOURCES_MAX = 16


class Requirement(msgspec.Struct, frozen=True):
    """The access that a task requires of its worker. In `paths`, bit 0 is the output and the rest are inputs."""

    paths: int
    fetches: bool = False  # The task fetches map output from other workers.
    serves: bool = False  # Other workers will fetch the task's output.


class DeniedWorker(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A worker, the paths that it cannot access, and the last attempt that reported a denial."""

    session: WorkerSession
    attempt: AttemptId
    denials: dict[int, Denial] = {}  # By path index.
    paths: int = 0  # The keys of `denials` as a bit mask.
    may_retry: bool = False  # The worker is eligible again, but must recheck the paths first.


class CutOffWorker(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A worker, and the other workers (sources) from which it could not fetch map output."""

    session: WorkerSession
    sources: list[WorkerSession] = []


class Exclusions(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A job's excluded workers. While it is active, `denied`, `cut_off` and `unreachable` hold only live sessions."""

    denied: dict[SessionId, DeniedWorker] = {}
    confirmed: int = 0  # Bit mask of the paths that a worker in `denied` could access.
    # For each lost worker that may return, by its data directory: a bit mask of the paths that it could not access.
    absent: dict[str, int] = {}
    cut_off: dict[SessionId, CutOffWorker] = {}
    unreachable: list[SessionId] = []  # Workers that must not store map output, because readers cannot reach them.
    network_retries: int = 0  # How often `cut_off` was cleared to try the broken links again.

    @property
    def has_any(self) -> bool:
        return bool(self.denied or self.cut_off)

    def allows(self, session: SessionId, needed: Requirement, *, with_retries: bool = True) -> bool:
        """Return whether a worker may run a task. `with_retries` includes workers that must recheck paths first."""
        worker = self.denied.get(session)
        if worker is not None and worker.paths & needed.paths and not (with_retries and worker.may_retry):
            return False
        if needed.serves and session in self.unreachable:
            return False
        reader = self.cut_off.get(session)
        if reader is None or not needed.fetches:
            return True
        return len(reader.sources) <= SOURCES_MAX and all(source.id in self.unreachable for source in reader.sources)

    def barred(self, needed: Requirement) -> set[SessionId]:
        return {id for id in (*self.denied, *self.cut_off, *self.unreachable) if not self.allows(id, needed)}

    def trimmed(self) -> "Exclusions":
        """Return only the exclusions that appear in the status of an ended job."""
        denied = dict(islice(self.denied.items(), LISTED_MAX))
        cut_off = dict(islice(self.cut_off.items(), LISTED_MAX))
        sources = {source.id for reader in cut_off.values() for source in reader.sources}
        return Exclusions(denied, cut_off=cut_off, unreachable=[id for id in self.unreachable if id in sources])


# --- jobs ------------------------------------------------------------------------------------------------------------

CAUSE_CHARS_MAX = 500
FAILURE_TEXTS_KEPT = 3  # A finished job keeps the texts of this many first failures, and of as many last ones.
_TEXT_DROPPED = "(see its log)"
LOSSES_BEFORE_ISOLATION = 2
KILL_ERROR = "killed"  # The JobError kind that carries the reason for a kill.


class JobEventLog(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    ordinary: list[HistoryEvent] = msgspec.field(default_factory=list)  # Task events without a cause.
    notable: list[HistoryEvent] = msgspec.field(default_factory=list)  # Job events, and events with a cause.
    count: int = 0  # Total number of events added.
    erased: int = 0  # Number of events that `erase` has deleted.

    def add(self, event: HistoryEvent, *, kept_max: int) -> None:
        """Add an event, whose number must be `count + 1`. A full list evicts its middle event."""
        self.count += 1
        events = self.ordinary
        if event.cause or not event.stage:
            events = self.notable
        if len(events) >= kept_max:
            del events[kept_max // 2]
        events.append(event)

    def erase(self, attempt: AttemptId, assigned_ms: int) -> None:
        """Delete the only event of an attempt that never started, unless it has been evicted."""
        for events in (self.ordinary, self.notable):
            for index in reversed(range(len(events))):
                event = events[index]
                if event.at_ms < assigned_ms:
                    break
                is_of_task = event.partition == attempt.partition and event.stage == attempt.stage
                if is_of_task and event.attempt == attempt.attempt:
                    del events[index]
                    self.erased += 1
                    return

    def events(self) -> list[HistoryEvent]:
        return sorted((*self.ordinary, *self.notable), key=lambda event: event.number)

    @property
    def dropped(self) -> int:
        """The number of events that were evicted."""
        return self.count - self.erased - len(self.ordinary) - len(self.notable)

    @property
    def latest_ms(self) -> int:
        """The time of the latest event other than a priority change."""
        return max(_latest_ms(self.ordinary), _latest_ms(self.notable))


def _latest_ms(events: list[HistoryEvent]) -> int:
    for event in reversed(events):
        if not event.what.startswith("priority"):
            return event.at_ms
    return 0


_COMMIT_SPECS = [StageSpec(StageName(kind.value), kind, 1, final=False) for kind in TaskKind if kind in COMMIT_KINDS]


def _commit_stages() -> dict[StageName, StageRecord]:
    return {spec.name: StageRecord(spec) for spec in _COMMIT_SPECS}


class WorkerLoss(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A worker that was lost unexpectedly while running a task."""

    directory: str
    worker: str  # Display name.
    at_ms: int
    is_independent: bool  # None of its tasks was suspected of crashing workers. See apply/worker_blame.py.
    is_excused: bool = False  # Several workers were lost together, so this loss does not count against the task.


TaskLosses = dict[StageName, dict[int, list[WorkerLoss]]]


class TaskInput(msgspec.Struct, frozen=True):
    """The map output that a task reads over one edge. Without `share`, it reads its own partition of every output."""

    source: StageRecord
    kind: EdgeKind
    share: PartitionShare | None = None  # A range of partitions from a range of the source's tasks.

    @property
    def is_available(self) -> bool:
        """False while some of this output is lost and being recomputed."""
        if self.kind == EdgeKind.ONE_TO_ONE and self.share is not None:
            return self.source.state_of(self.share.first) == TaskState.DONE
        return self.source.complete

    @property
    def digest(self) -> int | None:
        """The digest of this output, or None until all of it has been produced once, even if it was lost since."""
        source = self.source
        share = self.share
        if share is not None and self.kind != EdgeKind.BROADCAST:
            return source.digest_of(share.first, share.last)
        if source.was_complete:
            return source.digest_sum
        return None


class LinkRates(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The fastest transfer of a job's map output from and to each worker, in bytes per second, by worker name.

    Transfers share links, and each depends on two of them. So only the fastest shows what a worker's own link can do.
    """

    sent: dict[int, int] = {}
    received: dict[int, int] = {}

    def add(self, *, sender: int, receiver: int, rate: int) -> None:
        self.sent[sender] = max(rate, self.sent.get(sender, 0))
        self.received[receiver] = max(rate, self.received.get(receiver, 0))

    def trimmed(self) -> "LinkRates":
        """Return an even sample that includes the slowest workers, for a job that has ended."""
        samples = []
        for rates in (self.sent, self.received):
            by_rate = sorted(rates.items(), key=itemgetter(1))
            samples.append(dict(by_rate[:: len(by_rate) // LISTED_MAX + 1]))
        return LinkRates(*samples)


# Masters of level 1 do not know these fields of a JobRecord, so snapshots and hashes omit them while all are empty.
LEVEL_2_FIELDS = ("in_turn", "lost_after", "freed_after")


class JobRecord(msgspec.Struct, dict=True):
    """A job's state. `stages` run user functions; each of `commit_stages` is one task on the output directory."""

    submit: SubmitJob
    phase: JobPhase = JobPhase.QUEUED
    stages: dict[StageName, StageRecord] = msgspec.field(default_factory=dict)  # In topological order.
    commit_stages: dict[StageName, StageRecord] = msgspec.field(default_factory=_commit_stages)
    tally: JobTally = msgspec.field(default_factory=JobTally)  # Counters and notes, summed over the tasks.
    error: JobError | None = None
    finished_ms: int | None = None
    cleanup_error: str = ""  # Why cleanup was abandoned.
    unsuccessful: list[AttemptInfo] = msgspec.field(default_factory=list)  # Attempts that ended without a result.
    workers_used: dict[SessionId, None] = msgspec.field(default_factory=dict)  # Workers that may hold data of the job.
    version: int = 0  # Incremented when the job changes.
    history: JobEventLog = msgspec.field(default_factory=JobEventLog)
    # For each output whose files share a schema, the narrowest one that holds the values of all its sealed files.
    schemas: dict[str, str] = msgspec.field(default_factory=dict)
    has_mixed_schemas: bool = False  # Some sealed file has a narrower schema than its output.
    is_counted: bool = False  # Every task is already in the tally, so any further result comes from a rerun.
    submitted_ms: int = 0  # On the masters' clock. `submit` has the client's timestamp.
    unsuccessful_count: int = 0  # Total number of attempts added to `unsuccessful`.
    written: OutputTotals = OutputTotals()  # Totals over all sealed partitions.
    lacks_lock: bool = False  # The job needs an external lock and does not hold it. See apply/external_locks.py.
    exclusions: Exclusions = msgspec.field(default_factory=Exclusions)
    # Worker losses of each unfinished task. The list is empty if the task was only queued at the lost worker.
    losses: TaskLosses = msgspec.field(default_factory=dict)
    report: RunReport | None = None  # Reported by the task that published the output.
    # The stages that have `has_increased_memory`, so that no query has to look for them among all stages.
    enlarged_stages: dict[StageName, None] = msgspec.field(default_factory=dict)
    links: LinkRates = msgspec.field(default_factory=LinkRates)
    # The remaining fields are LEVEL_2_FIELDS.
    in_turn: list[StageName] = msgspec.field(default_factory=list)  # Stages that must not overlap the one they read.
    lost_after: Token = Token(0)  # The last token that had been issued when the job last lost output.
    freed_after: dict[SessionId, Token] = msgspec.field(default_factory=dict)  # The same for each worker's deletions.

    def __post_init__(self) -> None:
        if not self.stages:
            self.stages = {spec.name: StageRecord(spec) for spec in self.submit.stages}
        self._connect_stages()

    def run_in_turn(self, readers: Iterable[StageName]) -> None:
        """Make these stages wait for all tasks of the stage that they read, if that is still possible."""
        self.in_turn += [name for name in readers if self.stages[name].may_stop_overlapping]
        self._connect_stages()
        self.version += 1

    def set_level(self, level: int) -> None:
        """Follow the rules of a feature level. Below 3, a model on a GPU is scheduled like any other stage."""
        for stage in self.stages.values():
            stage.index.is_gpu_model = level >= 3 and stage.spec.is_expensive and stage.spec.resources.milli_gpus > 0

    def _connect_stages(self) -> None:
        for stage in self.stages.values():
            stage.index.inlet = None
            stage.index.outlets = ()

        reader_counts = Counter(edge.source for spec in self.submit.stages for edge in spec.edges)
        in_turn = set(self.in_turn)
        for producer_name, reader_name in pipelined_edges(self.submit.stages):
            if reader_name in in_turn:
                continue
            producer = self.stages[producer_name]
            reader = self.stages[reader_name]
            edge = PipelinedEdge(producer, reader, is_exclusive=reader_counts[producer_name] == 1)
            reader.index.inlet = edge
            producer.index.outlets += (edge,)

    @cached_property
    def graph(self) -> StageGraph:
        return StageGraph(self.submit.stages)

    @property
    def level_2_values(self) -> list[object]:
        values = [getattr(self, name) for name in LEVEL_2_FIELDS]
        return values if any(values) else []

    @property
    def has_overlapping_model(self) -> bool:
        """True while a stage that may hold a model waits for input or for its reader from time to time."""
        models = (self.stages[name] for name in self.graph.models)
        return any(stage.is_pipelined and self.may_be_loaded(stage) and not stage.complete for stage in models)

    def may_be_loaded(self, model: StageRecord) -> bool:
        """Return whether a stage has started, or the one that it overlaps, which makes workers preload it."""
        inlet = model.index.inlet
        return bool(model.started or (inlet is not None and self.stages[inlet.producer].started))

    @property
    def state(self) -> JobState:
        return PUBLIC_STATES[self.phase]

    @property
    def ended(self) -> bool:
        """Whether the job's outcome is final. Its output path may still be reserved."""
        return self.phase in ENDED_PHASES

    @property
    def cleaned_up(self) -> bool:
        """Whether the output path is released and the job's record can be dropped."""
        return self.phase in CLEAN_PHASES

    @property
    def awaits_first_task(self) -> bool:
        """Return whether the job is set up but has never had a task assigned."""
        return self.phase == JobPhase.RUNNING and not any(stage.started for stage in self.stages.values())

    @property
    def running_count(self) -> int:
        """The number of running or queued attempts, excluding commit tasks."""
        return sum(len(stage.running) + len(stage.speculative) for stage in self.stages.values())

    def losses_of(self, stage: StageRecord, partition: int) -> Sequence[WorkerLoss]:
        """Return the worker losses that count against a task."""
        losses = self.losses.get(stage.spec.name, {}).get(partition, ())
        return [loss for loss in losses if not loss.is_excused]

    def runs_alone(self, stage: StageRecord, partition: int) -> bool:
        """Return whether a task needs a worker to itself, so that another loss can be attributed to it."""
        if not self.losses:
            return False
        losses = len(self.losses_of(stage, partition))
        return losses > 0 and losses >= min(LOSSES_BEFORE_ISOLATION, self.submit.rules.losses_max - 1)

    def finish_task(self, stage: StageRecord, partition: int, *, keeps_output: bool = False) -> None:
        """Mark a task without attempts as done. With `keeps_output`, a rerun is cancelled, so its old output counts."""
        stage.transition(partition, TaskEvent.FINISHED)
        if keeps_output:
            stage.count_output(SessionId(stage.owner[partition]), 1)
            stage.record_change(partition)

        # The task's increased memory and its worker losses would go on affecting its whole stage.
        stage.memory.pop(partition, None)
        if not stage.has_increased_memory:
            self.enlarged_stages.pop(stage.spec.name, None)
        stage.exhausted.pop(partition, None)

        if (losses := self.losses.get(stage.spec.name)) is not None:
            losses.pop(partition, None)
            if not losses:
                del self.losses[stage.spec.name]

    def transition(self, event: JobEvent) -> bool:
        """Apply an event and return whether the phase changed. May raise RequestRefused or ImpossibleEvent."""
        old_phase = self.phase
        self.phase = next_phase(self.phase, event)
        return self.phase != old_phase

    # --- stage dependencies -------------------------------------------------------------------------------------------

    def stage(self, name: StageName) -> StageRecord | None:
        return self.stages.get(name) or self.commit_stages.get(name)

    def all_stages(self) -> Iterator[StageRecord]:
        yield from self.stages.values()
        yield from self.commit_stages.values()

    def final_stages(self) -> list[StageRecord]:
        return [self.stages[name] for name in self.graph.final_stages]

    def schema_of(self, stage: StageRecord) -> str:
        """Return the schema of the output that a stage writes, or "" if no sealed file has one."""
        if not stage.spec.final:
            return ""
        return self.schemas.get(stage.spec.output, "")

    def other_schemas(self, stage: StageRecord) -> dict[str, str]:
        """Return the schemas of rows that a final stage may write besides its own output, by output."""
        if not stage.spec.final:
            return {}
        schemas = self.schemas.items()
        return {name: schema for name, schema in schemas if name != stage.spec.output and is_row_schema(schema)}

    def all_sealed(self) -> bool:
        """Return whether every output partition is sealed, which means that it has a winning attempt."""
        return all(stage.complete for stage in self.final_stages())

    @property
    def may_commit(self) -> bool:
        return self.all_sealed() and not self.lacks_lock

    def parents(self, stage: StageRecord) -> list[StageRecord]:
        return [self.stages[edge.source] for edge in stage.spec.edges]

    def edges_from(self, name: StageName) -> list[tuple[StageRecord, EdgeKind]]:
        return [(self.stages[reader], kind) for reader, kind in self.graph.edges_from[name]]

    def readers(self, name: StageName) -> list[StageRecord]:
        """Return the stages that read this stage's output, each once."""
        return list({stage.spec.name: stage for stage, _ in self.edges_from(name)}.values())

    def dependents(self, name: StageName) -> list[StageRecord]:
        """Return the stages that depend on this stage's output, directly or transitively."""
        return [self.stages[other] for other in self.graph.descendants(name)]

    def output_needed(self, name: StageName) -> bool:
        """Return whether an unfinished task may still read this stage's output."""
        return bool(self._unfinished_edges(name))

    def _unfinished_edges(self, name: StageName) -> list[tuple[StageRecord, EdgeKind]]:
        """Return a stage's edges to readers that need input. `moving` tasks only copy a draining worker's output."""
        edges = self.edges_from(name)
        return [(stage, kind) for stage, kind in edges if stage.done + len(stage.moving) < stage.spec.tasks]

    def needed_outputs(self, name: StageName, partitions: Iterable[int]) -> list[int]:
        """Filter a stage's partitions to those whose output an unfinished task may still read."""
        if not self.output_needed(name):
            return []
        edges = self._unfinished_edges(name)
        if any(kind != EdgeKind.ONE_TO_ONE for _, kind in edges):
            return list(partitions)
        return [partition for partition in partitions if any(stage.needs_input(partition) for stage, _ in edges)]

    def input_lost(self, stage: StageRecord, partition: int) -> bool:
        """Return whether part of this task's input was lost and is being recomputed."""
        return not all(task_input.is_available for task_input in self.inputs_of(stage, partition))

    def input_digest(self, stage: StageRecord, partition: int) -> int | None:
        """Return the input digest that a task's result must report, or None if some input was never produced."""
        digests = []
        for task_input in self.inputs_of(stage, partition):
            if (digest := task_input.digest) is None:
                return None
            digests.append(digest)
        return combine_digests(digests)

    def inputs_of(self, stage: StageRecord, partition: int) -> list[TaskInput]:
        """Return the map output that a task reads, in order."""
        shares = shares_of(stage.spec, stage.slices, partition, lambda name: self.stages[name].spec.tasks)
        return [TaskInput(self.stages[edge.source], edge.kind, share) for edge, share in shares]

    def shuffle_parents(self, stage: StageRecord) -> list[StageRecord]:
        """Return the stages that shuffle into a reduce stage. For any other kind of stage the list is empty."""
        return [self.stages[edge.source] for edge in stage.spec.edges if edge.kind == EdgeKind.SHUFFLE]

    def partition_sizes(self, stage: StageRecord) -> PartitionSizes | None:
        """Return the sizes of a reduce stage's partitions over all its shuffle edges, or None if they are unknown."""
        sizes = [maps.sizes for maps in self.shuffle_parents(stage) if maps.sizes is not None]
        if len(sizes) > 1:
            return PartitionSizes.combine(sizes)
        return next(iter(sizes), None)

    def balance_readers(self, maps: StageRecord) -> None:
        """Divide the input of each reduce stage that reads `maps` into slices, one per task, once it is all produced.

        This happens once for each reduce stage, so a rerun of a map changes no task's slice.
        """
        divided: dict[StageName, StageRecord] = {}
        for reduces in self.readers(maps.spec.name):
            parents = self.shuffle_parents(reduces)
            if reduces.is_balanced or not parents or not all(parent.was_complete for parent in parents):
                continue
            reduces.is_balanced = True
            if reduces.spec.balancing is not None:
                self._choose_slices(reduces, reduces.spec.balancing)
            divided |= {parent.spec.name: parent for parent in parents}

        for name, parent in divided.items():
            readers = [stage for stage in self.readers(name) if self.shuffle_parents(stage)]
            if parent.sizes is not None and all(reader.is_balanced for reader in readers):
                parent.sizes.keep_largest(max(reader.partitions for reader in readers))

    def _choose_slices(self, reduces: StageRecord, rule: BalancingRule) -> None:
        parents = self.parents(reduces)
        sizes = []
        for edge, parent in zip(reduces.spec.edges, parents, strict=True):
            if edge.kind == EdgeKind.SHUFFLE and parent.sizes is not None:
                sizes.append(parent.sizes)
            else:
                sizes.append(PartitionSizes())
        reduces.slices = choose_slices(rule, reduces.spec.tasks, sizes, [parent.spec.tasks for parent in parents])
        if 0 < len(reduces.slices) < reduces.spec.tasks:
            for name in self.graph.one_to_one_group(reduces.spec.name):
                stage = self.stages[name]
                stage.spec = replace(stage.spec, tasks=len(reduces.slices))

    # --- tasks to assign ---------------------------------------------------------------------------------------------

    def incomplete_parents(self, stage: StageRecord) -> list[StageRecord]:
        """Return the parents that lack some output, except one with which the stage overlaps."""
        edges = stage.spec.edges
        if (inlet := stage.index.inlet) is not None:
            edges = tuple(edge for edge in edges if edge.kind != EdgeKind.ONE_TO_ONE or edge.source != inlet.producer)
        return [self.stages[edge.source] for edge in edges if not self.stages[edge.source].complete]

    def may_start(self, stage: StageRecord) -> bool:
        """Return whether a stage's tasks may be assigned: its input is complete, or all lost parts are being rerun.

        The second case matters in a cluster that loses workers all the time, where the input may never be complete.
        Deleted output is not awaited in a slot, because it is often recomputed from many stages back.
        """
        # Copies off a draining worker cannot wait for the reader.
        if stage.is_ahead and not stage.moving:
            return False

        incomplete = self.incomplete_parents(stage)
        if stage.index.inlet is not None:
            return not incomplete and bool(stage.ready_count or stage.moving)
        if not incomplete:
            return True
        if any(parent.recomputes_deleted_output for parent in incomplete):
            return False
        return all(parent.was_complete and not parent.open_count for parent in incomplete) and self.may_lend()

    def requests(self) -> frozenset[ResourceRequest]:
        """Return the resource requests of the job and of its stages."""
        return self.graph.requests | {self.submit.resources}

    def may_lend(self) -> bool:
        """Return whether an attempt that waits for lost input can lend its slots to the tasks that recompute it."""
        # A process keeps its GPUs until it exits.
        if len(self.requests()) > 1 or self.submit.resources.milli_gpus:
            return False
        # Tasks that ran out of memory now request more than a waiting attempt may hold.
        return not any(self.stages[name].was_complete for name in self.enlarged_stages)

    def open_stages(self) -> list[StageRecord]:
        """Return the stages with assignable tasks, in scheduling order. If a commit task is due, return only that."""
        due_kind = commit_task_due(self.phase)
        if due_kind is not None:
            if self.lacks_lock and due_kind in NEEDS_LOCK:
                return []
            stage = self.commit_stages[StageName(due_kind.value)]
            if not stage.open_count:
                return []
            return [stage]
        if self.phase != JobPhase.RUNNING:
            return []

        # Readers go before the stages that they overlap, so that their input is deleted. Otherwise parents go first.
        stages = [stage for stage in self.stages.values() if stage.open_count and self.may_start(stage)]
        readers = [stage for stage in reversed(stages) if stage.index.inlet]
        # Otherwise the step after a model would take the slot that its last attempt has freed, and the GPU would wait.
        readers.sort(key=lambda stage: not stage.index.is_gpu_model)
        return readers + [stage for stage in stages if not stage.index.inlet]

    def next_tasks(self, stage: StageRecord, count: int) -> list[int]:
        """Return up to `count` tasks to start next, largest partition first where sizes are known."""
        sizes = self.partition_sizes(stage)
        if sizes is None or count <= 0:
            return stage.next_open(count)
        partitions = [partition for partition in sizes.largest() if 0 <= partition < stage.partitions]
        by_size = dict.fromkeys(task for partition in partitions for task in tasks_reading(stage.slices, partition))
        large = [task for task in by_size if stage.awaits_slot(task)][:count]
        return large + stage.next_open(count - len(large), set(large))

    # --- totals, errors and history ----------------------------------------------------------------------------------

    def add_written(self, files: Iterable[OutputFile], sign: int = 1) -> None:
        """Add a sealed partition's files to the totals, or subtract them if `sign` is -1."""
        self.written = add_output_files(self.written, files, sign)

    def reason(self) -> str:
        """Return the reason for the job's current phase, or "" if it needs no explanation."""
        if self.error is None or self.cleaned_up:
            return self.cleanup_error
        source = self.error.attempt or self.error.task
        if self.error.task:
            return f"{source}: {self.error.message}"
        return self.error.message

    def add_unsuccessful(self, info: AttemptInfo) -> None:
        """Record an unsuccessful attempt. Evict from the middle, since the first and last are the most useful."""
        self.unsuccessful_count += 1
        kept_max = self.submit.attempts_kept_max
        if len(self.unsuccessful) >= kept_max:
            del self.unsuccessful[kept_max // 2]
        self.unsuccessful.append(info)

    def drop_failure_texts(self) -> None:
        """Keep the texts of only the first and last failures, and of the one that ended the job.

        One failure can hold tens of kilobytes, and the masters retain a thousand jobs with as many attempts each.
        """
        failures = [
            info for info in self.unsuccessful if info.state in COUNTS_AS_FAILURE or info.traceback or info.tail
        ]
        decisive = None if self.error is None else self.error.attempt
        middle = failures[FAILURE_TEXTS_KEPT:-FAILURE_TEXTS_KEPT]
        dropped = {info.attempt for info in middle if str(info.attempt) != decisive}

        for position, info in enumerate(self.unsuccessful):
            if info.attempt in dropped:
                self.unsuccessful[position] = replace(
                    info, message=_TEXT_DROPPED, traceback="", tail="", record="", position=None
                )
        for position, event in enumerate(self.history.notable):
            if AttemptId(self.submit.job, StageName(event.stage), event.partition, event.attempt) in dropped:
                self.history.notable[position] = replace(event, cause="")

    def add_event(self, at_ms: int, description: str, *, cause: str = "", worker: str = "") -> None:
        event = HistoryEvent(self.history.count + 1, at_ms, description, worker=worker, cause=cause[:CAUSE_CHARS_MAX])
        self.history.add(event, kept_max=self.submit.attempts_kept_max)

    def add_attempt_event(
        self, attempt: AttemptId, at_ms: int, description: str, *, worker: str = "", cause: str = ""
    ) -> None:
        """Add an attempt event to the event history, or a task event if the attempt number is NO_TASK."""
        event = HistoryEvent(
            number=self.history.count + 1,
            at_ms=at_ms,
            what=description,
            stage=attempt.stage,
            partition=attempt.partition,
            attempt=attempt.attempt,
            worker=worker,
            cause=cause[:CAUSE_CHARS_MAX],
        )
        self.history.add(event, kept_max=self.submit.attempts_kept_max)
