"""Supervision of the agent's child processes: forking, messaging, killing and exit detection.

    base fork server ─┬─► spare fork server ─► a job's fork server ─► slots of the job
                      ├─► the pandas server (`pandas_server.py`) ─► a job's fork server ─► slots of the job
                      └─► slots for commit tasks

The spare fork server is forked in advance, so that a new job does not have to wait for a fork.
A slot is considered dead once its fork server has reported the exit and its messages are drained, so a result sent just
before the exit is not lost. When a fork server dies, its slots are killed.
"""

import asyncio
import logging
import os
import signal
import socket
import time
from enum import Enum
from typing import Protocol

import msgspec

from jobrunner.engine.runtime import ipc
from jobrunner.engine.shipping.distributions import Installation, read_installation
from jobrunner.protocol.values import EndCause
from jobrunner.support.ids import JobId
from jobrunner.support.system.portability import selection
from jobrunner.support.system.signals import EXTERNAL_SIGNALS, signal_name
from jobrunner.worker.logs.capture import AttemptLog
from jobrunner.worker.process.child_io import AttemptSocket, ChildLink, ChildOutput, MakeLog
from jobrunner.worker.process.forkserver import ForkServerHandle
from jobrunner.worker.process.pandas_server import OWN_IMPORT_SIGNAL

logger = logging.getLogger(__name__)

CLOSE_POLL_S = 0.005
_CLOSE_TIMEOUT_S = 30.0  # A slot whose `close_slot()` takes longer is killed.

# Delay before forking a new spare server, to leave the CPU to the job that just started.
_SPARE_DELAY_S = 0.05


class PoolEvents(Protocol):
    """The agent interface that the pool depends on. All calls are made from the event loop."""

    def on_attempt_event(self, slot: int, message: ipc.AttemptEvent) -> None: ...

    def on_slot_exited(self, slot: int, cause: EndCause, message: str, *, has_begun: bool, is_crash: bool) -> None: ...

    def on_fork_server_lost(self) -> None: ...


class ImportFailure(Exception):
    """A job's modules could not be imported on this worker."""

    def __init__(self, cause: EndCause, message: str, traceback: str = "") -> None:
        super().__init__(message)
        self.cause = cause
        self.message = message
        self.traceback = traceback


class ForkServerState(Enum):
    SPARE = 0  # Waiting for a job.
    IMPORTING = 1
    READY = 2  # Slots can be forked from it.
    UNUSABLE = 3  # The import failed or left threads or open files, or the platform cannot fork safely.
    PANDAS = 4  # A pandas server, which has no job of its own.


class _SlotChild(msgspec.Struct, eq=False):
    child: int  # Its id in fork server messages.
    parent: ChildLink[ipc.FromForkServer]  # Link to its parent fork server, which handles kill requests.
    link: ChildLink[ipc.FromSlot]
    output: ChildOutput
    attempts: AttemptSocket
    number: int  # The agent's slot number.
    pid: int | None = None  # None until the fork server reports it.
    exited: bool = False
    owner: JobId | None = None
    needs_closing: bool = False  # It is idle, and has a `close_slot()` to run.
    is_preloading: bool = False  # It has been sent a preload, and no attempt since.
    close_timer: asyncio.TimerHandle | None = None  # Set while it runs `close_slot()`.

    def close(self) -> None:
        if self.close_timer is not None:
            self.close_timer.cancel()
        self.link.close()
        self.attempts.close()
        self.output.close()


class _ForkServerChild(msgspec.Struct, eq=False):
    child: int
    parent: ChildLink[ipc.FromForkServer]
    link: ChildLink[ipc.FromForkServer]
    output: ChildOutput
    state: ForkServerState = ForkServerState.SPARE
    job: "_LoadedCode | None" = None

    def close(self) -> None:
        self.link.close()
        self.output.close()


class _LoadedCode(msgspec.Struct, eq=False):
    """Job code that is imported, or being imported, by a fork server."""

    owner: JobId
    request: ipc.ImportModules
    log: AttemptLog
    imported: asyncio.Future[None]  # Resolved when the first import completes.
    fork_server: _ForkServerChild | None = None
    installing_since: float | None = None
    install_us: int = 0  # Includes the first import, which compiles the new packages.


