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

from jobrunner.cli.output.stdio import redirect_to_devnull, unescaped_stderr
from jobrunner.client.launch.progress_bars import LiveDisplay, can_draw
from jobrunner.client.launch.progress_lines import PlainDisplay
from jobrunner.data.formats.outputs import OutputFormat, part_sink
from jobrunner.support.errors import JobrunnerError, SpecError

_LOG_POLL_S = 0.5

# Output from the job's functions is truncated after this.
_SHOWN_BYTES_MAX = 1 << 20

_READ_BYTES = 1 << 16


def make_display() -> "contextlib.AbstractContextManager[LiveDisplay | PlainDisplay]":
    """Return a display of a job's progress on stderr. Leaving the context restores the terminal."""
    if can_draw():
        return LiveDisplay(unescaped_stderr())
    return contextlib.nullcontext(PlainDisplay(sys.stderr))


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
    # The glob excludes _SUCCESS.
    if not (hint := part_sink(format).reading_hint(f"{url}/part-*", has_rows=False)):
        return ""
    from jobrunner.commit.reader import manifest_of, open_output

    try:
        output = open_output(url)
    except JobrunnerError:
        # The output may be readable only from the workers.
        return hint
    parts = url
    if len(manifest_of(output).outputs) > 1:
        parts += "/main"
    parts += "/*" * len(format.partitioning()) + "/part-*"
    return part_sink(format).reading_hint(parts, has_rows=output.columns is not None)


def print_result(url: str, format: OutputFormat) -> None:
    """Print an output to stdout: rows as JSON lines, other binary records as text. Stop silently on a broken pipe."""
    from jobrunner.commit.reader import open_output
    from jobrunner.data.formats.textual.text import TextWriter, encode_text, format_text

    output = open_output(url, format=format)
    stdout = sys.stdout.buffer
    try:
        records = None
        # The format cannot read its own parts.
        with contextlib.suppress(SpecError):
            # Rows can be printed without decoding if each line names all of its columns, as in unpartitioned JSONL.
            sink = part_sink(format)
            is_json = not sink.writes_rows() or not (sink.shares_schema or format.partitioning())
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
