"""Adds fingerprints to the plan of every run, and with `resume`, finds the finished tasks that it can reuse.

    stores ─► the last lineage of this user and output ─► its task counts, key ranges and splits ─► plan ─► match

A *lineage* is a run and the runs that could resume it. Its name starts with its *scope*, a hash of user and output.
A run always records its fingerprints, so that it can be resumed without an option having been set in advance.
"""

import contextlib
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec.structs import replace

from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.commit.registry import committer_for
from jobrunner.data.storage.spill import spill_directory
from jobrunner.data.storage.temporary import temporary_name
from jobrunner.data.storage.urls import (
    RESULT_PREFIX,
    canonical_url,
    is_local,
    local_path,
    refuse_password,
    refuse_ray_working_directory,
    shown_url,
)
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.build import with_splits
from jobrunner.engine.planner.counts import default_reducers
from jobrunner.engine.planner.plan import JobPlan, ResumePlan, StagePlan
from jobrunner.engine.planner.workloads import workloads_of
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.resume import upgrades
from jobrunner.engine.resume.records import (
    CREDENTIAL_PREFIX,
    JOURNAL,
    VARIABLE_PREFIX,
    FinishedTask,
    RunRecord,
    encode_records,
    env_digests,
    run_of,
)
from jobrunner.engine.resume.signing import checkpoint_key
from jobrunner.engine.resume.stores import WorkStore, checkpoint_store, new_id, scope_of, started_ms, time_of, user_of
from jobrunner.engine.resume.submitter.job_fingerprints import JobCodeFingerprints, limit_parts
from jobrunner.protocol.operations import names_for_reuse
from jobrunner.protocol.stage_graph import StageGraph
from jobrunner.protocol.values import TaskKind
from jobrunner.support.error_text import counted
from jobrunner.support.errors import CorruptData, LogTooNew, SpecError
from jobrunner.support.format_versions import newer_format
from jobrunner.support.ids import JobId, StageName
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.spec.plan_values import EarlierCode, PlannedInput, is_external
from jobrunner.support.spelling import option

# Only a resumed run needs the module.
if TYPE_CHECKING:
    from jobrunner.engine.resume.matching import History, StageMatch, StoredTask

logger = logging.getLogger(__name__)

_REASONS_MAX = 3


class ClusterStores(msgspec.Struct, frozen=True):
    """The stores of finished work on the cluster that will run a job."""

    stores: Sequence[WorkStore] = ()
    committed_ms: int = 0  # The submission time (Unix) of the cluster's last job that committed the same output.
    advice: str = ""  # Why finished work that the user may expect is not there. "" if none is expected.


# Takes a user, an output and whether the run resumes. None means that there is no need to look.
FindStores = Callable[[str, str, bool], ClusterStores | None]


def scope_for(user: str, output: str, job_name: str) -> str:
    """Return the prefix of a run's lineages. A temporary output has a new path each time, so the job's name is used."""
    local_prefix = os.path.join(os.path.realpath(spill_directory()), RESULT_PREFIX)
    if output.startswith(local_prefix) or temporary_name(output):
        output = f"the result of {job_name} in {os.getcwd()!a}"
    return scope_of(user, output)


def check_checkpoint(url: str, output: str) -> str:
    """Return the canonical URL of a checkpoint for a canonical output. Raises SpecError."""
    refuse_password(url, "checkpoint")
    checkpoint = canonical_url(url)
    refuse_ray_working_directory("checkpoint", checkpoint)
    if f"{checkpoint}/".startswith(f"{output}/") or f"{output}/".startswith(f"{checkpoint_store(checkpoint).url}/"):
        raise SpecError(f"{option('checkpoint')} must be a location outside the output, not {shown_url(url)}")
    return checkpoint


