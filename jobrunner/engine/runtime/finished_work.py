"""Reuse of finished work: an attempt copies a matching result instead of running, and stores its result for reuse.

    an attempt of this run ───────► verify and copy, or fail ─┬─► link into the local store, and
    an earlier run's record ──────► verify and copy, or run ──┘   upload to the checkpoint

An attempt of the same run is copied from a draining worker, or because its parts have become too narrow.
A copy is reported like any other result, so its counters and files count exactly once.
"""

import contextlib
import errno
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Set
from functools import cache, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.functions.pickling import order_classes
from jobrunner.engine.functions.random_numbers import used_generators
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.resume import records, retention, upgrades
from jobrunner.engine.resume.records import Environment, FinishedTask, digest, encode_records
from jobrunner.engine.resume.stores import WORKER, DirectoryStore, WorkStore, checkpoint_store, file_chunks, open_store
from jobrunner.engine.resume.task import opened_files, ray_packages
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.finished_parts import FinishedPart, PartCopier, ReuseError
from jobrunner.engine.runtime.outputs import OutputObserver
from jobrunner.engine.runtime.user_code import original_error
from jobrunner.engine.shipping.arguments import COMMAND_LINE
from jobrunner.engine.shipping.distributions import installed_distributions
from jobrunner.engine.shipping.variables import stored_env
from jobrunner.engine.shuffle.files.blocks import adopt_block
from jobrunner.engine.shuffle.reduce_side.fetch import LostOutput
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import EarlierAttempt, LossKind, MapOutputs, MapResult, OutputResult
from jobrunner.support.errors import CorruptData, NonRetryableError, StorageFailed
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.spec import params
from jobrunner.support.spec.error_policy import function_counted_as
from jobrunner.support.spec.file_counts import UNREADABLE
from jobrunner.support.spec.notes import TEXT_CHARS_MAX
from jobrunner.support.spec.plan_values import files_among
from jobrunner.support.spelling import option
from jobrunner.support.system.files import make_directories, open_with_named_errors, remove_tree

AttemptResult = MapResult | OutputResult

_HASH_SEED = "the hash seed (PYTHONHASHSEED)"

# A task that asks for more parameters depends on all of them.
_PARAMS_READ_MAX = 100

# The masters store each distinct rerun reason, so larger stages omit file names.
_TASKS_WITH_FILE_NAMES_MAX = 100

_ROW_COPY = "r"  # Follows the stored name of a part in that of its row copy.


class _WorkLost(ReuseError):
    """Finished work is gone, or its worker is. A job survives that, even if it must repeat calls."""


def run_or_reuse(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    progress: Callable[[], None],
    compute: Callable[[], AttemptResult],
    *,
    may_rerun: bool,
    has_cache: bool,
) -> AttemptResult:
    """Return a copy of the task's finished work, or else the result of `compute`. Store the result for later reuse.

    `may_rerun` means that the task would run again if a reader found its output missing. With `has_cache`, running
    it again repeats no call.

    Raises the errors of `compute`, LostOutput if the output of a draining worker cannot be copied, and StorageFailed if
    the checkpoint is inaccessible. Raises NonRetryableError if announced work of an expensive function is unusable.
    Errors of the local store are ignored.
    """
    assert plan.resume is not None
    attempt = _RecordedAttempt(run, plan, progress, has_cache=has_cache)
    # Pickle classes as the resumed run did.
    order_classes(plan.resume.class_order, plan.resume.memo_class_count)
    try:
        return attempt.finish(compute, may_rerun=may_rerun)
    except (OSError, StorageFailed) as error:
        # If the attempt has filled its disk, delete finished work at once, so that the retry has more space.
        for root in run.finished:
            if retention.room_on_filled_disk(error, root) is not None:
                retention.prune(root, ResumeSection(), is_full=True)
                if holder := retention.describe_expensive_work(root):
                    error.add_note(holder)
        raise
    except Exception as error:
        if getattr(original_error(error), "has_too_many_bad_records", False):
            attempt.record_failure(records.BadRecordsFailure(plan.resume.run))
        raise
    finally:
        attempt.close()


