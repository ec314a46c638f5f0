"""The parts of a job plan that the storage, shuffle and commit packages read.

`engine.planner.plan.JobPlan` contains them. They are defined here so that those packages need not import the planner.
"""

from collections.abc import Iterable
from typing import Any, Literal, TypeGuard

import msgspec

from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import InputSection, OutputSection, ShuffleSection
from jobrunner.support.spec.job_key import JobKey

# Only "overwrite_all" may drop partitions.
FileMode = Literal["error", "overwrite", "overwrite_all"]

BadRecordPolicy = Literal["fail", "skip", "keep"]

# For a file or table that has changed since an incremental source loaded it.
OnChanged = Literal["fail", "skip", "load", "replace"]

# An input or output format (see `jobrunner.data.formats.registry`). A plan is encoded with each format's description,
# {"type": name, **options}. A decoded plan holds that dict until the job's code is loaded.
PlannedFormat = Any

UNSIZED = -1  # `InputFile.bytes` if the size is unknown, as for files in /proc.


class PlanValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of plan structs."""


class TextRanges(PlanValue, frozen=True, tag=True):
    """The division of a compressed or CSV file among `count` tasks, which all have to scan it from the start.

    Each task takes the part of the text that is proportional to its byte range. The last task reads to the end.
    """

    count: int
    text_bytes: int  # The estimated size of the decompressed text.


class RecordShares(PlanValue, frozen=True, tag=True):
    """The division of a small or Parquet file by records: a range with 10% of the bytes reads 10% of the records."""


class SplitStarts(PlanValue, frozen=True, tag=True):
    """The division of a file at offsets that its format has chosen. Its splits are not combined with other files."""

    offsets: tuple[int, ...]


class InputFile(PlanValue, frozen=True, omit_defaults=True, gc=False, tag=0):
    """An input file with its size and version. The job fails if they change while it runs."""

    url: str
    bytes: int
    mtime_ns: int  # -1 if the store has none.
    etag: str = ""
    source: int = 0  # Index of the job input that the file belongs to, which determines format and map function.
    link: str = ""  # The symlink it was listed under, if each file is one record or the link adds partition columns.
    # For a part of a jobrunner output: the names of its partition columns, and of their Arrow types.
    partition_types: tuple[tuple[str, str], ...] = ()
    # If a dataset's filter skips some row groups: the sorted byte ranges [start, end) in which the kept groups start.
    spans: tuple[tuple[int, int], ...] = ()
    cut: TextRanges | RecordShares | SplitStarts | None = None  # How the file is split. None: by byte ranges.

    @property
    def wanted_bytes(self) -> int:
        """The size without the row groups that are skipped."""
        if self.spans:
            return sum(end - start for start, end in self.spans)
        return self.bytes

    @property
    def data_bytes(self) -> int:
        """The number of bytes that tasks read from the file, or 0 if that is unknown."""
        if isinstance(self.cut, TextRanges):
            return self.cut.text_bytes
        return max(0, self.wanted_bytes)


class OpaqueSplit(PlanValue, frozen=True, omit_defaults=True, gc=False, tag=1):
    """An `InputSplit` of a source that does not consist of files. Only its format understands `data`."""

    url: str  # The name of the split.
    data: bytes
    source: int = 0
    data_bytes: int = 0  # The size of the split's records, or 0 if unknown.
    is_stored: bool = False  # `data` only refers to a range of a blob. See `data.storage.blobs.read_stored`.
    is_pinned: bool = True  # The same `data` always gives the same records, so a later run may reuse the task.


PlannedInput = InputFile | OpaqueSplit


def files_among(inputs: Iterable[PlannedInput]) -> list[InputFile]:
    return [planned for planned in inputs if isinstance(planned, InputFile)]


def is_external(planned: PlannedInput) -> TypeGuard[InputFile]:
    """Return whether workers must access this input as a file. False for opaque splits and shipped files."""
    return isinstance(planned, InputFile) and not planned.url.startswith("<")  # Such as <stdin>.


def file_bytes(planned: PlannedInput) -> int:
    if isinstance(planned, InputFile):
        return planned.bytes
    return UNSIZED


class FileRange(PlanValue, array_like=True, frozen=True):
    """The byte range [start, start + length) of an input file. A record belongs to the range in which it starts."""

    file: int  # Index into JobPlan.inputs, or into TaskSplit.files.
    start: int
    length: int


class DataHost(PlanValue, array_like=True, frozen=True):
    """A host that stores input on a local disk."""

    name: str
    address: str = ""  # Its IP address, if known.
    is_private: bool = False  # Other hosts may be unable to read this input.


class Extent(PlanValue, frozen=True):
    """A byte range [start, end) of a file that is stored on the same hosts, such as an HDFS block."""

    start: int
    end: int
    hosts: tuple[DataHost, ...]


class InputPlan(InputSection, frozen=True):
    """The job's `input` settings, and the options for reading the files of one input."""

    format: PlannedFormat
    on_error: BadRecordPolicy = "fail"  # These three fields are the arguments of Job, for its map functions.
    retries: int = 0
    timeout_s: float = 0.0
    max_error_rate: float | None = None  # The run option that limits the fraction of a function's calls that fail.
    stops_at_outage: bool = True  # Otherwise reaching `consecutive_failures_max` only causes a warning.

    @property
    def count_max(self) -> int:
        """The maximum number of bad records, or 0 if `max_error_rate` replaces that limit."""
        if self.max_error_rate is None:
            return self.bad_records_max
        return 0


class FormatEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """An output's format, as the manifest records it."""

    output: str
    type: str
    options: str = "{}"  # A JSON object, in a string because any `name` or `path` key in a manifest denotes a file.
    schema: str = ""  # As in OutputPlan.
    expects_pairs: bool = True  # If false, an output without records does not get the columns `key` and `value`.


class EarlierCode(msgspec.Struct, frozen=True):
    """The tasks of a stage that may reuse the output of an earlier job, although the code has changed since."""

    stage: str
    job: str
    tasks: tuple[int, ...]


class OutputTarget(PlanValue, frozen=True):
    """An output that a committer has validated."""

    url: str  # Canonical.
    commit: str = "directory"  # The name of the committer (see commit/registry.py).
    can_create: bool = True  # The store can atomically create a file if it is absent.
    can_swap: bool = True  # It can replace or delete a file on the condition that its version is unchanged.
    can_withdraw: bool = True  # It can cancel a staged file, so that the file can never be published.
    not_promised: list[str] = []  # User-facing descriptions of the guarantees that the store lacks.
    format: PlannedFormat = None  # If set, it replaces the job's output format, adding details of the existing output.
    merge_files: bytes = b""  # What the tasks of a merge or a load must know about the table. Only they decode it.
    table_version: int | None = None  # A version of the table from before the submission.


class TablePosition(PlanValue, frozen=True):
    """The version up to which an incremental source has read a table."""

    version: int
    digest: str  # Distinguishes this version from the same version number in a diverged copy of the table.
    names: tuple[str, ...]  # A different table with one of these names counts as a replacement of this table.


# For each incremental source, under keys that identify it, the name of the type that was inferred for each column.
InferredTypes = dict[str, dict[str, str]]


class NewFiles(PlanValue, frozen=True, omit_defaults=True):
    """The files of a job's incremental sources, including those that no task reads, to record as loaded."""

    blocks: tuple[bytes, ...]  # Compressed chunks of the mapping from each file to its version.
    count: int
    base: int | None  # The version of the output table's list of loaded files against which these files are new.
    # For each source table, by id: how far it had been read before this job, and how far after it.
    tables: dict[str, tuple[TablePosition | None, TablePosition]] = {}
    types: InferredTypes = {}
    replaced: tuple[str, tuple[str, ...]] | None = None  # A column, and its values in the rows that a database deletes.


class OutputPlan(PlanValue, frozen=True):
    """The output's location and format. Its parts are named `part-00000` + extension."""

    url: str  # The canonical URL of a directory.
    mode: FileMode
    format: PlannedFormat
    extension: str
    commit: str = "directory"  # This field and the next five come from the OutputTarget.
    can_create: bool = True
    can_swap: bool = True
    can_withdraw: bool = True
    not_promised: list[str] = []
    table_version: int | None = None
    is_on_overlay: bool = False  # The submitter sees the output on an overlay file system (data/storage/mounts.py).
    formats: tuple[FormatEntry, ...] = ()  # The formats of all the job's outputs, for the manifest.
    is_printed: bool = False  # The output is only printed, so rows become JSON lines if the format cannot hold rows.
    is_volatile: bool = False  # The output is deleted when the submitter ends, and all tasks run on its machine.
    limit: int = 0  # If not 0, the job reads only this many records of each input.
    earlier_code: tuple[EarlierCode, ...] = ()  # For the manifest of a run with `ignore_code_changes`.
    schema: str = ""  # The serialized Arrow schema of the rows, including partition columns, if the plan knows it.
    key: JobKey | None = None  # At most one job with this key commits to this output.
    new_files: NewFiles | None = None  # Set if the job has an incremental source.


# The map output that a reducer holds in memory while it fetches.
FETCH_BYTES_MAX = 48 << 20


class ShufflePlan(ShuffleSection, frozen=True, kw_only=True):
    """The job's `shuffle` settings, with buffers that fit an attempt's memory, and the partitioning of one step."""

    reducers: int  # Number of partitions that maps write; 0 if maps write the job's output.
    compression: Literal["lz4", "zstd", "none"]  # The planner has resolved "auto".
    sort_values: bool = False
    range_bounds: list[bytes] | None = None  # The encoded first keys of reducers 1, 2 ... None: hashing.
    merge_runs_max: int = 64  # Sorted runs merged at once.
    record_bytes_max: int = 256 << 20  # The largest encoded pair.
    fetch_bytes_max: int = FETCH_BYTES_MAX
    fetch_retries_max: int = 4  # Tries before map output is reported as lost.
    spare_bytes: int = 0  # The memory that the first operator of a stage may use to avoid spilling.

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
        """Limit on the total size of the batches that a merge holds, one per run.

        It is twice the typical total, so that only large rows reach it, and below 2 GiB, so that the keys fit in one
        column.
        """
        return min(2 * self.buffer_bytes, 3 << 29)  # 1.5 GiB.


class CommitPlan(PlanValue, frozen=True):
    """The fields of a JobPlan that an output committer reads."""

    job: JobId
    output: OutputPlan
    inputs: list[PlannedInput]
    output_settings: OutputSection
