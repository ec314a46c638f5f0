"""The records of finished work, and their encoding as journals.

A journal is a sequence of lines, each with the CRC-32 of a JSON object, a space and the object. Several processes may
append to one journal, and a torn or damaged line affects no other. Records contain no parameter values or credentials.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping

import msgspec

from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.planner.plan import Fingerprint, JobPlan, Splits, StagePlan
from jobrunner.protocol.secret_masking import is_credential
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import LogTooNew
from jobrunner.support.format_versions import FirstFormat, other_release
from jobrunner.support.spec.plan_values import EarlierCode, OpaqueSplit, PlannedInput

JOURNAL = ".jsonl"

# The names of the values that only some tasks depend on. Users see these names in messages.
ALL_PARAMETERS = "the parameters"
BAD_RECORD_POLICY = "the policy for bad records"
SEEDS = (
    "the seed of `random`",
    "the seed of `numpy.random`",
    "the seed of PyTorch",
)  # In the order of `JobPlan.seeds`.
POSITION = "the task's number"
TASK_COUNT = "the number of tasks"

# These precede the names of environment variables.
VARIABLE_PREFIX = "environment variable "
CREDENTIAL_PREFIX = "credential "

# Enough to notice nearly every change of a credential, and too few to confirm a guess.
_CREDENTIAL_DIGITS = 4


class JournalRecord(
    msgspec.Struct, frozen=True, kw_only=True, tag=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Base class of journal lines."""

    format_version: FirstFormat = 1


class RunRecord(JournalRecord, frozen=True):
    """The parts of a run's plan that determine the output of its tasks."""

    run: str
    job: str
    output: str
    inputs: list[PlannedInput]
    splits: Splits
    stages: list[StagePlan]
    fingerprints: tuple[Fingerprint, ...]
    values: dict[str, str]  # Hashes of the values that only some tasks depend on, such as parameters.
    seeds: tuple[int, ...]
    classes: tuple[str, ...]  # The names of the classes that shuffle rows refer to by number.
    memo_class_count: int  # How many of these are preloaded into pickle's memo. See functions/pickling.py.
    slots: int  # The slot count that the plan is sized for, or 0 if it does not depend on that.
    reducers: int  # The default number of reducers, or 0 if the run uses none.
    earlier_code: tuple[EarlierCode, ...] = ()  # The reused tasks that ran with an earlier version of the code.
    max_error_rate: float | None = None
    bad_records_max: int = 0  # 0 means no limit.
    is_fresh: bool = False  # It ran without `resume`, so it discards the work of the runs before it.

    @property
    def expensive_stages(self) -> set[str]:
        return {stage.name for stage in self.stages if stage.is_expensive}


class BadRecordsFailure(JournalRecord, frozen=True):
    """Records that a run has failed because one task found too many bad records.

    That task has no `FinishedTask`, so the counts of the finished tasks would not reveal the failure.
    """

    run: str


class UnusableWork(JournalRecord, frozen=True):
    """Records that a run has stopped, because it could not reuse the expensive work that it had announced."""

    run: str


class Environment(JournalRecord, frozen=True):
    """The Python version, hash seed, installed packages and hashed time zone with which tasks ran."""

    id: str
    values: dict[str, str]


class FinishedTask(JournalRecord, frozen=True):
    """An attempt's result. It is written after the files that it names, whose sizes and checksums are in `report`."""

    run: str
    environment: str  # The id of an Environment.
    report: MapResult | OutputResult  # It lists every file, even if the masters received summaries.
    block: str = ""  # The name of the attempt's block file, or "" if it wrote none.
    block_bytes: int = 0  # The size of that file. The size in `report` may refer to a copy.
    parts: tuple[str, ...] = ()  # The names of its output files, in the order of the report.
    input: str = ""  # A hash of the ordered digests of the map output that it read.
    reads: tuple[str, ...] = ()  # The keys of `RunRecord.values` that it depends on, or POSITION or TASK_COUNT.
    schemas: dict[str, str] = {}  # The schemas that it was given, by output.
    opened: tuple[tuple[str, str], ...] = ()  # The path and version of each file or variable that it has read.
    reuse_blocker: str = ""  # If `opened` could not be observed, the reason. No other run may then reuse the task.
    stage_tasks: int = 0  # The number of tasks of its stage, after small partitions were merged.
    env: dict[str, str] = {}  # See `env_digests`. Unlike `opened`, these never reach a plan.

    @property
    def files(self) -> tuple[str, ...]:
        if self.block:
            return (self.block, *self.parts)
        return self.parts

    @property
    def stored_bytes(self) -> int:
        """The size of its files."""
        return (
            sum(file.bytes for file in self.report.files) if isinstance(self.report, OutputResult) else self.block_bytes
        )


