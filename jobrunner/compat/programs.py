"""External programs as filters: functions that take blocks of lines and yield blocks of lines.

One loop writes a program's stdin and reads its stdout and stderr, so no full pipe can block it. Each program runs in
its own process group, so that leftover child processes can be detected and killed. A daemon that leaves the group and
closes the pipes goes unnoticed here.
"""

import contextlib
import errno
import os
import re
import selectors
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import IO, cast

import msgspec

from jobrunner.compat.lines import whole_lines, with_newlines
from jobrunner.compat.workspace import Workspace  # An attempt's directories, environment and cleanup callbacks.
from jobrunner.protocol.secret_masking import mask_command
from jobrunner.support.errors import TaskError
from jobrunner.support.system.portability import process_control, process_info

_READ_BYTES = 1 << 20

# `_ProgramRun._let_pipes_fill` sleeps as long as a pipe takes to fill at this speed.
_BYTES_PER_S = 300e6

_POLL_S = 0.1

# How long children may outlive a program. A shell does not wait for `>(command)`.
_CHILD_GRACE_S = 5.0

# This many rounds of reading empty the pipes of a program that has exited.
_DRAIN_CHECKS = 4

_WORD = re.compile(r"""'([^']*)'?|"([^"]*)"?|([^ '"]+)""")


class ProgramFailed(TaskError):
    """A program failed, hung or left children behind."""


def split_command(command: str) -> tuple[str, ...]:
    """Split a command as Hadoop does. Unlike in a shell, a quote also ends a word, and nothing is expanded."""
    return tuple(filter(None, map("".join, _WORD.findall(command))))


class Program(msgspec.Struct, frozen=True):
    """A filter that runs a program once.

    role:       Names the program in errors, such as "mapper".
    statuses:   The exit statuses that mean success. Death by a signal never does.
    splits_at_cr: If true, a carriage return in its output ends a line.
    """

    role: str
    arguments: tuple[str, ...]
    statuses: tuple[int, ...] = (0,)
    splits_at_cr: bool = True

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        """Yield the program's output. Raises ProgramFailed."""
        run = _ProgramRun(self, workspace)
        workspace.callback(run.stop)
        output = whole_lines(run.communicate(blocks), workspace.task.plan.input.line_bytes_max)
        if self.splits_at_cr:
            return map(with_newlines, output)
        return output


