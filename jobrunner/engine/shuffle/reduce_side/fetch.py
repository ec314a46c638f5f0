"""Fetching partitions from every map output, in a slot. Each block (one partition of one map) becomes a run of rows.

    on this worker's disk   small blocks are read; large ones are verified now and read later
    on other workers        one HTTP request per worker for all its maps, on a connection that later attempts reuse

Up to fetch_bytes_max is kept in memory, and the rest spills to the scratch directory. All data is verified against the
checksum in the block's index, and every index against the digest that the masters recorded.

An unresponsive worker is tried up to fetch_retries_max times without progress, unless the masters give up on it first.
Output that a worker cannot serve is read from the job's checkpoint, if there is one. Otherwise the reducer keeps the
blocks that it has fetched, reports the missing outputs, and waits for them to be recomputed.
"""

import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TypeVar

import msgspec
import pyarrow as pa

from jobrunner.engine.shuffle.files.blocks import (
    BLOCK_ENTRY,
    BLOCKS_MAX,
    CHUNK_BYTES,
    HEADER,
    MAPS_MAX,
    PATH,
    ROWS_VERSION,
    BlockIndex,
    BlockReader,
    BlocksRequest,
    BlockStatus,
    ReadAt,
    block_file,
    locate_blocks,
)
from jobrunner.engine.shuffle.files.runs import BytesRun, FileRun, StoredRun
from jobrunner.engine.shuffle.reduce_side.connections import BlockServerAddress, idle_connections
from jobrunner.engine.shuffle.timing import phase, stopwatch
from jobrunner.protocol.map_outputs import ExpectedOwners, replaced_outputs
from jobrunner.protocol.rpc.tls import Certificates
from jobrunner.protocol.worker import LossKind, MapOutputs, OutputPlace
from jobrunner.support.backoff import Backoff
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData, Denied, JobrunnerError, StorageFailed
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import make_directories, open_with_named_errors

if TYPE_CHECKING:
    import http.client

_RANGE_BYTES_MAX = 8 << 20  # The size limit of one request to a checkpoint.

# Larger local blocks stay in their file until they are needed.
_COPIED_BYTES_MAX = 1 << 20

MapRuns = dict[int, BytesRun | FileRun]  # The non-empty blocks of one map, by partition.


class LostOutput(JobrunnerError):
    """Map outputs that cannot be read, all for the same reason."""

    def __init__(self, lost: Sequence[AttemptId], kind: LossKind, message: str) -> None:
        super().__init__(f"{len(lost)} map outputs {kind}: {message}")
        self.lost = tuple(lost)
        self.kind = kind


class FetchedRuns(msgspec.Struct, frozen=True):
    """A run for each non-empty block, ordered by partition and then by map."""

    runs: list[StoredRun]
    input_digest: int  # The sum modulo 2^64 of the map outputs' digests.
    bytes: int  # Total size of the runs.


class LossReason(msgspec.Struct, frozen=True):
    kind: LossKind
    message: str


class MissingOutputs(msgspec.Struct, frozen=True):
    """The maps of a stage that a reducer still lacks. Of these, `lost` were not readable, all for the reason `kind`."""

    stage: StageName
    numbers: list[int]
    lost: list[AttemptId]
    kind: LossKind


class OutputTracker(msgspec.Struct, frozen=True):
    """Callbacks through which a reducer learns the new locations of map outputs."""

    wait: Callable[[MissingOutputs], MapOutputs]  # Blocks until a retry may succeed, and returns the new locations.
    moved: Callable[[ExpectedOwners], list[int]]  # Returns the maps whose output has moved, without blocking.
    # Reports that the attempt has spent these seconds on a transfer that is still going on.
    note_transfer: Callable[[float], None] = lambda seconds: None


class BlockCopy(msgspec.Struct, frozen=True):
    """A block file in a checkpoint."""

    name: str
    size: int
    read_at: ReadAt


# Opens an attempt's block file in the checkpoint. See `CheckpointBlocks`.
OpenCopy = Callable[[Token], BlockCopy]