class Pool:
    """All child processes of one agent."""

    def __init__(self, base: ForkServerHandle, events: PoolEvents) -> None:
        self._events = events
        self._children: dict[int, _SlotChild | _ForkServerChild] = {}  # By child id.
        self._last_child_id = 0
        self._slots: dict[int, _SlotChild] = {}  # By slot number.
        self._job_code: dict[JobId, _LoadedCode] = {}
        self._pandas_installation: Installation | None = None  # Set once a task has imported pandas.
        self._pandas_server: _ForkServerChild | None = None
        self._spare_server: _ForkServerChild | None = None
        self._spare_server_timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._one_job = base.one_job  # If set, the spare fork server is not replaced.
        self._base: ChildLink[ipc.FromForkServer] = ChildLink(
            base.connection, ipc.FromForkServer, self._on_child_message, self._on_base_closed
        )
        self._base.send(ipc.AgentHello(os.getpid()))
        self._add_spare_server()

    # --- imports -----------------------------------------------------------------------------------------------------

    async def import_modules(self, owner: JobId, request: ipc.ImportModules, log: AttemptLog) -> None:
        """Wait until the job's modules are imported. Raises ImportFailure, in which case the next call retries."""
        code = self._job_code.get(owner)
        if code is None:
            code = self._job_code[owner] = _LoadedCode(owner, request, log, asyncio.get_running_loop().create_future())
            code.imported.add_done_callback(_ignore_failure)
            self._import_in_fork_server(code, lambda: log, self._parent_for(request))
        await asyncio.shield(code.imported)

    def forget(self, owner: JobId) -> None:
        """Terminate the job's processes, including any that its user code left behind."""
        code = self._job_code.pop(owner, None)
        if code is None:
            return

        for slot in self._slots.values():
            if slot.owner == owner and slot.needs_closing:
                self.kill_slot(slot.number)
        self._stop_fork_server(code)

    def is_closing(self, owner: JobId) -> bool:
        """Return whether a slot of the job is running `close_slot()`."""
        return any(slot.owner == owner and slot.close_timer is not None for slot in self._slots.values())

    def _stop_fork_server(self, code: _LoadedCode) -> None:
        # Slots die with their fork server.
        if self.is_closing(code.owner):
            asyncio.get_running_loop().call_later(CLOSE_POLL_S, self._stop_fork_server, code)
            return

        server = code.fork_server
        if server is not None and server.state is ForkServerState.IMPORTING:
            server.parent.send(ipc.KillChild(server.child))
        elif server is not None:
            # It kills all its children, then exits.
            server.link.finish()

    def has_imported(self, owner: JobId) -> bool:
        code = self._job_code.get(owner)
        return code is not None and code.imported.done() and code.imported.exception() is None

    def is_installing(self, owner: JobId) -> bool:
        code = self._job_code.get(owner)
        return code is not None and code.installing_since is not None and not code.imported.done()

    def install_us(self, owner: JobId) -> int:
        code = self._job_code.get(owner)
        return code.install_us if code else 0

    def can_fork(self, owner: JobId) -> bool:
        code = self._job_code.get(owner)
        if code is None or code.fork_server is None:
            return False
        return code.fork_server.state is ForkServerState.READY

    def jobs(self) -> list[JobId]:
        """Return the jobs that have processes, oldest first."""
        return list(self._job_code)

    def _import_in_fork_server(
        self, job: _LoadedCode, make_log: MakeLog, parent: ChildLink[ipc.FromForkServer]
    ) -> None:
        if job.fork_server is not None:
            return
        if parent is self._base and self._spare_server is not None:
            job.fork_server = self._spare_server
            self._spare_server = None
        else:
            job.fork_server = self._start_fork_server(parent)
        job.fork_server.job = job
        job.fork_server.state = ForkServerState.IMPORTING
        job.fork_server.output.switch_log(make_log)
        job.fork_server.link.send(job.request)
        if self._spare_server_timer is None and not self._one_job:
            self._spare_server_timer = asyncio.get_running_loop().call_later(_SPARE_DELAY_S, self._add_spare_server)

    def _on_fork_server_message(self, server: _ForkServerChild, message: ipc.FromForkServer) -> None:
        if isinstance(message, ipc.ChildForked | ipc.ChildExited):
            self._on_child_message(message)
            return
        assert server.job is not None
        if isinstance(message, ipc.InstallationBegun):
            server.job.installing_since = time.monotonic()
            return
        server.state = ForkServerState.UNUSABLE
        if isinstance(message, ipc.ModulesImported):
            if message.threads <= 1 and not message.open_files and selection.CAN_FORK_USER_CODE:
                server.state = ForkServerState.READY
            elif selection.CAN_FORK_USER_CODE:
                reason = "leave files or connections open at import"
                if message.threads > 1:
                    reason = f"start threads at import ({message.threads} run)"
                logger.warning("%s: its modules %s: each slot imports them separately", server.job.owner, reason)
        server.output.drain()
        self._end_import(server.job, message)
        # Its import may have loaded a model, whose memory on the GPU the slots need.
        if server.state is ForkServerState.UNUSABLE:
            server.link.finish()

    def _end_import(self, job: _LoadedCode, result: ipc.ModulesImported | ipc.ImportFailed) -> None:
        if isinstance(result, ipc.ImportFailed):
            self._fail_import(job, ImportFailure(result.cause, result.message, result.traceback))
        elif not job.imported.done():
            if job.installing_since is not None:
                job.install_us = int((time.monotonic() - job.installing_since) * 1_000_000)
            job.imported.set_result(None)

    def _fail_import(self, job: _LoadedCode, failure: ImportFailure) -> None:
        if not job.imported.done():
            job.imported.set_exception(failure)
            if self._job_code.get(job.owner) is job:
                self.forget(job.owner)

    # --- pandas ------------------------------------------------------------------------------------------------------

    def _parent_for(self, request: ipc.ImportModules) -> ChildLink[ipc.FromForkServer]:
        """Return the pandas server if a new job may inherit pandas, and else the base fork server."""
        if self._pandas_installation is not None and self._pandas_installation != read_installation():
            self.forget_pandas()
        if self._pandas_installation is None or request.has_requirements or not selection.CAN_FORK_USER_CODE:
            return self._base

        if self._pandas_server is None:
            self._pandas_server = self._start_fork_server(self._base)
            self._pandas_server.state = ForkServerState.PANDAS
            self._pandas_server.link.send(ipc.ImportPandas(request.import_timeout_ms))
        return self._pandas_server.link

    def forget_pandas(self) -> None:
        self._pandas_installation = None
        self._pandas_server = None
        self._stop_old_pandas_servers()

    def _stop_old_pandas_servers(self) -> None:
        """Stop those that are forgotten, unless a job's processes would die with them."""
        parents = {child.parent for child in self._children.values()}
        for child in self._children.values():
            is_pandas_server = isinstance(child, _ForkServerChild) and child.state is ForkServerState.PANDAS
            if is_pandas_server and child is not self._pandas_server and child.link not in parents:
                child.link.finish()

    # --- forks -------------------------------------------------------------------------------------------------------

    def _add_spare_server(self) -> None:
        self._spare_server_timer = None
        if self._spare_server is None and self._base.open:
            self._spare_server = self._start_fork_server(self._base)

    def _start_fork_server(self, parent: ChildLink[ipc.FromForkServer]) -> _ForkServerChild:
        self._last_child_id += 1
        agent_end, output, fds = _make_pipes()
        link: ChildLink[ipc.FromForkServer] = ChildLink(
            agent_end, ipc.FromForkServer, lambda message: self._on_fork_server_message(server, message), lambda: None
        )
        server = self._children[self._last_child_id] = _ForkServerChild(self._last_child_id, parent, link, output)
        parent.send(ipc.StartForkServer(server.child), fds)
        return server

    def _fork_slot(
        self, number: int, parent: ChildLink[ipc.FromForkServer], imports: ipc.ImportModules | None = None
    ) -> _SlotChild:
        self._last_child_id += 1
        agent_end, output, fds = _make_pipes()
        attempts = AttemptSocket()
        link: ChildLink[ipc.FromSlot] = ChildLink(
            agent_end,
            ipc.FromSlot,
            lambda message: self._on_slot_message(slot, message),
            # The slot died or closed its socket, so it can no longer report.
            lambda: self.kill_slot(number),
        )
        slot = self._children[self._last_child_id] = _SlotChild(
            child=self._last_child_id, parent=parent, link=link, output=output, attempts=attempts, number=number
        )
        parent.send(ipc.ForkSlot(slot.child, imports), [*fds, attempts.duplicate_slot_end()])
        return slot

    # --- slots -------------------------------------------------------------------------------------------------------

    def start_slot(self, number: int, owner: JobId | None) -> None:
        """Start a slot for a job, or for commit tasks if `owner` is None."""
        code = None
        if owner is not None:
            code = self._job_code.get(owner)
        if code is None:
            slot = self._fork_slot(number, self._base)
        elif code.fork_server is not None and code.fork_server.state is ForkServerState.READY:
            slot = self._fork_slot(number, code.fork_server.link)
        else:
            # Later slots may be able to fork from it.
            self._import_in_fork_server(code, code.log.tail_only, self._base)
            slot = self._fork_slot(number, self._base, imports=code.request)
        slot.owner = owner
        self._slots[number] = slot
        if not slot.parent.open:
            loop = asyncio.get_running_loop()
            loop.call_soon(self._report_exits_of, slot.parent, "its fork server had exited")

    def run(self, number: int, run: ipc.ExecuteAttempt, make_log: MakeLog) -> None:
        """Send an attempt to an idle slot."""
        slot = self._slots[number]
        slot.needs_closing = False
        slot.is_preloading = run.start.is_preload
        slot.output.switch_log(make_log)
        slot.attempts.send(run)

    def respond(self, number: int, message: ipc.SlotResponse) -> None:
        """Respond to a slot's request, unless it has exited."""
        slot = self._slots.get(number)
        if slot is not None:
            slot.link.send(message)

    def slot_count(self) -> int:
        """Return the number of slots whose process has not exited."""
        return len(self._slots)

    def log(self, number: int) -> AttemptLog | None:
        return self._slots[number].output.log()

    def tail(self, number: int) -> str:
        return self._slots[number].output.tail()

    def pid(self, number: int) -> int | None:
        return self._slots[number].pid

    def kill_slot(self, number: int) -> None:
        """Kill a slot. An idle one first gets some time for `close_slot()`."""
        slot = self._slots.get(number)
        if slot is None or slot.close_timer is not None:
            return

        kill = ipc.KillChild(slot.child)
        if slot.needs_closing:
            slot.attempts.finish()
            slot.close_timer = asyncio.get_running_loop().call_later(_CLOSE_TIMEOUT_S, slot.parent.send, kill)
        else:
            slot.parent.send(kill)

    def warn_slot(self, number: int) -> None:
        """Signal a slot that its attempt has exceeded its memory limit."""
        slot = self._slots.get(number)
        if slot is not None:
            slot.parent.send(ipc.WarnChild(slot.child))

    def _on_slot_message(self, slot: _SlotChild, message: ipc.FromSlot) -> None:
        if isinstance(message, ipc.PreloadFinished):
            slot.needs_closing = message.needs_closing and slot.is_preloading
            return
        if isinstance(message, ipc.AttemptFinished):
            slot.needs_closing = message.needs_closing
            slot.output.drain()
            if message.has_pandas and self._pandas_installation is None:
                self._pandas_installation = read_installation()
        self._events.on_attempt_event(slot.number, message)

    # --- exits -------------------------------------------------------------------------------------------------------

    def _on_child_message(self, message: ipc.FromForkServer) -> None:
        assert isinstance(message, ipc.ChildForked | ipc.ChildExited), message
        child = self._children.get(message.child)
        if child is None:  # A slot whose fork server has since died.
            return
        if isinstance(message, ipc.ChildExited):
            del self._children[message.child]
            if isinstance(child, _ForkServerChild):
                self._on_fork_server_exited(child, message)
                self._stop_old_pandas_servers()
            else:
                self._on_slot_exited(child, message)
        elif isinstance(child, _SlotChild):
            child.pid = message.pid

    def _on_fork_server_exited(self, server: _ForkServerChild, exit_: ipc.ChildExited) -> None:
        if self._spare_server is server:
            self._spare_server = None

        # The server may have reported a failed import or slot exits.
        server.link.drain()
        tail = server.output.tail()
        server.close()
        if (job := server.job) is not None:
            # A replacement would be just as unusable.
            if server.state is not ForkServerState.UNUSABLE:
                job.fork_server = None
            needs_own_pandas = exit_.signal == OWN_IMPORT_SIGNAL and server.parent is not self._base
            if needs_own_pandas and self._job_code.get(job.owner) is job:
                self._import_in_fork_server(job, lambda: job.log, self._base)
                self._report_exits_of(server.link, "the job needs its own import of pandas", EndCause.PREEMPTED)
            else:
                self._fail_import(job, _import_failure(exit_, tail))
        self._report_exits_of(server.link, "its fork server was killed")

        # The children of a pandas server have died with it, or were never forked. That is not their jobs' fault.
        for child in list(self._children.values()):
            if isinstance(child, _ForkServerChild) and child.parent is server.link:
                self._on_child_message(ipc.ChildExited(child.child, 0, OWN_IMPORT_SIGNAL))
        if self._pandas_server is server:
            self.forget_pandas()

    def _on_slot_exited(self, slot: _SlotChild, exit_: ipc.ChildExited) -> None:
        if exit_.error:
            # The process could not be forked.
            self._report_exit(slot, EndCause.PREEMPTED, exit_.error)
        elif exit_.signal:
            name = signal_name(exit_.signal)
            hint = ""
            if exit_.signal == signal.SIGKILL:
                hint = " (out of memory, or killed externally)"
            is_crash = exit_.signal not in EXTERNAL_SIGNALS
            self._report_exit(slot, EndCause.SIGNAL, f"the process was killed by {name}{hint}", is_crash=is_crash)
        else:
            text = f"the process exited with status {exit_.status} before the attempt was finished"
            self._report_exit(slot, EndCause.EXITED, text, is_crash=True)

    def _report_exits_of(
        self, parent: ChildLink[ipc.FromForkServer], message: str, cause: EndCause = EndCause.SIGNAL
    ) -> None:
        """Report the exits of all slots of a dead fork server, which can no longer do so itself."""
        for slot in list(self._slots.values()):
            if slot.parent is parent:
                self._children.pop(slot.child, None)
                self._report_exit(slot, cause, message)

    def _report_exit(self, slot: _SlotChild, cause: EndCause, message: str, *, is_crash: bool = False) -> None:
        """Deliver a slot's pending messages to the agent, then report its exit."""
        if slot.exited:
            return
        slot.exited = True

        # Drain messages first, because the agent may respond to one by sending another attempt.
        slot.link.drain()
        slot.output.drain()
        # An attempt that the slot has not read never started.
        has_begun = not slot.attempts.discard_unread()
        self._events.on_slot_exited(slot.number, cause, message, has_begun=has_begun, is_crash=is_crash)
        del self._slots[slot.number]
        slot.close()

    def _on_base_closed(self) -> None:
        if not self._closing:
            self._events.on_fork_server_lost()

    async def close(self, timeout_s: float) -> None:
        """Kill every child, and wait up to `timeout_s` for all slots to exit."""
        self._closing = True
        for number in list(self._slots):
            self.kill_slot(number)
        for owner in self.jobs():
            self.forget(owner)
        deadline = asyncio.get_running_loop().time() + timeout_s
        while self._base.open and self._slots and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(0.001)
        if self._spare_server_timer is not None:
            self._spare_server_timer.cancel()
        for child in self._children.values():
            child.close()
        self._base.close()