def find_history(
    scope: str,
    cluster: ClusterStores,
    checkpoint: str = "",
    key: str = "",
    *,
    warn: Callable[..., None] = logger.warning,
) -> "History | None":
    """Return the last lineage with the prefix `scope` that has a finished task, or None.

    An inaccessible worker is skipped with a warning. An unreadable checkpoint raises SpecError or CorruptData, and
    records in a format of another release raise LogTooNew.
    """
    from jobrunner.engine.resume.matching import History

    shared_store = None
    if checkpoint:
        shared_store = checkpoint_store(checkpoint, key)
    stores_by_lineage: dict[str, list[WorkStore]] = {}

    def read(store: WorkStore, action: Callable[[WorkStore], None]) -> None:
        try:
            action(store)
        except OSError as error:
            if store is shared_store:
                raise SpecError(f"checkpoint: cannot read {store}: {error.strerror or error}") from error
            warn("resume: skipping the finished work of %s: %s", store, error.strerror or error)
        except LogTooNew as error:
            afresh = f"run without {option('resume', True)} to start afresh"
            raise LogTooNew(f"resume: {error.message}, or {afresh}; the work in {store} is kept") from None

    def list_lineages(store: WorkStore) -> None:
        for lineage in store.lineages(scope):
            stores_by_lineage.setdefault(lineage, []).append(store)

    for store in cluster.stores:
        read(store, list_lineages)

    # Read the checkpoint last, so that its copies are preferred. They outlive workers.
    if shared_store is not None:
        read(shared_store, list_lineages)

    uncommitted = [lineage for lineage in stores_by_lineage if started_ms(lineage) > cluster.committed_ms]
    for lineage in sorted(uncommitted, reverse=True):
        history = History(lineage)
        for store in stores_by_lineage[lineage]:
            read(store, history.add)

        if shared_store in stores_by_lineage[lineage] and history.damaged and not any(history.known_tasks()):
            fix = f"run without {option('resume', True)}"
            # If any record were readable, the key would be right.
            if key and not history.tasks:
                raise SpecError(
                    f"checkpoint: the work in {shared_store}/{lineage} is not signed with your key, so it may contain "
                    f"another user's code; set resume.key_file to the key of the first run, or {fix}"
                )
            raise CorruptData(f"checkpoint: the records in {shared_store}/{lineage} are unreadable; {fix}")

        if history.damaged:
            warn("resume: ignoring %d damaged records", history.damaged)
        history.discard_replaced_tasks()
        if any(history.known_tasks()):
            history.runs = {id: replace(run, inputs=_checked_inputs(run)) for id, run in history.runs.items()}
            return history
    return None


def _checked_inputs(run: RunRecord) -> list[PlannedInput]:
    """Return a run's inputs, erasing the mtime of local files whose inode has since changed, to prevent reuse.

    Tools such as `cp -p` and `tar` set the modification time of new content, but cannot set the inode's change time
    (ctime). A job's output files are exempt: deleting their hard links from finished work changes their ctime.
    """

    @cache
    def is_output(directory: str) -> bool:
        if os.path.exists(os.path.join(directory, SUCCESS)):
            return True
        parent = os.path.dirname(directory)
        return parent != directory and is_output(parent)

    def has_inode_changed(file: PlannedInput) -> bool:
        if not (is_external(file) and file.mtime_ns > 0 and is_local(file.url)):
            return False
        path = local_path(file.url)
        try:
            changed_ns = os.stat(path).st_ctime_ns
        except OSError:
            return False
        began_ns = (time_of(run.run) + 1) * 1_000_000
        return changed_ns > max(file.mtime_ns, began_ns) and not is_output(os.path.dirname(path))

    inputs = []
    for file in run.inputs:
        if has_inode_changed(file):
            file = replace(file, mtime_ns=-1)
        inputs.append(file)
    return inputs


