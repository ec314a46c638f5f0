"""Publish an output on an object store, or retract it. Runs in worker processes.

    lock ──► COMMIT.json ──► (old _SUCCESS deleted) ──► winners' files released ──► _SUCCESS

To release a file is to give it its final path. Any process may do or repeat any step, after a pause of any length:

- A file is released from its source (an upload or a staged object). This uses up the source, so a second release does
  nothing. Until clean-up, the lock keeps other jobs away, those of other clusters too (publish.py).
- Files of another output are deleted by their version. So a late request finds another version and does nothing.
- _SUCCESS makes the output visible. There are three ways to write it. In each, one request decides:

    Capability                            Way      Risk of a publisher that wakes up after its job was retracted
    the store can withdraw a reservation  release  none: the reservation for _SUCCESS is withdrawn
    the store cannot                      create   it creates a _SUCCESS that lists deleted files; readers refuse that
    any store, where an output of kind    replace  none: retraction has given the old _SUCCESS a new version
    `manifest` replaces another one

With `manifest` no other file is released: files keep the paths where attempts wrote them.

Readers that wait for _SUCCESS see the whole output or nothing. Whoever lists the directory sees files appear one by
one. While one output replaces another there is no _SUCCESS for a time, except with `manifest`. New files overwrite the
old ones of the same name. From the first of them on there is no way back, so a retraction finishes the publication.
"""

import contextlib
import errno
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from jobrunner.commit.manifest import (
    CommitRecord,
    Part,
    decode_manifest,
    decode_record,
    encode_manifest,
    encode_record,
    make_manifest,
)
from jobrunner.commit.object_store.attempt import JOB, TOKEN, read_sealed
from jobrunner.commit.object_store.paths import StorePaths, kept_path
from jobrunner.commit.object_store.staging import (
    StoreOutputState,
    delete_staging_files,
    inspect_store_output,
    read_reservation,
    withdraw_all,
)
from jobrunner.errors import CommitRefused, CorruptData
from jobrunner.failpoints import failpoint
from jobrunner.ids import JobId
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner
from jobrunner.storage.object_store import UNKNOWN_REQUEST, Head, ObjectStore, Staged, create_or_read
from jobrunner.storage.urls import shown_url

# --- store lock ------------------------------------------------------------------------------------------------------
# Lock of an output on an object store: one job at a time may release files there. Runs in worker processes.
#
#     lock ──► release parts ──► release _SUCCESS ──► clean-up unlocks
#
# Two clusters do not see each other's path locks, and a store does not keep their publishers apart. Parts are released
# without a condition, so a late request could replace a committed part. Some stores (SeaweedFS) even accept two
# conditional completions of `_SUCCESS` at once. Therefore `_jobrunner/LOCK` names the one job that may release files.
# One conditional request creates it, and every store that knows conditions accepts only one such request.
#
# A lock is void when its job can release nothing more. A job that has been silent for long keeps its lock, because one
# of its requests may still be on its way. `jobrunner recover` finishes such a job.

_ROUNDS_MAX = 20


def lock_output(paths: StorePaths, store: ObjectStore) -> None:
    """Return when this job may release files. Safe to repeat. Raises OSError (EBUSY) while another job may."""
    data = paths.job.encode()
    for _ in range(_ROUNDS_MAX):
        content, version = create_or_read(store, paths.lock, data)
        if content == data:
            return
        holder = _job_in(content)
        if not _is_void(paths.of(holder), store):
            raise OSError(errno.EBUSY, describe_lock_holder(paths, holder), paths.output)
        if store.replace(paths.lock, data, version):
            return
    raise OSError(errno.EAGAIN, "the output keeps changing", paths.output)


def unlock_output(paths: StorePaths, store: ObjectStore) -> None:
    """Delete the lock if this job holds it. Call this when the job can release nothing more. Safe to repeat."""
    lock = _read_lock(paths, store)
    if lock is None or lock[0] != paths.job:
        return
    try:
        store.delete_version(paths.lock, lock[1])
    except OSError as error:  # If the store cannot delete one version, the void lock stays.
        if error.errno not in UNKNOWN_REQUEST:
            raise


def find_lock_holder(paths: StorePaths, store: ObjectStore) -> JobId | None:
    """Return another job that may release files at the output now, or None."""
    lock = _read_lock(paths, store)
    if lock is None or lock[0] == paths.job or _is_void(paths.of(lock[0]), store):
        return None
    return lock[0]


