"""Tests for the early start of a fork server, and for what a whole embedded run imports."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner import Job, SpecError
from jobrunner.cluster import prefork as module
from jobrunner.cluster.prefork import early_fork_server, take_fork_server
from jobrunner.worker.process.forkserver import ForkServerHandle, start_fork_server

JOB = """
import gc
from jobrunner import Job

job = Job(map=lambda line: [(line, gc.isenabled())])
"""


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The pids of the fork servers that are started."""
    pids = []

    def start(*, one_job: bool, may_fork: bool, preload: object) -> ForkServerHandle:
        fork_server = start_fork_server(one_job=one_job)
        pids.append(fork_server.pid)
        return fork_server

    monkeypatch.setattr(module, "start_fork_server", start)
    return pids


def is_gone(pid: int) -> bool:
    try:
        os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return True
    return False


def test_fork_server_that_no_run_takes_is_not_left_behind(started: list[int]) -> None:
    with pytest.raises(KeyError), early_fork_server(shares_hash_seed=False), early_fork_server(shares_hash_seed=False):
        raise KeyError
    (pid,) = started
    assert is_gone(pid)


@pytest.mark.parametrize("shares_hash_seed", [False, True])
def test_run_takes_only_a_fork_server_with_the_right_hash_seed(started: list[int], shares_hash_seed: bool) -> None:
    with early_fork_server(shares_hash_seed=False):
        taken = take_fork_server(shares_hash_seed=shares_hash_seed)
    assert taken.pid == started[-1] and not is_gone(taken.pid)
    assert len(started) == 1 + shares_hash_seed and all(map(is_gone, started[:-1]))
    taken.close()
    assert os.waitpid(taken.pid, 0) == (taken.pid, 0)


def test_interrupt_of_a_starting_fork_server_is_silent(capfd: pytest.CaptureFixture[str]) -> None:
    """Ctrl-C reaches it until it has its own process group, which is while a dataset is planned."""
    fork_server = start_fork_server(one_job=True)
    status = Path(f"/proc/{fork_server.pid}/status")
    # Wait until Python would raise KeyboardInterrupt.
    with contextlib.suppress(OSError):
        while not int(status.read_text().partition("SigCgt:")[2].split()[0], 16):
            os.sched_yield()
    os.kill(fork_server.pid, signal.SIGINT)
    fork_server.close()
    os.waitpid(fork_server.pid, 0)
    assert capfd.readouterr().err == ""


@pytest.mark.long
def test_small_run_imports_no_aiohttp_and_its_tasks_collect_garbage(tmp_path: Path) -> None:
    """The import would take a quarter of the run's time. Standard input is a large blob, which masters copy."""
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / "aiohttp.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w')")
    path = os.pathsep.join([str(tmp_path), str(Path(module.__file__).parents[2])])
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "-"]
    environment = {**os.environ, "PYTHONPATH": path}
    result = subprocess.run(command, input=b"a\n", cwd=tmp_path, env=environment, stdout=subprocess.PIPE, check=True)
    assert result.stdout == b"a\ttrue\n"
    assert not (tmp_path / "imported").exists()


def test_run_with_invalid_settings_leaves_no_fork_server(started: list[int], tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="slots"):
        Job(map=str.split).run(items=["a"], output=tmp_path / "out", settings={"worker.slots": -1})
    assert started and all(map(is_gone, started))
