"""A cache of the artifacts that attempts need. Each artifact is fetched once for all attempts.

plan, code           ── /blobs/<hash>, fetched from a master ──► a file, verified against its hash
large blobs          ── streamed from a master ──► a file, verified against its hash
one task's split     ── a call to any master ──► a file that its slot reads
MapOutputs, Winners  ── a call to the leader ──► a file that slots read, or inline in their message

MapOutputs tells where the output of each task of a stage is. Winners lists the attempts whose files get published.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, TypeVar

import msgspec

from jobrunner.data.storage.record_files import verified_record
from jobrunner.engine.planner.plan import JobPlan, decode_plan
from jobrunner.engine.runtime.ipc import EncodedOutputs
from jobrunner.protocol.client import SMALL_BLOB_BYTES
from jobrunner.protocol.map_outputs import MapOutputsReader
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.transfer import BlobId, link_copy
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import (
    BlobRecord,
    GetBlobRecord,
    GetMapOutputs,
    GetWinners,
    MapOutputs,
    MapOutputsPart,
    Start,
    Winners,
)
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, RequestRefused
from jobrunner.support.ids import Hash, JobId, StageName
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import make_directories, write_atomically
from jobrunner.worker.core.attempts import requests_of
from jobrunner.worker.directory import Directory, blob_file, encode_outputs, split_file, store_blob

T = TypeVar("T")
Key = TypeVar("Key")

# Maximum concurrent fetches. Each uses its own connection.
_FETCHES_MAX = 8

# Maximum concurrent downloads of large blobs. A separate limit keeps them from delaying plans.
_DOWNLOADS_MAX = 4


class _OutputLocations(msgspec.Struct, frozen=True):
    reader: MapOutputsReader
    lock: asyncio.Lock  # Held during an update.


class ArtifactCache:
    """A cache that holds plans and small MapOutputs or Winners ("outputs") in memory, and everything else in files.

    Methods raise MasterClient's errors, OSError on disk failure, and CorruptData.
    """

    def __init__(
        self,
        directory: Directory,
        masters: MasterClient,
        settings: Settings,
        cluster_dir: str,
        *,
        in_use: Callable[[], Iterable[GetMapOutputs | GetWinners]],
    ) -> None:
        """Create the cache. `in_use` returns the requests whose responses must not be evicted."""
        self._in_use = in_use
        self._cluster_dir = cluster_dir
        self._directory = directory
        self._masters = masters
        self._bytes_max = settings.limits.job_bytes_max
        self._timeout_s = settings.limits.call_timeout_ms / 1000
        self._plans: dict[Hash, JobPlan] = {}
        self._files: dict[tuple[str, Hash], str] = {}  # Blob paths, by kind and name.
        self._large_blobs: dict[JobId, set[Hash]] = {}  # The large blobs that each job has requested.
        self._outputs: dict[GetMapOutputs | GetWinners, EncodedOutputs] = {}
        self._locations: dict[tuple[JobId, StageName], _OutputLocations] = {}
        self._fetch_semaphore = asyncio.Semaphore(_FETCHES_MAX)
        self._download_semaphore = asyncio.Semaphore(_DOWNLOADS_MAX)
        self._fetching: dict[object, asyncio.Task[Any]] = {}

    def cached_plan(self, plan: Hash) -> JobPlan | None:
        return self._plans.get(plan)

    async def plan(self, job: JobId, plan: Hash) -> JobPlan:
        if plan not in self._plans:
            path = await self._plan_file(job, plan)
            # Another attempt may have waited for the same fetch.
            if plan not in self._plans:
                with open(path, "rb") as file:
                    self._plans[plan] = decode_plan(file.read())
        return self._plans[plan]

    async def _plan_file(self, job: JobId, plan: Hash) -> str:
        """Fetch a plan as an ordinary blob, or else as a large blob. The worker does not know which it is."""
        try:
            return await self.blob(plan)
        except (RequestRefused, ClusterUnavailable) as error:
            try:
                return await self.large_blob(job, plan)
            except RequestRefused:
                raise error from None

    async def large_blob(self, job: JobId, blob: Hash) -> str:
        self._large_blobs.setdefault(job, set()).add(blob)
        return await self._get_or_fetch(self._files, ("large", blob), lambda: self._fetch_large(BlobId(job, blob)))

    async def fetch_listing(self, start: Start, plan: JobPlan) -> None:
        """Fetch what an attempt needs of the list of files and splits, if the list is too long for the plan."""
        listing = plan.listing
        if listing is None:
            return
        if start.kind is TaskKind.PUBLISH:
            await self.large_blob(plan.job, listing.whole)
        if not plan.reads_split(start.attempt):
            return
        number = plan.split_index(start.attempt)
        # The journal describes the run for `resume`. Few copies are needed, so only splits 0, 1, 2, 4, 8... fetch it.
        if listing.journal is not None and number.bit_count() <= 1:
            await self.large_blob(plan.job, listing.journal)
        record = await self._fetch_record(GetBlobRecord(job=plan.job, blob=listing.splits, number=number))
        path = split_file(self._directory, start.attempt)
        make_directories(os.path.dirname(path), levels=1)
        write_atomically(path, record, sync_file=False, sync_name=False)

    async def _fetch_record(self, request: GetBlobRecord) -> bytes:
        stored = bytearray()
        while True:
            async with self._fetch_semaphore:
                part = await self._masters.call_any(msgspec.structs.replace(request, offset=len(stored)))
            assert isinstance(part, BlobRecord), part
            stored += part.data
            if not part.more:
                return verified_record(bytes(stored))

    async def blob(self, blob: Hash, *, size: int = 0) -> str:
        """Return the path of a blob from the replicated log. `size` is 0 if it is unknown."""
        return await self._get_or_fetch(self._files, ("blob", blob), lambda: self._fetch_blob(blob, size))

    def cached_outputs(self, start: Start) -> tuple[EncodedOutputs, ...] | None:
        try:
            return tuple(self._outputs[request] for request in requests_of(start))
        except KeyError:
            return None

    async def load_outputs(self, start: Start) -> None:
        """Cache the MapOutputs of each edge of an attempt, or the Winners that it publishes."""
        for request in requests_of(start):
            await self._get_or_fetch(self._outputs, request, partial(self._fetch_outputs, request))

    async def map_outputs(self, job: JobId, stage: StageName) -> MapOutputs:
        """Return the leader's current locations of a stage's outputs. Only what has changed is transferred."""
        locations = self._locations_of(job, stage)
        async with locations.lock:
            return await self._update(locations.reader, version=0)

    def known_map_outputs(self, job: JobId, stage: StageName) -> MapOutputs | None:
        """Return the locations that the leader sent last, if any."""
        locations = self._locations.get((job, stage))
        if locations is None:
            return None
        return locations.reader.outputs

    def keep_latest(self, job: JobId, stage: StageName, outputs: MapOutputs) -> EncodedOutputs:
        """Encode a result of `map_outputs` for slots. Each call reuses one path, so earlier references stay valid."""
        return encode_outputs(self._directory, job, f"outputs-{stage}-latest", outputs)

    def plan_of(self, job: JobId) -> JobPlan | None:
        return next((plan for plan in self._plans.values() if plan.job == job), None)

    def jobs(self) -> set[JobId]:
        return {plan.job for plan in self._plans.values()}

    def forget(self, job: JobId, running: set[JobId]) -> list[Hash]:
        """Evict a job's artifacts and return the blobs that are now unused. `running` jobs have attempts here."""
        candidates = self._large_blobs.pop(job, set())
        for plan in [plan for plan, cached in self._plans.items() if cached.job == job]:
            candidates |= {plan, self._plans.pop(plan).code}

        # If every running job's plan is cached, any blob that no plan uses can be dropped.
        if running <= self.jobs():
            candidates |= {name for _, name in self._files}
        used_blobs = set(self._plans) | {cached.code for cached in self._plans.values()}
        used_blobs.update(*self._large_blobs.values())
        for blob in candidates - used_blobs:
            self._files.pop(("blob", blob), None)
            self._files.pop(("large", blob), None)
            if fetching := self._fetching.pop(("large", blob), None):
                fetching.cancel()
        for key in [key for key in self._outputs if key.job == job]:
            del self._outputs[key]
        self._locations = {key: locations for key, locations in self._locations.items() if key[0] != job}
        return sorted(candidates - used_blobs)

    async def _fetch_blob(self, blob: Hash, size: int) -> str:
        # A small blob comes with its job, which a follower may not have applied yet.
        is_small = size <= SMALL_BLOB_BYTES
        async with self._fetch_semaphore:
            data = await self._masters.fetch(f"/blobs/{blob}", bytes_max=self._bytes_max, leader_first=is_small)
        return store_blob(self._directory, blob, data)

    async def _fetch_large(self, blob: BlobId) -> str:
        path = blob_file(self._directory, blob.hash)
        make_directories(os.path.dirname(path), levels=1)
        await self.download(blob, path)
        return path

    async def download(self, blob: BlobId, path: str) -> None:
        """Store a large blob at `path`, without caching it. Hard-link a local master's copy if there is one."""
        async with self._download_semaphore:
            if not await asyncio.to_thread(link_copy, self._cluster_dir, blob, path, verifies=True):
                await self._masters.download_blob(blob, path)

    async def _fetch_outputs(self, request: GetMapOutputs | GetWinners) -> EncodedOutputs:
        if isinstance(request, GetWinners):
            return encode_outputs(self._directory, request.job, "winners", await self._fetch_winners(request))
        locations = self._locations_of(request.job, request.stage)
        async with locations.lock:
            outputs = locations.reader.outputs
            if outputs is None or outputs.version < request.version:
                outputs = await self._update(locations.reader, request.version)
        self._evict_older(request)
        return encode_outputs(self._directory, request.job, f"outputs-{request.stage}-{request.version}", outputs)

    def _locations_of(self, job: JobId, stage: StageName) -> _OutputLocations:
        if (job, stage) not in self._locations:
            self._locations[job, stage] = _OutputLocations(MapOutputsReader(job, stage), asyncio.Lock())
        return self._locations[job, stage]

    async def _update(self, reader: MapOutputsReader, version: int) -> MapOutputs:
        await update_locations(self._masters, reader, version, timeout_s=self._timeout_s)
        assert reader.outputs is not None
        return reader.outputs

    async def _fetch_winners(self, request: GetWinners) -> Winners:
        result = await self._masters.call(request)
        assert isinstance(result, Winners), result
        while result.more:
            page = await self._masters.call(msgspec.structs.replace(request, offset=len(result.winners)))
            assert isinstance(page, Winners), page
            result = Winners(result.winners + page.winners, result.counters, page.more)
        return result

    def _evict_older(self, new: GetMapOutputs) -> None:
        """Evict the unused older versions of a stage's locations, which would accumulate as outputs are lost."""
        same_job = (old for old in self._outputs if isinstance(old, GetMapOutputs) and old.job == new.job)
        older = {old for old in same_job if old.stage == new.stage and old.version < new.version}
        if not older:
            return
        for other in older.difference(self._in_use()):
            evicted = self._outputs.pop(other)
            if evicted.file:
                # If this fails, the file is deleted with the job.
                with contextlib.suppress(OSError):
                    os.unlink(evicted.file)

    async def _get_or_fetch(self, cache: dict[Key, T], key: Key, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return an artifact, coalescing concurrent fetches. If the fetch fails, all waiters get the error."""
        if key in cache:
            return cache[key]
        task: asyncio.Task[T] | None = self._fetching.get(key)
        if task is None:
            task = self._fetching[key] = asyncio.create_task(self._fetch(cache, key, fetch))
            # Mark the exception as retrieved, since there may be no waiter left.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(task)

    async def _fetch(self, cache: dict[Key, T], key: Key, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        try:
            cache[key] = await fetch()
            return cache[key]
        finally:
            # Otherwise it was cancelled and removed.
            if self._fetching.get(key) is asyncio.current_task():
                del self._fetching[key]


async def update_locations(masters: MasterClient, reader: MapOutputsReader, version: int, *, timeout_s: float) -> None:
    """Update a copy of a stage's locations to at least `version`. Raises MasterClient's errors.

    The first request goes to the leader. To reduce the leader's load, further parts come from a follower. If the
    follower's encoding differs, the reader starts over with that encoding. If the follower fails or does not respond
    within `timeout_s`, the remaining parts come from the leader.
    """
    follower = None
    has_chosen_follower = False
    while True:
        request = reader.request(version)
        if request.offset and not has_chosen_follower:
            follower = masters.any_follower()
            has_chosen_follower = True
        if follower is None:
            part = await masters.call(request)
        else:
            try:
                part = await follower.call(msgspec.structs.replace(request, stale=True), timeout_s)
            except JobrunnerError:
                # It may be down or behind.
                follower = None
                continue
        assert isinstance(part, MapOutputsPart), part
        if reader.add(part):
            return