def describe_lock_holder(paths: StorePaths, holder: JobId) -> str:
    url = shown_url(paths.url)
    return f"{holder} is publishing there; if its cluster is lost, `jobrunner recover {url}` finishes it"


def _read_lock(paths: StorePaths, store: ObjectStore) -> tuple[JobId, str] | None:
    """Return the job that holds the lock, and the version of the lock."""
    try:
        data, version = store.read(paths.lock)
    except FileNotFoundError:
        return None
    return _job_in(data), version


def _job_in(data: bytes) -> JobId:
    return JobId(data.decode(errors="replace"))


def _is_void(paths: StorePaths, store: ObjectStore) -> bool:
    """True if the job of `paths` can release nothing more."""
    reserved = read_reservation(paths, store)
    if reserved is None:  # Retracted, or cleaned up. A retraction still at work needs REPLACED.json until clean-up.
        return store.head(paths.replaced) is None
    if inspect_store_output(paths, store).job != paths.job:
        return False
    # The job is published, so its parts are released. Another publisher of it finds the reservation withdrawn.
    if reserved:
        store.withdraw(Staged(paths.success, reserved))
    return True


# --- store publish ---------------------------------------------------------------------------------------------------

T = TypeVar("T")
_REQUESTS_MAX = 16  # At once.


