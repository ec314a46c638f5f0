"""The locations of a stage's map outputs: their encoding, and a worker's copy of them.

Every worker needs every location, so the leader encodes the whole table once and sends the same bytes to all workers,
in parts that fit in a message. After that, a worker asks only for the rows (one per map) changed since its version.

A column is stored as byte planes: the lowest byte of each value, then the next byte of each, and so on. The high planes
are nearly constant, so a row takes about 11 bytes, 8 of them for its digest.
"""

import zlib
from array import array
from collections.abc import Iterable

import msgspec

from jobrunner.protocol.worker import BlockOwner, GetMapOutputs, MapOutputs, MapOutputsPart, OutputPlace
from jobrunner.support.encoding.integers import from_little_endian, little_endian
from jobrunner.support.ids import JobId, SessionId, StageName

MISSING = BlockOwner(SessionId(0), "", "", OutputPlace.MISSING)
IN_CHECKPOINT = BlockOwner(SessionId(0), "", "", OutputPlace.CHECKPOINT)
_VALUE_BYTES = 8


class EncodedRows(msgspec.Struct, frozen=True, array_like=True):
    """Rows of a stage's table of outputs. All `bytes` fields are columns from `pack_column`, except `digest`."""

    version: int  # The table's version after these rows are applied.
    count: int
    partition: bytes | None  # The map number of each row, or None if the rows are the whole table.
    owners: list[tuple[SessionId, str, str]]  # The live sessions in `owner`, with their directories and addresses.
    fallback: OutputPlace  # The place of an output whose owner is not in `owners`.
    is_done: bytes  # 0 if the task must run again. Its output is then missing, whoever its owner is.
    owner: bytes  # The session id of the worker that stores the output.
    attempt: bytes
    token: bytes  # The attempt's fencing token.
    size_bits: bytes  # The bit length of the output's size. The exact size would make a row a quarter larger.
    digest: bytes  # Uncompressed little-endian values, since hashes do not compress.


def pack_column(column: "array[int]") -> bytes:
    """Encode unsigned integers as compressed byte planes, without the high planes that are all zero."""
    data = little_endian(column)
    planes = [data[position :: column.itemsize] for position in range(column.itemsize)]
    zeros = bytes(len(column))
    while planes and planes[-1] == zeros:
        planes.pop()
    if not planes:
        return b""
    # Run-length encoding suffices for byte planes.
    compressor = zlib.compressobj(level=1, strategy=zlib.Z_RLE)
    return compressor.compress(b"".join(planes)) + compressor.flush()


def pack_sizes(sizes: Iterable[int]) -> bytes:
    return pack_column(array("B", bytes(map(int.bit_length, sizes))))


def _unpack_column(packed: bytes, count: int) -> list[int]:
    data = bytearray(_VALUE_BYTES * count)
    if packed:
        planes = zlib.decompress(packed)
        for position, start in enumerate(range(0, len(planes), count)):
            data[position::_VALUE_BYTES] = planes[start : start + count]
    return from_little_endian("Q", data).tolist()


def part_at_offset(data: bytes, checksum: int, offset: int, *, bytes_max: int, is_newest: bool) -> MapOutputsPart:
    """Return the chunk of `data` at `offset`. `data` is EncodedRows as msgpack, and `checksum` is its CRC-32."""
    part = data[offset : offset + bytes_max]
    return MapOutputsPart(data=part, offset=offset, total=len(data), checksum=checksum, is_newest=is_newest)


class MapOutputsReader:
    """A worker's copy of the locations of one stage's outputs. It performs no I/O.

    To update it, send `request(version)` to the leader and pass the response to `add`, until that returns True. Only
    one request may be outstanding.
    """

    def __init__(self, job: JobId, stage: StageName) -> None:
        self.outputs: MapOutputs | None = None  # An update replaces this object instead of mutating it.
        self._job = job
        self._stage = stage
        self._table: MapOutputs | None = None  # The working copy. It becomes `outputs` when an update completes.
        self._received = bytearray()
        self._checksum = 0

    def request(self, version: int) -> GetMapOutputs:
        """Return the next request of an update to at least `version`."""
        known_version = None
        if self._table is not None:
            known_version = self._table.version
        return GetMapOutputs(self._job, self._stage, version, known=known_version, offset=len(self._received))

    def add(self, part: MapOutputsPart) -> bool:
        """Process a response. Return True if `outputs` is now as new as the leader's table."""
        if part.offset == 0:
            self._received.clear()
            self._checksum = part.checksum
        elif part.checksum != self._checksum or part.offset != len(self._received):
            # The table was encoded again, possibly by a new leader.
            self._received.clear()
            return False
        self._received += part.data
        if len(self._received) < part.total:
            return False
        rows = msgspec.msgpack.decode(self._received, type=EncodedRows)
        self._received = bytearray()
        self._table = _with_rows(self._table, rows)
        if part.is_newest:
            self.outputs = self._table
        return part.is_newest


