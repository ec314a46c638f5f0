"""Simulated runs of the control plane: safety after every event under faults, then liveness once they stop."""

import os

import pytest

from tests.simulation.traces import play_control, play_control_on_paxos, play_hosts, play_notifications, play_seeds

FIRST = int(os.environ.get("JOBRUNNER_SEED", "1"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "60"))
ALL_SEEDS = 60  # Minimum number of seeds over which the rare events below are counted.
RARE = (
    "message lost",
    "message duplicated",
    "message reordered",
    "isolated",
    "one way isolated",
    "master crash",
    "torn write",
    "sync failed",
    "wall clock jumped",
    "snapshot taken",
    "state restored",
    "states compared",
    "worker crash",
    "worker disk wiped",
    "worker joined",
    "worker paused past its lease",
    "lease expired",
    "leader changed during a commit",
    "lost map output recomputed",
    "part of a partition merged",
    "output left for the next step",
    "lost output of a later step recomputed",
    "reader resumed with its blocks",
    "slot borrowed",
    "reader assigned while maps rerun",
    "block read from a checkpoint",
    "loss excused",
    "proposed ahead",
    "late seal by a lost attempt",
    "first of two attempts finished",
    "second of two attempts finished",
    "table rewritten",
    "graph committed: diamond",
    "graph committed: broadcast_join",
    "graph committed: two_outputs",
    "lost output of a shared parent recomputed",
    "block kept after a restart",
    "publication refused",
    "foreign output at the path",
    "output moved aside",
    "lock user crash",
    "lock user pause",
    "lock session expired",
    "lock session lost",
    "lock in doubt",
    "lock delay expired",
    "lock granted",
    "lock force-released",
    "external lock changed",
    "request repeated",
    "outcome of a request unknown",
    "linearizable read",
    "changes watched",
    "watch compacted",
    "too many jobs",
    "job waits for its turn",
    "priority changed",
    "attempt of several slots",
    "attempt with a gpu",
    "unstarted attempt revoked",
    "job forgotten",
    "job committed",
    "job failed",
    "job killed",
)


@pytest.mark.timeout(300 + 20 * SEEDS)
def test_random_runs_keep_invariants_and_every_job_ends() -> None:
    """Explore interleavings of message loss, crashes and pauses."""
    marks = play_seeds(play_control, range(FIRST, FIRST + SEEDS))
    if SEEDS >= ALL_SEEDS:
        rare = {what: marks[what] for what in RARE if marks[what] < 2}
        assert not rare, f"rarely covered in {SEEDS} seeds: {rare}"


@pytest.mark.timeout(300 + 20 * SEEDS)
def test_control_plane_keeps_the_same_invariants_on_paxos() -> None:
    marks = play_seeds(play_control_on_paxos, range(FIRST, FIRST + -(-SEEDS // 5)))
    if SEEDS >= ALL_SEEDS:
        assert marks["job committed"] and marks["committed without a majority"] and marks["log copied from a voter"]


RARE_ON_HOSTS = (
    "mount lost during a commit step",
    "output moved aside",
    "job committed without a worker that lacks a path",
    "job committed without an unreachable worker",
    "job failed: lost_worker",
    "job failed: no_access",
)


@pytest.mark.timeout(300 + 20 * SEEDS)
def test_jobs_on_separate_hosts_end_and_lose_no_output() -> None:
    marks = play_seeds(play_hosts, range(FIRST, FIRST + -(-SEEDS // 3)))
    if SEEDS >= ALL_SEEDS:
        assert not [what for what in RARE_ON_HOSTS if not marks[what]]


def test_sinks_are_notified_of_every_job_end_despite_failovers() -> None:
    """A leader may fail between a sink's response and the log entry. Delivery must be at least once."""
    assert play_seeds(play_notifications, range(FIRST, FIRST + 8))["notification sent twice"]
