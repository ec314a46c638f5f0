"""Server-Sent Events that report changes, at most four times per second.

A stream sends state differences and queues no events, so a slow client uses no extra memory and skips outdated states.

Event ids are log indexes, which are the same on all masters. A client can therefore resume on another master; browsers
send `Last-Event-ID` automatically. If the master does not know what changed since then, it sends `reset`.
"""

import asyncio
import logging
import re
from collections.abc import Iterator

import msgspec
from aiohttp import web
from aiohttp_sse import sse_response

from jobrunner.cluster.web.access.authorization import reauthenticate
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.protocol.client import GetHistory
from jobrunner.protocol.status import Changes, GetChanges, JobHistory
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError
from jobrunner.support.ids import JobId

logger = logging.getLogger(__name__)

STREAMS_MAX = 64
_INTERVAL_S = 0.25
_EVENT_ID = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?")  # See EventBatch.id.
_SEND_TIMEOUT_S = 30.0  # A client that reads nothing for this long is disconnected.


class Event(msgspec.Struct, frozen=True):
    kind: str
    data: str  # JSON


class EventBatch(msgspec.Struct, frozen=True):
    """The next events to send, covering the log up to `index` and the job's history up to event `seen`."""

    events: list[Event]
    index: int
    seen: int = 0

    @property
    def id(self) -> str:
        if self.seen:
            return f"{self.index}-{self.seen}"
        return str(self.index)


class EventStreams:
    """This process's event streams, of which `count` are open.

    All streams send on the same tick, so streams at the same position share the next batch.
    """

    def __init__(self) -> None:
        self.count = 0
        self._tick = 0
        self._next_batches: dict[tuple[JobId | None, str], asyncio.Task[EventBatch]] = {}

    async def serve(self, request: web.Request, source: ApiBackend, job: JobId | None) -> web.StreamResponse:
        """Send events, optionally for one `job`, until the client disconnects or loses its access.

        Raises ClusterUnavailable or UnknownJob.
        """
        if self.count >= STREAMS_MAX:
            raise ClusterUnavailable(f"{STREAMS_MAX} event streams are open: poll for the data instead")

        received = EventBatch([], -1)
        if last := _EVENT_ID.fullmatch(request.headers.get("Last-Event-ID", "")):
            index, seen = last.groups("0")
            received = EventBatch([], int(index), int(seen))
        batch = await self._shared_batch_after(source, job, received)

        self.count += 1
        try:
            async with sse_response(request, sep="\n", send_timeout=_SEND_TIMEOUT_S) as stream:
                while stream.is_connected():
                    for number, event in enumerate(batch.events, 1):
                        # Only the last event has the id, so a client that misses it gets the whole batch again.
                        id = None
                        if number == len(batch.events):
                            id = batch.id
                        await stream.send(event.data, event=event.kind, id=id)
                    await asyncio.sleep(_INTERVAL_S - asyncio.get_running_loop().time() % _INTERVAL_S)
                    batch = await self._shared_batch_after(source, job, batch)
                    await reauthenticate(request)
        except (ConnectionError, TimeoutError, JobrunnerError) as error:
            # The client is gone or will reconnect.
            logger.debug("event stream closed: %s", error)
        finally:
            self.count -= 1
        return stream

    async def _shared_batch_after(self, source: ApiBackend, job: JobId | None, last: EventBatch) -> EventBatch:
        """Return the batch following `last`, shared among the streams that request it on the same tick."""
        tick = int(asyncio.get_running_loop().time() / _INTERVAL_S)
        if tick != self._tick:
            self._tick = tick
            self._next_batches = {}
        key = (job, last.id)
        if key not in self._next_batches:
            self._next_batches[key] = asyncio.create_task(batch_after(source, job, last))
        return await asyncio.shield(self._next_batches[key])


STREAMS = EventStreams()


async def batch_after(source: ApiBackend, job: JobId | None, last: EventBatch) -> EventBatch:
    """Return the batch following `last`. Raises UnknownJob or ClusterUnavailable."""
    changes = await source.call(GetChanges(last.index))
    assert isinstance(changes, Changes)
    events = [Event(kind, _json(data)) for kind, data in events_of(changes, job)]
    seen = last.seen
    while job is not None and events:
        history = await source.call(GetHistory(job, after=seen, stale=True))
        assert isinstance(history, JobHistory)
        if history.events:
            events.append(Event("history", _json({"events": history.events})))
            seen = history.events[-1].number
        if history.next is None:
            break
    return EventBatch(events, changes.index, seen)


def _json(data: object) -> str:
    return msgspec.json.encode(data).decode()


def events_of(changes: Changes, job: JobId | None = None) -> Iterator[tuple[str, object]]:
    """Yield each event's kind and data.

    To avoid stale answers, a client sends its latest event id as the minimum log index of its requests. Only the last
    event of a batch has an id, so the `jobs` event, to which every page of the UI listens, comes last.
    """
    if changes.reset:
        yield "reset", {}
        return
    if job is not None:
        yield from (("job", change) for change in changes.jobs if change.id == job)
        return
    if changes.cluster:
        yield "cluster", {}
    if changes.jobs:
        yield "jobs", {"jobs": changes.jobs}
