"""Fetches one reducer's partition of every map output, as sorted runs in the order of maps. Runs in a slot.

    on this worker's disk   read small partitions; check large ones, and map them into memory later
    on other workers        one request to each worker for all its maps, over HTTP

Up to fetch_bytes_max stay in memory, and the rest goes to the scratch directory. All bytes are compared with the
checksum in the block's index, and all indexes with the digest that the masters recorded.

A worker that does not answer is asked up to fetch_retries_max times without progress. Failures are reported as
LostOutput, so the map runs again and the reducer is not blamed.
"""

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec
import pyarrow as pa

from jobrunner.checksum import crc32
from jobrunner.errors import CorruptData, Denied, JobrunnerError, StorageFailed
from jobrunner.files import open_named
from jobrunner.ids import AttemptId, JobId, StageName, Token
from jobrunner.protocol.worker import LossKind, MapOutputs
from jobrunner.rpc.tls import Certificates, client_context
from jobrunner.shuffle.files.blocks import (
    CHUNK_BYTES,
    HEADER,
    MAPS_MAX,
    PATH,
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

if TYPE_CHECKING:
    import http.client

_COPIED_BYTES_MAX = 1 << 20  # Larger partitions on the local disk are mapped into memory instead.


class LostOutput(JobrunnerError):
    """Map outputs that cannot be read, all for the same reason."""

    def __init__(self, lost: Sequence[AttemptId], kind: LossKind, message: str) -> None:
        super().__init__(f"{len(lost)} map outputs {kind}: {message}")
        self.lost = tuple(lost)
        self.kind = kind


class FetchedRuns(msgspec.Struct, frozen=True):
    """Runs in the order of maps, and the sum modulo 2^64 of the digests of their map outputs."""

    runs: list[Run]
    input_digest: int
    bytes: int  # Size of all runs.


class Lost(msgspec.Struct, frozen=True):
    """Why the output of one map is lost."""

    kind: LossKind
    message: str


class _Budget:
    """Counts the bytes that may still be kept in memory. Thread-safe."""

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
    """State of one call of `fetch_runs`, shared by its threads."""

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
    """Fetch the partition `reducer` of all map outputs of `stage`, or of the maps in `numbers`.

    Map outputs of 0 bytes have no file and give no run. Runs may be in `scratch`, so keep it until they are read.
    `progress` is called from any thread whenever bytes arrive.

    Raises LostOutput, Denied, and OSError of the local disk.
    """
    count = len(outputs.owner)
    numbers = range(count) if numbers is None else numbers
    fetch = Fetch(
        outputs,
        reducer,
        job,
        stage,
        plan,
        scratch,
        cluster_token,
        certificates,
        progress,
        _Budget(plan.fetch_bytes_max),
        [None] * count,
    )
    remote: dict[int, list[int]] = {}
    for number in numbers:
        if not outputs.bytes[number]:
            continue
        owner = outputs.owner[number]
        if outputs.owners[owner].directory == own_directory:
            _fetch_local(fetch, number, blocks_root)
        elif not outputs.owners[owner].address:
            fetch.lost[number] = Lost(LossKind.MISSING, "it went with its worker when nobody needed it")
        else:
            remote.setdefault(owner, []).append(number)
    _raise_lost(fetch)  # Before asking other workers.
    if remote:
        fetch_remote(fetch, remote)
    _raise_lost(fetch)
    runs = [run for run in fetch.runs if run is not None]
    assert len(runs) == sum(outputs.bytes[number] > 0 for number in numbers)
    digest = sum(outputs.digest[number] for number in numbers) & ((1 << 64) - 1)
    return FetchedRuns(runs, digest, sum(map(_size_of, runs)))


def _size_of(run: Run) -> int:
    assert isinstance(run, BytesRun | FileRun)
    return run.length if isinstance(run, FileRun) else len(run.data)


def _raise_lost(fetch: Fetch) -> None:
    """Raise LostOutput for maps whose output is gone or damaged, or else for those that cannot be reached."""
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
            raise CorruptData(f"{path}: its digest is not the recorded one", path=str(path))
        length, peak = index.lengths[fetch.reducer], batch_peak(index, fetch.reducer)
        if length == 0 or (length <= _COPIED_BYTES_MAX and fetch.budget.take(length)):
            fetch.runs[number] = BytesRun(read_partition_bytes(path, fetch.reducer, index), str(path), peak)
        else:
            check_partition(path, index, fetch.reducer)
            fetch.runs[number] = FileRun(path, index.offsets[fetch.reducer], length, peak)
        fetch.progress()
    except FileNotFoundError:
        fetch.lost[number] = Lost(LossKind.MISSING, f"{path} is not there")
    except (CorruptData, IndexError) as error:
        fetch.lost[number] = Lost(LossKind.CORRUPT, str(error))


# --- map output of other workers --------------------------------------------------------------------------------------


T = TypeVar("T")
_STREAMS_MAX = 4  # Workers that are asked at the same time.
_BACKOFF_S, _BACKOFF_S_MAX = 0.05, 1.0
_CONNECT_S = 4.0  # A firewall that drops packets shows only by this timeout.
_DAMAGED_MAX = 2  # Wrong checksums of one partition. After one, the network may be at fault; after two, it is the file.


def fetch_remote(fetch: Fetch, numbers: dict[int, list[int]]) -> None:
    """Fetch from other workers. `numbers` has the maps of each owner. Fills in `fetch.runs` and `fetch.lost`.

    Raises Denied.
    """
    if len(numbers) == 1:
        for owner, of_owner in numbers.items():
            _Source(fetch, owner).fetch(of_owner)
    else:
        with ThreadPoolExecutor(min(_STREAMS_MAX, len(numbers)), "fetch") as pool:
            list(pool.map(lambda item: _Source(fetch, item[0]).fetch(item[1]), numbers.items()))


class _Source:
    """Fetches all maps of one worker, over one connection at a time."""

    def __init__(self, fetch: Fetch, owner: int) -> None:
        self._fetch = fetch
        self._owner = owner
        self._address = fetch.outputs.owners[owner].address
        self._damaged: dict[int, int] = {}
        self._spill = fetch.scratch / f"fetch-{owner}.run"

    def fetch(self, numbers: list[int]) -> None:
        """Fill in the run of each map, or why it is lost."""
        import http.client  # Slow to import, and only needed if there is another worker.

        tries, reason = 0, ""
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
                self._ask(todo[:MAPS_MAX])
            except (OSError, http.client.HTTPException) as error:
                reason = f"{type(error).__name__}: {error}"
            left = [number for number in todo if self._fetch.runs[number] is None and number not in self._fetch.lost]
            if len(left) < len(todo):
                tries = 0
            todo = left

    def _ask(self, numbers: list[int]) -> None:
        """Send one request and take what arrives. Raises OSError, HTTPException."""
        import http.client

        fetch = self._fetch
        host, _, port = self._address.rpartition(":")
        timeout_s = fetch.limits.fetch_timeout_ms / 1000
        connection = (
            http.client.HTTPConnection(host.strip("[]"), int(port), timeout=timeout_s, blocksize=CHUNK_BYTES)
            if fetch.certificates is None
            else http.client.HTTPSConnection(
                host.strip("[]"), int(port), timeout=timeout_s, blocksize=CHUNK_BYTES,
                context=client_context(fetch.certificates),
            )
        )  # fmt: skip
        try:
            connection.timeout = min(timeout_s, _CONNECT_S)
            connection.connect()
            connection.sock.settimeout(timeout_s)
            maps = [(number, fetch.outputs.attempt[number], fetch.outputs.token[number]) for number in numbers]
            body = msgspec.msgpack.encode(BlocksRequest(fetch.job, fetch.stage, fetch.reducer, maps))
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
        """Read the answer for one map."""
        partition, status, length, checksum, digest, peak = HEADER.unpack(_header(response))
        if partition != number:
            raise ConnectionError(f"asked for map {number}, got {partition}")
        fetch = self._fetch
        if status != Status.OK:
            kind = LossKind.MISSING if status == Status.MISSING else LossKind.CORRUPT
            fetch.lost[number] = Lost(kind, f"{self._address} has no whole output of map {number}")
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
        """Read a partition into memory or to disk. Return it as a run, and its checksum."""
        checksum = 0
        if length == 0 or self._fetch.budget.take(length):
            data = memoryview(pa.allocate_buffer(length))  # A bytearray would first be filled with zeros.
            for start in range(0, length, CHUNK_BYTES):
                piece = data[start : start + CHUNK_BYTES]
                _fill(response, piece)
                checksum = crc32(piece, checksum)
                self._fetch.progress()
            return BytesRun(data, self._address, peak), checksum
        room = memoryview(bytearray(min(length, CHUNK_BYTES)))
        file = _on_disk(open_named, self._spill, "a")
        try:
            offset = file.tell()
            for start in range(0, length, CHUNK_BYTES):
                piece = room[: length - start]
                _fill(response, piece)
                checksum = crc32(piece, checksum)
                _on_disk(file.write, piece)
                self._fetch.progress()
        finally:
            _on_disk(file.close)
        return FileRun(self._spill, offset, length, peak), checksum


def _on_disk(action: Callable[..., T], *arguments: object) -> T:
    """Call a function that uses the local disk.

    Turn its OSError into StorageFailed, as the other worker is not to blame.
    """
    try:
        return action(*arguments)
    except OSError as error:
        raise StorageFailed(str(error)) from error


def _header(response: "http.client.HTTPResponse") -> bytearray:
    header = bytearray(HEADER.size)
    _fill(response, memoryview(header))
    return header


def _fill(response: "http.client.HTTPResponse", room: memoryview) -> None:
    """Read until `room` is full. Raises IncompleteRead if the answer ends early."""
    while room:
        count = response.readinto(room)
        if not count:
            from http.client import IncompleteRead

            raise IncompleteRead(b"", len(room))
        room = room[count:]
