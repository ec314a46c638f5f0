"""The output files of one attempt on an object store: durable, but not yet visible. Runs in the task's process.

    open_store_attempt ──► create(file) ──► write ... ──► seal() ──► [OutputFile]   durable; a publisher releases them
                                             <n>.begun    sealed.json

To release a file is to move it to its final path. Only publishers do that, so a losing attempt's files never become
visible. To withdraw a file is to abort its upload or delete its staged object, so that it can never be released.
"""

import threading
import uuid
from functools import partial

import msgspec

from jobrunner.commit.directory.attempt import AttemptFiles, OutputWriter
from jobrunner.commit.directory.paths import hidden_name, is_inside, is_part_name
from jobrunner.commit.listing import LISTING, summarize
from jobrunner.commit.object_store.paths import StorePaths
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.data.storage.object_store import DeferredSink, ObjectSink, ObjectStore, StagedObject
from jobrunner.data.storage.urls import scheme_of, shown_url
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner
from jobrunner.support.errors import CorruptData, RequestRefused, StagingGone
from jobrunner.support.failpoints import failpoint

# Object metadata keys for the job and attempt that wrote a file.
JOB = "jr-job"
TOKEN = "jr-token"

_encode = msgspec.json.Encoder(order="deterministic").encode
_begun_decoder = msgspec.json.Decoder(list[StagedObject])
_sealed_decoder = msgspec.json.Decoder(dict[str, StagedObject])


class StoreAttempt(AttemptFiles):
    def __init__(self, paths: StorePaths, store: ObjectStore, *, partition: int, attempt: int, token: int) -> None:
        super().__init__()
        self._paths = paths
        self._store = store
        self._identity = {"partition": partition, "attempt": attempt, "token": token}
        self._sinks: dict[str, ObjectSink] = {}
        self._begun: list[StagedObject] = []  # The uploads that this attempt has started.
        self._recorded_count = 0  # The number of uploads that are listed in `.begun` files.
        self._record_lock = threading.Lock()

    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        assert not self._is_sealed and is_part_name(file_name), file_name
        writer = OutputWriter(DeferredSink(lambda: self._begin(file_name)), file_name)
        self._writers[file_name] = (output, writer)
        failpoint("commit.attempt.mkdir")
        return writer

    def _begin(self, file_name: str) -> ObjectSink:
        source = f"{self._paths.data(**self._identity)}/{hidden_name(file_name)}"
        metadata = {JOB: self._paths.job, TOKEN: str(self._identity["token"])}
        sink = self._store.stage(self._paths.part(file_name), source, metadata)
        self._sinks[file_name] = sink
        # A "manifest" store writes files in place, with nothing to withdraw.
        if self._store.kind != "manifest":
            self._record_upload(sink.staged)
        return sink

    def _record_upload(self, staged: StagedObject) -> None:
        """Record an upload before its first byte, so that cleanup finds it if this process is killed. Thread-safe.

        The uploads that begin while a `.begun` file is being written are recorded together in the next file.
        """
        self._begun.append(staged)
        begun_count = len(self._begun)
        with self._record_lock:
            if self._recorded_count < begun_count:
                batch = self._begun[self._recorded_count :]
                end = self._recorded_count + len(batch)
                record_uploads(self._store, f"{self._paths.attempt(**self._identity)}/{end}.begun", batch)
                self._recorded_count = end

    def seal(self) -> list[OutputFile]:
        """Close all files and make them durable. Any publisher can release them afterwards. Raises OSError."""
        files = self._finish_files(self._paths.url)
        listing_path = f"{self._paths.attempt(**self._identity)}/{LISTING}"
        # Many files become one summary.
        files = summarize(files, lambda data: self._store.put(listing_path, data))
        staged = {name: sink.staged for name, sink in self._sinks.items()}
        self._store.put(self._paths.sealed(**self._identity), _encode(staged))
        self._is_sealed = True
        failpoint("commit.attempt.synced")
        return files

    def _delete_files(self) -> None:
        # Cleanup may have deleted the `.begun` files, through which `discard_attempt` finds the uploads.
        concurrently(self._paths.url, *(partial(self._store.withdraw, staged) for staged in self._begun))
        discard_attempt(self._paths, self._store, **self._identity)