class Resumption:
    """Plans how one submission stores and reuses finished work. Call the methods in their order of definition."""

    def __init__(
        self,
        scope: str,
        settings: ResumeSection,
        checkpoint: str,
        cluster: ClusterStores | None,
        *,
        is_resuming: bool,
        ignores_code: bool,
    ) -> None:
        """Look for earlier work unless `cluster` is None. If the run resumes, raises the errors of `find_history`."""
        self._settings = settings
        self._checkpoint = checkpoint
        self._is_resuming = is_resuming
        self._advice = cluster.advice if cluster is not None and not checkpoint else ""
        self._ignores_code = ignores_code

        self._key = ""
        if checkpoint:
            self._key = checkpoint_key(checkpoint, scope, settings)
        self._history = None
        self._unused_history = None
        if cluster is not None and is_resuming:
            self._history = find_history(scope, cluster, checkpoint, self._key)
        elif cluster is not None:
            # Starting afresh is the remedy for each of these errors.
            with contextlib.suppress(SpecError, CorruptData, LogTooNew):
                self._unused_history = find_history(scope, cluster, checkpoint, self._key, warn=logger.debug)

        self._run = new_id()
        if self._history is None:
            self._lineage = scope + self._run
            self._slots = 0
            self._reducers = 0
        else:
            self._lineage = self._history.lineage
            self._slots = self._history.latest.slots
            self._reducers = self._history.latest.reducers
        self._code: JobCodeFingerprints | None = None

    def planned_slots(self, slots: Callable[[], int]) -> Callable[[], int]:
        """Return the slot count to plan for. A resumed run keeps the first run's count, which sized the tasks."""

        def planned() -> int:
            self._slots = self._slots or slots()
            return self._slots

        return planned

    def read_code(self, job: JobGraph, snapshot: Reach, code: bytes) -> None:
        """Fingerprint the job's functions, before the submitter runs any of them. Raises SpecError."""
        if self._settings.bytes_max or self._checkpoint or self._history:
            self._code = JobCodeFingerprints(job, snapshot, code)

    def planned_reducers(self, input_bytes: int, *, slots: int, tasks_max: int) -> int:
        """Return the default number of reducers. A resumed run keeps the number that the first run chose."""
        self._reducers = default_reducers(input_bytes, slots=slots, tasks_max=tasks_max, earlier=self._reducers)
        return self._reducers

    def earlier_range_bounds(self, job: JobGraph, reducers: int) -> list[bytes] | None:
        """Return the last run's key range boundaries, if its first stage had the same code and number of reducers."""
        if self._history is None or self._code is None or not job.samples_input:
            return None
        latest = self._history.latest
        code = next(iter(self._code.stages.values()))
        is_same = self._ignores_code or limit_parts(code.parts).items() <= latest.fingerprints[0].parts.items()
        range_bounds = next(
            (stage.shuffle.range_bounds for stage in latest.stages if stage.shuffle.range_bounds is not None), None
        )
        if is_same and range_bounds is not None and len(range_bounds) == reducers - 1:
            return range_bounds
        return None

    def complete(self, plan: JobPlan) -> JobPlan:
        """Add the fingerprints and the reusable tasks to a plan, and report them. Raises SpecError."""
        if self._code is not None:
            resume = ResumePlan(
                lineage=self._lineage,
                run=self._run,
                bytes_max=self._settings.bytes_max,
                checkpoint=self._checkpoint,
                checkpoint_key=self._key,
                slots=self._slots,
                reducers=self._reducers,
            )
            joined = self._unused_history and self._joined_plan(plan, resume, self._code, self._unused_history)
            plan = joined or self._code.added_to(plan, resume, self._history)

        if self._history is not None and self._code is not None:
            plan = self._resumed_plan(plan, self._code, self._history)
        elif self._is_resuming:
            # A scheduled job always resumes, and has nothing to reuse while all goes well.
            say = logger.warning if self._advice else logger.info
            say("resume: nothing to reuse: no finished work is kept for this output; running all tasks")
            if all(stage.tasks == 1 for stage in plan.stages if stage.reads_splits or stage.is_expensive):
                advice = f"one task reads all the input, so a kill loses all its work; {option('mappers')} divides it"
                say("resume: %s", advice)
            if self._advice:
                say("resume: %s", self._advice)

        if self._checkpoint:
            self._begin_checkpoint(plan)
        return plan

    def _joined_plan(
        self, plan: JobPlan, resume: ResumePlan, code: "JobCodeFingerprints", history: "History"
    ) -> JobPlan | None:
        """If a run without `resume` could have reused tasks, say so, and return its plan as a run of their lineage.

        A later `resume` continues only the last lineage. With a new one, that work would be out of reach at once.
        """
        joined = code.added_to(plan, replace(resume, lineage=history.lineage, is_fresh=True), history)
        _, matches = self._matched_plan(joined, code, history)
        tasks = sum(len(outcome.reusable) for outcome in matches.values())
        if not tasks:
            return None
        logger.warning(
            "starting afresh, although %s could reuse %s of job %s; a later resume still can, until this run has "
            "finished a task of the same stage, or an expensive one",
            option("resume", True),
            counted(tasks, "finished task"),
            history.latest.job,
        )
        self._lineage = history.lineage
        return joined

    def _resumed_plan(self, plan: JobPlan, code: "JobCodeFingerprints", history: "History") -> JobPlan:
        """Return the plan with the seeds and splits of the last run, and with the tasks that it can reuse."""
        assert plan.resume is not None
        env = env_digests(code.env, history.lineage)
        _refuse_loss_to_upgrade(plan, code.job, history, env, ignores_code=self._ignores_code)
        # -1 marks a removed class.
        if self._ignores_code and -1 in plan.resume.class_order:
            missing = plan.resume.classes[plan.resume.class_order.index(-1)]
            raise SpecError(f"ignore_code_changes: saved rows may use a class that the job no longer has: {missing}")
        plan, matches = self._matched_plan(plan, code, history)
        _refuse_second_append(plan, matches, history)
        if code.job.depends_on is None:
            _refuse_unknown_reads(matches)
        for line in _describe(plan, matches, history, code.job.description.operations):
            logger.warning("resume: %s", line)
        for name in _changed_credentials(matches, env):
            logger.warning("resume: the %s has changed, which repeats no task", name)

        if history.last_stopped < history.latest.run:
            return plan
        logger.warning("resume: the last run stopped at finished tasks that it could not use; such tasks now run again")
        return replace(plan, resume=replace(cast(ResumePlan, plan.resume), may_repeat_calls=True))

    def _matched_plan(
        self, plan: JobPlan, code: "JobCodeFingerprints", history: "History"
    ) -> "tuple[JobPlan, dict[str, StageMatch]]":
        if not code.fingerprinter.may_be_seeded():
            # The user's program sets no random seed of its own.
            plan = replace(plan, seeds=history.latest.seeds)

        # The output of a `@whole_split` function depends on where the splits end.
        needs_whole_files = any(workload.needs_whole_files for workload in workloads_of(code.job))
        # Each stage would keep the splits of its own finished tasks, so shared splits would no longer be equal.
        if not needs_whole_files and not code.job.split_owners():
            plan = _with_earlier_splits(plan, history, ignores_code=self._ignores_code)
        return with_reusable(plan, history, env_digests(code.env, history.lineage), ignores_code=self._ignores_code)

    def _begin_checkpoint(self, plan: JobPlan) -> None:
        store = checkpoint_store(self._checkpoint, self._key)
        try:
            store.create(self._lineage, plan.output.url)
            store.write(f"{self._lineage}/{self._run}.run{JOURNAL}", [encode_records(run_of(plan))])
        except OSError as error:
            reason = shown_url(error.strerror or str(error))
            raise SpecError(f"checkpoint: cannot write to {shown_url(self._checkpoint)}: {reason}") from error
        with contextlib.suppress(OSError):
            for lineage in store.expired(user_of(self._lineage), self._settings.expiry_ms):
                if lineage != self._lineage:
                    store.delete(lineage)


