"""Matching of finished tasks to a new run: which tasks it may reuse, and why the others must run.

A task is identified by its key, which includes its number only if it is a reduce task:

    key = hash(fingerprint of its stage, byte ranges and versions of its files, keys of the tasks that it reads)

A finished task with the same key is reusable if its files exist, and if the *values* (such as parameters and seeds)
that it or its ancestors read are unchanged. The attempt checks the rest: its input digests, its environment, the files
that it or its ancestors opened, and the checksums.

With `ignores_code`, keys use only `Fingerprint.invariants`, which omits the map and reduce functions. The run then
records which reused tasks ran with earlier code, so that no later run attributes their output to the current code.
"""

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain, groupby
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from jobrunner.data.storage.filesystem import is_file_server
from jobrunner.data.storage.traffic import map_in_background
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.planner.plan import Fingerprint, StagePlan
from jobrunner.engine.resume import upgrades
from jobrunner.engine.resume.records import (
    JOURNAL,
    POSITION,
    TASK_COUNT,
    VARIABLE_PREFIX,
    BadRecordsFailure,
    Environment,
    FinishedTask,
    RunRecord,
    UnusableWork,
    decode_record,
    digest,
    journal_lines,
)
from jobrunner.engine.resume.stores import WORKER, WorkStore
from jobrunner.protocol.client import EdgeKind
from jobrunner.protocol.stage_graph import StageGraph
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.values import OutputFile, TaskKind
from jobrunner.protocol.worker import OutputResult
from jobrunner.support.error_text import first_few
from jobrunner.support.spec.file_counts import BAD_RECORDS_KEPT
from jobrunner.support.spec.notes import must_fail_job
from jobrunner.support.spec.plan_values import (
    UNSIZED,
    FileRange,
    InputFile,
    OpaqueSplit,
    PlannedInput,
    RecordShares,
    TextRanges,
)

UNFINISHED = "they did not finish"
_NAMES_SHOWN_MAX = 3

# The limit on files opened by a stage's ancestors, because the plan lists them.
_OPENED_FILES_MAX = 1_000

_BY_START = attrgetter("start")


class StoredTask(msgspec.Struct, frozen=True):
    """The record of a finished task, and its location in a journal: a file of records in a store of finished work."""

    record: FinishedTask
    store: str
    journal: str
    offset: int
    length: int
    is_complete: bool  # The store lists all of its files.


