"""Opening an object store and probing its capabilities.

That a library sends a precondition proves nothing, because servers ignore unknown headers. `probe` therefore tests each
capability on a uniquely named file, and cleans up afterward.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import msgspec

from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.object_store import (
    UNKNOWN_REQUEST,
    GenericStore,
    Kind,
    ObjectStore,
    StagedObject,
    create_or_read,
)
from jobrunner.data.storage.urls import scheme_of
from jobrunner.support.errors import CommitRefused

_REFUSALS = 2  # Servers refuse a second release with all kinds of errors, but a single one may be an accident.
_OTHER_VERSION = {"multipart": '"0123456789abcdef0123456789abcdef"', "move": "1", "manifest": ""}


class StoreCapabilities(msgspec.Struct, frozen=True):
    """The capabilities of a store.

    `kind`: how the store releases staged files, or "manifest" if it cannot do so safely.
    `create`: of several concurrent creates of one file, exactly one succeeds.
    `swap`: a file can be replaced or deleted conditionally on its version.
    `withdraw`: a staged file is released at most once, and never after it was withdrawn.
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


def probe(store: ObjectStore, path: str) -> StoreCapabilities:
    """Probe a store using `path` and its siblings, which must be unused. Raises OSError if it is not writable."""
    create = _test_create(store, path)
    swap = create and _test_swap(store, path)
    store.delete(path)
    withdraw = store.can_withdraw and _test_release(store, path)
    create = create and _race_publishers(store, path, can_withdraw=withdraw)
    kind: Kind = "manifest"
    if withdraw:
        kind = store.kind
    return StoreCapabilities(kind, create=create, swap=create and swap, withdraw=withdraw)


def _test_create(store: ObjectStore, path: str) -> bool:
    """Test create-if-absent. Always leaves a file at `path`, which proves that the store is writable."""
    try:
        store.create(path, b"first")  # May return False if the library retried the request.
        if not store.create(path, b"second") and store.read(path)[0] == b"first" and store.honours_create:
            return True
    except OSError as error:
        if error.errno not in UNKNOWN_REQUEST:
            raise
    store.put(path, b"first")
    return False


def _test_swap(store: ObjectStore, path: str) -> bool:
    other = _OTHER_VERSION[store.kind]
    try:
        if store.replace(path, b"second", other) or store.delete_version(path, other):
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
    except (CommitRefused, FileNotFoundError):
        return False
    except OSError as error:
        if error.errno not in UNKNOWN_REQUEST:
            raise
        return False


def _test_release(store: ObjectStore, path: str) -> bool:
    """Test that a staged file is invisible, keeps its metadata, and is not recreated by a second release."""
    source = f"{path}.staged"
    sink = store.stage(path, source, {"jr-job": "probe"})
    try:
        sink.write(memoryview(b"probe"))
        sink.sync()
        if store.head(path) is not None:
            return False
        with contextlib.suppress(FileNotFoundError):  # The request was repeated, or the server does not know it.
            store.release(sink.staged)
        released = store.head(path)
        store.delete(path)
        for _ in range(_REFUSALS):
            with contextlib.suppress(OSError):
                with contextlib.suppress(FileNotFoundError):
                    store.release(sink.staged)
                break
        if released is None or released.metadata.get("jr-job") != "probe":
            return False
        return store.head(path) is None
    except FileNotFoundError:  # Some servers respond this way to unsupported requests.
        return False
    except OSError as error:
        if error.errno not in UNKNOWN_REQUEST:
            raise
        return False
    finally:
        store.withdraw(sink.staged)
        store.delete(path)


def _race_publishers(store: ObjectStore, path: str, *, can_withdraw: bool) -> bool:
    """Publish a file from two threads at once. Return True if exactly one wins and its content is published.

    Some stores check a condition and write non-atomically, which no sequential test can detect. The requests mirror two
    clusters publishing the same _SUCCESS (`commit/object_store/publish.py`). If the store supports withdrawal, creating
    the lock picks the winner, which alone releases the file. Otherwise, creating the file itself does. Racing two
    releases would prove nothing: some stores accept both, and publishers never do that.
    """
    lock = f"{path}.lock" if can_withdraw else path
    contents = (b"first", b"second")

    def stage(content: bytes) -> StagedObject:
        reserved = store.reserve(path, f"{path}.{content.decode()}", {})
        return store.fill(path, reserved, content)

    def publish(content: bytes) -> bool:
        winner, _ = create_or_read(store, lock, content)
        if winner != content:
            return False
        if can_withdraw:
            with contextlib.suppress(FileNotFoundError):  # The library retried the release.
                store.release(staged[content], if_absent=True)
        return True

    staged: dict[bytes, StagedObject] = {}
    with ThreadPoolExecutor(len(contents)) as pool:
        try:
            if can_withdraw:
                staged.update(zip(contents, pool.map(stage, contents), strict=True))
            winners = [content for content, won in zip(contents, pool.map(publish, contents), strict=True) if won]
            return len(winners) == 1 and store.read(path)[0] == winners[0]
        except FileNotFoundError:
            return False
        finally:
            list(pool.map(store.withdraw, staged.values()))
            list(pool.map(store.delete, {path, lock}))
