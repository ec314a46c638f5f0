"""A job's progress as lines of text, for logs and for terminals that cannot show progress bars."""

import time
from collections.abc import Callable, Sequence
from typing import TextIO

import msgspec

from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobProgress, JobStatus, StageStatus
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.spec.file_counts import kind_of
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
    line = "; ".join([f"{status.state.value}: {stages}", *progress_parts(status.progress)])
    if waiting := waiting_text(status):
        return f"{line}; waiting for {waiting}"
    return line


def progress_parts(progress: JobProgress | None) -> list[str]:
    """Return phrases such as `270 of 600 rows done in map(ask)`, `about 42 s left` and `30 rows failed`."""
    if progress is None:
        return []
    parts = []
    if progress.rows_total:
        parts.append(f"{progress.rows_done:,} of {_rows(progress.rows_total)} done")
    elif progress.rows_done:
        parts.append(f"{_rows(progress.rows_done)} done")
    if parts and progress.step:
        parts[0] += f" in {progress.step}"
    if progress.left_s is not None:
        left = f"about {format_age(1000 * max(1, round(progress.left_s)))} left"
        if progress.left_step:
            left += " in this step" if parts and progress.left_step == progress.step else f" in {progress.left_step}"
        parts.append(left)
    if progress.failed_rows:
        parts.append(f"{_rows(progress.failed_rows)} failed")
    if progress.reused_tasks:
        parts.append(f"{progress.reused_tasks:,} of {progress.reused_of:,} tasks reused")
    if progress.cache_hits or progress.cache_calls:
        parts.append(f"{progress.cache_hits:,} from the cache, {progress.cache_calls:,} called")
    return parts


def reason_lines(progress: JobProgress | None) -> list[str]:
    """Return a line for each of the commonest reasons why rows have failed."""
    reasons = progress.reasons if progress else ()
    return [f"{_rows(reason.rows)}{', such as' * reason.is_example}: {reason.text}" for reason in reasons]


def _rows(count: int) -> str:
    return f"{count:,} row{'s' * (count != 1)}"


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
        self._reasons = set[str]()

    def show(self, status: JobStatus) -> None:
        status = by_operation(status)
        # Compare lines without other jobs' slot counts and without the time left, which change constantly.
        progress = status.progress and msgspec.structs.replace(status.progress, left_s=None)
        line = progress_line(msgspec.structs.replace(status, waiting_behind=None, progress=progress))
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
        if progress:
            self._show_new_reasons(progress)

    def _show_new_reasons(self, progress: JobProgress) -> None:
        """Print the reasons for failed rows if one is new. They would flood a log if each line repeated them."""
        reasons = {kind_of(reason.text) if reason.is_example else reason.text for reason in progress.reasons}
        if not reasons <= self._reasons:
            self._reasons |= reasons
            for line in reason_lines(progress):
                self.write(escape_controls(f"  {line}"))

    def write(self, text: str) -> None:
        print(text, file=self._stream, flush=True)
