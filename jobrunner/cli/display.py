"""Shows a running job, and prints its result.

The result goes to stdout. Progress, and what the job's functions print, go to stderr.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self, TextIO

import msgspec

from jobrunner.cli.present import progress_line, stage_notes, waiting_text
from jobrunner.cli.stdio import to_nowhere
from jobrunner.protocol.client import JobStatus
from jobrunner.spec.formats import Arrow, Csv, JsonLines, OutputFormat, Parquet

if TYPE_CHECKING:
    from rich.progress import TaskID

_LINE_S = 1.0  # Print at most one line a second if only counts have changed.
_LOOK_S = 0.5  # How often to read the logs.
_BYTES_MAX = 1 << 20  # More output of the job's functions is not shown.
_READ_BYTES = 1 << 16


class Display(Protocol):
    """Shows the statuses of a job. Use it in a `with`, which leaves the terminal as it was."""

    def show(self, status: JobStatus) -> None: ...
    def tell(self, text: str) -> None:
        """Show text that the job's functions have printed."""
        ...

    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


def make_display(stream: TextIO | None = None) -> Display:
    """Return a display for `stream`. None: stderr."""
    stream = stream or sys.stderr
    can_draw = stream.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")
    return SafeDisplay(LiveDisplay() if can_draw else PlainDisplay(stream), stream)


class SafeDisplay:
    """Goes on without output if the terminal or pipe is closed, so that the job does not fail."""

    def __init__(self, display: Display, stream: TextIO) -> None:
        self._display = display
        self._stream = stream

    def show(self, status: JobStatus) -> None:
        try:
            self._display.show(status)
        except OSError:
            to_nowhere(self._stream)

    def tell(self, text: str) -> None:
        try:
            self._display.tell(text)
        except OSError:
            to_nowhere(self._stream)

    def __enter__(self) -> Self:
        self._display.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._display.__exit__(kind, error, trace)
        except OSError:
            to_nowhere(self._stream)


