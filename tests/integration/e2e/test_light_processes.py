"""Masters, workers and a run without settings do not import pydantic, which is slow to import and large."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner.testing.local import LocalCluster

RECORDER = """
import os, sys

def record(event, arguments):
    if event == "import" and arguments[0] == "pydantic":
        with open(os.environ["IMPORTERS"], "a") as file:
            print(" ".join(sys.orig_argv[1:]), file=file)

sys.addaudithook(record)
"""
JOB = """
import sys
from jobrunner import Job

job = Job(map=lambda line: [("imported", str("pydantic" in sys.modules))])
"""


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    """Variables with which a process adds its command line to `importers` when it imports pydantic."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(RECORDER)
    (tmp_path / "importers").touch()
    return {"PYTHONPATH": str(tmp_path / "site"), "IMPORTERS": str(tmp_path / "importers")}


def importers(tmp_path: Path) -> list[str]:
    return (tmp_path / "importers").read_text().splitlines()


def run_job(tmp_path: Path, env: dict[str, str], *options: str) -> None:
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / "in.txt").write_text("line\n")
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "in.txt", *options, "--output", "out"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | env, check=True)
    assert [part.read_text() for part in (tmp_path / "out").glob("part-*")] == ["imported\tFalse\n"]


def test_run_without_settings_imports_no_pydantic(tmp_path: Path, env: dict[str, str]) -> None:
    run_job(tmp_path, env)
    assert importers(tmp_path) == []


def test_run_with_setting_imports_pydantic_only_in_the_command(tmp_path: Path, env: dict[str, str]) -> None:
    run_job(tmp_path, env, "--set", "cluster.masters=1")
    assert len(importers(tmp_path)) == 1


@pytest.mark.extended
def test_daemons_validate_edited_settings_in_a_child_process(tmp_path: Path, env: dict[str, str]) -> None:
    with LocalCluster(masters=1, workers=1, slots=1, env=env) as cluster:
        run_job(tmp_path, env, "--dir", str(cluster.directory))
        assert importers(tmp_path) == []

        file = cluster.directory / "cluster.toml"
        file.write_text(file.read_text() + "\n[worker]\nqueue_max = 100\n")
        cluster.kill_worker()
        cluster.kill_master(0)
        cluster.start_missing()
        assert importers(tmp_path) == ["-P -m jobrunner.support.settings.validator"] * 2
