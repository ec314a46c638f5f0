"""The HTTP handlers that serve finished work (task output kept for resuming a job) to `resume.stores.WorkerStore`.

    GET /finished?directory=LINEAGE              the names in a lineage's directory, or of all lineages
    GET /finished/LINEAGE?run=RUN&attempt=TOKEN  the record of one attempt; empty if there is none
    GET /finished/LINEAGE/NAME[?start=0&length=N]
    POST /finished/LINEAGE/delete

A lineage is a run and the runs that resume it. They share a directory, whose name starts with a hash of the user.
The agent's server has already authenticated the requests. A personal token gives access only to its user's work.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable

from aiohttp import web

from jobrunner.engine.resume.records import encode_records
from jobrunner.engine.resume.retention import expire
from jobrunner.engine.resume.stores import FILE, LINEAGE, ROUTE, DirectoryStore, scope_of
from jobrunner.protocol.rpc.http import GRANT, open_to
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.support.settings.structs import ResumeSection

_NUMBER = re.compile(r"[0-9]{1,18}")


def finished_work_routes(root: str, limits: ResumeSection) -> list[web.RouteDef]:
    store = DirectoryStore(root)

    def names(request: web.Request) -> web.StreamResponse:
        if directory := request.query.get("directory"):
            return web.json_response(store.names(_lineage(request, directory)))
        expire(root, limits)
        return web.json_response([name for name in store.names() if _is_visible(request, name)])

    def record(request: web.Request) -> web.StreamResponse:
        lineage = _lineage(request)
        token = int(_checked(request.query.get("attempt"), _NUMBER))
        task = store.find_in_journals(lineage, request.query.get("run", ""), token)
        return web.Response(body=encode_records(task) if task else b"")

    def file(request: web.Request) -> web.StreamResponse:
        name = f"{_lineage(request)}/{_checked(request.match_info['name'], FILE)}"
        path = f"{root}/{name}"
        if "length" in request.query:
            start = int(_checked(request.query.get("start"), _NUMBER))
            length = int(_checked(request.query["length"], _NUMBER))
            return web.Response(body=store.read(name, start, min(length, os.path.getsize(path))))

        # Raise any error here, where `_in_thread` converts it to an HTTP status.
        os.stat(path)
        return web.FileResponse(path)

    def delete(request: web.Request) -> web.StreamResponse:
        store.delete(_lineage(request))
        return web.Response()

    return [
        web.get(ROUTE, _in_thread(names)),
        web.get(ROUTE + "/{lineage}", _in_thread(record)),
        web.get(ROUTE + "/{lineage}/{name}", _in_thread(file)),
        web.post(ROUTE + "/{lineage}/delete", _in_thread(delete)),
    ]


def _lineage(request: web.Request, name: str = "") -> str:
    lineage = _checked(name or request.match_info["lineage"], LINEAGE)
    if not _is_visible(request, lineage):
        raise FileNotFoundError(lineage)
    return lineage


def _is_visible(request: web.Request, lineage: str) -> bool:
    return GRANT not in request or lineage.startswith(scope_of(request[GRANT].user))


def _checked(text: str | None, pattern: re.Pattern[str]) -> str:
    if text is None or not pattern.fullmatch(text):
        raise ValueError(text)
    return text


def _in_thread(
    handle: Callable[[web.Request], web.StreamResponse],
) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """Run a handler in a thread, so that a slow disk does not delay heartbeats."""

    async def respond(request: web.Request) -> web.StreamResponse:
        try:
            return await asyncio.to_thread(handle, request)
        except ValueError:
            return web.Response(status=400, text="invalid name or number\n")
        except FileNotFoundError:
            return web.Response(status=404)
        except OSError as error:
            return web.Response(status=500, text=f"{error.strerror}\n")

    return open_to(AccessRole.SUBMIT, respond)
