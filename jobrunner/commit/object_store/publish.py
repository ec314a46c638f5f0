"""Locking, publication and retraction of an output on an object store. Runs in worker processes.

    lock ──► COMMIT.json ──► (old _SUCCESS deleted) ──► winners' files released ──► _SUCCESS

Releasing a file means moving it to its final path. A reservation is the upload or staged object from which _SUCCESS is
released. Withdrawing a staged file or a reservation deletes it, so that it can never be released. The marker,
STAGE.json, names the reservation and exists from setup until retraction or cleanup. REPLACED.json is the old _SUCCESS.

Any process may run or repeat any step after an arbitrary pause:

- Releasing consumes the file's source (an upload or a staged object), so a second release is a no-op. Until cleanup,
  the lock excludes other jobs, including those of other clusters.
- _SUCCESS makes the output visible. It is written in one of three ways, each with a single deciding request:

    Capability                            Method   Risk from a stale publisher that resumes after retraction
    the store can withdraw a reservation  release  none: the reservation for _SUCCESS is withdrawn
    the store cannot                      create   it creates a _SUCCESS that lists deleted files; readers reject it
    any store, where an output of kind    replace  none: retraction gives the old _SUCCESS a new version
    `manifest` replaces another one

On Amazon S3, an upload is void once its key has been deleted, or written by a request that began later. So a job that
may replace an output cannot release its reservation, which predates the delete of the old _SUCCESS. Its publisher
begins another upload, and the reservation only grants the right to release that one:

    publisher    begin an upload ──► record it ──► check that the reservation exists ──► release the upload
    withdrawal   withdraw the reservation ──► withdraw the recorded uploads

In an output of kind `manifest`, the winners' files are not released: they stay where the attempts wrote them.

Readers that wait for _SUCCESS see the whole output or nothing; a directory listing shows files appearing one by one.
During a replacement, _SUCCESS is temporarily absent, except with `manifest`.
"""

import contextlib
import errno
import uuid
from collections.abc import Callable
from functools import partial
from itertools import compress
from typing import NamedTuple

from jobrunner.commit.manifest import (
    CommitRecord,
    Part,
    decode_manifest,
    decode_record,
    encode_manifest,
    encode_record,
    make_manifest,
    refuse_dropped_partitions,
    refuse_same_key,
    with_all_files,
)
from jobrunner.commit.object_store.attempt import JOB, TOKEN, read_sealed, read_store_listing, record_uploads
from jobrunner.commit.object_store.paths import StorePaths, in_place_path
from jobrunner.commit.object_store.staging import (
    Marker,
    StoreOutputState,
    delete_replaced,
    inspect_store_output,
    is_upload,
    read_marker,
    read_reservation,
    withdraw_all,
    withdraw_success,
    withdraw_unpublished,
)
from jobrunner.data.storage.concurrency import concurrently, map_concurrently
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.data.storage.object_store import NOT_SUPPORTED, ObjectStatus, ObjectStore, StagedObject, create_or_read
from jobrunner.data.storage.urls import shown_url
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId

# --- output lock -----------------------------------------------------------------------------------------------------
# Only one job at a time may release files into an output.
#
#     lock ──► release parts ──► release _SUCCESS ──► cleanup unlocks
#
# The masters lock an output only within their cluster, and the store does not isolate publishers. Parts are released
# unconditionally, so a delayed request could overwrite a committed part. Some stores (SeaweedFS) even accept two
# concurrent conditional completions of `_SUCCESS`. `_jobrunner/LOCK` therefore names the one job that may release
# files. It is created by a single conditional request, which is atomic on every store that supports conditions.
#
# A lock is stale once its job can no longer release anything. Locks never time out, because one of the job's requests
# may still be in flight. `jobrunner recover` finishes such a job.

_ROUNDS_MAX = 20


class _OutputLock(NamedTuple):
    holder: JobId
    version: str


def lock_output(paths: StorePaths, store: ObjectStore) -> None:
    """Acquire the output lock for this job. Idempotent. Raises OSError (EBUSY) while another job holds it."""
    data = paths.job.encode()
    for _ in range(_ROUNDS_MAX):
        content, version = create_or_read(store, paths.lock, data)
        if content == data:
            return
        holder = _decode_holder(content)
        if not _is_lock_stale(paths.for_job(holder), store):
            raise OSError(errno.EBUSY, describe_lock_holder(paths, holder), paths.output)
        # Two jobs may both have found the lock stale. The version lets only one of them take it over.
        if store.replace(paths.lock, data, version):
            return
    raise OSError(errno.EAGAIN, "the output keeps changing", paths.output)


