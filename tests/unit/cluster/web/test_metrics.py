"""Master metrics, computed from the state at scrape time and read with the Prometheus parser."""

import asyncio
import json
import re
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client.openmetrics.exposition import generate_latest
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from jobrunner.cluster.web.access.authorization import Caller
from jobrunner.cluster.web.api.rest import get_targets
from jobrunner.cluster.web.api.routes import NoParameters
from jobrunner.cluster.web.monitoring.master_metrics import master_metrics
from jobrunner.cluster.web.monitoring.metrics import _StaticCollector
from jobrunner.consensus.core.interfaces import ConsensusStatus, ConsensusUsage, MemberList, RoleName
from jobrunner.master.config import consensus_info
from jobrunner.master.state.model import NAMES_MAX, EndedTotals
from jobrunner.protocol.client import JobState
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.status import ClusterInfo, MasterInfo, WorkerInfo
from jobrunner.support.errors import NotLeader
from jobrunner.support.ids import Epoch, JobId, MemberId
from jobrunner.support.settings.structs import ClusterSection, Settings
from jobrunner.support.system.clock import DurationCounts
from tests.support.masters.fake_cluster import JOB, FakeCluster

UNITS = ("_seconds", "_bytes", "_info", "_index", "_total", "_count", "_sum", "_bucket")


def parts_of(cluster: FakeCluster, *, leads: bool = True) -> Any:
    """Return a stand-in for the parts of a master that the metrics read."""

    def require_leader() -> Any:
        if not leads:
            raise NotLeader("another leads", leader="")
        return cluster.leader

    status = ConsensusStatus(
        RoleName.LEADER if leads else RoleName.FOLLOWER, Epoch(1), MemberId("a"), 7, 7, 7, MemberList(0, True)
    )
    times = DurationCounts()
    times.add(0.002)
    return SimpleNamespace(
        driver=SimpleNamespace(status=lambda: status, usage=lambda: ConsensusUsage(3, 4096, times)),
        roster=SimpleNamespace(connected=lambda: {1: True, 2: False}),
        config=SimpleNamespace(settings=Settings()),
        master=SimpleNamespace(
            state=cluster.state, require_leader=require_leader, wall_ms=lambda: 10_000_000, suspects=set
        ),
    )


def samples(parts: Any) -> dict[str, float]:
    """Return the value of each series that a master exports, excluding process metrics."""
    text = generate_latest(_StaticCollector(asyncio.run(master_metrics(parts)))).decode()  # type: ignore[arg-type]
    found = {}
    for family in text_string_to_metric_families(text):
        assert family.documentation
        for sample in family.samples:
            labels = ",".join(f"{key}={value}" for key, value in sorted(sample.labels.items()))
            found[sample.name.removeprefix("jobrunner_") + (f"{{{labels}}}" if labels else "")] = sample.value
    return {name: value for name, value in found.items() if not name.startswith("process_")}


def test_leader_reports_cluster_metrics() -> None:
    cluster = FakeCluster()
    cluster.register(1, slots=3)
    cluster.submit()
    cluster.run()
    cluster.submit(maps=9, job=JobId(f"{JOB}-2"), output="/2")
    cluster.tick()
    found = samples(parts_of(cluster))
    assert found["jobs_ended_total{state=committed}"] == 1
    assert found["attempts_ended_total{cause=done,kind=map}"] == 2
    assert found["job_runs_total{name=wc,state=committed}"] == 1
    assert found["job_last_end_timestamp_seconds{name=wc,state=committed}"] == 1
    assert found["jobs{state=running}"] + found["jobs{state=queued}"] == 1
    assert found["tasks{kind=map,state=open}"] + found["tasks{kind=map,state=running}"] == 9
    assert found["workers{state=live}"] == 1
    assert found["slots{state=free}"] + found["slots{state=busy}"] == 3
    assert found["raft_peer_connected{peer=2}"] == 0


def test_followers_report_only_their_own_metrics() -> None:
    """Otherwise summing over all masters would count the cluster three times."""
    cluster = FakeCluster()
    cluster.register(1)
    cluster.submit()
    cluster.run()
    found = samples(parts_of(cluster, leads=False))
    assert {re.split("[{]", name)[0] for name in found} == {
        "build_info", "master_is_leader", "raft_applied_index", "raft_log_bytes", "raft_peer_connected",
        "raft_elections_total", "raft_sync_duration_seconds_bucket", "raft_sync_duration_seconds_count",
        "raft_sync_duration_seconds_sum", "event_streams",
    }  # fmt: skip


def test_counters_survive_job_eviction() -> None:
    """Prometheus treats a decreasing counter as a restart, which distorts rates."""
    cluster = FakeCluster()
    cluster.register(1)
    for number in range(6):
        cluster.submit(maps=1, reduces=0, job=JobId(f"{JOB}-{number}"), output=f"/{number}")
        cluster.run()
    assert len(cluster.state.jobs) == 3
    found = samples(parts_of(cluster))
    assert found["attempts_ended_total{cause=done,kind=map}"] == found["jobs_ended_total{state=committed}"] == 6


def test_series_count_is_bounded() -> None:
    """Job names containing ids or dates would otherwise fill Prometheus within weeks."""
    cluster, totals = FakeCluster(), EndedTotals()
    for number in range(NAMES_MAX + 500):
        job: Any = SimpleNamespace(submit=SimpleNamespace(name=f"n{number}"), state=JobState.COMMITTED, submitted_ms=0)
        totals.add_end(job, number)
    assert len(totals.names) == NAMES_MAX
    cluster.state.totals = totals
    found = samples(parts_of(cluster))
    assert len(found) < 1_000
    assert found["job_runs_total{name=other,state=committed}"] == NAMES_MAX - 200
    assert f"job_runs_total{{name=n{NAMES_MAX + 499},state=committed}}" in found


@pytest.mark.parametrize("tls", [False, True])
def test_service_discovery_lists_all_masters_and_live_workers(tls: bool) -> None:
    """A master that is down should trigger an alert. A lost worker may never return and would alert forever."""
    masters = [MasterInfo(0, "m", "a:1", 1, "leader", 1, 7, 7), MasterInfo(1, "n", "b:1", None, "down", 1, 7, 7)]
    workers = [WorkerInfo(4, "c:1", 1, "c", 2, "live", 0), WorkerInfo(5, "d:1", 1, "d", 2, "lost", 0)]

    async def call(message: object) -> ClusterInfo:
        return ClusterInfo("0123456789ab", 0, 1, masters, workers, {}, consensus_info(ClusterSection(), voters=3))

    files = ("ca", "cert", "key") if tls else ("", "", "")
    cluster = ClusterSection(tls_ca=files[0], tls_cert=files[1], tls_key=files[2])
    source: Any = SimpleNamespace(call=call, settings=Settings(cluster=cluster))
    answer = asyncio.run(get_targets(source, NoParameters(), Caller(AccessRole.VIEW)))
    assert isinstance(answer.body, bytes)
    found = json.loads(answer.body)
    common = {"cluster": "01234567"} | ({"__scheme__": "https"} if tls else {})
    assert found == [
        {"targets": ["a:1"], "labels": {**common, "master": "0"}},
        {"targets": ["b:1"], "labels": {**common, "master": "1"}},
        {"targets": ["c:1"], "labels": {**common, "worker": "4"}},
    ]
