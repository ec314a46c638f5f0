"""A master's store of large blobs, which bypass the log: a job's in-memory or piped input, large files or plan.

    master-N/blobs/JOB/HASH

    put          respond with HTTP status 100 (Continue), then store the bytes that the client sends
    replicate    have a commit quorum store this master's copy; the status is 202 (Accepted) until that is done
    copy         fetch a copy from another master; the status is 202 until it is stored
    get          return the blob, in compressed chunks for another master

Some blobs consist of numbered records, such as a job's splits. A worker can request one record over its RPC connection.

A client uploads each blob to one master, and submits the job once the blob is durable on a commit quorum, like a log
entry. The log holds only the hashes. Each master then compares its files with its state: it fetches the missing blobs
of active jobs, and deletes those of jobs that were cleaned up or never submitted. Jobs share no blobs, so deletion
cannot race with submission.

A master's backlog is the set of blobs that it lacks when its log first catches up. Until it has copied them, it is not
ready and does not become a voter. Otherwise replacing the masters one after another could lose every copy.
"""

import asyncio
import contextlib
import logging
import os
import random
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence

import msgspec

from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.quorums import quorums_of
from jobrunner.data.storage.record_files import read_record_part
from jobrunner.master.config import MasterConfig
from jobrunner.master.state.model import MasterState
from jobrunner.protocol.client import SMALL_BLOB_BYTES
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.rpc.dialer import ClusterSession
from jobrunner.protocol.rpc.transfer import (
    DIRECTORY,
    STALL_S,
    BlobId,
    BlobRequest,
    download,
    link_copy,
    post,
    receive,
    send_file,
)
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.protocol.worker import BlobRecord, GetBlobRecord
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, CorruptData, JobrunnerError, RequestRefused
from jobrunner.support.ids import HASH, Hash, JobId, parse_job_id
from jobrunner.support.system.files import TEMPORARY, RealFileSystem, make_directories, remove_tree

logger = logging.getLogger(__name__)

# The blobs of a job that is not submitted are deleted after this long without a request.
ORPHAN_S = 600.0

_SWEEP_S = 1.0

# Delay before a failed copy is retried.
_BACKOFF = Backoff(first_s=1.0, max_s=60.0)

# A request for a copy waits this long before it is answered with 202.
_POLL_S = 2.0

_TRANSFERS_MAX = 32  # Concurrent uploads and downloads that this master serves.
_COPIES_MAX = 4  # Concurrent downloads from other masters.
# After a blob is stored, free space equal to its size must remain for the log, clamped to these bounds.
_RESERVE_BYTES_MIN = 64 << 20
_RESERVE_BYTES_MAX = 1 << 30
_REQUEST_BYTES_MAX = 1_024
_DISCARD_CHUNK_BYTES = 1 << 19
_NOT_FOUND = 404
_TOO_LARGE = 413
_NO_SPACE = 507


class _CopyFailures(msgspec.Struct, frozen=True):
    count: int
    at: float  # The time of the last failure.
    error: BaseException


def _parse_request(frame: bytes) -> BlobRequest:
    """Decode a request. Raises RequestRefused if it is malformed, or if a name could escape the store's directory."""
    try:
        request = msgspec.msgpack.decode(frame, type=BlobRequest)
        blob = BlobId(parse_job_id(request.blob.job), request.blob.hash)
    except (msgspec.DecodeError, ValueError) as error:
        raise RequestRefused(str(error)) from None
    if not HASH.fullmatch(blob.hash):
        raise RequestRefused("a blob's name is its SHA-256 hash")
    return BlobRequest(request.action, blob, request.size)


