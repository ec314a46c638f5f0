"""User code that exits, hangs, floods its output or raises: each failure reports its cause and location."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner.client.remote.client import Client
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import (
    Text,
    check_no_temporary_files,
    check_output,
    cluster_for,
    make_text,
)
from tests.support.jobs.bad_jobs import bad_reduce, orphans
from tests.support.jobs.crash_jobs import bad, number_job

# Job settings: few retries, a short timeout and small log limits.
JOB_SETTINGS = {"attempt.failures_max": 2, "attempt.timeout_ms": 3000, "attempt.log_bytes_max": 65_536}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("attempts"), masters=1, workers=1) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client.from_dir(cluster.directory, settings=JOB_SETTINGS) as made:
        yield made


def bad_text(directory: Path) -> Text:
    """Create three files, the second of which ends with the line "bad"."""
    text = make_text(directory, files=3, lines=40, slow=0)
    with (directory / "001.txt").open("a") as file:
        file.write("bad\n")
    return Text(directory, {**text.counts, "bad": 1})


def jobrunner(cluster: LocalCluster, *words: str) -> "subprocess.CompletedProcess[str]":
    """Run the CLI in a subprocess."""
    command = [sys.executable, "-m", "jobrunner", *words, "--dir", str(cluster.directory)]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=150)


@pytest.mark.parametrize(
    ("how", "cause", "attempts", "words"),
    [
        # A call that ends its process twice counts as one that raised.
        ("exit", "exception", 2, "status 7"),
        ("raise", "exception", 2, "ValueError: no such luck"),
        ("sysexit", "exception", 2, "SystemExit"),
        ("segfault", "exception", 2, "SIGSEGV"),
        pytest.param("kill", "signal", 2, "SIGKILL", marks=pytest.mark.extended),
        ("hang", "timeout", 2, "for 3 s"),
        ("fatal", "fatal", 1, "give up at once"),
    ],
)
@pytest.mark.ci_cases("exit-*", "raise-*", "segfault-*", "fatal-*")
def test_each_failure_mode_reports_its_cause(
    cluster: LocalCluster, client: Client, tmp_path: Path, how: str, cause: str, attempts: int, words: str
) -> None:
    """Even without a traceback, the user must learn how the function died and on which input."""
    text = bad_text(tmp_path / "in")
    params = {"how": how}
    handle = client.submit(bad, input=text.directory, output=tmp_path / "out", reducers=2, params=params)
    shown = check_failed(cluster, handle.id, tmp_path / "out", stage="map", cause=cause, attempts=attempts, words=words)
    error = shown["error"]
    assert error["task"].startswith(f"{handle.id}/map/")
    assert error["attempt"] == f"{error['task']}/{attempts - 1}"
    if how in ("raise", "sysexit", "fatal"):
        assert "in misbehave" in error["traceback"] and "jobrunner/worker" not in error["traceback"]
    if cause in ("exception", "fatal"):
        size = (text.directory / "001.txt").stat().st_size
        assert error["input"] == {"url": str(text.directory / "001.txt"), "offset": size - len("bad\n"), "row": None}


def test_reduce_failure_fails_job_without_partial_output(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    """The maps stay done, and the partially written partition is not visible."""
    text = bad_text(tmp_path / "in")
    handle = client.submit(bad_reduce, input=text.directory, output=tmp_path / "out", reducers=2)
    shown = check_failed(
        cluster, handle.id, tmp_path / "out", stage="reduce", cause="exited", attempts=2, words="status 9"
    )
    assert shown["error"]["task"].startswith(f"{handle.id}/reduce/")
    waited = jobrunner(cluster, "wait", handle.id)
    assert waited.returncode == 1
    assert "status 9" in waited.stderr and shown["error"]["attempt"] in waited.stderr


def test_map_that_returns_non_pairs_gets_clear_error(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    """A traceback with only jobrunner frames would point the user to the wrong place."""
    text = bad_text(tmp_path / "in")
    handle = client.submit(number_job, input=text.directory, output=tmp_path / "out", reducers=2)
    error = check_failed(
        cluster, handle.id, tmp_path / "out", stage="map", cause="exception", attempts=2, words="map function numbered"
    )["error"]
    assert "(key, value)" in error["message"]
    assert not error["traceback"]
    assert error["input"]["url"] == str(text.directory / "001.txt")


def check_failed(
    cluster: LocalCluster, job: str, output: Path, *, stage: str, cause: str, attempts: int, words: str
) -> dict[str, Any]:
    """Check that the job failed with `cause`, that `status` and `logs` report it, and that no output is visible."""
    cluster.client.job(job).ended(120, cleanup=True)
    shown: dict[str, Any] = json.loads(jobrunner(cluster, "status", job, "--json").stdout)
    assert shown["state"] == "failed"
    assert shown["error"]["kind"] == cause and words in shown["error"]["message"]
    ends = next(each for each in shown["stages"] if each["name"] == stage)["attempts"]
    assert ends["failed"] == attempts
    if "ProcessCrash" in shown["error"]["message"]:
        # The first attempt died, and the second one found the record.
        assert ends[cause] == ends.get("exited", 0) + ends.get("signal", 0) == 1
    else:
        assert ends[cause] == attempts
    logs = jobrunner(cluster, "logs", job, "--failed").stdout
    assert f"({cause})" in logs
    assert words in logs or "Segmentation fault" in logs  # Its own output, or our message.
    assert not output.exists()
    check_no_temporary_files(output)
    return shown


@pytest.mark.parametrize("how", ["exit", "raise", "segfault", "hang"])
def test_transient_failure_is_retried(cluster: LocalCluster, client: Client, tmp_path: Path, how: str) -> None:
    """A transient fault on one machine must not fail the job."""
    text = bad_text(tmp_path / "in")
    params = {"how": how, "once": tmp_path / "once"}
    handle = client.submit(bad, input=text.directory, output=tmp_path / "out", reducers=2, params=params)
    status = handle.ended(120, cleanup=True)
    check_output(cluster, status, text)
    maps = status.stages[0].attempts
    assert maps["failed"] == 1


def test_captured_user_output_is_bounded(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    """Ten megabytes of stdout per task would fill the disk in a job with thousands of tasks."""
    text = bad_text(tmp_path / "in")
    handle = client.submit(bad, input=text.directory, output=tmp_path / "out", reducers=2, params={"how": "shout"})
    check_output(cluster, handle.ended(120, cleanup=True), text)
    (log,) = (cluster.directory / "jobs" / handle.id / "logs").rglob("stdout")
    kept = log.read_bytes()
    limit = int(str(JOB_SETTINGS["attempt.log_bytes_max"]))
    assert kept[:limit] == b"x" * limit
    assert kept[limit:].decode() == f"\n[{10_000_000 - limit} more bytes dropped: attempt.log_bytes_max]\n"


def test_kill_leaves_no_process(cluster: LocalCluster, tmp_path: Path) -> None:
    """Processes spawned by user code must be killed too, even those in their own session."""
    text = bad_text(tmp_path / "in")
    pids = tmp_path / "pids"
    with Client.from_dir(cluster.directory) as patient:
        job = patient.submit(orphans, input=text.directory, output=tmp_path / "out", params={"pids": pids}).id
    wait_until(pids.exists, what="user code")
    numbers = [int(number) for number in pids.read_text().split()]
    assert all(running(number) for number in numbers)
    killed = jobrunner(cluster, "kill", job)
    assert killed.returncode == 0, killed.stderr
    wait_until(lambda: not any(running(number) for number in numbers), what="every process to exit")
    status = cluster.client.job(job).ended(120, cleanup=True)
    assert status.state == JobState.KILLED
    assert jobrunner(cluster, "wait", job).returncode == 4
    assert not (tmp_path / "out").exists()
    check_no_temporary_files(tmp_path / "out")


def running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"
