"""The rules that explain why a job is slow. They are the only source of advice for the terminal, Python and the web UI.

    JobStatus, Timeline ──► each rule ──► the costliest findings ──► JobStatus.advice

A rule is a pure function. It gives its advice a weight: the estimated share of the job's time that the problem costs.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median

import msgspec

from jobrunner.protocol.secret_masking import sanitize
from jobrunner.protocol.status import Advice, FunctionSeconds, JobSkew, JobStatus, StageStatus, TaskResources
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import SlowFunction
from jobrunner.support.error_text import counted
from jobrunner.support.spec.notes import FALLBACK_ROLE, FUNCTION_CHARS_MAX, INSTALL_PHASE

# Jobs, tasks and pauses shorter than this get no advice.
LONG_MS = 5_000

_SHOWN_MAX = 3

# Fixing a smaller problem would not be noticeable.
_WEIGHT_MIN = 0.05

_FUNCTION_S_MIN = 0.5

# Spreading the rows of a shorter task would cost about as much as it saves.
_UNEVEN_TASK_MS = 2_000

# A function that imports newly installed packages may spend this long compiling them.
_COMPILE_S = 20

# A partition is large if it has this multiple of the median size.
SKEW_FACTOR = 3

# A worker is compared with others once it has finished this many tasks of a stage.
_COMPARED_TASKS_MIN = 5

_MANY_TASKS = 1_000
_TINY_TASK_MS = 100

# Skew is reported only if the stage takes this share of all task time.
_SKEWED_STAGE_SHARE_MIN = 0.2

_FETCH_SHARE_MAX = 0.15

# Concurrent transfers make equal links differ by less than this.
_SLOW_LINK_FACTOR = 5

# Between two workers, either may have the slow link.
_COMPARED_LINKS_MIN = 3


class TimelineAttempt(msgspec.Struct, frozen=True, gc=False):
    """An attempt on the timeline. `began_ms` is relative to job submission, and `ran_ms` is the run time so far."""

    stage: str
    worker: int
    began_ms: int
    ran_ms: int
    read_kib: int = 0
    is_done: bool = False


class TimelineLoss(msgspec.Struct, frozen=True):
    """The loss of a worker that held attempts or output of the job."""

    at_ms: int
    worker: str
    cause: str


class UnevenStage(msgspec.Struct, frozen=True):
    """A running stage with no task left to start, whose expensive `call` only `repartition` may spread."""

    name: str
    call: str
    running_ms: Sequence[int]  # The time so far of each running task.
    idle_slots: int  # The further tasks of this stage that could run now.


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    """What the masters know about a job besides its status."""

    runs: Sequence[TimelineAttempt] = ()
    is_sample: bool = False  # Some attempts are not in `runs`.
    busy_ms: Mapping[str, int] = {}  # For each stage, the time of its finished and running attempts.
    losses: Sequence[TimelineLoss] = ()
    slots: int = 0  # The number of slots in the cluster.
    is_split_by_size: bool = False  # `--mappers` would give the job more map tasks.
    uneven_stages: Sequence[UnevenStage] = ()
    # By worker, its fastest transfer of map output, in bytes per second.
    send_rates: Mapping[int, int] = {}
    receive_rates: Mapping[int, int] = {}


_Finding = tuple[float, Advice]  # The weight and the advice.


def advise(
    status: JobStatus, timeline: Timeline | None = None, slow_function: SlowFunction | None = None
) -> tuple[Advice, ...]:
    """Return the most important advice. Without a `timeline`, as for a short job, it covers only functions."""
    findings = []
    if timeline is not None:
        rules = (_skewed_partition, _slow_worker, _idle_slots, _tiny_tasks, _repeated_work, _long_pause, _slow_fetch)
        findings = [finding for rule in rules if (finding := rule(status, timeline)) and finding[0] >= _WEIGHT_MIN]
        findings.sort(key=lambda finding: -finding[0])
    advice = [advice for _, advice in findings]
    if slowest := _installation_advice(status) or _slowest_function(status, timeline):
        advice.insert(0, slowest)
    if timeline is not None and (uneven := _uneven_calls(timeline)):
        advice.insert(0, uneven)
    if slow_function is not None:
        advice.insert(0, _expensive_advice(slow_function))
    return tuple(advice[:_SHOWN_MAX])


# --- functions -------------------------------------------------------------------------------------------------------


def _installation_advice(status: JobStatus) -> Advice | None:
    """Return advice about installing requirements, unless a function took much longer than the installation."""
    install = status.phases.get(TaskKind.MAP, {}).get(INSTALL_PHASE)
    functions_s = [function.seconds + function.setup_seconds for stage in status.stages for function in stage.functions]
    if install is None or install.seconds + _COMPILE_S < max(functions_s, default=0):
        return None
    finding = f"Installing the requirements took {install.seconds:.1f} s, and their first import is slow."
    return Advice(kind="installation", finding=finding, remedy="Workers keep them for later jobs.")


def _slowest_function(status: JobStatus, timeline: Timeline | None) -> Advice | None:
    functions = [function for stage in status.stages for function in stage.functions]
    if not functions:
        return None
    slowest = max(functions, key=lambda function: function.seconds + function.setup_seconds)
    seconds = slowest.seconds + slowest.setup_seconds
    share = min(1.0, seconds / (_task_seconds(status) or 1))
    if seconds < _FUNCTION_S_MIN or share < _WEIGHT_MIN:
        return None

    if slowest.role == FALLBACK_ROLE:
        finding = (
            f"{slowest.name} left its values to Python, one by one: {seconds:.1f} s, {share:.0%} of all task time."
        )
        remedy = "Filter out invalid values first, use a more common format or type, or use map_batches()."
        return Advice(kind="slow_function", finding=finding, remedy=remedy)

    finding = (
        f"The slowest function is {slowest.name}, in {slowest.role}: {seconds:.1f} s, {share:.0%} of all task time."
    )
    stage = next(stage for stage in status.stages if slowest in stage.functions)
    remedy = _function_remedy(slowest, is_in_one_task=_waits_for_one_task(stage, status.skew, timeline or Timeline()))
    return Advice(kind="slow_function", finding=finding, remedy=remedy)


def _uneven_calls(timeline: Timeline) -> Advice | None:
    """Return advice if a few long tasks have most of an expensive function's work, while as many slots are idle."""
    for stage in timeline.uneven_stages:
        tasks = len(stage.running_ms)
        has_most_work = 2 * sum(stage.running_ms) >= timeline.busy_ms[stage.name]
        if has_most_work and max(stage.running_ms) >= _UNEVEN_TASK_MS and stage.idle_slots >= tasks:
            finding = f"Most of the work of {stage.call} is in {counted(tasks, 'task')}, while other slots are idle."
            remedy = "Rows from your own code stay in their task. To spread them, call repartition() before this step."
            return Advice(kind="uneven_calls", finding=finding, remedy=remedy)
    return None