def _unlock_output(paths: StorePaths, store: ObjectStore, lock: _OutputLock | None) -> None:
    """Delete the lock if this job holds it. Idempotent. Call only when the job can no longer release files."""
    if lock is None or lock.holder != paths.job:
        return
    try:
        # An unconditional delete could arrive late, and remove the lock of the next job.
        store.delete_version(paths.lock, lock.version)
    except OSError as error:
        # If the store lacks conditional deletes, the stale lock remains.
        if error.errno not in NOT_SUPPORTED:
            raise


def find_lock_holder(paths: StorePaths, store: ObjectStore) -> JobId | None:
    """Return the other job that holds a valid lock on the output, or None."""
    lock = _read_lock(paths, store)
    if lock is None or lock.holder == paths.job or _is_lock_stale(paths.for_job(lock.holder), store):
        return None
    return lock.holder


def describe_lock_holder(paths: StorePaths, holder: JobId) -> str:
    url = shown_url(paths.url)
    return f"{holder} is publishing there; if its cluster is lost, `jobrunner recover {url}` finishes it"


def _read_lock(paths: StorePaths, store: ObjectStore) -> _OutputLock | None:
    try:
        data, version = store.read(paths.lock)
    except FileNotFoundError:
        return None
    return _OutputLock(_decode_holder(data), version)


def _decode_holder(data: bytes) -> JobId:
    return JobId(data.decode(errors="replace"))


def _is_lock_stale(paths: StorePaths, store: ObjectStore) -> bool:
    reservation = read_reservation(paths, store)
    if reservation is None:
        # Retracted or cleaned up. A retraction in progress keeps REPLACED.json until cleanup.
        return store.head(paths.replaced) is None
    if inspect_store_output(paths, store).job != paths.job:
        return False
    # The job is published, so its parts are released. Withdrawing the reservation fences its other publishers.
    withdraw_success(paths, store, reservation)
    return True


# --- publication and retraction --------------------------------------------------------------------------------------


class _WinnerFile(NamedTuple):
    winner: Winner
    file: OutputFile
    staged: StagedObject | None


