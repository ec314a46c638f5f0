"""What keeps a model busy while it overlaps the stage that feeds it.

    slots   decode 0 │ decode 2 │ decode 4 │
            decode 1 │ decode 3 │ decode 5 │
    GPU     load ····│ 0 │ 1 │  │ 2 │ 3 │  │ 4 │ 5 │

- The model is *preloaded*: workers start its processes when the feeding stage starts. That is advice, and not in the
  log. If it is lost or fails, the first attempt loads the model.
- A model that requests only GPUs mostly waits for them, so it runs *beside* the slots. One more attempt is queued at
  its worker, so that it need not wait for the masters either. The replicated state still counts a slot for each
  attempt, and takes the excess for queued. Shares, limits and the blame for a lost worker rely on those counts, so the
  leader fills the extra room only for a job to which none of them applies.
"""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from math import inf

from msgspec.structs import replace

from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.fair_share import SharingRules
from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import attempt_size_on, slots_for
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.values import AttemptSize
from jobrunner.protocol.worker import Preload, Start
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token


def runs_beside_slots(state: MasterState, stage: StageRecord, session: SessionId) -> bool:
    """Return whether a stage's processes take no slot of a worker. An elastic worker has only what it has reserved."""
    request = stage.spec.resources
    needs_only_gpus = stage.index.is_gpu_model and not (request.milli_cpus or request.memory_bytes)
    return needs_only_gpus and stage.index.inlet is not None and state.sessions.live[session].capacity.reserved is None


def process_size(state: MasterState, stage: StageRecord, session: SessionId, size: AttemptSize) -> AttemptSize:
    """Return the size that a worker is told for an attempt, given its size in the replicated state."""
    if size.slots == 1 and runs_beside_slots(state, stage, session):
        return replace(size, slots=0)
    return size


