"""The REST API's responses."""

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import msgspec
import pytest
from aiohttp import StreamReader
from aiohttp.test_utils import make_mocked_request

from jobrunner.cluster.web.access.authorization import Caller
from jobrunner.cluster.web.api.app import CONCURRENT_REQUESTS_MAX, App
from jobrunner.cluster.web.api.events import events_of
from jobrunner.cluster.web.api.openapi import document
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.protocol.client import JobState, KillJob
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.status import Changes, ExternalLockStatus, JobChange
from jobrunner.support.ids import JobId
from tests.support.fakes.cli import JOB, FakeMasters, failed_attempt, status_of
from tests.support.fakes.web import FakeSource

ROOT = Path(__file__).parents[4]


def respond(
    path: str,
    source: FakeSource | None = None,
    *,
    method: str = "GET",
    role: AccessRole = AccessRole.VIEW,
    user: str = "",
    body: bytes = b"",
) -> Any:
    async def main() -> Any:
        payload = StreamReader(Mock(_reading_paused=False), 2**16)
        payload.feed_data(body)
        payload.feed_eof()
        request = make_mocked_request(method, path, payload=payload)
        return await App(source or FakeSource()).handle(request, Caller(role, user))

    return asyncio.run(main())


def ask(path: str, source: FakeSource | None = None, **more: Any) -> tuple[int, Any]:
    """Return the response's status and JSON body."""
    handle = respond(path, source, **more)
    return handle.status, json.loads(handle.body)


def with_job(state: JobState = JobState.RUNNING) -> FakeSource:
    return FakeSource(FakeMasters(jobs={JOB: status_of(state)}))


def test_job_is_found_by_id_or_uuid() -> None:
    """Lineage events use the UUID form."""
    for id in (JOB, "00000000-0000-0000-0000-00000000004d"):
        status, job = ask(f"/api/v1/jobs/{id}", with_job())
        assert (status, job["id"], job["state"]) == (200, JOB, "running")


def test_lists_return_pagination_cursor() -> None:
    """Otherwise a client would mistake the first page for the whole list."""
    assert ask("/api/v1/jobs?limit=1&state=running&state=failed", with_job())[1]["next"] is None


@pytest.mark.parametrize(
    ("search", "count"),
    [("SALES night", 1), ("other night", 0), ("night other", 0), ("n*y [eu]", 1), ("user:ann sales", 1), ("user:an", 0),
     (JOB[:8], 1), ("j-7", 0)],
)  # fmt: skip
def test_search_needs_every_word_in_any_case(search: str, count: int) -> None:
    job = msgspec.structs.replace(status_of(JobState.RUNNING), name="Nightly sales [EU]", user="Ann")
    source = FakeSource(FakeMasters(jobs={JOB: job}))
    assert len(ask(f"/api/v1/jobs?search={quote(search)}", source)[1]["jobs"]) == count


def test_errors_have_status_kind_and_detail() -> None:
    """Programs check `kind`; users read `detail`."""
    status, problem = ask("/api/v1/jobs/j-0", with_job())
    assert (status, problem["kind"]) == (400, "SpecError") and "whole job id" in problem["detail"]
    assert ask(f"/api/v1/jobs/{JOB}")[1] == {
        "title": "Not Found", "status": 404, "detail": f"no job {JOB}", "kind": "UnknownJob",
    }  # fmt: skip
    for path, found in (("jobs?limit=0", "limit"), ("jobs?colour=red", "colour"), ("jobs?limit=1&limit=2", "limit")):
        status, problem = ask(f"/api/v1/{path}")
        assert status == 400 and found in problem["detail"]
    assert ask("/api/v1/jobs", method="DELETE")[0] == 405
    assert ask("/api/v1/nothing")[0] == 404
    assert ask("/api/v1/jobs", role=AccessRole.NONE)[0] == 403


def test_committed_openapi_document_matches_routes() -> None:
    """Clients are generated from it. To update it, run `python -m jobrunner.cluster.web.api.rest docs/openapi.json`."""
    assert json.loads((ROOT / "docs/openapi.json").read_text()) == json.loads(document(TABLE))