class _ProgramRun:
    def __init__(self, program: Program, workspace: Workspace) -> None:
        self._program = program
        self._workspace = workspace
        self._stderr = workspace.reporter()  # Logs stderr, and interprets Hadoop's "reporter:" lines.
        self._timeout_s = workspace.task.plan.attempt.timeout_ms / 1000
        self._process = self._start()
        self._group_has_ended = False  # Once true, the id of the process group may be reused.
        self._exited_at = 0.0  # When the exit was noticed.
        self._checks_since_exit = 0
        self._selector = selectors.DefaultSelector()
        pipes = cast("list[IO[bytes]]", [self._process.stdin, self._process.stdout, self._process.stderr])
        for pipe in pipes:
            os.set_blocking(pipe.fileno(), False)
        self._stdin, self._stdout, stderr = pipes
        self._selector.register(self._stdin, selectors.EVENT_WRITE)
        self._selector.register(self._stdout, selectors.EVENT_READ)
        self._selector.register(stderr, selectors.EVENT_READ)
        self._pipe_bytes = min(process_control.enlarge_pipe(pipe.fileno()) for pipe in pipes)

    def _start(self) -> "subprocess.Popen[bytes]":
        workspace = self._workspace
        name, *arguments = self._program.arguments
        environment = {**os.environ, "PWD": workspace.directory, "TMPDIR": workspace.temporary, **workspace.environment}
        workspace.make_executable(name)
        path = os.path.join(workspace.directory, name)
        if "/" not in name and not os.path.isfile(path):
            path = shutil.which(name) or shutil.which(name, path=environment.get("PATH")) or path

        def start(*command: str) -> "subprocess.Popen[bytes]":
            return subprocess.Popen(
                command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=workspace.directory,
                env=environment,
                process_group=0,
                preexec_fn=process_control.parent_death_hook(),  # noqa: PLW1509 - the hook takes no locks
            )

        try:
            try:
                return start(path, *arguments)
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
                return start("/bin/sh", path, *arguments)  # A script without a #! line.
        except OSError as error:
            reason = str(error.strerror)
            if error.errno == errno.ENOENT and os.path.exists(path):
                with open(path, "rb") as file:
                    reason = f"its interpreter is missing: the first line is {file.readline(200)!r}"
            elif error.errno == errno.ENOENT:
                reason = "it is neither shipped with the job nor on this worker's PATH"
            raise ProgramFailed(f"{self._name} cannot be started: {reason}") from None

    @property
    def _name(self) -> str:
        return f"{self._program.role} `{mask_command(self._program.arguments):.200}`"

    def communicate(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Feed `blocks` to the program and yield its output as it arrives. Raises ProgramFailed."""
        unsent = memoryview(b"")
        idle_s = 0.0
        while self._selector.get_map() or not self._has_ended():
            if not unsent and not self._stdin.closed:
                unsent = memoryview(next(blocks, b""))
                if not unsent:
                    self._close(self._stdin)

            started = time.monotonic()
            ready = self._wait()
            if ready:
                idle_s = 0.0
            else:
                idle_s += time.monotonic() - started

            moved_bytes = 0
            for pipe in ready:
                if pipe is self._stdin:
                    sent = self._send(unsent)
                    moved_bytes += sent
                    unsent = unsent[sent:]
                    continue
                data = os.read(pipe.fileno(), _READ_BYTES)
                if not data:
                    self._close(pipe)
                elif pipe is self._stdout:
                    moved_bytes += len(data)
                    yield data
                else:
                    self._stderr.write(data)
            self._let_pipes_fill(moved_bytes)

            # Keep the attempt from timing out. `_check_for_hang` detects hangs instead, as it can also report stderr.
            self._workspace.task.progress()
            self._check_for_hang(idle_s)

        self._check_status()
        self._stderr.finish()

        # A program such as `head` may succeed without reading all of its input.
        for _ in blocks:
            pass

    def _wait(self) -> list[IO[bytes]]:
        """Wait briefly for pipes that are ready, or for the exit if all are closed."""
        if self._selector.get_map():
            return [cast("IO[bytes]", key.fileobj) for key, _ in self._selector.select(_POLL_S)]
        if self._process.returncode is not None:
            time.sleep(_POLL_S)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_POLL_S)
        return []

    def _let_pipes_fill(self, moved_bytes: int) -> None:
        """Sleep briefly. Waking up for each small write of a program would cost more than handling the data."""
        if 0 < moved_bytes < self._pipe_bytes // 2:
            time.sleep(self._pipe_bytes / _BYTES_PER_S)

    def _send(self, unsent: memoryview) -> int:
        try:
            return os.write(self._stdin.fileno(), unsent)
        except BlockingIOError:
            return 0
        except BrokenPipeError:
            self._close(self._stdin)
            return 0

    def _close(self, pipe: IO[bytes]) -> None:
        self._selector.unregister(pipe)
        pipe.close()

    def _has_ended(self) -> bool:
        if not self._group_has_ended and self._process.poll() is not None:
            self._group_has_ended = not process_info.group_alive(self._process.pid)
        return self._group_has_ended

    def _check_for_hang(self, idle_s: float) -> None:
        """Raise ProgramFailed if the program hangs, or if its children outlive it for too long."""
        if self._process.poll() is None:
            if idle_s >= self._timeout_s:
                setting = "mapreduce.task.timeout, attempt.timeout_ms"
                raise self._failure(f"hangs: it has not read or written for {self._timeout_s:g} s ({setting})")
            return
        self._exited_at = self._exited_at or time.monotonic()
        self._checks_since_exit += 1
        is_late = time.monotonic() - self._exited_at > min(_CHILD_GRACE_S, self._timeout_s)
        if is_late and self._checks_since_exit > _DRAIN_CHECKS and (self._selector.get_map() or not self._has_ended()):
            self._check_status()
            raise self._failure("has exited but left child processes running, so its output may be incomplete")

    def _check_status(self) -> None:
        status = self._process.returncode
        if status < 0:
            raise self._failure(f"was killed by signal {-status} ({signal.strsignal(-status)})")
        if status not in self._program.statuses:
            raise self._failure(f"failed with exit status {status}")

    def _failure(self, problem: str) -> ProgramFailed:
        return ProgramFailed(f"{self._name} {problem}; {self._stderr.summary()}")

    def stop(self) -> None:
        """Kill whatever is still running, and close the pipes."""
        if not self._group_has_ended:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
        self._selector.close()
        with self._process:  # Closes the pipes and reaps it.
            pass