class History(msgspec.Struct):
    """The records of a lineage (a run and the runs that resume it) from all stores. Later records are preferred."""

    lineage: str
    runs: dict[str, RunRecord] = {}
    environments: dict[str, dict[str, str]] = {}
    tasks: list[StoredTask] = []
    failed_by_tasks: set[str] = set()  # The runs with a BadRecordsFailure.
    last_stopped: str = ""  # The last run with an UnusableWork.
    damaged: int = 0  # The number of unreadable journal lines.

    @property
    def latest(self) -> RunRecord:
        return self.runs[max(self.runs)]

    def add(self, store: WorkStore) -> None:
        """Read the lineage's journals in a store. Raises OSError and LogTooNew."""
        # Refuses files that another user may have written: they contain pickles.
        store.check_origin(self.lineage)
        names = set(store.names(self.lineage))
        journals = sorted(name for name in names if name.endswith(JOURNAL))
        is_parallel = not (is_local(store.url) or store.url.startswith(WORKER) or is_file_server(store.url))

        map_reads = map_in_background if is_parallel else map
        contents = map_reads(store.read, [f"{self.lineage}/{name}" for name in journals])
        for journal, content in zip(journals, contents, strict=True):
            self._add_journal(content, store=store.url, journal=journal, names=names)

    def _add_journal(self, content: bytes, *, store: str, journal: str, names: set[str]) -> None:
        """Add the records of a journal. `names` are the files that the store has in this lineage."""
        for offset, line in journal_lines(content):
            match record := decode_record(line):
                case RunRecord():
                    self.runs[record.run] = record
                case Environment():
                    self.environments[record.id] = record.values
                case FinishedTask():
                    task = StoredTask(
                        record=record,
                        store=store,
                        journal=journal,
                        offset=offset,
                        length=len(line),
                        is_complete=names.issuperset(record.files),
                    )
                    self.tasks.append(task)
                case BadRecordsFailure():
                    self.failed_by_tasks.add(record.run)
                case UnusableWork():
                    self.last_stopped = max(self.last_stopped, record.run)
                case None:
                    self.damaged += 1

    def discard_replaced_tasks(self) -> None:
        """Forget the tasks that a run without `resume` has begun to replace, and put the others in the order of runs.

        Until such a run has finished an expensive task, it spares the stages that it has not reached. A user who forgot
        `resume` can thus still interrupt it.
        """
        for fresh in (run for run in self.runs.values() if run.is_fresh):
            finished = {task.record.report.attempt.stage for run, task in self.known_tasks() if run is fresh}
            spared = set() if finished & fresh.expensive_stages else {stage.name for stage in fresh.stages} - finished
            if finished:
                self.tasks = [
                    task
                    for task in self.tasks
                    if task.record.run >= fresh.run or task.record.report.attempt.stage in spared
                ]
        self.tasks.sort(key=lambda task: task.record.run)

    def last_with_too_many_bad_records(self, current: RunRecord) -> str:
        """Return the last run whose bad records exceeded its own limits or those of the `current` run, or ""."""
        reports = {(run.run, task.record.report.attempt.task): task.record.report for run, task in self.known_tasks()}
        tallies = {id: JobTally() for id in self.runs}
        for (id, _), report in reports.items():
            tallies[id].add(report)

        # A rate is that of a whole stage. The first few tasks of an interrupted one may exceed it by chance.
        finished = Counter((id, task.stage) for id, task in reports)
        interrupted = {
            run.run
            for run, task in self.known_tasks()
            if any(counts.failed for counts in task.record.report.notes.calls.values())
            and finished[run.run, task.record.report.attempt.stage] < task.record.stage_tasks
        }

        failed = set(self.failed_by_tasks)
        for id, tally in tallies.items():
            for limits in (self.runs[id], current):
                rate = None if id in interrupted else limits.max_error_rate
                exceeds_rate = any(must_fail_job(counts, rate) for counts in tally.calls.values())
                if exceeds_rate or tally.bad_records_error(limits.bad_records_max):
                    failed.add(id)
        return max(failed, default="")

    def known_tasks(self) -> Iterator[tuple[RunRecord, StoredTask]]:
        """Yield the tasks whose run and environment are known, each with its run."""
        for task in self.tasks:
            if task.record.run in self.runs and task.record.environment in self.environments:
                yield self.runs[task.record.run], task


# --- keys ------------------------------------------------------------------------------------------------------------


def _split_of(run: RunRecord, stage: StagePlan, partition: int) -> list[FileRange]:
    """Return the byte ranges that a task reads. There are none if it reads other stages."""
    if not stage.reads_splits:
        return []
    return run.splits[stage.first_split + partition]


def _task_count(run: RunRecord, name: str) -> int:
    return next(stage.tasks for stage in run.stages if stage.name == name)


def _source_of(run: RunRecord, stage: StagePlan, partition: int) -> int | None:
    ranges = _split_of(run, stage, partition)
    if not ranges:
        return None
    return run.inputs[ranges[0].file].source


def _fingerprint_lookup(run: RunRecord) -> Callable[[str, int | None], Fingerprint | None]:
    """Return a function that finds a fingerprint by stage and input. Input None selects the stage's first one."""
    by_source: dict[tuple[str, int | None], Fingerprint] = {
        (fingerprint.stage, fingerprint.source): fingerprint for fingerprint in run.fingerprints
    }
    by_source |= {(fingerprint.stage, None): fingerprint for fingerprint in reversed(run.fingerprints)}
    return lambda stage, source: by_source.get((stage, source))


def _has_version(file: PlannedInput) -> bool:
    """Return whether a change to the input can be detected. A non-file input must be pinned to a version."""
    if isinstance(file, OpaqueSplit):
        return file.is_pinned
    if file.etag:
        return True
    return file.mtime_ns > 0 and file.bytes != UNSIZED


