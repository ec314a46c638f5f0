"""Many jobs at once: they wait in the masters, and the worker has no more to do than its slots can take."""

import resource
from pathlib import Path

from jobrunner.protocol.client import JobState
from jobrunner.system import descendants
from jobrunner.testing.local import wait_until
from tests.support.crash_cluster import check_alone, cluster_for, make_text, read_counts
from tests.support.crash_jobs import wordcount

JOBS = 30
FILES_MAX = 120  # Open files of the agent: as if a thousand and 24 were all, and some 300 jobs queued.
PROCESSES_MAX = 20


def test_a_queue_of_jobs_ends_no_worker_whoever_leads(tmp_path: Path) -> None:
    """Each queued job had processes and pipes at the worker, which ended without them, or lost its session."""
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
            assert job.ended(60, tidy=True).state == JobState.COMMITTED
            assert read_counts(output) == text.counts
        check_alone(outputs[0])
        assert [one.pid for one in cluster.status().workers] == [worker.pid]
        assert (cluster.directory / "worker-0" / "worker.log").read_text().count(" session ") == 1, "one for all"
