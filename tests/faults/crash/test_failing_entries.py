"""A log entry raises on every master. The operator gets the cluster back by following operations.md."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.master.apply import lost_output
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, check_no_temporary_files
from tests.support.clusters.operator_commands import jobrunner
from tests.support.docs.documentation import ROOT, Shell, commands

# Every process imports this at its start. The state machine does not contain a RecursionError.
BUG = """
from jobrunner.master.apply import lost_output

rerun_inputs = lost_output.rerun_inputs

def rerun_inputs_with_bug(state, job, stage, partitions):
    if job.submit.name == "unlucky":
        raise RecursionError
    rerun_inputs(state, job, stage, partitions)

lost_output.rerun_inputs = rerun_inputs_with_bug
"""


def count_behind_gate(word: str, counts: Iterator[int]) -> Iterator[tuple[str, int]]:
    while not Path(jr.param("gate")).exists():
        time.sleep(0.05)
    yield word, sum(counts)


def start_counting(cluster: LocalCluster, directory: Path, name: str) -> jr.JobHandle:
    """Submit a job, and wait until it has map output on the worker."""
    job = jr.Job(map=lambda line: [(word, 1) for word in line.split()], reduce=count_behind_gate, name=name)
    options = {"input": directory / "words", "output": directory / name, "params": {"gate": directory / "gate"}}
    handle = cluster.client.submit(job, reducers=1, **options)
    wait_until(lambda: handle.status().stages[1].running, what="the reduce")
    return handle


def documented_commands() -> tuple[str, list[str]]:
    page = (ROOT / "docs/reference/operations.md").read_text()
    section = re.search(r"## (When every master stops.*?)\n.*?```sh\n(.*?)```", page, re.DOTALL)
    assert section is not None
    return section[1], commands(section[2])


@pytest.mark.fresh_interpreters
def test_operator_recovers_keys_tokens_and_other_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(BUG)
    (tmp_path / "words").write_text("a b a\n")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path / "site"), str(ROOT)]))
    monkeypatch.chdir(tmp_path)
    heading, procedure = documented_commands()

    with LocalCluster(masters=3, workers=1, slots=2, settings=SETTINGS, directory=tmp_path / ".jobrunner") as cluster:
        cluster.client.kv.put("watermark", "monday")
        token = jobrunner(cluster.directory, "token", "create", "ann").split()[0]
        other = start_counting(cluster, tmp_path, "other").id
        unlucky = start_counting(cluster, tmp_path, "unlucky").id

        cluster.kill_worker()
        wait_until(lambda: sum(master.alive for master in cluster.masters) < 2, what="the end of the masters")
        stopped = next(master for master in cluster.masters if not master.alive)
        last_line = (cluster.directory / f"master-{stopped.id}/master.log").read_text().splitlines()[-1]
        assert re.search(rf"log entry \d+ \(EndSession\) raised RecursionError; jobs concerned: {unlucky};", last_line)
        assert f'"{heading}" in docs/reference/operations.md' in last_line

        with closing(Shell()) as shell:
            shell.run(f"JOB={unlucky}")
            shell.run(procedure[0])
            check_backup_and_restore(cluster.directory, unlucky, monkeypatch)
            printed = "".join(map(shell.run, procedure[1:]))
        assert "The log is used only up to entry" in printed

        cluster.reopen()
        (tmp_path / "gate").touch()
        assert cluster.client.job(other).ended(120, cleanup=True).state is JobState.COMMITTED
        failed = cluster.client.job(unlucky).ended(120, cleanup=True)
        assert failed.error is not None and "--fail-job" in failed.error.message
        assert cluster.client.kv.get("watermark").value == b"monday"
        with jr.Client([master.address for master in cluster.masters], token=token) as viewer:
            assert viewer.job(other).status().state is JobState.COMMITTED

    assert list(jr.open_output(tmp_path / "other")) == [("a", 2), ("b", 1)]
    assert not (tmp_path / "unlucky").exists()
    check_no_temporary_files(tmp_path / "other")


def check_backup_and_restore(directory: Path, unlucky: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the other commands on the stopped cluster, in this process and with the same bug."""
    # This restores the function after the test.
    monkeypatch.setattr(lost_output, "rerun_inputs", lost_output.rerun_inputs)
    exec(BUG, {})

    assert f"pass --fail-job {unlucky}" in jobrunner(directory, "masters", "recover", status=2)
    assert f"jobs concerned: {unlucky}; repeat" in jobrunner(directory, "masters", "recover", "--yes", status=2)
    assert "there is no job j-1" in jobrunner(directory, "masters", "recover", "--fail-job", "j-1", "--yes", status=2)
    assert "is used only up to entry" in jobrunner(directory, "masters", "backup", "last.backup", "--offline")

    restored = directory.with_name("restored")
    assert f"jobs concerned: {unlucky}; repeat" in jobrunner(restored, "masters", "restore", "last.backup", status=2)
    assert not restored.exists()
    printed = jobrunner(restored, "masters", "restore", "last.backup", "--fail-job", unlucky)
    assert f"job {unlucky} will not resume" in printed and "(other) will resume" in printed
