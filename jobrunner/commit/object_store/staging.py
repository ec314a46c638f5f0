"""Setup and cleanup of a job's staging files on an object store. Runs in worker processes.

Each function may run repeatedly, concurrently with itself, or long after the job has finished. The paths are private to
the job, and cleanup withdraws (cancels) the staged files, so a stale step cannot release them to their final paths.
"""

import contextlib
import posixpath
from collections.abc import Callable, Sequence

import msgspec

from jobrunner.commit.directory.publish import OutputState
from jobrunner.commit.manifest import Part, decode_manifest, decode_record
from jobrunner.commit.object_store.attempt import JOB, is_inside_output, withdraw_uploads
from jobrunner.commit.object_store.paths import StorePaths
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.object_store import ObjectStore, StagedObject
from jobrunner.data.storage.urls import shown_url
from jobrunner.protocol.worker import Winner
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.failpoints import failpoint
from jobrunner.support.format_versions import refuse_newer_format
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.spec.plan_values import OutputPlan


class Marker(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """STAGE.json. `reserved`, the reservation, is the staged upload or object that will become this job's _SUCCESS.

    It is empty if the store cannot withdraw reservations, in which case nothing is reserved.
    """

    job: str
    output: str
    reserved: str
    key: str | None = None  # The job's `job_id`.
    # The job whose output was there before this job began any upload, or "" if there was none. None if not recorded.
    predecessor: str | None = None


_decoder = msgspec.json.Decoder(Marker)


def set_up_store(paths: StorePaths, store: ObjectStore, output: OutputPlan, prove_access: Callable[[], None]) -> None:
    """Reserve _SUCCESS if the store can withdraw reservations, and write STAGE.json.

    `prove_access` raises unless this worker sees the same store as the submitter.
    Raises CommitRefused if the plan relies on conditional requests, and the store ignores this worker's conditions.
    """
    reserved = ""

    def reserve() -> None:
        nonlocal reserved
        if store.can_withdraw and output.can_withdraw and not reserved:
            reserved = store.reserve(paths.success, paths.staged_success, {JOB: paths.job})

    def find_predecessor() -> str | None:
        if store.kind != "multipart" or output.mode == "error":
            return None
        return inspect_store_output(paths, store).job or ""

    def write_marker() -> None:
        if marker is not None:
            _withdraw_reservation(paths, store, reserved)
            return
        reserve()
        data = msgspec.json.encode(Marker(paths.job, paths.url, reserved, text_of(output.key), predecessor))
        # A retried create also fails if its first try succeeded, so read the file to see whether another setup won.
        lost_race = not store.create(paths.marker, data) and read_reservation(paths, store) != reserved
        if lost_race:
            _withdraw_reservation(paths, store, reserved)

    def check_conditions() -> None:
        if not output.can_create:
            return
        # The sentinel normally exists, so a conditional create must fail. If it succeeds, a second one must fail.
        was_created = store.create(paths.sentinel, paths.job.encode())
        if not store.sends_conditional_create or (was_created and store.create(paths.sentinel, paths.job.encode())):
            raise CommitRefused(f"{shown_url(paths.url)}: conditional requests are not honoured here", url=paths.url)

        if was_created:
            # The job is over, and its cleanup had deleted the sentinel.
            store.delete(paths.sentinel)

    failpoint("commit.setup.before")
    # A redundant multipart upload is harmless, so it can start before the checks. Other stores must wait, because all
    # setups reserve the same path.
    early_steps = [reserve] if store.kind == "multipart" else []
    try:
        _, marker, predecessor, *_ = concurrently(
            paths.url, prove_access, lambda: store.head(paths.marker), find_predecessor, *early_steps
        )
    except Exception:
        _withdraw_reservation(paths, store, reserved)
        raise
    concurrently(paths.url, write_marker, check_conditions)
    failpoint("commit.setup.after")


def read_marker(paths: StorePaths, store: ObjectStore) -> Marker | None:
    """Return STAGE.json, or None unless the job is set up and neither cleaned up nor retracted."""
    try:
        marker = _decoder.decode(store.read(paths.marker)[0])
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        refuse_newer_format(error, paths.marker)
        raise CorruptData(f"{paths.marker} is damaged: {error}", url=paths.marker) from error
    if marker.reserved and not is_inside_output(paths, store, StagedObject(paths.success, marker.reserved)):
        raise CorruptData(f"{paths.marker} names a file outside the output", url=paths.marker)
    return marker


def read_reservation(paths: StorePaths, store: ObjectStore) -> str | None:
    """Return the reservation for _SUCCESS ("" if there is none), or None if the job was cleaned up or retracted."""
    marker = read_marker(paths, store)
    if marker is None:
        return None
    return marker.reserved


def is_upload(paths: StorePaths, reserved: str | None) -> bool:
    """Return True if a reservation is a multipart upload, and False if it is a staged object or there is none."""
    return bool(reserved) and reserved != paths.staged_success


class StoreOutputState(OutputState, frozen=True):
    """The state of an output, with the content and version of its `_SUCCESS`, and the files that it lists."""

    data: bytes = b""
    version: str = ""

    @property
    def parts(self) -> Sequence[Part]:
        if self.manifest is None:
            return ()
        return self.manifest.files


def inspect_store_output(paths: StorePaths, store: ObjectStore) -> StoreOutputState:
    try:
        data, version = store.read(paths.success)
    except FileNotFoundError:
        # No output is published here.
        return StoreOutputState(is_free=True)
    try:
        manifest = decode_manifest(data, where=paths.success)
    except CorruptData:
        return StoreOutputState(data=data, version=version)
    return StoreOutputState(manifest=manifest, data=data, version=version)


def withdraw_all(paths: StorePaths, store: ObjectStore) -> None:
    """Withdraw everything that this job has staged, starting with _SUCCESS, which would commit the other files.

    In an output of kind `manifest`, files stay where the attempts wrote them, so cleanup keeps or deletes them.
    """
    withdraw_success(paths, store, read_reservation(paths, store))
    if store.kind != "manifest":
        withdraw_uploads(paths, store, store.list_files(paths.attempts))


def withdraw_success(paths: StorePaths, store: ObjectStore, reserved: str | None) -> None:
    """Stop every publisher of this job from writing _SUCCESS. STAGE.json must outlast this step."""
    _withdraw_reservation(paths, store, reserved)
    # List them second. A publisher whose upload this listing misses then finds that the reservation is gone.
    if is_upload(paths, reserved):
        withdraw_uploads(paths, store, store.list_files(paths.success_uploads))


def _withdraw_reservation(paths: StorePaths, store: ObjectStore, reserved: str | None) -> None:
    if reserved:
        store.withdraw(StagedObject(paths.success, reserved))


def withdraw_unpublished(paths: StorePaths, store: ObjectStore) -> None:
    """Withdraw a published job's files that are not among the winners' files, which COMMIT.json lists."""

    def read_winners() -> Sequence[Winner]:
        try:
            return decode_record(store.read(paths.record)[0], where=paths.record).winners
        except FileNotFoundError, CorruptData:
            return ()

    winners, files = concurrently(paths.url, read_winners, lambda: store.list_files(paths.attempts))
    begun_files = [path for path in files if path.endswith(".begun")]
    # An attempt lists its uploads in files `N.begun`, where N counts them so far. An unexpected N means extra files.
    expected = set[str]()
    for winner in winners:
        directory = paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
        expected.update(f"{directory}/{count}.begun" for count in range(1, len(winner.files) + 1))
    attempts_with_extra_files = {posixpath.dirname(path) for path in begun_files if path not in expected}
    withdraw_uploads(
        paths, store, [path for path in begun_files if posixpath.dirname(path) in attempts_with_extra_files]
    )


def delete_replaced(paths: StorePaths, store: ObjectStore) -> None:
    """Delete the files of a replaced `manifest` output. Their paths contain its job id, so no other job uses them."""
    with contextlib.suppress(FileNotFoundError):
        replaced = decode_manifest(store.read(paths.replaced)[0], where=paths.replaced)
        store.delete_many([paths.part(part.path) for part in replaced.files if part.path])
