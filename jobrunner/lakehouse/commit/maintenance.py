"""`recover` and `gc` for tables, and the search for the commit of a `job_id`.

A job's gate is a file that exists while the job may commit. A job is "decided" if `recover` can publish it.
"""

import contextlib

from jobrunner.commit.manifest import commit_of
from jobrunner.commit.recovery import Leftover, RecoveryOutcome, RecoveryResult
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.commit.directory import STAGING, open_directory
from jobrunner.lakehouse.commit.discovery import find_table, job_ids, submitted_address
from jobrunner.lakehouse.commit.keys import check_key, key_name, key_number
from jobrunner.lakehouse.commit.loaded_files import check_not_loaded
from jobrunner.lakehouse.commit.protocol import (
    COMMITS,
    TableJob,
    TableRecord,
    check_table,
)
from jobrunner.lakehouse.format.formats import (
    open_table,
    planned_snapshot,
)
from jobrunner.lakehouse.format.table import OVERWRITE_MODES, TableAddress, table_errors
from jobrunner.protocol.run_report import Commit, RunOutcome, RunReport
from jobrunner.support.errors import CommitRefused, CorruptData, SpecError, StagingGone
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.job_key import text_of


class TableLocation:
    """The files that jobs have left at a table. Implements OutputLocation."""

    def __init__(self, url: str) -> None:
        self._directory = open_directory(url)

    def leftovers(self) -> list[Leftover]:
        return list(map(self._leftover, job_ids(self._directory.names(STAGING))))

    def _leftover(self, id: JobId) -> Leftover:
        url = shown_url(self._directory.url)
        staged_count = len(self._directory.files(f"{STAGING}/{id}"))
        job = self._job(id)
        if job is None:
            return Leftover(id, staged_count, path=f"{url}/{STAGING}/{id}")
        is_decided = not _why_unpublishable(job, job.record())
        path = f"{url}/{job.data_prefix}".rstrip("/")
        return Leftover(id, staged_count + len(job.unlisted_files()), is_decided=is_decided, path=path)

    def delete(self, leftover: Leftover) -> None:
        if job := self._job(leftover.job):
            job.clean_up()
            return

        # Without the table, nothing proves that a data file is unused.
        staging = f"{STAGING}/{leftover.job}"
        self._directory.delete(*self._directory.files(staging))
        self._directory.prune(staging)

    def discard(self, job: JobId) -> None:
        if self.delete_if_ended(job):
            return
        table_job = self._job(job)
        if table_job is None or table_job.record() is None or not self._directory.exists(table_job.gate):
            self.delete(Leftover(job))

    def delete_if_ended(self, job: JobId) -> bool:
        staging = f"{STAGING}/{job}"
        if not self._directory.files(staging):
            # Unlike a cleanup, this cannot stop a job that is being submitted.
            self._directory.prune(staging)
            return True
        table_job = self._job(job)
        if table_job is None or not table_job.is_committed():
            return False
        table_job.clean_up()
        return True

    def delete_lone_sentinel(self, job: JobId) -> None:
        if not self._directory.files(f"{STAGING}/{job}"):
            return
        table_job = self._job(job)
        if table_job is None or not table_job.written_files():
            self.discard(job)

    def recover(self) -> list[RecoveryResult]:
        return [
            self._recover(job) if (job := self._job(id)) else self._undecided(id, lacks="sentinel")
            for id in job_ids(self._directory.names(STAGING))
        ]

    def _undecided(self, job: JobId, *, lacks: str) -> RecoveryResult:
        url = self._directory.url
        return RecoveryResult(job, url, RecoveryOutcome.UNDECIDED, f"{shown_url(url)}/{STAGING}/{job} has no {lacks}")

    def recover_key(self, address: TableAddress, key: str) -> None:
        """Finish the decided commits of jobs with this key, unless the table no longer accepts them."""
        for id in sorted(job_ids(self._directory.names(STAGING))):
            job = TableJob(self._directory, address, id, OutputSection())
            # A damaged job cannot be finished. Running it again is safe, because every commit checks the key.
            with contextlib.suppress(CorruptData, StagingGone):
                stored = job.record()
                # Skip a job without a gate: its cluster is aborting it, and may still need its staging files.
                if stored and text_of(stored.record.key) == key and self._directory.exists(job.gate):
                    self._recover(job)

    def find_commit(self, address: TableAddress, key: str) -> Commit | None:
        """Return the table's commit with this key, or None. Raises SpecError, StorageFailed or OSError."""
        with table_errors("read", address):
            snapshot = planned_snapshot(address)
            if snapshot is None:
                return None
            # The low bits of the id of the run that committed the key.
            number = snapshot.version_of(key_name(key))
        if number is None:
            return None

        # List the staging directory first, or a job that finishes between the two listings would appear in neither.
        files = [*self._directory.names(STAGING), *self._directory.names(COMMITS)]
        for id in job_ids(file.removesuffix(".json") for file in files):
            if key_number(id) != number:
                continue

            job = TableJob(self._directory, address, id, OutputSection())
            stored = job.committed_manifest()
            if stored is None:
                continue

            version = stored.version
            if version is None:
                version = job.committed_version()
            return commit_of(stored.manifest, self._directory.url, version)

        return Commit(None, _report_without_manifest(self._directory.url, key))

    def _recover(self, job: TableJob) -> RecoveryResult:
        url = self._directory.url
        stored = job.record()
        if not self._directory.exists(job.manifest_path):
            if stored is None:
                return self._undecided(job.job, lacks="COMMIT.json")
            if self._directory.exists(job.gate):
                job.prove_access()
                try:
                    if reason := _why_unpublishable(job, stored):
                        raise CommitRefused(reason, url=url)
                    job.publish(stored.target, stored.record)
                except CommitRefused as error:
                    return RecoveryResult(job.job, url, RecoveryOutcome.REFUSED, error.message)
        job.clean_up()
        if self._directory.exists(job.manifest_path):
            return RecoveryResult(job.job, url, RecoveryOutcome.PUBLISHED)
        return RecoveryResult(job.job, url, RecoveryOutcome.WITHDRAWN)

    def _job(self, job: JobId) -> TableJob | None:
        """Return the job, or None if it has no sentinel and the directory has no known table. It then cannot commit."""
        address = submitted_address(self._directory, job) or find_table(self._directory.url)
        return None if address is None else TableJob(self._directory, address, job, OutputSection())