class StorePublisher:
    """The publisher of one commit record. Several processes may publish concurrently."""

    def __init__(self, paths: StorePaths, record: CommitRecord, store: ObjectStore) -> None:
        assert paths.job == record.job
        self._paths = paths
        self._record = record
        self._store = store
        self._is_manifest = store.kind == "manifest"
        self._manifest = b""  # Set once all files are known.

    def publish(self) -> None:
        """Release the winners' files and write _SUCCESS.

        Raises CommitRefused if that is impossible, CorruptData if a winner's file is lost, and OSError if a retry may
        succeed.
        """
        try:
            if not any(self._publish_once() for _ in range(_ROUNDS_MAX)):
                raise OSError(errno.EAGAIN, "the output keeps changing", self._paths.output)
        except CommitRefused, CorruptData:
            self._delete_late_records()
            raise
        failpoint("commit.publish.reported")

    def _delete_late_records(self) -> None:
        """Delete the files that this process wrote after the job's cleanup, which would otherwise be orphaned.

        Cleanup deletes STAGE.json before the attempts' files. While those exist, cleanup is still pending and a
        retraction may need REPLACED.json.
        """
        paths = self._paths
        store = self._store
        if read_reservation(paths, store) is not None:
            return
        if self._record.winners and not store.list_files(paths.attempts):
            store.delete(paths.record)
            store.delete(paths.replaced)
            _unlock_output(paths, store, _read_lock(paths, store))

    def _publish_once(self) -> bool:
        """Try to publish. Return False if another process interfered and the caller should retry."""
        paths = self._paths
        store = self._store
        marker = read_marker(paths, store)
        # Without a reservation, no files are released, so the lock is not needed.
        if marker is not None and marker.reserved:
            lock_output(paths, store)

        current = inspect_store_output(paths, store)
        if current.job == paths.job:
            self._delete_late_records()
            return True

        if not current.is_free:
            # The output has a _SUCCESS.
            # Read STAGE.json after the output. Otherwise a publisher could pause between the reads until its job is
            # over, and then mistake a later job's output for the output that it should replace.
            marker = read_marker(paths, store)
        if marker is None:
            # Another worker may have published the job and cleaned up between the two reads above.
            if self._confirm_published():
                return True
            message = f"the staging files of {shown_url(paths.url)} are gone, and nothing was published"
            raise CommitRefused(message, url=paths.url)

        reservation = marker.reserved
        self._refuse_unless_free(current, marker)
        if not self._read_listings():
            return False
        refuse_dropped_partitions(self._record, current.parts)

        failpoint("commit.record.temp")
        # Write COMMIT.json before any visible change, so that `recover` can finish the job if its cluster is lost.
        _, staged, files, existing_sizes = concurrently(
            paths.url,
            lambda: store.put(paths.record, encode_record(self._record)),
            lambda: self._stage_success(reservation),
            self._winners_files,
            lambda: store.list_sizes(paths.output),
        )
        failpoint("commit.record.after")
        failpoint("commit.success.temp")
        failpoint("commit.success.after")

        is_reservation_gone = bool(reservation) and staged is None
        if current.job is not None:
            if is_reservation_gone:
                # This job can no longer publish, so keep the old output.
                return self._refuse_unless_published()

            # Save the old manifest first: after a crash, a retraction restores it from this copy. Then delete it before
            # any part is overwritten, or readers would mistake a mixture of two jobs for a complete output. The delete
            # is conditional on the version, so a publisher that wakes up late cannot remove a newer _SUCCESS.
            store.put(paths.replaced, current.data)
            if not self._is_manifest and not store.delete_version(paths.success, current.version):
                return False
            failpoint("commit.replace.moved")

        self._release_winners(files, existing_sizes)
        failpoint("commit.move.all")
        if not self._is_manifest and self._record.mode != "error":
            # This cannot wait for cleanup. A reader that lists the directory once _SUCCESS is there would mistake the
            # old parts for results.
            self._delete_replaced()

        if is_reservation_gone:
            return self._refuse_unless_published()
        return self._write_success(staged, current)

    def _read_listings(self) -> bool:
        """Add the attempts' full file lists to the record, and encode the manifest. Return False after a cleanup."""
        paths = self._paths
        store = self._store
        try:
            record = with_all_files(self._record, lambda winner: read_store_listing(paths, store, winner))
        except FileNotFoundError as error:
            if read_reservation(paths, store) is None:
                return False
            raise CorruptData(f"the file listing {error.filename} is lost", url=paths.url) from error
        self._record = record

        def path_of(winner: Winner, file: OutputFile) -> str:
            return in_place_path(record.job, winner, file.file)

        if self._is_manifest:
            manifest = make_manifest(record, path_of)
        else:
            manifest = make_manifest(record)
        self._manifest = encode_manifest(manifest)
        return True

    def _refuse_unless_free(self, current: StoreOutputState, marker: Marker) -> None:
        if current.is_free:
            return
        url = shown_url(self._paths.url)
        if current.job is None:
            raise CommitRefused(f"{url}/_SUCCESS was not written by jobrunner", url=self._paths.url)
        refuse_same_key(self._record, current.manifest)
        if self._record.mode == "error":
            raise CommitRefused(f"{url} exists (the output of {current.job})", url=self._paths.url)
        if marker.predecessor not in (None, current.job):
            # That job may have made some of our uploads void. Releasing the others would destroy both outputs.
            message = f"{url} was written by {current.job} while this job ran; run it again to replace that output"
            raise CommitRefused(message, url=self._paths.url)

    def _confirm_published(self) -> bool:
        """Return whether the output belongs to this job, and delete any records written after its cleanup."""
        inspect = partial(inspect_store_output, self._paths, self._store)
        current, _ = concurrently(self._paths.url, inspect, self._delete_late_records)
        return current.job == self._paths.job

    def _refuse_unless_published(self) -> bool:
        """Handle a missing _SUCCESS reservation: return True if another process published, or raise CommitRefused."""
        if self._confirm_published():
            return True
        url = self._paths.url
        reasons = "this job was withdrawn, or replaced since, or the store deletes unfinished uploads"
        raise CommitRefused(f"{shown_url(url)}: the reservation for _SUCCESS is gone: {reasons}", url=url)

    def _stage_success(self, reservation: str) -> StagedObject | None:
        """Write the manifest to the reserved upload or object. Return None if there is no reservation."""
        try:
            if not reservation:
                return None
            return self._store.fill(self._paths.success, reservation, self._manifest)
        except FileNotFoundError:
            return None

    def _write_success(self, staged: StagedObject | None, current: StoreOutputState) -> bool:
        """Write _SUCCESS. Return False if another process interfered."""
        failpoint("commit.publish.before")
        if self._is_manifest and current.job is not None:
            is_written = self._store.replace(self._paths.success, self._manifest, current.version)
        elif staged is None:
            is_written = self._store.create(self._paths.success, self._manifest)
        elif self._record.mode != "error" and is_upload(self._paths, staged.source):
            is_written = self._release_new_upload(staged.source)
        else:
            is_written = self._release_success(staged)
        failpoint("commit.publish.after")
        return is_written and self._confirm_published()

    def _release_new_upload(self, reservation: str) -> bool:
        """Write _SUCCESS through an upload that begins now, unless the reservation has been withdrawn."""
        paths = self._paths
        store = self._store
        upload = StagedObject(paths.success, store.reserve(paths.success, paths.staged_success, {JOB: paths.job}))
        begun_file = f"{paths.success_uploads}/{uuid.uuid4().hex}.begun"
        try:
            record_uploads(store, begun_file, [upload])
        except OSError:
            # Cleanup would not find it.
            store.withdraw(upload)
            raise

        # Check the reservation only now. An earlier check could miss a withdrawal that in turn misses this upload.
        reserved, staged = concurrently(
            paths.url, lambda: self._stage_success(reservation), lambda: self._stage_success(upload.source)
        )
        if reserved is not None and staged is not None and self._release_success(staged):
            return True
        # The job's cleanup may be over.
        store.withdraw(upload)
        store.delete(begun_file)
        return False

    def _release_success(self, staged: StagedObject) -> bool:
        try:
            return self._store.release(staged, if_absent=True)
        except FileNotFoundError:
            return False

    def _winners_files(self) -> dict[str, _WinnerFile]:
        """Return the files to publish, by their final paths."""
        paths = self._paths

        def read(winner: Winner) -> dict[str, StagedObject]:
            try:
                return read_sealed(
                    paths, self._store, partition=winner.partition, attempt=winner.attempt, token=winner.token
                )
            except FileNotFoundError:
                return {}

        files = {}
        winners = self._record.winners
        for winner, sealed in zip(winners, map_urls(read, winners, urls=[paths.url]), strict=True):
            for file in winner.files:
                name = in_place_path(paths.job, winner, file.file) if self._is_manifest else file.file
                files[paths.part(name)] = _WinnerFile(winner, file, sealed.get(file.file))
        return files

    def _release_winners(self, files: dict[str, _WinnerFile], existing_sizes: dict[str, int]) -> None:
        """Release the files and check their sizes. `existing_sizes` is a listing of the output, made under the lock.

        Files whose final path is free take one request each, and a second listing confirms them together. The others
        are checked one by one.
        """
        url = self._paths.url
        if self._is_manifest:
            confirmed_sizes = existing_sizes
            failpoint("commit.move.one")
        else:
            free_targets = [target for target in files if target not in existing_sizes]
            results = concurrently(url, *(partial(self._release, files[target].staged) for target in free_targets))
            released = set(compress(free_targets, results))
            sizes = self._store.list_sizes(self._paths.output)
            confirmed_sizes = {target: size for target, size in sizes.items() if target in released}
        unconfirmed = [target for target, entry in files.items() if confirmed_sizes.get(target) != entry.file.bytes]
        missing = [target for target in unconfirmed if target not in existing_sizes]
        occupied = [target for target in unconfirmed if target in existing_sizes]
        # Overwrite last, so that the old output is still whole if a missing file turns out to be lost.
        for targets in (missing, occupied):
            concurrently(url, *(partial(self._release_file, target, *files[target]) for target in targets))

    def _release(self, staged: StagedObject | None) -> bool:
        """Release a file. Return False if its source is gone."""
        try:
            is_released = staged is not None and self._store.release(staged)
        except FileNotFoundError:
            return False
        failpoint("commit.move.one")
        return is_released

    def _release_file(self, target: str, winner: Winner, file: OutputFile, staged: StagedObject | None) -> None:
        head = self._store.head(target)
        if not self._is_manifest and not self._is_written_by(head, winner):
            self._refuse_foreign(head, target)
            self._release(staged)
            # A missing source may mean that another publisher has released the file, or that it was withdrawn. Only the
            # metadata of the target distinguishes the two cases, since a part of the old output may have the same name
            # and size.
            head = self._store.head(target)
            if not self._is_written_by(head, winner):
                head = None
        if head is None:
            if read_reservation(self._paths, self._store) is None:
                # The job was cleaned up, so this is not data loss.
                raise CommitRefused(f"{shown_url(self._paths.url)}: the job is over", url=self._paths.url)
            message = f"{file.file}, written by attempt {winner.attempt} of partition {winner.partition}, is lost"
            raise CorruptData(message, url=target)
        if head.bytes != file.bytes:
            message = f"{target} of attempt {winner.attempt} of partition {winner.partition}"
            raise CorruptData(f"{message} has {head.bytes} bytes, not {file.bytes}", url=target)

    def _is_written_by(self, head: ObjectStatus | None, winner: Winner) -> bool:
        if head is None:
            return False
        return (head.metadata.get(JOB), head.metadata.get(TOKEN)) == (self._paths.job, str(winner.token))

    def _refuse_foreign(self, head: ObjectStatus | None, target: str) -> None:
        """Refuse to overwrite an existing file, unless it belongs to a job output that may be replaced."""
        if head is None or (head.metadata.get(JOB) and self._record.mode != "error"):
            return
        raise CommitRefused(f"{shown_url(target)} exists and does not belong to this job", url=self._paths.url)

    def _delete_replaced(self) -> None:
        """Delete the old output's files that were not overwritten."""
        paths = self._paths
        store = self._store
        try:
            old = decode_manifest(store.read(paths.replaced)[0], where=paths.replaced)
        except FileNotFoundError:
            return
        new_names = {file.file for winner in self._record.winners for file in winner.files}
        obsolete = [paths.part(part.name) for part in old.files if part.name not in new_names and not part.path]
        _delete_files_of(old.job, obsolete, store)


