"""Values of a job's plan that storage, shuffle and commit read.

`planner.plan.JobPlan` holds them. They are here, below all of these packages, so that each can name them.
"""

from typing import Literal

import msgspec

from jobrunner.ids import JobId
from jobrunner.spec.formats import InputFormat, OutputFormat

IfExists = Literal["error", "replace"]
CommitKind = Literal["directory", "multipart", "move", "manifest", "rename"]
BadRecordPolicy = Literal["fail", "skip", "keep"]

UNSIZED = -1  # `InputFile.bytes` if the size is unknown, as for files in /proc.


class PlanValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A part of a plan."""


class InputFile(PlanValue, frozen=True, omit_defaults=True):
    """An input file with its size and version. The job fails if they change while it runs."""

    url: str
    bytes: int
    mtime_ns: int  # -1 if the store has none.
    etag: str = ""
    source: int = 0  # Index of the job's input that the file belongs to. Inputs have their own format and map function.
    link: str = ""  # The path through symbolic links by which the file was found, if that path has other columns.


class Piece(PlanValue, array_like=True, frozen=True):
    """Bytes [start, start + length) of one input file. A record belongs to the piece in which it begins."""

    file: int  # Index into JobPlan.inputs.
    start: int
    length: int


class DataHost(PlanValue, array_like=True, frozen=True):
    """A host that has input on its disk."""

    name: str
    address: str = ""  # Its IP address, if known.
    is_private: bool = False  # Other hosts may be unable to read this input.


class Extent(PlanValue, frozen=True):
    """Bytes [start, end) of a file that lie on the same hosts, such as a block of HDFS."""

    start: int
    end: int
    hosts: tuple[DataHost, ...]


class InputPlan(PlanValue, frozen=True):
    """How to read the files of one input."""

    format: InputFormat
    errors: Literal["replace", "strict", "surrogateescape"]
    line_bytes_max: int
    encoding: str = ""  # "" means UTF-8, unless a byte order mark says otherwise.
    bad_records: BadRecordPolicy = "fail"  # For records that cannot be read.
    on_error: BadRecordPolicy = "fail"  # For records whose map function raised.
    bad_records_max: int = 1_000

    @property
    def leaves_out(self) -> bool:
        """True if the job goes on without bad records."""
        return (self.bad_records, self.on_error) != ("fail", "fail")

    @property
    def keeps_bad_records(self) -> bool:
        """True if map output has one more partition than there are reducers, for the bad records."""
        return "keep" in (self.bad_records, self.on_error)


class OutputPlan(PlanValue, frozen=True):
    """Where and how to write the output. Its parts are named `part-00000` + extension."""

    url: str  # The canonical URL of a directory.
    if_exists: IfExists
    format: OutputFormat
    extension: str
    commit: CommitKind = "directory"  # How the output is published.
    can_create: bool = True  # The next three are fields of `storage.capabilities.StoreCapabilities`.
    can_swap: bool = True
    can_withdraw: bool = True
    not_promised: list[str] = []  # Texts for users: what this store cannot guarantee.
    has_sentinel: bool = (
        False  # The submitter has made the sentinel (see commit/directory/paths.py). Older clients make none.
    )
    hides_parts: bool = False  # Attempts write files under hidden names. Older workers could not publish those.
    is_on_overlay: bool = False  # For the submitter, the output is on an overlay file system (see storage/mounts.py).


class ShufflePlan(PlanValue, frozen=True):
    """How one step moves map output to its reducers. Names and units are those of the `shuffle` settings."""

    reducers: int  # Number of partitions that maps write; 0 if maps write the job's output.
    hash_version: int
    buffer_bytes_max: int
    merge_runs_max: int
    batch_rows_max: int
    fetch_bytes_max: int
    fetch_retries_max: int
    fetch_timeout_ms: int
    compression: Literal["lz4", "zstd", "none"]
    sort_values: bool = False
    cuts: list[bytes] | None = None  # Encoded keys at which reducers 1, 2 ... begin; None: partition by hash.
    record_bytes_max: int = 1 << 28

    @property
    def buffer_bytes(self) -> int:
        """Size of the buffer, at most 1 GiB because a key column has 32-bit offsets."""
        return min(self.buffer_bytes_max, 1 << 30)

    @property
    def batch_bytes(self) -> int:
        """Approximate size of a batch, so that a merge of `merge_runs_max` runs fits into the buffer."""
        return max(16_384, self.buffer_bytes // self.merge_runs_max)

    @property
    def merge_bytes(self) -> int:
        """Largest total size of the batches that a merge holds, one of each run.

        Twice the usual size, so that only large rows reach the limit, and below 2 GiB, so that their keys fit into one
        column.
        """
        return min(2 * self.buffer_bytes, 3 << 29)


class CommitPlan(PlanValue, frozen=True):
    """The fields of a JobPlan that an output committer reads."""

    job: JobId
    output: OutputPlan
    inputs: list[InputFile]
    publish_tries_max: int
    retry_ms: int
