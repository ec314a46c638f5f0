"""Delivery of pending notifications, run by the leader.

    outbox ─► due? ─► query the job's status ─► POST ─► 2xx: delivered, otherwise failed ─► RecordNotification

Each sink receives a job's notifications in order. Secret files are reread for every attempt to allow rotation. Only the
status code of a sink's response is stored or logged.
"""

import asyncio
import logging
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import aiohttp
import msgspec

import jobrunner
from jobrunner.master.notifications import openlineage, webhook
from jobrunner.master.notifications.outbox import TRIES_MAX, Notification, NotificationOutbox
from jobrunner.protocol.client import GetJob
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import JobrunnerError, NotLeader, SpecError, UnknownJob
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId
from jobrunner.support.proxies import use_proxy_variables
from jobrunner.support.settings.structs import SinkSection

logger = logging.getLogger(__name__)

BACKOFF_S = (0, 5, 30, 120, 300, 600, 1200, 1200)  # Delay before each attempt, about an hour in total.
_POLL_S = 0.1

# Concurrent requests per sink, so that a hung sink cannot block the others.
_CONCURRENCY_MAX = 4

_POST_TIMEOUT_S = 10.0
_RECORD_RETRY_S = 1.0  # Retry interval for recording a result.
assert len(BACKOFF_S) == TRIES_MAX

Key = tuple[JobId, str, str]  # (job, sink, event) of a notification.


class NotificationSender:
    """Delivery loop that runs until `run` is cancelled or `is_leader` returns False.

    `execute` runs a request on the master. `record` writes a delivery result to the log and may raise NotLeader.
    """

    def __init__(
        self,
        sinks: Mapping[str, SinkSection],
        *,
        outbox: Callable[[], NotificationOutbox],
        is_leader: Callable[[], bool],
        execute: Callable[[msgspec.Struct], Awaitable[msgspec.Struct]],
        record: Callable[[Notification, str], Awaitable[None]],
        now: Callable[[], float],
        output_table: Callable[[JobId], str],
    ) -> None:
        self._output_table = output_table
        self._sinks = sinks
        self._outbox = outbox
        self._is_leader = is_leader
        self._execute = execute
        self._record = record
        self._now = now
        self._due_at: dict[Key, float] = {}
        self._sending: dict[tuple[JobId, str], asyncio.Task[None]] = {}

    async def run(self) -> None:
        uses_tls = any(sink.url.startswith("https:") for sink in self._sinks.values())
        context: ssl.SSLContext | bool = True
        if uses_tls:
            context = await asyncio.to_thread(ssl.create_default_context)  # Blocks while it reads CA certificates.
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=context),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=_POST_TIMEOUT_S),
            headers={"User-Agent": f"jobrunner/{jobrunner.__version__}"},
            middlewares=[use_proxy_variables],
        ) as session:
            try:
                while self._is_leader():
                    self._send_due(session)
                    await asyncio.sleep(_POLL_S)
            finally:
                for task in self._sending.values():
                    task.cancel()
                await asyncio.gather(*self._sending.values(), return_exceptions=True)

    def _send_due(self, session: aiohttp.ClientSession) -> None:
        pending = self._outbox().pending
        now = self._now()
        requests_by_sink = Counter(sink for _, sink in self._sending)
        self._due_at = {key: due_at for key, due_at in self._due_at.items() if key[0] in pending}
        for job, notifications in pending.items():
            seen_sinks: set[str] = set()
            for notification in notifications:
                sink = notification.sink
                if sink not in self._sinks or requests_by_sink[sink] >= _CONCURRENCY_MAX:
                    continue

                # A job's notifications stay in order.
                if sink in seen_sinks or (job, sink) in self._sending:
                    continue
                seen_sinks.add(sink)
                # A new leader restarts the delay, because the times of attempts are not logged.
                due_at = self._due_at.setdefault(_key(notification), now + BACKOFF_S[notification.tries])
                if now >= due_at:
                    self._sending[job, sink] = asyncio.create_task(self._send(session, notification))
                    requests_by_sink[sink] += 1

    async def _send(self, session: aiohttp.ClientSession, notification: Notification) -> None:
        try:
            problem = await self._post(session, notification)
            if not problem:
                failpoint("master.notice.taken")

            while True:
                try:
                    await self._record(notification, problem)
                    break
                except NotLeader:
                    return
                except JobrunnerError as error:
                    # The log is busy. Retry the write to avoid a duplicate delivery.
                    logger.info("notification for %s: %s", notification.sink, error)
                    await asyncio.sleep(_RECORD_RETRY_S)

            if problem:
                logger.warning(
                    "notification %s of %s for %s: %s", notification.event, notification.job, notification.sink, problem
                )
                self._due_at[_key(notification)] = self._now() + BACKOFF_S[min(notification.tries + 1, TRIES_MAX - 1)]
        finally:
            del self._sending[notification.job, notification.sink]

    async def _post(self, session: aiohttp.ClientSession, notification: Notification) -> str:
        """Make one delivery attempt. Return "" on success, or an error description that contains no secrets."""
        sink = self._sinks[notification.sink]
        try:
            secret = ""
            if sink.secret_file:
                secret = await asyncio.to_thread(Path(sink.secret_file).read_text)

            body, headers = await self._body_and_headers(notification, sink, secret.strip())
            async with session.post(sink.url, data=body, headers=headers, allow_redirects=False) as response:
                if 200 <= response.status < 300:
                    return ""
                return f"HTTP status {response.status}"
        except UnknownJob:
            return "the job has been purged"
        except JobrunnerError as error:
            return str(error)
        except TimeoutError:
            return f"no response within {_POST_TIMEOUT_S:g} s"
        except aiohttp.ClientConnectorError as error:
            return f"cannot connect: {error.strerror or type(error).__name__}"
        except aiohttp.ClientError as error:
            # Its message may contain the URL.
            return type(error).__name__
        except (OSError, UnicodeDecodeError) as error:
            return f"secret_file: {getattr(error, 'strerror', None) or type(error).__name__}"
        except Exception as error:
            # A bug. Count it as a failed attempt so that retries stay bounded.
            logger.exception("notification %s of %s for %s", notification.event, notification.job, notification.sink)
            return type(error).__name__

    async def _body_and_headers(
        self, notification: Notification, sink: SinkSection, secret: str
    ) -> tuple[bytes, dict[str, str]]:
        status = await self._execute(GetJob(notification.job, stale=True))
        assert isinstance(status, JobStatus)
        headers = {"Content-Type": "application/json"}
        if sink.kind == "webhook":
            body = webhook.webhook_body(notification, status, sink.ui_url)
            id = webhook.webhook_id(notification)
            seconds = int(time.time())
            headers |= {"webhook-id": id, "webhook-timestamp": str(seconds)}
            if secret:
                headers["webhook-signature"] = webhook.signature(secret, id, seconds, body)
            return body, headers
        if secret:
            headers["Authorization"] = f"Bearer {secret}"
            if "\n" in secret or "\r" in secret:
                raise SpecError("secret_file must contain a single line, but it has several")
        event = openlineage.run_event(notification, status, sink.namespace, output_table=self._output_table(status.id))
        return msgspec.json.encode(event), headers


def _key(notification: Notification) -> Key:
    return notification.job, notification.sink, notification.event
