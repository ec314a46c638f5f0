"""Display of job progress and results.

Results go to stdout. Progress and anything printed by the job's functions go to stderr.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Self

from jobrunner.cli.output.stdio import redirect_to_devnull, unescaped_stderr
from jobrunner.client.launch.progress_lines import PlainDisplay, stage_notes, waiting_text
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobStatus
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.errors import JobrunnerError, SpecError

if TYPE_CHECKING:
    from rich.progress import TaskID

_LOG_POLL_S = 0.5
_SHOWN_BYTES_MAX = 1 << 20  # Output from the job's functions is truncated after this.
_READ_BYTES = 1 << 16


def make_display() -> "contextlib.AbstractContextManager[LiveDisplay | PlainDisplay]":
    """Return a display of a job's progress on stderr. Leaving the context restores the terminal."""
    can_draw = sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")
    if can_draw:
        return LiveDisplay()
    return contextlib.nullcontext(PlainDisplay(sys.stderr))


class LiveDisplay:
    """A display with a progress bar per stage and the job's wait reason."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.file_proxy import FileProxy
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        class ConsoleProxy(FileProxy):
            def write(self, text: str) -> int:
                return super().write(escape_controls(text))

        console = Console(file=unescaped_stderr())  # Rich draws with control characters.
        self._redirected = contextlib.redirect_stderr(ConsoleProxy(console, sys.stderr))
        self._progress = Progress(
            TextColumn("{task.description:<10}", markup=False),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=console,
            redirect_stderr=False,
            transient=True,
        )
        self._bars: dict[str, TaskID] = {}

    def show(self, status: JobStatus) -> None:
        status = by_operation(status)  # For a dataset, merge the stages of each operation into one bar.
        for index, stage in enumerate(status.stages):
            if stage.name not in self._bars:
                if index == 0:
                    self.write(f"job {status.id} ({status.name}) -> {status.output}")
                self._bars[stage.name] = self._progress.add_task(stage.name, total=stage.tasks, start=False, note="")
            bar = self._bars[stage.name]
            if stage.attempts.get("started") and not self._progress.tasks[bar].started:
                self._progress.start_task(bar)
            note = escape_controls(_note(status, index))
            self._progress.update(bar, completed=stage.done, total=stage.tasks, note=note)
            if stage.done == stage.tasks and self._progress.tasks[bar].started:
                self._progress.stop_task(bar)

    def write(self, text: str) -> None:
        self._progress.console.print(escape_controls(text), markup=False, highlight=False, soft_wrap=True)

    def __enter__(self) -> Self:
        self._progress.start()
        self._redirected.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        self._redirected.__exit__(None, None, None)
        self._progress.stop()


def _note(status: JobStatus, index: int) -> str:
    notes = stage_notes(status.stages[index])
    if index == len(status.stages) - 1 and (waiting := waiting_text(status)):
        notes.append(f"waiting for {waiting}")
    return ", ".join(notes)


class UserOutput:
    """A reader that tails the stdout and stderr of the job's functions in a local cluster's logs."""

    def __init__(self, directory: Path, show: Callable[[str], None], now: Callable[[], float] = time.monotonic) -> None:
        self._jobs = directory / "jobs"
        self._show = show
        self._now = now
        self._polled_at = 0.0
        self._shown_bytes: dict[str, int] = {}  # By log path.
        self._bytes_left = _SHOWN_BYTES_MAX

    def poll(self, *, last: bool = False) -> None:
        """Show new lines. If `last` is true, include an unterminated final line."""
        if self._bytes_left <= 0 or (not last and self._now() < self._polled_at + _LOG_POLL_S):
            return
        self._polled_at = self._now()
        for directory, _, names in sorted(os.walk(self._jobs)):
            for name in sorted({"stdout", "stderr"}.intersection(names)):
                self._poll_file(os.path.join(directory, name), last=last)

    def _poll_file(self, path: str, *, last: bool) -> None:
        with open(path, "rb") as file:
            file.seek(self._shown_bytes.get(path, 0))
            while self._bytes_left > 0 and (data := file.read(_READ_BYTES)):
                if last or len(data) == _READ_BYTES:
                    lines = data
                else:
                    lines = data[: data.rfind(b"\n") + 1]
                if not lines:
                    return
                self._shown_bytes[path] = self._shown_bytes.get(path, 0) + len(lines)
                self._bytes_left -= len(lines)
                self._show(lines.decode(errors="replace").removesuffix("\n"))
                if self._bytes_left <= 0:
                    self._show("jobrunner: output truncated; on a cluster, `jobrunner logs` shows all of it")
                if len(lines) < len(data):
                    return


def reading_hint(url: str, format: OutputFormat) -> str:
    """Return an expression that reads the main output at `url` with another program, or ""."""
    if not (hint := format._reading_hint(f"{url}/part-*", has_rows=False)):  # The glob excludes _SUCCESS.
        return ""
    from jobrunner.commit.reader import open_output

    try:
        output = open_output(url)
    except JobrunnerError:  # The output may be readable only from the workers.
        return hint
    parts = url
    if len(output._manifest.outputs) > 1:
        parts += "/main"
    parts += "/*" * len(format.partitioning()) + "/part-*"
    return format._reading_hint(parts, has_rows=output.columns is not None)


def print_result(url: str, format: OutputFormat) -> None:
    """Print an output to stdout: rows as JSON lines, other binary records as text. Stop silently on a broken pipe."""
    from jobrunner.commit.reader import open_output
    from jobrunner.data.formats.textual.text import TextWriter, encode_text, format_text

    output = open_output(url, format=format)
    stdout = sys.stdout.buffer
    try:
        records = None
        with contextlib.suppress(SpecError):  # The format cannot read its own parts.
            # Rows can be printed without decoding if each line names all of its columns, as in unpartitioned JSONL.
            is_json = not format._writes_rows() or not (format._shares_schema or format.partitioning())
            is_printable = format.is_text and (output.columns is None or is_json)
            if not is_printable:
                records = iter(output)
        if records is None:
            stdout.writelines(block for part in output.parts for block in output.blocks(part))
        for is_pair, group in groupby(records or (), lambda record: isinstance(record, tuple) and len(record) == 2):
            if is_pair:
                TextWriter(stdout).write_pairs(group)
            else:
                stdout.writelines(encode_text(f"{format_text(record)}\n") for record in group)
        stdout.flush()
    except BrokenPipeError:
        redirect_to_devnull(sys.stdout)