def test_log_response_reports_source_and_offset() -> None:
    """A client following the log needs the offset to request the next chunk."""
    masters = FakeMasters(jobs={JOB: status_of(JobState.FAILED)}, attempts=[failed_attempt()])
    handle = respond(f"/api/v1/jobs/{JOB}/attempts/map/1/3/log?offset=2", FakeSource(masters, stderr=b"abcdef"))
    assert (handle.status, handle.body, handle.content_type) == (200, b"cdef", "text/plain")
    names = ("from", "offset", "size")
    assert [handle.headers[f"jobrunner-log-{name}"] for name in names] == ["worker", "2", "6"]
    assert ask(f"/api/v1/jobs/{JOB}/attempts/map/1/9/log", FakeSource(masters))[0] == 404


def test_view_role_cannot_modify_anything() -> None:
    """The web UI hides its buttons, but API clients bypass it."""
    for route in TABLE.routes:
        if route.method != "GET":
            path = route.path.replace("{job}", JOB).replace("{worker}", "0").replace("{master}", "0")
            source = with_job()
            assert ask(f"/api/v1{path}", source, method="POST")[0] == 403
            assert source.masters.received == []


def test_submit_role_can_kill_only_own_jobs() -> None:
    """Otherwise one team could kill another's job by mistake."""
    path = f"/api/v1/jobs/{JOB}/kill"
    for user, status in (("ann", 200), ("bob", 403)):
        source = with_job()
        assert ask(path, source, method="POST", role=AccessRole.SUBMIT, user=user)[0] == status
        assert (KillJob(JOB, f"killed by {user}") in source.masters.received) == (status == 200)


def test_kill_of_committing_job_is_rejected_only_if_lock_is_held() -> None:
    """The response must not be an error if the job is in fact killed."""
    for lock, status in (("held", 409), ("waiting", 200)):
        job = msgspec.structs.replace(status_of(JobState.COMMITTING), lock=ExternalLockStatus("", "", lock, ""))
        source = FakeSource(FakeMasters(jobs={JOB: job}))
        assert ask(f"/api/v1/jobs/{JOB}/kill", source, method="POST", role=AccessRole.OPERATE)[0] == status


def test_body_is_validated_like_query() -> None:
    """A misnamed field would otherwise be silently ignored."""
    path = f"/api/v1/jobs/{JOB}/kill"
    for body, found in ((b"{", "body"), (b"[]", "body"), (b'{"why": "x"}', "why"), (b'{"job": "x"}', "job")):
        status, problem = ask(path, with_job(), method="POST", role=AccessRole.OPERATE, body=body)
        assert status == 400 and found in problem["detail"], problem


def test_events_report_changes_and_end_with_resume_id() -> None:
    """A page that shows one job receives no events for other jobs."""
    one, two = (JobChange(JobId(f"j-{n}"), 3, JobState.RUNNING, []) for n in (1, 2))
    changes = Changes(9, (one, two), cluster=True)
    assert [kind for kind, _ in events_of(changes)] == ["cluster", "jobs"]
    assert list(events_of(changes, JobId("j-2"))) == [("job", two)]
    assert list(events_of(Changes(9, reset=True))) == [("reset", {})]


def test_overload_asks_client_to_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit protects the master's other work. Requests waiting for a worker's log do not count towards it."""
    monkeypatch.setattr("jobrunner.cluster.web.api.app._PERMIT_TIMEOUT_S", 0.01)

    async def main() -> None:
        source, release = with_job(), asyncio.Event()

        async def ask_slowly(message: Any) -> Any:
            await release.wait()
            return await FakeSource.call(source, message)

        source.call = ask_slowly  # type: ignore[method-assign]
        app = App(source)

        def respond(path: str) -> "asyncio.Task[Any]":
            return asyncio.create_task(
                app.handle(make_mocked_request("GET", f"/api/v1/{path}"), Caller(AccessRole.VIEW))
            )

        waiting, served = [respond("cluster")], [respond("jobs") for _ in range(CONCURRENT_REQUESTS_MAX)]
        refused = await respond("jobs")
        assert (refused.status, refused.headers["Retry-After"]) == (503, "1")
        release.set()
        assert {handle.status for handle in await asyncio.gather(*waiting, *served)} == {200}

    asyncio.run(main())
