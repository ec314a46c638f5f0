"""Job, task and attempt ids, fencing tokens, and record positions.

A job id is `j-` followed by 26 characters: a 128-bit number in Crockford's base 32. Ids from `new_job_id` sort by time.
A task id is `JOB/STAGE/17`, and an attempt id is `JOB/STAGE/17/2`.
"""

import re
from typing import Annotated, NewType

import msgspec

JobId = NewType("JobId", str)
StageName = NewType("StageName", str)

# UUID (32 hex digits) of a master's directory. Never reused.
MemberId = NewType("MemberId", str)

DirectoryId = NewType("DirectoryId", str)  # UUID (32 hex digits) of a worker's directory.

# A worker's session. Drawn from the same counter as `Token`.
SessionId = NewType("SessionId", int)

# A client's session for locks and keys. Drawn from that counter too.
ClientId = NewType("ClientId", int)

# A strictly increasing fencing token. Each attempt has one, which appears in the name of every file that it writes.
Token = NewType("Token", int)

# One per leadership. Strictly increasing.
Epoch = NewType("Epoch", int)

Hash = NewType("Hash", str)  # SHA-256 of a blob, 64 hex digits.
HASH = re.compile(r"[0-9a-f]{64}")
Natural = Annotated[int, msgspec.Meta(ge=0)]  # Validated on decoding, because masters use such numbers as indexes.

_DIGITS = "0123456789abcdefghjkmnpqrstvwxyz"
# These patterns are not compiled, because other patterns and a JSON schema embed them.
JOB_ID_PATTERN = "j-[0-7][0-9a-hjkmnp-tv-z]{25}"
STAGE_PATTERN = r"[\w-][\w.-]*"  # Safe as the name of a directory.

# The forms that a user may write: upper or lower case, or a UUID.
GIVEN_JOB_ID_PATTERN = (
    "^(j-[0-7][0-9a-hjkmnp-tv-zA-HJKMNP-TV-Z]{25}|[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12})$"
)


class TaskId(msgspec.Struct, frozen=True, order=True, array_like=True):
    """One partition of one stage of a job.

    `partition` is the task's number. Its `rank` and its `seed_name` derive from that, and so do its split and the
    names of its parts (see `JobPlan`).
    """

    job: JobId
    stage: StageName
    partition: Natural

    def __str__(self) -> str:
        return f"{self.job}/{self.stage}/{self.partition}"

    @property
    def rank(self) -> int:
        """The place of the task's rows in the order of its stage's rows."""
        return self.partition

    @property
    def seed_name(self) -> str:
        """What makes the task's random numbers differ from those of the job's other tasks."""
        return f"{self.stage} {self.partition}"


class AttemptId(msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """One execution of a task. `attempt` starts at 0."""

    job: JobId
    stage: StageName
    partition: Natural
    attempt: Natural

    @property
    def task(self) -> TaskId:
        return TaskId(self.job, self.stage, self.partition)

    def __str__(self) -> str:
        return f"{self.job}/{self.stage}/{self.partition}/{self.attempt}"


def job_id_from_number(number: int) -> JobId:
    if not 0 <= number < 1 << 128:
        raise ValueError(f"not a 128-bit number: {number}")
    return JobId("j-" + "".join(_DIGITS[(number >> shift) & 31] for shift in range(125, -1, -5)))


def new_job_id(now_ms: int, random_bits: int) -> JobId:
    """Return a new job id that sorts by `now_ms` (Unix milliseconds). `random_bits` is a random 80-bit number."""
    return job_id_from_number(((now_ms & ((1 << 48) - 1)) << 80) | (random_bits & ((1 << 80) - 1)))


def parse_job_id(text: str) -> JobId:
    """Parse `j-...`, or the same id as a uuid, which is how OpenLineage events show it. Raises ValueError."""
    if text.startswith("j-"):
        if re.fullmatch(JOB_ID_PATTERN, text.lower()):
            return JobId(text.lower())
        raise ValueError(f"not a job id: {text!r} (expected j- and 26 characters)")
    digits = text.replace("-", "").lower()
    if re.fullmatch("[0-9a-f]{32}", digits):
        return job_id_from_number(int(digits, 16))
    raise ValueError(f"not a job id: {text!r} (expected j-... or a uuid)")


def submitted_ms(job: JobId) -> int:
    """Return the time that `new_job_id` was given."""
    return job_number(job) >> 80


def job_number(job: JobId) -> int:
    """Return the 128-bit value of a job id, which is also the job's UUID."""
    number = 0
    for digit in job[2:]:
        number = number << 5 | _DIGITS.index(digit)
    return number


def is_job_prefix(text: str) -> bool:
    """Return whether a string is a proper prefix of a job id."""
    digits = text[2:].lower()
    return text.startswith("j-") and 0 < len(digits) < 26 and all(digit in _DIGITS for digit in digits)


def parse_id_path(text: str) -> JobId | TaskId | AttemptId:
    """Parse the id of a job, of a task (`JOB/STAGE/17`) or of an attempt (`JOB/STAGE/17/2`). Raises ValueError."""
    parts = text.split("/")
    job = parse_job_id(parts[0])
    if len(parts) == 1:
        return job
    if len(parts) in (3, 4) and all(part.isdigit() for part in parts[2:]):
        task = TaskId(job, StageName(parts[1]), int(parts[2]))
        if len(parts) == 3:
            return task
        return AttemptId(job, task.stage, task.partition, int(parts[3]))
    raise ValueError(f"not a job, task or attempt: {text!r} (expected JOB, JOB/STAGE/17 or JOB/STAGE/17/2)")


class RecordPosition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The location of the start of a record."""

    url: str
    offset: int  # Bytes from the start of the file, or -1 if the input format does not report positions.
    row: int | None = None  # 1-based, in a columnar file. `offset` then locates its row group, stripe or batch.

    @property
    def place(self) -> str:
        """The place within the file, such as "row 7" or "byte 120", or "" if it is unknown."""
        if self.row is not None:
            return f"row {self.row}"
        if self.offset >= 0:
            return f"byte {self.offset}"
        return ""

    def __str__(self) -> str:
        if not self.place:
            return self.url
        return f"{self.url} at {self.place}"
