"""REST: what a program gets for what it asks."""

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import StreamReader
from aiohttp.test_utils import make_mocked_request

from jobrunner.ids import JobId
from jobrunner.protocol.client import ExternalLockStatus, JobState, KillJob
from jobrunner.protocol.views import Changes, JobChange
from jobrunner.web.app import BUSY_MAX, App
from jobrunner.web.authorization import Caller, WebRole
from jobrunner.web.events import events_of
from jobrunner.web.openapi import document
from jobrunner.web.rest import TABLE
from jobrunner.web.trace import Bar, Tracks
from tests.support.cli_fakes import JOB, FakeMasters, failed_attempt, status_of
from tests.support.web_fakes import FakeSource

ROOT = Path(__file__).parents[3]


def respond(
    path: str,
    source: FakeSource | None = None,
    *,
    method: str = "GET",
    role: WebRole = WebRole.VIEW,
    user: str = "",
    body: bytes = b"",
) -> Any:
    async def main() -> Any:
        payload = StreamReader(Mock(_reading_paused=False), 2**16)
        payload.feed_data(body)
        payload.feed_eof()
        request = make_mocked_request(method, path, payload=payload)
        return await App(source or FakeSource()).answer(request, Caller(role, user))

    return asyncio.run(main())


def ask(path: str, source: FakeSource | None = None, **more: Any) -> tuple[int, Any]:
    """Return status and JSON of the answer."""
    answer = respond(path, source, **more)
    return answer.status, json.loads(answer.body)


def with_job(state: JobState = JobState.RUNNING) -> FakeSource:
    return FakeSource(FakeMasters(jobs={JOB: status_of(state)}))


def test_a_job_is_found_by_its_id_in_both_forms() -> None:
    """Lineage and traces know the same number as a uuid."""
    for id in (JOB, "00000000-0000-0000-0000-00000000004d"):
        status, job = ask(f"/api/v1/jobs/{id}", with_job())
        assert (status, job["id"], job["state"]) == (200, JOB, "running")


def test_lists_say_where_they_go_on() -> None:
    """Else a program takes the first page for all."""
    assert ask("/api/v1/jobs?limit=1&state=running&state=failed", with_job())[1]["next"] is None


def test_an_error_says_who_can_mend_it_and_how() -> None:
    """Programs look at `kind`, people read `detail`."""
    status, problem = ask("/api/v1/jobs/j-0", with_job())
    assert (status, problem["kind"]) == (400, "SpecError")
    assert ask(f"/api/v1/jobs/{JOB}")[1] == {
        "title": "Not Found", "status": 404, "detail": f"no job {JOB}", "kind": "UnknownJob",
    }  # fmt: skip
    for path, found in (("jobs?limit=0", "limit"), ("jobs?colour=red", "colour"), ("jobs?limit=1&limit=2", "limit")):
        status, problem = ask(f"/api/v1/{path}")
        assert status == 400 and found in problem["detail"]
    assert ask("/api/v1/jobs", method="DELETE")[0] == 405
    assert ask("/api/v1/nothing")[0] == 404
    assert ask("/api/v1/jobs", role=WebRole.NONE)[0] == 403


def test_the_committed_description_is_that_of_the_routes() -> None:
    """Clients are made from it. After a change, run `python -m jobrunner.web.rest docs/openapi.json`."""
    assert json.loads((ROOT / "docs/openapi.json").read_text()) == json.loads(document(TABLE))


def test_a_log_says_where_it_comes_from_and_where_it_begins() -> None:
    """A reader who follows it asks for the next piece from there."""
    masters = FakeMasters(jobs={JOB: status_of(JobState.FAILED)}, attempts=[failed_attempt()])
    answer = respond(f"/api/v1/jobs/{JOB}/attempts/map/1/3/log?offset=2", FakeSource(masters, stderr=b"abcdef"))
    assert (answer.status, answer.body, answer.content_type) == (200, b"cdef", "text/plain")
    names = ("from", "offset", "size")
    assert [answer.headers[f"jobrunner-log-{name}"] for name in names] == ["worker", "2", "6"]
    assert ask(f"/api/v1/jobs/{JOB}/attempts/map/1/9/log", FakeSource(masters))[0] == 404


