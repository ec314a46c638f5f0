"""Serves a Door at an address of its own: `web.listen` of a master, or the user's loopback for `jobrunner ui`.

Here browsers need no certificate of the cluster. No request of the cluster's own processes is answered.
"""

import asyncio
import logging
import ssl
from pathlib import Path

from aiohttp import web

from jobrunner.errors import SpecError
from jobrunner.host import pages_address
from jobrunner.rpc.address import join_address
from jobrunner.rpc.listener import Listener
from jobrunner.rpc.server import bind, http_logger
from jobrunner.spec.settings import WebSection
from jobrunner.web.door import Door

logger = logging.getLogger(__name__)

_NOBODY_S = 60.0  # Who has not signed in for so long is disconnected. Browsers connect again by themselves.
_CLOSE_S = 0.1
_RENEW_S = 60.0
_RETRY_S = 10.0


class PageServer:
    def __init__(self, door: Door) -> None:
        self._door = door
        self._runner: web.AppRunner | None = None
        self._listener: Listener | None = None

    async def start(self, host: str, port: int, *, shared: bool = False, context: ssl.SSLContext | None = None) -> str:
        """Listen, and return "host:port". Port 0 lets the system choose. For `shared` see `bind`. Raises SpecError."""
        sock = bind(host, port, shared=shared)
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._door.answer)
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, shutdown_timeout=_CLOSE_S, logger=http_logger
        )
        await self._runner.setup()
        assert self._runner.server is not None
        listener = Listener(sock, self._runner.server, authenticate_s=_NOBODY_S, context=context)
        self._door.let_in.append(lambda request: listener.authenticated(request.protocol))
        self._listener = listener
        listener.start()
        return join_address(*sock.getsockname()[:2])

    async def stop(self) -> None:
        if self._listener is not None:
            await self._listener.stop()
        if self._runner is not None:
            await self._runner.cleanup()


class TeamPages:
    """Serves pages at `web.listen` until `close`.

    Masters of one machine share the port, so it answers as long as one of them lives. A certificate that is replaced on
    disk is used within a minute.
    """

    def __init__(self, door: Door, section: WebSection) -> None:
        self._server = PageServer(door)
        self._section = section
        self._task = asyncio.create_task(self._serve())

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self._server.stop()

    async def _serve(self) -> None:
        section, context = self._section, None
        address = pages_address(section)
        assert address is not None, "web.listen is not set"
        # A taken port or a missing file must not end a master: the cluster's work does not depend on its pages.
        said = ""
        while True:
            try:
                if section.tls_cert:
                    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                    _load(context, section)
                bound = await self._server.start(*address, shared=True, context=context)
                break
            except SpecError as error:
                if str(error) != said:
                    said = str(error)
                    logger.error("no pages at web.listen yet: %s", said)
                await asyncio.sleep(_RETRY_S)
        logger.info("serves pages at %s://%s", "https" if context else "http", bound)
        await self._renew(context)

    async def _renew(self, context: ssl.SSLContext | None) -> None:
        loaded = _version(self._section)
        while context is not None:
            await asyncio.sleep(_RENEW_S)
            if (found := _version(self._section)) != loaded:
                try:
                    _load(context, self._section)
                    loaded = found
                    logger.info("uses the new certificate %s", self._section.tls_cert)
                except SpecError as error:  # Maybe only one of the two files is new yet.
                    logger.warning("keeps the old certificate: %s", error)


def _load(context: ssl.SSLContext, section: WebSection) -> None:
    try:
        context.load_cert_chain(section.tls_cert, section.tls_key)
    except OSError as error:  # This includes errors of ssl.
        files = f"{section.tls_cert} and {section.tls_key}"
        raise SpecError(f"web.tls_cert, web.tls_key: {files} cannot be used: {error.strerror or error}") from None


def _version(section: WebSection) -> list[int]:
    files = (Path(section.tls_cert), Path(section.tls_key))
    return [file.stat().st_mtime_ns if file.exists() else 0 for file in files]
