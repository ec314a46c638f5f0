"""Sanitization of free text for the replicated state. The leader passes every command through `sanitized`.

Status, history, notifications, backups and the web UI all derive from that state, so none of them can show a masked
secret or a terminal control character. Identifiers, such as the name of an output or a lock, are not changed.
"""

from typing import TypeVar

from msgspec.structs import replace

from jobrunner.master.state import commands
from jobrunner.master.state.commands import AnyCommand
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.secret_masking import mask_text, sanitize
from jobrunner.protocol.worker import AttemptFailure, BlockOffer, CommitTaskResult, Ended, MapResult, OutputResult
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.spec.notes import add_counts

_WithNotes = TypeVar("_WithNotes", bound=MapResult | OutputResult | BlockOffer)


def sanitized(command: AnyCommand) -> AnyCommand:
    """Return a command with its secrets masked and its control characters escaped."""
    match command:
        case commands.EndAttempts():
            return replace(command, items=[_sanitize_result(item) for item in command.items])
        case commands.Offer():
            return replace(command, blocks=[_sanitize_notes(block) for block in command.blocks])
        case commands.Submit():
            return replace(command, job=_sanitize_job(command.job))
        case (
            commands.Kill()
            | commands.DropAttempts()
            | commands.DrainWorkers()
            | commands.EndSession()
            | commands.EndClient()
            | commands.ForceReleaseLock()
            | commands.StopMaster()
        ):
            return replace(command, reason=sanitize(command.reason))
        case commands.RecordEvent():
            return replace(command, cause=sanitize(command.cause))
        case commands.RecordNotification():
            return replace(command, problem=sanitize(command.problem))
        case commands.RecordExternalLock():
            responses = [replace(response, detail=sanitize(response.detail)) for response in command.responses]
            return replace(command, responses=responses)

    return command


def _sanitize_job(job: SubmitJob) -> SubmitJob:
    """Sanitize a job. Its command and parameters are only escaped, because the submitter has already masked them."""
    if job.operations:
        job = replace(job, operations={stage: sanitize(name) for stage, name in job.operations.items()})
    if job.uneven_calls:
        job = replace(job, uneven_calls={stage: sanitize(call) for stage, call in job.uneven_calls.items()})
    if job.labels:
        job = replace(job, labels={stage: sanitize(label) for stage, label in job.labels.items()})
    return replace(
        job,
        name=sanitize(job.name),
        command=escape_controls(job.command),
        script=escape_controls(job.script),
        params={name: escape_controls(value) for name, value in job.params.items()},
        sources=tuple(map(sanitize, job.sources)),
        output_table=sanitize(job.output_table),
    )


def _sanitize_result(item: Ended) -> Ended:
    if isinstance(item, CommitTaskResult):
        return replace(item, detail=sanitize(item.detail))
    if not isinstance(item, AttemptFailure):
        return _sanitize_notes(item)
    if item.position is not None:
        item = replace(item, position=replace(item.position, url=sanitize(item.position.url)))
    return replace(
        item,
        message=sanitize(item.message),
        traceback=sanitize(item.traceback),
        tail=sanitize(item.tail),
        # The record is user data, so it is escaped only when displayed.
        record=mask_text(item.record),
        denials=tuple(replace(denial, reason=sanitize(denial.reason)) for denial in item.denials),
    )


def _sanitize_notes(item: _WithNotes) -> _WithNotes:
    notes = item.notes
    has_plain_names = all(str(function.label).isprintable() for function in notes.functions)
    if has_plain_names and not (notes.warnings or notes.rerun_reason or notes.calls or notes.reasons):
        return item
    functions = tuple(function for function in notes.functions if str(function.label).isprintable())
    notes = replace(notes, functions=functions)
    warnings = tuple(map(sanitize, notes.warnings))
    calls = {sanitize(name): replace(counts, reason=sanitize(counts.reason)) for name, counts in notes.calls.items()}
    notes = replace(notes, warnings=warnings, rerun_reason=sanitize(notes.rerun_reason), calls=calls)
    reasons = dict[str, int]()
    for reason, count in notes.reasons.items():
        add_counts(reasons, {sanitize(reason): count})
    return replace(item, notes=replace(notes, reasons=reasons))
