"""The JobPlan, its encoding as a blob, and the grouping of input files by directory.

The client builds the plan once, and workers fetch it by hash. Masters never decode it, because SubmitJob has everything
they need. A long list of files is stored apart from the plan, so that each task can fetch only its own split.
"""

import hashlib
import math
import sys
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, groupby, pairwise, takewhile
from operator import sub

import msgspec

from jobrunner.data.formats.registry import describe_format
from jobrunner.data.storage.blobs import SECRET_BLOBS
from jobrunner.data.storage.urls import shown_url
from jobrunner.protocol.client import EdgeKind, StageSpec
from jobrunner.protocol.values import BAD_RECORDS, INPUT_PATHS_MAX, MAIN_OUTPUT, InputPath, TaskKind
from jobrunner.support.encoding.integers import from_little_endian, little_endian
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.format_versions import other_release
from jobrunner.support.ids import AttemptId, Hash, StageName
from jobrunner.support.settings.structs import AttemptSection, StorageSection
from jobrunner.support.spec.params import Params
from jobrunner.support.spec.plan_values import (
    CommitPlan,
    FileRange,
    InputFile,
    InputPlan,
    NewFiles,
    OutputPlan,
    PlannedFormat,
    PlannedInput,
    PlanValue,
    ShufflePlan,
    SplitStarts,
    files_among,
    is_external,
)

# Limit on the decompressed size, without a file list that is stored separately.
_PLAN_BYTES_MAX = 1 << 28


class Splits(PlanValue, array_like=True, frozen=True):
    """The byte ranges of each map task, stored in columns so that a million tasks take tens of kilobytes.

    Each column is a delta-encoded, zlib-compressed array of 64-bit little-endian integers.
    """

    ends: bytes  # Cumulative number of byte ranges at the end of each split.
    file: bytes  # `file`, `start` and `length` each have one value per byte range.
    start: bytes
    length: bytes

    @classmethod
    def pack(cls, splits: Iterable[list[FileRange]]) -> "Splits":
        ends = array("q")
        file = array("q")
        start = array("q")
        length = array("q")
        for split in splits:
            for file_range in split:
                file.append(file_range.file)
                start.append(file_range.start)
                length.append(file_range.length)
            ends.append(len(file))
        return cls(*map(_pack_column, (ends, file, start, length)))

    def __len__(self) -> int:
        return len(_columns(self)[0])

    def __getitem__(self, partition: int) -> list[FileRange]:
        """Return the byte ranges of one split. The first call decompresses all columns."""
        ends, file, start, length = _columns(self)
        first = ends[partition - 1] if partition else 0
        return [FileRange(file[row], start[row], length[row]) for row in range(first, ends[partition])]

    def files(self) -> list[int]:
        """Return the indices of the files that some split reads, in order."""
        return list(dict.fromkeys(_columns(self)[1]))

    def tasks_reading(self, first: int, end: int) -> range:
        """Return the map tasks that read files `first` to `end - 1`, some of which must be in a split."""
        ends, file, _, _ = _columns(self)
        first_row = bisect_left(file, first)
        end_row = bisect_left(file, end)
        return range(bisect_right(ends, first_row), bisect_left(ends, end_row) + 1)

    def __iter__(self) -> Iterator[list[FileRange]]:
        return (self[partition] for partition in range(len(self)))


def _pack_column(column: "array[int]") -> bytes:
    differences = array("q", map(sub, column, chain((0,), column)))
    return zlib.compress(little_endian(differences), 1)


@lru_cache(maxsize=4)
def _columns(splits: Splits) -> "tuple[array[int], array[int], array[int], array[int]]":
    return (_unpack(splits.ends), _unpack(splits.file), _unpack(splits.start), _unpack(splits.length))


def _unpack(packed: bytes) -> "array[int]":
    differences = from_little_endian("q", _inflate(packed, bytes_max=sys.maxsize))
    return array("q", accumulate(differences))


def _inflate(data: bytes, *, bytes_max: int) -> bytes:
    inflater = zlib.decompressobj()
    try:
        decompressed = inflater.decompress(data, bytes_max)
    except zlib.error as error:
        raise CorruptData(f"cannot read the plan: {error}") from None
    if not inflater.eof:
        raise CorruptData(f"the plan is truncated or larger than {bytes_max} bytes")
    return decompressed