class LargeBlobs:
    """The store and its request handlers. `state` returns None while this master may be far behind the leader."""

    def __init__(
        self,
        config: MasterConfig,
        http: ClusterSession,
        *,
        state: Callable[[], MasterState | None],
        voters: Callable[[], Sequence[Member]],
    ) -> None:
        self._config = config
        self._http = http
        self._state = state
        self._voters = voters
        self._root = os.path.join(config.directory, DIRECTORY)
        self._used_at: dict[JobId, float] = {}  # The time of last use of each job's directory.
        self._stored: set[BlobId] = set()
        self._copies: dict[BlobId, asyncio.Task[None]] = {}
        self._failures: dict[BlobId, _CopyFailures] = {}
        self._lost: set[BlobId] = set()  # Blobs of which no other voter has an intact copy.
        self._backlog: set[BlobId] | None = None  # None until the log has caught up.
        self._copy_semaphore = asyncio.Semaphore(_COPIES_MAX)
        self._transfers = 0
        self._receiving: list[tuple[JobId, int]] = []  # The job and the reserved bytes of each incoming blob.
        if os.path.isdir(self._root):
            for job in os.listdir(self._root):
                self._index_existing_blobs(JobId(job))

    async def run(self) -> None:
        """Reconcile the blob files with the replicated state periodically, until cancelled."""
        try:
            while True:
                await asyncio.sleep(_SWEEP_S)
                await self.sweep(time.monotonic())
        finally:
            for task in self._copies.values():
                task.cancel()

    async def sweep(self, now: float) -> None:
        """Start fetching the missing blobs of active jobs, and delete the blobs that no job needs."""
        state = self._state()
        if state is None:
            self._used_at = dict.fromkeys(self._used_at, now)
            return
        for blob, size in self._missing(state).items():
            if not self._is_backing_off(blob, now):
                self._start_copy(blob, size)
        self._used_at |= {job: now for job, _ in self._receiving}
        for job in list(self._used_at):
            if job not in state.active and (job in state.jobs or now - self._used_at[job] > ORPHAN_S):
                await self._delete(job)

    def blobs_to_copy(self) -> set[BlobId]:
        """Return the blobs of active jobs that this master has yet to copy."""
        state = self._state()
        if state is None:
            return set()
        return self._missing(state).keys() - self._lost

    def has_backlog(self, *, is_log_current: bool) -> bool:
        """Return whether this master may still lack a blob from before it caught up.

        Blobs of later jobs are ignored. Otherwise a master in a busy cluster might never become ready.
        """
        if self._state() is not None:
            if self._backlog is not None:
                self._backlog &= self.blobs_to_copy()
            elif is_log_current:
                self._backlog = self.blobs_to_copy()
        return self._backlog is None or bool(self._backlog)

    def _missing(self, state: MasterState) -> dict[BlobId, int]:
        sizes = {}
        for job, record in state.active.items():
            for large_blob in record.submit.large_blobs:
                blob = BlobId(job, large_blob.hash)
                if blob not in self._stored:
                    sizes[blob] = large_blob.bytes
        return sizes

    # --- requests ----------------------------------------------------------------------------------------------------

    async def serve(self, wire: Wire, *, only_uploads: bool = False) -> None:
        """Answer the request on a stream. Raises OSError if the connection fails."""
        try:
            async with asyncio.timeout(STALL_S):
                request = _parse_request(await wire.receive(_REQUEST_BYTES_MAX))
            if only_uploads and request.action not in ("put", "replicate"):
                raise RequestRefused("this needs the cluster token", status=403)
            await self._answer(wire, request)
        except RequestRefused as error:
            wire.answer(error.fields.get("status", 400), str(error).encode(errors="replace"))
        except (ClusterUnavailable, CorruptData) as error:
            wire.answer(503, str(error).encode(errors="replace"))

    async def record(self, request: GetBlobRecord) -> BlobRecord:
        """Return part of a record, at a cost that does not depend on the size of its blob. Raises RequestRefused."""
        blob = BlobId(request.job, request.blob)
        if blob not in self._stored:
            raise RequestRefused("this master has no such blob", status=_NOT_FOUND)
        try:
            data, more = await asyncio.to_thread(
                read_record_part, self._path(blob), request.number, offset=request.offset, bytes_max=PAGE_BYTES
            )
        except (OSError, CorruptData) as error:
            raise RequestRefused(str(error)) from None
        return BlobRecord(data=data, more=more)

    async def _answer(self, wire: Wire, request: BlobRequest) -> None:
        blob = request.blob
        if blob.job in self._used_at:
            self._used_at[blob.job] = time.monotonic()
        if request.action == "put":
            await self._upload(wire, blob, request.size)
            wire.answer(200)
        elif request.action == "replicate":
            wire.answer(await self._replicate(blob))
        elif request.action == "copy":
            wire.answer(await self._copy(blob, request.size))
        else:
            with self._transfer_slot():
                await send_file(wire, self._path(blob), compresses=request.action == "get compressed")

    async def _upload(self, wire: Wire, blob: BlobId, size: int) -> None:
        unread = 0

        async def read(count: int) -> bytes:
            nonlocal unread
            unread -= count
            return await wire.read(count)

        async def write(path: str) -> None:
            nonlocal unread
            wire.answer(100)
            unread = size
            await receive(wire, read, size, blob.hash, path, is_durable=True)

        with self._transfer_slot():
            try:
                await self._store(blob, size, write)
            except RequestRefused:
                # The disk is full. Drain the upload, since the client reads the error only afterwards.
                while unread:
                    async with wire.unless_stalled(STALL_S):
                        await read(min(unread, _DISCARD_CHUNK_BYTES))
                raise

    async def _copy(self, blob: BlobId, size: int) -> int:
        if blob not in self._stored:
            if self._is_backing_off(blob, time.monotonic()):
                raise self._failures[blob].error.with_traceback(None)
            done, _ = await asyncio.wait([self._start_copy(blob, size)], timeout=_POLL_S)
            for task in done:
                if task.cancelled():
                    raise ClusterUnavailable("the copy was cancelled")
                task.result()
        return 200 if blob in self._stored else 202

    async def _replicate(self, blob: BlobId) -> int:
        try:
            request = BlobRequest("copy", blob, os.path.getsize(self._path(blob)))
        except OSError:
            return _NOT_FOUND

        voters = self._voters()
        quorum = quorums_of(len(voters), self._config.settings.cluster.commit_quorum).commit
        errors: list[JobrunnerError] = []
        calls = [asyncio.create_task(post(self._http, voter.address, request)) for voter in self._other_voters()]
        # Count this master's own copy, if it is a voter.
        statuses = [200] * (len(voters) - len(calls))

        try:
            for call in asyncio.as_completed(calls):
                try:
                    statuses.append(await call)
                except JobrunnerError as error:
                    errors.append(error)
                if len(statuses) >= quorum and (statuses.count(200) >= quorum or statuses[-1] == 202):
                    # Do not wait for unresponsive masters. Cancelling a request does not stop the copy.
                    break
        finally:
            for task in calls:
                task.cancel()
                # Mark errors as retrieved.
                task.add_done_callback(lambda done: done.cancelled() or done.exception())

        if len(statuses) >= quorum:
            return 200 if statuses.count(200) >= quorum else 202
        text = f"no quorum of the masters can store the job's data: {'; '.join(map(str, errors))}"
        refusals = [error for error in errors if error.fields.get("status") in (_TOO_LARGE, _NO_SPACE)]
        if refusals and len(voters) - len(refusals) < quorum:
            raise RequestRefused(text, status=_NO_SPACE)
        raise ClusterUnavailable(text)

    @contextlib.contextmanager
    def _transfer_slot(self) -> Iterator[None]:
        if self._transfers >= _TRANSFERS_MAX:
            raise ClusterUnavailable(f"{_TRANSFERS_MAX} blobs are already being transferred")
        self._transfers += 1
        try:
            yield
        finally:
            self._transfers -= 1

    # --- copies from other masters -----------------------------------------------------------------------------------

    def _other_voters(self) -> list[Member]:
        return [voter for voter in self._voters() if voter.id != self._config.member]

    def _is_backing_off(self, blob: BlobId, now: float) -> bool:
        failures = self._failures.get(blob)
        return failures is not None and now < failures.at + _BACKOFF.pause_s(failures.count - 1)

    def _start_copy(self, blob: BlobId, size: int) -> "asyncio.Task[None]":
        def finished(task: "asyncio.Task[None]") -> None:
            del self._copies[blob]
            if not task.cancelled() and (error := task.exception()) and blob.job in self._used_at:
                count = 0
                if blob in self._failures:
                    count = self._failures[blob].count
                if not count:
                    logger.warning("job %s: cannot copy blob %s: %s", blob.job, blob.hash[:12], error)
                self._failures[blob] = _CopyFailures(count + 1, time.monotonic(), error)

        if blob not in self._copies:
            self._used_at.setdefault(blob.job, time.monotonic())
            self._copies[blob] = asyncio.create_task(self._fetch(blob, size))
            self._copies[blob].add_done_callback(finished)
        return self._copies[blob]

    async def _fetch(self, blob: BlobId, size: int) -> None:
        async def link(path: str) -> None:
            if not await asyncio.to_thread(link_copy, str(self._config.directory.parent), blob, path, verifies=False):
                raise ClusterUnavailable("no master on this file system has the blob")

        try:
            # A hard link needs no disk space.
            await self._store(blob, 0, link)
        except ClusterUnavailable:
            async with self._copy_semaphore:
                await self._store(blob, size, lambda path: self._download(blob, size, path))

    async def _download(self, blob: BlobId, size: int, path: str) -> None:
        """Download a blob from any other voter, or mark it as lost. Raises the same errors as `download`."""
        others = self._other_voters()
        random.shuffle(others)
        failure: JobrunnerError = ClusterUnavailable("there is no other master")
        # The error of a voter that may have the blob.
        transient_error: JobrunnerError | None = None
        for other in others:
            try:
                await download(self._http, [other.address], blob, path, bytes_max=size, is_durable=True)
                return
            except (ClusterUnavailable, RequestRefused, CorruptData) as error:
                failure = error
                has_no_copy = isinstance(error, CorruptData) or error.fields.get("status") == _NOT_FOUND
                # This master replaces that lost voter.
                is_predecessor = other.master_id == self._config.master_id
                if not has_no_copy and not is_predecessor:
                    transient_error = error
        if transient_error is not None:
            raise transient_error
        self._lost.add(blob)
        raise failure

    # --- files -------------------------------------------------------------------------------------------------------

    def _path(self, blob: BlobId) -> str:
        return os.path.join(self._root, blob.job, blob.hash)

    def _index_existing_blobs(self, job: JobId) -> None:
        """Index the blobs that an earlier process stored for a job, and delete its temporary files."""
        self._used_at[job] = time.monotonic()
        for _, _, names in os.walk(os.path.join(self._root, job)):
            for name in names:
                if name.endswith(TEMPORARY):
                    remove_tree(os.path.join(self._root, job, name))
                else:
                    self._stored.add(BlobId(job, Hash(name)))

    async def _store(self, blob: BlobId, size: int, write: Callable[[str], Awaitable[None]]) -> None:
        """Store a blob durably with `write(path)`.

        Raises RequestRefused if it does not fit, and propagates other errors.
        """
        bytes_max = self._config.settings.limits.job_data_bytes_max
        if size > bytes_max:
            text = f"a blob of {size} bytes is too large: limits.job_data_bytes_max is {bytes_max}"
            raise RequestRefused(text, status=_TOO_LARGE)
        directory = os.path.join(self._root, blob.job)
        self._used_at[blob.job] = time.monotonic()
        self._receiving.append((blob.job, size))
        try:
            await asyncio.to_thread(self._prepare_directory, directory, size, sum(size for _, size in self._receiving))
            await write(self._path(blob))
            for parent in (directory, self._root, str(self._config.directory)):
                await asyncio.to_thread(RealFileSystem(waits=False).sync_dir, parent)
        except OSError as error:
            raise RequestRefused(f"cannot store a blob in {self._root}: {error.strerror}", status=_NO_SPACE) from error
        finally:
            self._receiving.remove((blob.job, size))
        self._used_at[blob.job] = time.monotonic()
        self._stored.add(blob)

    def _prepare_directory(self, directory: str, size: int, pending_bytes: int) -> None:
        """Create a job's directory. Raises RequestRefused if the pending blobs could make the log run out of space."""
        needed_bytes = pending_bytes + min(max(size, _RESERVE_BYTES_MIN), _RESERVE_BYTES_MAX)
        # Nearly every job has a tiny blob with its arguments, which takes no more space than its entry in the log.
        if size > SMALL_BLOB_BYTES and (free_bytes := shutil.disk_usage(self._config.directory).free) < needed_bytes:
            space = f"{self._config.directory} has {free_bytes >> 20} MiB free"
            raise RequestRefused(
                f"{space}, but the job's data and the log need {needed_bytes >> 20} MiB", status=_NO_SPACE
            )
        make_directories(directory, levels=2)

    async def _delete(self, job: JobId) -> None:
        for blob, task in self._copies.items():
            if blob.job == job:
                task.cancel()
        self._stored = {blob for blob in self._stored if blob.job != job}
        self._lost = {blob for blob in self._lost if blob.job != job}
        self._failures = {blob: failed for blob, failed in self._failures.items() if blob.job != job}
        if await asyncio.to_thread(remove_tree, os.path.join(self._root, job)):
            del self._used_at[job]
