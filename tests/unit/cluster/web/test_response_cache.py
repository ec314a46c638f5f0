"""Clients share responses and events, but never get data older than an event they have seen."""

import asyncio
from typing import Any

import pytest

from jobrunner.cluster.web.api.app import EncodedResponse, ResponseCache
from jobrunner.cluster.web.api.events import EventBatch, batch_after
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import Changes, GetChanges, JobChange, JobHistory, JobHistoryEntry
from jobrunner.support.errors import ClusterUnavailable
from tests.support.fakes.cli import JOB
from tests.support.fakes.web import FakeSource


def test_cached_response_is_used_only_if_as_recent_as_client_index() -> None:
    """Otherwise a page could show a job as running forever, since it does not refetch after the last event."""
    index, made = 7, 0

    async def make() -> EncodedResponse:
        nonlocal made
        made += 1
        await asyncio.sleep(0)
        return EncodedResponse(str(made).encode(), {})

    async def main() -> None:
        nonlocal index
        cache = ResponseCache(lambda: index)
        both = await asyncio.gather(cache.get("a", 7, make), cache.get("a", 5, make))
        assert [one.body for one in both] == [b"1", b"1"]
        assert (await cache.get("b", 7, make)).body == b"2"
        index = 8
        assert (await cache.get("a", 7, make)).body == b"1"
        assert (await cache.get("a", 8, make)).body == b"3"

    asyncio.run(main())


def test_errors_are_not_cached() -> None:
    """The next request may succeed."""

    async def fail() -> EncodedResponse:
        raise ClusterUnavailable("no leader")

    async def make() -> EncodedResponse:
        return EncodedResponse(b"ok", {})

    async def main() -> None:
        cache = ResponseCache(lambda: 7)
        with pytest.raises(ClusterUnavailable):
            await cache.get("a", 7, fail)
        assert (await cache.get("a", 7, make)).body == b"ok"

    asyncio.run(main())


def test_job_history_resumes_from_last_event_id_on_any_master() -> None:
    """All masters number events identically, so the id alone identifies the position."""
    source, history = FakeSource(), [JobHistoryEntry(number, "", "assigned") for number in range(1, 6)]

    async def call(message: Any) -> Any:
        if isinstance(message, GetChanges):
            return Changes(9, (JobChange(JOB, 3, JobState.RUNNING, []),))
        left = [event for event in history if event.number > message.after]
        return JobHistory(JOB, "", left[:2], next=left[1].number if len(left) > 2 else None)

    source.call = call  # type: ignore[method-assign]
    batch = asyncio.run(batch_after(source, JOB, EventBatch([], 4, 2)))
    assert ([event.kind for event in batch.events], batch.id) == (["job", "history", "history"], "9-5")
    assert asyncio.run(batch_after(source, None, EventBatch([], 4))).id == "9"
