"""Notifications from a real cluster, parsed with the official client libraries."""

import base64
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from openlineage.client.event_v2 import InputDataset, OutputDataset, Run, RunEvent, RunState
from openlineage.client.event_v2 import Job as LineageJob
from openlineage.client.facet_v2 import error_message_run, job_type_job, output_statistics_output_dataset
from openlineage.client.serde import Serde
from standardwebhooks import Webhook

import jobrunner as jr
from jobrunner import Job, Sum
from jobrunner.support.ids import job_number
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.integration.web.receiver import Receiver
from tests.support.stores.databases import Db
from tests.support.stores.postgres import postgres

SECRET = "whsec_" + base64.b64encode(b"a key of 32 bytes for this test!").decode()


def count_lines(line: str) -> Iterator[tuple[str, int]]:
    if "BAD" in line:
        raise ValueError(f"a bad line: {line}")
    yield "lines", 1


def settings(receiver: Receiver, tmp_path: Path, *kinds: str) -> dict[str, object]:
    secret = tmp_path / "secret"
    secret.write_text(SECRET)
    found: dict[str, object] = {}
    for kind in kinds:
        found |= {f"notify.{kind}.kind": kind, f"notify.{kind}.url": f"{receiver.url}/{kind}",
                  f"notify.{kind}.secret_file": secret}  # fmt: skip
    return found


def run(cluster: LocalCluster, tmp_path: Path, name: str, text: str) -> str:
    """Run a job to completion and return its id."""
    (tmp_path / name).write_text(text)
    job = Job(map=count_lines, reduce=Sum())
    handle = cluster.client.submit(job, input=tmp_path / name, output=tmp_path / f"{name}-out", name=name, reducers=2)
    handle.ended(60)
    return handle.id


def test_notifications_report_inputs_outputs_and_failure_cause(tmp_path: Path) -> None:
    with Receiver() as receiver:
        kinds = ("webhook", "openlineage")
        with LocalCluster(masters=1, workers=1, settings=settings(receiver, tmp_path, *kinds)) as cluster:
            good, bad = run(cluster, tmp_path, "good", "a\nb\n"), run(cluster, tmp_path, "bad", "a\nBAD\n")
            wait_until(lambda: len(receiver.got) == 6, what="the last notification")
    check_webhooks(receiver, good, bad)
    check_lineage(receiver, good, bad, tmp_path)
    assert cluster_secret_is_absent(receiver)


def test_lineage_names_tables_as_other_tools_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    jr.from_items([{"id": 1}]).write_delta("visits", inline=True)
    with Receiver() as receiver, postgres() as server:
        Db(server.url).run("CREATE SCHEMA shop", "CREATE TABLE orders AS SELECT 1::bigint AS id")
        Db(server.url).run("ALTER ROLE postgres SET search_path = shop, public")
        # The URL leaves the port, the database and the schemas to defaults.
        monkeypatch.setenv("PGPORT", str(server.port))
        url = "postgresql://postgres@127.0.0.1"
        query = jr.read_database(url, query="SELECT 2::bigint AS id")
        rows = jr.read_database(url, "orders").union(query).union(jr.read_delta("visits"))
        with LocalCluster(masters=1, workers=1, settings=settings(receiver, tmp_path, "openlineage")) as cluster:
            rows.write_database(url, "all totals", cluster=cluster)
            wait_until(lambda: len(receiver.got) >= 2, what="the last notification")

    namespace = f"postgres://127.0.0.1:{server.port}"
    for event in (one.json for one in receiver.got):
        inputs = {(one["namespace"], one["name"]) for one in event["inputs"]}
        assert inputs == {(namespace, "postgres.public.orders"), ("file", str(tmp_path / "visits"))}
        assert [(one["namespace"], one["name"]) for one in event["outputs"]] == [
            (namespace, "postgres.shop.all totals")
        ]


def cluster_secret_is_absent(receiver: Receiver) -> bool:
    """Check that only the sink's own secret is sent, as a bearer token."""
    return all(one.headers.get("authorization", f"Bearer {SECRET}") == f"Bearer {SECRET}" for one in receiver.got)


def check_webhooks(receiver: Receiver, good: str, bad: str) -> None:
    found = {}
    for one in receiver.at("/webhook"):
        sent = Webhook(SECRET).verify(one.body, one.headers)
        found[one.headers["webhook-id"]] = sent["data"]["state"]
        assert sent["type"] == f"job.{sent['data']['state']}"
    assert found == {f"{good}-committed": "committed", f"{bad}-failed": "failed"}


