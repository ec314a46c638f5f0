"""Which notices wait for which sink: the replicated part, applied from a log as on every master."""

from jobrunner.ids import JobId
from jobrunner.master.group.corruption_check import PART_ROWS, START, encode_part
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.state.commands import Kill, RecordNotification, SetSinks
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state, encode_state
from jobrunner.notifications.outbox import TRIES_MAX
from jobrunner.spec.settings import NotificationEvent
from tests.support.fake_cluster import JOB, FakeCluster

ENDS: tuple[NotificationEvent, ...] = ("committed", "failed", "killed")


def cluster_that_tells(**sinks: tuple[NotificationEvent, ...]) -> FakeCluster:
    cluster = FakeCluster()
    limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, sinks=sinks)
    cluster.leader = Controller(cluster.leader.epoch, cluster.now, limits)
    cluster.register(1)
    cluster.tick()
    return cluster


def waiting(cluster: FakeCluster) -> list[tuple[str, str]]:
    return [(one.sink, one.event) for notices in cluster.state.outbox.pending.values() for one in notices]


def record(cluster: FakeCluster, sink: str, event: NotificationEvent, problem: str = "", job: JobId = JOB) -> None:
    cluster.propose(RecordNotification(job, sink, event, problem))


def test_each_sink_is_told_what_it_asked_for_and_only_until_it_has_taken_it() -> None:
    cluster = cluster_that_tells(oncall=("failed", "killed"), lineage=("running", *ENDS))
    cluster.submit()
    cluster.run()
    assert waiting(cluster) == [("lineage", "running"), ("lineage", "committed")]
    record(cluster, "lineage", "running")
    record(cluster, "lineage", "running")  # Also by the leader before, which has sent it too.
    assert waiting(cluster) == [("lineage", "committed")]
    record(cluster, "lineage", "committed")
    assert cluster.state.outbox.pending == {}
    assert cluster.state.outbox.given_up == {}


def test_without_sinks_nothing_is_kept_and_no_entry_is_made() -> None:
    """A cluster that tells nobody must not pay for it."""
    cluster = FakeCluster()
    cluster.register(1)
    cluster.submit()
    cluster.run()
    assert cluster.state.outbox.pending == {}


def test_a_job_that_is_killed_while_it_waits_is_told_about() -> None:
    cluster = cluster_that_tells(oncall=ENDS)
    cluster.submit()
    cluster.propose(Kill(JOB, "by hand"))
    assert waiting(cluster) == [("oncall", "killed")]


def test_after_all_tries_the_story_says_who_was_not_told_also_in_snapshots() -> None:
    """By then the job is cleaned up, and snapshots keep the bytes of such jobs."""
    cluster = cluster_that_tells(oncall=ENDS)
    cluster.submit()
    cluster.run()
    encoder = SnapshotEncoder()
    encoder.encode(cluster.state)
    for _ in range(TRIES_MAX):
        assert waiting(cluster) == [("oncall", "committed")]
        record(cluster, "oncall", "committed", "answered 503")
    assert cluster.state.outbox.pending == {}
    assert cluster.state.outbox.given_up == {"oncall": 1}
    last = cluster.state.jobs[JOB].story.events()[-1]
    assert (last.what, last.cause) == ("notice given up", "oncall: answered 503")
    assert encoder.encode(cluster.state) == encode_state(cluster.state)


def test_a_forgotten_job_takes_its_notices_along() -> None:
    """Otherwise a sink that is down for days would fill the masters."""
    cluster = cluster_that_tells(oncall=ENDS)
    for number in range(5):
        cluster.submit(maps=1, reduces=0, job=JobId(f"{JOB}-{number}"), output=f"/{number}")
        cluster.run()
    assert len(cluster.state.outbox.pending) == 3, "as many as jobs are kept"
    assert cluster.state.outbox.given_up == {"oncall": 2}


def test_a_sink_that_was_removed_gets_nothing_more() -> None:
    cluster = cluster_that_tells(oncall=ENDS, lineage=ENDS)
    cluster.submit()
    cluster.run()
    cluster.propose(SetSinks({"lineage": ENDS}))
    assert waiting(cluster) == [("lineage", "committed")]


def test_notices_are_in_snapshots_and_in_the_corruption_check() -> None:
    """A new leader would not send them, or a master would differ without being noticed."""
    cluster = cluster_that_tells(oncall=ENDS)
    cluster.submit()
    cluster.run()
    again = decode_state(encode_state(cluster.state))
    assert again.outbox == cluster.state.outbox
    before = encode_part(again, START, PART_ROWS)
    again.outbox.record(JOB, "oncall", "committed", "refused")
    assert encode_part(again, START, PART_ROWS) != before
