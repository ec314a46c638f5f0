"""The file system of hdfs:// URLs: hdfs-native, which implements Hadoop's protocols without Java.

Its fsspec class is adapted in three ways. Paths are not parsed as URLs. Errors become one-line OSErrors. A request
waits while the NameNode restarts, since otherwise every task would use up its attempts within seconds.
"""

import errno
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import urlsplit
from xml.etree import ElementTree

from hdfs_native import AclEntry
from hdfs_native.fsspec import BaseFileSystem

from jobrunner.data.storage.retries import TransientError, send
from jobrunner.support.system.portability.selection import REMOTE_IO_ERROR

# Hadoop's defaults.
_RPC_PORT = 8020
_HTTP_ADDRESS = "0.0.0.0:9870"
# Without a standby NameNode, there is nothing to fail over to. The library would retry for minutes without a message.
_SINGLE_NAME_NODE = {"dfs.client.failover.max.attempts": "3"}
_RPC_ERROR = re.compile(r'\w+\("(?:\w+\.)+(\w+)", "(.*)"\)', re.DOTALL)
_STACK_TRACE = re.compile(r"(\n\t|\\n\\t)at .*", re.DOTALL)
_RESTARTING = re.compile(
    r"(?i)connection ?(refused|reset)|broken ?pipe|listener disconnected|turned off automatically|RetriableException"
)
_ERRNOS = {
    "AccessControlException": errno.EACCES,
    "ParentNotDirectoryException": errno.ENOTDIR,
    "InvalidPathException": errno.EINVAL,
    "DSQuotaExceededException": errno.EDQUOT,
    "NSQuotaExceededException": errno.EDQUOT,
}

# Keeps all clients alive. A client's destructor waits for its threads, so it would hang in a forked child. fsspec's
# instance cache does not suffice, because it is cleared after a fork.
_clients: list[Any] = []