def _is_same_code(first: Fingerprint, second: Fingerprint, *, ignores_code: bool) -> bool:
    if ignores_code:
        return first.invariants == second.invariants
    return first.parts == second.parts


def task_keys(run: RunRecord, *, ignores_code: bool = False) -> dict[str, list[str]]:
    """Return the key of each task, by stage."""
    find_fingerprint = _fingerprint_lookup(run)
    keys: dict[str, list[str]] = {}
    # A file without a version matches only within its own run.
    files = [digest(replace(file, source=0), _has_version(file) or run.run) for file in run.inputs]

    @cache
    def stage_key(name: str, source: int | None) -> str:
        fingerprint = find_fingerprint(name, source)
        assert fingerprint is not None, name
        # Two inputs may differ only in their map functions, so their numbers tell them apart.
        if ignores_code:
            return digest(name, fingerprint.invariants, source)
        return digest(name, fingerprint.parts)

    for stage in run.stages:
        paired_keys = [keys[parent] for parent in stage.one_to_one]
        shuffled_keys = digest([keys[edge.source] for edge in stage.edges if edge.kind is not EdgeKind.ONE_TO_ONE])
        keys[stage.name] = []
        for partition in range(stage.tasks):
            code = stage_key(stage.name, _source_of(run, stage, partition))
            split = [(files[piece.file], piece.start, piece.length) for piece in _split_of(run, stage, partition)]
            parents = [parent[partition] for parent in paired_keys]
            position = None
            if stage.kind is TaskKind.REDUCE:
                position = partition
            keys[stage.name].append(digest(code, split, shuffled_keys, parents, position))
    return keys


# --- matching --------------------------------------------------------------------------------------------------------


_DELETED = "their output was deleted to free space"


class StageMatch(msgspec.Struct):
    """The reusable tasks of a stage by partition, and a count of the reasons why the other tasks must run."""

    reusable: dict[int, StoredTask] = {}
    deleted: dict[int, StoredTask] = {}  # The tasks that would be reusable if they still had their output.
    reasons: Counter[str] = msgspec.field(default_factory=Counter)
    opened: set[tuple[str, str]] = set()  # (path, version) of the files that the stage's ancestors opened in any run.
    earlier_jobs: dict[int, str] = {}  # For each partition that earlier code produced, the id of that job.

    @property
    def earlier_code(self) -> dict[str, list[int]]:
        """The reusable partitions that earlier code produced, grouped by the job that ran that code."""
        by_job: dict[str, list[int]] = {}
        for partition, job in self.earlier_jobs.items():
            if partition in self.reusable:
                by_job.setdefault(job, []).append(partition)
        return by_job


