"""The sums of the counters and notes of a job's finished tasks. Masters and inline runs keep the same tally.

A *suspicion* is a mistake that no single task can prove, such as a field name that none of its records has. Any task
may raise it. A task of the same stage may refute it, and so may one of a parallel stage, such as another branch of a
union. Once all these stages are complete, a suspicion that stands fails the job.

The share of a function's calls that have failed is judged at the same time, because a function in the branches of a
union runs in parallel stages.

The tally is replicated state, so it depends only on the order of the reports.
"""

from collections.abc import Container, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from jobrunner.protocol.values import TaskKind, Value
from jobrunner.protocol.worker import BlockOffer, MapDone, OutputDone
from jobrunner.spec.file_counts import (
    BAD_RECORDS,
    JOB_FILES_MAX,
    KEPT,
    UNREADABLE,
    count_file,
    too_many_bad_records,
    too_many_failures,
)
from jobrunner.spec.notes import AttemptNotes, CallCounts, FunctionTime, add_counts


class PhaseTotals(Value, frozen=True):
    """Totals for one phase over all winning attempts. `bytes` is null if the phase does no I/O."""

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


class StageTally(msgspec.Struct, array_like=True):
    """The sums over the finished tasks of one stage. `StageStatus` describes the fields that it shows."""

    rows: int = 0
    bytes: int = 0
    input_rows: int = 0
    input_bytes: int = 0
    reused: int = 0
    reruns: dict[str, int] = {}
    phase_us: dict[str, int] = {}
    phase_bytes: dict[str, int] = {}
    suspected: dict[str, str] = {}  # As in AttemptNotes.
    refuted: dict[str, None] = {}  # An ordered set.
    functions: dict[str, FunctionTime] = {}  # By role and name.

    def add(self, report: MapDone | OutputDone | BlockOffer) -> None:
        if isinstance(report, OutputDone):
            self.rows += sum(file.records for file in report.files)
            self.bytes += sum(file.bytes for file in report.files)
        else:
            self.rows += report.rows
            self.bytes += report.bytes
        self.input_rows += report.counters.get("input.records", 0)
        self.input_bytes += report.counters.get("input.bytes", 0)
        notes = report.notes
        add_counts(self.phase_us, notes.phase_us)
        add_counts(self.phase_bytes, notes.phase_bytes)
        for function in notes.functions:
            self._add_time(function)
        if notes.is_reused:
            self.reused += 1
        if notes.rerun_reason:
            add_counts(self.reruns, {notes.rerun_reason: 1})
        for message, detail in notes.suspected.items():
            # With the greatest detail, the error does not depend on which task finishes first.
            self.suspected[message] = max(detail, self.suspected.get(message, ""))
        for message in notes.refuted:
            self.refuted[message] = None

    def _add_time(self, added: FunctionTime) -> None:
        key = str(added.label)
        if before := self.functions.get(key):
            added = FunctionTime(added.label, us=before.us + added.us, setup_us=before.setup_us + added.setup_us)
        self.functions[key] = added

    def count_names(self) -> int:
        timings = len(self.phase_us) + len(self.phase_bytes) + len(self.functions)
        return timings + len(self.reruns) + len(self.suspected) + len(self.refuted)


