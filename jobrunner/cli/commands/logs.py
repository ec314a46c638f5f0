"""The `logs` command, which prints the stdout, stderr and tracebacks of a job's functions.

The masters list the attempts and their workers. Logs are fetched from the worker, falling back to `worker.logs_url` and
then the cluster directory. As a last resort, the masters keep the final lines.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from jobrunner.cli.discovery import ClusterAddress, ClusterOptions, find_path, from_daemon, locate, open_client
from jobrunner.cli.options import takes_cluster
from jobrunner.protocol.status import WorkerState
from jobrunner.support.error_text import first_few
from jobrunner.support.ids import AttemptId, TaskId

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.protocol.client import AttemptInfo

STREAMS = ("stdout", "stderr", "traceback")
_FOLLOW_S = 0.5
_OTHERS_MAX = 2  # Number of other workers to try for the log of an unreachable one.
_NAMED_MAX = 10  # Maximum number of attempts listed per traceback.


@takes_cluster
def logs(
    where: ClusterOptions,
    what: Annotated[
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
    located = locate(where)
    printer = LogPrinter()
    with open_client(where) as client:
        wanted = find_path(client, what)
        located = located.with_settings(client.settings)
        others = []
        if client.settings.worker.logs_url:
            others = [one.address for one in client.cluster().workers if one.state != WorkerState.LOST]
        while True:
            ended = not follow or _job_ended(client, wanted)  # Check first, so that no final lines are missed.
            _print_all(client, located, wanted, printer, failed=failed, others=others)
            if ended:
                break
            time.sleep(_FOLLOW_S)
    if printer.has_attempts:
        return
    if failed:
        print("no attempt has failed", file=sys.stderr)
    else:
        print("there is no such attempt", file=sys.stderr)


class LogPrinter(msgspec.Struct):
    """A printer of new log data that adds a heading whenever the stream changes."""

    has_attempts: bool = False
    offsets: dict[tuple[AttemptId, str], int] = msgspec.field(default_factory=dict)
    heading: str = ""
    tracebacks: dict[str, AttemptId] = msgspec.field(default_factory=dict)  # The first attempt with each traceback.

    def write(self, info: "AttemptInfo", stream: str, data: bytes) -> None:
        key = info.attempt, stream
        self._head(f"{info.attempt} {stream} ({info.state})")
        self.offsets[key] = self.offsets.get(key, 0) + len(data)
        text = data.decode(errors="replace")
        print(text.removesuffix("\n"), flush=True)

    def write_traceback(self, info: "AttemptInfo", alike: "Sequence[AttemptInfo]") -> None:
        """Print a traceback once, listing `alike`, the attempts currently known to share it."""
        if (info.attempt, "traceback") in self.offsets:
            return
        first = self.tracebacks.setdefault(info.traceback, info.attempt)
        names = [str(one.attempt) for one in alike if (one.attempt, "traceback") not in self.offsets]
        shown = first_few(names, _NAMED_MAX)
        self.offsets |= {(one.attempt, "traceback"): 0 for one in alike}
        if first != info.attempt:
            self._head(f"{shown} traceback ({info.state}): the same as that of {first}")
            return
        self._head(f"{shown} traceback ({info.state})")
        print(info.traceback.rstrip("\n"), flush=True)

    def _head(self, text: str) -> None:
        heading = f"==> {text} <=="
        if heading == self.heading:
            return
        if self.heading:
            print()
        print(heading, flush=True)
        self.heading = heading


def _print_all(
    client: "Client",
    located: ClusterAddress,
    wanted: AttemptId | TaskId | str,
    printer: LogPrinter,
    *,
    failed: bool,
    others: Sequence[str],
) -> None:
    infos = _attempts(client, wanted, failed=failed)
    alike: dict[str, list[AttemptInfo]] = {}
    for info in infos:
        alike.setdefault(info.traceback, []).append(info)
    for info in infos:
        printer.has_attempts = True
        wrote = False
        for stream in STREAMS:
            if stream == "traceback" and info.traceback:
                continue
            offset = printer.offsets.get((info.attempt, stream), 0)
            for data in _read(located, info, stream, offset, others):
                printer.write(info, stream, data)
            if (info.attempt, stream) in printer.offsets:
                wrote = True
        if not wrote and info.state != "running":
            kept_by_masters = {"tail": info.tail}
            if not info.traceback:
                kept_by_masters["traceback"] = info.message
            for stream, text in kept_by_masters.items():
                if text and (info.attempt, stream) not in printer.offsets:
                    printer.write(info, stream, text.encode())
        if info.traceback:
            printer.write_traceback(info, alike[info.traceback])


def _attempts(client: "Client", wanted: AttemptId | TaskId | str, *, failed: bool) -> "list[AttemptInfo]":
    if isinstance(wanted, AttemptId):
        infos = client.job(wanted.job).attempts(wanted.task, failed_only=failed)
        return [info for info in infos if info.attempt == wanted]
    if isinstance(wanted, TaskId):
        return client.job(wanted.job).attempts(wanted, failed_only=failed)
    return client.job(wanted).attempts(failed_only=failed)


def _job_ended(client: "Client", wanted: AttemptId | TaskId | str) -> bool:
    from jobrunner.client.remote.handle import ENDED

    if isinstance(wanted, str):
        job = wanted
    else:
        job = wanted.job
    return client.job(job).status().state in ENDED


def _read(
    located: ClusterAddress, info: "AttemptInfo", stream: str, offset: int, others: Sequence[str]
) -> Iterator[bytes]:
    """Yield the stream from `offset`, reading from the worker, the log store or the cluster directory.

    `others` are workers that can read the log store.
    """
    for worker in (info.worker, *others[:_OTHERS_MAX]):
        try:
            while data := from_daemon(located, worker, f"/logs/{info.attempt}?stream={stream}&offset={offset}"):
                yield data
                offset += len(data)
        except OSError:
            continue
        return
    if located.directory is not None:
        data = _from_directory(located.directory, info, stream, offset)
        if data:
            yield data


def _from_directory(directory: Path, info: "AttemptInfo", stream: str, offset: int) -> bytes:
    from jobrunner.worker.logs import log_directory

    try:
        with open(os.path.join(log_directory(str(directory), info.attempt), stream), "rb") as file:
            file.seek(offset)
            return file.read()
    except OSError:
        return b""