class StorePublisher:
    """Publishes one commit record. Several processes may do so at once."""

    def __init__(self, paths: StorePaths, record: CommitRecord, store: ObjectStore) -> None:
        assert paths.job == record.job
        self._paths, self._record, self._store = paths, record, store
        self._manifest = encode_manifest(make_manifest(record))
        self._is_manifest = store.kind == "manifest"

    def publish(self) -> None:
        """Release the winners' files and write _SUCCESS.

        Raises CommitRefused if this is impossible, CorruptData if a winner's file is lost, and OSError if a later try
        may succeed.
        """
        try:
            if not any(self._publish_once() for _ in range(_ROUNDS_MAX)):
                raise OSError(errno.EAGAIN, "the output keeps changing", self._paths.output)
        except (CommitRefused, CorruptData):
            self._delete_late_notes()
            raise
        self._delete_late_notes()
        failpoint("commit.publish.reported")

    def _delete_late_notes(self) -> None:
        """Delete what this process has written after the job was cleaned up. Nobody else would look for it.

        Clean-up deletes STAGE.json first and the files of the attempts later. While these exist, clean-up is still to
        come, and a retraction may need REPLACED.json.
        """
        paths, store = self._paths, self._store
        if read_reservation(paths, store) is not None:
            return
        if self._record.winners and not store.list_files(paths.attempts):
            store.delete(paths.record)
            store.delete(paths.replaced)
            unlock_output(paths, store)

    def _publish_once(self) -> bool:
        """Return False if another process interfered: look again."""
        paths, store = self._paths, self._store
        if read_reservation(paths, store):  # Without a reservation nothing is released, and _SUCCESS alone decides.
            lock_output(paths, store)
        # Look at the output before STAGE.json: while that exists, no later job can have written what was seen.
        current = inspect_store_output(paths, store)
        reserved = read_reservation(paths, store)
        if current.job == paths.job:
            return True
        if reserved is None:
            if self._is_published():
                return True
            message = f"the staging files of {shown_url(paths.url)} are gone, and nothing was published"
            raise CommitRefused(message, url=paths.url)
        self._refuse_unless_free(current)
        failpoint("commit.record.temp")
        store.put(paths.record, encode_record(self._record))
        failpoint("commit.record.after")
        failpoint("commit.success.temp")
        staged = self._stage_success(reserved)
        failpoint("commit.success.after")
        is_reservation_gone = bool(reserved) and staged is None
        if current.job is not None:
            if is_reservation_gone:  # This job cannot publish any more: leave the old output alone.
                return self._refuse_unless_published()
            store.put(paths.replaced, current.data)
            if not self._is_manifest and not store.delete_version(paths.success, current.version):
                return False
            failpoint("commit.replace.moved")
        _in_parallel(self._release_winner, self._record.winners)
        failpoint("commit.move.all")
        if not self._is_manifest:
            self._delete_replaced()
        return self._refuse_unless_published() if is_reservation_gone else self._write_success(staged, current)

    def _refuse_unless_free(self, current: StoreOutputState) -> None:
        if current.is_free:
            return
        url = shown_url(self._paths.url)
        if current.job is None:
            raise CommitRefused(f"{url}/_SUCCESS is not of jobrunner", url=self._paths.url)
        if self._record.if_exists == "error":
            raise CommitRefused(f"{url} exists (the output of {current.job})", url=self._paths.url)

    def _is_published(self) -> bool:
        return inspect_store_output(self._paths, self._store).job == self._paths.job

    def _refuse_unless_published(self) -> bool:
        """The reservation for _SUCCESS is gone: another process has used it to publish, or nobody can publish any
        more."""
        if self._is_published():
            return True
        url = self._paths.url
        reasons = "this job was withdrawn, or replaced since, or the store deletes unfinished uploads"
        raise CommitRefused(f"{shown_url(url)}: what was reserved for _SUCCESS is gone: {reasons}", url=url)

    # Three ways to write _SUCCESS. The table above compares them.

    def _stage_success(self, reserved: str) -> Staged | None:
        """Write the manifest to the reserved upload or object. Return None if nothing is reserved, or no longer."""
        try:
            return self._store.fill(self._paths.success, reserved, self._manifest) if reserved else None
        except FileNotFoundError:
            return None

    def _write_success(self, staged: Staged | None, current: StoreOutputState) -> bool:
        """Return False if another process interfered."""
        failpoint("commit.publish.before")
        if self._is_manifest and current.job is not None:
            is_written = self._replace_success(current.version)
        elif staged is not None:
            is_written = self._release_success(staged)
        else:
            is_written = self._create_success()
        failpoint("commit.publish.after")
        return is_written and self._is_published()

    def _release_success(self, staged: Staged) -> bool:
        try:
            return self._store.release(staged, if_absent=True)
        except FileNotFoundError:
            return False

    def _create_success(self) -> bool:
        return self._store.create(self._paths.success, self._manifest)

    def _replace_success(self, old_version: str) -> bool:
        return self._store.replace(self._paths.success, self._manifest, old_version)

    # Files of winners.

    def _release_winner(self, winner: Winner) -> None:
        try:
            sealed = read_sealed(
                self._paths, self._store, partition=winner.partition, attempt=winner.attempt, token=winner.token
            )
        except FileNotFoundError:
            sealed = {}
        for file in winner.files:
            self._release_file(winner, file, sealed.get(file.file))
            failpoint("commit.move.one")

    def _release_file(self, winner: Winner, file: OutputFile, staged: Staged | None) -> None:
        target = self._paths.part(file.file)
        if self._is_manifest:
            path = kept_path(self._record.job, winner, file.file, is_hidden=self._record.keeps_hidden)
            head = self._store.head(self._paths.part(path))
        else:
            head = self._store.head(target)
            if not self._is_ours(head, winner):
                self._refuse_foreign(head, target)
                head = self._release_to(target, winner, staged)
        if head is None:
            if read_reservation(self._paths, self._store) is None:  # The job was cleaned up, so no file is missing.
                raise CommitRefused(f"{shown_url(self._paths.url)}: the job is over", url=self._paths.url)
            message = f"{file.file}, written by attempt {winner.attempt} of partition {winner.partition}, is lost"
            raise CorruptData(message, url=target)
        if head.bytes != file.bytes:
            message = f"{target} of attempt {winner.attempt} of partition {winner.partition}"
            raise CorruptData(f"{message} has {head.bytes} bytes, not {file.bytes}", url=target)

    def _release_to(self, target: str, winner: Winner, staged: Staged | None) -> Head | None:
        """Release a file, unless another process has. Return the file at `target`, or None if it is lost."""
        try:
            if staged is not None:
                self._store.release(staged)
        except FileNotFoundError:
            pass
        head = self._store.head(target)
        return head if self._is_ours(head, winner) else None

    def _is_ours(self, head: Head | None, winner: Winner) -> bool:
        if head is None:
            return False
        return (head.metadata.get(JOB), head.metadata.get(TOKEN)) == (self._paths.job, str(winner.token))

    def _refuse_foreign(self, head: Head | None, target: str) -> None:
        """Only a file of another job, of an output that may be replaced, may stand at the path of a part."""
        if head is None or (head.metadata.get(JOB) and self._record.if_exists == "replace"):
            return
        raise CommitRefused(f"{shown_url(target)} exists, and is not of this job", url=self._paths.url)

    def _delete_replaced(self) -> None:
        """Delete the files of the old output that no new file has replaced."""
        paths, store = self._paths, self._store
        try:
            old = decode_manifest(store.read(paths.replaced)[0], where=paths.replaced)
        except FileNotFoundError:
            return
        ours = {file.file for winner in self._record.winners for file in winner.files}
        for part in old.files:
            head = store.head(paths.part(part.name)) if part.name not in ours and not part.path else None
            if head is not None and head.metadata.get(JOB) == old.job:
                store.delete_version(paths.part(part.name), head.version)