class ModelScheduler:
    """The preloads that this leader has sent, and the placement of attempts beside the slots."""

    def __init__(self, capacity: WorkerCapacity, sharing: SharingRules) -> None:
        self._capacity = capacity
        self._sharing = sharing
        self._preloaded: dict[tuple[JobId, StageName], Counter[SessionId]] = {}  # The processes on each worker.

    def keep_only(self, jobs: Container[JobId]) -> None:
        self._preloaded = {key: processes for key, processes in self._preloaded.items() if key[0] in jobs}

    # --- preloading --------------------------------------------------------------------------------------------------

    def preloads(self, state: MasterState, job: JobRecord, stage: StageRecord, session: SessionId) -> list[Preload]:
        """Return the instruction, if one is due, that makes a worker load one of the `unstarted_models`."""
        request = stage.spec.resources
        worker = state.sessions.live[session]
        size = attempt_size_on(request, worker)
        preloaded = self._preloaded.setdefault((job.submit.job, stage.spec.name), Counter())
        if size is None or session in preloaded or session not in self._capacity.slots_of:
            return []

        size = process_size(state, stage, session, size)
        count = worker.slots
        if size.slots:
            count = (worker.slots - state.assigned.load[session]) // size.slots
        if request.milli_gpus:
            free_milli_gpus = 1000 * worker.capacity.gpus - state.assigned.milli_gpus.get(session, 0)
            count = min(count, free_milli_gpus // request.milli_gpus)

        # Further processes would never get a task.
        slots_max = min(job.submit.slots_max or inf, self._sharing.slots_max(job.submit.queue, self._capacity.slots))
        processes_max = int(min(stage.spec.tasks, slots_max / max(1, size.slots)))
        count = min(count, processes_max - preloaded.total())
        if count <= 0:
            return []

        attempt = AttemptId(job.submit.job, stage.spec.name, preloaded.total(), 0)
        preloaded[session] = count
        start = Start(attempt, Token(0), stage.spec.kind, job.submit.plan, size=size, is_pipelined=True)
        return [Preload(start, count)]

    def loaded_workers(self, job: JobRecord, stage: StageRecord) -> Sequence[SessionId]:
        """Return the workers with the model, if they have a process for each task that could run at once.

        A task on any other worker would load the model more often than it would have been without a preload.
        """
        preloaded = self._preloaded.get((job.submit.job, stage.spec.name))
        if preloaded and preloaded.total() >= min(stage.spec.tasks, job.submit.slots_max or inf):
            return list(preloaded)
        return ()

    # --- beside the slots --------------------------------------------------------------------------------------------

    def load_beside_slots(self, state: MasterState, session: SessionId) -> int:
        """Return how much of a worker's load in the replicated state takes none of its slots."""
        if session not in state.assigned.milli_gpus:
            return 0
        names = {stage.spec.name for _, stage in self._unhindered_models(state) if _positions(state, stage, session)}
        attempts = state.assigned.by_session[session].values()
        return sum(running.size.slots for running in attempts if running.attempt.stage in names)

    def place(self, state: MasterState, rule: PlacementRule, count_max: int) -> list[Placement]:
        """Place ready tasks beside the slots: on free GPUs, and then behind running attempts."""
        for job, stage in self._unhindered_models(state):
            if job.may_start(stage) and (placements := self._place_stage(state, rule, job, stage, count_max)):
                return placements
        return []

    def _place_stage(
        self, state: MasterState, rule: PlacementRule, job: JobRecord, stage: StageRecord, count_max: int
    ) -> list[Placement]:
        assert stage.index.inlet is not None
        workers = self.loaded_workers(job, stage) or self._capacity.slots_of
        room = {}  # The further attempts that could run at once on each worker. It is -1 if one is queued.
        for id in workers:
            if id in self._capacity.slots_of and (positions := _positions(state, stage, id)):
                running = divide_up(state.assigned.milli_gpus.get(id, 0), stage.spec.resources.milli_gpus)
                room[id] = positions - running

        placements: list[Placement] = []
        for partition in stage.next_open(min(count_max, len(room) + sum(room.values()))):
            # A queued task cannot move, so leave one for each other worker, whose GPU may be free sooner.
            may_queue = stage.ready_count - len(placements) >= len(room)
            room_min = 0 if may_queue else 1
            excluded = rule.excluded(job, stage, partition)
            candidates = [id for id, count in room.items() if count >= room_min and id not in excluded]
            if not candidates:
                break
            holder = job.stages[stage.index.inlet.producer].owner[partition]
            chosen = max(candidates, key=lambda id: (room[id] > 0, id == holder))
            room[chosen] -= 1
            placements.append(Placement(job.submit.job, stage.spec.name, partition, chosen))
        return placements

    def _unhindered_models(self, state: MasterState) -> list[tuple[JobRecord, StageRecord]]:
        """Return the models of a job that has the cluster to itself, and whose tasks all have their usual size."""
        if len(state.started) != 1:
            return []
        (job,) = state.started.values()
        is_limited = job.submit.slots_max or self._sharing.of(job.submit.queue).share_max < 1
        if is_limited or job.losses or job.enlarged_stages or job.phase != JobPhase.RUNNING:
            return []
        stages = (job.stages[name] for name in job.graph.models)
        return [(job, stage) for stage in stages if stage.index.inlet is not None and _will_overlap(job, stage)]


def unstarted_models(state: MasterState) -> Iterator[tuple[JobRecord, StageRecord]]:
    """Yield the stages that may hold a model, and only wait for the first output of the stage that they overlap."""
    for job in state.started.values():
        for name in job.graph.models:
            stage = job.stages[name]
            if stage.started or job.phase != JobPhase.RUNNING or not _will_overlap(job, stage):
                continue
            if job.may_be_loaded(stage) and not job.incomplete_parents(stage):
                yield job, stage


def _will_overlap(job: JobRecord, stage: StageRecord) -> bool:
    """Return False if the leader has yet to end a stage's overlap with `RunInTurn`."""
    return stage.spec.name not in job.graph.readers_in_turn


def _positions(state: MasterState, stage: StageRecord, session: SessionId) -> int:
    """Return how many attempts of a stage a worker runs beside its slots.

    That is 0 if its GPUs fit more attempts than it has slots, since only the slots then limit the model's loads.
    """
    slots, capacity = shape = state.assigned.shape_of(session)
    if not (runs_beside_slots(state, stage, session) and slots_for(stage.spec.resources, shape)):
        return 0
    positions = 1000 * capacity.gpus // stage.spec.resources.milli_gpus
    return positions if positions <= slots else 0