# --- reusable tasks --------------------------------------------------------------------------------------------------


def _with_earlier_splits(plan: JobPlan, history: "History", *, ignores_code: bool) -> JobPlan:
    from jobrunner.engine.resume.matching import keep_splits, with_layout

    if any(stage.kind is TaskKind.MAP and len(stage.one_to_one) > 1 for stage in plan.stages):
        # Such a stage pairs the tasks of its parents by number.
        return plan

    earlier, splits = keep_splits(run_of(plan), history, ignores_code=ignores_code)
    files = list(plan.inputs)
    for number, file in earlier.items():
        # Divide the file as the earlier run did.
        files[number] = with_layout(files[number], file)
    return with_splits(plan, files, splits)


def with_reusable(
    plan: JobPlan, history: "History", env: dict[str, str] | None = None, *, ignores_code: bool = False
) -> "tuple[JobPlan, dict[str, StageMatch]]":
    """Return the plan with the location of each reusable task's record, and the outcome for each stage."""
    from jobrunner.engine.resume.matching import match

    assert plan.resume is not None
    matches = match(run_of(plan), history, env, ignores_code=ignores_code)
    journals: dict[tuple[str, str], int] = {}

    def locate(task: "StoredTask | None") -> tuple[int, int, int] | None:
        if task is None:
            return None
        journal = journals.setdefault((task.store, task.journal), len(journals))
        return (journal, task.offset, task.length)

    reusable: dict[str, list[tuple[int, int, int] | None]] = {}
    for stage in plan.stages:
        tasks = matches[stage.name].reusable
        if tasks:
            reusable[stage.name] = [locate(tasks.get(partition)) for partition in range(stage.tasks)]

    environment_ids = {task.record.environment for outcome in matches.values() for task in outcome.reusable.values()}
    environments = {id: history.environments[id] for id in environment_ids}
    # For each stage, the path and version of every file that user code opened in the stages upstream of it.
    opened = {name: sorted(outcome.opened) for name, outcome in matches.items() if outcome.reusable and outcome.opened}
    unread = {name: list(outcome.deleted) for name, outcome in matches.items() if outcome.deleted}
    resume = replace(
        plan.resume,
        journals=tuple(journals),
        reusable=reusable,
        unread=unread,
        environments=environments,
        opened=opened,
    )

    earlier_code = list[EarlierCode]()
    for name, outcome in matches.items():
        earlier_code += [EarlierCode(name, job, tuple(partitions)) for job, partitions in outcome.earlier_code.items()]
    output = replace(plan.output, earlier_code=tuple(earlier_code))
    return replace(plan, resume=resume, output=output), matches