class _MemoryBudget:
    """The remaining memory budget for fetched data. Thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max
        self._lock = threading.Lock()

    def take(self, count: int) -> bool:
        with self._lock:
            if count > self._bytes_left:
                return False
            self._bytes_left -= count
            return True


class PartitionFetch(msgspec.Struct, kw_only=True, dict=True):
    """The arguments and the state of one `fetch_runs` call, shared by its threads."""

    outputs: MapOutputs
    partitions: range
    job: JobId
    stage: StageName
    limits: ShufflePlan
    own_directory: str  # The id of this worker's directory, which identifies local output.
    blocks_root: Path
    scratch: Path  # Runs may be stored here, so keep it until they have been read.
    cluster_token: str
    certificates: Certificates | None = None
    progress: Callable[[], None] = lambda: None  # Called, possibly from other threads, whenever data arrives.
    tracker: OutputTracker | None = None
    open_copy: OpenCopy | None = None
    may_map: bool = False  # See `local_runs`.

    def __post_init__(self) -> None:
        self.budget = _MemoryBudget(self.limits.fetch_bytes_max)
        self.runs: list[MapRuns | None] = [None] * len(self.outputs.owner)  # None until a map has been fetched.
        self.lost: dict[int, LossReason] = {}  # By map number.

    def attempt(self, number: int) -> AttemptId:
        return AttemptId(self.job, self.stage, number, self.outputs.attempt[number])

    def note_transfer(self, seconds: float) -> None:
        if self.tracker is not None:
            self.tracker.note_transfer(seconds)


def fetch_runs(fetch: PartitionFetch, numbers: range | None = None) -> FetchedRuns:
    """Fetch consecutive partitions from all map outputs of a stage, or only from the maps in `numbers`.

    Empty map outputs have no file and produce no run.

    Raises Denied, StorageFailed, OSError from the local disk, and LostOutput: if a rerun has replaced an output with a
    different one, or if one is missing and there is no `tracker`.
    """
    outputs = fetch.outputs
    if numbers is None:
        numbers = range(len(outputs.owner))

    missing = list(numbers)
    while missing := fetch_available(fetch, missing):
        wait_for_outputs(fetch, missing, expected=outputs, numbers=numbers)

    runs = ordered_runs(fetch.runs)
    return FetchedRuns(list(runs), input_digest_of(outputs, numbers), sum(run.length for run in runs))


def input_digest_of(outputs: MapOutputs, numbers: range) -> int:
    """Return the `FetchedRuns.input_digest` of these maps."""
    return sum(outputs.digest[number] for number in numbers) % (1 << 64)


def fetch_available(fetch: PartitionFetch, numbers: list[int]) -> list[int]:
    """Fetch these map outputs into `fetch.runs`, and return those that cannot be read now."""
    _fetch_from_workers(fetch, numbers)
    if fetch.open_copy is not None:
        _fetch_from_checkpoint(fetch, numbers, fetch.open_copy)
    return [number for number in numbers if fetch.runs[number] is None]


def wait_for_outputs(fetch: PartitionFetch, missing: list[int], *, expected: MapOutputs, numbers: range) -> None:
    """Wait until the `missing` outputs may be readable. Raises LostOutput if one of `numbers` has changed."""
    _wait_for_locations(fetch, missing)
    # A map that is not deterministic may have been rerun while we waited. The blocks that we hold and the digest that
    # we report are those of the old outputs, so they must not be combined with the new ones.
    if replaced := replaced_outputs(expected, fetch.outputs, numbers):
        attempts = [fetch.attempt(number) for number in replaced]
        raise LostOutput(attempts, LossKind.MISSING, "their reruns gave different output")


def ordered_runs(by_map: Sequence[MapRuns | None]) -> list[BytesRun | FileRun]:
    """Return the runs ordered by partition, and then by map."""
    blocks = [block for runs in by_map if runs for block in runs.items()]
    # The order of arrival must not matter. It would change the order of a key's values from one attempt to the next,
    # and with it the result of First() or of a sum of floats.
    blocks.sort(key=itemgetter(0))
    return [run for _, run in blocks]


def _fetch_from_workers(fetch: PartitionFetch, numbers: list[int]) -> None:
    """Fetch the outputs that are on a worker, into `fetch.runs` and `fetch.lost`."""
    outputs = fetch.outputs
    # Map numbers by owner, which is the index of the worker that stores them.
    remote: dict[int, list[int]] = {}
    for number in numbers:
        owner = outputs.owner[number]
        if not outputs.bytes[number]:
            fetch.runs[number] = {}
        elif outputs.owners[owner].directory == fetch.own_directory:
            _fetch_local(fetch, number)
        elif outputs.owners[owner].address:
            remote.setdefault(owner, []).append(number)
    if remote:
        with phase("network"):
            fetch_remote(fetch, remote)


def _wait_for_locations(fetch: PartitionFetch, missing: list[int]) -> None:
    """Report the outputs that could not be read, and wait for newer locations. Without a tracker, raise LostOutput.

    Missing outputs are reported before corrupt ones, and those before unreachable ones.
    """
    kinds = {lost.kind for lost in fetch.lost.values()}
    kind = next((kind for kind in LossKind if kind in kinds), LossKind.MISSING)
    numbers = sorted(number for number, lost in fetch.lost.items() if lost.kind is kind)
    attempts = [fetch.attempt(number) for number in numbers]
    if fetch.tracker is None and numbers:
        raise LostOutput(attempts, kind, fetch.lost[numbers[0]].message)
    if fetch.tracker is None:
        raise LostOutput([fetch.attempt(number) for number in missing], kind, "no worker has them")
    fetch.outputs = fetch.tracker.wait(MissingOutputs(fetch.stage, missing, attempts, kind))
    fetch.lost = {}


def _fetch_from_checkpoint(fetch: PartitionFetch, numbers: list[int], open_copy: OpenCopy) -> None:
    """Fetch the outputs whose worker is lost, or has failed to serve them."""
    outputs = fetch.outputs
    maps_to_fetch = []
    for number in numbers:
        place = outputs.owners[outputs.owner[number]].place
        if fetch.runs[number] is None and (place is OutputPlace.CHECKPOINT or number in fetch.lost):
            maps_to_fetch.append(number)
    if maps_to_fetch:
        with ThreadPoolExecutor(min(_STREAMS_MAX, len(maps_to_fetch)), "fetch") as pool:
            list(pool.map(partial(_fetch_copy, fetch, open_copy), maps_to_fetch))


def _fetch_copy(fetch: PartitionFetch, open_copy: OpenCopy, number: int) -> None:
    """Read one map's blocks from the checkpoint. If that fails too, any earlier loss reason is kept."""
    try:
        copy = open_copy(Token(fetch.outputs.token[number]))
        index = locate_blocks(copy.read_at, copy.size, fetch.partitions, copy.name)
        if index.digest != fetch.outputs.digest[number]:
            raise CorruptData(f"{copy.name}: digest does not match the recorded one", path=copy.name)
        runs: MapRuns = {}
        for position, partition in enumerate(fetch.partitions):
            if index.lengths[position]:
                runs[partition] = _copy_block(fetch, copy, index, position, fetch.scratch / f"copy-{number}.run")
    except FileNotFoundError as error:
        fetch.lost.setdefault(number, LossReason(LossKind.MISSING, str(error)))
    except CorruptData as error:
        fetch.lost.setdefault(number, LossReason(LossKind.CORRUPT, str(error)))
    else:
        fetch.runs[number] = runs
        fetch.lost.pop(number, None)
    fetch.progress()