class TaskSplit(PlanValue, array_like=True, frozen=True):
    """The input of one map task."""

    number: int
    files: list[PlannedInput]
    ranges: list[FileRange]  # Their `file` is an index into `files`.
    file_numbers: list[int]  # The index of each of `files` in `JobPlan.inputs`.

    @property
    def source(self) -> int:
        if not self.files:
            return 0
        return self.files[0].source


class StoredListing(PlanValue, frozen=True):
    """The large blobs that replace a plan's files and splits, if there are more than `limits.plan_entries_max`."""

    splits: Hash  # A file of records (see `storage.record_files`), with one TaskSplit for each split.
    whole: Hash  # All files and splits in one blob. Only the attempt that publishes the output and `replay` need it.
    journal: Hash | None  # The description of this run for a later `resume`. It is a blob because it lists all splits.
    path_files: tuple[InputFile, ...]  # One file from each group of input files. See `group_inputs`.


class _ListingBlob(PlanValue, frozen=True):
    inputs: list[PlannedInput]
    splits: Splits
    new_files: NewFiles | None


class AttemptPlan(AttemptSection, frozen=True):
    import_timeout_ms: int  # The only `worker` setting that a job chooses for itself.


class StagePlan(StageSpec, frozen=True, kw_only=True):
    """A stage as workers see it: its place in the graph, and how to run its tasks."""

    shuffle: ShufflePlan  # How a map stage partitions its output, or how the input of a reduce stage is partitioned.
    first_partition: int = 0  # In a final stage, the number of tasks in all earlier final stages.
    first_part: int = 0  # In a final stage, the number of tasks in earlier stages that write the same output.
    header_partitions: int = 0  # 1 if block files have an extra partition of headers, which describe the other rows.
    # The number of extra partitions for rows of named outputs. A later *side stage* writes these rows to output files.
    side_partitions: int = 0
    # `output.regroup_bytes` if the stage stores its rows by partition directory for a side stage to write, or else 0.
    regroup_bytes: int = 0
    regroup_writers: int = 0  # The number of tasks in that side stage.
    batch_partitions: int = 0  # If nonzero, block files hold record batches instead of pairs, in this many partitions.

    @property
    def has_results(self) -> bool:
        """True if the stage's function yields the records of an output, whether or not the stage writes the files."""
        return self.final or self.regroup_bytes > 0

    @property
    def output_partitions(self) -> int:
        """The number of partitions in the stage's block files, before those for headers and for its side stage."""
        if self.has_results:
            return 0
        if self.batch_partitions:
            return self.batch_partitions
        if self.kind is TaskKind.REDUCE:
            return 1
        return self.shuffle.reducers

    @property
    def block_partitions(self) -> int:
        """The number of all partitions in the stage's block files, unless it regroups rows."""
        return self.output_partitions + self.header_partitions + self.side_partitions

    @property
    def one_to_one(self) -> list[StageName]:
        return [edge.source for edge in self.edges if edge.kind is EdgeKind.ONE_TO_ONE]

    @property
    def spec(self) -> StageSpec:
        """The fields that masters need."""
        return StageSpec(*msgspec.structs.astuple(self)[: len(StageSpec.__struct_fields__)])


class Fingerprint(PlanValue, frozen=True):
    """The code and settings that determine a stage's output. A stage that reads splits has one for each input."""

    stage: str
    source: int
    parts: dict[str, str]  # The hash of each component, by the name that error messages give it.
    invariants: str = ""  # A hash of what must be unchanged even with `ignore_code_changes`.
    files: tuple[str, ...] = ()  # The data files that the code names, which a native library may read.


