"""Every waiting call of the public API, through its own timeout, an election and the loss of a majority."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import jobrunner as jr
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import cluster_for
from tests.support.clusters.operator_commands import jobrunner

Waits = dict[str, Callable[[], object]]
TTL = 120
JOB_WAITS = ("wait", "ended", "watch")
LOCK_WAITS = ("lock", "async lock")


def waits_with_timeout(client: jr.AsyncClient, job: str, timeout: float | None) -> Waits:
    handle = client.client.job(job)
    options = {"ttl": TTL, "shared": True, "timeout": timeout}
    return {
        "wait": lambda: handle.wait(timeout),
        "ended": lambda: handle.ended(timeout),
        "watch": lambda: list(handle.watch(timeout)),
        "lock": client.client.lock("orders", **options).acquire,
        "async lock": lambda: asyncio.run(client.lock("orders", **options).acquire()),
    }


def endless_waits(client: jr.AsyncClient, job: str) -> Waits:
    async def first_change() -> object:
        return await anext(client.kv.watch("config/", revision=1))

    return waits_with_timeout(client, job, None) | {
        "async wait": lambda: asyncio.run(client.wait(client.client.job(job))),
        "keys": lambda: next(client.client.kv.watch("config/", revision=1)),
        "async keys": lambda: asyncio.run(first_change()),
    }


def errors_of(futures: dict[str, Future[object]]) -> dict[str, type]:
    """Return the type of each failed wait's error. OutcomeUnknown counts as its base class, ClusterUnavailable."""
    types = {name: type(error) for name, future in futures.items() if (error := future.exception(100))}
    return {name: jr.ClusterUnavailable if kind is jr.OutcomeUnknown else kind for name, kind in types.items()}


def test_waits_outlast_an_election_and_end_in_time(tmp_path: Path) -> None:
    def start(waits: Waits) -> dict[str, Future[object]]:
        return {name: threads.submit(wait) for name, wait in waits.items()}

    with ThreadPoolExecutor(20) as threads, cluster_for(tmp_path, workers=0) as cluster:
        # If a wait used this limit instead of its own timeout, the test would time out.
        patient = jr.AsyncClient.from_dir(cluster.directory, settings={"limits.connect_timeout_ms": 3_600_000})
        impatient = jr.AsyncClient.from_dir(cluster.directory, settings={"limits.connect_timeout_ms": 100})
        with patient.client as client, impatient.client:
            # Without workers, the job never finishes.
            handle = client.submit(jr.from_items([{"n": 1}]).to_job("jsonl"), output=tmp_path / "out")
            timed_out = dict.fromkeys(JOB_WAITS, TimeoutError)

            with cluster.client.lock("orders", ttl=TTL):
                endless = start(endless_waits(patient, handle.id))
                wait_until(lambda: len(client.locks("orders").locks[0].waiters) == len(LOCK_WAITS))
                brief = start(waits_with_timeout(patient, handle.id, 0.2))
                assert errors_of(brief) == timed_out | dict.fromkeys(LOCK_WAITS, jr.LockBusy)

                cluster.kill_leader()
                cluster.leader()
                assert not any(future.done() for future in endless.values())
            client.kv.put("config/rate", "5")
            handle.kill()
            assert errors_of(endless) == {"wait": jr.JobKilled, "async wait": jr.JobKilled}

            # One of three masters is left.
            cluster.kill_leader()
            endless = start(endless_waits(impatient, handle.id))
            brief = start(waits_with_timeout(patient, handle.id, 0.2))
            for_tasks = threads.submit(cluster.wait_for_tasks, handle, 1, timeout=0.2)
            assert "no master" in jobrunner(cluster.directory, "wait", handle.id[:6], "--timeout", "0.1", status=3)
            assert isinstance(for_tasks.exception(100), TimeoutError)
            assert errors_of(brief) == timed_out | dict.fromkeys(LOCK_WAITS, jr.ClusterUnavailable)
            assert errors_of(endless) == dict.fromkeys(endless, jr.ClusterUnavailable)
