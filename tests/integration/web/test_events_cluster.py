"""Server-Sent Events from a real cluster, read the way a browser would."""

import http.client
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from jobrunner.testing.local import wait_until
from tests.integration.web.web_cluster import WebCluster

Event = tuple[str, Any, str]


@contextmanager
def events(cluster: WebCluster, master: int, last: str = "", query: str = "") -> Iterator[Iterator[Event]]:
    """Yield an iterator over each event's kind, data and id, resuming after event id `last`."""
    connection = http.client.HTTPConnection(cluster.addresses[master], timeout=60)
    headers = {"Authorization": f"Bearer {cluster.described.token}"} | ({"Last-Event-ID": last} if last else {})
    connection.request("GET", f"/api/v1/events{query}", headers=headers)
    answer = connection.getresponse()
    assert answer.status == 200, answer.read()
    try:
        yield _parse(answer)
    finally:
        connection.close()


def _parse(answer: http.client.HTTPResponse) -> Iterator[Event]:
    fields: dict[str, str] = {}
    for line in iter(answer.readline, b""):
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name:
            fields[name] = value
        elif "event" in fields:
            yield fields["event"], json.loads(fields["data"]), fields.get("id", "")
            fields = {}


def until(stream: Iterator[Event], job: str, state: str) -> str:
    """Read until the job reaches `state`, and return that event's id."""
    for kind, data, id in stream:
        changed = data.get("jobs", []) if kind == "jobs" else [data] if kind == "job" else []
        if any((one["id"], one["state"]) == (job, state) for one in changed):
            return id
    raise AssertionError("the stream ended unexpectedly")


def test_event_stream_resumes_on_another_master(cluster: WebCluster) -> None:
    """A lost event could leave a page showing a job as running forever."""
    job = cluster.run()
    with events(cluster, 0) as first, events(cluster, 1) as second:
        assert next(first)[0] == next(second)[0] == "reset"
        cluster.ask(f"jobs/{job}/priority", {"priority": "high"}, master=2)
        last = until(first, job, "running")
        assert last
    cluster.ask(f"jobs/{job}/kill", {"reason": "<b>enough</b>"}, master=2)
    with events(cluster, 1, last) as stream:
        until(stream, job, "killed")

    # This master has not been tracking changes.
    with events(cluster, 2, last, f"?job={job}") as stream:
        assert next(stream)[0] == "reset"
        assert next(stream)[0] == "history"


def test_last_surviving_master_still_lists_jobs(cluster: WebCluster) -> None:
    """The web UI is needed most during an outage."""
    for master in (0, 2):
        cluster.cluster.kill_master(master)
    try:
        wait_until(lambda: cluster.ask("cluster", master=1)[1]["leader"] is None, what="the loss of the leader")
        status, found, _ = cluster.ask("jobs", master=1)
        assert status == 200 and {job["id"] for job in found["jobs"]} >= set(cluster.jobs.values())
        status, problem, headers = cluster.ask("jobs?fresh=true", master=1)
        assert (status, problem["kind"], headers["retry-after"]) == (503, "ClusterUnavailable", "1")
    finally:
        # Other tests need them.
        cluster.cluster.start_missing()
