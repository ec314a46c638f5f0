"""Tests for notification delivery to a real HTTP server, with a fake clock and a fake master."""

import asyncio
import base64
import hashlib
import hmac
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from jobrunner.master.notifications import sender
from jobrunner.master.notifications.openlineage import dataset
from jobrunner.master.notifications.outbox import TRIES_MAX, Notification, NotificationOutbox
from jobrunner.master.notifications.sender import BACKOFF_S, NotificationSender
from jobrunner.master.notifications.webhook import BYTES_MAX, webhook_body
from jobrunner.protocol.client import JobError
from jobrunner.protocol.status import StageStatus
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import ClusterUnavailable, NotLeader
from jobrunner.support.ids import JobId, StageName
from jobrunner.support.settings.structs import SinkSection
from tests.support.fakes.job_status import STATUS
from tests.support.masters.fake_cluster import JOB

SECRET = "whsec_" + base64.b64encode(b"k" * 32).decode()


class World:
    """An HTTP receiver, and a fake of the master interface that the sender uses."""

    def __init__(self) -> None:
        self.got: list[tuple[dict[str, str], bytes]] = []
        self.hanging = 0
        self.responses: list[int] = []  # Status codes of the next responses, followed by 204.
        self.outbox = NotificationOutbox()
        self.time = 0.0
        self.leads = True
        self.problems: list[str] = []
        self.log_errors: list[Exception] = []

    async def receive(self, request: web.Request) -> web.Response:
        if request.path == "/hangs":
            self.hanging += 1
            await asyncio.sleep(600)
        self.got.append(({name.lower(): text for name, text in request.headers.items()}, await request.read()))
        status = self.responses.pop(0) if self.responses else 204
        return web.Response(status=status, headers={"Location": "/elsewhere"} if status == 302 else None)

    async def record(self, notification: Notification, problem: str) -> None:
        if self.log_errors:
            self.leads = not isinstance(self.log_errors[0], NotLeader)
            raise self.log_errors.pop(0)
        self.problems.append(problem)
        self.outbox.record(notification.job, notification.sink, notification.event, problem)

    async def execute(self, message: msgspec.Struct) -> msgspec.Struct:
        return STATUS

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(20):
            while not condition():
                await asyncio.sleep(0.001)


@asynccontextmanager
async def sending(world: World, **sinks: SinkSection) -> AsyncIterator[str]:
    """Run a sender with every sink pointed at the receiver."""
    app = web.Application()
    app.router.add_post("/{path}", world.receive)
    server = TestServer(app)
    await server.start_server()
    url = str(server.make_url("/jobs"))

    sinks = {
        name: msgspec.structs.replace(
            sink, url=sink.url or str(server.make_url("/hangs" if name == "hangs" else "/jobs"))
        )
        for name, sink in sinks.items()
    }
    world.outbox.set_subscriptions({name: sink.events for name, sink in sinks.items()})

    running = asyncio.create_task(
        NotificationSender(sinks, outbox=lambda: world.outbox, is_leader=lambda: world.leads, execute=world.execute,
        record=world.record, output_table=lambda job: "",
                     now=lambda: world.time).run()
    )  # fmt: skip
    try:
        yield url
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await server.close()


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "_POLL_S", 0.001)
    monkeypatch.setattr(sender, "_RECORD_RETRY_S", 0.001)