class PlainDisplay:
    """Prints a line when the job's state changes, a stage ends or an attempt fails, and regularly in between."""

    def __init__(self, stream: TextIO, now: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream
        self._now = now
        self._line = ""
        self._state: object = None
        self._shown_at = 0.0

    def show(self, status: JobStatus) -> None:
        # The slots of other jobs change all the time.
        line = progress_line(msgspec.structs.replace(status, waiting_behind=""))
        failures = [stage.attempts.get(end, 0) for stage in status.stages for end in ("failed", "lost")]
        waiting = status.waiting_for if waiting_text(status) else ""
        done = [stage.done == stage.tasks for stage in status.stages]
        state = (status.state, waiting, done, failures)
        now = self._now()
        if line == self._line or (state == self._state and now < self._shown_at + _LINE_S):
            return
        if self._state is None:
            print(f"job {status.id} ({status.name}) -> {status.output}", file=self._stream)
        self._line, self._state, self._shown_at = line, state, now
        print(progress_line(status), file=self._stream, flush=True)

    def tell(self, text: str) -> None:
        print(text, file=self._stream, flush=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass


class LiveDisplay:
    """Draws a bar for each stage, with a note of what the job waits for."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        self._progress = Progress(
            TextColumn("{task.description:<10}", markup=False),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=Console(stderr=True),
            transient=True,
        )
        self._bars: dict[str, TaskID] = {}

    def show(self, status: JobStatus) -> None:
        for index, stage in enumerate(status.stages):
            if stage.name not in self._bars:
                if index == 0:
                    self._progress.console.print(
                        f"job {status.id} ({status.name}) -> {status.output}", markup=False, highlight=False
                    )
                self._bars[stage.name] = self._progress.add_task(stage.name, total=stage.tasks, start=False, note="")
            bar = self._bars[stage.name]
            if stage.attempts.get("started") and not self._progress.tasks[bar].started:
                self._progress.start_task(bar)
            self._progress.update(bar, completed=stage.done, note=_note(status, index))
            if stage.done == stage.tasks and self._progress.tasks[bar].started:
                self._progress.stop_task(bar)

    def tell(self, text: str) -> None:
        self._progress.console.print(text, markup=False, highlight=False, soft_wrap=True)

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._progress.stop()


def _note(status: JobStatus, index: int) -> str:
    notes = stage_notes(status.stages[index])
    if index == len(status.stages) - 1 and (waiting := waiting_text(status)):
        notes.append(f"waiting for {waiting}")
    return ", ".join(notes)


# --- what the job's functions print, and the result ------------------------------------------------------------------


class UserOutput:
    """Shows stdout and stderr of the job's functions, from the logs of a cluster on this machine."""

    def __init__(self, directory: Path, show: Callable[[str], None], now: Callable[[], float] = time.monotonic) -> None:
        self._jobs = directory / "jobs"
        self._show = show
        self._now = now
        self._looked_at = 0.0
        self._read: dict[str, int] = {}  # Bytes that were shown, by path of the log.
        self._bytes_left = _BYTES_MAX

    def look(self, *, last: bool = False) -> None:
        """Show new lines. `last`: also show a last line that has no end."""
        if self._bytes_left <= 0 or (not last and self._now() < self._looked_at + _LOOK_S):
            return
        self._looked_at = self._now()
        for top, _, names in sorted(os.walk(self._jobs)):
            for name in sorted({"stdout", "stderr"}.intersection(names)):
                self._look_at(os.path.join(top, name), last=last)

    def _look_at(self, path: str, *, last: bool) -> None:
        with open(path, "rb") as file:
            file.seek(self._read.get(path, 0))
            while self._bytes_left > 0 and (data := file.read(_READ_BYTES)):
                whole = data if last or len(data) == _READ_BYTES else data[: data.rfind(b"\n") + 1]
                if not whole:
                    return
                self._read[path] = self._read.get(path, 0) + len(whole)
                self._bytes_left -= len(whole)
                self._show(whole.decode(errors="replace").removesuffix("\n"))
                if self._bytes_left <= 0:
                    self._show("jobrunner: it prints more than is shown; on a cluster, `jobrunner logs` has all of it")
                if len(whole) < len(data):
                    return


def print_result(url: str) -> None:
    """Print an output to stdout, tables as text. Stop without an error if the reader does, as `head` does."""
    from jobrunner.commit.reader import open_output
    from jobrunner.formats.pair_readers import is_table
    from jobrunner.formats.text import TextWriter
    from jobrunner.storage.compression import decompressed_blocks

    output, stdout = open_output(url), sys.stdout.buffer
    try:
        if any(is_table(part.name) for part in output.parts):
            TextWriter(stdout).write_pairs(output)
        else:
            for part in output.parts:
                with output.open(part) as file:
                    for data in decompressed_blocks(iter(lambda file=file: file.read(_READ_BYTES), b""), part.name):  # type: ignore[misc]
                        stdout.write(data)
        stdout.flush()
    except BrokenPipeError:
        to_nowhere(sys.stdout)


def reading_hint(status: JobStatus, shape: OutputFormat) -> str:
    """Say how DuckDB and Polars read an output. They must not read _SUCCESS, which is in the same directory."""
    parts = f"{status.output}/part-*"
    match shape:
        case Parquet():
            duckdb, polars = f"read_parquet('{parts}')", f"read_parquet('{parts}')"
        case Csv():
            duckdb, polars = f"read_csv('{parts}', header=false)", f"read_csv('{parts}', has_header=False)"
        case JsonLines():
            duckdb, polars = f"read_json('{parts}')", f"read_ndjson('{parts}')"
        case Arrow():
            return f"to read it: polars.read_ipc('{parts}')"
        case _:
            return ""
    return f'to read it: duckdb.sql("from {duckdb}") or polars.{polars}'
