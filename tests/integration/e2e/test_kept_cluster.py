"""Programs that run several jobs on the cluster that they keep. However they end, no process stays."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import psutil
import pytest

_PRELUDE = """
import glob, os, shutil, signal, sys, threading, time
import psutil
import jobrunner as jr

def run(function=str, **options):
    return jr.from_items([0]).map(function).collect(**options)[0]

def clusters():
    return glob.glob(os.environ["TMPDIR"] + "/jobrunner-*")

def wait_for(condition):
    while not condition():
        time.sleep(0.02)
"""


def processes_in(directory: Path) -> list[psutil.Process]:
    return [one for one in psutil.process_iter(["cwd"]) if (one.info["cwd"] or "").startswith(str(directory))]


def run_program(directory: Path, body: str, *, status: int = 0) -> list[str]:
    """Run a program, wait until all of its processes have ended, and return its remaining temporary files."""
    (directory / "tmp").mkdir(exist_ok=True)
    (directory / "program.py").write_text(_PRELUDE + textwrap.dedent(body))
    environment = {**os.environ, "TMPDIR": str(directory / "tmp"), "XDG_CACHE_HOME": str(directory / "cache")}
    environment.pop("PYTHONHASHSEED", None)
    command = [sys.executable, "program.py"]
    try:
        done = subprocess.run(command, cwd=directory, env=environment, start_new_session=True, timeout=180, check=False)
        assert done.returncode == status
        deadline = time.monotonic() + 60
        while left := processes_in(directory):
            assert time.monotonic() < deadline, left
            time.sleep(0.1)
    finally:
        for process in processes_in(directory):
            with contextlib.suppress(psutil.Error):
                process.kill()
    return os.listdir(directory / "tmp")


def test_runs_share_a_cluster_but_no_state(tmp_path: Path) -> None:
    program = """
        import decimal, importlib, pathlib

        reader, writer = os.pipe()
        run(lambda _: os.environ.update(LEFT="1"))
        (first,) = clusters()
        os.close(writer)
        assert os.read(reader, 1) == b""  # The cluster has no copy of the pipe.
        decimal.getcontext().prec = 7
        assert run(lambda _: (os.getenv("LEFT"), decimal.getcontext().prec)) == (None, 7)
        for version in (1, 22):
            pathlib.Path("helper.py").write_text(f"def version(_): return [('v', {version})]")
            importlib.invalidate_caches()
            job = jr.Job(map=importlib.reload(importlib.import_module("helper")).version)
            assert list(job.run(items=[0], output="out", job_id="same").results()) == [f"v\\t{version}"]
            shutil.rmtree("out")
        try:
            job.run(input="missing", output="out")
        except jr.SpecError:
            pass
        if not (child := os.fork()):
            sys.exit()
        os.waitpid(child, 0)
        try:
            os.killpg(0, signal.SIGINT)  # Ctrl-C at a prompt.
            time.sleep(60)
        except KeyboardInterrupt:
            run()
        assert clusters() == [first] and not os.listdir("cache/jobrunner/finished")

        wait_for(lambda: "killed-runs" not in [thread.name for thread in threading.enumerate()])
        assert run(lambda _: hash("tea")) == hash("tea")
        assert not clusters() and not psutil.Process().children()
    """
    assert run_program(tmp_path, program) == []


def test_changed_environment_replaces_cluster(tmp_path: Path) -> None:
    program = """
        for os.environ["TEA"] in ("green", "black"):
            assert run(lambda _: os.popen("printf $TEA").read()) == os.environ["TEA"]
            assert len(clusters()) == 1
    """
    assert run_program(tmp_path, program) == []


def test_killed_program_leaves_nothing_although_its_fork_lives(tmp_path: Path) -> None:
    program = """
        import ctypes

        run()
        assert clusters()
        if ctypes.PyDLL(None).fork():  # It bypasses Python's hooks, so the child keeps all descriptors.
            os.kill(os.getpid(), signal.SIGKILL)
        wait_for(lambda: not clusters())
        os._exit(0)
    """
    assert run_program(tmp_path, program, status=-signal.SIGKILL) == []


@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.extended)])
@pytest.mark.extended
def test_second_run_is_resumed_after_signal(tmp_path: Path, number: int) -> None:
    program = f"""
        def work(item):
            if item and not os.path.exists("resumes"):
                os.kill(int(open("pid").read()), {number})
                time.sleep(180)
            yield item, 1

        open("pid", "w").write(str(os.getpid()))
        resumes = os.path.exists("resumes")
        if not resumes:
            run(slots=1)
        result = jr.Job(map=work).run(items=[0, 1], mappers=2, slots=1, output="data/out", resume=resumes)
        assert result.status.stages[0].reused == 1
    """
    run_program(tmp_path, program, status=-number)
    (tmp_path / "resumes").touch()
    run_program(tmp_path, program)
    assert os.listdir(tmp_path / "data") == ["out"]


_VARIATIONS = {
    "idle": """
        run(settings={"cluster.idle_ms": 1})
        wait_for(lambda: not clusters() and not psutil.Process().children())
        assert run(settings={"cluster.idle_ms": 1}) == "0"
    """,
    "failure": """
        run()
        try:
            run(lambda zero: 1 / zero)
        except jr.TaskError:
            assert not psutil.Process().children()
        (logs,) = clusters()
        shutil.rmtree(logs)
    """,
    "deleted directory": """
        run()
        shutil.rmtree(*clusters())
        assert run() == "0"
    """,
    "killed processes": """
        for victim in (0, 1):
            run()
            child = psutil.Process().children()[victim]
            child.kill()
            wait_for(lambda: child.status() == "zombie")
        assert run() == "0"
    """,
    "threads": """
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(2) as pool:
            assert list(pool.map(lambda number: run(lambda _: number), range(8))) == list(range(8))
        before = clusters()
        run()
        assert clusters() == before and len(before) == 1
    """,
    "process pool": """
        import multiprocessing

        run()
        before = clusters()
        with multiprocessing.get_context("fork").Pool(1) as pool:
            assert pool.map(run, [str, int]) == ["0", 0]
        run()
        wait_for(lambda: clusters() == before)
    """,
    "many runs": """
        # Other tests install packages meanwhile. That touches files which are shared, and would replace the cluster.
        from jobrunner.cluster import prefork
        prefork.read_installation = list

        seen = set()
        for _ in range(105):
            run()
            seen.update(clusters())
            assert len(clusters()) <= 1 and psutil.Process().num_fds() < 30 and threading.active_count() < 10
        assert len(seen) == 2
    """,
}


@pytest.mark.extended
@pytest.mark.parametrize("name", _VARIATIONS)
def test_variation_leaves_nothing(tmp_path: Path, name: str) -> None:
    assert run_program(tmp_path, _VARIATIONS[name]) == []