class _Matcher:
    def __init__(self, run: RunRecord, history: History, env: dict[str, str] | None, *, ignores_code: bool) -> None:
        self._run = run
        self._env = env
        self._history = history
        self._ignores_code = ignores_code
        self._last_failed_run = history.last_with_too_many_bad_records(run)

        self._exact_keys = task_keys(run)
        self._exact_earlier_keys = {id: task_keys(earlier) for id, earlier in history.runs.items()}
        self._keys = self._exact_keys
        self._earlier_keys = self._exact_earlier_keys
        if ignores_code:
            self._keys = task_keys(run, ignores_code=True)
            self._earlier_keys = {id: task_keys(earlier, ignores_code=True) for id, earlier in history.runs.items()}

        # Maps (run, stage, partition) to the job that ran the task.
        self._producing_jobs: dict[tuple[str, str, int], str] = {}
        for id, earlier in history.runs.items():
            for code in earlier.earlier_code:
                self._producing_jobs |= {(id, code.stage, partition): code.job for partition in code.tasks}
        self._after_earlier_code = {id: _stages_after_earlier_code(past) for id, past in history.runs.items()}

        self._finished_tasks: dict[str, dict[str, list[StoredTask]]] = {}  # By stage and key.
        for earlier, task in history.known_tasks():
            attempt = task.record.report.attempt
            key = self._earlier_keys[earlier.run][attempt.stage][attempt.partition]
            by_key = self._finished_tasks.setdefault(attempt.stage, {})
            by_key.setdefault(key, []).append(task)
        reports = (task.record.report for _, task in history.known_tasks())
        self._stages_with_bad_records = {
            report.attempt.stage for report in reports if BAD_RECORDS_KEPT in report.counters
        }

        self._reads: dict[str, set[str]] = {}  # By stage, the keys of `RunRecord.values` that it or an ancestor read.
        self._opened: dict[str, set[tuple[str, str]]] = {}  # By stage, the files that it or an ancestor opened.
        # By stage, the tasks that have no record or depend on such a task. They may have read every value.
        self._unrecorded: dict[str, set[int]] = {}
        self._unobserved: set[str] = set()  # Stages whose file reads are unknown, and their descendants.

        self._fingerprint = _fingerprint_lookup(run)
        self._latest_fingerprint = _fingerprint_lookup(history.latest)
        self._changed_values_by_run = {id: _changed_values(run, earlier) for id, earlier in history.runs.items()}
        # The last task decides, since the history is in the order of runs.
        obstacles = [
            upgrades.obstacle(past, history.environments[task.record.environment])
            for past, task in history.known_tasks()
        ]
        self._upgrade_obstacle = obstacles[-1] if obstacles else ""

    def match(self, stage: StagePlan) -> StageMatch:
        """Match the tasks of a stage. Its parent stages must have been matched already."""
        keys = self._keys[stage.name]
        finished_by_key = self._finished_tasks.get(stage.name, {})
        result = StageMatch()

        ancestor_reads: set[str] = set()
        for edge in stage.edges:
            ancestor_reads |= self._reads[edge.source]
            result.opened |= self._opened[edge.source]
        reads = self._reads[stage.name] = set(ancestor_reads)
        after_unrecorded = self._tasks_after_unrecorded(stage)
        unrecorded = self._unrecorded[stage.name] = set(after_unrecorded)
        every_value = set[str]().union(*self._changed_values_by_run.values())
        opened = self._opened[stage.name] = set(result.opened)

        follows_unobserved = any(edge.source in self._unobserved for edge in stage.edges)
        if follows_unobserved or any(task.record.reuse_blocker for tasks in finished_by_key.values() for task in tasks):
            self._unobserved.add(stage.name)

        earlier_keys = {key for keys in self._earlier_keys.values() for key in keys.get(stage.name, ())}
        coalesced = self._coalesced_keys(stage.name)
        for partition, key in enumerate(keys):
            if key in earlier_keys:
                reason = UNFINISHED
            else:
                reason = self._reason_for_new_key(stage, partition)

            assumed_reads = every_value if partition in after_unrecorded else ancestor_reads
            for task in finished_by_key.get(key, ()):
                reads.update(task.record.reads)
                opened.update(task.record.opened)
                if task.record.reuse_blocker:
                    reason = task.record.reuse_blocker
                elif follows_unobserved or len(result.opened) > _OPENED_FILES_MAX:
                    reason = "the files that the tasks before them opened cannot be compared"
                elif rerun_reason := self._reason_to_rerun(task, partition, assumed_reads):
                    reason = rerun_reason
                    if reason == _DELETED and self._job_of_earlier_code(task, partition) is None:
                        result.deleted[partition] = task
                elif (earlier_job := self._job_of_earlier_code(task, partition)) and not self._ignores_code:
                    reason = "their output comes from earlier code"
                elif earlier_job is None:
                    result.reusable[partition] = task
                    result.earlier_jobs.pop(partition, None)
                elif partition in result.earlier_jobs or partition not in result.reusable:  # Prefer current code.
                    result.reusable[partition] = task
                    result.earlier_jobs[partition] = earlier_job

            if key not in finished_by_key and key not in coalesced:
                unrecorded.add(partition)
            if partition not in result.reusable:
                result.reasons[reason] += 1

        return result

    def _tasks_after_unrecorded(self, stage: StagePlan) -> set[int]:
        """Return the tasks that depend on one without a record. Over a one-to-one edge, that is only its reader."""
        if any(self._unrecorded[edge.source] for edge in stage.edges if edge.kind is not EdgeKind.ONE_TO_ONE):
            return set(range(stage.tasks))
        return set[int]().union(*(self._unrecorded[parent] for parent in stage.one_to_one))

    def _coalesced_keys(self, name: str) -> set[str]:
        """Return the keys of planned tasks that were merged into others, in runs that recorded all remaining tasks.

        Those records cover the stage's whole input, so they list every value that the stage reads.
        """
        # The partitions, by run and its number of tasks.
        finished: dict[tuple[str, int], set[int]] = {}
        for task in chain.from_iterable(self._finished_tasks.get(name, {}).values()):
            record = task.record
            finished.setdefault((record.run, record.stage_tasks), set()).add(record.report.attempt.partition)
        keys: set[str] = set()
        for (run, tasks), partitions in finished.items():
            if len(partitions) == tasks:
                keys.update(self._earlier_keys[run][name][tasks:])
        return keys

    def _job_of_earlier_code(self, task: StoredTask, partition: int) -> str | None:
        """Return the job whose code produced a record or its input, or None if that code is the current one."""
        run = task.record.run
        attempt = task.record.report.attempt
        if job := self._producing_jobs.get((run, attempt.stage, attempt.partition)):
            return job
        earlier_key = self._exact_earlier_keys[run][attempt.stage][attempt.partition]
        current_key = self._exact_keys[attempt.stage][partition]
        if earlier_key == current_key and attempt.stage not in self._after_earlier_code[run]:
            return None
        return self._history.runs[run].job

    def _reason_to_rerun(self, task: StoredTask, partition: int, ancestor_reads: set[str]) -> str:
        """Return why a record with the right key cannot be reused, or "".

        `ancestor_reads` names the values that ancestors read. A change may reorder their rows without changing digests.
        """
        record = task.record
        changed = self._changed_values_by_run[record.run]
        if names := changed.intersection(record.reads) or changed & ancestor_reads:
            return _describe_changes(names)

        if names := self._changed_variables(record):
            return _describe_changes(names)

        earlier = self._history.runs[record.run]
        # Pickles refer to classes by number.
        keeps_classes = earlier.classes == self._run.classes[: len(earlier.classes)]
        if not keeps_classes or earlier.memo_class_count != self._run.memo_class_count:
            return "the job's classes changed"

        if POSITION in record.reads and record.report.attempt.partition != partition:
            return "they depend on their task number, which changed"
        name = record.report.attempt.stage
        if TASK_COUNT in record.reads and _task_count(earlier, name) != _task_count(self._run, name):
            return "they depend on the number of tasks, which changed"

        calls = record.report.notes.calls.values()
        if any(must_fail_job(counts, None) for counts in calls):
            return "all of their calls failed"
        # The failed run may have reused the tasks of earlier ones.
        if record.run <= self._last_failed_run and any(counts.failed for counts in calls):
            return "their calls failed in a run with too many bad records"
        if self._may_have_other_bad_records(name):
            return "they store bad records, which may differ between runs"

        if task.is_complete:
            return ""
        return _DELETED

    def _changed_variables(self, record: FinishedTask) -> set[str]:
        """Return the variables of `env=` that differ, apart from credentials. A library may have read any of them."""
        may_be_unrecorded = not record.env and upgrades.is_of_other_release(
            self._history.environments[record.environment]
        )
        if self._env is None or (may_be_unrecorded and self._ignores_code):
            return set()
        return {name for name, _ in self._env.items() ^ record.env.items() if name.startswith(VARIABLE_PREFIX)}

    def _may_have_other_bad_records(self, name: str) -> bool:
        """Return whether this stage writes its parent's extra outputs, and these included bad records in any run.

        No digest covers bad records, and a call may fail in one run of the parent but not in the next.
        """
        stage = next(stage for stage in self._run.stages if stage.name == name)
        return stage.is_side and stage.edges[0].source in self._stages_with_bad_records

    def _reason_for_new_key(self, stage: StagePlan, partition: int) -> str:
        """Return why no earlier run had this task."""
        source = _source_of(self._run, stage, partition)
        now = self._fingerprint(stage.name, source)
        before = self._latest_fingerprint(stage.name, source)
        if now is None or before is None:
            return "the stage or its input is new"
        if not _is_same_code(now, before, ignores_code=self._ignores_code):
            # For code that cannot be compared, the part's name is the reason, and its value is the run's id.
            if blockers := [name for name, value in now.parts.items() if value == self._run.run]:
                return blockers[0]
            return self._upgrade_obstacle or _describe_changes(_changed_parts(now, before))
        if source is None:
            return "their input changed"
        files = [self._run.inputs[piece.file] for piece in _split_of(self._run, stage, partition)]
        if any(isinstance(file, OpaqueSplit) and not file.is_pinned for file in files):
            return "they read a database or another source without versions, which may have changed"
        if all(map(_has_version, files)):
            return "their input is new or changed"
        return "their input has neither a modification time nor an ETag"

    def exclude_widened_parts(self, matches: dict[str, StageMatch]) -> None:
        """Do not reuse output files whose column types may have been widened by a task that runs again."""
        reused = [task for match in matches.values() for task in match.reusable.values()]
        reused_ids = set(map(id, reused))
        widened: set[tuple[str, str]] = set()
        for by_key in self._finished_tasks.values():
            for tasks in by_key.values():
                if reused_ids.isdisjoint(map(id, tasks)):
                    widened.update(*map(_widened_schemas, tasks))
        outputs = {output for output, _ in widened.difference(*map(_widened_schemas, reused))}
        if not outputs:
            return
        for stage in self._run.stages:
            result = matches[stage.name]
            for partition, task in list(result.reusable.items()):
                written = {stage.output, *(file.output for file in _files(task))}
                if outputs & written & task.record.schemas.keys():
                    del result.reusable[partition]
                    result.reasons["their column types may come from a task that changed"] += 1


