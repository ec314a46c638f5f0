"""Server-Sent Events: what has changed, four times a second at most.

A stream sends states, not a queue: each event has what differs from what the stream sent before. So a slow reader costs
no memory, and skips what is out of date.

The id of an event is an index of the log, which all masters count alike. A reader that has lost its master goes on at
another one: browsers send the last id by themselves (`Last-Event-ID`). If this master does not know what has changed
since then, it says `reset`.
"""

import asyncio
import logging
import re
from collections.abc import Iterator

import msgspec
from aiohttp import web
from aiohttp_sse import sse_response

from jobrunner.errors import JobrunnerError, Unavailable
from jobrunner.ids import JobId
from jobrunner.protocol.client import GetHistory, JobHistory
from jobrunner.protocol.views import Changes, GetChanges, history_view
from jobrunner.web.source import Source

logger = logging.getLogger(__name__)

STREAMS_MAX = 64
_PAUSE_S = 0.25
_LAST = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?")  # An id: see News.
_SEND_S = 30.0  # A reader that takes nothing for so long is cut off.


class Event(msgspec.Struct, frozen=True):
    kind: str
    data: str  # JSON


class News(msgspec.Struct, frozen=True):
    """What to send next: all up to the entry `index` of the log, and up to the event `seen` of the job's story."""

    events: list[Event]
    index: int
    seen: int = 0

    @property
    def id(self) -> str:
        return f"{self.index}-{self.seen}" if self.seen else str(self.index)


class EventStreams:
    """The streams of this process. `count` of them are open.

    All of them send at the same moments. So those that have sent the same before share what comes next.
    """

    def __init__(self) -> None:
        self.count = 0
        self._moment = 0
        self._next: dict[tuple[JobId | None, str], asyncio.Task[News]] = {}

    async def serve(self, request: web.Request, source: Source, job: JobId | None) -> web.StreamResponse:
        """Send events until the reader goes away. `job`: only events of this job. Raises Unavailable, UnknownJob."""
        if self.count >= STREAMS_MAX:
            raise Unavailable(f"{STREAMS_MAX} streams of events are open: ask for the data instead, every few seconds")
        last = _LAST.fullmatch(request.headers.get("Last-Event-ID", ""))
        news = await self._after(source, job, News([], int(last[1]), int(last[2] or 0)) if last else News([], -1))
        self.count += 1
        try:
            async with sse_response(request, sep="\n", send_timeout=_SEND_S) as stream:
                while stream.is_connected():
                    for number, event in enumerate(news.events, 1):
                        # Only the last one has the id: who misses it gets all of them again.
                        id = news.id if number == len(news.events) else None
                        await stream.send(event.data, event=event.kind, id=id)
                    await asyncio.sleep(_PAUSE_S - asyncio.get_running_loop().time() % _PAUSE_S)
                    news = await self._after(source, job, news)
        except (ConnectionError, TimeoutError, JobrunnerError) as error:
            logger.debug("a stream of events ends: %s", error)  # Its reader is gone, or will ask again.
        finally:
            self.count -= 1
        return stream

    async def _after(self, source: Source, job: JobId | None, last: News) -> News:
        """Return what has happened since `last`. Streams that ask at the same moment share the answer."""
        moment = int(asyncio.get_running_loop().time() / _PAUSE_S)
        if moment != self._moment:
            self._moment, self._next = moment, {}
        key = (job, last.id)
        if key not in self._next:
            self._next[key] = asyncio.create_task(news_after(source, job, last))
        return await asyncio.shield(self._next[key])


STREAMS = EventStreams()


async def news_after(source: Source, job: JobId | None, last: News) -> News:
    """Return what has happened since `last`. Raises UnknownJob, Unavailable."""
    changes = await source.ask(GetChanges(last.index))
    assert isinstance(changes, Changes)
    events, seen = [Event(kind, _json(data)) for kind, data in events_of(changes, job)], last.seen
    while job is not None and events:
        story = await source.ask(GetHistory(job, after=seen, stale=True))
        assert isinstance(story, JobHistory)
        if story.events:
            events.append(Event("story", _json({"events": history_view(job, story).events})))
            seen = story.events[-1].number
        if not story.more:
            break
    return News(events, changes.index, seen)


def _json(data: object) -> str:
    return msgspec.json.encode(data).decode()


def events_of(changes: Changes, job: JobId | None = None) -> Iterator[tuple[str, object]]:
    """Yield the kind and the data of each event. Readers know from the id of the last one how new an answer must be.

    So `jobs` comes last: all pages listen to it.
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