def _expensive_advice(function: SlowFunction) -> Advice:
    finding = f"{sanitize(function.name[:FUNCTION_CHARS_MAX])} takes {function.record_ms:,} ms for each record."
    remedy = (
        "If its calls are independent, give it expensive=True, so that it uses all slots and a fault costs little. "
        "Its calls then run at the same time, and any state starts afresh in each task."
    )
    if function.earlier:
        earlier = sanitize(function.earlier[:FUNCTION_CHARS_MAX])
        remedy += f" If an earlier function of its stage keeps state ({earlier}), call repartition() between them."
    # Clients warn of this kind at once. Those of 0.1.0 would refuse a status with a new kind.
    return Advice(kind="uneven_calls", finding=finding, remedy=remedy)


def _waits_for_one_task(stage: StageStatus, skew: JobSkew | None, timeline: Timeline) -> bool:
    """Return whether one task of a stage has far more data or time than the others."""
    if skew is not None and skew.stage == stage.name and has_large_partition(skew):
        return True

    times_ms = sorted(run.ran_ms for run in timeline.runs if run.stage == stage.name)
    if len(times_ms) < 2:
        return bool(times_ms) and stage.tasks == 1 < timeline.slots
    return times_ms[-1] >= max(LONG_MS, SKEW_FACTOR * times_ms[-2])


def _function_remedy(function: FunctionSeconds, *, is_in_one_task: bool) -> str:
    if function.setup_seconds > function.seconds:
        if function.has_slot_setup:
            return "Most of that is its setup, of which setup_slot() runs once in each slot."
        return "Most of that is its setup, which runs for each task. Move it to setup_slot()."
    if function.is_rate_limited:
        return "That includes waiting for its rate_limit."
    if function.is_async:
        return "Tasks wait for its calls. If the service allows it, raise concurrency."

    is_per_row = function.role in ("map", "flat_map", "filter", "map_batches")
    if is_in_one_task:
        fix = "divide its rows, as with repartition() in a dataset" if is_per_row else "divide its rows"
        return f"One task has far more than its share of that work. Make the function faster, or {fix}."
    if is_per_row:
        return "If it waits for a service, set concurrency. Otherwise make it faster, or use more slots."
    return "Make it faster, or use more slots."


def _task_seconds(status: JobStatus) -> float:
    return sum(phase.seconds for phases in status.phases.values() for phase in phases.values())


