"""The output committer interface and the built-in committers. `registry.py` maps names to these classes.

    directory        DirectoryCommitter     local file systems, NFS
    rename           RenameCommitter        HDFS
    multipart, move  ObjectStoreCommitter   S3, GCS
    manifest         ManifestCommitter      any store

The masters only decide which step is next. Any worker may run or repeat any step at any time.

A worker may lack a mount, or resolve the same URL to a different store, so that all of the job's files appear deleted.
An outcome that depends on a missing file is therefore reported only with proof of access: the worker must see the
submitter's sentinel or the job's own output. Otherwise the step raises StageGone.
"""

import errno
import os
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, ClassVar, Literal, Protocol

import msgspec

from jobrunner.commit.directory import staging
from jobrunner.commit.directory.attempt import AttemptOutput, OutputWriter, open_attempt
from jobrunner.commit.directory.disk import Disk, PosixDisk, RetryPolicy
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.paths import staging_paths, staging_paths_at
from jobrunner.commit.directory.publish import Publisher, inspect_output, read_listing, retract
from jobrunner.commit.listing import expand
from jobrunner.commit.manifest import Manifest, commit_of, record_of, report_of
from jobrunner.commit.object_store.attempt import StoreAttempt, discard_attempt, open_store_attempt, read_store_listing
from jobrunner.commit.object_store.paths import ROOT, StorePaths, check_store_url
from jobrunner.commit.object_store.publish import StorePublisher, clean_up_store, retract_store
from jobrunner.commit.object_store.staging import inspect_store_output, set_up_store
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.hdfs import RENAME_SCHEMES, open_tree
from jobrunner.data.storage.object_store import ManifestStore, ObjectStore
from jobrunner.data.storage.urls import canonical_url, is_local, scheme_of, shown_url
from jobrunner.protocol.run_report import Commit, RunReport
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CommitRefused, CorruptData, StageGone, StorageFailed
from jobrunner.support.ids import JobId
from jobrunner.support.spec.job_key import is_same_key, text_of
from jobrunner.support.spec.plan_values import CommitPlan, IfExists, OutputTarget, PlannedFormat

if TYPE_CHECKING:  # Workers run only a job's steps, so validation and maintenance are imported on demand.
    from jobrunner.commit.reader import VerifyReport
    from jobrunner.commit.recovery import OutputLocation, RecoveryResult


class OutputRequest(msgspec.Struct, frozen=True):
    """A job's requested output. `url` is the user's original string, and `inputs` are paths, globs and URLs."""

    url: str
    if_exists: IfExists
    inputs: tuple[str, ...] = ()
    job: JobId = JobId("")
    format: PlannedFormat = None
    sources: tuple[tuple[str, PlannedFormat], ...] = ()  # The inputs that are not files, with their formats.
    is_trial: bool = False  # The job has a limit.
    schema: str = ""  # The serialized Arrow schema of the job's rows, if it is known.
    needs_lock: bool = False  # Only the holder of an external lock may publish, so the submitter must not.


