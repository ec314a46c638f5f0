"""A multi-step job loses a worker and the leader in its last step, and recomputes the output it still needs."""

from pathlib import Path

from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES, check_output, cluster_for, make_text
from tests.support.jobs.crash_jobs import chained


def test_job_survives_worker_and_leader_kill_in_last_step(tmp_path: Path) -> None:
    """The worker stored output of every step, so recomputation cascades back to the first."""
    with cluster_for(tmp_path, SETTINGS | SHORT_LEASES, masters=3, workers=2, slots=2) as cluster:
        text, gate = make_text(tmp_path / "in", files=6), tmp_path / "gate"
        handle = cluster.client.submit(
            chained, input=text.directory, output=tmp_path / "out", reducers=4, params={"reduce_gate": gate}
        )

        def running(stage: str) -> int:
            return next(one.running for one in handle.status().stages if one.name == stage)

        wait_until(lambda: running("2-reduce") == 4, what="four reduces of the second step")
        cluster.kill_worker(0)
        cluster.kill_leader()
        gate.touch()
        status = handle.ended(120, cleanup=True)
        check_output(cluster, status, text)
        stages = {stage.name: stage for stage in status.stages}
        assert stages["1-map"].attempts["started"] > 6 and stages["1-reduce"].attempts["started"] > 4
        assert all(stage.attempts["failed"] == 0 for stage in stages.values())