def _delete_files_of(job: JobId, files: list[str], store: ObjectStore) -> None:
    """Delete the listed files that `job` wrote. Each delete is conditional on the file's version."""

    def delete(path: str) -> None:
        head = store.head(path)
        if head is not None and head.metadata.get(JOB) == job:
            # While this process is paused, a later job may write a part with the same name, which must survive.
            store.delete_version(path, head.version)

    map_concurrently(delete, files, serial_max=1)


def retract_store(paths: StorePaths, store: ObjectStore, *, can_swap: bool) -> bool:
    """Fence off publication after a refusal. Return True if the output was already published.

    False means that released files have been deleted, and that the replaced output has been restored unless one of its
    files is lost. Its _SUCCESS gets a new version, so a stale publisher's conditional delete has no effect. Without
    `can_swap` the store cannot delete by version, so released files remain.

    If the store cannot withdraw a reservation, a publisher paused before its last request can still create _SUCCESS.
    That manifest lists nonexistent files, and open_output and verify_output reject it.
    """
    if _is_half_replaced(paths, store):
        # The first overwritten part was the point of no return. The old output cannot be restored any more, so
        # withdrawing the new one would leave the user with neither.
        record = decode_record(store.read(paths.record)[0], where=paths.record)
        # After these errors, neither output can be completed.
        with contextlib.suppress(CommitRefused, CorruptData):
            StorePublisher(paths, record, store).publish()
    # Fence first, and check afterwards. Otherwise a paused publisher could release _SUCCESS just after we found it
    # missing, and we would go on to delete the parts of a committed output.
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
    """Delete all of the job's files except its output, and release its lock. Return True if the sentinel was found.

    Raises OSError on failure, or if the staged files are needed to finish a replacement.
    """
    current, reservation, sentinel = concurrently(
        paths.url,
        lambda: inspect_store_output(paths, store),
        lambda: read_reservation(paths, store),
        lambda: store.head(paths.sentinel),
    )

    if current.job != paths.job:
        if _is_half_replaced(paths, store):
            advice = f"`jobrunner recover {shown_url(paths.url)}` finishes it"
            raise OSError(errno.EPERM, f"the job has partially replaced the old output; {advice}", paths.output)
        withdraw_all(paths, store)
        # Only now is the outcome final.
        current = inspect_store_output(paths, store)
    failpoint("commit.cleanup.trash")

    paths_to_keep = {paths.sentinel}
    withdrawals = []
    if current.job == paths.job:
        paths_to_keep |= {paths.part(part.path) for part in current.parts if part.path}
        # Unpublished and replaced files can be found only through the staging files. Delete them first, or a crash
        # would orphan them.
        withdrawals = [partial(withdraw_unpublished, paths, store), partial(delete_replaced, paths, store)]

        # Replacing _SUCCESS can leave the reservation unused. Withdraw it while STAGE.json still records it.
        withdraw_success(paths, store, reservation)

    def sweep(*steps: Callable[[], None]) -> bool:
        """Return whether there were staging files to delete."""
        files, lock, *_ = concurrently(
            paths.url,
            lambda: store.list_files(paths.staging),
            lambda: _read_lock(paths, store),
            # Before the other files, so that no attempt or publisher can start.
            lambda: store.delete(paths.marker),
            *steps,
        )
        unneeded = [path for path in files if path not in paths_to_keep]
        # Unlock only after the staged files are withdrawn, or a delayed release could overwrite a part of the next job.
        concurrently(paths.url, lambda: store.delete_many(unneeded), lambda: _unlock_output(paths, store, lock))
        return bool(unneeded)

    sweep(*withdrawals)
    failpoint("commit.cleanup.after")

    def delete_late_files() -> None:
        # Other processes may still be writing.
        for _ in range(_ROUNDS_MAX):
            if not sweep():
                break

    # Without an output, a retry of this step needs the sentinel as proof of access.
    if current.job != paths.job:
        delete_late_files()
        store.delete(paths.sentinel)
    else:
        concurrently(paths.url, delete_late_files, lambda: store.delete(paths.sentinel))
    return sentinel is not None