class AttemptFiles(Protocol):
    """The output files of one attempt. Leaving the context discards them unless they were sealed."""

    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        """Create a file in the named output. Raises StageGone if the staging directory is gone."""
        ...

    def seal(self) -> list[OutputFile]:
        """Close all files, making them durable but not yet visible. Raises OSError or StageGone.

        The result goes into the masters' log, so many files should be summarized (see `listing.py`).
        """
        ...

    def discard(self) -> None: ...
    def __enter__(self) -> "AttemptFiles": ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class OutputCommitter(ABC):
    """A protocol that makes a job's output visible exactly once.

    The class methods take a URL and run in the client. An instance runs the steps of one planned job. It must keep all
    state in storage: each step may run on another host, be interrupted, be repeated, or resume after a long pause.
    `tests/contract/test_committers.py` checks these requirements.
    """

    # If True, a worker's daemon calls `discard_attempt` as soon as an attempt is rejected, instead of leaving its files
    # to `clean_up`. The call must load no storage library, and must be harmless for a winner of a finished job.
    discards_eagerly: ClassVar[bool] = False

    @abstractmethod
    def __init__(self, plan: CommitPlan) -> None: ...

    # --- before submission ---

    @classmethod
    @abstractmethod
    def supports(cls, url: str) -> bool:
        """Return whether this committer can write to this kind of URL. Does no I/O."""

    @classmethod
    @abstractmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        """Check that a job can write this output now, without changing the output. Raises SpecError.

        The result names the committer that will run the job, which may be a fallback for this store. This
        check only serves to fail fast: `publish` must not rely on it.
        """

    @classmethod
    @abstractmethod
    def locate(cls, request: OutputRequest) -> str:
        """Return the URL that `validate` would, whether or not the output can be written. Raises SpecError."""

    @classmethod
    @abstractmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        """Return the job that has committed this key to the output, or None. Raises SpecError or OSError.

        Unless the output `needs_lock`, first finish any decided commit with the key. Its cluster may still be alive.
        """

    def check_resumable(self, earlier: Iterable[JobId]) -> None:  # noqa: B027 - only appends need it
        """Raise SpecError if reusing the work of these interrupted jobs could append their rows a second time."""

    @abstractmethod
    def write_sentinel(self) -> None:
        """Create the sentinel that `prove_access` looks for. Raises OSError."""

    @abstractmethod
    def delete_sentinel(self) -> None:
        """Delete the sentinel of a job that no worker will clean up. Raises OSError."""

    # --- on workers ---

    @abstractmethod
    def prove_access(self) -> None:
        """Raise StageGone unless this host sees the sentinel or the job's published output. Raises OSError."""

    @abstractmethod
    def check_writable(self, *, thorough: bool) -> None:
        """Raise OSError if this host cannot write the output.

        With `thorough`, also test the staging directory and probe remote stores. Do not use it before setup, because
        NFS clients cache negative lookups.
        """

    @abstractmethod
    def set_up(self) -> None:
        """Create the staging directory and any missing parents of the output.

        Raises CommitRefused if that is impossible, and StageGone if this host cannot see the sentinel. If the masters
        then report that the job has finished, the caller must run `clean_up`.
        """

    @abstractmethod
    def open_attempt(self, partition: int, attempt: int, token: int) -> AttemptFiles:
        """Start an attempt, whose files no other attempt shares.

        May raise Refused if the attempt has already run, and StageGone if the staging directory is gone.
        """

    @abstractmethod
    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        """Delete the files of a losing or crashed attempt. Must not be called for a winner."""

    def list_files(self, winners: Winners) -> list[Winner]:
        """Return the winners with all their files instead of summaries. Raises CorruptData or OSError.

        For committers that are built on this one. Raises FileNotFoundError after `clean_up`.
        """
        return winners.winners

    @abstractmethod
    def publish(self, winners: Winners) -> RunReport:
        """Durably publish the winners' files, and return the job's report. With no winners, the output is empty.

        Must be called only after CommitJob is applied. Raises CommitRefused for a permanent error or one that persists
        for `publish_attempts_max` tries, and CorruptData if a winner's file is missing or has the wrong size. Raises
        StageGone instead if this host cannot see the job's storage. Another job's commit with the same key is a
        permanent error, and the publishing operation itself must exclude one.
        """

    @abstractmethod
    def retract(self) -> Literal["withdrawn", "published"]:
        """After a refusal, fence off publication and restore any replaced output, unless the job was published.

        Raises StorageFailed or StageGone if the outcome is not yet known.
        """

    @abstractmethod
    def stored_commit(self) -> Commit | None:
        """Return the commit of this job, or else that of its key. Raises StorageFailed or OSError."""

    @abstractmethod
    def clean_up(self) -> bool:
        """Delete all of the job's files except its output. Raises StorageFailed if any remain.

        Return True if the sentinel was found, which proves that this host saw the job's storage.
        """

    # --- maintenance, without masters ---

    @classmethod
    def recognizes(cls, url: str) -> bool:
        """Return whether the files at a supported URL need this committer's maintenance instead of the default's."""
        return False

    @classmethod
    @abstractmethod
    def open_location(cls, url: str) -> "OutputLocation":
        """Return the files that jobs have left at an output. Raises SpecError if the URL is not a valid output."""

    @classmethod
    def recover(cls, url: str) -> "list[RecoveryResult]":
        """Finish every decided commit at an output. Idempotent. Raises CorruptData, StorageFailed or OSError."""
        return cls.open_location(url).recover()

    @classmethod
    def verify(cls, url: str) -> "VerifyReport":
        """Check a committed output, by default against its _SUCCESS. Raises OSError if `url` cannot be read at all."""
        from jobrunner.commit.reader import verify_output

        return verify_output(url)


