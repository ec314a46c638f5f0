"""Running a job in this process, one task at a time, so that debuggers and profilers see its functions.

    Job ──► the plan of a real run ──► attempts, stage by stage ──► the output committer

There are no masters and no retries. The input, the shuffle and the commit are those of a real run.
`testing.run_inline` wraps this runner, and publishes nothing.
"""

import logging
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache

import msgspec

from jobrunner.client.launch.progress import Outcome
from jobrunner.client.submission.output_check import sentinel
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.repeats import unless_repeated
from jobrunner.cluster.run_directory import locked_temporary_directory
from jobrunner.commit.committer import OutputCommitter, retract_job
from jobrunner.commit.directory.disk import RetryPolicy
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.commit.registry import committer_for
from jobrunner.data.storage.traffic import traffic
from jobrunner.engine.functions.pickling import register_classes
from jobrunner.engine.functions.random_numbers import adopting_generators, advance_generators, preserve_random_state
from jobrunner.engine.functions.slot_state import new_slot
from jobrunner.engine.planner.build import BuiltJob
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.runtime.job_code import JobCode
from jobrunner.engine.runtime.replay import LocalAttempts
from jobrunner.engine.runtime.user_code import describe_failure, is_debugger_quit, original_error
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.loading.side_files import temporary_side_files
from jobrunner.engine.shipping.packing.isolation import Isolation
from jobrunner.engine.shipping.packing.pickling import shipped_functions
from jobrunner.engine.shipping.variables import resolve_env, stored_env, temporary_variables
from jobrunner.protocol.advice import advise
from jobrunner.protocol.client import JobError, JobState, OutputTotals, add_output_files
from jobrunner.protocol.progress import progress_of
from jobrunner.protocol.run_report import RunOutcome, RunReport
from jobrunner.protocol.secret_masking import mask_text, mask_values, secret_values
from jobrunner.protocol.status import JobStatus, base_job_status, base_stage_status
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.worker import CommitOutcome, MapResult, OutputResult, Winner, Winners
from jobrunner.support.errors import CommitRefused, NonRetryableError, SpecError, StorageFailed
from jobrunner.support.ids import AttemptId, StageName
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import OutputTarget
from jobrunner.support.spelling import option
from jobrunner.support.system.clock import rfc3339, wall_ms

logger = logging.getLogger(__name__)

_CLUSTER_ONLY_OPTIONS = ("resume", "checkpoint")

# Just below the most to which glibc raises its threshold. See M_MMAP_THRESHOLD in mallopt(3).
_REUSED_BLOCK_BYTES_MAX = 31 << 20


class LocalTasks(ABC):
    """The tasks of a job in this process.

    After `run`, `tally` has the job's counters and notes, and `sealed` the final result of each task that wrote output.
    """

    task_errors: type[BaseException]  # The exceptions of `run` that mean that a task failed.

    def __init__(self, built: BuiltJob) -> None:
        self._job = built.graph
        self._classes = built.classes
        self._submit = built.submit
        self.tally = JobTally()
        self.sealed: dict[AttemptId, OutputResult] = {}
        self.done: Counter[str] = Counter()  # Finished tasks, by stage.
        self.tasks: dict[str, int] = {}  # The number of tasks of each stage that has begun.
        self.attempt: AttemptId | None = None  # The attempt that started last.
        self.error: BaseException | None = None  # The exception that has failed the job.

    @abstractmethod
    def run(self, plan: JobPlan) -> None:
        """Run all tasks, and propagate their errors. Raises NonRetryableError where the masters would fail the job."""

    @contextmanager
    def _attempts(self, plan: JobPlan) -> Iterator[LocalAttempts]:
        with locked_temporary_directory() as directory:
            yield LocalAttempts(JobCode(plan, "", shipped_functions(self._job)), directory)

    def _run_stages(self, run: Callable[..., MapResult | OutputResult], attempts: LocalAttempts, plan: JobPlan) -> None:
        """Run the stages in order. As on a cluster, a task gets another attempt if a later one widens the schema."""
        schemas = dict[str, str]()

        def run_and_record(attempt: AttemptId) -> MapResult | OutputResult:
            self.attempt = attempt
            result = run(attempt, schemas=schemas)
            # A writer either widens the given schema or raises.
            if isinstance(result, OutputResult):
                self.sealed[msgspec.structs.replace(attempt, attempt=0)] = result
                schemas.update({file.output: file.schema for file in result.files if file.schema})
            return result

        last_reads = _last_reads(plan)
        for stage in plan.stages:
            self.tasks[stage.name] = attempts.tasks_of(stage.name)
            for partition in range(self.tasks[stage.name]):
                result = run_and_record(AttemptId(plan.job, stage.name, partition, 0))
                self.tally.add(result)
                self.done[stage.name] += 1
                self._check_bad_records(plan)
            for source in last_reads[stage.name]:
                attempts.delete_output(source)

            # A task may report a provisional error, which fails the job only once no other task can dismiss it.
            if failure := self.tally.confirmed_error(self._submit.stages, self.done):
                failed_stage, reason = failure
                self.attempt = AttemptId(plan.job, StageName(failed_stage), 0, 0)
                raise NonRetryableError(reason)

        for attempt, result in list(self.sealed.items()):
            written_schemas = {file.output: "" for file in result.files if file.records}
            written_schemas |= {file.output: file.schema for file in result.files if file.schema}
            if any(schema != schemas.get(output, "") for output, schema in written_schemas.items()):
                self.tally.add(run_and_record(msgspec.structs.replace(attempt, attempt=1)), is_rerun=True)
                self._check_bad_records(plan)

        if message := self.tally.min_rows_error(self._job.min_rows):
            self.attempt = None
            raise NonRetryableError(message)

    def _check_bad_records(self, plan: JobPlan) -> None:
        if message := self.tally.bad_records_error(plan.input.count_max):
            raise NonRetryableError(message)
        assert self.attempt is not None
        if self.done[self.attempt.stage] < self.tasks[self.attempt.stage]:
            return
        if message := self.tally.failed_calls_error(_parents(plan), self.done, self._submit):
            self.attempt = None  # No single task is at fault.
            raise NonRetryableError(message)


