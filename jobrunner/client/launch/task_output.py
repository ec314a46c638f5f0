"""Copies what tasks print, log or warn to standard error, while a job runs on an embedded cluster.

The workers write each attempt's output to files in the cluster's directory. A thread follows those files, like
`tail -f`, so a slow terminal never holds up a task.
"""

import contextlib
import contextvars
import re
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.ids import JobId
from jobrunner.support.spec.file_counts import SKIPPED_PREFIX
from jobrunner.support.spelling import option
from jobrunner.worker.logs.capture import job_log_directory

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster

LINES_MAX = 200  # For each job.
_LINE_BYTES_MAX = 2_000  # A longer line counts as several.
_POLL_S = 0.25
_ON_RAY = "on Ray, what tasks print is not shown here, but in the web UI, and in the directory that a failed run keeps"

# Jupyter sets FORCE_COLOR, so libraries color their output even in a file.
_COLOR_CODE = re.compile(r"\x1b\[[0-9;]*m")


class TaskOutput:
    """Follows the logs of one job's attempts, and shows their first `LINES_MAX` lines."""

    def __init__(self, directory: Path, *, advice: str) -> None:
        """`advice` says how to see the lines beyond the limit."""
        self._directory = directory
        self._advice = advice
        self._offsets: Counter[Path] = Counter()
        self._line_count = 0

    def show_new_lines(self, *, has_ended: bool = False) -> None:
        """Show what was logged since the last call. An unfinished line is held back until the job `has_ended`."""
        if self._line_count > LINES_MAX or sys.stderr is None:
            return

        # Neither deleted logs nor a closed stderr may fail the job.
        with contextlib.suppress(OSError, ValueError):
            for line in self._new_lines(has_ended=has_ended):
                self._line_count += 1
                if self._line_count > LINES_MAX:
                    sys.stderr.write(
                        f"only the first {LINES_MAX} lines of the tasks' output are shown; {self._advice}\n"
                    )
                    return
                sys.stderr.write(f"{line}\n")

    def _new_lines(self, *, has_ended: bool) -> Iterator[str]:
        # Only the attempts that have written something have files.
        for path in sorted(self._directory.glob("*/*/*/std*")):
            attempt = path.parent.relative_to(self._directory)
            with path.open("rb") as file:
                file.seek(self._offsets[path])
                while line := file.readline(_LINE_BYTES_MAX):
                    is_complete = line.endswith(b"\n") or len(line) == _LINE_BYTES_MAX
                    if not is_complete and not has_ended:
                        break

                    self._offsets[path] += len(line)
                    # The run ends with a summary of skipped records, so they must not crowd out the user's lines.
                    if line.startswith(SKIPPED_PREFIX.encode()):
                        continue

                    # Progress bars redraw themselves after a carriage return.
                    _, _, text = line.decode(errors="replace").rstrip("\r\n").rpartition("\r")
                    plain_text = _COLOR_CODE.sub("", text)
                    yield f"[{attempt}] {escape_controls(plain_text)}"


@contextlib.contextmanager
def showing_task_output(cluster: "EmbeddedCluster", job: JobId) -> Iterator[None]:
    """Show the output of a job's tasks while the block runs, and the remainder when it ends.

    On Ray, the output is on other nodes, so this only says where to find it.
    """
    if cluster.ray_workers is not None:
        print(_ON_RAY, file=sys.stderr)
        yield
        return

    directory = Path(job_log_directory(str(cluster.directory), job))
    advice = (
        f"to see all, run with {option('inline', value=True)}, or while the job runs, use the {cluster.web_ui_line()}"
    )
    output = TaskOutput(directory, advice=advice)
    ended = threading.Event()

    def follow() -> None:
        while not ended.wait(_POLL_S):
            output.show_new_lines()

    # Jupyter finds the cell that a line belongs to in a context variable.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(follow,), name="task-output", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        output.show_new_lines(has_ended=True)
