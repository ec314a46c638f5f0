"""Rules that track which workers can access a job's paths and each other, and that fail jobs no worker can finish.

The masters make no assumptions about a host. A worker checks all of a job's paths before its first attempt of that job,
and rechecks an attempt's paths after a storage error. It reports a denial for each inaccessible path. The attempt does
not count as a task failure, and the worker is excluded from tasks that need the path (see state/jobs.py).

A reader that cannot fetch map output is excluded from tasks that fetch. If two readers fail to reach the same source,
or no reader would remain, the source is excluded from storing map output instead. The set of broken links only grows,
which bounds the number of map reruns. In the worst case, the job finishes on a single worker.

A job is stranded if there are live workers but none is eligible for one of its tasks. The leader then waits, retries or
aborts the job (see leader/access_watch.py).
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice, pairwise

import msgspec

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.job_lifecycle import JobEvent, JobPhase, commit_task_due
from jobrunner.master.state.jobs import LISTED_MAX, SOURCES_MAX, CutOffWorker, DeniedWorker, JobRecord, Requirement
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import fits_any, slots_for
from jobrunner.master.state.tasks import COMMIT_KINDS, DELETED, StageRecord, TaskState
from jobrunner.protocol.client import NO_ACCESS_ERROR, UNKNOWN_OUTCOME_ERROR, JobError
from jobrunner.protocol.status import ExcludedWorker
from jobrunner.protocol.values import OUTPUT_PATH, DenialKind, EndCause, InputPath, TaskKind
from jobrunner.protocol.worker import Denial
from jobrunner.support.error_text import first_few
from jobrunner.support.ids import AttemptId, SessionId, StageName

OUTPUT_MASK = 1 << OUTPUT_PATH
_WORKERS_NAMED_MAX = 5  # Maximum number of workers listed in a message.
_REMOUNT_GRACE_MS = 15_000  # Grace period for a previously accessible path to be remounted.
_TEXT_CHARS_MAX = 400
_HOST_CHARS_MAX = 100
_PUBLISH = StageName(TaskKind.PUBLISH.value)
_CLEANUP = StageName(TaskKind.CLEANUP.value)


# --- task requirements ------------------------------------------------------------------------------------------------


def _inputs(job: JobRecord) -> tuple[InputPath, ...]:
    """Return the job's input paths. A job that reads no files has a single placeholder path."""
    if job.submit.rules.inputs:
        return job.submit.rules.inputs
    return (InputPath("its input", 0, 0, job.graph.split_count),)


def _url_of(job: JobRecord, path: int) -> str:
    if path == OUTPUT_PATH:
        return job.submit.output
    # Path 0 is the output.
    return _inputs(job)[path - 1].url


def checked_paths(job: JobRecord, kind: TaskKind) -> int:
    """Return the paths that a worker checks before its first attempt of this kind. Bit 0 is the output, bit i input i.

    Setup skips remote inputs because it runs without the job's code, which may provide their library or credentials.
    """
    if kind in COMMIT_KINDS and kind != TaskKind.SETUP:
        return OUTPUT_MASK
    paths = OUTPUT_MASK
    for number, input_path in enumerate(_inputs(job), 1):
        if kind != TaskKind.SETUP or "://" not in input_path.url:
            paths |= 1 << number
    return paths


def paths_to_check(job: JobRecord, kind: TaskKind, session: SessionId, *, is_first: bool) -> int:
    """Return the paths to check before an attempt. `is_first` means the worker has not finished a task of the job."""
    worker = job.exclusions.denied.get(session)
    if worker is not None and worker.may_retry:
        return checked_paths(job, kind)
    if not is_first and kind not in COMMIT_KINDS:
        return 0
    paths = checked_paths(job, kind)
    if worker is not None:
        paths &= ~worker.paths
    return paths


