"""Staging files of a job on an object store: made by set-up, deleted by clean-up. Runs in worker processes.

Each function may run twice, at once with itself, or long after the job has ended. The paths belong to the job alone,
and clean-up withdraws the staged files, so that a late step has nothing to release.
"""

import contextlib
import uuid
from collections.abc import Sequence

import msgspec

from jobrunner.commit.directory.publish import OutputState
from jobrunner.commit.manifest import Part, decode_manifest
from jobrunner.commit.object_store.attempt import JOB, withdraw_begun
from jobrunner.commit.object_store.paths import StorePaths
from jobrunner.errors import CommitRefused, CorruptData
from jobrunner.failpoints import failpoint
from jobrunner.storage.object_store import ObjectStore, Staged
from jobrunner.storage.urls import shown_url

_ROUNDS_MAX = 20  # Tries to delete files while others still write.


class Marker(msgspec.Struct, frozen=True):
    """STAGE.json. `reserved` is the upload or object from which this job's _SUCCESS is released.

    It is "" if the store cannot withdraw such a reservation: then nothing is reserved.
    """

    job: str
    output: str
    reserved: str


_decoder = msgspec.json.Decoder(Marker)


def set_up_store(paths: StorePaths, store: ObjectStore, *, needs_create: bool, can_withdraw: bool) -> None:
    """Write STAGE.json, and test that this worker reaches the store that the client has probed.

    `can_withdraw`: reserve _SUCCESS. `needs_create`: raise CommitRefused if conditional requests, which the plan relies
    on, are not honoured from here.
    """
    failpoint("commit.setup.before")
    if store.head(paths.marker) is None:
        metadata: dict[str, str] = {JOB: paths.job}
        reserved = store.reserve(paths.success, paths.staged_success, metadata) if can_withdraw else ""
        data = msgspec.json.encode(Marker(paths.job, paths.url, reserved))
        if not store.create(paths.marker, data) and read_reservation(paths, store) != reserved and reserved:
            store.withdraw(Staged(paths.success, reserved))  # Another set-up was first, and its reservation counts.
    if needs_create:
        probe = f"{paths.staging}/probe-{uuid.uuid4().hex}"
        store.create(probe, b"first")
        is_honoured = not store.create(probe, b"second") and store.read(probe)[0] == b"first"
        store.delete(probe)
        if not is_honoured:
            raise CommitRefused(f"{shown_url(paths.url)}: conditional requests are not honoured here", url=paths.url)
    failpoint("commit.setup.after")


def read_reservation(paths: StorePaths, store: ObjectStore) -> str | None:
    """Return what set-up reserved for _SUCCESS ("": nothing), or None if the job was cleaned up or retracted."""
    try:
        return _decoder.decode(store.read(paths.marker)[0]).reserved
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise CorruptData(f"{paths.marker} is damaged: {error}", url=paths.marker) from error


class StoreOutputState(OutputState, frozen=True):
    """The state of an output, with the content and version of its `_SUCCESS`, and the files that it lists."""

    data: bytes = b""
    version: str = ""
    parts: Sequence[Part] = ()


def inspect_store_output(paths: StorePaths, store: ObjectStore) -> StoreOutputState:
    try:
        data, version = store.read(paths.success)
    except FileNotFoundError:
        return StoreOutputState(is_free=True)
    try:
        manifest = decode_manifest(data, where=paths.success)
    except CorruptData:
        return StoreOutputState(data=data, version=version)
    return StoreOutputState(job=manifest.job, data=data, version=version, parts=manifest.files)


def withdraw_all(paths: StorePaths, store: ObjectStore) -> None:
    """Withdraw everything that this job has staged: first _SUCCESS, which would make all other files count.

    Files of a `manifest` output already have their final paths, so they stay. Clean-up decides which of them count.
    """
    reserved = read_reservation(paths, store)
    if reserved:
        store.withdraw(Staged(paths.success, reserved))
    if store.kind != "manifest":
        withdraw_begun(store, store.list_files(paths.attempts))


def delete_staging_files(paths: StorePaths, store: ObjectStore) -> None:
    """Delete the job's files but for its sentinel and output, and what is left of an output that it replaced."""
    withdraw_all(paths, store)
    failpoint("commit.cleanup.trash")
    current = inspect_store_output(paths, store)
    is_committed = current.job == paths.job
    kept = {paths.part(part.path) for part in current.parts if part.path} if is_committed else set()
    if is_committed:
        _delete_replaced(paths, store)
    for _ in range(_ROUNDS_MAX):
        # Delete the marker first: without it no attempt and no publisher begins.
        left = [path for path in store.list_files(paths.staging) if path not in kept and path != paths.sentinel]
        for path in sorted(left, key=lambda path: path != paths.marker):
            store.delete(path)
        if not left:
            break
    failpoint("commit.cleanup.after")


def _delete_replaced(paths: StorePaths, store: ObjectStore) -> None:
    """Delete the files of a replaced `manifest` output. Their paths contain its job, so nobody else writes there."""
    with contextlib.suppress(FileNotFoundError):
        replaced = decode_manifest(store.read(paths.replaced)[0], where=paths.replaced)
        for part in replaced.files:
            if part.path:
                store.delete(paths.part(part.path))