class _RecordedAttempt(OutputObserver):
    """An attempt whose result is copied from finished work if possible, and is then recorded."""

    def __init__(
        self, run: ipc.ExecuteAttempt, plan: JobPlan, progress: Callable[[], None], *, has_cache: bool
    ) -> None:
        resume = plan.resume
        assert resume is not None

        self._run = run
        self._start = run.start
        self._plan = plan
        self._resume = resume
        self._progress = progress
        self._may_repeat_calls = has_cache or resume.may_repeat_calls

        self._local_stores = run.finished if resume.bytes_max else ()
        self._checkpoint: WorkStore | None = None
        if resume.checkpoint:
            self._checkpoint = checkpoint_store(resume.checkpoint, resume.checkpoint_key)
        self._environment = process_environment()

        self._writers: list[tuple[str, OutputWriter]] = []  # The output's name and the writer of each file.
        self._files: dict[str, str | _LocalCopy] = {}  # The local path or the copy of each output file, by name.
        self._row_copies: dict[int, _LocalCopy] = {}  # By position in `_writers`.

        stage = self._stage = plan.stage(run.start.attempt.stage)
        self._fingerprints = [fingerprint for fingerprint in resume.fingerprints if fingerprint.stage == stage.name]
        self._schemas = dict(run.start.schemas)
        if run.start.schema:
            self._schemas[stage.output] = run.start.schema

    def finish(self, compute: Callable[[], AttemptResult], *, may_rerun: bool) -> AttemptResult:
        if self._start.earlier is not None:
            return self._take_over(self._start.earlier)

        rerun_reason = ""
        if location := self._resume.record_of(self._start.attempt):
            try:
                store, record = self._load_earlier_record(*location)
                if record.input != self._hash_input_digests():
                    raise ReuseError("a task that they read produced different output")
                if may_rerun and self._is_unread():
                    return self._copy(store, replace(record, block=""))
                result = self._copy(store, record)
            except ReuseError as reason:
                self._refuse_to_pay_again(reason)
                rerun_reason = str(reason)[:TEXT_CHARS_MAX]
                # A copy that turned out to be damaged has created files.
                self.close()
            else:
                self._keep_copy(record, result, store)
                return result
        else:
            self._check_announced_work()

        named_files = {path for fingerprint in self._fingerprints for path in fingerprint.files}
        opens_input = any(isinstance(source.format, Files) for source in self._plan.sources)
        with (
            opened_files.observer.observing(
                self._run.directory, named=named_files, input=self._input_files, opens_input=opens_input
            ),
            self.observing(self._plan.job),
        ):
            result = compute()

        observed = opened_files.observer.reads
        record = FinishedTask(
            run="",
            environment="",
            report=result,
            input=self._hash_input_digests(),
            reads=_values_read(
                result, self._resume.policies.keys(), has_side_partitions=self._stage.side_partitions > 1
            ),
            schemas=self._schemas,
            opened=observed.files,
            reuse_blocker=observed.reuse_blocker,
        )
        self._keep(record)

        if rerun_reason:
            return replace(result, notes=replace(result.notes, rerun_reason=rerun_reason))
        return result

    def close(self) -> None:
        for copy in (*self._files.values(), *self._row_copies.values()):
            if isinstance(copy, _LocalCopy):
                copy.delete()
        self._writers = []
        self._files = {}
        self._row_copies = {}

    # --- finding a record ---

    def _open(self, url: str) -> WorkStore:
        return open_store(url, self._run.cluster_token, self._run.certificates, key=self._resume.checkpoint_key)

    def _is_unread(self) -> bool:
        """Return whether the attempt need not have its output. A later attempt exists because a reader needs it."""
        attempt = self._start.attempt
        return attempt.attempt == 0 and attempt.partition in self._resume.unread.get(attempt.stage, ())

    def _take_over(self, earlier: EarlierAttempt) -> AttemptResult:
        """Copy the output of a draining worker, or convert narrow parts. The task cannot run: its input may be gone.

        Raises LostOutput.
        """
        try:
            store, record = self._find(earlier)
            result = self._copy(store, record)
        except ReuseError as reason:
            raise LostOutput([self._start.attempt], LossKind.MISSING, str(reason)) from None
        self._keep_copy(record, result, store)
        return result

    def _find(self, earlier: EarlierAttempt) -> tuple[WorkStore, FinishedTask]:
        """Return the record of an attempt of this run, and its store. Raises ReuseError."""
        lineage = self._resume.lineage
        # A worker serves only its first store. Parts may be in another, which the workers of one machine share.
        for directory in map(DirectoryStore, self._local_stores[1:]):
            with contextlib.suppress(OSError):
                if record := directory.find_in_journals(lineage, self._resume.run, earlier.token):
                    return directory, record

        store = self._open(WORKER + earlier.address)
        with self._translating_errors(store):
            record = store.find(lineage, self._resume.run, earlier.token)
        if record is None:
            raise ReuseError("their output was deleted")
        return store, record

    def _load_earlier_record(self, journal: int, offset: int, length: int) -> tuple[WorkStore, FinishedTask]:
        resume = self._resume
        stage = self._start.attempt.stage
        url, name = resume.journals[journal]
        store = self._open(url)
        with self._translating_errors(store):
            record = records.decode_record(store.read(f"{resume.lineage}/{name}", offset, length))
        if not isinstance(record, FinishedTask):
            raise ReuseError("their record is damaged")

        environment = resume.environments[record.environment]
        for name, value in environment.items():
            if name != upgrades.RELEASE and self._environment.values.get(name) != value:
                raise ReuseError(f"{name} changed")
        for path, version in (*record.opened, *resume.opened.get(stage, ())):
            copies = ray_packages.current_copies(path)
            if not (
                all(opened_files.observer.has_version(copy, version) for copy in copies) if copies else not version
            ):
                if path.startswith((records.VARIABLE_PREFIX, COMMAND_LINE)):
                    raise ReuseError(f"{path} changed")
                if len(resume.reusable[stage]) > _TASKS_WITH_FILE_NAMES_MAX:
                    raise ReuseError("a file that the code opens changed")
                raise ReuseError(f"the file {path!r} changed")
        return store, record

    def _check_announced_work(self) -> None:
        """Before a new task makes calls, try the record of another one. Their own attempts may come too late."""
        location = next(filter(None, self._resume.reusable.get(self._stage.name, ())), None)
        if location and self._stage.is_expensive:
            try:
                self._load_earlier_record(*location)
            except ReuseError as reason:
                self._refuse_to_pay_again(reason)

    def _refuse_to_pay_again(self, reason: ReuseError) -> None:
        """Stop the run, and let the next one go on. Otherwise one changed file would cost all finished tasks."""
        if self._stage.is_expensive and not self._may_repeat_calls and not isinstance(reason, _WorkLost):
            self.record_failure(records.UnusableWork(self._resume.run))
            raise NonRetryableError(
                f"resume: cannot reuse finished calls after all, because {reason}. They are kept: undo that change and "
                f"resume, or run with {option('resume', True)} once more to repeat the tasks that it affects"
            ) from None

    @contextlib.contextmanager
    def _translating_errors(self, store: WorkStore) -> Iterator[None]:
        """Convert the errors of a store. Only an inaccessible checkpoint fails the attempt.

        After a timeout, a marker in the job's scratch space tells later tasks not to wait for the same store.
        """
        unreachable_marker = Path(self._run.scratch).with_name(f"silent-{digest(store.url)}")
        if unreachable_marker.exists():
            raise _WorkLost(f"{store} could not be read")
        try:
            yield
        except FileNotFoundError:
            raise _WorkLost("their output was deleted") from None
        except CorruptData:
            raise ReuseError("their output is damaged") from None
        except OSError as error:
            if self._is_checkpoint(store):
                raise StorageFailed(f"cannot read the checkpoint: {error}") from None
            if isinstance(error, TimeoutError) or error.errno == errno.EHOSTUNREACH:
                make_directories(unreachable_marker, levels=2)
            raise _WorkLost(f"{store} could not be read") from None

    def _is_checkpoint(self, store: WorkStore) -> bool:
        return self._checkpoint is not None and store.url == self._checkpoint.url

    def _input_files(self) -> set[str]:
        """Return the real paths of the local files in the attempt's split, whose versions the submitter compares."""
        split = self._plan.split_for(self._start.attempt)
        if split is None:
            return set()
        return {os.path.realpath(file.url) for file in files_among(split.files) if is_local(file.url)}

    def _hash_input_digests(self) -> str:
        """Return a hash of the digests of the attempt's input, in the order in which it reads them."""
        if not self._run.outputs:
            return ""
        digests = []
        for edge, outputs in zip(self._start.inputs, self._run.outputs, strict=True):
            edge_digests = msgspec.msgpack.decode(outputs.read(), type=MapOutputs).digest
            if edge.share:
                # The attempt reads a slice: only some of the maps and partitions.
                edge_digests = edge_digests[edge.share.first : edge.share.last]
            digests.append(edge_digests)
        partitions = [edge.share and (edge.share.reducer, edge.share.partitions) for edge in self._start.inputs]
        return digest(digests, partitions)

    # --- copying ---

    def _copy(self, store: WorkStore, record: FinishedTask) -> AttemptResult:
        """Make a record's files the output of this attempt, and return its report. Raises ReuseError."""
        start = self._start
        report = record.report
        params_read = {name: is_read for name, is_read in report.notes.params_read.items() if name in self._plan.params}
        notes = replace(report.notes, params_read=params_read, is_reused=True)
        report = replace(report, attempt=start.attempt, token=start.token, notes=notes)
        if isinstance(report, OutputResult):
            return replace(report, files=self._copy_parts(store, record, report.files))
        if record.block:
            return replace(report, bytes=self._copy_block(store, record, report))
        return report

    def _chunks(self, store: WorkStore, name: str) -> Iterator[bytes]:
        with self._translating_errors(store):
            for chunk in store.chunks(f"{self._resume.lineage}/{name}"):
                self._progress()
                yield chunk

    def _copy_block(self, store: WorkStore, record: FinishedTask, report: MapResult) -> int:
        path = Path(self._run.block_file)
        make_directories(path.parent, levels=3)  # blocks/<job>/<stage>
        copy = path.with_suffix(".tmp")
        try:
            with open_with_named_errors(copy) as file:
                file.writelines(self._chunks(store, record.block))
            return adopt_block(copy, path, report, partitions=self._stage.block_partitions)
        except CorruptData:
            raise ReuseError("their output is damaged") from None
        finally:
            copy.unlink(missing_ok=True)

    def _copy_parts(self, store: WorkStore, record: FinishedTask, files: list[OutputFile]) -> list[OutputFile]:
        parts = [
            FinishedPart(file, partial(self._chunks, store, name), partial(self._chunks, store, name + _ROW_COPY))
            for file, name in zip(files, record.parts, strict=True)
        ]
        return PartCopier(self._plan, self._start, self._run.scratch, self).copy(parts)

    def _keep_copy(self, record: FinishedTask, result: AttemptResult, store: WorkStore) -> None:
        """Store a result that was copied from `record`. If its parts were converted, `store` has other files."""
        if isinstance(record.report, OutputResult):
            schemas = [writer.schema for _, writer in self._writers]
            if schemas != [file.schema for file in record.report.files]:
                self._keep(replace(record, report=result, schemas=self._schemas))
                return
        self._keep(replace(record, report=result), store)

    # --- keeping ---

    def on_file(self, output: str, writer: OutputWriter) -> None:
        """Note the path of an output file, or copy it to the scratch directory if it is not local."""
        self._writers.append((output, writer))
        if writer.path:
            self._files[writer.name] = writer.path
        elif self._checkpoint is not None or (
            self._local_stores and not retention.is_disk_nearly_full(self._run.directory)
        ):
            make_directories(os.path.dirname(self._run.scratch), levels=1)
            path = f"{self._run.scratch}.{len(self._files)}"
            # A checkpoint needs every file.
            bytes_max = None
            if self._checkpoint is None:
                bytes_max = self._resume.bytes_max
            copy = self._files[writer.name] = _LocalCopy(path, bytes_max)
            writer.on_write = copy.write

    def on_row_copy(self, writer: OutputWriter) -> Callable[[bytes], None] | None:
        if not self._local_stores or retention.is_disk_nearly_full(self._run.directory):
            return None
        make_directories(os.path.dirname(self._run.scratch), levels=1)
        number = len(self._writers) - 1
        copy = self._row_copies[number] = _LocalCopy(f"{self._run.scratch}.{number}{_ROW_COPY}", self._resume.bytes_max)
        return copy.write

    def _keep(self, record: FinishedTask, source: WorkStore | None = None) -> None:
        """Store an attempt's result. If it was copied from the store `source`, that store gets only a new record."""
        result = record.report
        resume = self._resume
        has_block = isinstance(result, MapResult) and result.bytes > 0

        # The report may only summarize the files, but the record lists them all.
        if isinstance(result, OutputResult):
            result = replace(result, files=[writer.describe(output) for output, writer in self._writers])

        paths = [self._path_of(writer) for _, writer in self._writers]
        if has_block:
            paths.insert(0, self._run.block_file)
        names = [records.stored_name(resume.run, result.token, number=number) for number in range(len(paths))]

        # These notes describe the attempt, not its result.
        notes = replace(
            result.notes, phase_us={}, phase_bytes={}, fetch_rates={}, functions=(), warnings=(), is_reused=False
        )
        with_existing_files = replace(
            record,
            run=resume.run,
            environment=self._environment.id,
            report=replace(result, notes=notes),
            stage_tasks=self._start.stage_tasks,
            env=records.env_digests(stored_env(self._plan.large_blobs), resume.lineage),
        )
        if has_block:
            size = os.path.getsize(self._run.block_file)
            with_new_files = replace(with_existing_files, block=names[0], block_bytes=size, parts=tuple(names[1:]))
        else:
            with_new_files = replace(with_existing_files, block="", block_bytes=0, parts=tuple(names))

        if self._local_stores and all(paths):
            with contextlib.suppress(OSError):
                if source is not None and source.url in self._local_stores:
                    self._keep_locally(source.url, with_existing_files, [])
                else:
                    self._keep_locally(self._root_for(paths), with_new_files, paths)

        if self._checkpoint is None:
            return
        if source is not None and self._is_checkpoint(source):
            self._upload(self._checkpoint, with_existing_files, [])
        else:
            self._upload(self._checkpoint, with_new_files, paths)

    def record_failure(self, record: records.BadRecordsFailure | records.UnusableWork) -> None:
        resume = self._resume
        name = f"{resume.lineage}/{resume.run}.{self._start.token}{records.JOURNAL}"
        for store in filter(None, [*map(self._open, self._local_stores[:1]), self._checkpoint]):
            with contextlib.suppress(OSError):
                store.create(resume.lineage)
                store.write(name, [encode_records(record)])

    def _path_of(self, writer: OutputWriter) -> str:
        """Return the local path of an output file or of its complete copy, or ""."""
        file = self._files.get(writer.name, "")
        if isinstance(file, _LocalCopy):
            return file.path
        return file

    def _root_for(self, paths: list[str]) -> str:
        """Return the local store that is on the file system of these files, if there is a choice."""
        if not paths:
            return self._local_stores[0]
        for root in self._local_stores[1:]:
            if os.stat(root).st_dev == os.stat(paths[-1]).st_dev != os.stat(self._run.directory).st_dev:
                return root
        return self._local_stores[0]

    def _keep_locally(self, root: str, record: FinishedTask, paths: list[str]) -> None:
        directory = f"{root}/{self._resume.lineage}"
        journal = f"{directory}/{record.run}.{record.environment}{records.JOURNAL}"
        try:
            descriptor = os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
            first_records: tuple[records.JournalRecord, ...] = ()
        except FileNotFoundError:
            # Slots that race here each write the first lines, which is harmless.
            make_directories(directory, levels=2)
            descriptor = os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
            first_records = (self._environment,)
            if self._plan.listing is None:
                first_records = (records.run_of(self._plan), *first_records)

        try:
            if first_records:
                os.write(descriptor, encode_records(*first_records))
            if self._stage.is_expensive:
                retention.mark_expensive(directory, self._plan.job, record.files)
            self._link_run(f"{directory}/{record.run}.run{records.JOURNAL}")
            if all(self._link(path, f"{directory}/{name}") for path, name in zip(paths, record.files, strict=False)):
                for number, copy in self._row_copies.items():
                    if copy.path:
                        self._link(copy.path, f"{directory}/{record.parts[number]}{_ROW_COPY}")
                os.write(descriptor, encode_records(record))
        finally:
            os.close(descriptor)

    def _link_run(self, target: str) -> None:
        """Link the run's description into the store, if it lists so many splits that it was shipped as a blob."""
        listing = self._plan.listing
        if listing is None or listing.journal is None or os.path.exists(target):
            return
        blob = os.path.join(os.path.dirname(self._run.plan), listing.journal)
        if os.path.exists(blob):
            self._link(blob, target)

    def _link(self, path: str, target: str) -> bool:
        """Link a file into the local store, or copy it from another file system. Return False if it does not fit."""
        try:
            os.link(path, target)
        except FileExistsError:
            # `target` may be a hard link to another file, which copying would overwrite.
            return False
        except OSError:
            if os.path.getsize(path) > self._resume.bytes_max or retention.is_disk_nearly_full(os.path.dirname(target)):
                return False
            try:
                shutil.copyfile(path, target)
            except OSError:
                remove_tree(target)
                raise
        return True

    def _upload(self, store: WorkStore, record: FinishedTask, paths: list[str]) -> None:
        def chunks(path: str) -> Iterator[bytes]:
            for chunk in file_chunks(path):
                self._progress()
                yield chunk

        lineage = self._resume.lineage
        try:
            for path, name in zip(paths, record.files, strict=False):
                store.write(f"{lineage}/{name}", chunks(path))
            name = f"{lineage}/{record.run}.{record.report.token}{records.JOURNAL}"
            store.write(name, [encode_records(self._environment, record)])
        except OSError as error:
            hint = ""
            if is_local(store.url) and isinstance(error, FileNotFoundError):
                hint = "; it must be storage that the submitter and all workers share"
            raise StorageFailed(f"cannot write to the checkpoint: {error}{hint}") from None