def _copy_block(
    fetch: PartitionFetch, copy: BlockCopy, index: BlockIndex, position: int, spill: Path
) -> BytesRun | FileRun:
    """Read and verify one block, into memory or to the end of the file `spill`."""
    length = index.lengths[position]
    pieces = _verified_pieces(copy, index, position, fetch.progress)
    if fetch.budget.take(length):
        return BytesRun(b"".join(pieces), copy.name, schemas=index.schemas)
    _run_disk_io(lambda: make_directories(spill.parent, levels=2))  # <job>/<slot>
    file = _run_disk_io(open_with_named_errors, spill, "a")
    try:
        offset = file.tell()
        for piece in pieces:
            _run_disk_io(file.write, piece)
    finally:
        _run_disk_io(file.close)
    return FileRun(spill, offset, length, schemas=index.schemas)


def _verified_pieces(
    copy: BlockCopy, index: BlockIndex, position: int, progress: Callable[[], None]
) -> Iterator[bytes]:
    """Yield a block in pieces. After the last one, raise CorruptData if the checksum does not match."""
    end = index.offsets[position] + index.lengths[position]
    checksum = 0
    for start in range(index.offsets[position], end, _RANGE_BYTES_MAX):
        piece = copy.read_at(min(_RANGE_BYTES_MAX, end - start), start)
        checksum = crc32(piece, checksum)
        progress()
        yield piece
    if checksum != index.checksums[position]:
        raise CorruptData(f"{copy.name}: a block is damaged", path=copy.name)


