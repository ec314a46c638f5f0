"""Simulated runs of the control plane: safety after every event under faults, then liveness once they stop."""

from tests.simulation.traces import (
    play_control,
    play_control_on_paxos,
    play_hosts,
    play_notifications,
    play_seeds,
    with_seeds,
)

# Minimum number of seeds over which the rare events below are counted.
ALL_SEEDS = 60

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
    "worker left: drained",
    "worker left: out of time",
    "worker paused past its lease",
    "lease expired",
    "leader changed during a commit",
    "lost map output recomputed",
    "output left for the next step",
    "lost output of a later step recomputed",
    "stages overlapped",
    "output deleted",
    "deleted output recomputed",
    "reader resumed with its blocks",
    "reader assigned while maps rerun",
    "block read from a checkpoint",
    "loss excused",
    "late seal by a lost attempt",
    "first of two attempts finished",
    "second of two attempts finished",
    "table rewritten",
    "graph committed: diamond",
    "graph committed: broadcast_join",
    "graph committed: filtered_join",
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


@with_seeds(usual=10, extended=ALL_SEEDS)
def test_random_runs_keep_invariants_and_every_job_ends(seeds: range) -> None:
    """Explore interleavings of message loss, crashes and pauses."""
    marks = play_seeds(play_control, seeds)
    if len(seeds) >= ALL_SEEDS:
        rare = {what: marks[what] for what in RARE if marks[what] < 2}
        assert not rare, f"rarely covered in {len(seeds)} seeds: {rare}"


@with_seeds(usual=2, extended=12, divisor=5)
def test_control_plane_keeps_the_same_invariants_on_paxos(seeds: range) -> None:
    marks = play_seeds(play_control_on_paxos, seeds)
    if len(seeds) >= 12:
        assert marks["job committed"] and marks["committed without a majority"] and marks["log copied from a voter"]


RARE_ON_HOSTS = (
    "mount lost during a commit step",
    "output moved aside",
    "job committed without a worker that lacks a path",
    "job committed without an unreachable worker",
    "job failed: lost_worker",
    "job failed: no_access",
)


@with_seeds(usual=3, extended=20, divisor=3)
def test_jobs_on_separate_hosts_end_and_lose_no_output(seeds: range) -> None:
    marks = play_seeds(play_hosts, seeds)
    if len(seeds) >= 20:
        assert not [what for what in RARE_ON_HOSTS if not marks[what]]


@with_seeds(usual=2, extended=8, divisor=8)
def test_sinks_are_notified_of_every_job_end_despite_failovers(seeds: range) -> None:
    """A leader may fail between a sink's response and the log entry. Delivery must be at least once."""
    marks = play_seeds(play_notifications, seeds)
    if len(seeds) >= 8:
        assert marks["notification sent twice"]
