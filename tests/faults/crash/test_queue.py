"""A large backlog of jobs waits on the masters instead of overloading the worker."""

import resource
from pathlib import Path

import pytest

from jobrunner.protocol.client import JobState
from jobrunner.support.system.portability.process_info import descendants
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import check_no_temporary_files, cluster_for, make_text, read_counts
from tests.support.jobs.crash_jobs import wordcount

JOBS = 30

# The agent's open file limit. It models about 300 queued jobs under a limit of 1024.
FILES_MAX = 120

PROCESSES_MAX = 20


@pytest.mark.extended
def test_job_backlog_does_not_crash_worker_across_failover(tmp_path: Path) -> None:
    """Regression test: each queued job held processes and pipes on the worker, which crashed or lost its session."""
    text = make_text(tmp_path / "in", files=1, lines=20, slow=0)
    with cluster_for(tmp_path, masters=3, workers=1, slots=1) as cluster:
        (worker,) = cluster.workers
        resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
        (tmp_path / "out").mkdir()
        outputs = [tmp_path / "out" / f"{number}" for number in range(JOBS)]
        jobs = [cluster.client.submit(wordcount, input=[text.directory], output=output) for output in outputs]
        peak = 0

        def done(count: int) -> bool:
            nonlocal peak
            peak = max(peak, len(descendants(worker.pid)))
            return sum((output / "_SUCCESS").exists() for output in outputs) >= count

        wait_until(lambda: done(JOBS // 3), what="a third of the jobs")
        cluster.kill_leader()
        cluster.start_missing()
        wait_until(lambda: done(2 * JOBS // 3), what="two thirds of the jobs")
        cluster.kill_leader()
        wait_until(lambda: done(JOBS), what="all jobs")
        assert peak <= PROCESSES_MAX
        for job, output in zip(jobs, outputs, strict=True):
            assert job.ended(60, cleanup=True).state == JobState.COMMITTED
            assert read_counts(output) == text.counts
        check_no_temporary_files(outputs[0])
        assert [one.pid for one in cluster.status().workers] == [worker.pid]
        assert (cluster.directory / "worker-0" / "worker.log").read_text().count(" session ") == 1, (
            "expected a single session for all jobs"
        )
