"""A worker is killed while a skewed partition is being merged. The merges rerun and the output is correct."""

from pathlib import Path

from jobrunner.client.client import Client
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import wait_until
from tests.support.bad_jobs import lopsided
from tests.support.crash_cluster import check_output, cluster_for, make_text
from tests.support.crash_faults import stopped_slots, wake_slots

SPLIT = {"input.split_files_max": 1, "shuffle.split_factor": 2, "shuffle.split_bytes_min": 1}


def test_job_survives_worker_kill_during_merges(tmp_path: Path) -> None:
    """Its merges and maps are lost together, so the merges wait for the maps and the reduce waits for the merges."""
    env = {"JOBRUNNER_FAILPOINTS": "merge.fetched=pause"}  # Each slot pauses after fetching its first merge input.
    with cluster_for(tmp_path, masters=1, workers=2, slots=2, env=env) as cluster:
        text = make_text(tmp_path / "in", files=8, lines=60)
        with Client.from_dir(cluster.directory, settings=SPLIT) as client:
            id = client.submit(lopsided, input=text.directory, output=tmp_path / "out", reducers=3).id
        handle = cluster.client.job(id)
        wait_until(
            lambda: len(stopped_slots(cluster, 0)) == 2 and len(stopped_slots(cluster, 1)) == 2,
            what="four stopped merges",
        )
        cluster.kill_worker(0)

        def ended() -> bool:
            wake_slots(cluster)
            return handle.status().state in (JobState.COMMITTED, JobState.FAILED)

        wait_until(ended, timeout_s=120, what="the job to finish")
        status = handle.ended(120, cleanup=True)
        check_output(cluster, status, text)
        stages = {stage.name: stage for stage in status.stages}
        assert stages["map"].attempts["started"] > 8
        assert stages["reduce-parts"].attempts["lost"] == 2
        assert all(stage.attempts["failed"] == 0 for stage in stages.values())
        assert status.skew is not None
        assert [(one.partition, one.parts) for one in status.skew.partitions if one.parts] == [(0, 4)]