def _shuffle_remedy(stages: Sequence[StageStatus], reduce_stages: Sequence[StageStatus]) -> str:
    """Suggest how `reduce_stages` could receive fewer rows, or return "" if there is no suggestion."""
    combining = {stage.name for stage in stages if any(function.role == "combine" for function in stage.functions)}
    roles = set[str]()
    for stage in reduce_stages:
        if not any(edge.source in combining for edge in stage.edges):
            roles |= {function.role for function in stage.functions}
    if "reduce" in roles:
        return "A combiner would make the map output smaller. "
    if "map_groups" in roles:
        return "If aggregate() can replace map_groups(), it shuffles fewer rows. "
    return ""


# --- the shuffle -----------------------------------------------------------------------------------------------------


def has_large_partition(skew: JobSkew) -> bool:
    """Return whether the largest partition is far above the median, and no join has divided it among tasks."""
    bytes_min = SKEW_FACTOR * max(1, skew.median_bytes)
    return any(largest.bytes >= bytes_min and not largest.parts for largest in skew.partitions[:1])


def _skewed_partition(status: JobStatus, timeline: Timeline) -> _Finding | None:
    skew = status.skew
    if skew is None or not has_large_partition(skew):
        return None

    largest = skew.partitions[0]
    time_share = timeline.busy_ms.get(skew.stage, 0) / max(1, sum(timeline.busy_ms.values()))
    (stage,) = (stage for stage in status.stages if stage.name == skew.stage)
    # Without a hot key, a stage with one task is only too small to divide.
    if time_share < _SKEWED_STAGE_SHARE_MIN or (stage.tasks == 1 and not skew.keys):
        return None

    others_bytes = skew.median_bytes * max(0, stage.tasks - len(skew.partitions))
    share = largest.bytes / (others_bytes + sum(partition.bytes for partition in skew.partitions))
    finding = (
        f"Partition {largest.partition} of {stage.name} has {share:.0%} of the data: {largest.bytes:,} bytes, "
        f"while the median has {skew.median_bytes:,}."
    )
    if skew.keys:
        finding += f" The key {skew.keys[0].key} alone has about {skew.keys[0].rows:,} rows."
    remedy = _shuffle_remedy(status.stages, [stage]) + "A finer key would spread the rows."
    return time_share * share, Advice(kind="skew", finding=finding, remedy=remedy)


def _slow_fetch(status: JobStatus, timeline: Timeline) -> _Finding | None:
    transfers = [phases["network"] for phases in status.phases.values() if "network" in phases]
    share = sum(transfer.seconds for transfer in transfers) / (_task_seconds(status) or 1)
    if share <= _FETCH_SHARE_MAX:
        return None

    megabytes = sum(transfer.bytes or 0 for transfer in transfers) / 1e6
    finding = f"The network is the limit: tasks waited for {megabytes:,.1f} MB during {share:.0%} of all task time."
    if slow_link := _slow_link(timeline):
        worker, description = slow_link
        return share, Advice(
            kind="slow_link",
            finding=f"{finding} {description}",
            remedy="Check its link. To drain it:",
            command=f"jobrunner workers drain {worker}",
            worker=worker,
        )

    remedy = _shuffle_remedy(status.stages, status.stages) + "Drop unneeded rows and columns before they are shuffled."
    return share, Advice(kind="slow_fetch", finding=finding, remedy=remedy)


def _slow_link(timeline: Timeline) -> tuple[int, str] | None:
    """Return the worker whose link is far slower than the others, and a sentence about it."""
    factors = Counter[int]()
    descriptions = {}
    for verb, rates in (("sends", timeline.send_rates), ("receives", timeline.receive_rates)):
        if len(rates) < _COMPARED_LINKS_MIN:
            continue
        worker = min(rates, key=rates.__getitem__)
        usual_rate = median(rate for other, rate in rates.items() if other != worker)
        if (factor := int(usual_rate / max(1, rates[worker]))) >= _SLOW_LINK_FACTOR:
            factors[worker] += factor
            speeds = f"{rates[worker] * 8e-6:,.1f} Mbit/s, and the others {usual_rate * 8e-6:,.1f}"
            descriptions[worker] = f"Worker {worker} {verb} at most {speeds}."
    return next(((worker, descriptions[worker]) for worker, _ in factors.most_common()), None)


# --- the number of tasks ---------------------------------------------------------------------------------------------


def _idle_slots(status: JobStatus, timeline: Timeline) -> _Finding | None:
    if not timeline.is_split_by_size or any(stage.resources != TaskResources() for stage in status.stages):
        # More tasks are impossible, or tasks request resources and so may need several slots.
        return None
    tasks_by_stage = {
        str(stage.name): stage.tasks for stage in status.stages if stage.kind is TaskKind.MAP and not stage.edges
    }
    tasks = sum(tasks_by_stage.values())
    slots = min(timeline.slots, status.slots_max or timeline.slots)
    has_long_task = any(run.ran_ms >= LONG_MS for run in timeline.runs if run.stage in tasks_by_stage)
    if 2 * tasks > slots or not has_long_task:
        return None
    finding = f"This job has {counted(tasks, 'map task')} for {slots} slots."
    remedy = f"To use all slots, run it with mappers={slots} (--mappers {slots})."
    return 0.5 * (1 - tasks / slots), Advice(kind="idle_slots", finding=finding, remedy=remedy)


