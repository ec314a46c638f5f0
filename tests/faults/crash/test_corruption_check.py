"""The corruption check on real masters: a diverged master is stopped permanently and the cluster continues."""

from pathlib import Path

import pytest

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, check_output, make_text
from tests.support.clusters.crash_faults import Faults
from tests.support.jobs.crash_jobs import slow_reduce


def log_of(cluster: LocalCluster, master_id: int) -> str:
    return (cluster.directory / f"master-{master_id}" / "master.log").read_text(errors="replace")


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
@pytest.mark.ci_cases("leader")
def test_diverged_master_stops_and_stays_stopped(leads: bool, tmp_path: Path) -> None:
    """A diverged master serves wrong responses, and can corrupt the others as leader or through a snapshot.

    The job must not finish first, because a diverged leader could publish output that contradicts the log.
    """
    text, faults = make_text(tmp_path / "in", files=2, lines=20, slow=0), Faults(tmp_path / "faults")
    settings, gate = {**SETTINGS, "raft.check_ms": 50}, tmp_path / "gate"

    with LocalCluster(settings=settings, directory=tmp_path / "cluster", env=faults.env) as cluster:
        try:
            leader = cluster.leader().id
            master_id = leader if leads else (leader + 1) % 3
            faults.arm("master.state.altered", "error", pid=cluster._cluster.master(master_id).pid)
            handle = cluster.client.submit(
                slow_reduce, input=[text.directory], output=tmp_path / "out", reducers=2,
                params={"reduce_gate": str(gate)},
            )  # fmt: skip

            faults.wait_fired("master.state.altered")
            wait_until(lambda: not cluster.masters[master_id].alive, what="the diverged master to exit")
            assert "state differs" in log_of(cluster, master_id)

            gate.touch()
            check_output(cluster, handle.ended(120, cleanup=True), text)

            before = log_of(cluster, master_id).count("must not run on this directory again")
            cluster.start_missing(wait=False)
            wait_until(lambda: log_of(cluster, master_id).count("must not run on this directory again") > before,
                       what="the second refusal")  # fmt: skip
            wait_until(lambda: not cluster.masters[master_id].alive, what="the second start to finish")
        except BaseException:
            print(cluster.logs())
            raise
