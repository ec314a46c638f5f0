"""The keys for which a task's calls have failed. A failure is no answer, so only reruns of that task read its note.

A rerun that succeeded where the lost attempt had failed would give other rows, and fail the job as not deterministic.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from jobrunner.data.storage.urls import is_local
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.store import Store
from jobrunner.engine.functions.context import task
from jobrunner.support.ids import parse_job_id, submitted_ms
from jobrunner.support.system.clock import wall_ms
from jobrunner.support.system.files import remove_tree

_KEPT_MS = 7 * 24 * 3_600_000


class FailureNotes:
    """The notes of the running task in the cache at `url`."""

    def __init__(self, url: str) -> None:
        attempt = task().attempt_id
        self._store = Store(f"{url}/_failed/{attempt.job}/{attempt.stage}-{attempt.partition}")
        self._may_exist = attempt.attempt > 0

    def look_up(self, keys: Sequence[bytes]) -> dict[bytes, str]:
        """Return the reason for each of the sorted keys that has failed."""
        errors = self._store.look_up(keys) if self._may_exist else {}
        return {key: f"{error.decode()}, in an earlier call with the same arguments" for key, error in errors.items()}

    def write(self, reasons: Mapping[bytes, str]) -> None:
        for key, reason in reasons.items():
            # The rest of a reason may quote an argument or a credential.
            error_class, _, _ = reason.split()[0].partition(":")
            self._store.add(key, error_class.encode())
            self._may_exist = True
        self._store.flush()


def delete_old_notes(url: str) -> None:
    """Delete the notes of the jobs that were submitted long ago, if this user may."""
    directory = Directory(f"{url}/_failed")
    # ValueError is for a directory that no job has made.
    with suppress(OSError, ValueError):
        for name in directory.sizes():
            job, _, _ = name.partition("/")
            if submitted_ms(parse_job_id(job)) > wall_ms() - _KEPT_MS:
                continue
            if is_local(url):
                remove_tree(f"{directory.url}/{job}")
            else:
                directory.delete(name)
