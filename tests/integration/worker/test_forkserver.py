"""Forking when libuv's and Arrow's at-fork handlers are installed, and the fork server's import of numpy."""

import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from jobrunner.engine.runtime import ipc
from jobrunner.support.system.portability import machine_info
from jobrunner.worker.process.forkserver import ForkServer

RAN_UVLOOP = """
import asyncio, uvloop
with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
    runner.run(asyncio.sleep(0))
"""
READ_CSV = """
import io, pyarrow.csv
pyarrow.csv.read_csv(io.BytesIO(b"a\\n1\\n"), read_options=pyarrow.csv.ReadOptions(use_threads=False))
"""
FORKS = """
import os
from jobrunner.worker.process import processes

def forked(life):
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            processes.begin_child([])
            life()
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0

def fork_server():
    pipes = [os.pipe() for _ in range(4)]  # Reuse the descriptor numbers that were just closed.
    before = [os.fstat(fd).st_ino for pipe in pipes for fd in pipe]
    pid = os.fork()
    if pid == 0:
        status = 1
        try:
            assert [os.fstat(fd).st_ino for pipe in pipes for fd in pipe] == before
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0

forked(fork_server)
print("whole")
"""


@pytest.mark.parametrize("before", [RAN_UVLOOP, READ_CSV], ids=["uvloop", "csv"])
def test_nested_fork_keeps_pipes_despite_at_fork_handlers(before: str) -> None:
    """libuv could close a slot's stderr by descriptor number, and Arrow could abort the fork server."""
    command = [sys.executable, "-c", before + FORKS]
    result = subprocess.run(command, capture_output=True, text=True, timeout=150, check=False)
    assert (result.returncode, result.stdout.strip()) == (0, "whole"), result.stderr


def test_fork_failure_is_reported_and_fork_server_survives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reaching a process limit must not terminate the worker."""

    def refuse() -> int:
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    ours, theirs = socket.socketpair()
    read, write = os.pipe()
    with ours:
        forker = ForkServer(ipc.MessageSocket(theirs, ipc.ToForkServer), lambda forker, request: None)
        monkeypatch.setattr(os, "fork", refuse)
        forker.fork(7, lambda: None, [write], leaves_orphans=True)
        told: ipc.MessageSocket[ipc.FromForkServer] = ipc.MessageSocket(ours, ipc.FromForkServer)
        assert told.receive_one() == ipc.ChildExited(
            7, 1, 0, "no process could be started: [Errno 11] Resource temporarily unavailable"
        )
    assert os.read(read, 1) == b"", "the agent should see EOF on the child's pipe"
    os.close(read)
    theirs.close()


IMPORTS_NUMPY = """
import os, sys
from jobrunner.support.system.portability import machine_info
from jobrunner.worker.process import forkserver

machine_info._CPUS = sys.argv[1]
forkserver._import_numpy()
from numpy._core._multiarray_umath import __cpu_features__ as has
print(has.get("X86_V4", has["AVX512_SKX"]), "NPY_DISABLE_CPU_FEATURES" in os.environ)
"""


@pytest.mark.skipif(not (Path(np.__file__).parents[1] / "numpy.libs").is_dir(), reason="needs numpy's wheel")
def test_numpy_has_no_avx_512_on_zen_4(tmp_path: Path) -> None:
    (tmp_path / "cpus").write_text("vendor_id\t: AuthenticAMD\ncpu family\t: 25\nflags\t\t: avx2 avx512f\n\n")
    command = [sys.executable, "-W", "error", "-c", IMPORTS_NUMPY, str(tmp_path / "cpus")]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "False False\n"


@pytest.mark.parametrize(
    ("vendor", "family", "flags"), [("AuthenticAMD", 25, "avx2"), ("AuthenticAMD", 26, "avx512f"), ("X", 25, "avx512f")]
)
def test_other_cpus_are_not_zen_4(
    vendor: str, family: int, flags: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cpus").write_text(f"vendor_id\t: {vendor}\ncpu family\t: {family}\nflags\t\t: {flags}\n\n")
    monkeypatch.setattr(machine_info, "_CPUS", tmp_path / "cpus")
    assert not machine_info.is_zen_4()
