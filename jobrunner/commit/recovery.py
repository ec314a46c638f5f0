"""The interface through which the command `recover` finishes decided commits, and `gc` lists and deletes leftovers.

COMMIT.json exists only once the masters have decided to commit, so finishing such a job is always safe, even while the
cluster runs. Staging files without COMMIT.json may belong to a running job; delete them only if none is running.
"""

from enum import StrEnum
from typing import Protocol

import msgspec

from jobrunner.commit.directory.disk import RetryPolicy
from jobrunner.commit.manifest import CommitRecord, Manifest
from jobrunner.data.storage.object_store import StagedObject
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.ids import JobId

RETRY = RetryPolicy(tries_max=10, retry_ms=500)


class RecoveryOutcome(StrEnum):
    PUBLISHED = "published"  # The output was published (and possibly replaced since). No staging files remain.
    WITHDRAWN = "withdrawn"  # The commit was refused and any old output restored. No staging files remain.
    REFUSED = "refused"  # The output cannot be published now. The staging files are kept.
    UNDECIDED = "undecided"  # No COMMIT.json, so nothing was ever visible. The staging files are kept.


class RecoveryResult(msgspec.Struct, frozen=True):
    job: JobId
    output: str
    outcome: RecoveryOutcome
    detail: str = ""


class Leftover(msgspec.Struct, frozen=True):
    """One job's files that are not part of an output, or unfinished uploads, which have no job id.

    `is_decided` means that only `recover` may remove the files, because the job can still be published or the files
    include the replaced output. `path` is the location of the files, for display.
    """

    job: JobId
    files: int = 0
    uploads: tuple[StagedObject, ...] = ()
    is_decided: bool = False
    path: str = ""


class OutputLocation(Protocol):
    """An output path, together with the files that jobs have left there."""

    def leftovers(self) -> list[Leftover]: ...
    def delete(self, leftover: Leftover) -> None: ...

    def discard(self, job: JobId) -> None:
        """Delete the files of a job whose masters are permanently gone, unless `recover` needs them. Raises OSError."""

    def delete_if_ended(self, job: JobId) -> bool:
        """If a job's leftovers prove that it has ended, on any cluster, delete them and return True."""

    def recover(self) -> list[RecoveryResult]:
        """Finish every decided commit. Idempotent. Raises CorruptData, StorageFailed or OSError."""

    def delete_lone_sentinel(self, job: JobId) -> None:
        """Delete a finished job's sentinel, unless the job has other files here."""


class ManifestLocation(OutputLocation, Protocol):
    """An output that one job writes as a whole, and describes in _SUCCESS."""

    def manifest(self) -> Manifest | None: ...
    def recover_key(self, key: str) -> None:
        """Finish the decided commits of jobs with this key."""


def refuse_if_older(record: CommitRecord, current: JobId | None, *, output: str, staging: str) -> RecoveryResult | None:
    """Return a REFUSED result if publishing `record` would replace the output of a newer job, or else None."""
    # Generated job ids sort by time.
    is_newer = current is not None and current > record.job
    if record.mode == "error" or not is_newer:
        return None
    reason = f"{shown_url(output)} is the output of {current}, which is newer"
    detail = f"{reason}: delete {shown_url(staging)}, or move that output away to publish this one"
    return RecoveryResult(record.job, output, RecoveryOutcome.REFUSED, detail)
