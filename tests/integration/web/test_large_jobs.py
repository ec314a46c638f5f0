"""Queries about a very large job, sent to real masters."""

from pathlib import Path

import pytest

from jobrunner.cluster.recovery import restore_cluster
from jobrunner.master.group.backup import Backup, BackupInfo
from jobrunner.master.state.commands import Kill
from jobrunner.master.state.job_lifecycle import JobEvent
from jobrunner.master.state.snapshot import encode_state
from jobrunner.protocol.client import AttemptList, GetAttempts
from jobrunner.support.ids import MemberId, TaskId
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.system.clock import wall_ms
from jobrunner.testing.local import LocalCluster
from tests.support.masters.large_jobs import LARGE_JOB, MAPS, apply, large_state

TASKS = 400_000
PAGES = 20


@pytest.mark.extended
def test_large_job_queries_do_not_trigger_election(tmp_path: Path) -> None:
    """Listing all attempts for each page would block the leader for longer than the election timeout."""
    state = large_state(TASKS)
    apply(state, Kill(LARGE_JOB, "it is large enough"))
    state.transition_job(state.jobs[LARGE_JOB], JobEvent.CLEANED_UP)
    settings = checked_settings({})
    about = BackupInfo("c", MemberId("m"), 100, 1, wall_ms(), True, 3, 1, dump_toml(settings))
    restore_cluster(Backup(about, encode_state(state)), "file", tmp_path / "c", settings, workers=0, now_ms=wall_ms())
    with LocalCluster(workers=0, directory=tmp_path / "c") as cluster:
        before = cluster.client.cluster().epoch
        job = cluster.client.job(LARGE_JOB)
        (last,) = job.attempts(TaskId(LARGE_JOB, MAPS, TASKS - 1))
        assert last.attempt.partition == TASKS - 1
        page = AttemptList([])
        for _ in range(PAGES):
            page = job._connection.call(GetAttempts(LARGE_JOB, after=page.next), AttemptList)
            assert page.attempts and page.next
        assert cluster.client.cluster().epoch == before