def test_who_may_only_look_changes_nothing() -> None:
    """The page hides its buttons, but a program does not ask the page."""
    for route in TABLE.routes:
        if route.method != "GET":
            path = route.path.replace("{job}", JOB).replace("{worker}", "0").replace("{master}", "0")
            source = with_job()
            assert ask(f"/api/v1{path}", source, method="POST")[0] == 403
            assert source.masters.told == []


def test_a_submitter_kills_only_jobs_of_his_own() -> None:
    """Else one team ends the work of another by mistake."""
    path = f"/api/v1/jobs/{JOB}/kill"
    for user, status in (("ann", 200), ("bob", 403)):
        source = with_job()
        assert ask(path, source, method="POST", role=WebRole.SUBMIT, user=user)[0] == status
        assert (KillJob(JOB, f"killed by {user}") in source.masters.told) == (status == 200)


def test_a_kill_of_a_committing_job_is_refused_only_with_the_lock() -> None:
    """The answer was an error, and the job was killed all the same."""
    for lock, status in (("held", 409), ("waiting", 200)):
        job = msgspec.structs.replace(status_of(JobState.COMMITTING), lock=ExternalLockStatus("", "", lock, 0))
        source = FakeSource(FakeMasters(jobs={JOB: job}))
        assert ask(f"/api/v1/jobs/{JOB}/kill", source, method="POST", role=WebRole.OPERATE)[0] == status


def test_a_body_is_checked_like_a_query() -> None:
    """A reason in the wrong field would be lost."""
    path = f"/api/v1/jobs/{JOB}/kill"
    for body, found in ((b"{", "body"), (b"[]", "body"), (b'{"why": "x"}', "why"), (b'{"job": "x"}', "job")):
        status, problem = ask(path, with_job(), method="POST", role=WebRole.OPERATE, body=body)
        assert status == 400 and found in problem["detail"], problem


def test_events_tell_what_has_changed_and_last_where_to_go_on() -> None:
    """A page that shows one job need not hear of the others."""
    one, two = (JobChange(JobId(f"j-{n}"), 3, JobState.RUNNING, []) for n in (1, 2))
    changes = Changes(9, (one, two), cluster=True)
    assert [kind for kind, _ in events_of(changes)] == ["cluster", "jobs"]
    assert list(events_of(changes, JobId("j-2"))) == [("job", two)]
    assert list(events_of(Changes(9, reset=True))) == [("reset", {})]


def test_attempts_that_overlap_get_tracks_of_their_own() -> None:
    """Perfetto draws two bars of one track over each other."""
    tracks, bars = Tracks(), [Bar(0, 1, 10, "map/0", "map", "done"), Bar(5, 1, 10, "map/1", "map", "done"),
                              Bar(10, 1, 5, "map/2", "map", "done")]  # fmt: skip
    events = [json.loads(event) for bar in bars for event in tracks.events(bar)]
    assert [(event["name"], event["tid"]) for event in events if event["ph"] == "X"] == [
        ("map/0", 0), ("map/1", 1), ("map/2", 0),
    ]  # fmt: skip


def test_too_many_requests_at_once_are_told_to_come_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The masters have other work. Whoever waits for a worker's log takes no turn from those who only ask a master."""
    monkeypatch.setattr("jobrunner.web.app._BUSY_S", 0.01)

    async def main() -> None:
        source, release = with_job(), asyncio.Event()

        async def ask_slowly(message: Any) -> Any:
            await release.wait()
            return await FakeSource.ask(source, message)

        source.ask = ask_slowly  # type: ignore[method-assign]
        app = App(source)

        def respond(path: str) -> "asyncio.Task[Any]":
            return asyncio.create_task(app.answer(make_mocked_request("GET", f"/api/v1/{path}"), Caller(WebRole.VIEW)))

        waiting, served = [respond("cluster")], [respond("jobs") for _ in range(BUSY_MAX)]
        refused = await respond("jobs")
        assert (refused.status, refused.headers["Retry-After"]) == (503, "1")
        release.set()
        assert {answer.status for answer in await asyncio.gather(*waiting, *served)} == {200}

    asyncio.run(main())
