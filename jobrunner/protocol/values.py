"""Base classes of messages, and values that several conversations use."""

from enum import StrEnum
from typing import Annotated

import msgspec

from jobrunner.errors import SpecError

Positive = Annotated[int, msgspec.Meta(ge=1)]


class Value(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A part of a message."""


class Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag=True, tag_field="type"):
    """A request, a reply or a push. Its tag is its class name."""


class TaskKind(StrEnum):
    """The kind of work that an attempt does. All kinds but map, merge and reduce are commit tasks."""

    SETUP = "setup"
    MAP = "map"
    MERGE = "merge"  # Folds a part of a skewed partition and leaves a block file, as a map does.
    REDUCE = "reduce"
    PUBLISH = "publish"
    RETRACT = "retract"
    CLEANUP = "cleanup"


class Priority(StrEnum):
    """Ranks a job among the jobs of its user."""

    VERY_HIGH = "very-high"
    HIGH = "high"
    NORMAL = "normal"
    LOW = "low"
    VERY_LOW = "very-low"


def parse_priority(text: str) -> Priority:
    """Raises SpecError."""
    try:
        return Priority(text)
    except ValueError:
        raise SpecError(f"priority: found {text!r}, allowed: {', '.join(Priority)}") from None


DEFAULT_QUEUE = "default"


class ResourceRequest(Value, frozen=True, omit_defaults=True):
    """What a task needs. 0: no more than a slot has."""

    milli_cpus: int = 0
    memory_bytes: int = 0
    gpus: int = 0

    def __str__(self) -> str:
        """Name it for people, such as "4 cpus, 8 GiB and 1 gpu"."""
        parts = [f"{self.milli_cpus / 1000:g} cpu{'s' if self.milli_cpus != 1000 else ''}"] if self.milli_cpus else []
        parts += [f"{self.memory_bytes / (1 << 30):.3g} GiB"] if self.memory_bytes else []
        parts += [f"{self.gpus} gpu{'s' if self.gpus > 1 else ''}"] if self.gpus else []
        return " and ".join([", ".join(parts[:-1]), parts[-1]] if len(parts) > 1 else parts)


class Capacity(Value, frozen=True, omit_defaults=True):
    """What a worker has for all its slots together. 0 processors or memory: not known, so that anything fits."""

    milli_cpus: int = 0
    memory_bytes: int = 0
    gpus: int = 0


class AttemptSize(Value, frozen=True, omit_defaults=True):
    """What an attempt takes of its worker. `memory_bytes` is its limit, 0 for the usual one."""

    slots: int = 1
    memory_bytes: int = 0
    gpus: int = 0


class EndCause(StrEnum):
    """The reason why an attempt ended."""

    DONE = "done"
    EXCEPTION = "exception"  # User code raised an exception, or called sys.exit.
    FATAL = "fatal"  # User code raised Fatal, which fails the job at once.
    SIGNAL = "signal"  # A signal killed the process, such as a segmentation fault.
    EXITED = "exited"  # The process exited before the attempt was done.
    MEMORY = "memory"
    TIMEOUT = "timeout"  # No progress for attempt.timeout_ms.
    STORAGE = "storage"  # The worker could not read or write: a full disk, or no permission.
    INPUT_CHANGED = "input_changed"  # An input file has changed since the job was planned.
    NO_ACCESS = "no_access"  # The attempt did not start, because its worker cannot access one of the job's paths.
    LOST_WORKER = "lost_worker"
    LOST_INPUT = "lost_input"  # Map output that it needed is gone.
    PREEMPTED = "preempted"
    SUPERSEDED = "superseded"  # Another attempt of the task has won.
    OPERATOR = "operator"  # The job was killed, or has failed.


# Ends that count against the task.
CHARGED = frozenset(
    {EndCause.EXCEPTION, EndCause.FATAL, EndCause.SIGNAL, EndCause.EXITED, EndCause.MEMORY, EndCause.TIMEOUT,
     EndCause.STORAGE, EndCause.INPUT_CHANGED}
)  # fmt: skip
FAILS_JOB = frozenset({EndCause.FATAL, EndCause.INPUT_CHANGED})  # One attempt with such an end fails the job.


OUTPUT_PATH = 0  # A job's paths are numbered: its output, then its input paths. A set of paths is a bit mask.
INPUT_PATHS_MAX = 24


class InputPath(Value, frozen=True, array_like=True):
    """A run of input files, usually one directory. Maps `first` to `last - 1` read them."""

    url: str  # For display, without secrets.
    file: int  # Index of the first file in the plan.
    first: int
    last: int


class DenialKind(StrEnum):
    """The reason why a worker cannot access a path."""

    DEFINITE = "definite"  # The path is missing, is on other storage, or the worker lacks permission.
    CHANGED = "changed"  # An input file differs from the one that the submitter saw.
    MISSING = "missing"  # An input file was deleted, or is not mounted.
    TEMPORARY = "temporary"  # The storage does not respond.


class OutputFile(Value, frozen=True, omit_defaults=True):
    """A closed and synced file of an attempt. It keeps its name `file` in the output."""

    output: str  # Always "main": there are no side outputs yet.
    file: str
    records: int
    bytes: int
    checksum: str  # "algorithm:hex", such as "crc32:0a1b2c3d".
    types: str = ""  # Column types of keys and values as JSON. "" if keys and values cannot be told apart.
    schema: str = ""  # The same for a table. All tables of an output must have the same schema.


class HostInfo(Value, frozen=True):
    """The host of a process. Two processes see each other's pids if `boot_id` and `pid_namespace` are equal."""

    hostname: str
    boot_id: str
    pid_namespace: str


class WorkerLoad(Value, frozen=True, omit_defaults=True):
    """What a worker's host has left. 0: unknown."""

    memory_bytes: int = 0  # Of the agent and all its processes.
    memory_max_bytes: int = 0
    disk_free_bytes: int = 0  # Where the worker's directory is.
    disk_total_bytes: int = 0
    load: float = 0.0  # Processes that wait for a processor or run, averaged over a minute.


# --- sizes of partitions and keys, and how skewed partitions are split ------------------------------------------------


PARTITIONS_MAX = 32  # Largest partitions that one attempt reports. With no more reducers than this, the sums are exact.
KEYS_MAX = 16
SHOWN_MAX = 10  # Partitions and keys that `status` shows.


class PartitionWeight(Value, array_like=True, frozen=True):
    """The size of a partition in one map output: bytes in the block file, and rows after combining."""

    partition: int
    bytes: int
    rows: int


class KeyWeight(Value, array_like=True, frozen=True):
    """Approximate number of rows that map emitted for a key. `key` is its repr, maybe shortened."""

    key: str
    rows: int


class Weights(Value, frozen=True):
    """The largest partitions and keys of one map attempt, the largest first."""

    partitions: tuple[PartitionWeight, ...] = ()
    keys: tuple[KeyWeight, ...] = ()


class SplitRule(Value, frozen=True):
    """A partition is split if it has at least `bytes_min`, and is `factor` times as large as the median."""

    factor: Positive
    bytes_min: Positive
    parts_max: Positive


class Share(Value, frozen=True):
    """The input of an attempt: partition `reducer` of the outputs of tasks `first` to `last - 1`."""

    reducer: int
    first: int
    last: int


class ShownPartition(Value, frozen=True):
    partition: int
    bytes: int
    rows: int
    parts: int  # Number of merge tasks that it is split into, or 0.


class JobSkew(Value, frozen=True):
    """The largest partitions and keys of a job, the largest first.

    Bytes may be too low, because small ones are not reported.
    """

    usual_bytes: int  # Size of the median partition.
    partitions: list[ShownPartition]
    keys: list[KeyWeight]


def heaviest_partitions(lengths: list[int], rows: list[int]) -> tuple[PartitionWeight, ...]:
    """Return the largest partitions of one output, without empty ones."""
    order = sorted((p for p in range(len(rows)) if rows[p]), key=lambda p: (-lengths[p], p))
    return tuple(PartitionWeight(p, lengths[p], rows[p]) for p in order[:PARTITIONS_MAX])