class LocalExecution(LocalTasks):
    """A job without the user's functions. It is not isolated, since that would undo changes made by other threads."""

    # Any other exception comes from a signal handler.
    task_errors = Exception

    def run(self, plan: JobPlan) -> None:
        # The classes of an earlier job would change how rows are pickled.
        register_classes(self._classes)
        _reuse_freed_memory()
        with self._attempts(plan) as attempts, new_slot():
            self._run_stages(attempts.run, attempts, plan)


@cache
def _reuse_freed_memory() -> None:
    """Make glibc keep freed arrays for reuse, where it would return them to the kernel, which must clear them again.

    It does so for blocks up to the size of the largest that it has freed. The first such block costs nothing, because
    its pages are never touched. A second one would be cleared.
    """
    bytes(_REUSED_BLOCK_BYTES_MAX)


class LocalJob(LocalTasks):
    """A job whose functions see what they would on a worker. `run` raises SpecError if a task leaves state behind."""

    # A function that raises SystemExit also fails its attempt.
    task_errors = BaseException

    def __init__(self, built: BuiltJob) -> None:
        super().__init__(built)
        self._code = built.blobs[built.plan.code]
        assert built.snapshot is not None
        self._snapshot = built.snapshot
        self._isolation = Isolation(self._snapshot)

    def run(self, plan: JobPlan) -> None:
        with self._worker_environment(), self._attempts(plan) as attempts:
            attempts.converts_parts = plan.final_tasks > 1 and plan.resume is None
            if self._job.keeps_processes:
                # The job allows its functions to keep state between tasks.
                with self._isolation.process(), new_slot():
                    self._run_stages(attempts.run, attempts, plan)
            else:
                self._run_isolated(attempts, plan)

    @contextmanager
    def _worker_environment(self) -> Iterator[None]:
        """Set up this process as a worker would, with the job's classes and side files."""
        register_classes(self._classes)
        try:
            with (
                # Each task reseeds the generators.
                preserve_random_state(),
                temporary_variables(resolve_env(self._job.env)),
                adopting_generators(self._snapshot.generators),
                temporary_side_files(open_code(self._code).files),
            ):
                yield
        finally:
            # The next run must draw other numbers.
            advance_generators(self._snapshot.values())

    def _run_isolated(self, attempts: LocalAttempts, plan: JobPlan) -> None:
        def run_attempt(attempt: AttemptId, *, schemas: dict[str, str]) -> MapResult | OutputResult:
            with self._isolation.task():
                return attempts.run(attempt, schemas=schemas)

        with new_slot():
            self._run_stages(run_attempt, attempts, plan)

        # If the next check fails, no single task can be blamed.
        self.attempt = None
        self._isolation.check_remaining()


def _parents(plan: JobPlan) -> dict[str, list[StageName]]:
    return {stage.name: [edge.source for edge in stage.edges] for stage in plan.stages}


def _last_reads(plan: JobPlan) -> dict[StageName, list[StageName]]:
    """Return, for each stage, the stages whose output no task reads after it."""
    # A task of a final stage may run again at the very end, with a wider schema.
    needed = {edge.source for stage in plan.stages if stage.final for edge in stage.edges}
    last_reads = {}
    for stage in reversed(plan.stages):
        last_reads[stage.name] = [edge.source for edge in stage.edges if edge.source not in needed]
        needed.update(last_reads[stage.name])
    return last_reads


@planning_lock()
def run_in_process(request: JobRequest, settings: Settings, *, slots: int) -> Outcome:
    """Run a job to completion for the option `inline`.

    `slots` is the slot count to plan for. Raises SpecError, IdleRun (nothing to do), and the errors of a commit.
    """
    for name in _CLUSTER_ONLY_OPTIONS:
        if request.options.get(name):
            raise SpecError(f"{option('inline')} cannot be combined with {option(name)}")
    if settings.output.external_lock:
        raise SpecError(
            f"{option('inline')} cannot be combined with the setting output.external_lock, because only masters can "
            "hold that lock"
        )

    built = plan_in_process(request, settings, slots=slots)
    local = LocalJob(built)
    status = _run_and_commit(local, built, settings)
    return Outcome(status, output_format=request.graph.output_format, inline_error=local.error, classes=built.classes)