def open_store_attempt(
    paths: StorePaths, store: ObjectStore, *, partition: int, attempt: int, token: int
) -> StoreAttempt:
    """Start an attempt.

    Raises StagingGone if the job has finished, and RequestRefused if this attempt has already run.
    """
    claim = f"{paths.attempt(partition=partition, attempt=attempt, token=token)}/claim"
    # If a response is lost, the client repeats the request, which then finds its own claim file. Random content
    # distinguishes that case from a second run of the attempt, which could overwrite the files of a winner.
    data = uuid.uuid4().hex.encode()
    is_new, marker = concurrently(paths.url, lambda: store.create(claim, data), lambda: store.head(paths.marker))
    # The marker is STAGE.json. Setup writes it, and retraction or cleanup deletes it.
    if marker is None:
        store.delete(claim)
        raise StagingGone(f"{shown_url(paths.url)}: the job is over, its staging files are gone", url=paths.url)
    if not is_new and store.read(claim)[0] != data:
        raise RequestRefused(f"{claim} exists: this attempt has run before")
    return StoreAttempt(paths, store, partition=partition, attempt=attempt, token=token)


def discard_attempt(paths: StorePaths, store: ObjectStore, *, partition: int, attempt: int, token: int) -> None:
    """Delete the files of a losing or crashed attempt. Idempotent. Must not be called for a winner."""
    identity = {"partition": partition, "attempt": attempt, "token": token}
    markers = store.list_files(paths.attempt(**identity))
    # Delete the markers last. Otherwise a crash would leave uploads that no retry of this step could find.
    withdraw_uploads(paths, store, markers)
    store.delete_many(store.list_files(paths.data(**identity)))
    store.delete_many(markers)


def is_inside_output(paths: StorePaths, store: ObjectStore, staged: StagedObject) -> bool:
    """Return whether a staged object's paths are inside the output. They are untrusted, as others may write there."""
    is_upload = staged.source != staged.target and (store.kind == "multipart" or scheme_of(paths.url) == "s3")
    if is_upload:
        named_paths = [staged.target]
    else:
        named_paths = [staged.target, staged.source]
    prefix = f"{paths.output}/"
    part_paths = [path for path in named_paths if not (path and path == paths.single_file)]
    return all(path.startswith(prefix) and is_inside(path.removeprefix(prefix)) for path in part_paths)


def record_uploads(store: ObjectStore, path: str, uploads: list[StagedObject]) -> None:
    """Write a `.begun` marker, through which `withdraw_uploads` finds these uploads."""
    store.put(path, _encode(uploads))


def withdraw_uploads(paths: StorePaths, store: ObjectStore, markers: list[str]) -> None:
    """Withdraw the files described by the `.begun` markers among these paths, so that they cannot be released."""

    def read(path: str) -> list[StagedObject]:
        try:
            return _begun_decoder.decode(store.read(path)[0])
        except FileNotFoundError, msgspec.MsgspecError:
            return []

    batches = map_urls(read, [path for path in markers if path.endswith(".begun")], urls=[paths.url])
    inside_output = [staged for batch in batches for staged in batch if is_inside_output(paths, store, staged)]
    # A file that was written in place may already be committed.
    pending = [staged for staged in inside_output if staged.target != staged.source]
    concurrently(paths.url, *(partial(store.withdraw, staged) for staged in pending))


def read_store_listing(paths: StorePaths, store: ObjectStore, winner: Winner) -> bytes:
    """Return a winner's file listing. Raises FileNotFoundError if it was cleaned up."""
    directory = paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
    return store.read(f"{directory}/{LISTING}")[0]


def read_sealed(
    paths: StorePaths, store: ObjectStore, *, partition: int, attempt: int, token: int
) -> dict[str, StagedObject]:
    """Return an attempt's staged files by name. Raises FileNotFoundError if it is unsealed or was cleaned up."""
    path = paths.sealed(partition=partition, attempt=attempt, token=token)
    sealed = _sealed_decoder.decode(store.read(path)[0])
    if not all(is_inside_output(paths, store, staged) for staged in sealed.values()):
        raise CorruptData(f"{path} names a file outside the output", url=path)
    return sealed
