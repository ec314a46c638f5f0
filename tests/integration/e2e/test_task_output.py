"""What functions print and log, in real commands and scripts."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for, entries

WORD_COUNT = """
import jobrunner as jr

def words(line):
    print("saw", line)
    return [(word, 1) for word in line.split()]

job = jr.Job(map=words, reduce=jr.Sum(), partition=jr.TotalOrder())
"""

LOGGING = """
import logging
import jobrunner as jr

mine = logging.getLogger("mine")
noisy = logging.getLogger("noisy.child")

def log(number):
    mine.info("mine")
    noisy.warning("noisy")
    logging.getLogger("named.child").debug("named")

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    logging.getLogger("noisy").setLevel(logging.ERROR)
    logging.getLogger("named").setLevel(logging.DEBUG)
    jr.from_items([1]).map(log).collect(masters=1)
"""


def run_python(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def test_prints_during_sampling_stay_out_of_the_result(tmp_path: Path) -> None:
    (tmp_path / "words.txt").write_text("b a\n")
    (tmp_path / "count.py").write_text(WORD_COUNT)
    done = run_python(tmp_path, "-m", "jobrunner", "run", "count.py", "words.txt", "--masters", "1", "--reducers", "2")

    assert done.stdout == "a\t1\nb\t1\n"


def test_unfinished_line_of_an_isolated_call_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    jr.from_items([7]).map(lambda number: print("saw", number, end=""), timeout=60).collect(masters=1)

    assert "] saw 7\n" in capsys.readouterr().err


def test_crash_prints_no_internal_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(jr.TaskError, match="ProcessCrash"):
        jr.from_items([1]).map(lambda _: os._exit(3), timeout=60).collect(masters=1)

    assert "Traceback" not in capsys.readouterr().err


def test_tasks_get_raised_and_lowered_log_levels(tmp_path: Path) -> None:
    (tmp_path / "levels.py").write_text(LOGGING)
    lines = run_python(tmp_path, "levels.py").stderr.splitlines()

    assert [line.split()[-1] for line in lines if line.startswith("[")] == ["mine", "named"]


def print_and_hold(flag: str) -> list[tuple[str, int]]:
    print("still here", flush=True)
    while not os.path.exists(flag):
        jr.task().progress()
        time.sleep(0.02)
    return []


def test_workers_prune_only_the_logs_of_ended_jobs(tmp_path: Path) -> None:
    """Both workers use one directory for logs, but only one of them knows the long job."""
    settings = SETTINGS | {"limits.jobs_kept_max": 1, "limits.jobs_running_max": 2}
    flag = tmp_path / "go"
    with cluster_for(tmp_path, settings, masters=1, workers=2, slots=1) as cluster:
        jobs = cluster.directory / "jobs"
        long_job = cluster.client.submit(jr.Job(map=print_and_hold), items=[str(flag)], output=tmp_path / "long")
        wait_until(lambda: entries(jobs, f"{long_job.id}/logs/map/0/0/stdout"), what="the long job's log")

        for number in range(4):
            short_job = jr.Job(map=print_and_hold)
            cluster.client.submit(short_job, items=[str(tmp_path)], output=tmp_path / str(number)).wait(120)
        wait_until(lambda: len(entries(jobs, "*")) == 3, what="the deletion of old logs")
        assert (jobs / long_job.id / "logs/map/0/0/stdout").read_text() == "still here\n"
        flag.touch()
        long_job.wait(120)
