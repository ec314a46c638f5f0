"""Fetches what attempts need before they can run, each thing once for all attempts.

    plan, code           ── GET /blobs/<hash> from a master ──► a file, checked against its hash
    MapOutputs, Winners  ── a call to the leader ──► a file that slots read, or a part of their message

Small ones come with the instruction and are not fetched.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import msgspec

from jobrunner.errors import Unavailable
from jobrunner.ids import Hash, JobId, SessionId
from jobrunner.planner.plan import JobPlan, blob_hash, decode_plan
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import (
    BlockOwner,
    GetMapOutputs,
    GetWinners,
    Instruct,
    MapDone,
    MapOutputs,
    Start,
    Winners,
)
from jobrunner.rpc.client import MasterClient
from jobrunner.runtime.ipc import Outputs
from jobrunner.spec.settings import Settings
from jobrunner.worker.core.attempts import outputs_here
from jobrunner.worker.directory import Directory, blob_file, keep_blob, keep_outputs, load_blob

T = TypeVar("T")
Key = tuple[str, ...]  # Kind and name.

_FETCHES_MAX = 8  # At the same time. Each one has a connection of its own.


class ArtifactCache:
    """Keeps plans and short outputs in memory, and all else in files.

    Its methods raise the errors of MasterClient, OSError if the disk fails, and CorruptData.
    """

    def __init__(self, directory: Directory, masters: MasterClient, settings: Settings) -> None:
        self._directory = directory
        self._masters = masters
        self._bytes_max = settings.limits.job_bytes_max
        self._plans: dict[Hash, JobPlan] = {}
        self._files: dict[Key, str] = {}  # Of blobs.
        self._outputs: dict[Key, Outputs] = {}
        self._may_fetch = asyncio.Semaphore(_FETCHES_MAX)
        self._fetching: dict[Key, asyncio.Task[Any]] = {}

    def cached_plan(self, plan: Hash) -> JobPlan | None:
        return self._plans.get(plan)

    async def plan(self, plan: Hash) -> JobPlan:
        cached = self._plans.get(plan)
        if cached is None:
            with open(await self.blob(plan), "rb") as file:
                cached = self._plans.setdefault(plan, decode_plan(file.read()))
        return cached

    async def blob(self, blob: Hash) -> str:
        """Return the file of a blob."""
        return await self._once(self._files, ("blob", blob), lambda: self._fetch_blob(blob))

    def cached_outputs(self, start: Start) -> Outputs | None:
        """Return the same as `outputs` if no fetch is necessary, else None."""
        key = _outputs_key(start)
        return Outputs() if key is None else self._outputs.get(key)

    async def outputs(self, start: Start) -> Outputs:
        """Return the MapOutputs that the attempt reads, or the Winners that it publishes, if any."""
        key = _outputs_key(start)
        if key is None:
            return Outputs()
        job = start.attempt.job
        if start.reads:
            question: GetMapOutputs | GetWinners = GetMapOutputs(job, start.reads, start.version)
        else:
            question = GetWinners(job)
        return await self._once(self._outputs, key, lambda: self._fetch_outputs(key, question))

    def keep_piggyback(self, message: Instruct) -> None:
        """Keep what came with an instruction. If the disk fails, it is fetched later."""
        with contextlib.suppress(OSError):
            for blob in message.blobs:
                name = blob_hash(blob)
                if ("blob", name) not in self._files:
                    self._files[("blob", name)] = keep_blob(self._directory, name, blob)
            for start in message.items:
                if isinstance(start, Start) and start.token in message.answers and (key := _outputs_key(start)):
                    self._outputs[key] = self._keep_outputs(key, message.answers[start.token])

    def keep_source(self, start: Start, done: MapDone, session: SessionId, address: str) -> None:
        """Keep where an attempt finds its input, which was made here. If the disk fails, it is fetched later."""
        key, owner = _outputs_key(start), BlockOwner(session, self._directory.uuid, address)
        if key is not None:
            with contextlib.suppress(OSError):
                self._outputs[key] = self._keep_outputs(key, outputs_here(start, done, owner))

    def jobs(self) -> set[JobId]:
        """Jobs whose plans are here."""
        return {plan.job for plan in self._plans.values()}

    def forget(self, job: JobId, running: set[JobId]) -> list[Hash]:
        """Drop a job's artifacts. Return the blobs that no other job here uses. `running`: the jobs with attempts."""
        dropped: set[Hash] = set()
        for plan in [plan for plan, kept in self._plans.items() if kept.job == job]:
            dropped |= {plan, self._plans.pop(plan).code}
        if running <= self.jobs():  # All needed blobs are known. Others came for attempts that never read them.
            dropped |= {Hash(name) for _, name in self._files}
        used = {kept.code for kept in self._plans.values()} | set(self._plans)
        for blob in dropped - used:
            self._files.pop(("blob", blob), None)
        for key in [key for key in self._outputs if key[1] == job]:
            del self._outputs[key]
        return sorted(dropped - used)

    async def _fetch_blob(self, blob: Hash) -> str:
        if load_blob(self._directory, blob) is not None:
            return blob_file(self._directory, blob)
        async with self._may_fetch:
            data = await self._masters.fetch(f"/blobs/{blob}", bytes_max=self._bytes_max)
        return keep_blob(self._directory, blob, data)

    async def _fetch_outputs(self, key: Key, question: GetMapOutputs | GetWinners) -> Outputs:
        page = whole = await self._masters.call(question)
        while isinstance(page, MapOutputs | Winners) and page.more:
            page = await self._masters.call(msgspec.structs.replace(question, offset=_rows(whole)))
            whole = _join(whole, page)
        return self._keep_outputs(key, whole)

    def _keep_outputs(self, key: Key, outputs: msgspec.Struct) -> Outputs:
        return keep_outputs(self._directory, JobId(key[1]), "-".join((key[0], *key[2:])), outputs)

    async def _once(self, kept: dict[Key, T], key: Key, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return an artifact, fetched once for all callers. If the fetch fails, all present callers get the error."""
        if key in kept:
            return kept[key]
        task: asyncio.Task[T] | None = self._fetching.get(key)
        if task is None:
            task = self._fetching[key] = asyncio.create_task(self._fetch(kept, key, fetch))
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # No caller may be left.
        return await asyncio.shield(task)

    async def _fetch(self, kept: dict[Key, T], key: Key, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        try:
            kept[key] = await fetch()
            return kept[key]
        finally:
            del self._fetching[key]


def _outputs_key(start: Start) -> Key | None:
    """Return the key of the outputs that an attempt needs, or None."""
    if start.reads:
        return ("outputs", start.attempt.job, start.reads, str(start.version))
    if start.kind is TaskKind.PUBLISH:
        return ("winners", start.attempt.job)
    return None


def _rows(answer: msgspec.Struct) -> int:
    if isinstance(answer, MapOutputs):
        return len(answer.owner)
    return len(answer.winners) if isinstance(answer, Winners) else 0


def _join(whole: msgspec.Struct, page: msgspec.Struct) -> msgspec.Struct:
    """Join an answer and its next page. Raises Unavailable, so that the agent asks again, if it has changed between."""
    if isinstance(whole, Winners) and isinstance(page, Winners):
        return Winners(whole.winners + page.winners, whole.counters, page.more)
    assert isinstance(whole, MapOutputs) and isinstance(page, MapOutputs), page
    if page.version != whole.version:
        raise Unavailable("map outputs changed while they were asked for")
    numbers = {owner: number for number, owner in enumerate(whole.owners)}
    of_page = [numbers.setdefault(owner, len(numbers)) for owner in page.owners]
    return MapOutputs(
        whole.version,
        list(numbers),
        whole.owner + [of_page[owner] for owner in page.owner],
        whole.attempt + page.attempt,
        whole.token + page.token,
        whole.digest + page.digest,
        whole.bytes + page.bytes,
        page.more,
    )
