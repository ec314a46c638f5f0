"""Opening an object store and probing its capabilities.

Sending a precondition does not prove that it is enforced, because servers ignore unknown headers. `probe` therefore
tests each capability on a uniquely named file, and cleans up afterward.
"""

import contextlib
import errno
import hashlib
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from jobrunner.data.storage.concurrency import concurrently, map_concurrently
from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.object_store import (
    NOT_SUPPORTED,
    GenericStore,
    Kind,
    ObjectStore,
    StagedObject,
    create_or_read,
)
from jobrunner.data.storage.urls import scheme_of
from jobrunner.support.errors import CommitRefused
from jobrunner.support.system.files import user_cache, write_atomically

_CACHE_TTL_S = 24 * 3600

# `_test_release` takes any error as a refusal, so it retries to rule out a transient one.
_RELEASE_TRIES = 2

_WRONG_VERSION = {"multipart": '"0123456789abcdef0123456789abcdef"', "move": "1", "manifest": ""}


class StoreCapabilities(msgspec.Struct, frozen=True):
    """The capabilities of a store.

    `kind`: how the store releases staged files (makes them visible): by completing a "multipart" upload, or by a
        "move". With "manifest", neither is safe, so files stay where they were written, and the manifest lists them.
    `create`: of several concurrent creates of one file, exactly one succeeds.
    `swap`: a file can be replaced or deleted conditionally on its version.
    `withdraw`: a staged file is released at most once, and never after it was withdrawn (cancelled).
    """

    kind: Kind
    create: bool = True
    swap: bool = True
    withdraw: bool = True


def open_store(url: str) -> tuple[ObjectStore, str]:
    """Return the store for a URL and the path in it. Raises SpecError if no library supports the URL."""
    filesystem, path = open_filesystem(url)
    path = path.rstrip("/")
    scheme = scheme_of(url)
    if scheme == "s3":
        from jobrunner.data.storage.s3 import S3Store

        return S3Store(filesystem), path
    if scheme == "gs":
        from jobrunner.data.storage.gcs import GcsStore

        return GcsStore(filesystem), path
    return GenericStore(filesystem, scheme), path


def capabilities_of(store: ObjectStore, path: str) -> StoreCapabilities:
    """Like `probe`, but reuse a recent result for the same bucket if `_quick_probe` agrees with it."""
    return _cached_probe(probe, store, path)


def _cached_probe(
    full_probe: Callable[[ObjectStore, str], StoreCapabilities], store: ObjectStore, path: str
) -> StoreCapabilities:
    if not store.endpoint:
        return full_probe(store, path)
    bucket, _, _ = path.partition("/")
    name = hashlib.sha256(f"{store.endpoint}/{bucket}/{full_probe.__name__}".encode()).hexdigest()
    file = Path(user_cache(), "jobrunner", "stores", name)
    cached = None
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        if 0 <= time.time() - file.stat().st_mtime < _CACHE_TTL_S:
            cached = msgspec.json.decode(file.read_bytes(), type=StoreCapabilities)
    # Permissions depend on the user and the path, so they are never cached.
    if cached is not None and _quick_probe(store, path, reserves=cached.withdraw) == cached.create:
        return cached
    probed = full_probe(store, path)
    with contextlib.suppress(OSError):
        file.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(str(file), msgspec.json.encode(probed), sync_file=False, sync_name=False)
    return probed


def probe(store: ObjectStore, path: str) -> StoreCapabilities:
    """Probe a store using unused names that start with `path`. Raises OSError if it is not writable."""
    results = _run_tests(store, path, create=_test_create, lock=_test_race, swap=_test_swap, release=_test_release)
    is_conditional, is_atomic, swap, withdraw = results
    create = is_conditional and is_atomic
    kind: Kind = "manifest"
    if withdraw:
        kind = store.kind
    return StoreCapabilities(kind, create=create, swap=create and swap, withdraw=withdraw)


def probe_create(store: ObjectStore, path: str) -> bool:
    """Like `capabilities_of`, for the capability `create` alone."""
    return _cached_probe(_probe_only_create, store, path).create


def _probe_only_create(store: ObjectStore, path: str) -> StoreCapabilities:
    create = all(_run_tests(store, path, create=_test_create, lock=_test_race))
    return StoreCapabilities("manifest", create=create, swap=False, withdraw=False)