def _confirmed_paths(job: JobRecord) -> int:
    """Return the bit mask of paths that at least one worker has accessed successfully."""
    # The first task to finish has read a split.
    if job.tally.stages:
        return checked_paths(job, TaskKind.MAP)
    is_set_up = job.commit_stages[StageName(TaskKind.SETUP.value)].done
    if is_set_up:
        return job.exclusions.confirmed | checked_paths(job, TaskKind.SETUP)
    return job.exclusions.confirmed


def requirement(job: JobRecord, stage: StageRecord, partition: int) -> Requirement:
    """Return what a task needs of its worker: a bit mask of paths, and whether it fetches or serves map output."""
    spec = stage.spec
    if spec.kind in COMMIT_KINDS and spec.kind != TaskKind.SETUP:
        return Requirement(OUTPUT_MASK)
    unconfirmed = checked_paths(job, TaskKind.MAP) & ~_confirmed_paths(job)
    if spec.kind == TaskKind.SETUP:
        return Requirement(OUTPUT_MASK | unconfirmed)
    paths = unconfirmed
    if spec.reads_splits:
        split = spec.first_split + partition
        for number, input_path in enumerate(_inputs(job), 1):
            if input_path.first <= split < input_path.last:
                paths |= 1 << number
    if spec.final:
        paths |= OUTPUT_MASK
    return Requirement(paths, fetches=bool(spec.edges), serves=not spec.final)


def allows(job: JobRecord, stage: StageRecord, partition: int, session: SessionId) -> bool:
    return not job.exclusions.has_any or job.exclusions.allows(session, requirement(job, stage, partition))


def barred_workers(job: JobRecord, stage: StageRecord, partition: int) -> set[SessionId]:
    if job.exclusions.has_any:
        return job.exclusions.barred(requirement(job, stage, partition))
    return set()


def same_requirement_until(job: JobRecord, stage: StageRecord, partition: int) -> int:
    """Return the next partition whose requirement may differ, or the task count if there is none."""
    spec = stage.spec
    if not spec.reads_splits:
        return spec.tasks
    bounds = (split - spec.first_split for path in _inputs(job) for split in (path.first, path.last))
    return min((bound for bound in bounds if partition < bound < spec.tasks), default=spec.tasks)


def later_requirements_may_differ(job: JobRecord, stage: StageRecord, partition: int) -> bool:
    """Return whether a worker that is excluded from this task may be eligible for later tasks of the stage."""
    return bool(job.exclusions.denied) and same_requirement_until(job, stage, partition) < stage.spec.tasks


def open_requirements(job: JobRecord) -> Iterator[tuple[StageRecord, Requirement]]:
    """Yield the requirements of the job's remaining tasks."""
    due_kind = commit_task_due(job.phase)
    if due_kind is not None:
        stage = job.commit_stages[StageName(due_kind.value)]
        yield stage, requirement(job, stage, 0)
    if job.phase not in (JobPhase.QUEUED, JobPhase.RUNNING):
        return
    stages_to_move = _stages_to_move(job)
    for name, stage in job.stages.items():
        must_move = name in stages_to_move
        bounds = [0]
        while bounds[-1] < stage.spec.tasks and (must_move or not stage.complete):
            bounds.append(same_requirement_until(job, stage, bounds[-1]))
        for first, last in pairwise(bounds):
            if must_move or stage.state.count(TaskState.DONE, first, last) < last - first:
                yield stage, requirement(job, stage, first)


def _stages_to_move(job: JobRecord) -> set[StageName]:
    """Return the stages with output on an unreachable worker that some task will read.

    Moving an output means rerunning its task, so the stages that such a task reads are included too. Otherwise a move
    that no worker can complete could be started and cancelled in an endless loop.
    """
    moving = set[StageName]()
    for name, stage in reversed(job.stages.items()):
        if any(id in stage.outputs for id in job.exclusions.unreachable):
            if any(not reader.complete or reader.spec.name in moving for reader in job.readers(name)):
                moving.add(name)
        elif moving and DELETED in stage.outputs and any(reader.spec.name in moving for reader in job.readers(name)):
            moving.add(name)
    return moving