def _tiny_tasks(status: JobStatus, timeline: Timeline) -> _Finding | None:
    times_ms = [run.ran_ms for run in timeline.runs if run.is_done]
    if _is_resumed(status) or sum(stage.done for stage in status.stages) <= _MANY_TASKS or not times_ms:
        return None
    median_ms = median(times_ms)
    if median_ms >= _TINY_TASK_MS:
        return None
    largest = max(status.stages, key=lambda stage: stage.done)
    option = "mappers" if largest.kind is TaskKind.MAP else "reducers"
    tasks = max(1, timeline.slots, largest.tasks // 10)
    finding = f"Half of all tasks take at most {max(1, median_ms):.0f} ms, so scheduling them dominates."
    remedy = f"For fewer and larger tasks, run it with {option}={tasks} (--{option} {tasks})."
    return 0.4, Advice(kind="tiny_tasks", finding=finding, remedy=remedy)


# --- the cluster -----------------------------------------------------------------------------------------------------


def _is_resumed(status: JobStatus) -> bool:
    """Return whether some tasks were reused from an earlier run, so that their run times are meaningless."""
    return any(stage.reused for stage in status.stages)


def _slow_worker(status: JobStatus, timeline: Timeline) -> _Finding | None:
    if _is_resumed(status):
        return None

    # One value for each task, by stage and worker.
    ms_per_kib: dict[str, dict[int, list[float]]] = {}
    for run in timeline.runs:
        if run.is_done:
            ms_per_kib.setdefault(run.stage, {}).setdefault(run.worker, []).append(run.ran_ms / max(1, run.read_kib))

    candidates = []
    for by_worker in ms_per_kib.values():
        medians = sorted(
            (median(times), worker) for worker, times in by_worker.items() if len(times) >= _COMPARED_TASKS_MIN
        )
        if len(medians) < 2:
            continue
        slowest_pace, worker = medians.pop()
        others_pace = median(pace for pace, _ in medians)
        if others_pace and slowest_pace >= 2 * others_pace:
            share = len(by_worker[worker]) / sum(map(len, by_worker.values()))
            candidates.append((slowest_pace / others_pace, worker, share))
    if not candidates:
        return None

    factor, worker, share = max(candidates)
    advice = Advice(
        kind="slow_worker",
        finding=f"Worker {worker} takes {factor:.1f} times as long per MB as the others.",
        remedy="Check its host. To drain it:",
        command=f"jobrunner workers drain {worker}",
        worker=worker,
    )
    return share * (1 - 1 / factor), advice


def _repeated_work(status: JobStatus, timeline: Timeline) -> _Finding | None:
    started = 0
    repeated = 0
    for stage in status.stages:
        started += stage.attempts["started"]
        lost_outputs = max(0, stage.attempts.get(EndCause.DONE, 0) - stage.done)
        lost_attempts = stage.attempts.get(EndCause.LOST_WORKER, 0) + stage.attempts.get(EndCause.LOST_INPUT, 0)
        repeated += lost_outputs + lost_attempts
    if not repeated:
        return None
    finding = f"{repeated:,} of {started:,} attempts had to be rerun{_describe_losses(timeline.losses)}."
    remedy = "The cluster's event log has the details."
    return repeated / max(1, started), Advice(kind="repeated_work", finding=finding, remedy=remedy)


def _long_pause(status: JobStatus, timeline: Timeline) -> _Finding | None:
    if timeline.is_sample or not timeline.runs:
        return None
    spans = sorted((run.began_ms, run.began_ms + run.ran_ms) for run in timeline.runs)
    pauses = []
    busy_until_ms = spans[0][0]
    for began_ms, ended_ms in spans:
        pauses.append((began_ms - busy_until_ms, busy_until_ms))
        busy_until_ms = max(busy_until_ms, ended_ms)
    length_ms, from_ms = max(pauses)
    if length_ms <= LONG_MS:
        return None
    losses = [loss for loss in timeline.losses if from_ms - 1000 <= loss.at_ms <= from_ms + length_ms]
    advice = Advice(
        kind="pause",
        finding=f"Nothing ran for {length_ms / 1000:.0f} s{_describe_losses(losses)}.",
        remedy="The job's history shows what it waited for.",
        span_s=(from_ms / 1000, (from_ms + length_ms) / 1000),
    )
    return length_ms / busy_until_ms, advice


def _describe_losses(losses: Sequence[TimelineLoss]) -> str:
    if not losses:
        return ""
    return f": {losses[0].worker} was lost ({losses[0].cause})"