def _refuse_loss_to_upgrade(
    plan: JobPlan, job: JobGraph, history: "History", env: dict[str, str], *, ignores_code: bool
) -> None:
    """Raise SpecError if paid calls of another release or Python would be repeated. See `upgrades.py`."""
    from jobrunner.engine.resume.matching import code_changes

    version = upgrades.fingerprint_version(history.latest)
    if version > upgrades.FINGERPRINT_VERSION:
        work = f"resume: the finished work of job {history.latest.job}"
        raise newer_format(work, found=version, supported=upgrades.FINGERPRINT_VERSION)

    run = run_of(plan)
    cached = {stage.name for stage in job.stages if traits_of(stage.function).with_cache}
    paid = [record for record in _paid_tasks_for(run, history) if record.report.attempt.stage not in cached]
    # An earlier run's work has been copied or replaced since.
    last_run = max((record.run for record in paid), default="")
    stages_by_environment = defaultdict[str, set[str]](set)
    for record in paid:
        if record.run == last_run:
            stages_by_environment[record.environment].add(record.report.attempt.stage)

    for id, stages in stages_by_environment.items():
        environment = history.environments[id]
        if obstacle := upgrades.obstacle(history.runs[last_run], environment):
            raise SpecError(upgrades.refusal(environment, obstacle))
        if not upgrades.is_of_other_release(environment):
            continue
        changes = list(code_changes(run, history.runs[last_run], stages, ignores_code=ignores_code))
        has_unknown_env = any(name.startswith(VARIABLE_PREFIX) for name in env) and not any(each.env for each in paid)
        if has_unknown_env and not ignores_code:
            changes.append("they have not recorded the values of env=")
        if changes:
            own_fix = (
                "" if ignores_code else f". If they are still right, {option('ignore_code_changes', True)} keeps them"
            )
            raise SpecError(upgrades.refusal(environment, changes[0]) + own_fix)