class _LocalCopy:
    """A local copy of a file that is written to an object store. With `bytes_max`, it is dropped if it does not fit."""

    def __init__(self, path: str, bytes_max: int | None) -> None:
        self.path = path  # "" once the copy is dropped.
        self._bytes_max = bytes_max
        self._bytes = 0
        self.write(b"")

    def write(self, data: bytes | memoryview) -> None:
        self._bytes += len(data)
        try:
            if self._bytes_max is not None and self._bytes > self._bytes_max:
                self.delete()
            if self.path:
                # Reopen each time, to save file descriptors.
                with open_with_named_errors(self.path, "a") as file:
                    file.write(data)
        except OSError:
            self.delete()
            if self._bytes_max is None:
                raise

    def delete(self) -> None:
        if self.path:
            remove_tree(self.path)
        self.path = ""


def _values_read(result: AttemptResult, own_policies: Set[str], *, has_side_partitions: bool) -> tuple[str, ...]:
    """Return the names of the parameters, seeds and other values that this process's last attempt depends on.

    `own_policies` are the functions that have a policy for bad records apart from the job's.
    """
    params_read = params.names_read
    used_flags = used_generators()
    reads = [seed for seed, is_used in zip(records.SEEDS, used_flags, strict=False) if is_used]
    # Side partitions hold the rows of named outputs. The task number selects which of them an attempt writes to.
    if any(used_flags) or params.TASK_NUMBER in params_read or has_side_partitions:
        reads.append(records.POSITION)
    if params.TASK_COUNT in params_read:
        reads.append(records.TASK_COUNT)
    if params.ALL in params_read or len(params_read) > _PARAMS_READ_MAX:
        reads.append(records.ALL_PARAMETERS)
    else:
        reads += [records.parameter(name) for name in params_read - {params.TASK_NUMBER, params.TASK_COUNT}]
    failed = {function_counted_as(name) for name, counts in result.notes.calls.items() if counts.failed}
    reads += map(records.policy_of, sorted(failed & own_policies))
    if UNREADABLE in result.counters or failed - own_policies:
        reads.append(records.BAD_RECORD_POLICY)
    return tuple(reads)


@cache
def process_environment() -> Environment:
    """Describe this process's interpreter, hash seed, packages and time zone, once the job's code is loaded."""
    values = {upgrades.PYTHON: sys.version.partition(" ")[0]} | upgrades.release_values()

    # Python does not reveal a random seed, so compare its effect.
    values[_HASH_SEED] = digest(hash("jobrunner"))
    for name, distribution in installed_distributions().items():
        values.setdefault(f"package {name}", distribution.version)
    values[f"{records.VARIABLE_PREFIX}TZ"] = digest(os.environb.get(b"TZ"))
    return Environment(digest(values), values)
