"""Fetching one reducer's partition of every map output, as sorted runs in map order. Runs in a slot.

    on this worker's disk   small partitions are read; large ones are verified now and memory-mapped later
    on other workers        one HTTP request per worker for all its maps

Up to fetch_bytes_max is kept in memory, and the rest spills to the scratch directory. All data is verified against the
checksum in the block's index, and every index against the digest that the masters recorded.

An unresponsive worker is tried up to fetch_retries_max times without progress. Failures are reported as LostOutput, so
that the map is rerun and the failure does not count against the reducer.
"""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec
import pyarrow as pa

from jobrunner.encoding.checksum import crc32
from jobrunner.errors import CorruptData, Denied, JobrunnerError, StorageFailed
from jobrunner.ids import AttemptId, JobId, StageName, Token
from jobrunner.protocol.worker import LossKind, MapOutputs
from jobrunner.rpc.tls import Certificates, client_context
from jobrunner.shuffle.files.blocks import (
    CHUNK_BYTES,
    HEADER,
    MAPS_MAX,
    PATH,
    ROWS_VERSION,
    BlocksRequest,
    Status,
    batch_peak,
    block_path,
    check_partition,
    read_index,
    read_partition_bytes,
)
from jobrunner.shuffle.files.runs import BytesRun, FileRun, Run
from jobrunner.spec.plan_values import ShufflePlan
from jobrunner.system.files import make_directories, open_named

if TYPE_CHECKING:
    import http.client

_COPIED_BYTES_MAX = 1 << 20  # Larger local partitions are memory-mapped instead of copied.


class LostOutput(JobrunnerError):
    """Map outputs that cannot be read, all for the same reason."""

    def __init__(self, lost: Sequence[AttemptId], kind: LossKind, message: str) -> None:
        super().__init__(f"{len(lost)} map outputs {kind}: {message}")
        self.lost = tuple(lost)
        self.kind = kind


class FetchedRuns(msgspec.Struct, frozen=True):
    """Runs in map order, and the sum modulo 2^64 of their map outputs' digests."""

    runs: list[Run]
    input_digest: int
    bytes: int  # Total size of the runs.


class Lost(msgspec.Struct, frozen=True):
    """The reason that one map's output is lost."""

    kind: LossKind
    message: str


