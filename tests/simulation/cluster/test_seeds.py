"""Random lives of the whole control plane: safety after every event under faults, then every job ends without them."""

import os

import pytest

from tests.simulation.traces import play_control, play_hosts, play_notices, play_seeds

FIRST = int(os.environ.get("JOBRUNNER_SEED", "1"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "60"))
ALL_SEEDS = 60  # The rare events below are counted over as many, at least.
RARE = (
    "message lost",
    "message doubled",
    "message overtaken",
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
    "lease ran out",
    "leader changed during a commit",
    "lost map output made again",
    "part of a partition merged",
    "output left for the next step",
    "lost output of a later step made again",
    "asked what it holds",
    "proposed ahead",
    "late seal by a lost attempt",
    "first of two attempts finished",
    "second of two attempts finished",
    "table written again",
    "block kept after a restart",
    "publication refused",
    "foreign output in the way",
    "output moved aside",
    "lock user crash",
    "lock user pause",
    "lock session expired",
    "lock session lost",
    "lock in doubt",
    "lock delay over",
    "lock granted",
    "lock taken by an operator",
    "lock of a guard changed",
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
    "job forgotten",
    "job committed",
    "job failed",
    "job killed",
)


@pytest.mark.timeout(300 + 20 * SEEDS)
def test_random_lives_keep_every_promise_and_every_job_ends() -> None:
    """Without it, an order of losses, crashes and stops that breaks a promise would first be met by a user."""
    marks = play_seeds(play_control, range(FIRST, FIRST + SEEDS))
    if SEEDS >= ALL_SEEDS:
        rare = {what: marks[what] for what in RARE if marks[what] < 2}
        assert not rare, f"hardly ever met in {SEEDS} seeds: {rare}"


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


def test_sinks_are_told_of_every_end_whatever_happens_to_leaders() -> None:
    """A leader may be lost between a sink's answer and the log. A notice may then come twice, but never not at all."""
    assert play_seeds(play_notices, range(FIRST, FIRST + 8))["notice sent twice"]