class JobTally(msgspec.Struct, array_like=True):
    """The sums over the finished tasks of a job. Each task must be added only once."""

    counters: dict[str, int] = {}
    notes: JobNotes = msgspec.field(default_factory=JobNotes)
    stages: dict[str, StageTally] = {}  # Only stages with a finished task.
    calls: dict[str, CallCounts] = {}  # By function.
    # By stage and partition, the calls of each task in which any have failed. A rerun of the task replaces them.
    failing_tasks: dict[str, dict[int, dict[str, CallCounts]]] = {}

    def add(self, report: MapDone | OutputDone | BlockOffer) -> bool:
        """Add a finished task. Return whether the tally has new names, and so may have outgrown a limit."""
        stage = self.stages.get(report.attempt.stage)
        if stage is None:
            stage = self.stages[report.attempt.stage] = StageTally()
        names = self._count_names() + stage.count_names()
        add_counts(self.counters, report.counters)
        self._add_notes(report.notes)
        self._add_calls(report)
        stage.add(report)
        return self._count_names() + stage.count_names() > names

    def add_rerun(self, report: MapDone | OutputDone | BlockOffer) -> None:
        """Replace the failed calls of a task that was added before. A call of a service may fail in only one run."""
        earlier = self.failing_tasks.get(report.attempt.stage, {}).pop(report.attempt.partition, {})
        for function, counts in earlier.items():
            self.calls[function].records -= counts.records
            self.calls[function].failed -= counts.failed
            self._count_bad_records(counts, sign=-1)
        for function, counts in report.notes.calls.items():
            if not earlier and function in self.calls:  # The earlier run has counted the same records.
                self.calls[function].records -= counts.records
            self._count_bad_records(counts, sign=1)
        self._add_calls(report)

    def _count_bad_records(self, counts: CallCounts, *, sign: int) -> None:
        if counts.failed:
            add_counts(self.counters, {BAD_RECORDS: sign * counts.failed})
        if counts.failed and counts.are_kept:
            add_counts(self.counters, {KEPT: sign * counts.failed})

    def _add_calls(self, report: MapDone | OutputDone | BlockOffer) -> None:
        for function, counts in report.notes.calls.items():
            total = self.calls.setdefault(function, CallCounts())
            total.records += counts.records
            total.failed += counts.failed
            total.reason = max(total.reason, counts.reason)  # It must not depend on which task finishes first.
            total.are_kept |= counts.are_kept
            if counts.failed:
                self.failing_tasks.setdefault(report.attempt.stage, {})[report.attempt.partition] = report.notes.calls

    def _add_notes(self, notes: AttemptNotes) -> None:
        totals = self.notes
        for warning in notes.warnings:
            add_counts(totals.warnings, {warning: 1})
        for name, is_read in notes.params_read.items():
            totals.params_read[name] = is_read or totals.params_read.get(name, False)
        for name in notes.params_unset:
            add_counts(totals.params_unset, {name: 1})
        for file, count in notes.bad_records.items():
            count_file(totals.bad_records, file, count, files_max=JOB_FILES_MAX)
        for file, count in notes.undecodable_lines.items():
            count_file(totals.undecodable_lines, file, count, files_max=JOB_FILES_MAX)

    def _count_names(self) -> int:
        """Count the names that have no limit of their own, as those of files do."""
        notes = self.notes
        in_notes = len(notes.warnings) + len(notes.params_read) + len(notes.params_unset)
        return len(self.counters) + len(self.calls) + in_notes

    def of_stage(self, name: str) -> StageTally:
        return self.stages.get(name) or StageTally()

    def sorted_counters(self) -> dict[str, int]:
        return dict(sorted(self.counters.items()))

    def sorted_notes(self) -> JobNotes:
        """Return a copy of the notes, with each dict in the order of its keys."""
        failed_calls = {name: replace(counts) for name, counts in self.calls.items() if counts.failed}
        fields = msgspec.structs.astuple(replace(self.notes, failed_calls=failed_calls))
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

    def confirmed_suspicion(
        self, parents: Mapping[str, Iterable[str]], complete: Container[str]
    ) -> tuple[str, str] | None:
        """Return a stage and the error message for a suspicion that can no longer be refuted, if there is one.

        `parents` has the sources of each stage's edges, in topological order.
        """
        suspecting = [name for name, stage in self.stages.items() if stage.suspected]
        for name, parallel in _settled(suspecting, parents, complete):
            for message, detail in sorted(self.stages[name].suspected.items(), reverse=True):
                if not any(message in self.of_stage(other).refuted for other in parallel):
                    return name, message + detail
        return None

    def failed_calls_error(
        self, parents: Mapping[str, Iterable[str]], complete: Container[str], max_error_rate: float | None
    ) -> str:
        """Return an error message if too many calls have failed of a function that will get no more, otherwise "".

        Once the whole job is complete, the rate also applies to the records that could not be parsed.
        """
        for stage, _ in _settled(list(self.failing_tasks), parents, complete):
            functions = {function for calls in self.failing_tasks[stage].values() for function in calls}
            for function in sorted(functions):
                if message := too_many_failures(function, self.calls[function], max_error_rate):
                    return message
        if max_error_rate is None or not all(stage in complete for stage in parents):
            return ""
        unread = self.counters.get(UNREADABLE, 0)
        parsing = CallCounts(records=unread + self.counters.get("input.records", 0), failed=unread)
        return too_many_failures("parsing the input", parsing, max_error_rate)


def _settled(
    stages: list[str], parents: Mapping[str, Iterable[str]], complete: Container[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each of these stages with those parallel to it, including itself, if all of those are complete."""
    if not stages:
        return
    ancestors: dict[str, set[str]] = {}
    for name, sources in parents.items():
        ancestors[name] = set(sources).union(*(ancestors[source] for source in sources))
    for name in sorted(stages, reverse=True):
        parallel = [other for other in parents if other not in ancestors[name] and name not in ancestors[other]]
        if all(other in complete for other in parallel):
            yield name, parallel


def _phases(stages: list[StageTally]) -> dict[str, PhaseTotals]:
    first, *others = stages
    spent_us = dict(first.phase_us)
    moved = dict(first.phase_bytes)
    for stage in others:
        add_counts(spent_us, stage.phase_us)
        add_counts(moved, stage.phase_bytes)
    return {name: PhaseTotals(spent_us.get(name, 0) / 1e6, moved.get(name)) for name in sorted(spent_us | moved)}
