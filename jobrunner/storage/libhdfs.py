"""Asks libhdfs for the hosts of a file's blocks. pyarrow loads this library, but does not offer that call.

Source of all types: hdfs.h of Hadoop.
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


_FUNCTIONS: dict[str, tuple[Any, ...]] = {  # The result, then the arguments.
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
    """Give out a function that returns the blocks of a path. Both raise OSError.

    `options` are those of an open HadoopFileSystem of fsspec.
    """
    library = _loaded_library()
    # The builder does not copy texts. So these variables keep them until it has connected.
    host, user, ticket = (str(options.get(key) or "").encode() or None for key in ("host", "user", "kerb_ticket"))
    extra = [(key.encode(), value.encode()) for key, value in (options.get("extra_conf") or {}).items()]
    builder = library.hdfsNewBuilder()
    library.hdfsBuilderSetForceNewInstance(builder)  # Otherwise the disconnect would close a connection of others.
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
    """Return the very library that pyarrow has found, which has started Java already."""
    path = system.loaded_library("libhdfs")
    if path is None:
        raise OSError("libhdfs is not loaded")
    library = CDLL(path)
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(library, name)
        function.restype, function.argtypes = result, arguments
    return library


def _blocks(library: CDLL, connection: int, path: str) -> list[Extent]:
    """Return the blocks of a file. libhdfs tells no offsets, so all blocks but the last are taken to be full."""
    info = library.hdfsGetPathInfo(connection, path.encode())
    if not info:
        raise OSError(f"libhdfs does not find {path}")
    size, step = info.contents.bytes, info.contents.block_bytes
    library.hdfsFreeFileInfo(info, 1)
    blocks = library.hdfsGetHosts(connection, path.encode(), 0, size)
    if not blocks:
        raise OSError(f"libhdfs tells no hosts of {path}")
    try:  # Each array ends with a null pointer.
        return [
            Extent(start, min(size, start + step), tuple(DataHost(name.decode()) for name in takewhile(bool, names)))
            for start, names in zip(range(0, size, step), takewhile(bool, blocks), strict=False)
        ]
    finally:
        library.hdfsFreeHosts(blocks)
