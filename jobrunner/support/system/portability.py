"""Linux-specific operations, each with a portable fallback. No other module may use Linux-only interfaces.

The fallback needs only POSIX and psutil. It is used on other systems, and on Linux with JOBRUNNER_PORTABLE=1.

                                Linux               fallback
    new Python process          fork                a fresh interpreter
    exit on parent death        prctl               a watchdog process that reads a pipe from the parent
    processes and their memory  /proc               psutil
    container limits            cgroups             none
    the user of a TCP peer      sock_diag           unknown
    bytes that a socket moved   TCP_INFO            unknown

Apple's system libraries can crash in a child that was forked after their first use. The fallback therefore forks only
processes that `start_process` started and that have run no user code, like multiprocessing's "forkserver" method.
"""

import contextlib
import errno
import fcntl
import gc
import io
import math
import os
import pickle
import resource
import signal
import socket
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Container, Iterable, Iterator
from functools import cache, lru_cache, partial
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.hash_seed import SEED_VARIABLE, environment_with_hash_seed
from jobrunner.support.system.streams import flush_stdio

LINUX = sys.platform == "linux" and os.environ.get("JOBRUNNER_PORTABLE", "") in ("", "0")
if not LINUX:
    try:
        import psutil
    except ImportError as error:
        raise ImportError(
            "on non-Linux systems or with JOBRUNNER_PORTABLE, jobrunner needs psutil: pip install psutil"
        ) from error

CAN_FORK_USER_CODE = LINUX
REMOTE_IO_ERROR = errno.EREMOTEIO if LINUX else errno.EREMOTE

# Their files describe processes and devices.
KERNEL_DIRECTORIES = ("/proc/", "/sys/") if LINUX else ()

# Part of the command line of a resource tracker of multiprocessing or joblib.
TRACKER_COMMAND = "resource_tracker import main"

# The mount table, in fstab format. May be empty.
MOUNTS = Path("/proc/self/mounts" if LINUX else os.devnull)

_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")
_CPUS = Path("/proc/cpuinfo" if LINUX else os.devnull)
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

# Larger allocations use mmap. This is the highest threshold that glibc allows.
_HEAP_LARGEST_BYTES = 32 << 20

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_TCP_BYTE_COUNTS = struct.Struct("=120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received in `struct tcp_info`.
_PIPE_BYTES = 1 << 20  # The most that Linux allows by default.

# See sock_diag(7). A request is a struct nlmsghdr and a struct inet_diag_req_v2, whose ports are big-endian.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_DIAG_REQUEST = struct.Struct("=IHH8x BB6x 2s2s16s16s4xq")
_DIAG_RESPONSE = struct.Struct("=4xH10x 64xII")  # The message's type, and the uid and inode in struct inet_diag_msg.
_DIAG_NO_COOKIE = -1
_NO_SOCK_DIAG = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EPERM, errno.EACCES)

SocketAddress = tuple[Any, ...]  # As `getsockname` returns it: the IP address and the port come first.

# The watchdog pipe, by owning pid, since each fork needs its own.
_watchdogs: dict[int, int] = {}


@cache
def _libc() -> Any:
    """Load libc. Call this before forking, since another thread may hold the loader's lock during the fork."""
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