def _import_failure(exit_: ipc.ChildExited, tail: str) -> ImportFailure:
    """Build the error for a process that exited during an import. `tail` is the end of its output."""
    if exit_.error:
        return ImportFailure(EndCause.PREEMPTED, exit_.error)
    if exit_.signal == signal.SIGALRM:
        text = "importing the job's modules took longer than worker.import_timeout_ms"
        return ImportFailure(EndCause.TIMEOUT, text, tail)
    if exit_.signal:
        name = signal_name(exit_.signal)
        return ImportFailure(EndCause.SIGNAL, f"importing the job's modules was killed by {name}", tail)
    text = f"importing the job's modules ended the process with status {exit_.status}"
    return ImportFailure(EndCause.EXITED, text, tail)


def _make_pipes() -> tuple[socket.socket, ChildOutput, list[int]]:
    """Return the agent's ends of a new child's socket and output, and the child's socket, stdout and stderr."""
    agent_end, child_end = socket.socketpair()
    out_read, out_write = os.pipe()
    err_read, err_write = os.pipe()
    return agent_end, ChildOutput(out_read, err_read), [child_end.detach(), out_write, err_write]


def _ignore_failure(future: "asyncio.Future[None]") -> None:
    """Prevent asyncio from logging a failed import that has no remaining waiter."""
    if not future.cancelled():
        future.exception()