@planning_lock()
def execute_locally(built: BuiltJob, settings: Settings) -> JobStatus:
    """Run a job whose plan `executes_locally`, and return its final status. Raises the errors of a commit."""
    return _run_and_commit(LocalExecution(built), built, settings)


def plan_in_process(
    request: JobRequest, settings: Settings, *, slots: int, target: OutputTarget | None = None
) -> BuiltJob:
    """Plan the same tasks as a real run, but without keeping finished work. A `target` replaces the output."""
    settings = msgspec.structs.replace(settings, resume=msgspec.structs.replace(settings.resume, bytes_max=0))
    with unless_repeated(request, settings) as keyed:
        return prepare(
            keyed, settings, slots=lambda: slots, one_host=True, in_place=True, target=target, is_inline=True
        )


def _run_and_commit(local: LocalTasks, built: BuiltJob, settings: Settings) -> JobStatus:
    output = built.plan.output
    # A temporary output is deleted as a whole.
    with nullcontext() if output.is_volatile else locked_temporary_directory((built.plan.job, output.url)):
        return _run_and_publish(local, built, settings)


def _run_and_publish(local: LocalTasks, built: BuiltJob, settings: Settings) -> JobStatus:
    traffic_before = traffic.counts()
    committer = committer_for(built.plan)
    # Retry a commit step that raises OSError, as the masters would on a cluster.
    retry = RetryPolicy(settings.output.publish_attempts_max, settings.output.retry_ms)

    with sentinel(built.plan):
        try:
            retry.run_mandatory(committer.set_up, step="set up", url=built.plan.output.url)
            error = _run_tasks(local, built.plan, settings)
        except BaseException:
            committer.clean_up()
            raise

    outcome = error or _publish(committer, local, built.plan, retry)
    try:
        committer.clean_up()
    except StorageFailed as failure:
        # As on a cluster, this does not change the job's outcome.
        logger.warning("job %s: cleanup was abandoned: %s", built.plan.job, failure.message)

    local.tally.traffic = traffic.since(traffic_before)
    return _status(built, local, outcome)


def _run_tasks(local: LocalTasks, plan: JobPlan, settings: Settings) -> JobError | None:
    try:
        local.run(plan)
    except KeyboardInterrupt:
        raise
    except local.task_errors as error:
        local.error = original_error(error)
        if is_debugger_quit(error):
            raise KeyboardInterrupt("the debugger was quit; nothing was written") from None

        failure = describe_failure(error)
        task = str(local.attempt.task) if local.attempt else None
        secrets = secret_values(plan.params, os.environ, env=stored_env(plan.large_blobs))
        record = ""
        if settings.attempt.show_record:
            record = mask_values(failure.record, secrets)
        return JobError(
            kind=failure.cause,
            message=mask_text(mask_values(failure.message, secrets)),
            task=task,
            attempt=None,
            traceback=mask_text(mask_values(failure.traceback, secrets)) or None,
            input=failure.position,
            record=record,
        )
    return None


def _publish(committer: OutputCommitter, local: LocalTasks, plan: JobPlan, retry: RetryPolicy) -> RunReport | JobError:
    """Publish the output. If this is interrupted, the staged files stay for `jobrunner recover`."""
    winners = [
        Winner(plan.output_partition(result.attempt), result.attempt.attempt, result.token, result.files)
        for result in local.sealed.values()
    ]
    all_winners = Winners(winners, local.tally.sorted_counters())
    try:
        return retry.run(lambda: committer.publish(all_winners), step="publish", url=plan.output.url)
    except CommitRefused as error:
        outcome, report = retract_job(committer, plan)
        if outcome == CommitOutcome.PUBLISHED:
            return report or report_of(record_of(plan, all_winners))
        return JobError("commit_refused", str(error))


def _status(built: BuiltJob, local: LocalTasks, outcome: RunReport | JobError) -> JobStatus:
    submit = built.submit
    specs = [msgspec.structs.replace(spec, tasks=local.tasks.get(spec.name, spec.tasks)) for spec in submit.stages]
    stages = [base_stage_status(submit, spec, local.tally, done=local.done[spec.name]) for spec in specs]
    status = base_job_status(submit, local.tally, JobState.COMMITTED, stages)
    status = msgspec.structs.replace(status, progress=progress_of(submit, local.tally, stages))
    status = msgspec.structs.replace(status, advice=advise(status), finished_at=rfc3339(wall_ms()), cleaned_up=True)
    if isinstance(outcome, JobError):
        return msgspec.structs.replace(status, state=JobState.FAILED, error=outcome)
    files = []
    if outcome.outcome is RunOutcome.COMMITTED:
        files = [file for result in local.sealed.values() for file in result.files]
    return msgspec.structs.replace(status, report=outcome, written=add_output_files(OutputTotals(), files))