# --- starting and terminating processes -------------------------------------------------------------------------------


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
    _libc()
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
        arm = partial(_libc().prctl, _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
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
        _libc().prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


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


# --- inspecting processes ---------------------------------------------------------------------------------------------


def _stat(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat after the name. Raises OSError."""
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()


def inherited_attributes() -> list[str]:
    """Describe the user, umask, priority, limits and CPUs that a child of this process would have."""
    limits = [resource.getrlimit(number) for name, number in vars(resource).items() if name.startswith("RLIMIT_")]
    attributes = [repr((os.geteuid(), os.getegid(), os.getgroups(), os.getpriority(os.PRIO_PROCESS, 0), limits))]
    if LINUX:
        with contextlib.suppress(OSError):
            status = Path("/proc/self/status").read_text(errors="replace").splitlines()
            return attributes + [line for line in status if line.startswith(("Umask:", "Cpus_allowed:"))]

    # POSIX can read the umask only by setting it, which briefly affects other threads.
    umask = os.umask(0o077)
    os.umask(umask)
    return [*attributes, oct(umask)]


def process_alive(pid: int) -> bool:
    """Return whether `pid` is running or stopped. A zombie, which is dead but not yet reaped, is not alive."""
    if LINUX:
        try:
            return _stat(pid)[0] not in ("Z", "X")  # The states "zombie" and "dead".
        except OSError as error:
            if isinstance(error, FileNotFoundError) and os.path.exists("/proc/self/stat"):
                return False
    else:
        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def process_start_time(pid: int) -> int:
    """Return the start time of `pid` in system-specific units, or 0. With the pid, it identifies a process."""
    if LINUX:
        with contextlib.suppress(OSError, IndexError, ValueError):
            return int(_stat(pid)[19])  # The field `starttime`.
    else:
        with contextlib.suppress(psutil.Error):
            return int(psutil.Process(pid).create_time() * 1000)
    return 0


def children() -> list[int]:
    """Return the pids of all unreaped children, including adopted ones, or an empty list if unavailable."""
    if not LINUX:
        return [child.pid for child in psutil.Process().children()]
    try:
        with open(f"/proc/self/task/{os.getpid()}/children", "rb", buffering=0) as file:
            return [int(word) for word in file.read().split()]
    except OSError:
        return []


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process. This scans the whole process table."""
    table = _children_by_parent()
    pids = list(table.pop(pid, ()))
    for parent in pids:
        pids += table.pop(parent, ())
    return pids


def group_alive(group: int) -> bool:
    """Return whether a process group has a member that is not a zombie."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        # macOS raises it for a group of only zombies.
        pass
    for pids in _children_by_parent().values():
        for pid in pids:
            with contextlib.suppress(OSError):
                if os.getpgid(pid) == group and process_alive(pid):
                    return True
    return False


def _children_by_parent() -> dict[int, list[int]]:
    table: dict[int, list[int]] = {}
    if LINUX:
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                parent = int(_stat(name)[1])
                table.setdefault(parent, []).append(int(name))
    else:
        # On macOS, process 0 is its own parent.
        for pid in filter(None, psutil.pids()):
            with contextlib.suppress(psutil.Error):
                table.setdefault(psutil.Process(pid).ppid(), []).append(pid)
    return table


@lru_cache(maxsize=1)
def _children_by_parent_at(second: int) -> dict[int, list[int]]:
    """Cache `_children_by_parent` for one value of `second`."""
    return _children_by_parent()


def recent_children(pid: int) -> list[int]:
    """Return the children of a process, cheaply enough for polling. The fallback's result may be a second old."""
    if not LINUX:
        return _children_by_parent_at(int(time.monotonic())).get(pid, [])
    pids: list[int] = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            # The thread has just exited.
            with contextlib.suppress(OSError, ValueError):
                with open(f"/proc/{pid}/task/{thread}/children", "rb") as file:
                    pids += map(int, file.read().split())
    return pids


def thread_count() -> int:
    """Count this process's threads, including native threads started by libraries."""
    if LINUX:
        return len(os.listdir("/proc/self/task"))
    return int(psutil.Process().num_threads())


def short_path(directory: str) -> str:
    """Return a short path to a directory, which other processes can use for as long as this one lives.

    It costs one descriptor. The fallback returns `directory`. Raises OSError.
    """
    if not LINUX:
        return directory
    path = f"/proc/{os.getpid()}/fd/{os.open(directory, os.O_RDONLY)}"
    return path if os.path.realpath(path) == os.path.realpath(directory) else directory


def descriptor_upper_bound() -> int:
    """Return a number above every open descriptor of this process."""
    try:
        return max(int(name) for name in os.listdir("/proc/self/fd" if LINUX else "/dev/fd")) + 1
    except OSError, ValueError:
        return os.sysconf("SC_OPEN_MAX")


def _open_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """Yield each descriptor other than the standard streams, with its status."""
    for fd in range(3, descriptor_upper_bound()):
        with contextlib.suppress(OSError):
            yield fd, os.fstat(fd)


def open_files() -> set[tuple[int, int]]:
    """Return the descriptor and inode of each file, pipe and socket that this process has open."""
    kinds = (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK)
    return {(fd, status.st_ino) for fd, status in _open_descriptors() if stat.S_IFMT(status.st_mode) in kinds}


def has_open_output() -> bool:
    """Return whether a file, device or pipe to another process is open for writing, besides stdout and stderr."""
    written_inodes = set()
    # Event loops wake themselves through pipes of which they hold both ends.
    read_pipe_inodes = set()
    for fd, status in _open_descriptors():
        try:
            access_mode = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
        except OSError:
            # Another thread has closed it.
            continue

        inode = (status.st_dev, status.st_ino)
        kind = stat.S_IFMT(status.st_mode)
        if access_mode != os.O_RDONLY and kind in (stat.S_IFREG, stat.S_IFIFO, stat.S_IFCHR, stat.S_IFBLK):
            written_inodes.add(inode)
        elif kind == stat.S_IFIFO:
            read_pipe_inodes.add(inode)
    return bool(written_inodes - read_pipe_inodes)


def has_loaded_library(name: str) -> bool:
    """Return whether this process has mapped a shared library with such a file name. Only Linux can tell."""
    return LINUX and f"/{name}".encode() in Path("/proc/self/maps").read_bytes()


def initial_environment() -> dict[str, str]:
    """Return the environment that this process was started with."""
    if not LINUX:
        return dict(psutil.Process().environ())
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    return {name: value for name, _, value in (entry.partition("=") for entry in entries if entry)}


# --- memory -----------------------------------------------------------------------------------------------------------


def private_bytes(pid: int) -> int:
    """Return a process's resident memory excluding mapped files, or 0 if it has exited or the size is unknown.

    The fallback includes mapped files, because macOS distinguishes them only for root.
    """
    if not LINUX:
        with contextlib.suppress(psutil.Error):
            return int(psutil.Process(pid).memory_info().rss)
        return 0
    try:
        with open(f"/proc/{pid}/statm", "rb") as file:
            _, resident, shared, *_ = file.read().split()
    except OSError, ValueError:
        return 0
    return max(0, int(resident) - int(shared)) * _PAGE_BYTES


def proportional_bytes(pid: int) -> int:
    """Like `private_bytes`, but divide each page among the processes that share it. Takes milliseconds for each GiB.

    The fallback does not divide.
    """
    if LINUX:
        with contextlib.suppress(OSError), open(f"/proc/{pid}/smaps_rollup", "rb") as file:
            for line in file:
                if line.startswith(b"Pss_Anon:"):
                    return int(line.split()[1]) << 10
    return private_bytes(pid)


def shared_bytes(pid: int) -> int:
    """Return the resident shared memory that a process has mapped, which the kernel cannot evict. 0 in the fallback."""
    if LINUX:
        with contextlib.suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
            return sum(int(line.split()[1]) << 10 for line in file if line.startswith(b"RssShmem:"))
    return 0


def writable_shared_bytes(pid: int) -> int:
    """Like `shared_bytes`, but only what the process may write, divided among those that share it. It is slow.

    The rest is input that belongs to others, such as files in a tmpfs.
    """
    size = 0
    is_counted = False
    with contextlib.suppress(OSError), open(f"/proc/{pid}/smaps", "rb") as file:
        for name, value, *_ in (fields for fields in map(bytes.split, file) if len(fields) > 1):
            if not name.endswith(b":"):
                # The heading of a mapping: its addresses, and then its permissions.
                is_counted = value in (b"rw-s", b"rwxs")
            elif is_counted and name == b"Pss:":
                size += int(value) << 10
    # Writable mappings of files on a disk look the same.
    return min(size, shared_bytes(pid))


def retain_freed_memory(free_bytes: int) -> None:
    """Make glibc's malloc retain up to `free_bytes` of freed memory. Forked children inherit the setting."""
    if LINUX and hasattr(_libc(), "mallopt"):
        _libc().mallopt(_M_TRIM_THRESHOLD, free_bytes)
        _libc().mallopt(_M_MMAP_THRESHOLD, _HEAP_LARGEST_BYTES)


def trim_heap() -> None:
    """Make glibc's malloc release freed memory to the operating system."""
    if LINUX and hasattr(_libc(), "malloc_trim"):
        _libc().malloc_trim(0)


# --- the machine ------------------------------------------------------------------------------------------------------


def pid_space() -> tuple[str, str]:
    """Return the boot id and pid namespace, or empty strings. Processes that share both see each other's pids."""
    if not LINUX:
        return f"{socket.gethostname()}-{psutil.boot_time():.0f}", ""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip(), os.readlink("/proc/self/ns/pid")
    except OSError:
        return "", ""


def cpu_count() -> int:
    """Return the number of CPUs that this process may use: its affinity, or its cgroup's quota, rounded up."""
    if not LINUX:
        return os.cpu_count() or 1
    counts = [len(os.sched_getaffinity(0))]
    for group in _cgroups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            numbers = _limits(group, *names)
            if len(numbers) == 2:
                quota, period = numbers
                counts.append(math.ceil(quota / period))
    return min(counts)


def is_zen_4() -> bool:
    """Return whether the CPU is AMD's Zen 4, the only one of its family with AVX-512. False in the fallback."""
    with contextlib.suppress(OSError), open(_CPUS, errors="replace") as file:
        # Read only the first CPU's entry.
        lines = takewhile(str.strip, file)
        fields = {name.strip(): value.split() for name, _, value in (line.partition(":") for line in lines)}
        is_family = (fields.get("vendor_id"), fields.get("cpu family")) == (["AuthenticAMD"], ["25"])
        return is_family and "avx512f" in fields.get("flags", ())
    return False


def machine_bytes() -> int:
    """Return the memory of the machine, or the limit of this process's cgroup if that is less."""
    try:
        if not LINUX:
            return int(psutil.virtual_memory().total)
        sizes = [os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES]
    except OSError, ValueError:
        return 0
    for group in _cgroups("memory"):
        # Above memory.high, the kernel stalls all processes of the group.
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            sizes += _limits(group, name)
    return min(sizes)


def _cgroups(controller: str) -> list[Path]:
    """Return the directories of this process's cgroups (v1 and v2) and of their ancestors, whose limits apply too.

    A container may see its own cgroup at the root, so some of the directories may not exist.
    """
    groups = [_CGROUPS, _CGROUPS / controller]
    with contextlib.suppress(OSError):
        for line in _OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            # Version 2 has a single hierarchy.
            if not controllers:
                root = _CGROUPS
            elif controller in controllers.split(","):
                root = _CGROUPS / controller
            else:
                continue
            relative_path = Path(path.lstrip("/"))
            groups += [root / ancestor for ancestor in (relative_path, *relative_path.parents)]
    return list(dict.fromkeys(groups))


def _limits(group: Path, *names: str) -> list[int]:
    """Return the positive numbers in a cgroup's files. Without a limit, a file is missing or contains "max" or -1."""
    try:
        words = [word for name in names for word in (group / name).read_text().split()]
    except OSError:
        return []
    return [int(word) for word in words if word.isdecimal() and int(word)]


def uptime() -> float:
    """Return seconds from a monotonic clock that includes time spent suspended.

    On macOS, CLOCK_MONOTONIC includes that time, but `time.monotonic` does not.
    """
    return time.clock_gettime(time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC)


# --- files and sockets ------------------------------------------------------------------------------------------------


def has_acl(path: str) -> bool:
    """Return whether a file has a POSIX access control list, or a default one for its entries."""
    return bool(read_acl(path, "access") or read_acl(path, "default"))


def read_acl(file: str | int, kind: str) -> bytes:
    """Return a file's POSIX access control list of the kind "access" or "default", as Linux stores it, or b""."""
    if LINUX:
        with contextlib.suppress(OSError):
            return os.getxattr(file, f"system.posix_acl_{kind}")
    return b""


def write_acl(file: int, kind: str, acl: bytes) -> None:
    """Give a file a result of `read_acl`. Raises OSError."""
    if acl == read_acl(file, kind):
        return
    if acl:
        os.setxattr(file, f"system.posix_acl_{kind}", acl)
    else:
        os.removexattr(file, f"system.posix_acl_{kind}")


def sync_data(fd: int) -> None:
    """Flush a file's data to disk."""
    if LINUX:
        os.fdatasync(fd)
    elif hasattr(fcntl, "F_FULLFSYNC"):
        # On macOS, fsync does not flush the drive's cache.
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fsync(fd)


def packet_socketpair(packet_bytes: int) -> tuple[socket.socket, socket.socket]:
    """Return a socket pair that preserves message boundaries. In the fallback, readers never see EOF."""
    if LINUX:
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pair = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    # The buffer size limits the packet size, by default to 2 KiB on macOS.
    for sock in pair:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * packet_bytes)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * packet_bytes)
    return pair