class _Budget:
    """The remaining memory budget for fetched data. Thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self._left = bytes_max
        self._lock = threading.Lock()

    def take(self, count: int) -> bool:
        with self._lock:
            if count > self._left:
                return False
            self._left -= count
            return True


class Fetch(msgspec.Struct):
    """The state of one `fetch_runs` call, shared by its threads."""

    outputs: MapOutputs
    reducer: int
    job: JobId
    stage: StageName
    limits: ShufflePlan
    scratch: Path
    cluster_token: str
    certificates: Certificates | None
    progress: Callable[[], None]
    budget: _Budget
    runs: list[Run | None]
    lost: dict[int, Lost] = msgspec.field(default_factory=dict)

    def attempt(self, number: int) -> AttemptId:
        return AttemptId(self.job, self.stage, number, self.outputs.attempt[number])


def fetch_runs(
    outputs: MapOutputs,
    reducer: int,
    numbers: range | None = None,
    *,
    own_directory: str,
    blocks_root: Path,
    job: JobId,
    stage: StageName,
    cluster_token: str,
    certificates: Certificates | None = None,
    plan: ShufflePlan,
    scratch: Path,
    progress: Callable[[], None] = lambda: None,
) -> FetchedRuns:
    """Fetch partition `reducer` from all map outputs of `stage`, or only from the maps in `numbers`.

    Empty map outputs have no file and produce no run. Runs may be stored in `scratch`, so keep it until they have been
    read. `progress` is called, possibly from other threads, whenever data arrives.

    Raises LostOutput, Denied, or OSError from the local disk.
    """
    count = len(outputs.owner)
    if numbers is None:
        numbers = range(count)
    fetch = Fetch(
        outputs=outputs,
        reducer=reducer,
        job=job,
        stage=stage,
        limits=plan,
        scratch=scratch,
        cluster_token=cluster_token,
        certificates=certificates,
        progress=progress,
        budget=_Budget(plan.fetch_bytes_max),
        runs=[None] * count,
    )
    remote: dict[int, list[int]] = {}
    for number in numbers:
        if not outputs.bytes[number]:
            continue
        owner = outputs.owner[number]
        if outputs.owners[owner].directory == own_directory:
            _fetch_local(fetch, number, blocks_root)
        elif not outputs.owners[owner].address:
            fetch.lost[number] = Lost(LossKind.MISSING, "its worker left while the output was not needed")
        else:
            remote.setdefault(owner, []).append(number)
    _raise_lost(fetch)  # Fail before contacting other workers.
    if remote:
        fetch_remote(fetch, remote)
    _raise_lost(fetch)
    runs = [run for run in fetch.runs if run is not None]
    assert len(runs) == sum(1 for number in numbers if outputs.bytes[number])
    digest = sum(outputs.digest[number] for number in numbers) % (1 << 64)
    return FetchedRuns(runs, digest, sum(map(_size_of, runs)))


def _size_of(run: Run) -> int:
    assert isinstance(run, BytesRun | FileRun)
    return run.length


def _raise_lost(fetch: Fetch) -> None:
    """Raise LostOutput for any missing outputs, otherwise for corrupt ones, otherwise for unreachable ones."""
    for kind in (LossKind.MISSING, LossKind.CORRUPT, LossKind.UNREACHABLE):
        numbers = sorted(number for number, lost in fetch.lost.items() if lost.kind is kind)
        if numbers:
            raise LostOutput([fetch.attempt(number) for number in numbers], kind, fetch.lost[numbers[0]].message)


def _fetch_local(fetch: Fetch, number: int, root: Path) -> None:
    token = Token(fetch.outputs.token[number])
    path = block_path(root, fetch.attempt(number), token)
    try:
        index = read_index(path)
        if index.digest != fetch.outputs.digest[number]:
            raise CorruptData(f"{path}: digest does not match the recorded one", path=str(path))
        length = index.lengths[fetch.reducer]
        peak = batch_peak(index, fetch.reducer)
        if length == 0 or (length <= _COPIED_BYTES_MAX and fetch.budget.take(length)):
            fetch.runs[number] = BytesRun(read_partition_bytes(path, fetch.reducer, index), str(path), peak)
        else:
            check_partition(path, index, fetch.reducer)
            fetch.runs[number] = FileRun(path, index.offsets[fetch.reducer], length, peak)
        fetch.progress()
    except FileNotFoundError:
        fetch.lost[number] = Lost(LossKind.MISSING, f"{path} does not exist")
    except (CorruptData, IndexError) as error:
        fetch.lost[number] = Lost(LossKind.CORRUPT, str(error))


T = TypeVar("T")
_STREAMS_MAX = 4  # Workers fetched from concurrently.
_BACKOFF_S = 0.05
_BACKOFF_S_MAX = 1.0
_CONNECT_SHARE = 0.4  # Of shuffle.fetch_timeout_ms. A firewall that drops packets is detected only by this timeout.
_DAMAGED_MAX = 2  # Checksum mismatches per partition. One may be a network error; two indicate a corrupt file.


def fetch_remote(fetch: Fetch, numbers: dict[int, list[int]]) -> None:
    """Fetch from other workers into `fetch.runs` and `fetch.lost`. Raises Denied.

    `numbers` lists the maps of each owner.
    """

    def fetch_from(owner: int) -> None:
        _Source(fetch, owner).fetch(numbers[owner])

    if len(numbers) == 1:
        (owner,) = numbers
        fetch_from(owner)
    else:
        with ThreadPoolExecutor(min(_STREAMS_MAX, len(numbers)), "fetch") as pool:
            list(pool.map(fetch_from, numbers))  # Reading the results raises the threads' errors.


class _Source:
    """A fetcher for all map outputs on one worker, using one connection at a time."""

    def __init__(self, fetch: Fetch, owner: int) -> None:
        self._fetch = fetch
        self._owner = owner
        self._address = fetch.outputs.owners[owner].address
        self._damaged: dict[int, int] = {}
        self._spill = fetch.scratch / f"fetch-{owner}.run"

    def fetch(self, numbers: list[int]) -> None:
        """Record a run for each map, or the reason that its output is lost."""
        import http.client  # Slow to import, and needed only with more than one worker.

        tries = 0
        reason = ""
        todo = numbers
        while todo:
            if tries >= self._fetch.limits.fetch_retries_max:
                for number in todo:
                    self._fetch.lost[number] = Lost(LossKind.UNREACHABLE, f"{self._address}: {reason}")
                return
            if tries:
                time.sleep(min(_BACKOFF_S * 2 ** (tries - 1), _BACKOFF_S_MAX))
            tries += 1
            try:
                self._request(todo[:MAPS_MAX])
            except (OSError, http.client.HTTPException) as error:
                reason = f"{type(error).__name__}: {error}"
            left = [number for number in todo if self._fetch.runs[number] is None and number not in self._fetch.lost]
            if len(left) < len(todo):
                tries = 0
            todo = left

    def _new_connection(self) -> "http.client.HTTPConnection":
        import http.client

        host, _, port = self._address.rpartition(":")
        host = host.strip("[]")
        timeout_s = _CONNECT_SHARE * (self._fetch.limits.fetch_timeout_ms / 1000)
        if self._fetch.certificates is None:
            return http.client.HTTPConnection(host, int(port), timeout=timeout_s, blocksize=CHUNK_BYTES)
        context = client_context(self._fetch.certificates)
        return http.client.HTTPSConnection(host, int(port), timeout=timeout_s, blocksize=CHUNK_BYTES, context=context)

    def _request(self, numbers: list[int]) -> None:
        """Send one request and process the response. Raises OSError, HTTPException."""
        fetch = self._fetch
        connection = self._new_connection()
        try:
            connection.connect()
            connection.sock.settimeout(fetch.limits.fetch_timeout_ms / 1000)
            maps = [(number, fetch.outputs.attempt[number], fetch.outputs.token[number]) for number in numbers]
            query = BlocksRequest(
                job=fetch.job, stage=fetch.stage, reducer=fetch.reducer, maps=maps, rows_version=ROWS_VERSION
            )
            body = msgspec.msgpack.encode(query)
            connection.request("POST", PATH, body, {"Authorization": f"Bearer {fetch.cluster_token}"})
            response = connection.getresponse()
            if response.status in (401, 403):
                raise Denied(f"{self._address}: {response.status} {response.reason}", address=self._address)
            if response.status != 200:
                raise ConnectionError(f"{response.status} {response.reason}")
            for number in numbers:
                self._take(response, number)
        finally:
            connection.close()

    def _take(self, response: "http.client.HTTPResponse", number: int) -> None:
        """Read the part of the response for one map."""
        partition, status, length, checksum, digest, peak = HEADER.unpack(_header(response))
        if partition != number:
            raise ConnectionError(f"requested map {number}, got {partition}")
        fetch = self._fetch
        if status != Status.OK:
            if status == Status.MISSING:
                kind = LossKind.MISSING
            else:
                kind = LossKind.CORRUPT
            fetch.lost[number] = Lost(kind, f"{self._address} has no complete output of map {number}")
            return
        run, received_checksum = self._keep(response, length, peak)
        fetch.progress()
        if digest != fetch.outputs.digest[number]:
            fetch.lost[number] = Lost(LossKind.CORRUPT, f"{self._address}: map {number} is not the recorded output")
        elif received_checksum == checksum:
            fetch.runs[number] = run
        else:
            self._damaged[number] = self._damaged.get(number, 0) + 1
            if self._damaged[number] >= _DAMAGED_MAX:
                fetch.lost[number] = Lost(LossKind.CORRUPT, f"{self._address}: map {number} has a wrong checksum")

    def _keep(self, response: "http.client.HTTPResponse", length: int, peak: int) -> tuple[Run, int]:
        """Read a partition into memory or to disk. Return the run and its checksum."""
        checksum = 0
        if length == 0 or self._fetch.budget.take(length):
            data = memoryview(pa.allocate_buffer(length))  # A bytearray would be zero-filled first.
            for start in range(0, length, CHUNK_BYTES):
                chunk = data[start : start + CHUNK_BYTES]
                _fill(response, chunk)
                checksum = crc32(chunk, checksum)
                self._fetch.progress()
            return BytesRun(data, self._address, peak), checksum
        buffer = memoryview(bytearray(min(length, CHUNK_BYTES)))
        _on_disk(lambda: make_directories(self._spill.parent, levels=2))  # <job>/<slot>
        file = _on_disk(open_named, self._spill, "a")
        try:
            offset = file.tell()
            for start in range(0, length, CHUNK_BYTES):
                chunk = buffer[: length - start]
                _fill(response, chunk)
                checksum = crc32(chunk, checksum)
                _on_disk(file.write, chunk)
                self._fetch.progress()
        finally:
            _on_disk(file.close)
        return FileRun(self._spill, offset, length, peak), checksum


def _on_disk(action: Callable[..., T], *arguments: object) -> T:
    """Run a local disk operation, converting OSError to StorageFailed so that the remote worker is not blamed."""
    try:
        return action(*arguments)
    except OSError as error:
        raise StorageFailed(str(error)) from error


def _header(response: "http.client.HTTPResponse") -> bytearray:
    header = bytearray(HEADER.size)
    _fill(response, memoryview(header))
    return header


def _fill(response: "http.client.HTTPResponse", buffer: memoryview) -> None:
    """Fill `buffer` from the response. Raises IncompleteRead if the response is truncated."""
    while buffer:
        count = response.readinto(buffer)
        if not count:
            from http.client import IncompleteRead

            raise IncompleteRead(b"", len(buffer))
        buffer = buffer[count:]
