"""Signals that a shell, a terminal or `timeout` sends to the whole process group of an embedded run."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from jobrunner.support.ids import job_id_from_number
from jobrunner.support.system.portability.process_info import descendants, process_alive
from jobrunner.testing.local import wait_until

JOB = """
import os, time
from jobrunner import Job, Sum, param
def words(line):
    open(param("begun"), "w").close()
    time.sleep(param("map_s", default=0.1))
    yield line, 1
job = Job(map=words, reduce=Sum())
"""


@dataclass
class Embedded:
    """A `jobrunner run` in its own process group, like a shell job."""

    process: "subprocess.Popen[str]"
    directory: Path

    def wait_running(self) -> list[int]:
        """Wait until user code is running, and return all processes of the run."""
        wait_until((self.directory / "begun").exists, what="the first map")
        return [self.process.pid, *descendants(self.process.pid)]

    def end(self) -> tuple[str, str]:
        try:
            return self.process.communicate(timeout=90)
        except subprocess.TimeoutExpired:
            # faulthandler prints the stack of each thread.
            self.process.send_signal(signal.SIGABRT)
            pytest.fail(self.process.communicate(timeout=30)[1])

    def left(self) -> list[str]:
        """Return the names of leftover files other than the input, the job and the output."""
        known = {"tmp", "begun", "job.py", "in.txt", "out", "__pycache__"}
        return sorted(path.name for path in self.directory.iterdir() if path.name not in known)


@contextmanager
def embedded(directory: Path, map_s: float | str, *, nohup: bool = False, modules: str = "") -> Iterator[Embedded]:
    """Start an embedded run. Modules in the directory `modules` shadow installed ones."""
    (directory / "tmp").mkdir(exist_ok=True)
    (directory / "job.py").write_text(JOB)
    (directory / "in.txt").write_text("a\nb\na\n")
    words = ["run", str(directory / "job.py"), str(directory / "in.txt"), "--output", str(directory / "out"),
             "--slots", "1", "--param", f"map_s={map_s}", "--param", f"begun={directory}/begun",
             "--connect-timeout", "10"]  # fmt: skip
    # Behave the same when pytest itself runs under nohup.
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    process = subprocess.Popen(
        ["nohup"] * nohup + [sys.executable, "-X", "faulthandler", "-m", "jobrunner", *words],
        env={**os.environ, "TMPDIR": str(directory / "tmp"), **({"PYTHONPATH": modules} if modules else {})},
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0,
    )  # fmt: skip
    signal.signal(signal.SIGHUP, before)
    try:
        yield Embedded(process, directory)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_signal_to_process_group_kills_job_cleanly(tmp_path: Path, number: signal.Signals) -> None:
    """The masters must survive the signal long enough to kill the job and delete its staging directory."""
    with embedded(tmp_path, map_s=30) as run:
        pids = run.wait_running()
        os.killpg(run.process.pid, number)
        out, err = run.end()
        assert run.process.returncode == 130, (out, err)
        assert not (tmp_path / "out").exists()
        assert run.left() == []
        wait_until(lambda: all(not process_alive(pid) for pid in pids), what="its processes to exit")
        assert list((tmp_path / "tmp").iterdir()) == []


def test_sighup_is_ignored_under_nohup(tmp_path: Path) -> None:
    with embedded(tmp_path, map_s=0.3, nohup=True) as run:
        run.wait_running()
        os.killpg(run.process.pid, signal.SIGHUP)
        out, err = run.end()
        assert run.process.returncode == 0, (out, err)
        assert (tmp_path / "out" / "_SUCCESS").exists()


def test_no_process_outlives_killed_supervisor(tmp_path: Path) -> None:
    """Orphaned masters and agents would otherwise run forever."""
    with embedded(tmp_path, map_s=30) as run:
        pids = run.wait_running()
        zygote = next(pid for pid in descendants(run.process.pid) if len(descendants(pid)) > 3)
        os.kill(zygote, signal.SIGKILL)
        run.process.send_signal(signal.SIGINT)
        run.end()
        wait_until(lambda: all(not process_alive(pid) for pid in pids), what="its processes to exit")


@pytest.mark.extended
def test_job_fails_if_worker_cannot_start(tmp_path: Path) -> None:
    """If the installation is broken only for workers, the job must not wait for one forever."""
    (tmp_path / "tmp" / "pyarrow").mkdir(parents=True)
    (tmp_path / "tmp" / "pyarrow" / "__init__.py").write_text("raise ImportError('no libarrow')")
    with embedded(tmp_path, map_s=0, modules=str(tmp_path / "tmp")) as run:
        out, err = run.end()
    assert run.process.returncode == 4, (out, err)
    [log] = tmp_path.glob("tmp/jobrunner-*/worker-0/worker.log")
    assert f"worker-0 failed to start: see {log}" in err and "no libarrow" in log.read_text()
    assert not (tmp_path / "out").exists()


@pytest.mark.extended
def test_gc_deletes_leftovers_of_killed_run_but_keeps_failed_run(tmp_path: Path) -> None:
    """Regression test: each `kill -9` leaked a directory of map output in /tmp."""
    tmp = tmp_path / "tmp"
    with embedded(tmp_path, map_s="no number") as run:
        run.end()
        assert run.process.returncode == 1
    [kept] = tmp.iterdir()

    assert kill_a_run(tmp_path, tmp) == {kept}
    [left] = set(tmp.iterdir()) - {kept}
    assert gc(tmp) == f"{left}: left by a killed run\n"
    assert gc(tmp, "--delete") == f"deleted: {left}\n"
    assert not run.left()

    kill_a_run(tmp_path, tmp)
    assert run.left(), "the killed run should leave a staging directory"
    unknown = tmp_path / f".out.jr-{job_id_from_number(1)}"
    unknown.mkdir()
    # An empty directory would prove that its job has ended.
    (unknown / "staged").touch()

    with embedded(tmp_path, map_s=0.5) as run:
        _, said = run.end()
        assert run.process.returncode == 0
    assert run.left() == [unknown.name]
    assert said.count("jobrunner gc") == 1 and str(unknown) in said
    assert list(tmp.iterdir()) == [kept]


def kill_a_run(directory: Path, tmp: Path) -> set[Path]:
    """Kill a run. Return the other entries that `gc` left in `tmp` while the run was alive."""
    (directory / "begun").unlink(missing_ok=True)
    before = set(tmp.iterdir())
    with embedded(directory, map_s=30) as run:
        pids = run.wait_running()
        assert "no leftovers" in gc(tmp, "--delete"), "the job is still running"
        left = set(tmp.iterdir()) & before
        run.process.kill()
        run.end()
        wait_until(lambda: all(not process_alive(pid) for pid in pids), what="its processes to exit")
    return left


def gc(tmp: Path, *words: str) -> str:
    return subprocess.run(
        [sys.executable, "-m", "jobrunner", "gc", *words], capture_output=True, text=True, check=True,
        # It also deletes finished work.
        env={**os.environ, "TMPDIR": str(tmp), "XDG_CACHE_HOME": f"{tmp}-cache"},
    ).stdout  # fmt: skip


def test_number_of_masters_follows_the_setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBRUNNER_CLUSTER__MASTERS", "1")
    with embedded(tmp_path, map_s=30) as run:
        run.wait_running()
        assert [path.name for path in tmp_path.glob("tmp/*/master-*")] == ["master-0"]
