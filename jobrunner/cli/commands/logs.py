"""The `logs` command, which prints the stdout, stderr and tracebacks of a job's functions.

The masters list the attempts and their workers. If an attempt's log is gone, the masters still have its final lines.
"""

import codecs
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from jobrunner.cli.discovery import ClusterOptions, locate, open_client, resolve_id
from jobrunner.cli.options import takes_cluster
from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.status import WorkerState
from jobrunner.support.error_text import first_few
from jobrunner.support.ids import AttemptId, TaskId
from jobrunner.worker.logs.capture import STREAMS

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.client.remote.worker_files import WorkerFiles

_FOLLOW_POLL_S = 0.5
_SHOWN_ATTEMPTS_MAX = 10  # Maximum number of attempts listed per traceback.


@takes_cluster
def logs(
    where: ClusterOptions,
    id_text: Annotated[
        str,
        typer.Argument(
            metavar="JOB|TASK|ATTEMPT", help="For example j-06f0, j-06f0/map/17 or j-06f0/map/17/2.", show_default=False
        ),
    ],
    failed: Annotated[bool, typer.Option("--failed", help="Show only attempts that failed.")] = False,
    follow: Annotated[bool, typer.Option("--follow", help="Stream new lines until the job finishes.")] = False,
) -> None:
    """Print a job's logs.

    Shows the stdout and stderr of the job's functions, and the tracebacks of failed attempts. A task is a unit of the
    job's work, such as map/17. An attempt is one execution of a task, such as map/17/2.

    \b
    Examples:
      jobrunner logs j-06f0 --failed
      jobrunner logs j-06f0/map/17 --follow
    """
    from jobrunner.client.remote.handle import ENDED
    from jobrunner.client.remote.worker_files import WorkerFiles

    located = locate(where)
    printer = LogPrinter()
    with open_client(where) as client:
        subject = resolve_id(client, id_text)
        handle = client.job(subject if isinstance(subject, str) else subject.job)

        # Workers that can read another worker's logs from the shared `worker.logs_url`.
        fallbacks = []
        if client.settings.worker.logs_url:
            fallbacks = [worker.address for worker in client.cluster().workers if worker.state != WorkerState.LOST]
        files = WorkerFiles(located.token, client.settings, located.directory, fallbacks)
        while True:
            # Check first, so that no final lines are missed.
            ended = not follow or handle.status().state in ENDED
            _print_all(_attempts(client, subject, failed=failed), files, printer)
            if ended:
                break
            time.sleep(_FOLLOW_POLL_S)
    printer.end_line()
    if printer.has_attempts:
        return
    if failed:
        print("no attempt has failed", file=sys.stderr)
    else:
        print("there is no such attempt", file=sys.stderr)


class LogPrinter(msgspec.Struct):
    """A printer of new log data that adds a heading whenever the stream changes."""

    has_attempts: bool = False
    offsets: dict[tuple[AttemptId, str], int] = msgspec.field(default_factory=dict)  # Bytes printed, by stream.
    heading: str = ""
    is_mid_line: bool = False
    partial_characters: dict[tuple[AttemptId, str], bytes] = msgspec.field(default_factory=dict)  # By stream.
    tracebacks: dict[str, AttemptId] = msgspec.field(default_factory=dict)  # The first attempt with each traceback.

    def write(self, info: AttemptInfo, stream: str, data: bytes) -> None:
        key = info.attempt, stream
        self._print_heading(f"{info.attempt} {stream} ({info.state})")
        self.offsets[key] = self.offsets.get(key, 0) + len(data)
        data = self.partial_characters.get(key, b"") + data
        text, decoded_bytes = codecs.utf_8_decode(data, "replace")
        self.partial_characters[key] = data[decoded_bytes:]
        print(text, end="", flush=True)
        self.is_mid_line = not text.endswith("\n")

    def end_line(self) -> None:
        if self.is_mid_line:
            print()
        self.is_mid_line = False

    def write_traceback(self, info: AttemptInfo, same_traceback: Sequence[AttemptInfo]) -> None:
        """Print a traceback once, under a heading that lists the attempts known to share it."""
        if (info.attempt, "traceback") in self.offsets:
            return
        first = self.tracebacks.setdefault(info.traceback, info.attempt)
        names = [str(other.attempt) for other in same_traceback if (other.attempt, "traceback") not in self.offsets]
        shown = first_few(names, _SHOWN_ATTEMPTS_MAX)
        self.offsets |= {(other.attempt, "traceback"): 0 for other in same_traceback}
        if first != info.attempt:
            self._print_heading(f"{shown} traceback ({info.state}): the same as that of {first}")
            return
        self._print_heading(f"{shown} traceback ({info.state})")
        print(info.traceback.rstrip("\n"), flush=True)

    def _print_heading(self, text: str) -> None:
        heading = f"==> {text} <=="
        if heading == self.heading:
            return
        self.end_line()
        if self.heading:
            print()
        print(heading, flush=True)
        self.heading = heading


def _print_all(infos: Sequence[AttemptInfo], files: "WorkerFiles", printer: LogPrinter) -> None:
    same_traceback: dict[str, list[AttemptInfo]] = {}
    for info in infos:
        same_traceback.setdefault(info.traceback, []).append(info)

    for info in infos:
        printer.has_attempts = True
        has_log = False
        for stream in STREAMS:
            if stream == "traceback" and info.traceback:
                continue
            offset = printer.offsets.get((info.attempt, stream), 0)
            for data in files.read_log(info, stream, offset):
                printer.write(info, stream, data)
            if (info.attempt, stream) in printer.offsets:
                has_log = True

        if not has_log and info.state != "running":
            kept_by_masters = {"tail": info.tail}
            if not info.traceback:
                kept_by_masters["traceback"] = info.message
            for stream, text in kept_by_masters.items():
                if text and (info.attempt, stream) not in printer.offsets:
                    printer.write(info, stream, text.encode())

        if info.traceback:
            printer.write_traceback(info, same_traceback[info.traceback])


def _attempts(client: "Client", subject: AttemptId | TaskId | str, *, failed: bool) -> list[AttemptInfo]:
    if isinstance(subject, AttemptId):
        infos = client.job(subject.job).attempts(subject.task, failed_only=failed)
        return [info for info in infos if info.attempt == subject]
    if isinstance(subject, TaskId):
        return client.job(subject.job).attempts(subject, failed_only=failed)
    return client.job(subject).attempts(failed_only=failed)