class ResumePlan(PlanValue, frozen=True, omit_defaults=True):
    """Where a run keeps its finished work, and which work it reuses. See the package `resume`."""

    lineage: str  # The id that is shared by a run and the runs that resume it.
    run: str
    bytes_max: int  # The size limit of the local store. 0 means that nothing is kept there.
    checkpoint: str = ""  # A canonical URL.
    slots: int = 0  # The slot count that the plan is sized for, or 0 if it does not depend on that.
    reducers: int = 0  # The default number of reducers, or 0 if the run uses none.
    fingerprints: tuple[Fingerprint, ...] = ()
    classes: tuple[str, ...] = ()  # The names of the classes that rows refer to by number.
    class_order: tuple[int, ...] = ()  # The index of each of `classes` in this run, or -1 if it was removed.
    memo_class_count: int = 0  # How many of `classes` are preloaded into the pickle memo. See functions/pickling.py.
    journals: tuple[tuple[str, str], ...] = ()  # The files with records of finished tasks, as (store's URL, name).
    # By stage and partition: an index into `journals`, and the offset and length of the task's record.
    reusable: dict[str, list[tuple[int, int, int] | None]] = msgspec.field(default_factory=dict)
    # By stage, the reusable tasks whose output was deleted. They only report it, since their readers are reused too.
    unread: dict[str, list[int]] = msgspec.field(default_factory=dict)
    # The environments in which the reusable tasks ran, by id.
    environments: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    # By stage: (path, version) of the files that its ancestors opened. If one has changed, the stage is not reused:
    # its input rows may now be in another order, which input digests do not detect.
    opened: dict[str, list[tuple[str, str]]] = msgspec.field(default_factory=dict)
    checkpoint_key: str = ""  # Signs the files in the checkpoint, unless that is a private directory.
    # A hash of the `on_error`, `retries` and `timeout` of each function of a dataset that has one of them.
    policies: dict[str, str] = msgspec.field(default_factory=dict)
    is_fresh: bool = False  # It does not resume, although its lineage has work that it could reuse.
    may_repeat_calls: bool = False  # The last run has stopped at unusable work, so the user knows of it.

    def record_of(self, attempt: AttemptId) -> tuple[int, int, int] | None:
        """Return the location of the record that an attempt may reuse."""
        if attempt.stage in self.reusable:
            return self.reusable[attempt.stage][attempt.partition]
        return None