def _fetch_local(fetch: PartitionFetch, number: int) -> None:
    token = Token(fetch.outputs.token[number])
    path = block_file(str(fetch.blocks_root), fetch.attempt(number), token)
    try:
        digest = fetch.outputs.digest[number]
        fetch.runs[number] = local_runs(path, fetch.partitions, digest, fetch.budget, may_map=fetch.may_map)
        fetch.progress()
    except FileNotFoundError:
        fetch.lost[number] = LossReason(LossKind.MISSING, f"{path} does not exist")
    except CorruptData as error:
        fetch.lost[number] = LossReason(LossKind.CORRUPT, str(error))


def local_runs(path: Path | str, partitions: range, digest: int, budget: _MemoryBudget, *, may_map: bool) -> MapRuns:
    """Verify some blocks of a file whose output must have `digest`. Raises CorruptData, FileNotFoundError.

    With `may_map`, large blocks are mapped into memory, and not read twice. A process can map only so many.
    """
    runs: MapRuns = {}
    with BlockReader(path) as file:
        index = file.index(partitions)
        if index.digest != digest:
            raise CorruptData(f"{path}: digest does not match the recorded one", path=str(path))
        for number, length in enumerate(index.lengths):
            if length and length <= _COPIED_BYTES_MAX and budget.take(length):
                runs[partitions[number]] = BytesRun(file.block(index, number), file.name, schemas=index.schemas)
                continue
            if may_map and length > _COPIED_BYTES_MAX:
                runs[partitions[number]] = BytesRun(file.mapped(index, number), file.name, schemas=index.schemas)
                continue
            file.check(index, number)
            if length:
                runs[partitions[number]] = FileRun(Path(path), index.offsets[number], length, schemas=index.schemas)
    return runs


T = TypeVar("T")
_STREAMS_MAX = 4  # Workers fetched from concurrently.
_BACKOFF = Backoff(first_s=0.05, max_s=1.0)

# After this long without data from a worker, a reducer asks whether the outputs have moved.
_UNRESPONSIVE_S = 0.5

_CONNECT_FRACTION = 0.4  # The connect timeout, as a fraction of shuffle.fetch_timeout_ms.

# Checksum mismatches per map. One may be a network error; two indicate a corrupt file.
_MISMATCHES_MAX = 2


def fetch_remote(fetch: PartitionFetch, numbers: dict[int, list[int]]) -> None:
    """Fetch from other workers into `fetch.runs` and `fetch.lost`. Raises Denied.

    `numbers` lists each worker's maps. An abandoned worker's remaining maps are in neither `runs` nor `lost`.
    """
    fetchers = [_WorkerFetcher(fetch, owner, numbers[owner]) for owner in _visiting_order(fetch, list(numbers))]
    noted_at = time.monotonic()
    with ThreadPoolExecutor(min(_STREAMS_MAX, len(fetchers)), "fetch") as pool:
        unfinished = {pool.submit(fetcher.fetch): fetcher for fetcher in fetchers}
        try:
            while unfinished:
                finished, _ = wait(unfinished, _UNRESPONSIVE_S, FIRST_EXCEPTION)
                for future in finished:
                    fetcher = unfinished.pop(future)
                    future.result()
                    stopwatch.add_transfer(fetcher.session, fetcher.received_bytes, fetcher.elapsed_s)
                if unfinished:
                    fetch.note_transfer(time.monotonic() - noted_at)
                    noted_at = time.monotonic()
                _abandon_lost(fetch, list(unfinished.values()))
        finally:
            # After an error, leaving the pool would otherwise wait until every silent worker has timed out.
            for fetcher in unfinished.values():
                fetcher.abandon()


