"""The happy path on real processes, verified with the checks that the crash tests share."""

from pathlib import Path

from jobrunner.protocol.client import JobState
from tests.support.crash_cluster import check_output, cluster_for, make_text
from tests.support.crash_jobs import wordcount


def test_fault_free_job_writes_correct_output_without_leftovers(tmp_path: Path) -> None:
    """This is the baseline for all other crash tests."""
    text = make_text(tmp_path / "in")
    with cluster_for(tmp_path) as cluster:
        handle = cluster.client.submit(wordcount, input=[text.directory], output=tmp_path / "out", reducers=3)
        status = handle.ended(120, tidy=True)
        assert status.state == JobState.COMMITTED
        check_output(cluster, status, text)
