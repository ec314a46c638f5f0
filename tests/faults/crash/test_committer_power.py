"""The power is cut between any two operations of a commit: what was reported is there afterwards, under its name."""

import contextlib
from random import Random

import pytest

from jobrunner.commit.committer import DirectoryCommitter
from jobrunner.protocol.worker import Winner, Winners
from tests.support.commit_disk import CommitDisk, PowerCut
from tests.support.commit_fixtures import make_commit, run_attempt

OUTPUT = "/new/deep/out"  # Nothing above it is there.
FILES = {"_SUCCESS", "_bad_records", "part-00000.txt", "part-00001.txt"}


class Cluster:
    """The masters, which remember what was reported, and workers that do the next step."""

    def __init__(self, disk: CommitDisk, job: int = 1) -> None:
        self.disk = disk
        self.job = job
        self.is_set_up = self.is_published = False
        self.winners: list[Winner] = []
        self.attempts = 0

    @property
    def commit(self) -> DirectoryCommitter:
        return make_commit(OUTPUT, self.job, disk=self.disk, if_exists="replace" if self.job > 1 else "error")

    def go_on(self) -> None:
        """From what was reported to the end of the job."""
        if not self.is_set_up:
            self.commit.set_up()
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
    """The next job; with `replaces` there is the output of another."""
    if replaces:
        Cluster(disk, 1).go_on()
    return Cluster(disk, 2 if replaces else 1)


def operations(*, replaces: bool = False) -> int:
    """Of a job without accidents."""
    cluster = cluster_on(CommitDisk(), replaces=replaces)
    cluster.disk.operations_left = 10_000
    cluster.go_on()
    return 10_000 - cluster.disk.operations_left


@pytest.mark.parametrize("replaces", [False, True], ids=["new", "replaced"])
@pytest.mark.parametrize("seed", [None, *range(10)])
def test_a_power_cut_takes_nothing_that_was_reported(seed: int | None, replaces: bool) -> None:
    """New directories above an output were not synced: a committed output could go with one of them."""
    for count in range(operations(replaces=replaces) + 1):
        disk = CommitDisk(None if seed is None else Random(f"{seed}-{count}"))
        cluster = cluster_on(disk, replaces=replaces)
        disk.operations_left = count
        try:
            cluster.go_on()
        except PowerCut:
            disk.restart()
            if cluster.is_published:
                cluster.check()
            cluster.go_on()
        disk.restart()
        cluster.check()


def test_a_worker_that_is_killed_leaves_no_name_for_a_power_cut() -> None:
    """Another finds the directories that it has made, and has to see that they are durable."""
    for count in range(operations() + 1):
        disk = CommitDisk()
        cluster = Cluster(disk)
        disk.operations_left = count
        with contextlib.suppress(PowerCut):  # Only the process ends here.
            cluster.go_on()
        disk.operations_left = None
        cluster.go_on()
        disk.restart()
        cluster.check()


def test_directories_that_the_user_has_just_made_stay_too() -> None:
    """`mkdir -p new/deep` syncs nothing, and the job that follows reports an output in there."""
    disk = CommitDisk()
    disk.mkdir("/new")
    disk.mkdir("/new/deep")
    cluster = Cluster(disk)
    cluster.go_on()
    disk.restart()
    cluster.check()