def _abandon_lost(fetch: PartitionFetch, fetchers: list["_WorkerFetcher"]) -> None:
    """If a worker does not respond, abandon each worker whose next map output has moved elsewhere."""
    if fetch.tracker is None or not any(fetcher.is_unresponsive for fetcher in fetchers):
        return
    # A host that loses power does not close its connections. Without asking the masters, the reducer would wait for
    # all its timeouts, even if the output has long been recomputed elsewhere.
    by_next_map = {pending_maps[0]: fetcher for fetcher in fetchers if (pending_maps := fetcher.pending_maps)}
    owners = {number: fetcher.session for number, fetcher in by_next_map.items()}
    for number in fetch.tracker.moved(ExpectedOwners(fetch.stage, fetch.outputs.version, owners)):
        by_next_map[number].abandon()


def _visiting_order(fetch: PartitionFetch, owners: list[int]) -> list[int]:
    """Return the owners in an order that differs between reducers, so that they do not all contact the same worker.

    Owners with an idle connection come first, so that those connections are used before new ones evict them.
    """
    shuffled = random.Random(fetch.partitions.start).sample(owners, len(owners))
    return sorted(shuffled, key=lambda owner: not idle_connections.has(_peer_of(fetch, owner)))


def _peer_of(fetch: PartitionFetch, owner: int) -> BlockServerAddress:
    return BlockServerAddress(fetch.outputs.owners[owner].address, fetch.certificates)


