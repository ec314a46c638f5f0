"""The sums of the counters and notes of a job's finished tasks. Masters and inline runs keep the same tally.

A *provisional error* is a mistake that no single task can prove, such as a field name that none of the task's records
has. Any task may report one, under a key. Another task *dismisses* that key if its own records disprove the error. That
task must be in the same stage, upstream, or in a *parallel* one: neither upstream nor downstream, like another branch
of a union. Once all these stages are complete, a provisional error that was not dismissed fails the job. Tasks may also
dismiss warnings. If a limit has left input unread, a missing field cannot be proven, and becomes a warning,
unless the records have a similar name.

A function's error rate is also checked only once these stages are complete, because a function in the branches of a
union runs in several parallel stages.

A rerun of a task may report different counts. A *ledger* therefore stores each task's counts until the job ends, so
that they can be replaced.

The tally is replicated state, so it depends only on the order of the reports.
"""

import struct
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from jobrunner.protocol.client import EdgeKind, OutputTotals, StageSpec, SubmitJob, add_output_files
from jobrunner.protocol.values import TaskKind, Value
from jobrunner.protocol.worker import BlockOffer, MapResult, OutputResult
from jobrunner.support.encoding import big_integers
from jobrunner.support.error_text import MISSPELLED, NO_SUCH_FIELD, counted
from jobrunner.support.ids import AttemptId
from jobrunner.support.spec.file_counts import (
    FILTERED,
    JOB_FILES_MAX,
    JOB_REASONS_MAX,
    ROWS_TO_WRITE,
    SKIPPED_FILES,
    UNREADABLE,
    count_file,
    count_reason,
    too_many_bad_records,
    too_many_failures,
)
from jobrunner.support.spec.notes import (
    INPUT_LEFT_UNREAD,
    INSTALL_PHASE,
    AttemptNotes,
    CallCounts,
    FunctionTime,
    StoreTraffic,
    add_counts,
)

# If a function gets this many records of an incremental load and fails for all, the records are hardly at fault.
_LOAD_OUTAGE_RECORDS_MIN = 100

LEDGER_BYTES_MAX = 64 << 20
_ENTRY_SPAN = struct.Struct("<II")  # The start and end of a ledger entry.
_NOT_IN_FIRST_ROWS = "only the first records were read, and none of them has the field"
_LEDGER_FULL_WARNING = (
    "the job has too many counters to keep for each task, so tasks that ran again count as in an earlier run"
)


class PhaseTotals(Value, frozen=True):
    """Totals for one phase, such as "fetch", over all winning attempts. `bytes` is null if the phase does no I/O."""

    seconds: float
    bytes: int | None


class JobNotes(Value, frozen=True):
    """What the finished tasks of a job have reported besides their counters.

    `warnings` counts the tasks that gave each warning. `params_read` tells whether any task has read each parameter,
    and `params_unset` counts the tasks that asked for a parameter that is not set. `bad_records` and
    `undecodable_lines` have the counts of the first few files; their totals are counters. `failed_calls` has the
    functions for which `on_error` has skipped or kept records.
    """

    warnings: dict[str, int] = msgspec.field(default_factory=dict)
    params_read: dict[str, bool] = msgspec.field(default_factory=dict)
    params_unset: dict[str, int] = msgspec.field(default_factory=dict)
    bad_records: dict[str, int] = msgspec.field(default_factory=dict)
    undecodable_lines: dict[str, int] = msgspec.field(default_factory=dict)
    failed_calls: dict[str, CallCounts] = msgspec.field(default_factory=dict)