def _changed_values(run: RunRecord, earlier: RunRecord) -> set[str]:
    return {name for name in {*run.values, *earlier.values} if run.values.get(name) != earlier.values.get(name)}


def _stages_after_earlier_code(run: RunRecord) -> set[str]:
    """Return the stages of a run that read output of earlier code, directly or not."""
    with_earlier_code = {code.stage for code in run.earlier_code}
    descendants: set[str] = set()
    for stage in run.stages:
        if any(edge.source in with_earlier_code or edge.source in descendants for edge in stage.edges):
            descendants.add(stage.name)
    return descendants


def _files(task: StoredTask) -> list[OutputFile]:
    if not isinstance(task.record.report, OutputResult):
        return []
    return task.record.report.files


def _widened_schemas(task: StoredTask) -> set[tuple[str, str]]:
    """Return the outputs whose schema a task has set or widened, each with the new schema."""
    return {(file.output, file.schema) for file in _files(task) if file.schema} - task.record.schemas.items()


def tasks_with_same_input(earlier: RunRecord, run: RunRecord) -> dict[str, list[bool]]:
    """Return, by stage and partition, whether `run` still has the input of a task of the `earlier` run."""

    def version(file: PlannedInput) -> object:
        return (file.url, file.bytes, file.mtime_ns, file.etag) if isinstance(file, InputFile) else file.data

    present = {version(file) for file in run.inputs if _has_version(file)}
    is_same: dict[str, list[bool]] = {}
    for stage in earlier.stages:
        if stage.reads_splits:
            splits = (_split_of(earlier, stage, partition) for partition in range(stage.tasks))
            own = [any(version(earlier.inputs[piece.file]) in present for piece in split) for split in splits]
        else:
            shuffled = (edge.source for edge in stage.edges if edge.kind is not EdgeKind.ONE_TO_ONE)
            own = [all(all(is_same[parent]) for parent in shuffled)] * stage.tasks
        paired = (is_same[parent] for parent in stage.one_to_one)
        is_same[stage.name] = list(map(all, zip(own, *paired, strict=False)))
    return is_same


