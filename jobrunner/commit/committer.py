"""The output committer interface, and the steps that several committers share.

The masters only decide which step is next. Any worker may run or repeat any step at any time.

A worker may lack a mount, or resolve the same URL to a different store, so that all of the job's files appear deleted.
An outcome that depends on a missing file is therefore reported only with proof of access: the worker must see the
sentinel (a marker that the submitter creates at the output) or the job's own output. Otherwise it raises StagingGone,
which means that the staging directory is deleted or invisible from this host.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, ClassVar

import msgspec

from jobrunner.commit.directory.attempt import AttemptFiles
from jobrunner.commit.manifest import Manifest, commit_of
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.storage.urls import canonical_url, shown_url
from jobrunner.protocol.run_report import Commit, RunReport, as_repeat
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import CommitRefused, CorruptData, SpecError, StorageFailed
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.job_key import is_same_key, text_of
from jobrunner.support.spec.plan_values import CommitPlan, FileMode, OutputTarget, PlannedFormat
from jobrunner.support.spelling import option

# Workers run only a job's steps, so validation and maintenance are imported on demand.
if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.commit.reader import Output, VerifyReport
    from jobrunner.commit.recovery import ManifestLocation, OutputLocation
    from jobrunner.data.formats.outputs import TransactionalFormat


class OutputRequest(msgspec.Struct, frozen=True):
    """A job's requested output. `url` is the user's original string."""

    url: str
    mode: FileMode
    input: Provenance = Provenance()
    format: PlannedFormat = None
    is_trial: bool = False  # The job has a `limit`, so it reads only the first records of each source.
    schema: str = ""  # The serialized Arrow schema of the job's rows, if it is known.
    load_terms: object = None  # See `Load.commit_terms`. Only the committers of tables look into it.
    needs_lock: bool = False  # Only the holder of an external lock may publish, so the submitter must not.
    settings: OutputSection = OutputSection()


class ExistingColumns(msgspec.Struct, frozen=True):
    """The columns that a job's rows must fit."""

    types: "dict[str, pa.DataType]" = {}
    can_grow: bool = False  # The output is a table that takes further columns from the rows.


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
    def supports(cls, url: str) -> bool:
        """Return whether this URL selects the committer, without I/O. Table committers are selected by format."""
        return False

    @classmethod
    def prefetch_calls(cls, request: OutputRequest) -> list[Callable[[], object]]:
        """Return slow calls to start in the background. Their results are cached, and `validate` reuses them."""
        return []

    @classmethod
    def existing_columns(cls, request: OutputRequest) -> ExistingColumns:
        """Return the columns of the output table, which guide how a dataset reads its files. Raises SpecError."""
        return ExistingColumns()

    @classmethod
    def is_own_input(cls, request: OutputRequest) -> bool:
        """Return whether the request's input reads its output, which need not exist yet. Raises SpecError."""
        directory = f"{cls.locate(request)}/"
        return any(f"{canonical_url(url)}/".startswith(directory) for url in request.input.files)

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
        """Return the output's canonical URL, without checking that it can be written. Raises SpecError."""

    @classmethod
    @abstractmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        """Return the commit with this key (a `job_id`) at the output, or None. Raises SpecError or OSError.

        Unless `request.needs_lock` is set, first finish any commit with this key that the masters have decided on, even
        if that job's cluster is still running.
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
        """Raise StagingGone unless this host sees the sentinel or the job's published output. Raises OSError."""

    @abstractmethod
    def check_writable(self, *, thorough: bool) -> None:
        """Raise OSError if this host cannot write the output, or SpecError if its mount cannot commit.

        With `thorough`, also test the staging directory and probe remote stores.
        """

    @abstractmethod
    def set_up(self) -> None:
        """Create the staging directory and any missing parents of the output.

        Raises CommitRefused if that is impossible, and StagingGone if this host cannot see the sentinel. If the masters
        then report that the job has finished, the caller must run `clean_up`.
        """

    @abstractmethod
    def open_attempt(self, partition: int, attempt: int, token: int) -> AttemptFiles:
        """Start an attempt, whose files no other attempt shares. `token` is its fencing token, unique within the job.

        May raise RequestRefused if the attempt has already run, and StagingGone if the staging directory is gone.
        """

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:  # noqa: B027 - see `discards_eagerly`
        """Delete the files of a losing or crashed attempt, or leave them to `clean_up`. Never call it for a winner."""

    @abstractmethod
    def publish(self, winners: Winners) -> RunReport:
        """Durably publish the winners' files, and return the job's report. With no winners, the output is empty.

        Call it only once the masters decide to commit. Raises CommitRefused for a permanent error or one that persists
        for `publish_attempts_max` tries, and CorruptData if a winner's file is missing or has the wrong size. Raises
        StagingGone instead if this host cannot see the job's storage. It is a permanent error if another job has
        committed the same key, and the atomic operation itself must detect this.
        """

    @abstractmethod
    def retract(self) -> CommitOutcome:
        """After CommitRefused, prevent any publication and restore any replaced output, unless the job was published.

        Raises StorageFailed or StagingGone if the outcome is not yet known.
        """

    @abstractmethod
    def stored_commit(self) -> Commit | None:
        """Return this job's commit, or else that of another job with the same key. Raises StorageFailed or OSError."""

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
    def is_visible(cls, url: str, job: JobId) -> bool:
        """Return whether this host's mount shows a commit that a job has made. Raises OSError or JobrunnerError."""
        return True

    @classmethod
    def open_table(cls, url: str, name: str, format: "TransactionalFormat | None") -> "Output | None":
        """Open a table's rows or its kept records. Return None if no format is given and no table is found."""
        return None

    @classmethod
    def verify(cls, url: str) -> "VerifyReport":
        """Check a committed output, by default against its _SUCCESS. Raises OSError if `url` cannot be read at all."""
        from jobrunner.commit.reader import verify_output

        return verify_output(url)