class StageTally(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The sums over the finished tasks of one stage. `StageStatus` describes the fields that it shows."""

    rows: int = 0
    bytes: int = 0
    input_rows: int = 0
    input_bytes: int = 0
    reused: int = 0  # Tasks that copied the finished work of an earlier attempt.
    reruns: dict[str, int] = {}  # Tasks whose finished work could not be reused, by reason.
    phase_us: dict[str, int] = {}
    phase_bytes: dict[str, int] = {}
    provisional_errors: dict[str, str] = {}  # The message for each key.
    dismissed: dict[str, None] = {}  # An ordered set.
    functions: dict[str, FunctionTime] = {}  # By role and name.
    filtered_rows: int = 0  # Rows dropped early because their key cannot match in a join.
    skipped_files: int = 0  # Files not opened for the same reason.

    def add_first_run(self, notes: AttemptNotes) -> None:
        """Add the timings and reuse counts of a task's first finished attempt. Reruns do not change them."""
        add_counts(self.phase_us, notes.phase_us)
        add_counts(self.phase_bytes, notes.phase_bytes)
        for function in notes.functions:
            self._add_time(function)
        if notes.is_reused:
            self.reused += 1
        if notes.rerun_reason:
            add_counts(self.reruns, {notes.rerun_reason: 1})

    def add_provisional_errors(self, notes: AttemptNotes) -> None:
        for key, message in notes.provisional_errors.items():
            # Taking the maximum makes the error independent of which task finishes first.
            self.provisional_errors[key] = max(message, self.provisional_errors.get(key, ""))
        for key in notes.dismissed:
            self.dismissed[key] = None

    def _add_time(self, added: FunctionTime) -> None:
        key = str(added.label)
        if previous := self.functions.get(key):
            added = FunctionTime(added.label, us=previous.us + added.us, setup_us=previous.setup_us + added.setup_us)
        self.functions[key] = added

    def count_names(self) -> int:
        timings = len(self.phase_us) + len(self.phase_bytes) + len(self.functions)
        return timings + len(self.reruns) + len(self.provisional_errors) + len(self.dismissed)


class _TaskCounts(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    """The counts of one task. Counters and functions are given by their numbers in the ledger."""

    rows: int
    bytes: int
    counters: dict[int, int]
    records: dict[int, int]  # The records that each function has received.
    failed: dict[int, int]  # The records for which each function has failed.
    bad_records: dict[str, int]
    undecodable_lines: dict[str, int]
    rows_read: int = 0
    reasons: dict[str, int] = {}


class Ledger(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The counts of each finished task. They are packed, because a job may have a million tasks."""

    names: list[str] = []
    numbers: dict[str, int] = {}  # The position of each name.
    entries: bytearray = bytearray()  # Encoded _TaskCounts.
    places: dict[str, bytearray] = {}  # By stage, each task's offsets in `entries`, packed as _ENTRY_SPAN.

    def counts_of(self, report: MapResult | OutputResult | BlockOffer) -> _TaskCounts:
        if isinstance(report, OutputResult):
            written = add_output_files(OutputTotals(), report.files)
            rows = written.records
            size = written.bytes
        else:
            rows = report.rows - report.notes.carrier_rows
            size = report.bytes

        notes = report.notes
        for name in (*report.counters, *notes.calls):
            if name not in self.numbers:
                self.numbers[name] = len(self.names)
                self.names.append(name)

        return _TaskCounts(
            rows=rows,
            bytes=size,
            counters={self.numbers[name]: count for name, count in report.counters.items()},
            records={self.numbers[name]: calls.records for name, calls in notes.calls.items()},
            failed={self.numbers[name]: calls.failed for name, calls in notes.calls.items()},
            bad_records=notes.bad_records,
            undecodable_lines=notes.undecodable_lines,
            rows_read=notes.rows_read,
            reasons=notes.reasons,
        )

    def write(self, task: AttemptId, counts: _TaskCounts) -> None:
        """Replace the entry of a task. If the ledger is full, the new entry is empty."""
        start = len(self.entries)
        if start < LEDGER_BYTES_MAX:
            self.entries += big_integers.encode(counts)
        places = self.places.setdefault(task.stage, bytearray())
        offset = task.partition * _ENTRY_SPAN.size
        places += bytes(max(0, offset + _ENTRY_SPAN.size - len(places)))
        _ENTRY_SPAN.pack_into(places, offset, start, len(self.entries))

    def read(self, task: AttemptId) -> _TaskCounts | None:
        start, end = _ENTRY_SPAN.unpack_from(self.places[task.stage], task.partition * _ENTRY_SPAN.size)
        if start == end:
            return None
        return msgspec.msgpack.decode(self.entries[start:end], type=_TaskCounts, strict=False)


class JobTally(msgspec.Struct, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    counters: dict[str, int] = {}
    notes: JobNotes = msgspec.field(default_factory=JobNotes)
    stages: dict[str, StageTally] = {}  # Only stages with a finished task.
    calls: dict[str, CallCounts] = {}  # By function.
    failing: dict[str, dict[str, None]] = {}  # By stage, the functions that have failed there.
    ledger: Ledger = msgspec.field(default_factory=Ledger)
    traffic: StoreTraffic | None = None  # Summed over all attempts, including failed attempts and commit tasks.
    # These two stay empty below feature level 3.
    rows_read: dict[str, int] = {}  # By stage, the rows that its finished tasks got from earlier stages.
    reasons: dict[str, int] = {}  # The bad records by their error.

    def add(self, report: MapResult | OutputResult | BlockOffer, *, is_rerun: bool = False) -> bool:
        """Add a finished task, or with `is_rerun` replace its counts. A BlockOffer is map output found at startup.

        Return whether the tally has new names, such as those of counters or warnings, and so may have outgrown a limit.
        """
        stage = self.stages.get(report.attempt.stage)
        if stage is None:
            stage = self.stages[report.attempt.stage] = StageTally()
        name_count = self._count_names() + stage.count_names()

        if not is_rerun:
            stage.add_first_run(report.notes)
            # Workers install in parallel, so record the longest time.
            if install_us := report.notes.install_us:
                first_stage_phases = next(iter(self.stages.values())).phase_us
                first_stage_phases[INSTALL_PHASE] = max(install_us, first_stage_phases.get(INSTALL_PHASE, 0))
        elif earlier_counts := self.ledger.read(report.attempt):
            self._add_counts(report.attempt.stage, earlier_counts, sign=-1)
        else:
            add_counts(self.notes.warnings, {_LEDGER_FULL_WARNING: 1})
            return False

        counts = self.ledger.counts_of(report)
        self.ledger.write(report.attempt, counts)
        self._add_counts(report.attempt.stage, counts, sign=1)
        self._add_notes(report.attempt.stage, report.notes, is_rerun=is_rerun)
        stage.add_provisional_errors(report.notes)
        return self._count_names() + stage.count_names() > name_count

    def without_ledger(self) -> "JobTally":
        return replace(self, ledger=Ledger())

    def compared_values(self) -> tuple[object, ...]:
        """Return what masters hash to compare their states. Those of earlier releases must get the same hash."""
        return self.counters, self.notes, self.stages, self.calls, self.failing, Ledger(), self.traffic

    def _add_counts(self, stage_name: str, counts: _TaskCounts, *, sign: int) -> None:
        stage = self.stages[stage_name]
        names = self.ledger.names
        counters = {names[number]: sign * count for number, count in counts.counters.items()}
        add_counts(self.counters, counters)
        if sign < 0:
            for name in counters:
                if not self.counters[name]:
                    del self.counters[name]

        stage.rows += sign * counts.rows
        stage.bytes += sign * counts.bytes
        stage.input_rows += counters.get("input.records", 0)
        stage.input_bytes += counters.get("input.bytes", 0)
        stage.filtered_rows += counters.get(FILTERED, 0)
        stage.skipped_files += counters.get(SKIPPED_FILES, 0)
        if counts.rows_read:
            add_counts(self.rows_read, {stage_name: sign * counts.rows_read})
        for reason, count in counts.reasons.items():
            count_reason(self.reasons, reason, sign * count, reasons_max=JOB_REASONS_MAX)

        for number, records in counts.records.items():
            total = self.calls.setdefault(names[number], CallCounts())
            total.records += sign * records
            total.failed += sign * counts.failed[number]
            if not total.failed:
                total.reason = ""

        _count_files(self.notes.bad_records, counts.bad_records, sign=sign)
        _count_files(self.notes.undecodable_lines, counts.undecodable_lines, sign=sign)

    def _add_notes(self, stage: str, notes: AttemptNotes, *, is_rerun: bool) -> None:
        for function, counts in notes.calls.items():
            total = self.calls[function]
            # The maximum is independent of report order.
            total.reason = max(total.reason, counts.reason)
            total.are_kept |= counts.are_kept
            if counts.failed:
                self.failing.setdefault(stage, {})[function] = None
        totals = self.notes
        for name, is_read in notes.params_read.items():
            totals.params_read[name] = is_read or totals.params_read.get(name, False)
        for warning in notes.warnings:
            if not is_rerun or warning not in totals.warnings:
                add_counts(totals.warnings, {warning: 1})
        for name in notes.params_unset:
            if not is_rerun or name not in totals.params_unset:
                add_counts(totals.params_unset, {name: 1})

    def _count_names(self) -> int:
        """Count the distinct counter, function, warning and parameter names. File names are limited separately."""
        notes = self.notes
        in_notes = len(notes.warnings) + len(notes.params_read) + len(notes.params_unset)
        return len(self.ledger.names) + len(self.calls) + in_notes

    def of_stage(self, name: str) -> StageTally:
        return self.stages.get(name) or StageTally()

    def sorted_counters(self) -> dict[str, int]:
        return dict(sorted(self.counters.items()))

    def sorted_notes(self) -> JobNotes:
        """Return a copy of the notes, with each dict in the order of its keys."""
        failed_calls = {name: replace(counts) for name, counts in self.calls.items() if counts.failed}
        dismissed = {text for stage in self.stages.values() for text in stage.dismissed}
        warnings = {text: tasks for text, tasks in self.notes.warnings.items() if text not in dismissed}
        if INPUT_LEFT_UNREAD in dismissed:
            errors = {key: text for stage in self.stages.values() for key, text in stage.provisional_errors.items()}
            unproven = (text for key, text in errors.items() if key not in dismissed and NO_SUCH_FIELD in text)
            warnings |= {text.replace(NO_SUCH_FIELD, _NOT_IN_FIRST_ROWS): 1 for text in unproven}

        fields = msgspec.structs.astuple(replace(self.notes, warnings=warnings, failed_calls=failed_calls))
        if not any(fields):
            return JobNotes()
        return JobNotes(*(dict(sorted(by_name.items())) for by_name in fields))

    def phases(self, kinds: Mapping[str, TaskKind]) -> dict[str, dict[str, PhaseTotals]]:
        """Return the totals by task kind and phase of the stages in `kinds`."""
        by_kind: dict[str, list[StageTally]] = {}
        for name, stage in self.stages.items():
            if name in kinds and (stage.phase_us or stage.phase_bytes):
                by_kind.setdefault(str(kinds[name]), []).append(stage)
        return {kind: _phases(by_kind[kind]) for kind in sorted(by_kind)}

    def bad_records_error(self, allowed: int) -> str:
        """Return an error message if the job has skipped more than `allowed` records, otherwise ""."""
        return too_many_bad_records(self.counters, self.notes.bad_records, allowed)

    def min_rows_error(self, min_rows: int) -> str:
        """Return an error message if a complete job has too few rows to write, otherwise ""."""
        rows = self.counters.get(ROWS_TO_WRITE, 0)
        if not min_rows or rows >= min_rows:
            return ""
        return f"{counted(rows, 'row')} to write is fewer than min_rows = {min_rows}, so nothing was committed"

    @property
    def has_pending_errors(self) -> bool:
        """Whether some task has reported failed calls or a provisional error, which complete stages may confirm."""
        return bool(self.failing) or any(stage.provisional_errors for stage in self.stages.values())

    def confirmed_error(self, stages: Sequence[StageSpec], complete: Container[str]) -> tuple[str, str] | None:
        """Return the stage and message of a provisional error that can no longer be dismissed, or None.

        `stages` are in topological order.
        """
        reporting = [name for name, stage in self.stages.items() if stage.provisional_errors]
        if not reporting:
            return None

        parents = {str(stage.name): [edge.source for edge in stage.edges] for stage in stages}
        cut_short = self._stages_cut_short(stages)
        dismissing = defaultdict[str, int](int)  # For each key, the stages that have dismissed it, as a bit mask.
        for position, name in enumerate(parents):
            for key in self.of_stage(name).dismissed:
                dismissing[key] |= 1 << position

        for name, downstream in _complete_with_parallel(reporting, parents, complete):
            for key, message in sorted(self.stages[name].provisional_errors.items(), key=itemgetter(1), reverse=True):
                may_come_later = name in cut_short and NO_SUCH_FIELD in message and MISSPELLED not in message
                if not (may_come_later or dismissing[key] & ~downstream):
                    return name, message
        return None

    def _stages_cut_short(self, stages: Sequence[StageSpec]) -> set[str]:
        """Return the stages that have seen only the first records of their input, because of a limit."""
        cut_short = set[str]()
        for stage in stages:
            sources = {edge.source for edge in stage.edges if edge.kind is not EdgeKind.BROADCAST}
            if INPUT_LEFT_UNREAD in self.of_stage(stage.name).dismissed or (sources and sources <= cut_short):
                cut_short.add(stage.name)
        return cut_short

    def failed_calls_error(
        self, parents: Mapping[str, Iterable[str]], complete: Container[str], submit: SubmitJob, *, level: int = 2
    ) -> str:
        """Return an error message if a function has received all its records and too many calls failed, or else "".

        Once the whole job is complete, the rate also applies to the records that could not be parsed. `level`
        is the masters' feature level.
        """
        for stage, _ in _complete_with_parallel(list(self.failing), parents, complete):
            for function in sorted(self.failing[stage]):
                counts = self.calls[function]
                may_be_outage = submit.is_incremental and counts.failed >= _LOAD_OUTAGE_RECORDS_MIN
                if submit.may_fail_all_calls and not may_be_outage:
                    continue
                if message := too_many_failures(function, counts, submit.max_error_rate):
                    return message
        if submit.max_error_rate is None or not all(stage in complete for stage in parents):
            return ""
        unreadable = self.counters.get(UNREADABLE, 0)
        may_be_outage = level >= 2 and submit.is_incremental and unreadable >= _LOAD_OUTAGE_RECORDS_MIN
        if submit.may_fail_all_calls and not may_be_outage:
            return ""
        parsing = CallCounts(records=unreadable + self.counters.get("input.records", 0), failed=unreadable)
        return too_many_failures("parsing the input", parsing, submit.max_error_rate)


def _count_files(totals: dict[str, int], by_file: Mapping[str, int], *, sign: int) -> None:
    for file, count in by_file.items():
        count_file(totals, file, sign * count, files_max=JOB_FILES_MAX)
        if file in totals and totals[file] <= 0:
            del totals[file]


def _complete_with_parallel(
    stages: list[str], parents: Mapping[str, Iterable[str]], complete: Container[str]
) -> Iterator[tuple[str, int]]:
    """Yield each of `stages` and the stages downstream of it, once it and the parallel ones are complete.

    Bit N of a set of stages stands for stage N of `parents`. Python's sets would take quadratic time in a long chain.
    """
    if not stages:
        return

    bits = {name: 1 << position for position, name in enumerate(parents)}
    edges = [(source, name) for name, sources in parents.items() for source in sources]
    upstream = dict.fromkeys(parents, 0)
    for source, reader in edges:
        upstream[reader] |= bits[source] | upstream[source]
    downstream = dict.fromkeys(parents, 0)
    for source, reader in reversed(edges):
        downstream[source] |= bits[reader] | downstream[reader]

    incomplete = sum(bit for name, bit in bits.items() if name not in complete)
    for name in sorted(stages, reverse=True):
        if not incomplete & ~(upstream[name] | downstream[name]):
            yield name, downstream[name]


def _phases(stages: list[StageTally]) -> dict[str, PhaseTotals]:
    first, *others = stages
    spent_us = dict(first.phase_us)
    sizes = dict(first.phase_bytes)
    for stage in others:
        add_counts(spent_us, stage.phase_us)
        add_counts(sizes, stage.phase_bytes)
    return {name: PhaseTotals(spent_us.get(name, 0) / 1e6, sizes.get(name)) for name in sorted(spent_us | sizes)}