def test_notification_passes_the_proxy_with_its_own_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the proxy can deliver it: the sink's own server has no such path."""
    (tmp_path / "token").write_text("abc")
    (tmp_path / "netrc").write_text("default login ada password hunter2\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)

    async def scene() -> None:
        world = World()
        async with TestServer(web.Application()) as server:
            url = str(server.make_url("/lineage"))
            sink = SinkSection(kind="openlineage", url=url, secret_file=str(tmp_path / "token"))
            async with sending(world, lineage=sink) as receiver:
                monkeypatch.setenv("http_proxy", receiver.removesuffix("/jobs"))
                world.outbox.add(JOB, "failed", 2_800)
                await world.until(lambda: bool(world.problems))
        assert world.problems == [""]
        assert [headers["authorization"] for headers, _ in world.got] == ["Bearer abc"]

    asyncio.run(scene())


def test_webhook_is_signed_and_includes_failure_reason(tmp_path: Path) -> None:
    async def scene() -> None:
        secret, world = tmp_path / "secret", World()
        secret.write_text(SECRET + "\n")
        async with sending(world, oncall=SinkSection(secret_file=str(secret), ui_url="https://jobs.example.com/")):
            world.outbox.add(JOB, "failed", 2_800)
            await world.until(lambda: bool(world.problems))
        headers, body = world.got[0]
        signed = f"{JOB}-failed.{headers['webhook-timestamp']}.".encode() + body
        expected = base64.b64encode(hmac.digest(b"k" * 32, signed, hashlib.sha256)).decode()
        assert (headers["webhook-id"], headers["webhook-signature"]) == (f"{JOB}-failed", f"v1,{expected}")
        assert "authorization" not in headers
        sent = json.loads(body)
        assert (sent["type"], sent["timestamp"]) == ("job.failed", "1970-01-01T00:00:02.800Z")
        assert sent["text"] == "words failed after 1.8 s (exception)"
        assert sent["url"] == f"https://jobs.example.com/?job={JOB}"
        assert sent["data"]["error"]["attempt"] == f"{JOB}/map/3/0"
        assert sent["data"]["counters"] == {}

    asyncio.run(scene())


def test_delivery_is_retried_with_backoff_then_dropped() -> None:
    """Delivery must survive an outage of several minutes, but retries must be bounded."""

    async def scene() -> None:
        world = World()
        world.responses = [503, 302, 400, *[500] * TRIES_MAX]
        async with sending(world, oncall=SinkSection()):
            world.outbox.add(JOB, "failed", 2_800)
            for tries, pause_s in enumerate(BACKOFF_S):
                world.time += pause_s - 0.5
                for _ in range(5 if pause_s else 0):
                    await asyncio.sleep(0.002)
                assert len(world.got) == tries, "retried before the backoff elapsed"
                world.time += 0.5
                await world.until(lambda tries=tries: len(world.problems) > tries)  # type: ignore[misc]

        assert world.problems == [
            "HTTP status 503",
            "HTTP status 302",
            "HTTP status 400",
            *["HTTP status 500"] * (TRIES_MAX - 3),
        ]
        assert len({headers["webhook-id"] for headers, _ in world.got}) == 1, (
            "retries must have the same id, for deduplication"
        )
        assert (world.outbox.pending, world.outbox.given_up) == ({}, {"oncall": 1})

    asyncio.run(scene())


def test_dead_sink_does_not_block_others_or_leak_its_url() -> None:
    async def scene() -> None:
        world = World()
        dead = SinkSection(url="http://127.0.0.1:9/hidden")
        async with sending(world, dead=dead, lineage=SinkSection(kind="openlineage")):
            world.outbox.add(JOB, "running", 1_200)
            world.outbox.add(JOB, "failed", 2_800)
            await world.until(lambda: len(world.problems) == 3)
        assert [json.loads(body)["eventType"] for _, body in world.got] == ["START", "FAIL"]
        assert sorted(world.problems)[:2] == ["", ""]
        assert "hidden" not in "".join(world.problems)

    asyncio.run(scene())


def test_hung_sink_does_not_block_others() -> None:
    """Its requests take ten seconds to time out, so a few of them would exhaust a shared concurrency limit."""

    async def scene() -> None:
        world = World()
        async with sending(world, hangs=SinkSection(), oncall=SinkSection()):
            for number in range(50):
                world.outbox.add(JobId(f"{JOB}-{number}"), "failed", 2_800)
            await world.until(lambda: len(world.got) == 50)
        assert world.hanging == sender._CONCURRENCY_MAX

    asyncio.run(scene())


def test_busy_log_does_not_cause_redelivery() -> None:
    async def scene() -> None:
        world = World()
        world.log_errors = [ClusterUnavailable("too many proposals"), ClusterUnavailable("too many proposals")]
        async with sending(world, oncall=SinkSection()):
            world.outbox.add(JOB, "failed", 2_800)
            await world.until(lambda: not world.outbox.pending)
        assert len(world.got) == 1

    asyncio.run(scene())


def test_deposed_leader_leaves_notification_to_successor() -> None:
    async def scene() -> None:
        world = World()
        world.log_errors = [NotLeader("replaced", leader="")]
        async with sending(world, oncall=SinkSection()):
            world.outbox.add(JOB, "failed", 2_800)
            await world.until(lambda: not world.leads)
        assert list(world.outbox.pending) == [JOB]
        world.leads = True
        async with sending(world, oncall=SinkSection()):
            await world.until(lambda: not world.outbox.pending)
        assert [headers["webhook-id"] for headers, _ in world.got] == [f"{JOB}-failed"] * 2

    asyncio.run(scene())


@pytest.mark.parametrize("text", ["whsec_not base64", "", "a\nb"])
def test_invalid_secret_is_reported_without_revealing_it(tmp_path: Path, text: str) -> None:
    async def scene() -> None:
        world, secret = World(), tmp_path / "secret"
        secret.write_text(text)
        file = str(secret) if text else str(tmp_path / "none")
        kind = "openlineage" if "\n" in text else "webhook"
        async with sending(world, oncall=SinkSection(kind=kind, secret_file=file)):  # type: ignore[arg-type]
            world.outbox.add(JOB, "failed", 2_800)
            await world.until(lambda: bool(world.problems))
        assert world.problems[0].startswith("secret_file")
        assert "whsec_not" not in world.problems[0]
        assert world.got == []

    asyncio.run(scene())


def test_webhook_payload_size_is_bounded() -> None:
    """The standard recommends less than 20 kB, and some receivers reject larger payloads."""
    error = JobError("exception", "é" * 50_000, traceback="line\n" * 50_000)
    stages = [StageStatus(StageName(f"{n}-map"), TaskKind.MAP, 3, 0, 0, {"started": 3}) for n in range(500)]
    params = {f"name{n}": "x" * 100 for n in range(1_000)}
    status = msgspec.structs.replace(STATUS, error=error, stages=stages, params=params, command="y" * 100_000)
    body = webhook_body(Notification("oncall", JOB, "failed", 1), status, "")
    assert len(body) <= BYTES_MAX
    assert json.loads(body)["data"]["error"]["traceback"].endswith("line\n")


def test_lineage_names_start_with_a_slash_only_on_file_systems() -> None:
    assert dataset("hdfs://node:8020/a/b") == {"namespace": "hdfs://node:8020", "name": "/a/b"}
    assert dataset("s3://bucket/a/b") == {"namespace": "s3://bucket", "name": "a/b"}


def test_lineage_names_a_sqlite_table_within_its_file() -> None:
    assert dataset("sqlite:////data/a#1.db#my%23table") == {"namespace": "sqlite:////data/a#1.db", "name": "my#table"}
