"""JobPlan: how a job will run, and its encoding as a blob.

The client makes the plan once. Workers fetch it by its hash. Masters never decode it, because SubmitJob has all that
they need.
"""

import hashlib
import sys
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate, chain
from operator import sub

import msgspec

from jobrunner.errors import CorruptData
from jobrunner.ids import Hash, StageName
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.values import InputPath, TaskKind
from jobrunner.spec.plan_values import CommitPlan, InputPlan, Piece, PlanValue, ShufflePlan

_PLAN_BYTES_MAX = 1 << 28  # After inflating.


class Splits(PlanValue, array_like=True, frozen=True):
    """The pieces of each map task, packed in columns, so that a million tasks take tens of kilobytes.

    Each column is a deflated array of 64-bit little-endian integers: the differences between neighbouring numbers.
    """

    ends: bytes  # For each split, the number of pieces up to its end.
    file: bytes  # This and the next two: for each piece, the field of `Piece`.
    start: bytes
    length: bytes

    @classmethod
    def pack(cls, splits: Iterable[list[Piece]]) -> "Splits":
        ends, file, start, length = array("q"), array("q"), array("q"), array("q")
        for split in splits:
            for piece in split:
                file.append(piece.file)
                start.append(piece.start)
                length.append(piece.length)
            ends.append(len(file))
        return cls(*map(_pack_column, (ends, file, start, length)))

    def __len__(self) -> int:
        return len(_columns(self)[0])

    def __getitem__(self, partition: int) -> list[Piece]:
        """Return the pieces of one split. The first call unpacks all columns."""
        ends, file, start, length = _columns(self)
        first = ends[partition - 1] if partition else 0
        return [Piece(file[row], start[row], length[row]) for row in range(first, ends[partition])]

    def reading(self, first: int, end: int) -> range:
        """Return the partitions that read files `first` to `end - 1`, which must not all be empty."""
        ends, file, _, _ = _columns(self)
        return range(bisect_right(ends, bisect_left(file, first)), bisect_left(ends, bisect_left(file, end)) + 1)

    def __iter__(self) -> Iterator[list[Piece]]:
        return (self[partition] for partition in range(len(self)))


def _pack_column(column: "array[int]") -> bytes:
    differences = array("q", map(sub, column, chain((0,), column)))
    if sys.byteorder == "big":
        differences.byteswap()
    return zlib.compress(differences.tobytes(), 1)


@lru_cache(maxsize=4)
def _columns(splits: Splits) -> "tuple[array[int], array[int], array[int], array[int]]":
    return (_unpack(splits.ends), _unpack(splits.file), _unpack(splits.start), _unpack(splits.length))


def _unpack(packed: bytes) -> "array[int]":
    differences = array("q", _inflate(packed))
    if sys.byteorder == "big":
        differences.byteswap()
    return array("q", accumulate(differences))


def _inflate(data: bytes) -> bytes:
    """Raises CorruptData if the data is damaged or larger than any plan."""
    inflater = zlib.decompressobj()
    try:
        whole = inflater.decompress(data, _PLAN_BYTES_MAX)
    except zlib.error as error:
        raise CorruptData(f"a plan that cannot be read: {error}") from None
    if not inflater.eof:
        raise CorruptData(f"a plan that is cut off, or larger than {_PLAN_BYTES_MAX} bytes")
    return whole


class AttemptPlan(PlanValue, frozen=True):
    """Limits of one attempt, from the `attempt` and `worker` settings."""

    timeout_ms: int
    import_timeout_ms: int
    log_bytes_max: int
    tail_bytes_max: int
    memory_bytes: int = 0  # 0 means the worker's memory divided by its slots.
    show_record: bool = True  # Whether masters may keep the beginning of a record that made an attempt fail.


class JobPlan(CommitPlan, frozen=True):
    """All that a worker needs to run any attempt of the job, except its code."""

    name: str
    code: Hash  # Names the blob of the code bundle.
    params: dict[str, str]
    splits: Splits  # One for each map task.
    stages: list[StageSpec]
    input: InputPlan
    shuffle: ShufflePlan
    attempt: AttemptPlan
    storage_config_dir: str = ""  # Has options and credentials of stores; "" means fsspec's default place.
    later_shuffles: tuple[ShufflePlan, ...] = ()  # Of steps 1, 2 ...; `shuffle` is that of step 0.
    more_inputs: tuple[InputPlan, ...] = ()  # Of inputs 1, 2 ...; `input` is input 0.
    brings_files: bool = False  # The job has side files, packages or state that no other job may see.
    input_paths: tuple[InputPath, ...] = ()
    seeds: tuple[int, ...] = ()  # Of the global random generators.

    def source_of(self, partition: int) -> int:
        """Return the index of the input that a split belongs to."""
        pieces = self.splits[partition]
        return self.inputs[pieces[0].file].source if pieces else 0

    def input_of(self, file: int) -> InputPlan:
        """Return how to read the file with this index."""
        source = self.inputs[file].source
        return self.more_inputs[source - 1] if source else self.input

    def step_of(self, stage: StageName) -> int:
        """Return the index of the step that a stage belongs to. Each step begins with its map stage."""
        names = [spec.name for spec in self.stages]
        return sum(spec.kind is TaskKind.MAP for spec in self.stages[: names.index(stage) + 1]) - 1

    def for_step(self, step: int) -> "JobPlan":
        """Return the plan for attempts of this step: `shuffle` is that of the step."""
        return msgspec.structs.replace(self, shuffle=self.later_shuffles[step - 1]) if step else self


_decoder = msgspec.msgpack.Decoder(JobPlan)
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def encode_plan(plan: JobPlan) -> bytes:
    """Encode and deflate a plan."""
    return zlib.compress(_encoder.encode(plan), 1)


def decode_plan(data: bytes) -> JobPlan:
    """Raises CorruptData, msgspec.MsgspecError."""
    return _decoder.decode(_inflate(data))


def blob_hash(data: bytes) -> Hash:
    """Return the name of a blob: the SHA-256 of its bytes, in hexadecimal."""
    return Hash(hashlib.sha256(data).hexdigest())
