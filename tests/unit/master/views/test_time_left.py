"""The time left, against the true end of a simulated job."""

import random

import pytest

from jobrunner.master.views.jobs import job_status
from jobrunner.protocol.worker import MapResult
from jobrunner.support.spec.notes import AttemptNotes
from tests.support.masters.fake_cluster import JOB, FakeCluster, start_job

TASK_MS = 4_000
STEP_MS = 200


def progress(cluster):
    return job_status(cluster.state, cluster.state.jobs[JOB], now_ms=cluster.wall_ms).progress


def run_maps(cluster, duration_of, *, reused=0):
    """Run the maps on a simulated clock. Return the time, the finished tasks and the progress at each step."""
    job = cluster.state.jobs[JOB]
    began = {}
    seen = []
    while not job.stages["map"].complete:
        for session, start in cluster.running("map"):
            if start.token in cluster.state.assigned.queued.get(session, ()):
                continue
            task = start.attempt.partition
            ran_ms = cluster.wall_ms - began.setdefault(start.token, cluster.wall_ms)
            if task < reused or ran_ms >= duration_of(task):
                del cluster.held[session][start.token]
                notes = AttemptNotes(is_reused=task < reused)
                cluster.report(session, MapResult(start.attempt, start.token, 1, 1, 1, {}, ran_ms=ran_ms, notes=notes))
        cluster.tick()
        for session, start in cluster.running("map"):
            if start.token not in cluster.state.assigned.queued.get(session, ()):
                began.setdefault(start.token, cluster.wall_ms)
        seen.append((cluster.wall_ms, job.stages["map"].done, progress(cluster)))
        cluster.wall_ms += STEP_MS
    return seen


@pytest.mark.parametrize(("maps", "reused", "workers"), [(60, 0, 2), (60, 27, 2), (10, 0, 1), (18, 0, 2)])
def test_estimate_is_within_a_quarter_from_a_fifth_of_the_stage_on(maps, reused, workers):
    cluster = FakeCluster()
    start_job(cluster, workers=workers, maps=maps, reduces=2)
    durations = [TASK_MS * random.Random(task).uniform(0.95, 1.05) for task in range(maps)]
    seen = run_maps(cluster, durations.__getitem__, reused=reused)

    end_ms, _, _ = seen[-1]
    checked = [(end_ms - at_ms, view) for at_ms, done, view in seen if done - reused >= (maps - reused) / 5]
    assert len(checked) > 20
    for left_ms, view in checked[:-1]:
        assert view.left_s * 1000 == pytest.approx(left_ms, rel=0.25, abs=3 * STEP_MS)
        assert view.left_step == "map"  # No reduce has run yet.


def test_reused_tasks_give_no_estimate():
    cluster = FakeCluster()
    start_job(cluster, workers=1, maps=12, reduces=2)
    seen = run_maps(cluster, lambda task: TASK_MS, reused=8)
    assert {view.left_s for _, done, view in seen if done <= 8} == {None}
    assert (progress(cluster).reused_tasks, progress(cluster).reused_of) == (8, 12)


def test_last_task_that_is_much_larger_has_no_estimate():
    cluster = FakeCluster()
    start_job(cluster, workers=1, maps=4, reduces=2)
    seen = run_maps(cluster, lambda task: 5 * TASK_MS if task == 3 else TASK_MS)
    assert {view.left_s for _, _, view in seen[-20:]} == {None}
