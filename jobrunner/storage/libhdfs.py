"""Block locations from libhdfs, through ctypes. pyarrow loads the library but does not expose this call.

All types follow Hadoop's hdfs.h.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from ctypes import CDLL, POINTER, Structure, c_char_p, c_int, c_int64, c_long, c_short, c_uint16, c_void_p
from itertools import takewhile
from typing import Any

from jobrunner import system
from jobrunner.spec.plan_values import DataHost, Extent


class _HdfsFileInfo(Structure):
    """The first fields of hdfsFileInfo."""

    _fields_ = (("kind", c_int), ("name", c_char_p), ("changed", c_long), ("bytes", c_int64), ("replicas", c_short),
                ("block_bytes", c_int64))  # fmt: skip


_FUNCTIONS: dict[str, tuple[Any, ...]] = {  # Return type, then argument types.
    "hdfsNewBuilder": (c_void_p,),
    "hdfsBuilderSetForceNewInstance": (None, c_void_p),
    "hdfsBuilderSetNameNode": (None, c_void_p, c_char_p),
    "hdfsBuilderSetNameNodePort": (None, c_void_p, c_uint16),
    "hdfsBuilderSetUserName": (None, c_void_p, c_char_p),
    "hdfsBuilderSetKerbTicketCachePath": (None, c_void_p, c_char_p),
    "hdfsBuilderConfSetStr": (c_int, c_void_p, c_char_p, c_char_p),
    "hdfsBuilderConnect": (c_void_p, c_void_p),
    "hdfsDisconnect": (c_int, c_void_p),
    "hdfsGetPathInfo": (POINTER(_HdfsFileInfo), c_void_p, c_char_p),
    "hdfsFreeFileInfo": (None, c_void_p, c_int),
    "hdfsGetHosts": (POINTER(POINTER(c_char_p)), c_void_p, c_char_p, c_int64, c_int64),
    "hdfsFreeHosts": (None, c_void_p),
}


@contextmanager
def connect_libhdfs(options: Mapping[str, Any]) -> Iterator[Callable[[str], list[Extent]]]:
    """Connect and yield a function that returns the blocks of a path. Connecting and calling both raise OSError.

    `options` are the storage options of an open fsspec HadoopFileSystem.
    """
    library = _loaded_library()
    # The builder does not copy strings, so these variables keep them alive until it has connected.
    host, user, ticket = (str(options.get(key) or "").encode() or None for key in ("host", "user", "kerb_ticket"))
    extra = [(key.encode(), value.encode()) for key, value in (options.get("extra_conf") or {}).items()]
    builder = library.hdfsNewBuilder()
    library.hdfsBuilderSetForceNewInstance(builder)  # Otherwise disconnecting would close a shared connection.
    library.hdfsBuilderSetNameNode(builder, host or b"default")
    library.hdfsBuilderSetNameNodePort(builder, int(options.get("port") or 0))
    library.hdfsBuilderSetUserName(builder, user)
    library.hdfsBuilderSetKerbTicketCachePath(builder, ticket)
    for key, value in extra:
        library.hdfsBuilderConfSetStr(builder, key, value)
    connection = library.hdfsBuilderConnect(builder)
    if not connection:
        raise OSError("libhdfs cannot connect")
    try:
        yield lambda path: _blocks(library, connection, path)
    finally:
        library.hdfsDisconnect(connection)


def _loaded_library() -> CDLL:
    """Return the same library that pyarrow loaded, which has already started the JVM."""
    path = system.loaded_library("libhdfs")
    if path is None:
        raise OSError("libhdfs is not loaded")
    library = CDLL(path)
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(library, name)
        function.restype, function.argtypes = result, arguments
    return library


def _blocks(library: CDLL, connection: int, path: str) -> list[Extent]:
    """Return the blocks of a file. libhdfs reports no offsets, so all blocks but the last are assumed full."""
    info = library.hdfsGetPathInfo(connection, path.encode())
    if not info:
        raise OSError(f"libhdfs cannot find {path}")
    size, step = info.contents.bytes, info.contents.block_bytes
    library.hdfsFreeFileInfo(info, 1)
    blocks = library.hdfsGetHosts(connection, path.encode(), 0, size)
    if not blocks:
        raise OSError(f"libhdfs returned no hosts for {path}")
    try:  # The arrays are null-terminated.
        return [
            Extent(start, min(size, start + step), tuple(DataHost(name.decode()) for name in takewhile(bool, names)))
            for start, names in zip(range(0, size, step), takewhile(bool, blocks), strict=False)
        ]
    finally:
        library.hdfsFreeHosts(blocks)
