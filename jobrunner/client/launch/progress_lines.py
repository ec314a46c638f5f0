"""A job's progress as lines of text, for logs and for terminals that cannot show progress bars."""

import time
from collections.abc import Callable, Sequence
from typing import TextIO

import msgspec

from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobStatus, StageStatus
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.system.clock import parse_rfc3339

_LINE_INTERVAL_S = 1.0  # Minimum interval between lines when only the counts change.

# With more stages than this, the progress line shows only the active ones.
_STAGES_MAX = 4


def _stages_text(stages: Sequence[StageStatus]) -> str:
    if len(stages) <= _STAGES_MAX:
        return ", ".join(map(stage_text, stages))
    unfinished = [stage for stage in stages if stage.done < stage.tasks]
    started = [stage for stage in unfinished if stage.attempts.get("started")]
    shown = started[:_STAGES_MAX] or unfinished[:1]
    parts = [f"{len(stages) - len(unfinished)} of {len(stages)} steps done", *map(stage_text, shown)]
    return ", ".join(parts)


def progress_line(status: JobStatus) -> str:
    """Return the progress of a job on one line: `running: map 3/10 (2 running), reduce 0/4`."""
    stages = _stages_text(status.stages)
    line = f"{status.state.value}: {stages}"
    if waiting := waiting_text(status):
        return f"{line}; waiting for {waiting}"
    return line


def waiting_text(status: JobStatus, now_ms: int | None = None) -> str:
    """Return the job's wait reason, or "" if the stage counts already show it. With `now_ms`, add the duration."""
    text = status.waiting_for or ""
    if any(text.startswith(f"{stage.name}:") for stage in status.stages):
        return ""
    if text and now_ms is not None and status.waiting_since:
        text += f", for {format_age(now_ms - parse_rfc3339(status.waiting_since))}"
    if status.waiting_behind:  # Who holds the resource that the job waits for.
        return f"{text}; {status.waiting_behind}"
    return text


def format_age(ms: int) -> str:
    """Return a duration in its largest units, such as "40 s" or "2 h 5 min"."""
    minutes, seconds = divmod(max(0, ms) // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    units = ((days, "d"), (hours, "h"), (minutes, "min"), (seconds, "s"))
    parts = [f"{count} {unit}" for count, unit in units if count]
    return " ".join(parts[:2]) or "0 s"


def stage_notes(stage: StageStatus) -> list[str]:
    counts = {"running": stage.running, "failed": stage.attempts.get("failed"), "lost": stage.attempts.get("lost")}
    return [f"{count} {name}" for name, count in counts.items() if count]


def stage_text(stage: StageStatus, *, name_width: int = 0) -> str:
    text = f"{stage.name.ljust(name_width)} {stage.done}/{stage.tasks}"
    if notes := stage_notes(stage):
        text += f" ({', '.join(notes)})"
    return text


class PlainDisplay:
    """A display that prints a line periodically and on each state change, finished stage or failed attempt."""

    def __init__(self, stream: TextIO, now: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream
        self._now = now
        self._line = ""
        self._state: object = None
        self._shown_at = 0.0

    def show(self, status: JobStatus) -> None:
        status = by_operation(status)
        # Compare lines without `waiting_behind`, which has other jobs' slot counts and so changes constantly.
        line = progress_line(msgspec.structs.replace(status, waiting_behind=None))
        failures = [stage.attempts.get(end, 0) for stage in status.stages for end in ("failed", "lost")]
        waiting = status.waiting_for if waiting_text(status) else ""
        done = [stage.done == stage.tasks for stage in status.stages]
        state = (status.state, waiting, done, failures)
        now = self._now()
        if line == self._line or (state == self._state and now < self._shown_at + _LINE_INTERVAL_S):
            return
        if self._state is None:
            print(f"job {status.id} ({status.name}) -> {status.output}", file=self._stream)
        self._line = line
        self._state = state
        self._shown_at = now
        self.write(escape_controls(progress_line(status)))

    def write(self, text: str) -> None:
        print(text, file=self._stream, flush=True)