def _is_half_replaced(paths: StorePaths, store: ObjectStore) -> bool:
    """Return True if the job has overwritten files of the old output, and can still publish its own."""
    return (
        store.head(paths.success) is None
        and store.head(paths.replaced) is not None
        and read_reservation(paths, store) is not None
        and _read_replaced_manifest(paths, store) is None
    )


def _restore_old_success(paths: StorePaths, store: ObjectStore) -> bool:
    """Restore the replaced output's _SUCCESS under a new version. Return False if the job was published instead."""
    written: bytes | None = None
    for _ in range(_ROUNDS_MAX):
        current = inspect_store_output(paths, store)
        if current.job == paths.job:
            return False
        if current.data == written:
            # Our request succeeded, and only its retry failed the condition.
            return True

        if current.job is not None:
            # A paused publisher may be about to delete or replace this version. On S3 the version is a hash of the
            # content, so only different bytes make that request fail.
            written = current.data + b"\n"
            done = store.replace(paths.success, written, current.version)
        elif current.is_free and (old_data := _read_replaced_manifest(paths, store)) is not None:
            written = old_data + b"\n"
            done = store.create(paths.success, written)
        else:
            done = True
        if done:
            return True
    raise OSError(errno.EAGAIN, "the output keeps changing", paths.output)


def _delete_released(paths: StorePaths, store: ObjectStore) -> None:
    files = [path for path in store.list_files(paths.output) if not path.startswith(f"{paths.root}/")]
    _delete_files_of(paths.job, files, store)


def _read_replaced_manifest(paths: StorePaths, store: ObjectStore) -> bytes | None:
    """Return the manifest of the replaced output, or None if there is none or one of its files is lost."""
    try:
        data, _ = store.read(paths.replaced)
    except FileNotFoundError:
        return None
    old = decode_manifest(data, where=paths.replaced)
    heads = list(map_urls(store.head, [paths.part(part.path or part.name) for part in old.files], urls=[paths.url]))
    if not all(_is_intact(head, part, old.job) for head, part in zip(heads, old.files, strict=True)):
        return None
    return data


def _is_intact(head: ObjectStatus | None, part: Part, job: JobId) -> bool:
    return head is not None and head.bytes == part.bytes and head.metadata.get(JOB, job) == job