class JobPlan(CommitPlan, frozen=True, omit_defaults=True):
    """Everything that a worker needs to run any attempt of the job, except the code.

    With a `listing`, workers get no `inputs` and `splits`. Tasks therefore use only `split` and `path_files`.
    """

    name: str
    code: Hash  # Hash of the code bundle.
    params: Params
    splits: Splits  # One for each task of the stages that read the job's input.
    stages: list[StagePlan]  # In topological order.
    sources: tuple[InputPlan, ...]  # Indexed by `InputFile.source`.
    attempt: AttemptPlan
    storage: StorageSection = msgspec.field(default_factory=StorageSection)
    code_bytes: int = 0
    has_requirements: bool = False
    library_key: str = ""  # Ignored. The plans of release 0.1.0 have it.
    has_timeouts: bool = False  # Some function has `timeout=`.
    input_paths: tuple[InputPath, ...] = ()  # The input files grouped by directory, to track workers' access.
    # The large blobs that tasks read, by name. A worker stores them next to the plan.
    large_blobs: dict[str, Hash] = msgspec.field(default_factory=dict)
    split_limits: tuple[tuple[int, int], ...] = ()  # (split, how many of its records are read), for a trial run.
    given_reducers: int | None = None  # The run's `reducers` option, on which the stages of a dataset depend.
    seeds: tuple[int, ...] = ()  # Seeds for the global random number generators.
    executes_locally: bool = False  # The job runs in the submitter, and has no user code to seed or isolate.
    # The outputs by name, each a subdirectory of `output` with its own format. Empty if the job has only one.
    outputs: dict[str, OutputPlan] = msgspec.field(default_factory=dict)
    named_outputs: tuple[str, ...] = ()  # Those of `outputs` that functions write with `named_output`.
    resume: ResumePlan | None = None  # None: the job keeps no finished work.
    merge_files: bytes = b""  # From the `OutputTarget`.
    listing: StoredListing | None = None
    own_split: TaskSplit | None = None  # With a `listing`: the split of the attempt that a slot is running.
    given_mappers: int | None = None  # The run's `mappers` option.

    @property
    def input(self) -> InputPlan:
        """The plan of the first input. Its bad-record policy applies to the whole job."""
        return self.sources[0]

    @property
    def final_tasks(self) -> int:
        return sum(stage.tasks for stage in self.stages if stage.final)

    @property
    def path_files(self) -> tuple[InputFile, ...]:
        """One file of each of `input_paths`."""
        if self.listing is not None:
            return self.listing.path_files
        return tuple(files_among(self.inputs[path.file] for path in self.input_paths))

    @property
    def replay_blobs(self) -> list[Hash]:
        """The large blobs that `replay` needs next to the plan. Secrets do not outlive the job."""
        blobs = [blob for name, blob in self.large_blobs.items() if name not in SECRET_BLOBS]
        if self.listing is not None:
            blobs.append(self.listing.whole)
        return blobs

    def split(self, number: int) -> TaskSplit:
        """Return a split. Raises IndexError if it is in a stored listing, and was not fetched."""
        if self.own_split is not None and self.own_split.number == number:
            return self.own_split
        positions = dict[int, int]()
        ranges = []
        for file_range in self.splits[number]:
            position = positions.setdefault(file_range.file, len(positions))
            ranges.append(FileRange(position, file_range.start, file_range.length))
        files = [_without_split_starts(self.inputs[file]) for file in positions]
        return TaskSplit(number, files, ranges, list(positions))

    def split_for(self, attempt: AttemptId) -> TaskSplit | None:
        """Return the split that an attempt reads, or None if its stage reads no splits."""
        if not self.reads_split(attempt):
            return None
        return self.split(self.split_index(attempt))

    def reads_split(self, attempt: AttemptId) -> bool:
        stage = self.find_stage(attempt.stage)
        return stage is not None and stage.reads_splits

    def with_formats(self, convert: Callable[[int | str, PlannedFormat], PlannedFormat]) -> "JobPlan":
        """Return a copy with converted formats. `convert` also receives the input's index or the output's name."""
        replace = msgspec.structs.replace
        return replace(
            self,
            sources=tuple(
                replace(source, format=convert(index, source.format)) for index, source in enumerate(self.sources)
            ),
            output=replace(self.output, format=convert(MAIN_OUTPUT, self.output.format)),
            outputs={
                name: replace(output, format=convert(name, output.format)) for name, output in self.outputs.items()
            },
        )

    def find_stage(self, name: StageName) -> StagePlan | None:
        """Return a stage, or None for the commit stages that the masters add."""
        return next((stage for stage in self.stages if stage.name == name), None)

    def stage(self, name: StageName) -> StagePlan:
        stage = self.find_stage(name)
        assert stage is not None, name
        return stage

    def tasks_to_run(self, name: StageName) -> int:
        """Return how many tasks of a stage have no finished work that they may copy."""
        if self.resume is not None and name in self.resume.reusable:
            return self.resume.reusable[name].count(None)
        return self.stage(name).tasks

    def split_index(self, attempt: AttemptId) -> int:
        return self.stage(attempt.stage).first_split + attempt.partition

    def output_of(self, attempt: AttemptId) -> OutputPlan:
        """Return the output that an attempt of a final stage writes."""
        return self.outputs.get(self.stage(attempt.stage).output, self.output)

    def output_partition(self, attempt: AttemptId) -> int:
        """Return the job-wide partition number that the committer uses for an attempt of a final stage."""
        return self.stage(attempt.stage).first_partition + attempt.partition

    def part_number(self, attempt: AttemptId, output: str) -> int:
        """Return the number in the names of the parts that an attempt writes to an output."""
        stage = self.stage(attempt.stage)
        # All final stages write these outputs.
        if stage.is_side or output in (BAD_RECORDS, *self.named_outputs):
            return self.output_partition(attempt)
        return stage.first_part + attempt.partition


def _without_split_starts(file: PlannedInput) -> PlannedInput:
    """Drop the file's list of split offsets, which would otherwise be repeated in each of its splits."""
    if isinstance(file, InputFile) and isinstance(file.cut, SplitStarts):
        return msgspec.structs.replace(file, cut=None)
    return file


_decoder = msgspec.msgpack.Decoder(JobPlan)
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def encode_plan(plan: JobPlan) -> bytes:
    """Encode and compress a plan. Raise SpecError if workers would reject its size."""
    if plan.listing is not None:
        plan = _with_lists(plan, _ListingBlob(inputs=[], splits=Splits.pack([]), new_files=None))
    encoded = _encoder.encode(plan.with_formats(lambda _, format: describe_format(format)))
    if len(encoded) >= _PLAN_BYTES_MAX:
        size = f"{len(encoded) >> 20} MiB for {len(plan.inputs)} files"
        raise SpecError(f"the plan takes {size}, more than {_PLAN_BYTES_MAX >> 20} MiB; lower limits.plan_entries_max")
    return zlib.compress(encoded, 1)