def retract_job(committer: OutputCommitter, plan: CommitPlan) -> tuple[CommitOutcome, RunReport | None]:
    """Retract a job, and return the outcome with the report if there is one. Raises as `retract` does.

    If another run of the same job has committed first, the job counts as published, whatever caused the refusal.
    """
    outcome = committer.retract()
    key = plan.output.key
    if outcome == CommitOutcome.WITHDRAWN and key is None:
        return outcome, None
    # Read the commit only after the retraction. Until then, a paused publisher could still commit.
    commit = committer.stored_commit()
    if commit is None:
        return outcome, None
    if commit.report.committed_by == plan.job:
        return outcome, commit.report
    if key is not None and key.is_repeat_of(commit.key or key):
        return CommitOutcome.PUBLISHED, as_repeat(commit.report)
    return outcome, None


def matching_commit(manifest: Manifest | None, plan: CommitPlan) -> Commit | None:
    """Return the commit that a manifest describes, if it belongs to the planned job or has the same key."""
    if manifest is None or not (manifest.job == plan.job or is_same_key(plan.output.key, manifest.key)):
        return None
    return commit_of(manifest, plan.output.url)


def find_manifest_commit(location: "ManifestLocation", request: OutputRequest, *, url: str, key: str) -> Commit | None:
    """Implement `find_commit` for an output that has a _SUCCESS."""
    if not request.needs_lock:
        # Errors are ignored: it is always safe to run the job again, and that run reports any leftover files.
        with suppress(CorruptData, StorageFailed, OSError):
            location.recover_key(key)
    manifest = location.manifest()
    if manifest is None or text_of(manifest.key) != key:
        return None
    return commit_of(manifest, url)


def check_single_file(request: OutputRequest, *, is_file: bool, is_other: bool) -> None:
    """Raise SpecError unless a single file may take the place of what is at the output."""
    shown = shown_url(request.url)
    if is_other or request.url.endswith("/"):
        raise SpecError(f"output: single_file=True needs the path of a regular file, which {shown} is not")
    # Nothing records whether the file is itself the result of a trial.
    if is_file and request.is_trial:
        raise SpecError(f"output: {shown} exists, and {trial_refusal()}; choose another output")
    if is_file and request.mode == "error":
        raise SpecError(f"output: {shown} exists; name another, or use {option('mode', 'overwrite')}")


def trial_refusal() -> str:
    return f"a trial with {option('limit')} must not change it"


def already_appended(job: JobId, table: str) -> SpecError:
    """Return the error for resuming a job whose rows are already in the table."""
    return SpecError(
        f"job {job} was interrupted after it had appended its rows to {table}, so there is nothing to resume; "
        f"a run without {option('resume', True)} would append them again"
    )


@contextmanager
def verify_access_on_refusal(committer: OutputCommitter) -> Iterator[None]:
    """Convert CommitRefused or CorruptData into StagingGone if this host cannot see the job's storage."""
    try:
        yield
    except CommitRefused, CorruptData:
        committer.prove_access()
        raise


@contextmanager
def mandatory_step(url: str) -> Iterator[None]:
    """Wrap a step that must not be skipped. Its errors become StorageFailed, so that the masters repeat the step."""
    try:
        yield
    except (CommitRefused, SpecError, OSError) as error:
        raise StorageFailed(shown_url(str(error)), url=url) from error
