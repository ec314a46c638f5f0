"""conf/slurm.sbatch on a real Slurm."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import Client
from jobrunner.testing.local import wait_until
from tests.integration.slurm.private_slurm import CPUS, ROOT, Slurm, missing_programs, poll
from tests.support.clusters.crash_cluster import check_no_temporary_files, make_text, read_counts
from tests.support.jobs.bad_jobs import Gate

HELD = f"{ROOT}/tests/support/jobs/bad_jobs.py:held"
FILES = 8


@pytest.fixture
def slurm(monkeypatch: pytest.MonkeyPatch) -> Iterator[Slurm]:
    pytest.importorskip("cryptography")
    if missing := missing_programs():
        pytest.skip(f"{', '.join(missing)} not found: install slurmctld, slurmd and slurm-client")
    monkeypatch.setenv("JOBRUNNER_INPUT__SPLIT_FILES_MAX", "1")
    monkeypatch.setenv("JOBRUNNER_ATTEMPT__SPECULATION_PERCENT", "0")
    monkeypatch.setenv("JOBRUNNER_SESSION__TTL_MS", "120000")
    with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as home, Slurm(Path(home)) as cluster:
        try:
            cluster.start(nodes=3)
            yield cluster
        finally:
            print(cluster.logs())


def is_draining(slurm: Slurm) -> bool:
    (directory,) = slurm.scratch.glob("*/client")
    with Client.from_dir(directory) as client:
        return all(worker.state == "draining" for worker in client.cluster().workers)


@pytest.mark.parametrize(
    ("mode", "nodes"),
    [
        pytest.param([], 2, id="daemons"),
        pytest.param([], 3, id="three-masters", marks=pytest.mark.extended),
        pytest.param(["--ray"], 2, id="ray", marks=pytest.mark.extended),
    ],
)
def test_job_drains_before_the_time_limit_and_resumes(
    slurm: Slurm, tmp_path: Path, mode: list[str], nodes: int
) -> None:
    text = make_text(tmp_path / "in", files=FILES, lines=20, slow=1)
    gate = Gate(tmp_path / "gate", "map")
    output = tmp_path / "out"
    arguments = [*mode, HELD, str(text.directory), "--output", str(output), "--param", f"gate={gate.directory}"]
    arguments += ["--reducers", "2", "--checkpoint", str(tmp_path / "checkpoint"), "--resume"]

    job = slurm.submit(*arguments, nodes=nodes)
    wait_until(lambda: len(gate.pids("map")) == nodes * CPUS, timeout_s=150, what="a map in each slot")
    # Slurm's next check, within 30 s, warns.
    slurm.run("scontrol", "update", f"JobId={job}", "EndTime=now+180")
    wait_until(lambda: "the time limit is near" in slurm.output(job), timeout_s=120, what="Slurm's warning")
    poll(lambda: is_draining(slurm), timeout_s=120, what="the drain")
    gate.open("map")
    assert slurm.wait(job) == 4
    assert not output.exists()
    check_no_temporary_files(output)
    assert os.listdir(slurm.scratch) == []

    job = slurm.submit(*arguments, nodes=1)
    assert slurm.wait(job) == 0
    assert f"{nodes * CPUS} of {FILES} tasks can be reused" in slurm.output(job)
    assert read_counts(output) == text.counts
    check_no_temporary_files(output)
    assert os.listdir(slurm.scratch) == []


@pytest.mark.extended
def test_failed_job_gives_its_status_and_its_logs(slurm: Slurm, tmp_path: Path) -> None:
    text = make_text(tmp_path / "in", files=1)
    source = (
        "from jobrunner import Job\ndef fail(line):\n    print('last' + ' words')\n    1 / 0\njob = Job(map=fail)\n"
    )
    (tmp_path / "job.py").write_text(source)
    job = slurm.submit(str(tmp_path / "job.py"), str(text.directory), "--output", str(tmp_path / "out"), nodes=1)
    assert slurm.wait(job) == 1
    assert "last words" in slurm.output(job)
    assert os.listdir(slurm.scratch) == []


@pytest.mark.extended
def test_cancelled_job_leaves_nothing_on_the_nodes(slurm: Slurm, tmp_path: Path) -> None:
    text = make_text(tmp_path / "in", files=1, slow=1)
    gate = Gate(tmp_path / "gate", "map")
    arguments = [str(text.directory), "--output", str(tmp_path / "out"), "--param", f"gate={gate.directory}"]
    job = slurm.submit(HELD, *arguments, nodes=2)
    wait_until(lambda: gate.pids("map"), timeout_s=150, what="a running map")
    slurm.run("scancel", job)
    slurm.wait_for_jobs()
    assert os.listdir(slurm.scratch) == []
