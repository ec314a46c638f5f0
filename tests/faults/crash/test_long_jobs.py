"""A long job needs disk space only for its live data, also after a kill, a drain or a resumption."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from jobrunner.client.remote.handle import JobHandle
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import JobStatus
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES, cluster_for, entries, small_disk
from tests.support.jobs.long_jobs import ROW_BYTES, check_shuffled, shuffles

# Each shuffle has 6 MB.
ROUNDS, ROWS, DISK_MB = 16, 120, 60


@contextmanager
def cluster_on_small_disks(
    tmp_path: Path, *, workers: int, disk_mb: int, kind: str = "mount"
) -> Iterator[LocalCluster]:
    (tmp_path / "gate").mkdir()
    settings = SETTINGS | SHORT_LEASES | {"worker.disk_bytes": disk_mb * 1_000_000 if kind == "setting" else 0}
    with ExitStack() as stack:
        cluster = stack.enter_context(cluster_for(tmp_path, settings, masters=1, workers=0, slots=2))
        for number in range(workers if kind == "mount" else 0):
            stack.enter_context(small_disk(cluster.directory / f"worker-{number}", megabytes=disk_mb))
        cluster.start_missing(workers=workers)
        yield cluster


def submit(
    cluster: LocalCluster, tmp_path: Path, *, rounds: int, rows: int, resume: bool = False, is_paid: bool = False
) -> JobHandle:
    job = shuffles(rounds=rounds, rows=rows, is_paid=is_paid)
    params = {"gate": str(tmp_path / "gate")}
    return cluster.client.submit(job, output=tmp_path / "out", params=params, mappers=4, reducers=4, resume=resume)


def runs_per_task(status: JobStatus) -> set[float]:
    """Return how often the tasks of each stage have finished on average, except in the last stage."""
    return {stage.attempts["done"] / stage.tasks for stage in status.stages[:-1]}


@pytest.mark.parametrize(
    ("rounds", "rows", "disk_mb"), [(ROUNDS, ROWS, DISK_MB), pytest.param(40, 400, 250, marks=pytest.mark.extended)]
)
def test_chain_of_shuffles_outgrows_its_disk_and_survives_a_late_kill(
    tmp_path: Path, rounds: int, rows: int, disk_mb: int
) -> None:
    with cluster_on_small_disks(tmp_path, workers=1, disk_mb=disk_mb) as cluster:
        (tmp_path / "gate" / "hold").touch()
        handle = submit(cluster, tmp_path, rounds=rounds, rows=rows)
        wait_until((tmp_path / "gate" / "reached").exists, what="the last stage", timeout_s=300)
        assert runs_per_task(handle.status()) == {1}

        cluster.kill_worker(0)
        for block in cluster.directory.glob("worker-0/blocks/*/*/*"):
            block.unlink()
        (tmp_path / "gate" / "hold").unlink()
        cluster.start_missing()
        status = handle.wait(300).status

    check_shuffled(tmp_path / "out", rounds=rounds, rows=rows)
    assert runs_per_task(status) == {2}


@pytest.mark.extended
def test_drain_recomputes_no_deleted_output_and_failed_job_resumes(tmp_path: Path) -> None:
    rounds = 2 * ROUNDS
    with cluster_on_small_disks(tmp_path, workers=2, disk_mb=DISK_MB) as cluster:
        (tmp_path / "gate" / "fail").touch()
        handle = submit(cluster, tmp_path, rounds=rounds, rows=ROWS)
        cluster.wait_for_tasks(handle, 3 * rounds, timeout=300)
        cluster.client.drain_worker(1)
        failed = handle.ended(300, cleanup=True)
        assert failed.error is not None and "told to fail" in failed.error.message
        assert failed.stages[0].attempts["done"] == 4

        (tmp_path / "gate" / "fail").unlink()
        resumed = submit(cluster, tmp_path, rounds=rounds, rows=ROWS, resume=True).wait(300).status

    check_shuffled(tmp_path / "out", rounds=rounds, rows=ROWS)
    assert resumed.stages[0].reused == 0


@pytest.mark.extended
def test_disk_that_other_files_keep_low_costs_no_paid_output(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with cluster_on_small_disks(tmp_path, workers=1, disk_mb=100) as cluster:
        (cluster.directory / "worker-0" / "ballast").write_bytes(bytes(78_000_000))
        for flag in ("hold", "fail"):
            (gate / flag).touch()
        handle = submit(cluster, tmp_path, rounds=3, rows=8, is_paid=True)
        wait_until((gate / "reached").exists, what="the last stage")
        wait_until(lambda: not entries(cluster.directory, "worker-0/blocks/*/2-*/*"), what="the deletion of the cache")
        (gate / "hold").unlink()
        assert handle.ended(120, cleanup=True).error is not None

        (gate / "fail").unlink()
        resumed = submit(cluster, tmp_path, rounds=3, rows=8, is_paid=True, resume=True).wait(120).status

    assert resumed.stages[0].reused == resumed.stages[0].tasks
    assert resumed.stages[1].reused == 0


def test_worker_keeps_to_its_disk_limit_also_after_a_restart(tmp_path: Path) -> None:
    with cluster_on_small_disks(tmp_path, workers=1, disk_mb=DISK_MB, kind="setting") as cluster:
        handle = submit(cluster, tmp_path, rounds=ROUNDS, rows=ROWS)
        cluster.wait_for_tasks(handle, 2 * ROUNDS, timeout=300)
        cluster.kill_worker(0)
        cluster.start_missing()
        sizes = []

        def has_ended() -> bool:
            du = ["du", "-sk", cluster.directory / "worker-0"]
            sizes.append(int(subprocess.run(du, capture_output=True, check=False).stdout.split()[0]) << 10)
            return handle.status().finished_at is not None

        wait_until(has_ended, timeout_s=300, what="the end of the job")

    check_shuffled(tmp_path / "out", rounds=ROUNDS, rows=ROWS)
    assert DISK_MB / 2 < max(sizes) / 1e6 < DISK_MB


@pytest.mark.parametrize("kind", ["mount", "setting"])
def test_job_that_cannot_fit_says_how_much_it_needs(tmp_path: Path, kind: str) -> None:
    rows = 600
    with cluster_on_small_disks(tmp_path, workers=1, disk_mb=20, kind=kind) as cluster:
        status = submit(cluster, tmp_path, rounds=2, rows=rows).ended(120)

    assert status.state == JobState.FAILED and status.error is not None
    needed = re.search(r"No space left on device.* it needs about (\d+) MB", status.error.message)
    assert needed is not None, status.error.message
    assert int(needed[1]) == pytest.approx(rows * ROW_BYTES / 1e6, rel=0.1)
