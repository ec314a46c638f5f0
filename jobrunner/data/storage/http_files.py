"""Reading files from web servers, using the session and options of fsspec's HTTP filesystem.

fsspec's own reads do not detect a server that ignores `Range` and sends the whole file, and its `info` reports every
failure as a missing file. All functions here raise OSError, including for truncated responses.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Awaitable, Callable
from typing import IO, TYPE_CHECKING, Any, TypeVar, cast

from jobrunner.data.storage.object_store import Info, check_decodable
from jobrunner.data.storage.retries import BUSY_STATUSES, TRANSIENT_STATUSES, TransientError
from jobrunner.data.storage.urls import shown_url

if TYPE_CHECKING:
    from aiohttp import ClientResponse
    from fsspec.implementations.http import HTTPFileSystem

T = TypeVar("T")
_CONNECT_TIMEOUT_S = 30

# Per read; a download as a whole has no timeout.
_READ_TIMEOUT_S = 300

_CONTENT_RANGE = re.compile(r"bytes (?:(?P<start>\d+)-\d+|\*)/(?P<size>\d+)")
_ERRNOS = {401: errno.EACCES, 403: errno.EACCES, 404: errno.ENOENT, 410: errno.ENOENT}
_PARTIAL_CONTENT = 206
_RANGE_NOT_SATISFIABLE = 416


def info(filesystem: HTTPFileSystem, url: str) -> dict[str, Any]:
    """Return the fields of fsspec's `info`, plus `has_ranges`, `is_index` and `may_be_index`.

    An index is a web page that lists a directory.
    Requests the first byte, because only that shows whether ranges work, and because signed URLs do not allow HEAD.
    """

    async def describe(response: ClientResponse) -> dict[str, Any]:
        content_range = _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", ""))
        size = response.content_length
        if response.status == _PARTIAL_CONTENT:
            size = int(content_range["size"]) if content_range else None
            await response.read()  # Frees the connection for the next request.
        elif response.status == _RANGE_NOT_SATISFIABLE:
            size = 0

        has_ranges = response.status == _PARTIAL_CONTENT
        is_html = response.content_type == "text/html"
        path = response.url.path
        return {
            "name": url,
            "type": "file",
            "size": size,
            # Without range support the file may be generated, with a new version for each request.
            "ETag": has_ranges and _version_of(response),
            "has_ranges": has_ranges,
            "is_index": is_html and path.endswith("/"),
            "may_be_index": path.endswith("/") or (is_html and not path.endswith((".html", ".htm"))),
        }

    return _get(filesystem, url, describe, {"Range": "bytes=0-0"})


def read_range(filesystem: HTTPFileSystem, url: str, *, start: int, end: int) -> tuple[bytes, Info]:
    """Return bytes [start, end) of a file, or fewer at EOF, and its version if the response includes it."""

    async def read(response: ClientResponse) -> tuple[bytes, Info]:
        if response.status == _RANGE_NOT_SATISFIABLE:
            return b"", {}
        content_range = _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", ""))
        range_start = 0
        if content_range and content_range["start"]:
            range_start = int(content_range["start"])
        if range_start != start:
            raise OSError(errno.EIO, f"the server did not send the range that begins at byte {start}", shown_url(url))
        data = bytearray()
        while len(data) < end - start and (chunk := await response.content.read(end - start - len(data))):
            data += chunk
        if content_range is None:
            return bytes(data), {}
        return bytes(data), {"size": int(content_range["size"]), "ETag": _version_of(response)}

    return _get(filesystem, url, read, {"Range": f"bytes={start}-{end - 1}"})


def _version_of(response: ClientResponse) -> str | None:
    return response.headers.get("ETag") or response.headers.get("Last-Modified")


def download(filesystem: HTTPFileSystem, url: str, file: IO[bytes]) -> None:
    async def copy(response: ClientResponse) -> None:
        async for data in response.content.iter_any():
            file.write(data)

    _get(filesystem, url, copy, {})


def _get(
    filesystem: HTTPFileSystem, url: str, handle: Callable[[ClientResponse], Awaitable[T]], headers: dict[str, str]
) -> T:
    import aiohttp
    from fsspec.asyn import sync

    options = dict(filesystem.kwargs)
    options["headers"] = {**options.get("headers", {}), "Accept-Encoding": "identity", **headers}
    if "timeout" not in filesystem.client_kwargs:
        options.setdefault("timeout", aiohttp.ClientTimeout(sock_connect=_CONNECT_TIMEOUT_S, sock_read=_READ_TIMEOUT_S))

    async def request() -> T:
        session = await filesystem.set_session()
        # Sizes and ranges refer to encoded bytes. Readers detect gzip and zstd, including truncated streams.
        async with session.get(filesystem.encode_url(url), **{**options, "auto_decompress": False}) as response:
            is_beyond_end = response.status == _RANGE_NOT_SATISFIABLE and "Range" in headers
            if response.status in TRANSIENT_STATUSES:
                raise TransientError(
                    f"HTTP {response.status} {response.reason}",
                    is_busy=response.status in BUSY_STATUSES,
                    retry_after=response.headers.get("Retry-After"),
                )
            if response.status >= 400 and not is_beyond_end:
                code = _ERRNOS.get(response.status, errno.EIO)
                raise OSError(code, f"HTTP {response.status} {response.reason}", shown_url(url))
            check_decodable(response.headers.get("Content-Encoding"), url)
            return await handle(response)

    try:
        return cast(T, sync(filesystem.loop, request))
    except aiohttp.ClientPayloadError as error:
        raise TransientError(f"the download was truncated: {error}") from error
    except (aiohttp.ClientError, TimeoutError) as error:
        raise TransientError(f"{type(error).__name__}: {error}") from error
