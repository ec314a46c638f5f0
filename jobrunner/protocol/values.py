"""Base classes of messages, and types shared by several protocols."""

import re
from enum import IntEnum, StrEnum
from typing import Annotated

import msgspec

from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Natural

Positive = Annotated[int, msgspec.Meta(ge=1)]
Time = Annotated[str, msgspec.Meta(extra_json_schema={"format": "date-time"})]  # See support.system.clock.rfc3339.


class Value(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of structs nested in messages."""


class Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag=True, tag_field="type"):
    """A request, response or push, tagged with its class name."""


class TaskKind(StrEnum):
    """The kind of work that an attempt does. All kinds but map and reduce are commit tasks."""

    SETUP = "setup"
    MAP = "map"
    REDUCE = "reduce"
    PUBLISH = "publish"
    RETRACT = "retract"  # Makes sure that the output is never published, or finds that it already is.
    CLEANUP = "cleanup"


class Priority(StrEnum):
    """A job's rank among the jobs of the same user."""

    VERY_HIGH = "very-high"
    HIGH = "high"
    NORMAL = "normal"
    LOW = "low"
    VERY_LOW = "very-low"


def parse_priority(text: str) -> Priority:
    """Parse a priority name. Raises SpecError."""
    try:
        return Priority(text)
    except ValueError:
        raise SpecError(f"the priority must be one of {', '.join(Priority)}, not {text!r}") from None


DEFAULT_QUEUE = "default"
MAIN_OUTPUT = "main"  # The output that every job has.
FIELDS_OUTPUT = "jobrunner-fields"  # The field names of a materialized dataset. Only final stages write it.

# The reserved output in which a merge's tasks list the files that they replace.
FOOTPRINT = "_footprint"

# The reserved named output for kept bad records. It always has its own subdirectory.
BAD_RECORDS = "_bad_records"

BAD_RECORDS_NAME = "bad_records"  # The name under which `open_output` reads that output.

# Their rows are lines of JSON, and not part of the job's result.
RESERVED_OUTPUTS = (BAD_RECORDS, FOOTPRINT)

# Lowercase: some file systems ignore case.
OUTPUT_NAME = re.compile(r"(?!part-)[a-z0-9][a-z0-9_-]{0,63}")

OUTPUT_NAME_RULE = "up to 64 lowercase letters, digits, _ and -, not starting with _, - or part-"


# A label selector in Ray's syntax, as pairs that are sorted by key.
Labels = tuple[tuple[str, str], ...]


class ResourceRequest(Value, frozen=True, omit_defaults=True):
    """The resources that a task requests. 0 means the default share of one slot."""

    milli_cpus: int = 0
    memory_bytes: int = 0
    milli_gpus: int = 0  # A multiple of 1,000, or a part of one device.
    labels: Labels = ()  # Selects the nodes of elastic workers. Other workers ignore it.

    def __str__(self) -> str:
        """Format for display, such as "4 cpus, 8 GiB and 1 gpu"."""
        parts = []
        if self.milli_cpus:
            parts.append(_amount(self.milli_cpus / 1000, "cpu"))
        if self.memory_bytes:
            parts.append(f"{self.memory_bytes / (1 << 30):.3g} GiB")
        if self.milli_gpus:
            parts.append(_amount(self.milli_gpus / 1000, "gpu"))
        parts += [f"the label {key}={value}" for key, value in self.labels]
        if len(parts) < 2:
            return "".join(parts)
        return f"{', '.join(parts[:-1])} and {parts[-1]}"


def _amount(number: float, unit: str) -> str:
    if number == 1:
        return f"1 {unit}"
    return f"{number:g} {unit}s"


class Place(Value, frozen=True, array_like=True):
    """Where an attempt runs. Unlike a session, a place is the same after its worker has been restarted."""

    machine: str
    part: str = ""  # One of the machine's workers or sets of GPUs, or "" for the whole machine.


class ReservedSlot(Value, frozen=True):
    """What an external scheduler, such as Ray, reserves for each slot of an elastic worker."""

    request: ResourceRequest  # Of the tasks that need a slot, the worker runs only those with exactly this request.
    memory_bytes: int  # The memory limit of each attempt.
    retry_bytes_max: int  # A task that exceeds its limit is retried with a larger reservation, up to this size.
    place: Place


class Capacity(Value, frozen=True, omit_defaults=True):
    """A worker's total resources. 0 CPUs or memory means unknown, and satisfies any request."""

    milli_cpus: int = 0
    memory_bytes: int = 0
    gpus: int = 0
    reserved: ReservedSlot | None = None  # Set for an elastic worker, whose number of slots varies from 0 upward.


class AttemptSize(Value, frozen=True, omit_defaults=True):
    """The worker resources that an attempt occupies. `memory_bytes` is its limit, or 0 for the default."""

    slots: int = 1
    memory_bytes: int = 0
    milli_gpus: int = 0


class IsolationLevel(IntEnum):
    """Which functions of an attempt run in child processes, besides those with a timeout."""

    NONE = 0
    SEQUENTIAL = 1  # Those that make one call at a time anyway, or the stage's only function.
    ALL = 2


class EndCause(StrEnum):
    """The reason why an attempt ended."""

    DONE = "done"
    EXCEPTION = "exception"  # User code raised an exception, or called sys.exit.
    FATAL = "fatal"  # User code raised NonRetryableError, which fails the job immediately.
    SIGNAL = "signal"  # A signal killed the process, such as a segmentation fault.
    EXITED = "exited"  # The process exited before the attempt was done.
    MEMORY = "memory"
    TIMEOUT = "timeout"  # No progress for attempt.timeout_ms.
    STORAGE = "storage"  # The worker could not read or write: a full disk, or no permission.
    INPUT_CHANGED = "input_changed"  # An input file changed after the job was planned.
    NO_ACCESS = "no_access"  # The attempt did not start, because its worker cannot access one of the job's paths.
    LOST_WORKER = "lost_worker"
    LOST_INPUT = "lost_input"  # Required map output was lost.
    PREEMPTED = "preempted"
    UNSTARTED = "unstarted"  # Withdrawn before it started. Such an attempt appears in no status or history.
    SUPERSEDED = "superseded"  # Another attempt of the task has won.
    OPERATOR = "operator"  # The job was killed, or has failed.


# The end causes that count toward the task's failure limit.
COUNTS_AS_FAILURE = frozenset(
    {EndCause.EXCEPTION, EndCause.FATAL, EndCause.SIGNAL, EndCause.EXITED, EndCause.MEMORY, EndCause.TIMEOUT,
     EndCause.STORAGE, EndCause.INPUT_CHANGED}
)  # fmt: skip
FAILS_JOB = frozenset({EndCause.FATAL, EndCause.INPUT_CHANGED})  # Causes that fail the job immediately.


# A job's paths are indexed: the output first, then the inputs. Sets of paths are bit masks.
OUTPUT_PATH = 0

INPUT_PATHS_MAX = 24


class InputPath(Value, frozen=True, array_like=True):
    """A contiguous range of input files, usually one directory, read by maps `first` to `last - 1`."""

    url: str  # For display, with secrets masked.
    file: int  # Index of the first file in the plan.
    first: int
    last: int


class DenialKind(StrEnum):
    """The reason why a worker cannot access a path."""

    DEFINITE = "definite"  # The path is missing, is on other storage, or the worker lacks permission.
    CHANGED = "changed"  # An input file differs from the one that the submitter saw.
    MISSING = "missing"  # An input file was deleted, or is not mounted.
    TEMPORARY = "temporary"  # The storage is not responding.


class OutputFile(Value, frozen=True, omit_defaults=True):
    """A closed and synced file written by an attempt. `file` is also its name in the final output.

    For outputs with rows, `types` and `schema` are set only on the attempt's first file of each output.
    """

    output: str  # The name of one of the job's outputs, or of RESERVED_OUTPUTS.
    file: str
    records: int
    bytes: int
    checksum: str  # "algorithm:hex", such as "crc32:0a1b2c3d".
    types: str = ""  # Column types of keys and values as JSON. "" if the format does not separate the two.
    schema: str = ""  # Column types of a table as JSON. All tables of an output must share one schema.
    count: int = 0  # If not 0, this entry summarizes that many files (see commit/listing.py).


class HostInfo(Value, frozen=True):
    """The host of a process. Two processes see each other's pids if `boot_id` and `pid_namespace` are equal."""

    hostname: str
    boot_id: str
    pid_namespace: str


class WorkerLoad(Value, frozen=True):
    """A worker's resource usage and its host's free resources. 0 means unknown."""

    memory_bytes: int = 0  # Used by the agent and all its child processes.
    memory_max_bytes: int = 0
    disk_free_bytes: int = 0  # On the file system of the worker's directory.
    disk_total_bytes: int = 0
    load: float = 0.0  # One-minute load average.


# Added per row when partitions are ranked, because the rows of a hot key compress well.
ROW_COST_BYTES = 32

# Partitions reported per attempt, largest first. Totals are exact up to this many reducers.
PARTITIONS_MAX = 32

KEYS_MAX = 16  # Keys reported per attempt.
SHOWN_MAX = 10  # Partitions and keys that `status` shows.


class PartitionWeight(Value, array_like=True, frozen=True):
    """The size of a partition in one map output: bytes in the block file, and rows after combining."""

    partition: int
    bytes: int
    rows: int


class KeyWeight(Value, array_like=True, frozen=True):
    """Approximate number of map output rows for a key. `key` is its repr, possibly truncated."""

    key: str
    rows: int


class Weights(Value, frozen=True):
    """The heaviest partitions and keys of one map attempt, in descending order."""

    partitions: tuple[PartitionWeight, ...] = ()
    keys: tuple[KeyWeight, ...] = ()


class BalancingRule(Value, frozen=True, omit_defaults=True):
    """How the partitions of a reduce stage may be distributed over its tasks. See `protocol/balancing.py`.

    If `task_bytes_min` is 0, the number of tasks is fixed. Otherwise the stage gets one task per `task_bytes_max` of
    input, and more tasks to fill its `slots` as long as each still has `task_bytes_min`.
    """

    task_bytes_min: Natural = 0
    task_bytes_max: Positive = 1
    slots: Natural = 0  # 0: unknown.
    # The join sides that may be split while the other side is replicated. Each lists indexes into the stage's edges.
    sides: tuple[tuple[int, ...], ...] = ()

    @property
    def coalesces(self) -> bool:
        return self.task_bytes_min > 0


class PartitionShare(Value, frozen=True, omit_defaults=True):
    """An attempt's input: the partitions [reducer, reducer + partitions) of the upstream tasks [first, last)."""

    reducer: int
    first: int
    last: int
    partitions: int = 1


def heaviest_partitions(lengths: list[int], rows: list[int]) -> tuple[PartitionWeight, ...]:
    """Return the non-empty partitions of one map output that are the most work to read."""
    non_empty = [partition for partition, count in enumerate(rows) if count]
    non_empty.sort(key=lambda partition: -(lengths[partition] + ROW_COST_BYTES * rows[partition]))
    heaviest = non_empty[:PARTITIONS_MAX]
    return tuple(PartitionWeight(partition, lengths[partition], rows[partition]) for partition in heaviest)


class LogChunk(Value, frozen=True):
    """A chunk of an attempt's log that starts at byte `offset`. `total` is the log's current size."""

    data: bytes
    offset: int
    total: int
    origin: str = "worker"  # Or "store" (`worker.logs_url`), or "tail" (what the masters keep of a failed attempt).

    def http_headers(self) -> dict[str, str]:
        values = {"from": self.origin, "offset": self.offset, "size": self.total}
        return {f"jobrunner-log-{name}": str(value) for name, value in values.items()}