def code_changes(run: RunRecord, earlier: RunRecord, stages: set[str], *, ignores_code: bool) -> Iterator[str]:
    """Describe how the code or settings of these stages differ, unless they could never have been compared."""
    find_fingerprint = _fingerprint_lookup(run)
    for before in earlier.fingerprints:
        if before.stage not in stages or earlier.run in before.parts.values():
            continue
        now = find_fingerprint(before.stage, before.source)
        if now is None:
            yield f"the job no longer has the stage {before.stage}"
        elif not _is_same_code(now, before, ignores_code=ignores_code):
            yield _describe_changes(_changed_parts(now, before))


def _changed_parts(now: Fingerprint, before: Fingerprint) -> Iterable[str]:
    differing = [name for name in now.parts if name in before.parts and now.parts[name] != before.parts[name]]
    return differing or now.parts.keys() ^ before.parts.keys()


def _describe_changes(names: Iterable[str]) -> str:
    """Describe what has changed. The map or reduce function is named only if nothing more specific has changed."""
    changed = set(names)
    specific = changed - {"the map function", "the reduce function"}
    return f"{first_few(sorted(specific or changed), _NAMES_SHOWN_MAX)} changed"


def match(run: RunRecord, history: History, env: dict[str, str] | None, *, ignores_code: bool) -> dict[str, StageMatch]:
    """Return what each stage of `run` may reuse. `env` has its `env_digests`, or is None if any will do."""
    matcher = _Matcher(run, history, env, ignores_code=ignores_code)
    matches: dict[str, StageMatch] = {stage.name: matcher.match(stage) for stage in run.stages}
    matcher.exclude_widened_parts(matches)
    _reuse_unread_tasks(run, matches)
    return matches