def eligible_workers(
    state: MasterState, job: JobRecord, stage: StageRecord, needed: Requirement
) -> Iterator[SessionId]:
    """Yield the live workers that are large enough for a task and not known to violate its requirement.

    A draining worker is included only while it is still running attempts of the job.
    """
    resources = stage.spec.resources
    # Ignore size if the task fits no worker: the job is then not stranded, but waits for a larger worker.
    ignores_size = stage.spec.kind in COMMIT_KINDS or not fits_any(resources, state.assigned.shapes)
    for id, session in state.sessions.live.items():
        fits = session.slots if ignores_size else slots_for(resources, state.assigned.shape_of(id))
        if fits and job.exclusions.allows(id, needed, with_retries=False):
            running_jobs = (running.attempt.job for running in state.assigned.by_session.get(id, {}).values())
            if not state.sessions.is_draining(session) or job.submit.job in running_jobs:
                yield id


def _eligible_draining_workers(state: MasterState, job: JobRecord, needed: Requirement) -> list[WorkerSession]:
    draining = filter(state.sessions.is_draining, state.sessions.live.values())
    return [worker for worker in draining if job.exclusions.allows(worker.id, needed, with_retries=False)]


def unmet_requirement(state: MasterState, job: JobRecord) -> Requirement | None:
    """Return a requirement that no live worker meets, or None if the job is not stranded."""
    if not job.exclusions.has_any or state.sessions.are_all_draining() or not state.assigned.slots_total:
        return None
    for stage, needed in open_requirements(job):
        if not any(eligible_workers(state, job, stage, needed)):
            return needed
    return None


# --- worker reports ---------------------------------------------------------------------------------------------------


def deny(
    state: MasterState,
    job: JobRecord,
    stage: StageRecord,
    attempt: AttemptId,
    session: WorkerSession,
    denials: Iterable[Denial],
) -> bool:
    """Record the paths that an attempt could not access. Return False if none of them belongs to the job."""
    valid_denials = [denial for denial in denials if 0 <= denial.path <= len(_inputs(job))]
    if not valid_denials:
        return False
    exclusions = job.exclusions
    confirm(job, stage, session.id)
    worker = exclusions.denied.setdefault(session.id, DeniedWorker(session, attempt))
    worker.attempt = attempt
    worker.may_retry = False
    for denial in valid_denials:
        worker.denials[denial.path] = msgspec.structs.replace(denial, reason=denial.reason[:_TEXT_CHARS_MAX])
        worker.paths |= 1 << denial.path
    exclusions.confirmed |= checked_paths(job, stage.spec.kind) & ~worker.paths
    choose_unreachable(state, job)
    return True


def confirm(job: JobRecord, stage: StageRecord, session: SessionId) -> None:
    """Clear a retrying worker's denials for the paths that it has rechecked."""
    worker = job.exclusions.denied.get(session)
    if worker is not None and worker.may_retry:
        worker.paths &= ~checked_paths(job, stage.spec.kind)
        worker.denials = {path: denial for path, denial in worker.denials.items() if worker.paths >> path & 1}
        if not worker.paths:
            del job.exclusions.denied[session]


def cut_off(state: MasterState, job: JobRecord, reader: SessionId, sources: Iterable[SessionId]) -> None:
    """Record that a live worker could not fetch map output from these workers."""
    exclusions = job.exclusions
    live = state.sessions.live
    for source in dict.fromkeys(sources):
        if source != reader and source in live and source not in exclusions.unreachable:
            failed_sources = exclusions.cut_off.setdefault(reader, CutOffWorker(live[reader])).sources
            if live[source] not in failed_sources and len(failed_sources) <= SOURCES_MAX:
                failed_sources.append(live[source])
    job.version += 1
    choose_unreachable(state, job)


