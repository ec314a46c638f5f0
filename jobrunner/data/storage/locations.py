"""Data locality: the hosts that store each input file. Runs in the client during job planning.

    a path on a local disk           this host
    a path on NFS or SMB             the server
    hdfs://, webhdfs://              the DataNodes of each block
    anything else                    no host

Locations are only an optimization, so it is not an error if a store does not report them.
"""

from __future__ import annotations

import getpass
import logging
import os
import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from heapq import nlargest
from typing import TYPE_CHECKING

from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.hdfs import call_webhdfs
from jobrunner.data.storage.mounts import LOCAL_DISKS, Mount, lookup_by_mount, read_mounts
from jobrunner.data.storage.object_store import retry_call
from jobrunner.data.storage.urls import is_local, scheme_of, server_of, shown_url
from jobrunner.support.spec.plan_values import DataHost, Extent, InputFile, PlannedInput, is_external

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

logger = logging.getLogger(__name__)

_NETWORK_MOUNTS = frozenset({"nfs", "nfs4", "cifs", "smb3"})

# Only the largest files of an HDFS cluster are located, since each costs a request.
_FILES_MAX = 10_000

_CONNECT_TIMEOUT_S = 2.0
_REQUESTS_MAX = 16  # Concurrent requests.


def locate_files(files: Sequence[PlannedInput]) -> dict[int, list[Extent]]:
    """Return the extents (byte ranges with their hosts) of the files whose hosts are known, keyed by file index."""
    # Other hosts may be unable to read this host's files.
    this_host = DataHost(socket.gethostname(), is_private=True)
    hosts = {point: _host_of_mount(mount, this_host) for point, mount in read_mounts().items()}
    extents: dict[int, list[Extent]] = {}
    by_name_node: dict[str, dict[int, InputFile]] = {}
    for index, file in enumerate(files):
        if not is_external(file) or file.bytes <= 0:
            continue
        if is_local(file.url):
            if host := lookup_by_mount(file.url, hosts):
                extents[index] = [Extent(0, file.bytes, (host,))]
        elif scheme_of(file.url) in ("hdfs", "webhdfs"):
            by_name_node.setdefault(server_of(file.url), {})[index] = file
    for root, server_files in by_name_node.items():
        extents.update(_locate_blocks(root, server_files))
    return extents


def _host_of_mount(mount: Mount, this_host: DataHost) -> DataHost | None:
    # The source is server:/path or //server/share.
    if mount.kind in _NETWORK_MOUNTS:
        options = mount.options.split(",")
        address = next((option.removeprefix("addr=") for option in options if option.startswith("addr=")), "")
        server = mount.source.lstrip("/").partition("/")[0].removesuffix(":")
        return DataHost(server, address)
    if mount.kind in LOCAL_DISKS:
        return this_host
    return None


def _locate_blocks(root: str, files: dict[int, InputFile]) -> Iterator[tuple[int, list[Extent]]]:
    """Yield the index and blocks of files on one HDFS cluster, stopping at the first failed request."""
    largest = nlargest(_FILES_MAX, files, key=lambda index: files[index].bytes)
    try:
        blocks_of = partial(_block_extents, _open_webhdfs(root))
        with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
            paths = (files[index].url.removeprefix(root) for index in largest)
            yield from zip(largest, pool.map(blocks_of, paths), strict=True)
    except Exception as error:
        # Each library has its own exception types.
        logger.warning("%s", shown_url(f"input {root}: block locations unavailable, so maps run on any host: {error}"))


def _open_webhdfs(root: str) -> AbstractFileSystem:
    """Return the WebHDFS file system of a cluster's active NameNode, because hdfs-native reports no block locations."""
    filesystem, _ = open_filesystem(f"{root}/")
    if scheme_of(root) == "webhdfs":
        return filesystem
    user = os.environ.get("HADOOP_USER_NAME") or getpass.getuser()
    problems = []
    for address in filesystem.web_addresses():
        host, _, port = address.rpartition(":")
        try:
            # fsspec sets no timeout.
            socket.create_connection((host, int(port)), _CONNECT_TIMEOUT_S).close()
            web, _ = open_filesystem(f"webhdfs://{user}@{address}/")
            # A standby NameNode refuses this.
            web.info("/")
        except Exception as error:
            problems.append(f"WebHDFS at {address}: {error}")
        else:
            return web
    raise OSError("; ".join(problems))


def _block_extents(filesystem: AbstractFileSystem, path: str) -> list[Extent]:
    """Return a file's blocks using GET_BLOCK_LOCATIONS, since older NameNodes lack GETFILEBLOCKLOCATIONS."""
    extents = []
    response = retry_call(filesystem, path, lambda: call_webhdfs(filesystem, "GET_BLOCK_LOCATIONS", path)).json()
    for block in response["LocatedBlocks"]["locatedBlocks"]:
        hosts = tuple(DataHost(node["hostName"], node["ipAddr"]) for node in block["locations"])
        start = block["startOffset"]
        extents.append(Extent(start, start + block["block"]["numBytes"], hosts))
    return extents