def _reuse_unread_tasks(run: RunRecord, matches: dict[str, StageMatch]) -> None:
    """Make a task reusable without its output if each of its readers reads only that task, and is reusable itself.

    Running it again would be wasted. If it gave other rows, it would also repeat the calls of its readers.
    """
    graph = StageGraph(run.stages)
    for stage in reversed(run.stages):
        outcome = matches[stage.name]
        edges = graph.edges_from[stage.name]
        unread = set(outcome.deleted).difference(outcome.reusable)
        if not edges or any(kind is not EdgeKind.ONE_TO_ONE for _, kind in edges):
            unread.clear()
        unread.intersection_update(*(matches[reader].reusable for reader, _ in edges))

        outcome.deleted = {partition: outcome.deleted[partition] for partition in sorted(unread)}
        outcome.reusable |= outcome.deleted
        outcome.reasons -= Counter({_DELETED: len(unread)})


# --- splits ----------------------------------------------------------------------------------------------------------
# Splits depend on the slot count, on settings and on neighbouring files. A resumed run therefore keeps the splits of
# finished tasks, and uses new splits only for the bytes in between. Records are in the same order as in a fresh run.


def with_layout(file: PlannedInput, other: PlannedInput) -> PlannedInput:
    """Return `file`, divided in the same way as `other`, so that a byte range selects the same records in both."""
    if isinstance(file, InputFile) and isinstance(other, InputFile):
        return replace(file, cut=other.cut)
    return file


def _identity(file: PlannedInput) -> PlannedInput:
    """Return a key that identifies a file across runs. It omits how the file is divided, if that varies by cluster."""
    if isinstance(file, InputFile) and isinstance(file.cut, TextRanges | RecordShares):
        return replace(file, cut=None)
    return file


