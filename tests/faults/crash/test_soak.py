"""One cluster runs mixed jobs for a long time, while its daemons are killed and paused.

    JOBRUNNER_SOAK_SECONDS=3600 pytest -m '' -s tests/faults/crash/test_soak.py

One master and one worker are never killed. Their memory, descriptors and disk must level off.
"""

import os
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median

import psutil
import pytest

import jobrunner as jr
from jobrunner.cluster.directory import Daemon
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import check_no_temporary_files, cluster_for
from tests.support.jobs.soak_jobs import JOBS, Orders

SECONDS = int(os.environ.get("JOBRUNNER_SOAK_SECONDS", "120"))
SEED = int(os.environ.get("JOBRUNNER_SEED", "0"))
SUBMITTERS = 2
FAULT_INTERVAL_S = 30
PERIODS = 4

# A shorter run ends before the limits below are reached.
LEVELED_AFTER_S = 3_000

# With the defaults, these jobs would need most of a day to fill the history and the log.
# The log shrinks by whole segments, so large ones would hide a slow leak.
SETTINGS = {
    "limits.jobs_kept_max": 50,
    "raft.segment_bytes_max": 64 << 10,
    "raft.snapshot_bytes": 256 << 10,
    "raft.trailing_entries": 1_000,
}

Sample = dict[str, float]


def run_jobs(cluster: LocalCluster, root: Path, chance: Random, stopping: threading.Event) -> Counter[str]:
    totals = Counter[str]()
    jobs = cycle(chance.sample(JOBS, len(JOBS)))
    with jr.Client.from_dir(cluster.directory) as client:
        while not stopping.is_set():
            directory = root / str(totals["jobs"])
            directory.mkdir(parents=True)
            result = next(jobs)(Orders(directory, chance, client))

            status = client.job(result.id).ended(120, cleanup=True)
            totals.update({"jobs": 1, "lost attempts": sum(stage.attempts["lost"] for stage in status.stages)})
            check_no_temporary_files(directory / "out")
            shutil.rmtree(directory)
    return totals


def inject_fault(cluster: LocalCluster, chance: Random) -> str:
    """Kill or pause a daemon, for less or more than a lease, and bring it back. Return what was done."""
    surviving_master, *other_masters = cluster.masters
    leader = cluster.leader()
    worker_number = chance.randrange(1, len(cluster.workers))
    role, daemon = chance.choice(
        [
            ("leader", leader),
            ("follower", chance.choice([master for master in other_masters if master.id != leader.id])),
            *[("worker", cluster.workers[worker_number])] * 2,
        ]
    )
    down_s = chance.uniform(2, 15)

    if daemon.pid == surviving_master.pid or chance.random() < 0.4:
        paused = cluster.pause(daemon)
        time.sleep(down_s)
        cluster.resume(paused)
        return f"paused {role}"

    if role == "worker":
        cluster.kill_worker(worker_number)
    else:
        cluster.kill_master(daemon.id)
    time.sleep(down_s)
    cluster.start_missing()
    return f"killed {role}"


def measure(cluster: LocalCluster, role: str, daemon: Daemon) -> Sample:
    disk_bytes = 0
    for directory, _, names in os.walk(cluster.directory / f"{role}-{daemon.id}"):
        for name in names:
            with suppress(FileNotFoundError):
                disk_bytes += Path(directory, name).lstat().st_size

    process = psutil.Process(daemon.pid)
    return {
        f"{role} memory, MiB": process.memory_info().rss / 2**20,
        f"{role} descriptors": process.num_fds(),
        f"{role} child processes": len(process.children(recursive=True)),
        f"{role} disk, MiB": disk_bytes / 2**20,
    }


@pytest.mark.extended
@pytest.mark.fresh_interpreters
@pytest.mark.timeout(SECONDS + 600)
def test_cluster_lasts(tmp_path: Path) -> None:
    chance = Random(SEED)
    stopping = threading.Event()
    totals = Counter[str]()
    periods: list[list[Sample]] = [[] for _ in range(PERIODS)]

    with cluster_for(tmp_path, SETTINGS, masters=3, workers=3) as cluster, ThreadPoolExecutor() as pool:
        master, worker = cluster.masters[0], cluster.workers[0]
        submitters = [
            pool.submit(run_jobs, cluster, tmp_path / f"jobs-{number}", Random(chance.random()), stopping)
            for number in range(SUBMITTERS)
        ]

        start = time.monotonic()
        try:
            while (elapsed_s := time.monotonic() - start) < SECONDS and not any(each.done() for each in submitters):
                sample = measure(cluster, "master", master) | measure(cluster, "worker", worker)
                periods[int(PERIODS * elapsed_s / SECONDS)].append(sample)
                if elapsed_s > FAULT_INTERVAL_S * (totals.total() + 0.25):
                    fault = inject_fault(cluster, chance)
                    totals[fault] += 1
                    print(f"{elapsed_s:.0f} s: {fault};", *(f"{value:.1f}" for value in sample.values()), flush=True)
                time.sleep(2)
        finally:
            stopping.set()

        for submitter in submitters:
            totals += submitter.result()
        assert master.alive and worker.alive

    medians = {name: [median(each[name] for each in period) for period in periods if period] for name in sample}
    print(dict(sorted(totals.items())))
    for name, values in medians.items():
        print(f"{name:<24}", *(f"{value:8.1f}" for value in values))

    assert totals["jobs"] >= SUBMITTERS
    if SECONDS >= LEVELED_AFTER_S:
        for name, (_, second, _, last) in medians.items():
            noise = 0.1 if name.endswith("MiB") else 2
            assert last <= 1.1 * second + noise, f"{name} keeps growing"
