"""Real masters survive extreme values, both in requests and in their log."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random

import msgspec
import pytest

from jobrunner.cluster.local import cluster_down, masters_of
from jobrunner.master.group.backup import decode_backup, state_of
from jobrunner.protocol.client import JobState, KillJob, TransferLeadership
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.worker import LeaveCluster
from jobrunner.support.errors import JobrunnerError
from jobrunner.testing.local import LocalCluster, wait_until
from tests.faults.crash import counting_jobs
from tests.faults.fuzz.campaign import REQUESTS, HonestPeers, live_values
from tests.faults.fuzz.master import FuzzedMaster
from tests.faults.fuzz.values import ExtremeValues
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

FREQUENT_CHECKS = SETTINGS | {"raft.snapshot_entries": 10, "raft.check_ms": 100}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("extreme"), FREQUENT_CHECKS, workers=1) as cluster:
        yield cluster


def count(cluster: LocalCluster, directory: Path, *files: list[int]) -> JobStatus:
    """Run a job with one task for each list of amounts."""
    (directory / "in").mkdir(parents=True)
    for number, amounts in enumerate(files):
        (directory / "in" / f"{number}.txt").write_text("".join(f"{amount}\n" for amount in amounts))
    handle = cluster.client.submit(counting_jobs.job, input=directory / "in", output=directory / "out")
    return handle.ended(120, cleanup=True)


def assert_no_master_failed(cluster: LocalCluster) -> None:
    def answering() -> set[str]:
        return {one.address for one in cluster.status().masters if one.role != "down"}

    # On a busy machine, a healthy master can miss the deadline of one status request.
    wait_until(lambda: answering() == {one.address for one in cluster.masters}, what="a response from every master")
    for log in cluster.directory.glob("master-*/master.log"):
        assert "Traceback" not in log.read_text()


@pytest.mark.parametrize("amount", [2**64 - 1, -(2**63)])
def test_counter_sum_beyond_64_bits_is_exact(cluster: LocalCluster, tmp_path: Path, amount: int) -> None:
    status = count(cluster, tmp_path, [amount], [amount], [1])
    assert status.state == JobState.COMMITTED, status
    assert status.counters["nanoseconds"] == 2 * amount + 1
    assert json.loads((tmp_path / "out" / "_SUCCESS").read_text())["counters"]["nanoseconds"] == 2 * amount + 1
    assert_no_master_failed(cluster)


def test_task_counter_beyond_64_bits_fails_job_naming_counter(cluster: LocalCluster, tmp_path: Path) -> None:
    status = count(cluster, tmp_path, [2**63, 2**63])
    assert status.state == JobState.FAILED and status.error is not None
    assert "counter 'nanoseconds'" in status.error.message
    assert status.stages[0].attempts["started"] == 1


@pytest.mark.parametrize("chars", [900_000, 2_000_000], ids=["beyond an entry", "beyond a frame"])
def test_oversized_report_fails_its_job(cluster: LocalCluster, tmp_path: Path, chars: int) -> None:
    (tmp_path / "in.txt").write_text(f"{chars}\n")
    handle = cluster.client.submit(counting_jobs.wide_table, input=tmp_path / "in.txt", output=tmp_path / "out")
    status = handle.ended(120, cleanup=True)
    assert status.error is not None and "column names" in status.error.message


async def send_extreme_requests(cluster: LocalCluster, *, rounds: int) -> int:
    """Send fuzzed requests that use live values from backups of the real state. Return the number of responses."""
    rng, mirror, answered = Random(1), FuzzedMaster(), 0
    peers, values = HonestPeers(mirror, rng), ExtremeValues(rng, lambda: live_values(mirror.state))
    masters = masters_of(cluster._cluster)

    async def send(message: msgspec.Struct) -> bool:
        try:
            await masters.call(message, deadline_s=0.3, timeout_s=0.3)
        except JobrunnerError, UnicodeEncodeError:
            return False
        return True

    try:
        for number in range(rounds):
            backup = await asyncio.to_thread(cluster.client.backup)
            mirror.state = state_of(decode_backup(backup, "backup"), "backup")
            messages = [peers.next() for _ in range(4)] + [values.mutate(peers.next()) for _ in range(12)]
            messages += [values.draw(kind) for kind in REQUESTS[number % 2 :: 2] if kind is not TransferLeadership]
            answered += sum(await asyncio.gather(*map(send, messages)))
    finally:
        await masters.close()
    return answered


def end_jobs_and_sessions(cluster: LocalCluster) -> None:
    """End what the fuzzer has left. A task assigned to one of its workers would wait until that lease expires."""
    state = state_of(decode_backup(cluster.client.backup(), "backup"), "backup")
    for job in state.active:
        cluster.client._connection.call(KillJob(job, "it was fuzzed"), JobStatus)
    for session in state.sessions.live:
        cluster.client._connection.call(LeaveCluster(session), Ack)


@pytest.mark.extended
def test_masters_survive_extreme_requests(tmp_path: Path) -> None:
    """The real worker joins afterwards. Otherwise the fuzzer would speak in its name, with effects that vary."""
    with cluster_for(tmp_path, FREQUENT_CHECKS, workers=0) as cluster:
        assert asyncio.run(send_extreme_requests(cluster, rounds=30)) > 30
        assert_no_master_failed(cluster)
        # The masters replay the extreme entries, and no request that the fuzzer has given up on can arrive later.
        cluster_down(cluster.directory)
        cluster.reopen()
        end_jobs_and_sessions(cluster)
        cluster.start_missing(workers=1)
        assert count(cluster, tmp_path, [1], [2]).counters["nanoseconds"] == 3
        assert_no_master_failed(cluster)


def test_exact_sum_survives_a_restart(cluster: LocalCluster, tmp_path: Path) -> None:
    amount = 2**64 - 1
    job = count(cluster, tmp_path, [amount], [amount]).id
    cluster_down(cluster.directory)
    cluster.reopen()
    assert cluster.client.job(job).counters()["nanoseconds"] == 2 * amount
    assert_no_master_failed(cluster)