def keep_splits(
    run: RunRecord, history: History, *, ignores_code: bool
) -> tuple[dict[int, PlannedInput], dict[str, list[list[FileRange]]]]:
    """Plan the splits of a resumed run, keeping the splits of finished tasks whose files are unchanged.

    Returns the earlier files as the kept splits divided them, by file index, and the splits of each input stage.
    """
    file_numbers = [piece.file for split in run.splits for piece in split]
    numbers = {_identity(run.inputs[number]): number for number in file_numbers if _has_version(run.inputs[number])}
    ranks = {number: rank for rank, number in enumerate(dict.fromkeys(file_numbers))}
    find_fingerprint = _fingerprint_lookup(run)
    earlier_lookups = {id: _fingerprint_lookup(earlier) for id, earlier in history.runs.items()}

    files: dict[int, PlannedInput] = {}
    kept_ranges: dict[int, list[FileRange]] = {}
    reused_splits: dict[str, list[list[FileRange]]] = {}
    for earlier, task in sorted(history.known_tasks(), key=lambda pair: pair[0].run, reverse=True):
        attempt = task.record.report.attempt
        stage = next((stage for stage in earlier.stages if stage.name == attempt.stage and stage.reads_splits), None)
        # Keep the split even if the task's output was deleted, so that the tasks that have read it can be reused.
        if stage is None:
            continue

        source = _source_of(earlier, stage, attempt.partition)
        fingerprint = find_fingerprint(stage.name, source)
        earlier_fingerprint = earlier_lookups[earlier.run](stage.name, source)
        if fingerprint is None or earlier_fingerprint is None:
            continue
        if not _is_same_code(fingerprint, earlier_fingerprint, ignores_code=ignores_code):
            continue

        earlier_split = _split_of(earlier, stage, attempt.partition)
        split = [replace(piece, file=numbers.get(_identity(earlier.inputs[piece.file]), -1)) for piece in earlier_split]
        if not split or any(piece.file < 0 for piece in split):
            # A file has changed or is no longer an input.
            continue

        earlier_files = {new.file: earlier.inputs[piece.file] for new, piece in zip(split, earlier_split, strict=True)}
        consecutive = range(ranks[split[0].file], ranks[split[-1].file] + 1)
        is_in_order = [ranks[file] for file in earlier_files] == list(consecutive)
        is_free = not any(_overlapping(piece, kept_ranges) for piece in split)
        has_same_cuts = all(files.get(number, file) == file for number, file in earlier_files.items())
        if is_in_order and is_free and has_same_cuts:
            files |= earlier_files
            reused_splits.setdefault(stage.name, []).append(split)
            for piece in split:
                insort(kept_ranges.setdefault(piece.file, []), piece, key=_BY_START)

    roots = [stage for stage in run.stages if stage.reads_splits]
    return files, {root.name: _fill_gaps(run, root, reused_splits.get(root.name, []), kept_ranges) for root in roots}


def _overlapping(target: FileRange, kept_ranges: dict[int, list[FileRange]]) -> list[FileRange]:
    """Return the `kept_ranges` that overlap `target`. The ranges of each file must be disjoint and sorted."""
    ranges = kept_ranges.get(target.file, [])
    if not target.length:
        # An empty file, in a format that reads each file as one record.
        return ranges
    first = bisect_right(ranges, target.start, key=lambda piece: piece.start + piece.length)
    end = bisect_left(ranges, target.start + target.length, key=_BY_START)
    return ranges[first:end]


def _fill_gaps(
    run: RunRecord, stage: StagePlan, reused: list[list[FileRange]], kept_ranges: dict[int, list[FileRange]]
) -> list[list[FileRange]]:
    """Return the `reused` splits and the parts of the newly planned splits that they do not cover, in input order."""
    planned = [_split_of(run, stage, partition) for partition in range(stage.tasks)]
    if not reused:
        return planned
    # Each range is labelled with its split. Reused splits have negative numbers.
    labelled = [(piece, -1 - number) for number, split in enumerate(reused) for piece in split]
    for number, split in enumerate(planned):
        labelled += [(gap, number) for piece in split for gap in _gaps(piece, kept_ranges)]
    labelled.sort(key=lambda pair: (pair[0].file, pair[0].start))
    return [[piece for piece, _ in group] for _, group in groupby(labelled, key=lambda pair: pair[1])]


def _gaps(target: FileRange, kept_ranges: dict[int, list[FileRange]]) -> Iterator[FileRange]:
    start = target.start
    end = target.start + target.length
    overlapping = _overlapping(target, kept_ranges)
    for piece in overlapping:
        if piece.start > start:
            yield FileRange(target.file, start, piece.start - start)
        start = piece.start + piece.length
    if start < end or not overlapping:
        yield FileRange(target.file, start, end - start)
