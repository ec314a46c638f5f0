"""A job's progress in a terminal, for the command line and for scripts."""

import contextlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Self, TextIO

from jobrunner.client.launch.progress import OnStatus
from jobrunner.client.launch.progress_lines import PlainDisplay, progress_parts, reason_lines, stage_notes, waiting_text
from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobStatus
from jobrunner.support.encoding.terminal import escape_controls

if TYPE_CHECKING:
    from rich.progress import TaskID

# A script shows nothing for a run that is shorter than this.
_QUIET_S = 2.0

_terminal = threading.Lock()  # Of the concurrent runs of a script, only one may draw.


def can_draw() -> bool:
    return sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")


@contextlib.contextmanager
def delayed_display() -> Iterator[OnStatus]:
    """Yield a callback that shows a job's status on stderr, once the run has turned out to be long."""
    lock = threading.Lock()
    opened = contextlib.ExitStack()
    display: LiveDisplay | PlainDisplay | None = None
    latest: JobStatus | None = None
    started_at: dict[str, float] = {}

    def show(status: JobStatus) -> None:
        nonlocal latest
        with lock:
            latest = status
            _note_starts(by_operation(status), started_at)
            if display is not None:
                display.show(status)

    def begin() -> None:
        nonlocal display
        if not _terminal.acquire(blocking=False):
            return
        opened.callback(_terminal.release)
        with lock:
            if can_draw():
                display = opened.enter_context(LiveDisplay(sys.stderr, started_at))
            else:
                display = PlainDisplay(sys.stderr)
            if latest is not None:
                display.show(latest)

    # The status may not change for a long time, so `show` cannot start the display itself.
    timer = threading.Timer(_QUIET_S, begin)
    with opened:
        timer.start()
        try:
            yield show
        finally:
            timer.cancel()
            timer.join()


class LiveDisplay:
    """A display with the job's rows and time left, a progress bar per stage, and the job's wait reason.

    `stream` must pass control characters. `started_at` has the monotonic start times of stages that have already begun.
    """

    def __init__(self, stream: TextIO, started_at: dict[str, float] | None = None) -> None:
        from rich.console import Console, Group
        from rich.file_proxy import FileProxy
        from rich.live import Live
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
        from rich.table import Column
        from rich.text import Text

        class ConsoleProxy(FileProxy):
            def write(self, text: str) -> int:
                return super().write(escape_controls(text))

        console = Console(file=stream)
        self._redirected = contextlib.redirect_stderr(ConsoleProxy(console, sys.stderr))

        self._progress = Progress(
            TextColumn(
                "{task.description:<10}", markup=False, table_column=Column(no_wrap=True, max_width=console.width // 2)
            ),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=console,
        )

        self._summary = Text()
        self._waiting = Text()
        self._live = Live(
            Group(self._summary, self._progress, self._waiting),
            console=console,
            redirect_stdout=sys.stdout is not None and sys.stdout.isatty(),
            redirect_stderr=False,
            transient=True,
        )
        self._started_at = dict(started_at or {})
        self._bars: dict[str, TaskID] = {}

    def show(self, status: JobStatus) -> None:
        status = by_operation(status)
        _note_starts(status, self._started_at)
        for index, stage in enumerate(status.stages):
            if stage.name not in self._bars:
                if index == 0:
                    self.write(f"job {status.id} ({status.name}) -> {status.output}")
                self._bars[stage.name] = self._progress.add_task(stage.name, total=stage.tasks, start=False, note="")
            bar = self._bars[stage.name]
            self._progress.tasks[bar].start_time = self._started_at.get(stage.name)
            note = ", ".join(stage_notes(stage))
            self._progress.update(bar, completed=stage.done, total=stage.tasks, note=note)
            if stage.done == stage.tasks and self._progress.tasks[bar].started:
                self._progress.stop_task(bar)

        lines = ["; ".join(progress_parts(status.progress)), *(f"  {line}" for line in reason_lines(status.progress))]
        self._summary.plain = "\n".join(map(escape_controls, lines))
        waiting = waiting_text(status)
        self._waiting.plain = waiting and escape_controls(f"waiting for {waiting}")

    def write(self, text: str) -> None:
        self._progress.console.print(escape_controls(text), markup=False, highlight=False, soft_wrap=True)

    def __enter__(self) -> Self:
        self._live.start()
        self._redirected.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        self._redirected.__exit__(None, None, None)
        self._live.stop()


def _note_starts(status: JobStatus, started_at: dict[str, float]) -> None:
    for stage in status.stages:
        if stage.attempts.get("started"):
            started_at.setdefault(stage.name, time.monotonic())
