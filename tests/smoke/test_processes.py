"""OS-dependent process behavior. .ci/run also runs these tests with the portable fallback."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from jobrunner.support.system.portability import process_info, selection
from jobrunner.testing.local import wait_until

PARENT = """
import subprocess, sys
from jobrunner.support.system.portability import process_control
hook = process_control.parent_death_hook()
print(subprocess.Popen(["sleep", "600"], process_group=0, preexec_fn=hook).pid, flush=True)
sys.stdin.read()
"""
JOB = """
import os, subprocess, time
from pathlib import Path
from jobrunner import Job, param

def hang(line):
    helper = subprocess.Popen(["sleep", "600"])
    Path(param("pids")).write_text(f"{os.getpid()} {helper.pid}\\n")
    time.sleep(600)
    yield line, 1

job = Job(map=hang)
"""


def is_gone(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.fixture
def processes() -> Iterator[list[psutil.Process]]:
    """Processes to kill after the test, in case it fails."""
    found: list[psutil.Process] = []
    yield found
    for process in found:
        if not is_gone(process):
            process.kill()


def test_stopped_child_dies_with_its_parent_after_exec(processes: list[psutil.Process]) -> None:
    with subprocess.Popen([sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        processes.append(child := psutil.Process(int(parent.stdout.readline())))
        assert process_info.process_alive(child.pid) and process_info.descendants(parent.pid) == [child.pid]
        child.suspend()
        parent.kill()
    wait_until(lambda: is_gone(child), what="the child to exit")
    assert not process_info.process_alive(child.pid)


@pytest.mark.parametrize("victims", ["command", "command and its children"])
def test_killed_run_leaves_no_process(tmp_path: Path, processes: list[psutil.Process], victims: str) -> None:
    """The command's children are the supervisor and the fork server, which normally terminate all other processes."""
    pids, text, job = tmp_path / "pids", tmp_path / "in.txt", tmp_path / "job.py"
    text.write_text("a\n")
    job.write_text(JOB)
    words = [sys.executable, "-m", "jobrunner", "run", job, text, "--masters", "1", "--param", f"pids={pids}"]
    with subprocess.Popen(words, env={**os.environ, "TMPDIR": str(tmp_path)}) as run:
        processes.append(command := psutil.Process(run.pid))
        try:
            wait_until(lambda: pids.exists() and pids.read_text().endswith("\n"), timeout_s=200, what="the map task")
            processes += command.children(recursive=True)
            slot, helper = map(int, pids.read_text().split())
            assert {slot, helper} <= {process.pid for process in processes}
            killed = [command, *(command.children() if victims != "command" else [])]
            # Stop all first, so that none reacts to another's death.
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for process in killed:
                    process.send_signal(number)
        finally:
            run.kill()
    # The kernel kills only direct children.
    spared = helper if selection.LINUX and victims != "command" else 0
    wait_until(lambda: all(is_gone(each) for each in processes if each.pid != spared), what="all processes to exit")


def test_new_processes_hash_strings_identically() -> None:
    """A task that is retried on another worker must iterate over a set in the same order."""
    code = (
        "import os; from functools import partial\n"
        "from jobrunner.support.system.portability import process_control\n"
        'main = partial(exec, \'import os; os.write(1, b"%d " % hash("key")); os._exit(0)\', {})\n'
        "for _ in range(2): os.waitpid(process_control.start_process(main), 0)"
    )
    env = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    first, second = subprocess.check_output([sys.executable, "-c", code], env=env).split()
    assert first == second


THREADED = """
import os, sys, threading
from jobrunner import Job, Sum

lock, held = threading.Lock(), threading.Event()

def hold():
    with lock:
        held.set()
        threading.Event().wait()

if __name__ == "__main__":
    threading.Thread(target=hold, daemon=True).start()
    held.wait()
    os.register_at_fork(after_in_child=lambda: lock.locked() and os._exit(1))  # Stands for a fork that needs the lock.
    print(*Job(map=lambda line: [(line, 1)], reduce=Sum()).run(input="in.txt", output="out", masters=1).results())
"""


@pytest.mark.long
def test_job_runs_while_another_thread_holds_a_lock(tmp_path: Path) -> None:
    """In a fork, the lock would stay held forever."""
    (tmp_path / "in.txt").write_text("a\na\n")
    (tmp_path / "main.py").write_text(THREADED)
    assert subprocess.check_output([sys.executable, "main.py"], cwd=tmp_path, text=True).split() == ["a", "2"]


@pytest.mark.skipif(not selection.LINUX, reason="only Linux forks")
def test_threads_of_native_libraries_prevent_forks_unless_known_to_be_safe() -> None:
    code = (
        "import ctypes, numpy, pyarrow; from jobrunner.support.system.portability import process_control\n"
        "print(process_control.can_fork())\n"
        "libc, thread = ctypes.CDLL(None), ctypes.c_ulong()\n"
        "libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)\n"
        "libc.pthread_setname_np(thread, b'some-runtime'); print(process_control.can_fork())"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == ["True", "False"]


def test_command_imports_the_job_with_the_hash_seed_of_its_tasks(tmp_path: Path) -> None:
    """The forks that run commands in the long tests already have the seed, so they cannot show this."""
    (tmp_path / "job.py").write_text("import sys\nprint('randomized:', sys.flags.hash_randomization, file=sys.stderr)")
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "job.py", "--inline"]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "randomized: 0" in result.stderr


NATIVE_THREAD = """
import ctypes, sys
import jobrunner as jr

if __name__ == "__main__":
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.sleep, ctypes.c_void_p(3600))
    sys.has_pool = True
    print(jr.from_items([1]).map(lambda number: (hash(number), hasattr(sys, "has_pool"))).collect(masters=1))
"""


@pytest.mark.long
def test_tasks_are_not_forks_of_a_program_with_an_unnamed_thread(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(NATIVE_THREAD)
    environment = {**os.environ, "PYTHONHASHSEED": "random"}
    command = [sys.executable, "main.py"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
    assert result.stdout == "[(1, False)]\n"
    assert result.stderr.count("PYTHONHASHSEED=0") == 1