class NativeHdfs(BaseFileSystem):
    """An HDFS cluster. `server` is a URL without a path. `settings` override Hadoop's configuration files.

    The constructor raises ValueError, and the methods OSError.
    """

    protocol = "hdfs"
    has_retry_policy = True  # It retries its own requests, so callers add no retries.

    def __init__(self, server: str, **settings: Any) -> None:
        url = urlsplit(server)
        unknown = [name for name in settings if "." not in name]
        if url.username:
            unknown.insert(0, "user")
        if unknown:
            fix = "pass only Hadoop's settings, such as dfs.replication, and choose the user with HADOOP_USER_NAME"
            raise ValueError(f"the option {unknown[0]} is not supported; {fix}")

        self.protocol = url.scheme
        self._settings = {
            name: str(value).lower() if type(value) is bool else str(value) for name, value in settings.items()
        }

        # Not `hostname`: the name of a nameservice is case-sensitive.
        host = url.netloc.removesuffix(f":{url.port}")
        port = url.port
        if host and not port and url.scheme == "hdfs" and f"dfs.ha.namenodes.{host}" not in self._configuration():
            port = _RPC_PORT
        options = self._settings
        if port:
            options = _SINGLE_NAME_NODE | self._settings

        try:
            super().__init__(host, port, **options)
        except RuntimeError as error:
            raise ValueError(f"{error}: name the NameNode, as in hdfs://host:8020/, or set HADOOP_CONF_DIR") from error
        _clients.append(self.client)
        self.client: Any = _RetryingClient(self.client, server)

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        """Return a URL's path. The library's version drops everything from a #, ? or ;, which gives a wrong path."""
        if not path.startswith("/") and "://" in path:
            _, _, rest = path.partition("://")
            _, _, path = rest.partition("/")
        return "/" + path.strip("/")

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        return _with_mtime(super().info(path))

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        entries: list[Any] = super().ls(path, detail)
        if detail:
            return list(map(_with_mtime, entries))
        return entries

    def acl_entries(self, path: str) -> list[str]:
        """Return the entries of a path's ACL as WebHDFS writes them, such as "default:user:ann:r-x"."""
        try:
            entries = self.client.get_acl_status(path).entries
        except OSError as error:
            # The cluster has disabled ACLs.
            if "AclException" in str(error):
                return []
            raise
        texts = (f"{entry.scope}:{entry.type}:{entry.name or ''}:{entry.permissions}" for entry in entries)
        return [text.removeprefix("access:") for text in texts]

    def change_protection(self, path: str, operation: str, value: str = "") -> None:
        """Do what the WebHDFS `operation` does with its only parameter."""
        if operation == "SETOWNER":
            self.client.set_owner(path, group=value)
        elif operation == "SETPERMISSION":
            self.client.set_permission(path, int(value, 8))
        elif operation == "REMOVEACL":
            self.client.remove_acl(path)
        else:
            fields: list[Any] = [f"access:{entry}".split(":")[-4:] for entry in value.split(",")]
            self.client.set_acl(path, [AclEntry(kind, scope, bits, name or None) for scope, kind, name, bits in fields])

    def web_addresses(self) -> list[str]:
        """Return the host and port of the HTTP server of each NameNode, according to the configuration."""
        settings = self._configuration()
        name = "dfs.namenode.http-address"
        host = self.host or urlsplit(settings.get("fs.defaultFS", "")).netloc.partition(":")[0]
        configured = [value for key, value in settings.items() if f"{key}.".startswith(f"{name}.{host}.")]
        _, _, port = settings.get(name, _HTTP_ADDRESS).rpartition(":")
        return configured or [f"{host}:{port}"]

    def _configuration(self) -> dict[str, str]:
        """Return the settings that the library uses, which it does not expose. Raises ValueError."""
        directory = os.environ.get("HADOOP_CONF_DIR") or os.path.join(os.environ.get("HADOOP_HOME", "/"), "etc/hadoop")
        settings = {}
        for path in filter(os.path.exists, (os.path.join(directory, f"{name}-site.xml") for name in ("core", "hdfs"))):
            try:
                for setting in ElementTree.parse(path).iter("property"):
                    settings[setting.findtext("name", "").strip()] = setting.findtext("value", "").strip()
            except ElementTree.ParseError as error:
                raise ValueError(f"{path}: {error}") from error
        return settings | self._settings


def _with_mtime(info: dict[str, Any]) -> dict[str, Any]:
    # Add the key that WebHDFS uses, for `stat_info`.
    return info | {"modificationTime": info["modification_time"]}


class _RetryingClient:
    """A proxy for the library's client, whose methods take a path first.

    A request whose response was lost is repeated. That is safe, because commits verify the effect of every rename.
    """

    def __init__(self, client: Any, server: str) -> None:
        self._client = client
        self._server = server

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, getattr(self._client, name))

    def _call(self, method: Callable[..., Any], path: str, *arguments: Any, **options: Any) -> Any:
        def request() -> Any:
            try:
                result = method(path, *arguments, **options)
                # Its requests are sent during iteration.
                is_listing = method.__name__ == "list_status"
                if is_listing:
                    return list(result)
                return result
            except (RuntimeError, OSError) as caught:
                error = _os_error(caught, path)
                if error.errno == REMOTE_IO_ERROR and _RESTARTING.search(str(error.strerror)):
                    raise TransientError(f"the NameNode is unavailable: {error.strerror}", is_busy=True) from None
                raise error from None

        return send(self._server + path, request)  # Retries with backoff after a TransientError.


def _os_error(error: Exception, path: str) -> OSError:
    if isinstance(error, FileNotFoundError):
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    text = str(error)
    number = REMOTE_IO_ERROR
    if rpc_error := _RPC_ERROR.fullmatch(text):
        java_class, message = rpc_error.groups()
        text = f"{java_class}: {message}"
        number = _ERRNOS.get(java_class, number)
    if isinstance(error, FileExistsError):
        number = errno.EEXIST
    text = _STACK_TRACE.sub("", text).replace("\\n", " ").replace('\\"', '"')
    return OSError(number, " ".join(text.split()), path)