type Record = RunRecord | Environment | FinishedTask | BadRecordsFailure | UnusableWork

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Record).decode
_encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode


def digest(*values: object) -> str:
    """Return a 96-bit hash of plain values and structs."""
    return hashlib.sha256(_encode_sorted(values)).hexdigest()[:24]


def stored_name(run: str, token: int, *, number: int) -> str:
    """Return the name of an attempt's file in a store. Its block file, if any, has the number 0."""
    return f"{run}.{token}.{number}"


def parameter(name: str) -> str:
    """Return a parameter's key in `RunRecord.values`."""
    return f"parameter {name!r}"


def policy_of(function: str) -> str:
    """Return the key of a function's `on_error`, `retries` and `timeout` in `RunRecord.values`."""
    return f"the policy for the bad records of {function}"


def env_digests(env: Mapping[str, str | None], lineage: str) -> dict[str, str]:
    """Return a hash for each variable of `env=`, under the name that messages use."""
    digests = {}
    for name, value in env.items():
        prefix, digits = (
            (CREDENTIAL_PREFIX, _CREDENTIAL_DIGITS) if is_credential(name, value) else (VARIABLE_PREFIX, None)
        )
        digests[prefix + escape_surrogates(name)] = digest(lineage, ascii((name, value)))[:digits]
    return digests


def run_of(plan: JobPlan) -> RunRecord:
    """Return the record of a plan that keeps finished work."""
    resume = plan.resume
    assert resume is not None

    values = {parameter(name): digest(resume.lineage, text) for name, text in plan.params.items()}
    values[ALL_PARAMETERS] = digest(values)
    values[BAD_RECORD_POLICY] = digest(
        [(source.bad_records, source.on_error, source.retries, source.timeout_s) for source in plan.sources]
    )
    values |= {policy_of(function): policy for function, policy in resume.policies.items()}
    # A function with a timeout runs in a child process, which draws other random numbers from the same seed.
    values |= zip(SEEDS, (f"{seed} {plan.has_timeouts}" for seed in plan.seeds), strict=False)

    return RunRecord(
        run=resume.run,
        job=plan.job,
        output=shown_url(plan.output.url),
        inputs=list(map(_without_secrets, plan.inputs)),
        splits=plan.splits,
        stages=plan.stages,
        fingerprints=resume.fingerprints,
        values=values,
        seeds=plan.seeds,
        classes=resume.classes,
        memo_class_count=resume.memo_class_count,
        slots=resume.slots,
        reducers=resume.reducers,
        earlier_code=plan.output.earlier_code,
        max_error_rate=plan.input.max_error_rate,
        bad_records_max=plan.input.count_max,
        is_fresh=resume.is_fresh,
    )


def _without_secrets(file: PlannedInput) -> PlannedInput:
    if isinstance(file, OpaqueSplit):
        return msgspec.structs.replace(file, data=hashlib.sha256(file.data).digest())
    shown = shown_url(file.url)
    if shown == file.url:
        return file
    return msgspec.structs.replace(file, url=f"{shown}#{digest(file.url)}")


def encode_records(*records: JournalRecord) -> bytes:
    """Return journal lines. Each starts with a line break, in case the previous write was incomplete."""
    return b"".join([b"\n%08x %b" % (crc32(data), data) for data in map(_encode, records)])


def decode_record(line: bytes) -> Record | None:
    """Return the record of one line, or None if it is damaged. Raises LogTooNew for a format of another release."""
    # After the checksum's 8 hexadecimal digits and a space.
    data = line[9:]
    if line[:9] != b"%08x " % crc32(data):
        return None
    try:
        record: Record = _decode(data)
    except msgspec.ValidationError as error:
        raise other_release("a record of finished work", error) from None
    except msgspec.MsgspecError:
        return None
    return record


def journal_lines(journal: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each line."""
    offset = 0
    for line in journal.split(b"\n"):
        if line:
            yield offset, line
        offset += len(line) + 1


def find_task(journal: bytes, token: int) -> FinishedTask | None:
    """Return the record of the attempt with this token, without decoding the others."""
    marker = b'"token":%d,' % token
    at = -1
    while (at := journal.find(marker, at + 1)) >= 0:
        start = journal.rfind(b"\n", 0, at) + 1
        end = journal.find(b"\n", at)
        if end < 0:
            end = len(journal)
        # During an upgrade, the masters may name an attempt of a newer worker. Its task then runs again.
        with contextlib.suppress(LogTooNew):
            record = decode_record(journal[start:end])
            if isinstance(record, FinishedTask) and record.report.token == token:
                return record
    return None
