"""A test that kills a worker and the leader in the middle of a job. Copy it to test a job of your own.

pytest examples/test_failover.py
"""

import time
from collections import Counter
from pathlib import Path

import jobrunner as jr
from jobrunner.testing import LocalCluster

TEXT = Path(__file__).parents[1] / "LICENSE"


def words(line: str):
    # So small a job could end before the kills. Its later tasks therefore wait until the test opens a gate.
    while jr.task().partition >= 2 and not Path(jr.param("gate")).exists():
        time.sleep(0.05)

    for word in line.split():
        yield word, 1


job = jr.Job(map=words, reduce=jr.Sum())


def test_job_survives_a_killed_worker_and_leader(tmp_path):
    gate = tmp_path / "gate"
    with LocalCluster(masters=3, workers=2) as cluster:
        handle = cluster.client.submit(job, input=TEXT, output=tmp_path / "counts", mappers=8, params={"gate": gate})
        cluster.wait_for_tasks(handle, 2)
        cluster.kill_worker()
        old_leader = cluster.kill_leader()
        gate.touch()  # Lets the remaining tasks finish.
        result = handle.wait()
        assert cluster.leader().id != old_leader

    assert sorted(jr.open_output(result.output)) == sorted(Counter(TEXT.read_text().split()).items())

    # The tasks of the killed worker ran again.
    maps = result.status.stages[0]
    assert maps.attempts["started"] > maps.tasks
