"""Reclaiming a worker's disk space after it fills up, and after a restart."""

from collections.abc import Iterator

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import Deploy, Deployment
from tests.faults.hosts.namespaces import SHARED

JOB = f"""
import os, time
from jobrunner import Job, Sum, param

def count(line):
    print("x" * param("noise", default=0))
    while line == "HOLD" and not os.path.exists("{SHARED}/go"):
        time.sleep(0.05)
    yield line, 1

job = Job(map=count, reduce=Sum())
"""


@pytest.fixture(scope="module")
def shared_cluster(deploy_for_module: Deploy) -> Deployment:
    """One host, whose worker directory has few inodes, so that even mkdir fails when it is full."""
    cluster = deploy_for_module(masters="a", workers="a", settings={"input.split_bytes": 5})
    cluster["a"].kill("worker")
    cluster["a"].run(
        "cd /etc/jobrunner; mkdir -p jobs; mount -t tmpfs -o size=1m,uid=990,mode=700 logs jobs; "
        "mount -t tmpfs -o nr_inodes=60,uid=990,mode=700 output worker-0"
    )
    cluster["a"].start("worker")
    (cluster.shared / "job.py").write_text(JOB)
    return cluster


@pytest.fixture
def cluster(shared_cluster: Deployment) -> Iterator[Deployment]:
    yield shared_cluster
    print(shared_cluster.logs())


def submit(cluster: Deployment, name: str, maps: int, *options: str, last: str = "") -> str:
    (cluster.shared / f"{name}.txt").write_text("".join(f"{number:04}\n" for number in range(maps)) + last)
    return cluster.submit(f"{SHARED}/job.py", f"{SHARED}/{name}.txt", "--output", f"{SHARED}/{name}", *options)


def files(cluster: Deployment, directories: str) -> list[str]:
    return cluster["a"].run(f"cd /etc/jobrunner; find {directories} -mindepth 1 || true").stdout.split()


def test_disk_filled_by_map_output_is_freed(cluster: Deployment) -> None:
    status = cluster.wait(submit(cluster, "large", 100))
    assert status["state"] == "failed" and "No space left" in status["error"]["message"]
    wait_until(
        lambda: all(path.startswith("worker-0/finished/") for path in files(cluster, "worker-0/*/")),
        what="a directory with only the work kept for --resume",
    )
    assert cluster.wait(submit(cluster, "small", 2))["state"] == "committed"


@pytest.mark.extended
def test_disk_filled_by_logs_is_freed(cluster: Deployment) -> None:
    # Evicting earlier tests' logs could free enough space.
    cluster["a"].run("rm -rf /etc/jobrunner/jobs/*")
    noisy = submit(cluster, "noisy", 3, "--param", "noise=2000000")
    assert cluster.wait(noisy)["state"] == "committed"
    wait_until(lambda: f"jobs/{noisy}" not in files(cluster, "jobs"), what="the deletion of the logs")
    quiet = submit(cluster, "quiet", 1, "--param", "noise=7")
    assert cluster.wait(quiet)["state"] == "committed"
    assert "xxxxxxx" in cluster.jobrunner("logs", quiet).stdout
    assert cluster["a"].exits("worker") == [137]


@pytest.mark.extended
def test_worker_without_id_reuses_the_directory_with_map_output(cluster: Deployment) -> None:
    host, command = cluster["a"], ["jobrunner", "worker", "--config", "/etc/jobrunner/cluster.toml"]
    host.kill("worker")
    (host.disk / "etc/jobrunner/worker.env").write_text("JOBRUNNER_WORKER=3\n")
    host.start("worker")
    job = submit(cluster, "held", 4, last="HOLD\n")
    wait_until(lambda: cluster.status(job)["stages"][0]["done"] == 4, what="map output")
    host.kill("worker")
    (cluster.shared / "go").touch()

    worker = host.popen(command, user="jobrunner")

    try:
        assert cluster.wait(job)["state"] == "committed"
        assert [one["id"] for one in cluster.status()["workers"] if one["state"] != "lost"] == [3]
        wait_until(lambda: not files(cluster, "worker-*/blocks"), what="the deletion of the map output")
    finally:
        host.power_off()
        worker.wait()
