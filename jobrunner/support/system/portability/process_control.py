"""Starting and terminating processes."""

import contextlib
import fcntl
import gc
import io
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.hash_seed import SEED_VARIABLE, environment_with_hash_seed
from jobrunner.support.system.portability.process_info import descendants
from jobrunner.support.system.portability.selection import LINUX, libc
from jobrunner.support.system.streams import flush_stdio

if not LINUX:
    import psutil


# Part of the command line of a resource tracker of multiprocessing or joblib.
TRACKER_COMMAND = "resource_tracker import main"
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PIPE_BYTES = 1 << 20  # The most that Linux allows by default.

# The watchdog pipe, by owning pid, since each fork needs its own.
_watchdogs: dict[int, int] = {}


def start_process(main: Callable[[], None], *, close: Iterable[socket.socket] = (), may_fork: bool = True) -> int:
    """Run `main` in a child and return its pid. `main` must not return, and must be picklable except for sockets.

    The caller must close its copies of those sockets. The sockets in `close` are closed in the child. The child is a
    fork if `may_fork` and `can_fork` allow it, and otherwise a fresh interpreter. If `may_fork` is set and this
    process has a fixed hash seed, a fresh interpreter inherits that seed, as a fork would. Otherwise its seed is 0.
    """
    flush_stdio()
    if not (may_fork and can_fork()):
        inherits_seed = may_fork and os.environ.get(SEED_VARIABLE, "").isdecimal()
        environment = os.environ if inherits_seed else environment_with_hash_seed()
        # Block SIGINT, which would make a starting interpreter print a fatal error. `main` must unblock it.
        return os.posix_spawn(sys.executable, _python_command(main), environment, setsigmask=[signal.SIGINT])
    libc()
    with gc_paused(freezes=False):
        pid = os.fork()
        if pid == 0:
            # The finalizers of the parent's garbage must not run here too.
            gc.freeze()
    if pid == 0:
        for sock in close:
            sock.close()
        main()
    return pid


def restart_process(main: Callable[[], None]) -> None:
    """Exec a fresh interpreter with the same sys.path, and run `main` in it as `start_process` does."""
    # Unlike a handler, SIG_IGN survives exec.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.execve(sys.executable, _python_command(main), environment_with_hash_seed())


def can_fork(*, known_threads: Container[int | None] | None = None) -> bool:
    """Return whether this process can fork safely. In the child, the locks of other threads are never released.

    The thread pools of NumPy and Arrow, whose threads are unnamed, reset themselves after a fork, as does Arrow's
    allocator. The runtimes of Rust libraries, gRPC and the AWS SDK name their threads, and do not survive a fork.
    An unnamed thread may also belong to a model's pool, so a fork for user code passes the ids of its `known_threads`.
    """
    if not LINUX or len(sys._current_frames()) > 1:
        return False
    names = {}
    for thread in os.listdir("/proc/self/task"):
        # The thread has just exited.
        with contextlib.suppress(OSError):
            names[int(thread)] = Path(f"/proc/self/task/{thread}/comm").read_bytes()

    names = {id: name for id, name in names.items() if name != b"jemalloc_bg_thd\n"}
    if known_threads is not None:
        return all(id in known_threads for id in names)

    # Unnamed threads inherit the main thread's name.
    return len(set(names.values())) == 1


def _python_command(main: Callable[[], None]) -> list[str]:
    """Return the command that runs `main` in a fresh interpreter, and make the sockets in `main` inheritable."""

    def pass_socket(sock: socket.socket) -> tuple[Callable[[int], socket.socket], tuple[int]]:
        sock.set_inheritable(True)
        return _inherit_socket, (sock.fileno(),)

    data = io.BytesIO()
    pickler = pickle.Pickler(data)
    pickler.dispatch_table = {socket.socket: pass_socket}
    pickler.dump(main)
    setup = f"import gc, sys; gc.disable(); sys.path[:] = {list(map(str, sys.path))!a}; import pickle, {__name__}"
    start = f"main = pickle.loads({data.getvalue()!r}); gc.freeze(); gc.enable(); main()"
    # If a file of the program has taken the descriptor of a closed standard stream, exec closes that again.
    reopen = "jobrunner.support.system.streams.reopen_closed_streams()"
    return [sys.executable, "-P", "-c", f"{setup}; {reopen}; {start}"]


def _inherit_socket(fd: int) -> socket.socket:
    os.set_inheritable(fd, False)
    return socket.socket(fileno=fd)


