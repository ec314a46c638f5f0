"""Tests for the replicated notification outbox, driven by log commands."""

from jobrunner.master.group.corruption_check import PART_ROWS, START, encode_part
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.notifications.outbox import TRIES_MAX
from jobrunner.master.state.commands import Kill, RecordNotification, SetSinks
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state, encode_state
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import NotificationEvent
from tests.support.masters.fake_cluster import JOB, FakeCluster

ENDS: tuple[NotificationEvent, ...] = ("committed", "failed", "killed")


def cluster_with_sinks(**sinks: tuple[NotificationEvent, ...]) -> FakeCluster:
    cluster = FakeCluster()
    limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, sinks=sinks)
    cluster.leader = Controller(cluster.leader.epoch, cluster.now, limits)
    cluster.register(1)
    cluster.tick()
    return cluster


def waiting(cluster: FakeCluster) -> list[tuple[str, str]]:
    return [(one.sink, one.event) for notifications in cluster.state.outbox.pending.values() for one in notifications]


def record(cluster: FakeCluster, sink: str, event: NotificationEvent, problem: str = "", job: JobId = JOB) -> None:
    cluster.propose(RecordNotification(job, sink, event, problem))


def test_subscribed_events_stay_pending_until_delivered() -> None:
    cluster = cluster_with_sinks(oncall=("failed", "killed"), lineage=("running", *ENDS))
    cluster.submit()
    cluster.run()
    assert waiting(cluster) == [("lineage", "running"), ("lineage", "committed")]
    record(cluster, "lineage", "running")
    record(cluster, "lineage", "running")  # A duplicate from the previous leader.
    assert waiting(cluster) == [("lineage", "committed")]
    record(cluster, "lineage", "committed")
    assert cluster.state.outbox.pending == {}
    assert cluster.state.outbox.given_up == {}


def test_no_sinks_means_no_state_or_log_entries() -> None:
    cluster = FakeCluster()
    cluster.register(1)
    cluster.submit()
    cluster.run()
    assert cluster.state.outbox.pending == {}


def test_killing_waiting_job_sends_notification() -> None:
    cluster = cluster_with_sinks(oncall=ENDS)
    cluster.submit()
    cluster.propose(Kill(JOB, "by hand"))
    assert waiting(cluster) == [("oncall", "killed")]


def test_exhausted_retries_appear_in_event_history_and_snapshots() -> None:
    """The job is cleaned up by then, and snapshots cache the encoding of such jobs."""
    cluster = cluster_with_sinks(oncall=ENDS)
    cluster.submit()
    cluster.run()
    encoder = SnapshotEncoder()
    encoder.encode(cluster.state)
    for _ in range(TRIES_MAX):
        assert waiting(cluster) == [("oncall", "committed")]
        record(cluster, "oncall", "committed", "HTTP status 503")
    assert cluster.state.outbox.pending == {}
    assert cluster.state.outbox.given_up == {"oncall": 1}
    last = cluster.state.jobs[JOB].history.events()[-1]
    assert (last.what, last.cause) == ("notification dropped", "oncall: HTTP status 503")
    assert encoder.encode(cluster.state) == encode_state(cluster.state)


def test_purging_job_drops_its_notifications() -> None:
    """Otherwise a sink that is down for days would exhaust the masters' memory."""
    cluster = cluster_with_sinks(oncall=ENDS)
    for number in range(5):
        cluster.submit(maps=1, reduces=0, job=JobId(f"{JOB}-{number}"), output=f"/{number}")
        cluster.run()
    assert len(cluster.state.outbox.pending) == 3, "the outbox is bounded by the number of retained jobs"
    assert cluster.state.outbox.given_up == {"oncall": 2}


def test_removed_sink_gets_no_more_notifications() -> None:
    cluster = cluster_with_sinks(oncall=ENDS, lineage=ENDS)
    cluster.submit()
    cluster.run()
    cluster.propose(SetSinks({"lineage": ENDS}))
    assert waiting(cluster) == [("lineage", "committed")]


def test_notifications_are_in_snapshots_and_corruption_check() -> None:
    """Otherwise a new leader would not send them, or a master could diverge undetected."""
    cluster = cluster_with_sinks(oncall=ENDS)
    cluster.submit()
    cluster.run()
    again = decode_state(encode_state(cluster.state))
    assert again.outbox == cluster.state.outbox
    before = encode_part(again, START, PART_ROWS)
    again.outbox.record(JOB, "oncall", "committed", "refused")
    assert encode_part(again, START, PART_ROWS) != before