def _run_tests(store: ObjectStore, path: str, **tests: Callable[[ObjectStore, str], bool]) -> list[bool]:
    """Run tests concurrently, each on a file with its own suffix. A test fails if the server lacks an operation."""

    def run(suffix: str) -> bool:
        try:
            return tests[suffix](store, f"{path}.{suffix}")
        except OSError as error:
            # This test also checks that the store is writable.
            if tests[suffix] is _test_create:
                raise

            # Some servers answer unknown requests with 404.
            if error.errno not in (*NOT_SUPPORTED, errno.ENOENT):
                raise
            return False
        except CommitRefused:
            return False

    files = [f"{path}.{suffix}" for suffix in tests]
    try:
        results = map_concurrently(run, list(tests), serial_max=0)
    except OSError:
        with contextlib.suppress(OSError):
            store.delete_many(files)
        raise
    store.delete_many(files)
    return results


def _test_create(store: ObjectStore, path: str) -> bool:
    """Test create-if-absent. Always leaves a file at `path`."""
    try:
        # May return False if the library retried the request.
        store.create(path, b"first")
        if not store.create(path, b"second") and store.read(path)[0] == b"first" and store.sends_conditional_create:
            return True
    except OSError as error:
        if error.errno not in NOT_SUPPORTED:
            raise
    store.put(path, b"first")
    return False


def _quick_probe(store: ObjectStore, path: str, *, reserves: bool) -> bool:
    """Check the permissions that a job needs, in two round trips. Return True if only one of two creates succeeds."""

    def create_twice() -> bool:
        try:
            created = map_concurrently(lambda data: store.create(path, data), (b"first", b"second"), serial_max=0)
        except OSError:
            with contextlib.suppress(OSError):
                store.delete(path)
            raise
        store.delete(path)
        # The library must send a conditional request.
        return not all(created) and store.sends_conditional_create

    def reserve() -> None:
        # Check the permission to start and to cancel a staged file.
        if reserves:
            target = f"{path}.reserve"
            store.withdraw(StagedObject(target, store.reserve(target, target, {})))

    is_conditional, _ = concurrently(store.endpoint, create_twice, reserve)
    return is_conditional


def _test_swap(store: ObjectStore, path: str) -> bool:
    wrong_version = _WRONG_VERSION[store.kind]
    store.put(path, b"first")
    if store.replace(path, b"second", wrong_version) or store.delete_version(path, wrong_version):
        return False
    data, version = store.read(path)
    if data != b"first":
        return False
    store.replace(path, b"third", version)
    data, version = store.read(path)
    if data != b"third":
        return False
    store.delete_version(path, version)
    return store.head(path) is None


def _test_release(store: ObjectStore, path: str) -> bool:
    """Test that a staged file is invisible, keeps its metadata, and is not recreated by a second release."""
    if not store.can_withdraw:
        return False

    source = f"{path}.staged"
    sink = store.stage(path, source, {"jr-job": "probe"})
    try:
        sink.write(memoryview(b"probe"))
        sink.sync()
        if store.head(path) is not None:
            return False

        # The request was retried, or the server does not support it.
        with contextlib.suppress(FileNotFoundError):
            store.release(sink.staged, if_absent=True)
        released = store.head(path)
        store.delete(path)

        for _ in range(_RELEASE_TRIES):
            with contextlib.suppress(OSError):
                with contextlib.suppress(FileNotFoundError):
                    store.release(sink.staged)
                break

        if released is None or released.metadata.get("jr-job") != "probe":
            return False
        return store.head(path) is None
    finally:
        store.withdraw(sink.staged)


def _test_race(store: ObjectStore, path: str) -> bool:
    """Create a file from two threads at once. Return True if exactly one wins and its content is stored.

    Some stores check a condition and write non-atomically, which no sequential test can detect. The requests mirror two
    clusters that lock the same output (`commit/object_store/publish.py`). Racing two releases would prove nothing: some
    stores accept both, and publishers never race their releases.
    """
    contents = map_concurrently(lambda data: create_or_read(store, path, data)[0], (b"first", b"second"), serial_max=0)
    stored, _ = store.read(path)
    return contents == [stored, stored]