def _report_without_manifest(url: str, key: str) -> RunReport:
    """Return the report of a committed job whose manifest has been deleted."""
    return RunReport(
        outcome=RunOutcome.COMMITTED,
        job_id=key,
        committed_by=None,
        output=url,
        rows_read=None,
        rows_inserted=None,
        rows_updated=None,
        rows_deleted=None,
        rows_rejected=None,
    )


def _why_unpublishable(job: TableJob, stored: TableRecord | None) -> str:
    """Return why `recover` cannot publish a job, or "" if it can. `gc` may delete a job that cannot be published."""
    if stored is None or not job.directory.exists(job.gate):
        return "it is not being published"
    with table_errors("read", job.address):
        snapshot = open_table(job.address).load()
        if snapshot is not None and snapshot.outcome(job.job):
            return ""
        try:
            check_key(stored.record.key, snapshot, job.address)
            check_table(stored.target, stored.layout, snapshot, job.directory.url, job.job, stored.footprint)
            check_not_loaded(stored.target, stored.record.new_files, snapshot)
        except SpecError as error:
            return f"{error.message}; `jobrunner gc --delete` deletes the files of this run"
    # An operator may run `recover` days after the cluster was lost. Finishing an overwrite then would silently discard
    # rows that have been written since.
    is_overwrite = stored.target.mode in OVERWRITE_MODES
    if is_overwrite and snapshot is not None and not snapshot.is_unchanged_since(stored.version, job.job):
        return f"{job.address} has newer commits, which the job would overwrite; `jobrunner gc --delete` abandons it"
    return ""