def _paid_tasks_for(run: RunRecord, history: "History") -> Iterator[FinishedTask]:
    """Yield the finished tasks of expensive functions whose input `run` has too."""
    from jobrunner.engine.resume.matching import tasks_with_same_input

    has_same_input = {id: tasks_with_same_input(earlier, run) for id, earlier in history.runs.items()}
    for earlier, task in history.known_tasks():
        attempt = task.record.report.attempt
        # The runs of the first format did not mark all of their expensive stages.
        is_paid = attempt.stage in earlier.expensive_stages or upgrades.fingerprint_version(earlier) == 1
        if is_paid and has_same_input[earlier.run][attempt.stage][attempt.partition]:
            yield task.record


def _refuse_second_append(plan: JobPlan, matches: "dict[str, StageMatch]", history: "History") -> None:
    """Raise SpecError if the reused work is already in the output table, as when a run is killed after its commit.

    An incremental job needs no such check, since it reads no file that is in the table.
    """
    runs = {task.record.run for outcome in matches.values() for task in outcome.reusable.values()}
    if runs and plan.output.new_files is None:
        committer_for(plan).check_resumable(JobId(run.job) for id, run in history.runs.items() if id >= min(runs))


def _refuse_unknown_reads(matches: "dict[str, StageMatch]") -> None:
    """Raise SpecError if tasks would be reused although only the user can tell what they have read."""
    from jobrunner.engine.resume.task.opened_files import UNKNOWN_PREFIX

    tasks = (task for outcome in matches.values() for task in outcome.reusable.values())
    unknown = next((path for task in tasks for path, _ in task.record.opened if path.startswith(UNKNOWN_PREFIX)), None)
    if unknown is not None:
        raise SpecError(
            f"resume: the finished tasks used {unknown.removeprefix(UNKNOWN_PREFIX)}, and may have read files that "
            "have changed since; list those in depends_on= (--depends-on), which runs the tasks again this once, "
            "or keep the tasks with depends_on=[] (--depends-on none)"
        )


def _changed_credentials(matches: "dict[str, StageMatch]", env: dict[str, str]) -> list[str]:
    recorded = {
        pair for outcome in matches.values() for task in outcome.reusable.values() for pair in task.record.env.items()
    }
    return sorted({name for name, value in recorded if name.startswith(CREDENTIAL_PREFIX) and env.get(name) != value})


def _describe(
    plan: JobPlan, matches: "dict[str, StageMatch]", history: "History", operations: Mapping[str, str]
) -> Iterator[str]:
    from jobrunner.engine.resume.matching import UNFINISHED

    if any(outcome.reusable for outcome in matches.values()):
        yield f"continuing job {history.latest.job}"
    else:
        yield f"nothing to reuse from job {history.latest.job}; running all tasks"

    graph = StageGraph(plan.stages)
    coalesced = set[str]()
    for stage in plan.stages:
        if stage.balancing is not None and stage.balancing.coalesces:
            coalesced.update(graph.one_to_one_group(stage.name))
    groups = defaultdict[str, list[StagePlan]](list)
    for stage_name, name in names_for_reuse(plan.stages, operations).items():
        if name:
            groups[name].append(plan.stage(StageName(stage_name)))

    for name, stages in groups.items():
        outcomes = [matches[stage.name] for stage in stages]
        tasks = str(sum(stage.tasks for stage in stages))
        reasons = sum((outcome.reasons for outcome in outcomes), Counter())
        if any(stage.name in coalesced for stage in stages):
            tasks = f"at most {tasks}"
            # Merging small partitions may have made the unfinished tasks unnecessary.
            del reasons[UNFINISHED]

        earlier = Counter(job for outcome in outcomes for job, numbers in outcome.earlier_code.items() for _ in numbers)
        clauses = [f"{name}: {sum(len(outcome.reusable) for outcome in outcomes)} of {tasks} tasks can be reused"]
        clauses += [f"{count} of them ran with the code of job {job}" for job, count in earlier.items()]
        common = reasons.most_common(_REASONS_MAX)
        clauses += [f"{count} must run because {reason}" for reason, count in common]
        others = reasons.total() - sum(count for _, count in common)
        if others:
            clauses.append(f"{others} for other reasons")
        yield "; ".join(clauses)
