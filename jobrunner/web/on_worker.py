"""Probes and metrics of a worker, and jobs that it submits for masters: see submission.py. It has no pages."""

import asyncio
import time

from aiohttp import web

from jobrunner.errors import JobrunnerError, SpecError
from jobrunner.protocol.locks import Keys, ReadKeys
from jobrunner.web.door import Door, HealthCheck, refuse
from jobrunner.web.guard import READS, Caller, Guard, WebRole
from jobrunner.web.metrics import METRICS, metrics_answer
from jobrunner.web.submission import PATH, answer_submit
from jobrunner.web.tokens import generation_key
from jobrunner.web.worker_metrics import worker_metrics
from jobrunner.worker.http_server import WorkerParts

_KNOWN_S = 10.0  # A revoked token may still be good for so long.
_ANSWER_S = 2.0
_KNOWN_MAX = 1_000


class PeopleOfWorker:
    """A PeopleHandler: see rpc/people.py."""

    def __init__(self, parts: WorkerParts) -> None:
        self._parts = parts
        self._generations: dict[str, tuple[float, int]] = {}  # By user, with the time of the answer.
        self._submitting = asyncio.Lock()
        config = parts.config
        guard = Guard(
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            host_names=[config.host, config.advertised_host, *config.settings.web.hosts.split(",")],
            generation=self._generation,
        )
        self._door = Door(guard, self._answer, health=self._health, has_page=False)
        self._door.let_in.append(parts.server.let_in)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        return await self._door.answer(request)

    async def close(self) -> None:
        pass

    async def _answer(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        if request.path == METRICS and request.method in READS:
            return await metrics_answer(request, await worker_metrics(self._parts))
        if (request.method, request.path) == ("POST", PATH) and caller.role is WebRole.OPERATE and not caller.user:
            if self._submitting.locked():
                return web.Response(status=503, text="this worker is submitting another job")
            async with self._submitting:
                masters = self._parts.masters.addresses
                status, text = await answer_submit(self._parts.config, masters, await request.read())
                return web.Response(status=status, text=text)
        return refuse(404, SpecError(f"a worker has no {request.path}: ask a master"))

    def _health(self) -> list[HealthCheck]:
        return [
            HealthCheck("event loop", ok=True, vital=True),  # It answers.
            HealthCheck("session", ok=bool(self._parts.core.session)),
        ]

    async def _generation(self, user: str) -> int:
        """Return the generation of a user's tokens.

        If no master answers, it is the last one known: metrics are wanted most while something is wrong.
        """
        asked_at, known = self._generations.get(user, (float("-inf"), 0))
        if time.monotonic() - asked_at < _KNOWN_S:
            return known
        try:
            request = ReadKeys(generation_key(user), exact=True)
            keys = await self._parts.masters.call(request, deadline_s=_ANSWER_S, timeout_s=_ANSWER_S)
        except JobrunnerError:
            return known
        assert isinstance(keys, Keys)
        if len(self._generations) >= _KNOWN_MAX:
            self._generations.clear()
        known = keys.items[0].modified if keys.items else 0
        self._generations[user] = time.monotonic(), known
        return known


def make_handler(parts: WorkerParts) -> PeopleOfWorker:
    return PeopleOfWorker(parts)
