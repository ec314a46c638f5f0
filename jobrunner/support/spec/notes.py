"""What an attempt reports besides its counters: timings, warnings, provisional errors, parameters and bad input.

    Task, Stopwatch, BadRecords ──► AttemptNotes ──► the attempt's report ──► protocol.tally.JobTally ──► JobStatus

Every report is in the replicated log, so each field has a limit, and an empty field takes no space.
"""

from collections.abc import Callable, Mapping, MutableMapping
from typing import ClassVar

import msgspec

# Length limit for import warnings, and for the reasons of reruns and failed calls.
TEXT_CHARS_MAX = 200

# An attempt reports the time of at most this many user functions.
FUNCTIONS_MAX = 32

FUNCTION_CHARS_MAX = 100
INSTALL_PHASE = "install"

# Sums are clamped to this, so that they always fit in a snapshot.
_COUNT_MAX = 1 << 62


# The role of a built-in step for the time that it spends on single values in Python.
FALLBACK_ROLE = "fallback"


class FunctionLabel(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One of the user's functions. `role` is what the job uses it for, such as "map" or "reduce"."""

    role: str
    name: str
    is_async: bool = False
    is_rate_limited: bool = False
    has_slot_setup: bool = False

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


class FunctionTime(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The time spent in one user function. See engine/functions/timing.py."""

    label: FunctionLabel
    us: int  # Microseconds.
    setup_us: int


class CallCounts(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The number of `records` that one function has received, and how many of them `failed` despite any retries.

    `reason` is the error of one failed record. If `are_kept` is set, the job keeps the failed records with its output.
    """

    records: int = 0
    failed: int = 0
    reason: str = ""
    are_kept: bool = False


def must_fail_job(counts: CallCounts, max_error_rate: float | None) -> bool:
    """Return whether the job must fail, because all calls failed or the error rate exceeds `max_error_rate`."""
    if counts.failed <= 0:
        return False
    if counts.failed >= counts.records:
        return True
    return max_error_rate is not None and counts.failed / counts.records > max_error_rate


class StoreTraffic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Requests to remote stores. `requests` includes the `retries`.

    `wait_ms` is the time in which the submitter or a task waited for an answer, summed over all of them.
    """

    requests: int = 0
    retries: int = 0
    read_bytes: int = 0
    written_bytes: int = 0
    wait_ms: int = 0


def add_traffic(first: StoreTraffic | None, second: StoreTraffic | None) -> StoreTraffic | None:
    if first is None or second is None:
        return first or second
    pairs = zip(msgspec.structs.astuple(first), msgspec.structs.astuple(second), strict=True)
    return StoreTraffic(*(max(0, min(sum(pair), _COUNT_MAX)) for pair in pairs))


# An attempt dismisses this key if a limit has left part of its input unread, which may have a field that seems missing.
INPUT_LEFT_UNREAD = "input left unread"


class AttemptNotes(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The notes of a finished attempt."""

    phase_us: dict[str, int] = {}  # The microseconds spent in each phase. See engine/shuffle/timing.py.
    phase_bytes: dict[str, int] = {}
    fetch_rates: dict[int, int] = {}  # In bytes per second, by the session of some workers that it fetched from.
    install_us: int = 0  # How long its worker took to install the job's requirements.
    functions: tuple[FunctionTime, ...] = ()
    warnings: tuple[str, ...] = ()  # For the submitter.
    params_read: dict[str, bool] = {}  # For each parameter of the job, whether the attempt has read it.
    params_unset: tuple[str, ...] = ()  # Parameters that the attempt asked for, but that the job does not have.
    # Errors that fail the job unless another task dismisses them, as a message for each key. See protocol/tally.py.
    provisional_errors: dict[str, str] = {}
    dismissed: tuple[str, ...] = ()  # The provisional errors and warnings that this attempt has shown not to apply.
    bad_records: dict[str, int] = {}  # By file, for the first few files. The totals are counters.
    undecodable_lines: dict[str, int] = {}
    calls: dict[str, CallCounts] = {}  # By function: a Job's map, and dataset functions with `on_error` or the like.
    is_reused: bool = False  # The attempt copied the saved output of an earlier attempt instead of computing it.
    rerun_reason: str = ""  # Why the attempt could not use the saved output that it was meant to copy.
    rows_read: int = 0  # The rows that it got from earlier stages.
    carrier_rows: int = 0  # The rows in its block file that are no results, such as those that carry kept records.
    reasons: dict[str, int] = {}  # The bad records by their error. See `file_counts.count_reason`.

    LEVEL_3_FIELDS: ClassVar[dict[str, object]] = {"rows_read": 0, "carrier_rows": 0, "reasons": {}}


# Returns an attempt's counters and notes. It is called once all user code has run, which may be during the last write.
TallyFunction = Callable[[], tuple[dict[str, int], AttemptNotes]]


def empty_tally() -> tuple[dict[str, int], AttemptNotes]:
    """The TallyFunction of an attempt that runs no user code."""
    return {}, AttemptNotes()


def add_counts(totals: MutableMapping[str, int], counts: Mapping[str, int]) -> None:
    for name, count in counts.items():
        totals[name] = totals.get(name, 0) + count