def check_lineage(receiver: Receiver, good: str, bad: str, tmp_path: Path) -> None:
    """Check that each event matches what the official client would send for the same job."""
    events = [one.json for one in receiver.at("/openlineage")]
    # Only the events of one job have an order.
    events.sort(key=lambda event: event["job"]["name"] == "bad")
    assert [(event["eventType"], event["job"]["name"]) for event in events] == [
        ("START", "good"), ("COMPLETE", "good"), ("START", "bad"), ("FAIL", "bad")
    ]  # fmt: skip
    for event in events:
        made = from_client(event)
        assert event == made
        job = good if event["job"]["name"] == "good" else bad
        assert uuid.UUID(event["run"]["runId"]).int == job_number(job)  # type: ignore[arg-type]
        name = str(tmp_path / event["job"]["name"])
        assert event["inputs"] == [{"namespace": "file", "name": name}]
        assert event["outputs"][0]["name"] == f"{name}-out"
    statistics = events[1]["outputs"][0]["outputFacets"]["outputStatistics"]
    assert statistics["rowCount"] == 1 and statistics["size"] > 0
    assert "a bad line" in events[3]["run"]["facets"]["errorMessage"]["message"]


def from_client(event: dict[str, Any]) -> dict[str, Any]:
    """Rebuild the event with openlineage-python's classes, which reject fields that are not in the schema."""

    def facets(of: dict[str, Any], **kinds: Any) -> dict[str, Any]:
        return {
            name: kinds[name](
                producer=one["_producer"], **{key: value for key, value in one.items() if not key.startswith("_")}
            )
            for name, one in of.items()
        }

    run, job = event["run"], event["job"]
    made = RunEvent(
        eventType=RunState[event["eventType"]],
        eventTime=event["eventTime"],
        producer=event["producer"],
        run=Run(run["runId"], facets(run["facets"], errorMessage=error_message_run.ErrorMessageRunFacet)),
        job=LineageJob(
            job["namespace"], job["name"], facets(job["facets"], jobType=job_type_job.JobTypeJobFacet)
        ),
        inputs=[InputDataset(one["namespace"], one["name"]) for one in event["inputs"]],
        outputs=[
            OutputDataset(
                one["namespace"], one["name"],
                outputFacets=facets(
                    one.get("outputFacets", {}),
                    outputStatistics=output_statistics_output_dataset.OutputStatisticsOutputDatasetFacet,
                ),
            )
            for one in event["outputs"]
        ],
    )  # fmt: skip
    found = Serde.to_dict(made)
    # The client sends empty dicts for absent values.
    for one in (*found["inputs"], *found["outputs"]):
        for name in [name for name, value in one.items() if value == {}]:
            del one[name]
    return found


def test_notification_is_delivered_across_leader_change(tmp_path: Path) -> None:
    """If the leader dies before recording a delivery, its successor resends and the receiver deduplicates by id."""
    points = tmp_path / "failpoints"
    points.mkdir()
    with Receiver() as receiver, LocalCluster(
        masters=3, workers=1, settings=settings(receiver, tmp_path, "webhook"),
        env={"JOBRUNNER_FAILPOINTS_DIR": str(points)},
    ) as cluster:  # fmt: skip
        (points / "master.notice.taken").write_text("kill")
        first = run(cluster, tmp_path, "first", "a\n")
        wait_until(lambda: len(receiver.got) == 2, what="the next leader's notification")
        cluster.client.transfer()
        second = run(cluster, tmp_path, "second", "a\n")
        wait_until(lambda: receiver.got[-1].headers["webhook-id"] == f"{second}-committed", what="its notification")
    ids = [one.headers["webhook-id"] for one in receiver.got]
    assert ids == [f"{first}-committed"] * 2 + [f"{second}-committed"]


def test_embedded_run_notifies_before_exiting(tmp_path: Path) -> None:
    """Its masters exit with it, so the notification cannot be sent later."""
    (tmp_path / "text").write_text("a\n")
    with Receiver() as receiver:
        found = settings(receiver, tmp_path, "webhook", "openlineage")
        Job(map=count_lines, reduce=Sum()).run(input=tmp_path / "text", output=tmp_path / "out", settings=found)
        assert sorted(one.path for one in receiver.got) == ["/openlineage", "/openlineage", "/webhook"]
