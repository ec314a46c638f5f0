"""A real cluster loses its leader and a worker, and another worker resumes after its tasks were reassigned."""

import hashlib
from pathlib import Path

from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES, check_output, cluster_for, make_text
from tests.support.jobs.crash_jobs import slow_reduce

WORKERS, SLOTS = 3, 2


def hashes(directory: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in directory.iterdir()}


def test_job_survives_killed_worker_killed_leader_and_zombie(tmp_path: Path) -> None:
    """The README's guarantee: the output is complete, written once, and never modified."""
    text, gate = make_text(tmp_path / "in", lines=60), tmp_path / "gate"
    with cluster_for(tmp_path, SETTINGS | SHORT_LEASES, workers=WORKERS, slots=SLOTS) as cluster:
        handle = cluster.client.submit(
            slow_reduce,
            input=text.directory,
            output=tmp_path / "out",
            reducers=WORKERS * SLOTS,
            params={"reduce_gate": gate},
        )

        def running() -> int:
            return next(stage.running for stage in handle.status().stages if stage.name == "reduce")

        wait_until(lambda: running() == WORKERS * SLOTS, what="a reduce in every slot")
        zombie = cluster.workers[0]
        paused = cluster.pause(zombie)
        cluster.kill_worker(1)
        cluster.kill_leader()
        gate.touch()
        status = handle.ended(120, cleanup=True)
        check_output(cluster, status, text)
        assert all(stage.attempts["failed"] == 0 for stage in status.stages)

        before = hashes(tmp_path / "out")
        # Its stale reduces continue to run.
        cluster.resume(paused)
        wait_until(
            lambda: [each for each in cluster.status().workers if each.pid == zombie.pid and each.state == "live"],
            what="the new session of the worker that woke",
        )
        files = cluster.directory / "worker-0"
        wait_until(
            lambda: not [path for path in files.glob(f"*/{handle.id}*") if path.parent.name != "responses"],
            what="the end of what it kept of the job",
        )
        assert hashes(tmp_path / "out") == before
        check_output(cluster, status, text)