def limit_unacknowledged(sock: socket.socket, timeout_ms: int) -> None:
    """Set the timeout for unacknowledged data on a TCP connection. A no-op in the fallback."""
    if LINUX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)


def peer_uid(*, local: SocketAddress, peer: SocketAddress) -> int | None:
    """Return the user at the other end of a TCP connection within this machine, or None if the system cannot tell.

    The cost does not depend on the number of sockets. Raises OSError, for example if the other end is gone.
    """
    if not LINUX:
        return None

    # A socket has no reliable uid until it is accepted, but until then only its listener can get it. Closing a
    # listener resets such sockets. So with the lookups in this order, the listener cannot have been replaced.
    listener = _find_socket(local=peer, peer=(local[0], 0))
    other_end = _find_socket(local=peer, peer=local)
    if other_end is not None and other_end.inode:
        return other_end.uid
    if other_end is not None and listener is not None:
        return listener.uid

    # Either the system does not report sockets, or the connection is lost and can carry nothing.
    if _find_socket(local=local, peer=peer) is None:
        return None
    raise ConnectionResetError(errno.ECONNRESET, "no process of this machine has the other end of the connection")


class _SocketOwner(NamedTuple):
    uid: int
    inode: int  # 0 if no process has the socket open.


def _find_socket(*, local: SocketAddress, peer: SocketAddress) -> _SocketOwner | None:
    """Look up the TCP socket that would receive a packet from `peer` to `local`: a connection, or else a listener."""
    family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
    header = _DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    ports = local[1].to_bytes(2), peer[1].to_bytes(2)
    hosts = socket.inet_pton(family, local[0]), socket.inet_pton(family, peer[0])
    request = _DIAG_REQUEST.pack(*header, family, socket.IPPROTO_TCP, *ports, *hosts, _DIAG_NO_COOKIE)

    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(request)
            response = kernel.recv(_DIAG_RESPONSE.size)
    except OSError as error:
        if error.errno in _NO_SOCK_DIAG:
            return None
        raise

    # An error message repeats the request, so it is long enough too.
    kind, uid, inode = _DIAG_RESPONSE.unpack(response)
    return _SocketOwner(uid, inode) if kind == _SOCK_DIAG_BY_FAMILY else None


def delivered_bytes(connection: socket.socket) -> int:
    """Return how many bytes a TCP connection has received, or had acknowledged. Return 0 if that is unknown."""
    if LINUX:
        # The socket may be closed, and an old kernel has fewer fields.
        with contextlib.suppress(OSError, ValueError, struct.error):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTE_COUNTS.size)
            return int(sum(_TCP_BYTE_COUNTS.unpack(info)))
    return 0