def retract_job(committer: OutputCommitter, plan: CommitPlan) -> tuple[str, RunReport | None]:
    """Retract a job, and return the outcome with the report if there is one. Raises as `retract` does.

    A job that has lost the race against another run of itself counts as published, whatever the refusal was.
    """
    outcome = committer.retract()
    key = plan.output.key
    if outcome == "withdrawn" and key is None:
        return outcome, None
    commit = committer.stored_commit()
    if commit is None:
        return outcome, None
    if commit.report.committed_by == plan.job:
        return outcome, commit.report
    if key is not None and key.is_repeat_of(commit.key or key):
        return "published", commit.report.repeated()
    return outcome, None


def _own_commit(manifest: Manifest | None, plan: CommitPlan) -> Commit | None:
    """Return the commit that a directory holds, if it is that of the planned job or of its key."""
    if manifest is None or not (manifest.job == plan.job or is_same_key(plan.output.key, manifest.key)):
        return None
    return commit_of(manifest, plan.output.url)


def _find_in_directory(committer: type[OutputCommitter], request: OutputRequest, key: str) -> Commit | None:
    from jobrunner.commit.recovery import DirectoryOutput, StoreOutput

    url = committer.locate(request)
    location = committer.open_location(url)
    assert isinstance(location, DirectoryOutput | StoreOutput)
    if not request.needs_lock:
        # Running the job again is always safe, and the run then reports the files that are left.
        with suppress(CorruptData, StorageFailed, OSError):
            location.finish_key(key)
    manifest = location.manifest()
    if manifest is None or text_of(manifest.key) != key:
        return None
    return commit_of(manifest, url)


@contextmanager
def _proving_refusals(committer: OutputCommitter) -> Iterator[None]:
    """Convert a refusal into StageGone if this host cannot see the job's storage."""
    try:
        yield
    except (CommitRefused, CorruptData):
        committer.prove_access()
        raise


def _set_up(committer: OutputCommitter, action: Callable[[], None]) -> None:
    """Run setup between two proofs of access, because a mount can disappear while it runs."""
    committer.prove_access()
    with _proving_refusals(committer):
        action()
    committer.prove_access()


# --- file systems -----------------------------------------------------------------------------------------------------

_tested_devices: set[int | None] = set()  # Cached across jobs.


def _check_permission(directory: str) -> None:
    """Raise the OSError that creating a file in a local directory would raise."""
    if os.access(directory, os.W_OK | os.X_OK):
        return
    is_read_only = os.statvfs(directory).f_flag & os.ST_RDONLY
    number = errno.EROFS if is_read_only else errno.EACCES
    raise OSError(number, os.strerror(number), directory)