def decode_plan(data: bytes) -> JobPlan:
    """Decode a plan. Raise LogTooNew if it has another release's format, or else CorruptData or MsgspecError."""
    try:
        return _decoder.decode(_inflate(data, bytes_max=_PLAN_BYTES_MAX))
    except msgspec.ValidationError as error:
        raise other_release("the job's plan", error) from None


def encode_split(split: TaskSplit) -> bytes:
    return _encoder.encode(split)


def with_own_split(plan: JobPlan, encoded: bytes) -> JobPlan:
    return msgspec.structs.replace(plan, own_split=msgspec.msgpack.decode(encoded, type=TaskSplit))


def encode_listing(plan: JobPlan) -> bytes:
    """Encode the fields that `encode_plan` omits from a plan with a stored listing."""
    listing = _ListingBlob(inputs=plan.inputs, splits=plan.splits, new_files=plan.output.new_files)
    return zlib.compress(_encoder.encode(listing), 1)


def with_whole_listing(plan: JobPlan, encoded: bytes) -> JobPlan:
    """Return the plan with the fields from `encode_listing` restored. Raises as `decode_plan` does."""
    return _with_lists(plan, msgspec.msgpack.decode(_inflate(encoded, bytes_max=sys.maxsize), type=_ListingBlob))


def _with_lists(plan: JobPlan, listing: _ListingBlob) -> JobPlan:
    output = msgspec.structs.replace(plan.output, new_files=listing.new_files)
    return msgspec.structs.replace(plan, inputs=listing.inputs, splits=listing.splits, output=output)


def blob_hash(data: bytes) -> Hash:
    """Return a blob's name: the hexadecimal SHA-256 digest of its bytes."""
    return Hash(hashlib.sha256(data).hexdigest())


# A job's input files are grouped by directory. Workers report access, and masters track it, per group.


def group_inputs(files: Sequence[PlannedInput], splits: Splits) -> tuple[InputPath, ...]:
    """Form at most INPUT_PATHS_MAX groups of consecutive files, at the deepest directory level that fits.

    Only files that some task reads from storage are included. Files that are shipped with the job need no access.
    """
    numbers = [number for number in splits.files() if is_external(files[number])]
    by_directory = groupby(numbers, key=lambda number: files[number].url.rpartition("/")[0])
    runs = [(directory.split("/"), next(run)) for directory, run in by_directory]

    depth = max((len(parts) for parts, _ in runs), default=0)
    while len(runs) > INPUT_PATHS_MAX and depth > 1:
        depth -= 1
        shorter = [(parts[:depth], first) for parts, first in runs]
        merged = [next(run) for _, run in groupby(shorter, key=lambda run: run[0])]
        # Keep sibling directories apart, because some of them may be mount points.
        if len(merged) == 1:
            break
        runs = merged

    stride = max(1, math.ceil(len(runs) / INPUT_PATHS_MAX))
    first_files = [first for _, first in runs[::stride]]

    paths = []
    for first, end in pairwise([*first_files, len(files)]):
        members = numbers[bisect_left(numbers, first) : bisect_left(numbers, end)]
        url = _common_path([files[number].url for number in members])
        if len(first_files) > 1:
            partitions = splits.tasks_reading(first, end)
        else:
            partitions = range(len(splits))
        paths.append(InputPath(shown_url(url), first, partitions.start, partitions.stop))
    return tuple(paths)


def _common_path(urls: Sequence[str]) -> str:
    """Return the leading components that all URLs share, or the first URL if they share none."""
    # The common prefix of the smallest and the largest URL is common to all URLs.
    pairs = zip(min(urls).split("/"), max(urls).split("/"), strict=False)
    shared = [name for name, _ in takewhile(lambda pair: pair[0] == pair[1], pairs)]
    return "/".join(shared) or urls[0]


def path_of_file(paths: Sequence[InputPath], file: int) -> int:
    """Return the 1-based position in `paths` of the group with an input file. The number 0 stands for the output."""
    return max(1, bisect_right(paths, file, key=lambda path: path.file))