def _with_rows(table: MapOutputs | None, rows: EncodedRows) -> MapOutputs:
    owners: dict[BlockOwner, int] = {}
    if table is not None and rows.partition is not None:
        if not rows.count:
            return table
        owners = {owner: number for number, owner in enumerate(table.owners)}

    owner = _owner_column(rows, owners)
    attempt = _unpack_column(rows.attempt, rows.count)
    token = _unpack_column(rows.token, rows.count)
    size = [(1 << bits) - 1 for bits in _unpack_column(rows.size_bits, rows.count)]
    digest = from_little_endian("Q", rows.digest).tolist()

    if rows.partition is not None:
        assert table is not None, "the leader sends changes only to a worker that has the table"
        partitions = _unpack_column(rows.partition, rows.count)
        owner = _patched(table.owner, partitions, owner)
        attempt = _patched(table.attempt, partitions, attempt)
        token = _patched(table.token, partitions, token)
        size = _patched(table.bytes, partitions, size)
        digest = _patched(table.digest, partitions, digest)

    return MapOutputs(
        version=rows.version, owners=list(owners), owner=owner, attempt=attempt, token=token, digest=digest, bytes=size
    )


def _owner_column(rows: EncodedRows, owners: dict[BlockOwner, int]) -> list[int]:
    """Return the position in `owners` of each row's owner, adding the owners that are new."""
    number_of: dict[int, int] = {}
    for id, directory, address in rows.owners:
        number_of[id] = owners.setdefault(BlockOwner(id, directory, address), len(owners))
    fallback = MISSING
    if rows.fallback is OutputPlace.CHECKPOINT:
        fallback = IN_CHECKPOINT
    sessions = _unpack_column(rows.owner, rows.count)
    column = []
    for session, is_done in zip(sessions, _unpack_column(rows.is_done, rows.count), strict=True):
        if not is_done:
            column.append(owners.setdefault(MISSING, len(owners)))
        elif session in number_of:
            column.append(number_of[session])
        else:
            column.append(owners.setdefault(fallback, len(owners)))
    return column


def _patched(column: list[int], partitions: Iterable[int], values: Iterable[int]) -> list[int]:
    patched = column.copy()
    for partition, value in zip(partitions, values, strict=True):
        patched[partition] = value
    return patched


# --- readers that wait ------------------------------------------------------------------------------------------------


def is_worth_fetching(outputs: MapOutputs, missing: Iterable[int]) -> bool:
    """Return whether any of the outputs that a reader lacks is now available."""
    return any(outputs.owners[outputs.owner[number]].place is not OutputPlace.MISSING for number in missing)


class ExpectedOwners(msgspec.Struct, frozen=True):
    """The owners of some maps' outputs, according to this version of a stage's locations."""

    stage: StageName
    version: int
    sessions: dict[int, SessionId]


def moved_outputs(outputs: MapOutputs, expected: ExpectedOwners) -> list[int]:
    """Return the maps whose output is no longer at its expected owner. Only newer locations can show a move."""
    if outputs.version <= expected.version:
        return []
    sessions = expected.sessions.items()
    return [number for number, session in sessions if outputs.owners[outputs.owner[number]].session != session]


def replaced_outputs(before: MapOutputs, after: MapOutputs, numbers: Iterable[int]) -> list[int]:
    """Return the maps in `numbers` whose rerun changed their output. A reader must not mix old and new output."""
    return [number for number in numbers if before.digest[number] != after.digest[number]]
