"""The memory of processes."""

import contextlib

from jobrunner.support.system.portability.selection import LINUX, PAGE_BYTES, libc

if not LINUX:
    import psutil

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3

# Larger allocations use mmap. This is the highest threshold that glibc allows.
_HEAP_LARGEST_BYTES = 32 << 20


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
    return max(0, int(resident) - int(shared)) * PAGE_BYTES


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
    if LINUX and hasattr(libc(), "mallopt"):
        libc().mallopt(_M_TRIM_THRESHOLD, free_bytes)
        libc().mallopt(_M_MMAP_THRESHOLD, _HEAP_LARGEST_BYTES)


def trim_heap() -> None:
    """Make glibc's malloc release freed memory to the operating system."""
    if LINUX and hasattr(libc(), "malloc_trim"):
        libc().malloc_trim(0)