class _WorkerFetcher:
    """A fetcher for all map outputs on one worker, using one connection at a time.

    One thread runs `fetch`. Another may read the public attributes, and call `abandon`.
    """

    def __init__(self, fetch: PartitionFetch, owner: int, numbers: list[int]) -> None:
        self.session: SessionId = fetch.outputs.owners[owner].session
        self.pending_maps = numbers  # Replaced after each request, and never changed in place.
        self.received_bytes = 0
        self.elapsed_s = 0.0  # From the start of `fetch` to the last data.
        self._started_at = 0.0
        self._fetch = fetch
        self._peer = _peer_of(fetch, owner)
        self._address = self._peer.address
        self._mismatches: dict[int, int] = {}
        self._spill = fetch.scratch / f"fetch-{owner}.run"
        self._spill_file: BinaryIO | None = None  # Open until the end of the current response.
        self._schemas = b""  # Arrow schemas of the blocks. A response sends them only when they change.
        self._last_data_at: float | None = None  # None until `fetch` starts.
        self._is_abandoned = False
        self._socket: socket.socket | None = None  # The socket of the current request.
        self._lock = threading.Lock()  # Guards `_is_abandoned` and `_socket`.

    @property
    def is_unresponsive(self) -> bool:
        return self._last_data_at is not None and time.monotonic() - self._last_data_at >= _UNRESPONSIVE_S

    def abandon(self) -> None:
        """Make `fetch` return without blaming the worker. A connection attempt is not interrupted."""
        # The worker may have reset the connection.
        with self._lock, suppress(OSError):
            self._is_abandoned = True
            if self._socket is not None:
                self._socket.shutdown(socket.SHUT_RDWR)

    def fetch(self) -> None:
        """Record the runs of each map, or the reason that its output is lost."""
        # Slow to import, and needed only with more than one worker.
        import http.client

        tries = 0
        reason = ""
        self._started_at = time.monotonic()
        self._last_data_at = self._started_at
        maps_max = min(MAPS_MAX, max(BLOCKS_MAX // len(self._fetch.partitions), 1))

        while self.pending_maps and not self._is_abandoned:
            if tries >= self._fetch.limits.fetch_retries_max:
                for number in self.pending_maps:
                    self._fetch.lost[number] = LossReason(LossKind.UNREACHABLE, f"{self._address}: {reason}")
                return

            if tries:
                time.sleep(_BACKOFF.pause_s(tries - 1))
            tries += 1
            try:
                self._request(self.pending_maps[:maps_max])
            except (OSError, http.client.HTTPException) as error:
                reason = f"{type(error).__name__}: {error}"
            finally:
                self._set_abandonable_socket(None)

            unread = (number for number in self.pending_maps if self._fetch.runs[number] is None)
            remaining = [number for number in unread if number not in self._fetch.lost]
            if len(remaining) < len(self.pending_maps):
                # A worker that delivers something on each try is not unreachable, however often the connection breaks.
                tries = 0
            self.pending_maps = remaining

    def _progress(self) -> None:
        self._last_data_at = time.monotonic()
        self.elapsed_s = self._last_data_at - self._started_at
        self._fetch.progress()

    def _set_abandonable_socket(self, connected: socket.socket | None) -> None:
        """Set the socket that `abandon` shuts down. A duplicate is stored, which has no TLS state and stays open."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
                self._socket = None
            if connected is None:
                return
            if self._is_abandoned:
                # `abandon` ran while we were connecting, and found no socket to shut down.
                raise ConnectionAbortedError
            self._socket = socket.fromfd(connected.fileno(), connected.family, connected.type)

    def _request(self, numbers: list[int]) -> None:
        """Send one request and process the response. Raises OSError, HTTPException."""
        with ExitStack() as cleanup:
            connection, response = self._send(self._query(numbers), cleanup)
            if response.status in (401, 403):
                raise Denied(f"{self._address}: {response.status} {response.reason}", address=self._address)
            if response.status != 200:
                raise ConnectionError(f"{response.status} {response.reason}")
            self._schemas = b""
            try:
                for number in numbers:
                    self._read_map_output(response, number)
            finally:
                self._close_spill()
            if response.isclosed() and not response.will_close:
                # All of the response has been read.
                cleanup.pop_all()
                idle_connections.put(self._peer, connection)

    def _query(self, numbers: list[int]) -> bytes:
        fetch = self._fetch
        query = BlocksRequest(
            job=fetch.job,
            stage=fetch.stage,
            first=fetch.partitions.start,
            end=fetch.partitions.stop,
            maps=[(number, fetch.outputs.attempt[number], fetch.outputs.token[number]) for number in numbers],
            rows_version=ROWS_VERSION,
        )
        return msgspec.msgpack.encode(query)

    def _send(self, body: bytes, cleanup: ExitStack) -> tuple["http.client.HTTPConnection", "http.client.HTTPResponse"]:
        """Send a request on an idle connection, or else on a new one. `cleanup` closes it."""
        connection = idle_connections.take(self._peer)
        if connection is not None:
            try:
                return connection, self._post(connection, body, cleanup)
            except TimeoutError:
                raise
            except OSError:
                # The worker may have closed the connection while it was idle, so open a new one.
                if self._is_abandoned:
                    raise
                connection.close()
        timeout_s = _CONNECT_FRACTION * self._fetch.limits.fetch_timeout_ms / 1000
        connection = self._peer.connect(token=self._fetch.cluster_token, timeout_s=timeout_s)
        return connection, self._post(connection, body, cleanup)

    def _post(
        self, connection: "http.client.HTTPConnection", body: bytes, cleanup: ExitStack
    ) -> "http.client.HTTPResponse":
        cleanup.callback(connection.close)
        self._set_abandonable_socket(connection.sock)
        connection.sock.settimeout(self._fetch.limits.fetch_timeout_ms / 1000)
        connection.request("POST", PATH, body, {"Authorization": f"Bearer {self._fetch.cluster_token}"})
        return cleanup.enter_context(connection.getresponse())

    def _read_map_output(self, response: "http.client.HTTPResponse", number: int) -> None:
        header = HEADER.unpack(_read(response, HEADER.size))
        partition, status, digest, has_schemas, schemas_length, schemas_checksum = header
        if partition != number:
            raise ConnectionError(f"requested map {number}, got {partition}")

        fetch = self._fetch
        if status != BlockStatus.OK:
            if status == BlockStatus.MISSING:
                kind = LossKind.MISSING
            else:
                kind = LossKind.CORRUPT
            fetch.lost[number] = LossReason(kind, f"{self._address} has no complete output of map {number}")
            return

        if has_schemas:
            self._schemas = _read(response, schemas_length)
        is_intact = crc32(self._schemas) == schemas_checksum
        entries = BLOCK_ENTRY.iter_unpack(_read(response, BLOCK_ENTRY.size * len(fetch.partitions)))
        runs: MapRuns = {}

        # Read on after a mismatch, because the next map's header follows these blocks in the same response.
        for partition, (length, checksum) in zip(fetch.partitions, entries, strict=True):
            received_checksum = 0
            if length:
                runs[partition], received_checksum = self._read_block(response, length)
                self.received_bytes += length
            is_intact = is_intact and received_checksum == checksum
        self._progress()

        # Checksums show only that the blocks are intact. The digest shows that they are the output that the masters
        # have recorded, and hence the one that the other reducers read.
        if digest != fetch.outputs.digest[number]:
            fetch.lost[number] = LossReason(
                LossKind.CORRUPT, f"{self._address}: map {number} is not the recorded output"
            )
        elif is_intact:
            fetch.runs[number] = runs
        else:
            self._mismatches[number] = self._mismatches.get(number, 0) + 1
            if self._mismatches[number] >= _MISMATCHES_MAX:
                fetch.lost[number] = LossReason(LossKind.CORRUPT, f"{self._address}: map {number} has a wrong checksum")

    def _read_block(self, response: "http.client.HTTPResponse", length: int) -> tuple[BytesRun | FileRun, int]:
        """Read a block into memory or to disk. Return the run and its checksum."""
        if not self._fetch.budget.take(length):
            return self._read_block_to_disk(response, length)
        if length <= CHUNK_BYTES:
            small = _read(response, length)
            return BytesRun(small, self._address, schemas=self._schemas), crc32(small)
        checksum = 0
        # A bytearray would be zero-filled first.
        data = memoryview(pa.allocate_buffer(length))
        for start in range(0, length, CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            _read_into(response, chunk)
            checksum = crc32(chunk, checksum)
            self._progress()
        return BytesRun(data, self._address, schemas=self._schemas), checksum

    def _read_block_to_disk(self, response: "http.client.HTTPResponse", length: int) -> tuple[FileRun, int]:
        if self._spill_file is None:
            _run_disk_io(lambda: make_directories(self._spill.parent, levels=2))  # <job>/<slot>
            self._spill_file = _run_disk_io(open_with_named_errors, self._spill, "a")
        offset = self._spill_file.tell()
        checksum = 0
        buffer = memoryview(bytearray(min(length, CHUNK_BYTES)))
        for start in range(0, length, CHUNK_BYTES):
            chunk = buffer[: length - start]
            _read_into(response, chunk)
            checksum = crc32(chunk, checksum)
            _run_disk_io(self._spill_file.write, chunk)
            self._progress()
        return FileRun(self._spill, offset, length, schemas=self._schemas), checksum

    def _close_spill(self) -> None:
        file = self._spill_file
        self._spill_file = None
        if file is not None:
            _run_disk_io(file.close)


def _run_disk_io(action: Callable[..., T], *arguments: object) -> T:
    """Run a local disk operation, converting OSError to StorageFailed so that the remote worker is not blamed."""
    try:
        return action(*arguments)
    except OSError as error:
        raise StorageFailed(str(error)) from error


def _read(response: "http.client.HTTPResponse", length: int) -> bytes:
    data = bytearray(length)
    _read_into(response, memoryview(data))
    return bytes(data)


def _read_into(response: "http.client.HTTPResponse", buffer: memoryview) -> None:
    """Fill `buffer` from the response. Raises IncompleteRead if the response is truncated."""
    while buffer:
        count = response.readinto(buffer)
        if not count:
            from http.client import IncompleteRead

            raise IncompleteRead(b"", len(buffer))
        buffer = buffer[count:]
