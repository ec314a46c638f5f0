"""The output committer for a directory on a local or mounted file system."""

import errno
import os
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from jobrunner.commit.committer import (
    OutputCommitter,
    OutputRequest,
    find_manifest_commit,
    matching_commit,
    verify_access_on_refusal,
)
from jobrunner.commit.directory import staging
from jobrunner.commit.directory.attempt import DirectoryAttempt, open_attempt
from jobrunner.commit.directory.disk import Disk, PosixDisk, RetryPolicy, VolatileDisk, is_directory
from jobrunner.commit.directory.maintenance import DirectoryLocation
from jobrunner.commit.directory.paths import staging_paths, staging_paths_at
from jobrunner.commit.directory.publish import Publisher, inspect_output, retract
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.data.storage.urls import canonical_url, is_local
from jobrunner.protocol.run_report import Commit, RunReport
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import SpecError, StagingGone
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget

if TYPE_CHECKING:
    from jobrunner.commit.recovery import ManifestLocation


_tested_devices: set[int | None] = set()  # The devices on which this process has verified POSIX rename semantics.


def _check_permission(directory: str) -> None:
    """Raise the OSError that creating a file in a local directory would raise."""
    if os.access(directory, os.W_OK | os.X_OK):
        return
    is_read_only = os.statvfs(directory).f_flag & os.ST_RDONLY
    number = errno.EROFS if is_read_only else errno.EACCES
    raise OSError(number, os.strerror(number), directory)


class DirectoryCommitter(OutputCommitter):
    """A committer that publishes by renaming a directory on a POSIX file system."""

    discards_eagerly = True  # Workers delete a rejected attempt's files at once, without waiting for cleanup.

    def __init__(
        self, plan: CommitPlan, *, disk: Disk | None = None, path: str = "", sleep: Callable[[float], None] = time.sleep
    ) -> None:
        """Create a committer. For a non-local URL, `path` is the output's path on `disk`."""
        if path:
            self.paths = staging_paths_at(path, plan.job)
        else:
            self.paths = staging_paths(plan.output.url, plan.job)
        self._plan = plan
        self._disk = disk or (VolatileDisk() if plan.output.is_volatile else PosixDisk())
        self._tested_devices = None
        if disk is None:
            self._tested_devices = _tested_devices
        self._retry = RetryPolicy(plan.output_settings.publish_attempts_max, plan.output_settings.retry_ms, sleep)

    @classmethod
    def supports(cls, url: str) -> bool:
        return is_local(url)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.commit.directory.checks import check_output  # Imported on demand, as workers never validate.

        check_file_system(cls.locate(request), request.settings)
        return OutputTarget(check_output(request.url, request.mode, request.input.files), "directory")

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        from jobrunner.commit.directory.checks import canonical_output

        return canonical_output(request.url)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        url = cls.locate(request)
        location = cls.open_location(url)
        commit = find_manifest_commit(location, request, url=url, key=key)
        if commit and isinstance(location, DirectoryLocation) and (problem := location.describe_incomplete()):
            raise SpecError(f"output: {problem}")
        return commit

    @classmethod
    def is_visible(cls, url: str, job: JobId) -> bool:
        # A single file does not tell which job has written it.
        if (status := PosixDisk().stat(url)) and not is_directory(status):
            return True
        location = DirectoryLocation(url, PosixDisk())
        manifest = location.manifest()
        # A job that was submitted later may already have replaced the output.
        return manifest is not None and manifest.job >= job and not location.describe_incomplete()

    @classmethod
    def open_location(cls, url: str) -> "ManifestLocation":
        return DirectoryLocation(canonical_url(url), PosixDisk())

    def write_sentinel(self) -> None:
        staging.write_sentinel(self.paths, self._disk)

    def delete_sentinel(self) -> None:
        staging.delete_sentinel(self.paths, self._disk)

    def prove_access(self) -> None:
        """Raise StagingGone unless this host sees the same storage as the submitter."""
        paths = self.paths
        disk = self._disk
        # Look for the sentinel (the submitter's marker) before the output. In the other order, the job could be
        # published and cleaned up between the two reads, and a host that has the mount would find neither.
        if staging.find_sentinel(paths, disk) is None and inspect_output(paths.output, disk).job != paths.job:
            problem = "is not the directory that the submitter saw"
            if disk.stat(paths.parent) is None:
                problem = "does not exist"
            raise StagingGone(f"{paths.parent} {problem}", url=paths.output)

    def check_writable(self, *, thorough: bool) -> None:
        paths = self.paths
        disk = self._disk
        check_file_system(self._plan.output.url, self._plan.output_settings)

        sentinel = staging.find_sentinel(paths, disk)
        directories = [os.path.dirname(sentinel or paths.output)]
        tests_staging = thorough and disk.stat(paths.temporary) is not None
        if tests_staging:
            directories += [paths.parent, paths.temporary]
        if isinstance(disk, PosixDisk):
            for directory in directories:
                _check_permission(directory)
        # After the job's cleanup, nothing would delete the probe of a stale attempt that is killed.
        elif tests_staging or (thorough and sentinel is not None):
            probe = os.path.join(directories[-1], f".probe-{uuid.uuid4().hex}")
            disk.mkdir(probe)
            disk.remove_tree(probe)

    def set_up(self) -> None:
        action = partial(staging.set_up, self.paths, self._disk, self._tested_devices)
        self.prove_access()
        with verify_access_on_refusal(self):
            self._retry.run(action, step="set up", url=self.paths.output)

        # A mount can disappear during the setup.
        self.prove_access()

    def open_attempt(self, partition: int, attempt: int, token: int) -> DirectoryAttempt:
        return open_attempt(self.paths, self._disk, partition=partition, attempt=attempt, token=token)

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        path = self.paths.attempt(partition=partition, attempt=attempt, token=token)
        self._disk.remove_tree(path)

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        publisher = Publisher(self.paths, record, self._disk)
        with verify_access_on_refusal(self):
            self._retry.run(publisher.publish, step="publish", url=self.paths.output)
        return report_of(record)

    def stored_commit(self) -> Commit | None:
        location = DirectoryLocation(self.paths.output, self._disk)
        commit = matching_commit(location.manifest(), self._plan)
        if commit is None or location.describe_incomplete():
            return None
        return commit

    def retract(self) -> CommitOutcome:
        published = self._retry.run_mandatory(
            lambda: retract(self.paths, self._disk, self.prove_access), step="retract", url=self.paths.output
        )
        if published:
            return CommitOutcome.PUBLISHED
        return CommitOutcome.WITHDRAWN

    def clean_up(self) -> bool:
        return self._retry.run_mandatory(
            lambda: staging.clean_up(self.paths, self._disk), step="clean up after", url=self.paths.output
        )