def choose_unreachable(state: MasterState, job: JobRecord) -> None:
    """Choose the workers to exclude from storing map output, without stranding the job if possible."""
    exclusions = job.exclusions
    exclusions.unreachable = []
    if not exclusions.cut_off:
        return
    # A reader that cannot reach many workers is probably at fault itself.
    sources_max = min(SOURCES_MAX, max(1, len(state.sessions.live) // 3))
    readers = list(exclusions.cut_off.values())
    credible_readers = (reader for reader in readers if len(reader.sources) <= sources_max)
    reports = Counter(source.id for reader in credible_readers for source in reader.sources)
    reported_by_several = [source for source, count in reports.items() if count > 1]
    sources_of_each_reader = ([source.id for source in reader.sources] for reader in readers[:SOURCES_MAX])
    for choice in (reported_by_several, [], *sources_of_each_reader):
        exclusions.unreachable = choice
        if unmet_requirement(state, job) is None:
            return
    exclusions.unreachable = []


def forget_worker(state: MasterState, job: JobRecord, session: WorkerSession) -> None:
    """Drop a lost worker's exclusions, since its next process rechecks access, and record that it may return."""
    exclusions = job.exclusions
    denied = exclusions.denied.pop(session.id, None)
    if session.id in job.workers_used or denied or exclusions.has_any:
        exclusions.absent.pop(session.directory, None)
        exclusions.absent[session.directory] = denied.paths if denied else 0  # The paths that it could not access.
        if len(exclusions.absent) > LISTED_MAX:
            del exclusions.absent[next(iter(exclusions.absent))]
    exclusions.cut_off.pop(session.id, None)
    for id, reader in list(exclusions.cut_off.items()):
        reader.sources = [source for source in reader.sources if source.id != session.id]
        if not reader.sources:
            del exclusions.cut_off[id]
    choose_unreachable(state, job)


# --- stranded jobs ---------------------------------------------------------------------------------------------------


def is_outcome_unknown(job: JobRecord) -> bool:
    """Return whether the output may have been published without any worker reporting it."""
    return job.phase in (JobPhase.COMMITTING, JobPhase.RETRACTING) and _has_begun(job.commit_stages[_PUBLISH])


def _has_begun(stage: StageRecord) -> bool:
    return stage.started > stage.ends.get(EndCause.NO_ACCESS, 0)


def _denials_of(job: JobRecord, needed: Requirement) -> list[tuple[DeniedWorker, Denial]]:
    workers = job.exclusions.denied.values()
    return [
        (worker, denial) for worker in workers for denial in worker.denials.values() if needed.paths >> denial.path & 1
    ]


def stranded_timeout_ms(state: MasterState, job: JobRecord, needed: Requirement) -> int:
    """Return how long a stranded job should wait. The result is 0 unless a worker or its storage may recover."""
    rules = job.submit.rules
    if is_outcome_unknown(job):
        return rules.commit_timeout_ms
    if job.phase in (JobPhase.FAILED, JobPhase.KILLED):
        if _has_begun(job.commit_stages[_CLEANUP]):
            # Cleanup deletes the sentinel, the marker file by which workers verify access. If cleanup succeeded but
            # its report was lost, every retry is denied access, so waiting would not help.
            return 0
        if not _has_begun(job.commit_stages[StageName(TaskKind.SETUP.value)]):
            return 0
    if _may_recover(state, job, needed):
        return rules.access_timeout_ms
    denial_kinds = {denial.kind for _, denial in _denials_of(job, needed) if _confirmed_paths(job) >> denial.path & 1}
    if DenialKind.TEMPORARY in denial_kinds:
        return rules.access_timeout_ms
    if denial_kinds - {DenialKind.CHANGED}:
        return min(_REMOUNT_GRACE_MS, rules.access_timeout_ms)
    return 0


def _may_recover(state: MasterState, job: JobRecord, needed: Requirement) -> bool:
    """Return whether a possibly eligible worker is lost, is draining, or restarted before its mount was ready."""
    exclusions = job.exclusions
    denied_workers = (worker for worker, denial in _denials_of(job, needed) if denial.kind != DenialKind.CHANGED)
    denied_directories = {worker.session.directory for worker in denied_workers}
    had_access = (directory for directory, paths in exclusions.absent.items() if not paths & needed.paths)
    live_directories = state.sessions.by_directory
    may_return = any(directory in denied_directories or directory not in live_directories for directory in had_access)
    return may_return or bool(_eligible_draining_workers(state, job, needed))


def has_network_retries(job: JobRecord, needed: Requirement) -> bool:
    """Return whether a job is stranded by broken links and has retries left."""
    exclusions = job.exclusions
    is_blocked = any(not exclusions.allows(id, Requirement(0, needed.fetches)) for id in exclusions.cut_off)
    return is_blocked and exclusions.network_retries + 1 < job.submit.failures_max


def recheck(state: MasterState, job: JobRecord) -> None:
    """Let denied workers try again. Also forget broken links, if they strand the job and it has retries left."""
    exclusions = job.exclusions
    needed = unmet_requirement(state, job)
    for worker in exclusions.denied.values():
        worker.may_retry = True
    if needed is not None and has_network_retries(job, needed):
        exclusions.cut_off = {}
        exclusions.unreachable = []
        exclusions.network_retries += 1
    job.version += 1


def give_up(state: MasterState, job: JobRecord) -> None:
    """Abort a job, or its cleanup, if it is still stranded."""
    needed = unmet_requirement(state, job)
    if needed is None:
        return
    output = job.submit.output
    problem = f"no worker can {describe_requirement(job, needed)}: {describe_ineligible(state, job, needed)}"
    if job.ended:
        is_set_up = job.commit_stages[StageName(TaskKind.SETUP.value)].done
        if is_set_up and (job.phase == JobPhase.COMMITTED or not _has_begun(job.commit_stages[_CLEANUP])):
            job.cleanup_error = f"no worker can access {output}; `jobrunner gc` deletes temporary files there"
        _abandon_cleanup(state, job)
    elif is_outcome_unknown(job):
        fail_with_unknown_outcome(state, job, problem)
    else:
        job.error = job.error or _stranded_error(state, job, needed, problem)
        state.transition_job(job, JobEvent.GIVE_UP)


def fail_with_unknown_outcome(state: MasterState, job: JobRecord, problem: str) -> None:
    """Fail a job whose publication no worker can finish or roll back. Its staged files are kept."""
    advice = f"run `jobrunner recover {job.submit.output}` on a host that can access it"
    job.error = JobError(UNKNOWN_OUTCOME_ERROR, f"the output may or may not be published: {problem}; {advice}")
    state.transition_job(job, JobEvent.GIVE_UP)
    _abandon_cleanup(state, job)


def _abandon_cleanup(state: MasterState, job: JobRecord) -> None:
    for running in job.commit_stages[_CLEANUP].attempts():
        state.drop_attempt(running, EndCause.OPERATOR, "cleanup was abandoned")
    state.transition_job(job, JobEvent.CLEANED_UP)


def _stranded_error(state: MasterState, job: JobRecord, needed: Requirement, problem: str) -> JobError:
    denials = _denials_of(job, needed)
    if not denials or (needed.fetches and job.exclusions.cut_off):
        advice = "open the workers' ports to each other (`jobrunner worker --port`)"
        return JobError(NO_ACCESS_ERROR, f"{problem}; {advice}")
    last_worker, last_denial = denials[-1]
    attempt = last_worker.attempt
    if all(denial.kind == DenialKind.CHANGED for _, denial in denials) and not _may_recover(state, job, needed):
        observer = _describe_workers([last_worker.session])
        change = f"{_url_of(job, last_denial.path)} has changed: {last_denial.reason}"
        message = f"{observer} found that {change}; inputs must not change while the job runs"
        return JobError(EndCause.INPUT_CHANGED, message, str(attempt.task), str(attempt))

    paths = {denial.path for _, denial in denials}
    is_changed_or_missing = all(denial.kind in (DenialKind.CHANGED, DenialKind.MISSING) for _, denial in denials)
    is_one_confirmed_path = len(paths) == 1 and _confirmed_paths(job) >> min(paths) & 1
    if is_changed_or_missing and is_one_confirmed_path and not _may_recover(state, job, needed):
        message = f"{problem}; inputs must not change while the job runs"
        return JobError(EndCause.INPUT_CHANGED, message, str(attempt.task), str(attempt))
    advice = "use storage that the workers share with the submitter"
    if all(denial.reason.endswith("Permission denied") for _, denial in denials):
        advice = "give the workers' user access, as with a common group and a directory that is setgid, not sticky"
    if len(paths - {OUTPUT_PATH}) > 1:
        advice += "; or set input.split_files_max = 1, so that no map needs two inputs"
    return JobError(NO_ACCESS_ERROR, f"{problem}; {advice}")


# --- status messages --------------------------------------------------------------------------------------------------


def describe_ineligible(state: MasterState, job: JobRecord, needed: Requirement) -> str:
    """List some of the workers that do not meet a requirement, each with its reason."""
    rows = [status_row(session, None, "is draining") for session in _eligible_draining_workers(state, job, needed)]
    rows += [_denied_row(job, worker, denial) for worker, denial in _denials_of(job, needed)]
    if needed.fetches or needed.serves:
        rows += _network_rows(job)
    return first_few(rows, _WORKERS_NAMED_MAX, "; ")


def describe_requirement(job: JobRecord, needed: Requirement) -> str:
    """Describe the parts of a requirement that some worker lacks, such as "access /data/out"."""
    paths = sorted({denial.path for _, denial in _denials_of(job, needed)})
    parts = []
    if paths:
        parts.append(f"access {' and '.join(_url_of(job, path) for path in paths)}")
    if needed.fetches and job.exclusions.cut_off:
        parts.append("fetch the map output of the others")
    return " and ".join(parts) or "serve map output to the others"


def excluded_workers(job: JobRecord) -> tuple[ExcludedWorker, ...]:
    """Return up to LISTED_MAX exclusions. Omit a finished cleanup's denials, since it deletes the sentinel."""
    if not job.exclusions.has_any:
        return ()
    excluded = job.exclusions.denied.values()
    workers = (worker for worker in excluded if not (job.cleaned_up and worker.attempt.stage == _CLEANUP))
    denied = (_denied_row(job, worker, denial) for worker in workers for denial in worker.denials.values())
    return tuple(islice(chain(denied, _network_rows(job)), LISTED_MAX))


def status_row(session: WorkerSession, path: str | None, reason: str) -> ExcludedWorker:
    """Build a status row, truncating its strings so that LISTED_MAX rows fit in one message."""
    host = session.host.hostname[:_HOST_CHARS_MAX]
    address = session.address[:_HOST_CHARS_MAX]
    return ExcludedWorker(
        worker=session.name,
        host=host,
        address=address,
        path=path and path[:_TEXT_CHARS_MAX],
        reason=reason[:_TEXT_CHARS_MAX],
    )


def _denied_row(job: JobRecord, worker: DeniedWorker, denial: Denial) -> ExcludedWorker:
    return status_row(worker.session, _url_of(job, denial.path), denial.reason)


def _network_rows(job: JobRecord) -> Iterator[ExcludedWorker]:
    exclusions = job.exclusions
    for id in exclusions.unreachable:
        yield unreachable_row(job, id)
    for id, reader in exclusions.cut_off.items():
        if not exclusions.allows(id, Requirement(0, fetches=True)):
            yield status_row(reader.session, None, f"cannot fetch map output from {_describe_workers(reader.sources)}")


def unreachable_row(job: JobRecord, source: SessionId) -> ExcludedWorker:
    """Describe a worker that is excluded from storing the job's map output."""
    readers = job.exclusions.cut_off.values()
    links = [(reader.session, peer) for reader in readers for peer in reader.sources if peer.id == source]
    _, session = links[0]
    return status_row(session, None, f"is unreachable from {_describe_workers([reader for reader, _ in links])}")


def _describe_workers(sessions: Collection[WorkerSession]) -> str:
    names = [f"worker {session.name} on {session.host.hostname} ({session.address})" for session in sessions]
    return first_few(names, _WORKERS_NAMED_MAX)