def parent_death_hook() -> Callable[[], None]:
    """Return a hook that a child calls right after the fork, so that it is killed when this process dies.

    The hook takes no locks and imports nothing, so it is safe as a subprocess's `preexec_fn`.
    """
    parent = os.getpid()
    if LINUX:
        arm = partial(libc().prctl, _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    else:
        arm = partial(_register_with_watchdog, _watchdog())

    def hook() -> None:
        arm()
        # The parent may have died before the call above.
        if os.getppid() != parent:
            os._exit(1)

    return hook


def _watchdog() -> int:
    """Return the pipe to this process's watchdog, starting or restarting the watchdog if necessary.

    The watchdog is a process, because a thread in the child would not survive exec or run while user code holds the
    GIL.
    """
    if (pipe := _watchdogs.get(os.getpid())) is not None:
        try:
            os.write(pipe, b"\n")
            return pipe
        except BrokenPipeError:
            os.close(_watchdogs.pop(os.getpid()))
    reader, pipe = os.pipe()
    # Detach the process, because fork servers kill their children.
    detach = ["/bin/sh", "-c", 'exec 3<&0; "$@" <&3 &', "sh"]
    try:
        null = subprocess.DEVNULL
        subprocess.call([*detach, *_python_command(_watch)], stdin=reader, stdout=null, stderr=null, process_group=0)
    except BaseException:
        os.close(pipe)
        raise
    finally:
        os.close(reader)
    _watchdogs[os.getpid()] = pipe
    return pipe


def _register_with_watchdog(pipe: int) -> None:
    os.write(pipe, b"%d\n" % os.getpid())
    os.close(pipe)


def _watch() -> None:
    """Read pids from stdin until EOF, which means that the parent died, then kill those processes."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    watched: list[Any] = []
    for line in filter(str.strip, sys.stdin):
        watched = [process for process in watched if process.is_running()]
        with contextlib.suppress(psutil.Error):
            watched.append(psutil.Process(int(line)))
    for process in watched:
        if process.is_running():  # False if the pid was reused.
            kill_group(process.pid)


@contextlib.contextmanager
def group_death_hook() -> Iterator[Callable[[], None]]:
    """Yield a `parent_death_hook` for one child that leads a process group. The whole group dies with this process.

    The kernel kills only the child, so a shell waits for the end of a pipe and then kills the group. The shell has
    its own session, where signals to this process's group do not reach it. The protection ends with the block.
    """
    die_with_parent = parent_death_hook()
    script = 'trap "" HUP INT TERM; read group || exit; read end; kill -s KILL -- "-$group"'
    null = subprocess.DEVNULL
    with subprocess.Popen(
        ["/bin/sh", "-c", script], stdin=subprocess.PIPE, stdout=null, stderr=null, start_new_session=True
    ) as watchdog:
        assert watchdog.stdin is not None
        pipe = watchdog.stdin.fileno()

        def hook() -> None:
            _register_with_watchdog(pipe)
            die_with_parent()

        try:
            yield hook
        finally:
            watchdog.kill()


def kill_group(pid: int) -> None:
    """Kill a child and its process group. The child must not have been reaped.

    The fallback also kills descendants that left the group, because it cannot adopt them later.
    """
    descendant_pids = []
    if not LINUX:
        descendant_pids = except_trackers(descendants(pid))
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    # The child may not have created its group yet.
    for victim in (pid, *descendant_pids):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(victim, signal.SIGKILL)


def except_trackers(pids: Iterable[int]) -> list[int]:
    """Leave out the running resource trackers, which must not be killed. See `resource_trackers.py`."""
    return [pid for pid in pids if TRACKER_COMMAND not in _command_line(pid)]


def _command_line(pid: int) -> str:
    """Return the arguments of a process, or "" if it has exited."""
    if LINUX:
        with contextlib.suppress(OSError):
            return Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
    else:
        with contextlib.suppress(psutil.Error):
            return " ".join(psutil.Process(pid).cmdline())
    return ""


def send_signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def adopt_orphans() -> None:
    """Become the subreaper for orphaned descendants. A no-op in the fallback."""
    if LINUX:
        libc().prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def reap_child(pid: int = -1) -> tuple[int, int] | None:
    """Reap the child `pid`, or any child, if it is dead, and kill the rest of its process group.

    Return its pid and its exit status, which is negative for a signal. Raises ChildProcessError if there is no child.
    """
    status = None
    # Kill the group first: the pid cannot be reused until the child is reaped.
    if LINUX:
        flags = os.WEXITED | os.WNOWAIT | os.WNOHANG
        if pid == -1:
            dead = os.waitid(os.P_ALL, 0, flags)
        else:
            dead = os.waitid(os.P_PID, pid, flags)
        if dead is None:
            return None
        pid = dead.si_pid
    else:
        pid, status = os.waitpid(pid, os.WNOHANG)
    if not pid:
        return None

    # macOS raises EPERM for a group of only zombies.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    if status is None:
        _, status = os.waitpid(pid, 0)
    return pid, os.waitstatus_to_exitcode(status)


def enlarge_pipe(fd: int) -> int:
    """Raise a pipe's capacity if that is possible, and return the capacity that can be relied on."""
    if LINUX:
        # The user's pipes have reached their memory limit.
        with contextlib.suppress(OSError):
            return fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
    return 1 << 12  # One page, the smallest capacity.


def open_pid(pid: int) -> int | None:
    """Return a descriptor that becomes readable when `pid` exits, or None if that is unsupported."""
    if LINUX and hasattr(os, "pidfd_open"):
        with contextlib.suppress(OSError):
            return os.pidfd_open(pid)
    return None
