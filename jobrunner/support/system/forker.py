"""A helper process that forks children on behalf of its parent, which cannot fork safely once it has threads."""

import contextlib
import os
import signal
import socket
import traceback
from collections.abc import Callable, Iterable
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle

from jobrunner.support.system.portability import process_control, process_info


class Forker:
    """A fork server cloned from this process. Its children run `main`, and are killed when this process exits.

    The children do not inherit the `private` sockets. On Linux, a child's descendants end with it even if it crashes.
    """

    def __init__(self, main: Callable[[Connection], None], private: Iterable[socket.socket]) -> None:
        self._control, child_end = Pipe()
        _fork(lambda: _serve(child_end, main), to_close=[self._control, *private])
        child_end.close()

    def start(self) -> tuple[int, Connection]:
        """Fork a child. Return its pid and a connection to it."""
        parent_end, child_end = Pipe()
        with child_end:
            # None requests a fork. Any other request holds the arguments of `os.waitpid`.
            self._control.send(None)
            send_handle(self._control, child_end.fileno(), 0)
            return self._control.recv(), parent_end

    def poll(self, pid: int) -> int | None:
        """Reap a child and return its exit status, which is negative for a signal. Return None if it is running."""
        self._control.send((pid, os.WNOHANG))
        status: int | None = self._control.recv()
        return status

    def kill(self, pid: int) -> None:
        """Kill a running child and its descendants."""
        pids = [pid]
        for parent in pids:  # Also visits the children that this loop appends.
            pids += process_control.except_trackers(process_info.recent_children(parent))
            process_control.send_signal([parent], signal.SIGKILL)
        self._control.send((pid, 0))
        self._control.recv()


def _serve(control: Connection, main: Callable[[Connection], None]) -> None:
    children = set[int]()
    while True:
        request = control.recv()
        if request is None:
            with Connection(recv_handle(control)) as connection:
                pid = _fork(lambda: main(connection), to_close=[control])
            children.add(pid)
            control.send(pid)
        else:
            pid, status = os.waitpid(*request)
            children.discard(pid)
            if pid:
                _kill_orphans(children)
            control.send(os.waitstatus_to_exitcode(status) if pid else None)


def _kill_orphans(children: set[int]) -> None:
    """Kill what dead children have left behind. The living ones adopt their own orphans."""
    while orphans := process_control.except_trackers(set(process_info.children()) - children):
        process_control.send_signal(orphans, signal.SIGKILL)
        for pid in orphans:
            os.waitpid(pid, 0)


def _fork(main: Callable[[], None], to_close: Iterable[Connection | socket.socket]) -> int:
    die_with_parent = process_control.parent_death_hook()
    if pid := os.fork():
        return pid
    try:
        die_with_parent()
        process_control.adopt_orphans()
        for connection in to_close:
            connection.close()

        # The other end has exited.
        with contextlib.suppress(EOFError, ConnectionError):
            main()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