def _in_parallel(action: Callable[[T], object], items: Iterable[T]) -> None:
    """Call `action` for each item. Raises the first error after all running calls have ended."""
    with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
        for done in [pool.submit(action, item) for item in items]:
            done.result()


def retract_store(paths: StorePaths, store: ObjectStore, *, can_swap: bool) -> bool:
    """Make publication impossible after a refusal. Return True if the output had been published before.

    False means that released files are deleted again, and that the replaced output is back unless one of its files is
    lost. Its _SUCCESS gets a new version, so that a publisher that was paused before deleting the old version does
    nothing. Without `can_swap` the store cannot delete by version, so released files stay.

    If the store cannot withdraw a reservation, a publisher that was paused before its last request can still create
    _SUCCESS. It then lists files that do not exist; open_output and verify_output refuse it.
    """
    if _is_half_replaced(paths, store):
        record = decode_record(store.read(paths.record)[0], where=paths.record)
        with contextlib.suppress(CommitRefused, CorruptData):  # Then neither output can be made whole.
            StorePublisher(paths, record, store).publish()
    withdraw_all(paths, store)
    store.delete(paths.marker)
    failpoint("commit.retract.trash")
    published = inspect_store_output(paths, store).job == paths.job
    if not published and can_swap:
        _delete_released(paths, store)
        published = not _restore_old_success(paths, store)
    failpoint("commit.retract.after")
    return published


def clean_up_store(paths: StorePaths, store: ObjectStore) -> bool:
    """Delete everything of the job except its output, and release its lock. Return True if the sentinel was among it.

    Raises OSError, also if the staged files are needed to finish a replacement.
    """
    if _is_half_replaced(paths, store):
        advice = f"`jobrunner recover {shown_url(paths.url)}` finishes it"
        raise OSError(errno.EPERM, f"the job has replaced a part of the old output; {advice}", paths.output)
    delete_staging_files(paths, store)
    unlock_output(paths, store)
    if store.head(paths.sentinel) is None:
        return False
    store.delete(paths.sentinel)
    return True


def _is_half_replaced(paths: StorePaths, store: ObjectStore) -> bool:
    """Return True if the job has overwritten files of the old output, and can still publish its own."""
    return (
        store.head(paths.success) is None
        and store.head(paths.replaced) is not None
        and read_reservation(paths, store) is not None
        and _read_replaced_manifest(paths, store) is None
    )


def _restore_old_success(paths: StorePaths, store: ObjectStore) -> bool:
    """Give the _SUCCESS of the replaced output a version that no publisher has seen. False: the job was published."""
    for _ in range(_ROUNDS_MAX):
        current = inspect_store_output(paths, store)
        if current.job == paths.job:
            return False
        if current.job is not None:
            done = store.replace(paths.success, current.data + b"\n", current.version)
        elif current.is_free:
            old = _read_replaced_manifest(paths, store)
            done = old is None or store.create(paths.success, old + b"\n")
        else:
            done = True
        if done:
            return True
    raise OSError(errno.EAGAIN, "the output keeps changing", paths.output)


def _delete_released(paths: StorePaths, store: ObjectStore) -> None:
    """Delete files of this job that were released."""
    for path in store.list_files(paths.output):
        head = store.head(path) if not path.startswith(f"{paths.root}/") else None
        if head is not None and head.metadata.get(JOB) == paths.job:
            store.delete_version(path, head.version)


def _read_replaced_manifest(paths: StorePaths, store: ObjectStore) -> bytes | None:
    """Return the manifest of the replaced output, or None if there is none or one of its files is lost."""
    try:
        data, _ = store.read(paths.replaced)
    except FileNotFoundError:
        return None
    old = decode_manifest(data, where=paths.replaced)
    is_whole = all(_is_there(store.head(paths.part(part.path or part.name)), part, old.job) for part in old.files)
    return data if is_whole else None


def _is_there(head: Head | None, part: Part, job: JobId) -> bool:
    return head is not None and head.bytes == part.bytes and head.metadata.get(JOB, job) == job
