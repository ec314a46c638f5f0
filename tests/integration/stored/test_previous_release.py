"""The previous release, from the git history: its cluster is upgraded, and its programs run on today's code."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.cluster.directory import ClusterDir
from jobrunner.master.group.backup import decode_backup, state_of
from jobrunner.master.state.commands import LEVEL
from jobrunner.testing.local import wait_until
from tests.support.stored.releases import PREVIOUS, ROOT, export, install, run_script
from tests.support.stored.samples import PROGRAMS

pytestmark = [pytest.mark.extended, pytest.mark.timeout(3600)]

LINES = 600
SLOW_JOB = """
import os
import time

import jobrunner as jr


def split(line):
    if os.path.exists(jr.param("slow")):
        time.sleep(1)
    yield int(line) % 7, 1


job = jr.Job(map=split, reduce=jr.Sum())
"""

WRITE_TABLE = """
import jobrunner as jr

client = jr.Client.from_dir(".jobrunner")
jr.from_items([{"n": 1}]).write_database("sqlite:///shop.db", "numbers", cluster=client)
"""


def level_of(client):
    return state_of(decode_backup(client.backup(), "backup"), "backup").level


def test_cluster_is_upgraded_in_the_documented_order_while_a_job_runs(tmp_path, monkeypatch):
    """Follows "Upgrading" in docs/reference/operations.md."""
    previous = install(PREVIOUS, tmp_path)
    place = shutil.copytree(PROGRAMS, tmp_path / "project")
    monkeypatch.chdir(place)
    Path("job.py").write_text(SLOW_JOB)
    Path("table.py").write_text(WRITE_TABLE)
    Path("numbers").write_text("".join(f"{number:03}\n" for number in range(LINES)))
    Path("slow").touch()

    def old(script):
        return run_script(script, place, package=previous).stdout.strip()

    def restart(role, number):
        daemon = getattr(ClusterDir.read(place / ".jobrunner").file, role)[number]
        os.kill(daemon.pid, signal.SIGTERM)
        wait_until(lambda: not daemon.alive, timeout_s=120, what=f"the end of {role} {number}")
        run_script("jobrunner cluster up", place)
        assert json.loads(old(f"jobrunner status {job} --json"))["state"] == "running"

    assert old("jobrunner --version") == f"jobrunner {PREVIOUS}"
    old("jobrunner cluster up --workers 2 --slots 1")
    try:
        with jr.Client.from_dir(".jobrunner") as client:
            old("jobrunner kv put key before")
            job = old(f"jobrunner submit job.py numbers --output counts --mappers {LINES} --param slow=$PWD/slow")
            wait_until(lambda: client.job(job).status().stages[0].done >= 2, what="finished tasks")
            first_level = level_of(client)

            for worker in range(2):
                restart("workers", worker)
            for master in range(2):
                restart("masters", master)

            # An upgraded leader writes only what the last master of the previous release can apply.
            client.transfer(0)
            run_script("python table.py", place)
            old("jobrunner run job.py numbers --output quick --param slow=missing --dir .jobrunner")
            assert level_of(client) == first_level
            assert all(master.alive for master in ClusterDir.read(place / ".jobrunner").file.masters)

            restart("masters", 2)
            wait_until(lambda: level_of(client) == LEVEL, what="the new feature level")
            Path("slow").unlink()
            old(f"jobrunner wait {job}")
            assert client.kv.get("key").value == b"before"
    finally:
        run_script("jobrunner cluster down", place)

    assert dict(jr.open_output("counts")) == {key: len(range(key, LINES, 7)) for key in range(7)}
    assert dict(jr.open_output("quick")) == dict(jr.open_output("counts"))


# The previous release's tests that run its pages and examples, and compare their output.
PROGRAM_TESTS = [
    "examples/test_failover.py",
    "tests/integration/e2e/test_docs.py",
    "tests/integration/e2e/test_first_docs.py",
    "tests/integration/e2e/test_notebook.py::test_example_notebook_runs",
    "tests/integration/e2e/test_recipes.py",
    "tests/integration/external_locks/test_docs.py",
    "tests/integration/ray/test_docs.py",
    "tests/integration/stores/connectors/test_plugins.py",
    "tests/integration/stores/test_docs.py",
    "tests/smoke/test_examples.py",
]

# The tests among those that a change in the changelog breaks, each with words from its upgrade step.
BREAKS = {}


def test_pages_and_examples_of_the_previous_release_run_unchanged(tmp_path):
    tree = export(PREVIOUS, tmp_path / "tree")
    shutil.rmtree(tree / "jobrunner")
    shutil.copytree(ROOT / "jobrunner", tree / "jobrunner")
    shutil.copy(ROOT / "pyproject.toml", tree)
    # Unlike the programs, these helpers of the tests use private names, which any release may move.
    shutil.copytree(ROOT / "tests/support/formats", tree / "tests/support/formats", dirs_exist_ok=True)

    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert all(step in changelog for step in BREAKS.values())
    skipped = [f"--deselect={test}" for test in BREAKS]
    command = [sys.executable, "-m", "pytest", "-q", "-m", "", f"--basetemp={tmp_path / 't'}", *PROGRAM_TESTS, *skipped]
    done = subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
