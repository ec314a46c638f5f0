"""`recover` and `gc` on an object store. A job is "decided" once it has a COMMIT.json. See also publish.py."""

import contextlib
from functools import partial

import msgspec

from jobrunner.commit.manifest import Manifest, decode_record
from jobrunner.commit.object_store.paths import ROOT, StorePaths, job_of_staging_path
from jobrunner.commit.object_store.publish import StorePublisher, clean_up_store, find_lock_holder, retract_store
from jobrunner.commit.object_store.staging import inspect_store_output, read_marker, withdraw_all
from jobrunner.commit.recovery import RETRY, Leftover, RecoveryOutcome, RecoveryResult, refuse_if_older
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.object_store import ManifestStore, ObjectStore
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import CommitRefused
from jobrunner.support.ids import JobId


class StoreLocation(msgspec.Struct, frozen=True):
    """An output whose staging files are stored under it. `path` is the fsspec path."""

    url: str
    path: str
    store: ObjectStore

    def leftovers(self) -> list[Leftover]:
        """Return the leftovers by job. Files listed in the output's manifest are excluded, whichever job wrote them."""
        files, uploads, committed = concurrently(
            self.url,
            lambda: self.store.list_files(f"{self.path}/{ROOT}"),
            lambda: self.store.uploads(self.path),
            self._committed_files,
        )
        files = [file for file in files if file not in committed]
        jobs = set(filter(None, map(job_of_staging_path, files)))

        leftovers = []
        for job in sorted(jobs):
            paths = self._paths(job)
            staged = [file for file in files if file.startswith(f"{paths.staging}/")]
            # COMMIT.json (`record`) counts only next to the file that setup writes (`marker`) or the old output's
            # manifest (`replaced`). Otherwise it comes from a stale publisher that resumed after cleanup.
            is_decided = paths.record in staged and (paths.marker in staged or paths.replaced in staged)
            leftovers.append(
                Leftover(job, len(staged), is_decided=is_decided, path=f"{shown_url(self.url)}/{ROOT}/{job}")
            )

        if uploads:
            leftovers.append(Leftover(JobId(""), uploads=tuple(uploads)))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        """Delete a leftover's files and abort its uploads. Its job must not be running. Raises OSError."""
        if leftover.job:
            clean_up_store(self._paths(leftover.job), self.store)
        concurrently(self.url, *(partial(self.store.withdraw, upload) for upload in leftover.uploads))

    def discard(self, job: JobId) -> None:
        """Delete the files of a job whose masters are gone for good, unless `recover` needs them."""

        def is_undecided() -> bool:
            return any(leftover.job == job and not leftover.is_decided for leftover in self.leftovers())

        if self._is_published(job):
            self.delete(Leftover(job))
        elif is_undecided():
            # A publisher may outlive its masters. Cancel its pending _SUCCESS, so that it cannot touch the old output.
            withdraw_all(self._paths(job), self.store)
            if is_undecided():
                self.delete(Leftover(job))

    def delete_if_ended(self, job: JobId) -> bool:
        paths = self._paths(job)
        staged = set(self.store.list_files(paths.staging))
        was_cleaning_up = paths.marker not in staged and self._is_published(job)
        # The sentinel file exists from submission until cleanup ends. After that, only a stale setup writes these two.
        is_stale = staged <= {paths.marker, paths.staged_success} and self.store.head(paths.sentinel) is None
        if was_cleaning_up or is_stale:
            self.delete(Leftover(job))
        return was_cleaning_up or is_stale

    def _is_published(self, job: JobId) -> bool:
        return inspect_store_output(self._paths(job), self.store).job == job

    def recover(self) -> list[RecoveryResult]:
        """Publish every decided job and return the results by job id. Idempotent. Raises CorruptData or OSError."""
        return [self._recover_job(leftover) for leftover in self.leftovers() if leftover.job]

    def recover_key(self, key: str) -> None:
        """Finish the decided commits of jobs with this key, and free the output's lock if such a job abandoned it."""
        for leftover in self.leftovers():
            if not leftover.job:
                continue
            paths = self._paths(leftover.job)
            marker = read_marker(paths, self.store)
            if marker is None or marker.key != key:
                continue
            if leftover.is_decided:
                # Its own cluster has finished it.
                with contextlib.suppress(FileNotFoundError):
                    self._recover_job(leftover)
            elif find_lock_holder(self._paths(JobId("")), self.store) == leftover.job:
                # The job stopped after taking the lock and before writing COMMIT.json. No file is visible yet, but its
                # lock would block every rerun. Keep its files: if it is only paused, its cluster needs them.
                # No conditional deletes are needed.
                retract_store(paths, self.store, can_swap=False)

    def manifest(self) -> Manifest | None:
        return inspect_store_output(self._paths(JobId("")), self.store).manifest

    def delete_lone_sentinel(self, job: JobId) -> None:
        paths = self._paths(job)
        if self.store.list_files(paths.staging) == [paths.sentinel]:
            self.store.delete(paths.sentinel)

    def _recover_job(self, leftover: Leftover) -> RecoveryResult:
        job = leftover.job
        paths = self._paths(job)
        if not leftover.is_decided:
            detail = f"{shown_url(paths.staging)} has no COMMIT.json"
            return RecoveryResult(job, self.url, RecoveryOutcome.UNDECIDED, detail)

        record = decode_record(self.store.read(paths.record)[0], where=paths.record)
        current_job = inspect_store_output(paths, self.store).job
        refusal = refuse_if_older(record, current_job, output=self.url, staging=paths.staging)
        if refusal is not None:
            return refusal

        if record.commit == self.store.kind:
            store = self.store
        else:
            store = ManifestStore(self.store)
        try:
            RETRY.run(StorePublisher(paths, record, store).publish, step="publish", url=self.url)
        except CommitRefused as error:
            return RecoveryResult(job, self.url, RecoveryOutcome.REFUSED, error.message)

        clean_up_store(paths, store)
        return RecoveryResult(job, self.url, RecoveryOutcome.PUBLISHED)

    def _paths(self, job: JobId) -> StorePaths:
        return StorePaths(self.url, self.path, job)

    def _committed_files(self) -> set[str]:
        """Return the published parts that remain in a staging directory, as when the commit kind is `manifest`."""
        paths = self._paths(JobId(""))
        return {paths.part(part.path) for part in inspect_store_output(paths, self.store).parts if part.path}
