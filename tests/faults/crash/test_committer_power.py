"""Power loss between any two operations of a commit: everything that was reported must be durable."""

import contextlib
from random import Random

import pytest

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.protocol.worker import Winner, Winners
from tests.support.commits.commit_fixtures import make_commit, run_attempt, set_up
from tests.support.commits.disk import CommitDisk, PowerCut

OUTPUT = "/new/deep/out"  # None of its parent directories exist.
FILES = {"_SUCCESS", "_bad_records", "part-00000.txt", "part-00001.txt"}


class Cluster:
    """A model of masters that remember reports and workers that run the next commit step."""

    def __init__(self, disk: CommitDisk, job: int = 1) -> None:
        self.disk = disk
        self.job = job
        self.is_set_up = self.is_published = False
        self.winners: list[Winner] = []
        self.attempts = 0

    @property
    def commit(self) -> DirectoryCommitter:
        return make_commit(OUTPUT, self.job, disk=self.disk, mode="overwrite" if self.job > 1 else "error")

    def run_to_end(self) -> None:
        """Run the job to completion from its last reported step."""
        if not self.is_set_up:
            set_up(self.commit)
            self.is_set_up = True
        while len(self.winners) < 2:
            self.attempts += 1
            partition = len(self.winners)
            text = self.text(partition)
            self.winners.append(run_attempt(self.commit, partition, token=self.attempts, text=text, bad=text))
        if not self.is_published:
            self.commit.publish(Winners(self.winners, {}))
            self.is_published = True
        self.commit.clean_up()

    def text(self, partition: int) -> str:
        return f"job {self.job}, part {partition}\n"

    def check(self) -> None:
        assert set(self.disk.list(OUTPUT)) == FILES
        for partition in range(2):
            assert self.disk.read(f"{OUTPUT}/part-{partition:05d}.txt") == self.text(partition).encode()
            assert self.disk.read(f"{OUTPUT}/_bad_records/part-{partition:05d}.jsonl") == self.text(partition).encode()


def cluster_on(disk: CommitDisk, *, replaces: bool = False) -> Cluster:
    """Return a cluster for the next job. With `replaces`, another job's output already exists."""
    if replaces:
        Cluster(disk, 1).run_to_end()
    return Cluster(disk, 2 if replaces else 1)


def operations(*, replaces: bool = False) -> int:
    """Count the disk operations of a fault-free job."""
    cluster = cluster_on(CommitDisk(), replaces=replaces)
    cluster.disk.operations_left = 10_000
    cluster.run_to_end()
    return 10_000 - cluster.disk.operations_left


@pytest.mark.parametrize("replaces", [False, True], ids=["new", "replaced"])
@pytest.mark.parametrize("seed", [None, *range(10)])
@pytest.mark.ci_cases("None-*", "[0-3]-*")
def test_reported_steps_survive_power_loss(seed: int | None, replaces: bool) -> None:
    """Regression test: new parent directories were not synced, so a committed output could vanish with them."""
    for count in range(operations(replaces=replaces) + 1):
        disk = CommitDisk(None if seed is None else Random(f"{seed}-{count}"))
        cluster = cluster_on(disk, replaces=replaces)
        disk.operations_left = count
        try:
            cluster.run_to_end()
        except PowerCut:
            disk.restart()
            if cluster.is_published:
                cluster.check()
            cluster.run_to_end()
        disk.restart()
        cluster.check()


def test_directories_created_by_killed_worker_survive_power_loss() -> None:
    """The next worker finds those directories already present and must still sync them."""
    for count in range(operations() + 1):
        disk = CommitDisk()
        cluster = Cluster(disk)
        disk.operations_left = count
        # Only the process dies here.
        with contextlib.suppress(PowerCut):
            cluster.run_to_end()
        disk.operations_left = None
        cluster.run_to_end()
        disk.restart()
        cluster.check()


def test_unsynced_user_directories_survive_power_loss() -> None:
    """`mkdir -p new/deep` does not sync, yet the job reports an output inside that directory."""
    disk = CommitDisk()
    disk.mkdir("/new")
    disk.mkdir("/new/deep")
    cluster = Cluster(disk)
    cluster.run_to_end()
    disk.restart()
    cluster.check()
