"""The batches of an event stream."""

import asyncio
from typing import Any

from jobrunner.cluster.web.api.events import EventBatch, batch_after
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import Changes, GetChanges, JobChange, JobHistory, JobHistoryEntry
from tests.support.fakes.cli import JOB
from tests.support.fakes.web import FakeSource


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