class DirectoryCommitter(OutputCommitter):
    """A committer that publishes by renaming a directory on a POSIX file system."""

    discards_eagerly = True

    def __init__(
        self,
        plan: CommitPlan,
        *,
        disk: Disk | None = None,
        path: str = "",
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Create a committer. For a non-local URL, `path` is the output's path on `disk`."""
        if path:
            self.paths = staging_paths_at(path, plan.job)
        else:
            self.paths = staging_paths(plan.output.url, plan.job)
        self._plan = plan
        self._disk = disk or PosixDisk()
        self._tested = None
        if disk is None:
            self._tested = _tested_devices
        self._retry = RetryPolicy(plan.output_settings.publish_attempts_max, plan.output_settings.retry_ms, sleep)

    @classmethod
    def supports(cls, url: str) -> bool:
        return is_local(url)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.commit.directory.checks import check_output

        return OutputTarget(check_output(request.url, request.if_exists, request.inputs), "directory")

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        from jobrunner.commit.directory.checks import canonical_output

        return canonical_output(request.url)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        return _find_in_directory(cls, request, key)

    @classmethod
    def open_location(cls, url: str) -> "OutputLocation":
        from jobrunner.commit.recovery import DirectoryOutput

        return DirectoryOutput(canonical_url(url), PosixDisk())

    def write_sentinel(self) -> None:
        staging.write_sentinel(self.paths, self._disk)

    def delete_sentinel(self) -> None:
        staging.delete_sentinel(self.paths, self._disk)

    def prove_access(self) -> None:
        paths = self.paths
        disk = self._disk
        if staging.find_sentinel(paths, disk) is None and inspect_output(paths.output, disk).job != paths.job:
            what = "is not the directory that the submitter saw"
            if disk.stat(paths.parent) is None:
                what = "does not exist"
            raise StageGone(f"{paths.parent} {what}", url=paths.output)

    def check_writable(self, *, thorough: bool) -> None:
        paths = self.paths
        disk = self._disk
        sentinel = staging.find_sentinel(paths, disk)
        places = [os.path.dirname(sentinel or paths.output)]
        if thorough and disk.stat(paths.temporary) is not None:
            places += [paths.parent, paths.temporary]
        if isinstance(disk, PosixDisk):
            for place in places:
                _check_permission(place)
        elif thorough:
            probe = os.path.join(places[-1], f".probe-{uuid.uuid4().hex}")
            disk.mkdir(probe)
            disk.remove_tree(probe)

    def set_up(self) -> None:
        def action() -> None:
            staging.set_up(self.paths, self._disk, self._tested)

        _set_up(self, lambda: self._retry.run(action, what="set up", url=self.paths.output))

    def open_attempt(self, partition: int, attempt: int, token: int) -> AttemptOutput:
        return open_attempt(self.paths, self._disk, partition=partition, attempt=attempt, token=token)

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        path = self.paths.attempt(partition=partition, attempt=attempt, token=token)
        self._disk.remove_tree(path)

    def list_files(self, winners: Winners) -> list[Winner]:
        return expand(winners.winners, lambda winner: read_listing(self.paths, self._disk, winner))

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        publisher = Publisher(self.paths, record, self._disk)
        with _proving_refusals(self):
            self._retry.run(publisher.publish, what="publish", url=self.paths.output)
        return report_of(record)

    def stored_commit(self) -> Commit | None:
        return _own_commit(inspect_output(self.paths.output, self._disk).manifest, self._plan)

    def retract(self) -> Literal["withdrawn", "published"]:
        published = self._retry.run_unrefusable(
            lambda: retract(self.paths, self._disk, self.prove_access), what="retract", url=self.paths.output
        )
        if published:
            return "published"
        return "withdrawn"

    def clean_up(self) -> bool:
        return self._retry.run_unrefusable(
            lambda: staging.clean_up(self.paths, self._disk), what="clean up after", url=self.paths.output
        )


class RenameCommitter(DirectoryCommitter):
    """A committer that publishes by renaming a directory on HDFS."""

    discards_eagerly = False

    def __init__(self, plan: CommitPlan) -> None:
        tree, path = open_tree(plan.output.url)
        super().__init__(plan, disk=RenameDisk(tree, refuses=plan.output.can_swap), path=path)

    @classmethod
    def supports(cls, url: str) -> bool:
        return scheme_of(url) in RENAME_SCHEMES

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        """Fall back to a manifest if the server's renames are unreliable."""
        from jobrunner.commit.object_store.checks import check_tree_output

        target = check_tree_output(request.url, request.if_exists, request.inputs)
        return target or ObjectStoreCommitter.validate(request)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        return ObjectStoreCommitter.locate(request)

    @classmethod
    def open_location(cls, url: str) -> "OutputLocation":
        from jobrunner.commit.recovery import DirectoryOutput

        output = canonical_url(url)
        check_store_url(output)
        store, path = open_store(output)
        if store.list_files(f"{path}/{ROOT}"):  # Written with a manifest.
            return ObjectStoreCommitter.open_location(url)
        tree, _ = open_tree(output)
        return DirectoryOutput(path, RenameDisk(tree, refuses=False))  # False is always safe.


# --- object stores ---------------------------------------------------------------------------------------------------


class ObjectStoreCommitter(OutputCommitter):
    """A committer that releases staged files and then writes the manifest. It uses the store's best release method."""

    def __init__(
        self, plan: CommitPlan, *, store: ObjectStore | None = None, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        output = plan.output
        if store is None:
            store, path = open_store(output.url)
        else:
            _, _, path = output.url.partition("://")
        self.paths = StorePaths(output.url, path, plan.job)
        if output.commit != store.kind:  # The store could release files, but the job leaves them in place.
            store = ManifestStore(store)
        self.store = store
        self._plan = plan
        self._retry = RetryPolicy(plan.output_settings.publish_attempts_max, plan.output_settings.retry_ms, sleep)
        self._shown = shown_url(output.url)

    @classmethod
    def supports(cls, url: str) -> bool:
        return not is_local(url)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.commit.object_store.checks import check_store_output

        return check_store_output(request.url, request.if_exists, request.inputs)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        from jobrunner.commit.object_store.checks import canonical_store_output

        return canonical_store_output(request.url)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        return _find_in_directory(cls, request, key)

    @classmethod
    def open_location(cls, url: str) -> "OutputLocation":
        from jobrunner.commit.recovery import StoreOutput

        output = canonical_url(url)
        check_store_url(output)
        store, path = open_store(output)
        return StoreOutput(output, path, store)

    def write_sentinel(self) -> None:
        self.store.put(self.paths.sentinel, self.paths.job.encode())

    def delete_sentinel(self) -> None:
        self.store.delete(self.paths.sentinel)

    def prove_access(self) -> None:
        paths = self.paths
        store = self.store
        if store.head(paths.sentinel) is None and inspect_store_output(paths, store).job != paths.job:
            raise StageGone(f"{self._shown} is not in the store that the submitter saw", url=paths.url)

    def check_writable(self, *, thorough: bool) -> None:
        if thorough:
            probe = f"{self.paths.staging}/probe-{uuid.uuid4().hex}"
            self.store.put(probe, b"probe")
            self.store.delete(probe)

    def set_up(self) -> None:
        def action() -> None:
            output = self._plan.output
            can_withdraw = self.store.can_withdraw and output.can_withdraw
            key = text_of(output.key)
            set_up_store(self.paths, self.store, needs_create=output.can_create, can_withdraw=can_withdraw, key=key)

        _set_up(self, lambda: self._retry.run(action, what="set up", url=self._shown))

    def open_attempt(self, partition: int, attempt: int, token: int) -> StoreAttempt:
        return open_store_attempt(self.paths, self.store, partition=partition, attempt=attempt, token=token)

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        discard_attempt(self.paths, self.store, partition=partition, attempt=attempt, token=token)

    def list_files(self, winners: Winners) -> list[Winner]:
        return expand(winners.winners, lambda winner: read_store_listing(self.paths, self.store, winner))

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        publisher = StorePublisher(self.paths, record, self.store)
        with _proving_refusals(self):
            self._retry.run(publisher.publish, what="publish", url=self._shown)
        return report_of(record)

    def stored_commit(self) -> Commit | None:
        return _own_commit(inspect_store_output(self.paths, self.store).manifest, self._plan)

    def retract(self) -> Literal["withdrawn", "published"]:
        def action() -> bool:
            self.prove_access()
            return retract_store(self.paths, self.store, can_swap=self._plan.output.can_swap)

        if self._retry.run_unrefusable(action, what="retract", url=self._shown):
            return "published"
        return "withdrawn"

    def clean_up(self) -> bool:
        return self._retry.run_unrefusable(
            lambda: clean_up_store(self.paths, self.store), what="clean up after", url=self._shown
        )


class ManifestCommitter(ObjectStoreCommitter):
    """A committer that leaves files where the attempts wrote them, even if the store could release them."""

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.commit.object_store.checks import check_store_output

        return check_store_output(request.url, request.if_exists, request.inputs, as_manifest=True)
