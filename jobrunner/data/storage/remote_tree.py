"""The directories of a remote input, each listed at most once.

An object store returns a thousand keys per request, across directories. So a listing starts at the longest literal
prefix, and this module filters it. The listing is recursive ("flat") if the input includes every directory below that
prefix. Other stores are walked level by level. A directory that cannot be listed is an error, whereas fsspec's globs
would treat it as empty.
"""

import glob
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING

from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, file_info, is_file_server, open_filesystem
from jobrunner.data.storage.globs import PathFilter, is_hidden
from jobrunner.data.storage.object_store import Info, retry_call
from jobrunner.data.storage.traffic import BackgroundCall, map_in_background
from jobrunner.data.storage.urls import is_http, is_object_store, scheme_of

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

_LITERAL = re.compile(r"[^*?\[]*")
_EVERY_DIRECTORY = re.compile(r"([^*?\[]+=)?\*+")  # Such as *, ** and day=*.


class RemoteTree:
    """The directory tree of a URL's store. `path` is the URL's path in it. Propagates the client library's errors.

    Listings may stop once they have `file_limit` files. Walks skip the names for which `hides` is true.
    """

    def __init__(self, url: str, file_limit: int = sys.maxsize, hides: Callable[[str], bool] = is_hidden) -> None:
        self.filesystem, self.path = open_filesystem(url)
        self.lists_by_prefix = is_object_store(url)
        self._url = url
        self._hides = hides
        self._file_limit = file_limit
        self._listed: dict[tuple[str, str], list[Info]] = {}  # Cached listings, by (directory, name prefix).

    def names(self, directory: str) -> list[str] | None:
        """Return all names in a directory if it has been listed."""
        if (directory, "") not in self._listed:
            return None
        return [_base_name(info) for info in self._listed[directory, ""]]

    def may_be_literal(self) -> bool:
        """Return whether characters such as * in `path` may belong to an actual name, rather than be wildcards."""
        parts = self.path.split("/")
        first = next(number for number, part in enumerate(parts) if glob.has_magic(part))
        if self.lists_by_prefix:
            with suppress(PermissionError, *NOT_FOUND_ERRORS):
                return parts[first] in map(_base_name, self._candidates("/".join(parts[:first]), parts[first:]))
        return True

    def root(self) -> Info:
        """Return the entry of `path`. Raises FileNotFoundError."""
        path = self.path.rstrip("/")
        directory = {"name": path, "type": "directory"}
        if not self.lists_by_prefix:
            # If the path is a file, listing it returns that file.
            return directory
        # A name with an extension is probably a file, so request its status concurrently with the listing.
        status = BackgroundCall(lambda: file_info(self.filesystem, path), is_deferred="." not in _base_name(directory))
        try:
            if self._entries(path, is_flat=True):
                return directory
        except PermissionError:
            # The user may be allowed to read but not to list.
            if status.result()["type"] == "directory":
                raise
        return status.result()

    def expand(self, pattern: str, is_wanted: PathFilter = bool) -> list[Info]:
        """Return the files and directories that match a path."""
        from fsspec.utils import glob_translate

        if is_http(self._url):
            pattern = pattern.replace("?", "[?]")
        parts = pattern.rstrip("/").split("/")
        literal_parts = list(takewhile(lambda part: not glob.has_magic(part), parts))
        root = "/".join(literal_parts)
        full_pattern = re.compile(glob_translate("/".join(parts)))
        parent_patterns = [re.compile(glob_translate("/".join(parts[:end]))) for end in range(1, len(parts))]
        if parts[-1] == "**":
            parent_patterns.append(full_pattern)

        def entries(directory: str) -> list[Info]:
            try:
                if self.lists_by_prefix:
                    return self._candidates(directory, remaining)
                return self._ls(directory)
            except NOT_FOUND_ERRORS:
                # fsspec reports any FTP error as a missing file.
                if directory != root and is_file_server(self._url):
                    raise
                return []

        matches = []
        level = [root]
        remaining = parts[len(literal_parts) :]
        while level:
            listed = list(zip(level, self._map(entries, level), strict=True))
            level = []
            for info in (info for directory, children in listed for info in children if info["name"] != directory):
                path = info["name"]
                if not is_wanted(path):
                    continue
                is_directory = info["type"] == "directory"
                if full_pattern.match(path) or (is_directory and parts[-1] == "**" and full_pattern.match(f"{path}/")):
                    matches.append(info)
                if is_directory and any(parent.match(path) for parent in parent_patterns):
                    level.append(path)
            if remaining[0] != "**":
                remaining = remaining[1:]
        return matches

    def walk(self, roots: Sequence[Info]) -> tuple[dict[str, Info], dict[str, list[str]]]:
        """Return the files at or below the roots that are not hidden, and all names in each directory."""
        files: dict[str, Info] = {}
        directories: dict[str, list[str]] = {}
        # HTTP, FTP and SFTP listings may lack a file's true size or type, so their roots are looked up again below.
        if not is_http(self._url) and not is_file_server(self._url):
            files = {root["name"]: root for root in roots if root["type"] == "file"}
            roots = [root for root in roots if root["type"] != "file"]

        level = sorted(root["name"] for root in roots)
        while level and len(files) < self._file_limit:
            next_level = level[self._file_limit :]
            level = level[: self._file_limit]
            for directory, entries in zip(level, self._map(self._contents, level), strict=True):
                for info in entries:
                    is_itself = info["name"] == directory
                    if not is_itself:
                        directories.setdefault(directory, []).append(_base_name(info))
                        if self._hides(_base_name(info)):
                            continue
                    if info["type"] != "directory":
                        files[info["name"]] = info
                    elif not is_itself:
                        next_level.append(info["name"])
            level = [directory for directory in next_level if directory not in directories]
        return files, directories

    def _map(self, list_one: Callable[[str], list[Info]], directories: Sequence[str]) -> Iterator[list[Info]]:
        if is_file_server(self._url) or all((directory, "") in self._listed for directory in directories):
            return map(list_one, directories)
        return map_in_background(list_one, directories)

    def _contents(self, directory: str) -> list[Info]:
        if self.lists_by_prefix:
            return self._entries(directory, is_flat=True)
        if is_file_server(self._url):
            return self._list_on_file_server(directory)
        if is_http(self._url):
            return self._list_on_web_server(directory)
        return self._ls(directory)

    def _ls(self, directory: str) -> list[Info]:
        if (directory, "") not in self._listed:
            listed = retry_call(self.filesystem, directory, lambda: self.filesystem.ls(directory or "/", detail=True))
            self._listed[directory, ""] = [info | {"name": info["name"].rstrip("/")} for info in listed]
        return self._listed[directory, ""]

    def _list_on_file_server(self, path: str) -> list[Info]:
        """List a path on an FTP or SFTP server. These servers list only directories, and do not follow links."""
        entries = [self.filesystem.info(path or "/")]
        hidden = []
        if entries[0]["type"] == "directory":
            hidden = [entry for entry in self._ls(path) if self._hides(_base_name(entry))]
            visible = (entry for entry in self._ls(path) if not self._hides(_base_name(entry)))
            entries = [self.filesystem.info(entry["name"]) if entry["type"] == "link" else entry for entry in visible]
        for entry in entries:
            # For a link on FTP, fsspec reports 0 bytes or the length of the target's name, and reads only that much.
            # See findings/fsspec_ftp_links_cut_short.sh.
            if entry["type"] not in ("file", "directory") or entry.get("unix.mode", "").startswith("l"):
                fix = "if it is a link, name its target"
                raise OSError(f"the server does not report the size of {entry['name']}: {fix}")
        return entries + hidden

    def _list_on_web_server(self, url: str) -> list[Info]:
        """List the links of an index page, or return a file's own entry. fsspec treats every URL as an index page."""
        info = file_info(self.filesystem, url)
        links = []
        if info["may_be_index"]:
            links = self._ls(url)
        if not links and not info["is_index"]:
            return [info]
        # Index pages escape the = in day=1, and link to themselves in other sort orders.
        return [{**link, "name": link["name"].replace("%3D", "=")} for link in links if "/?" not in link["name"]]

    # --- object stores -----------------------------------------------------------------------------------------------

    def _candidates(self, directory: str, parts: Sequence[str]) -> list[Info]:
        """Return the entries of a directory that may match `parts[0]`, the next component of a glob."""
        prefix = _LITERAL.findall(parts[0])[0]
        selects_whole_prefix = parts[0] == f"{prefix}*" and all(map(_EVERY_DIRECTORY.fullmatch, parts[1:-1]))
        return self._entries(directory, prefix, is_flat=selects_whole_prefix or parts[0] == "**")

    def _entries(self, directory: str, prefix: str = "", *, is_flat: bool) -> list[Info]:
        """Return at least the entries whose names start with `prefix`. With `is_flat`, also cache their descendants."""
        for key in ((directory, ""), (directory, prefix)):
            if key in self._listed:
                return self._listed[key]
        is_flat = is_flat and self._file_limit == sys.maxsize
        listed: dict[str, list[Info]] = {directory: []}
        for info in self._list_keys(directory, prefix, is_flat=is_flat):
            if is_flat and prefix and info["name"].startswith(f"{directory}/{prefix}/"):
                # Some servers omit the keys after DIRECTORY/PREFIX/. See findings/seaweedfs_listings_lose_keys.sh.
                return self._entries(directory, prefix, is_flat=False)
            if info["name"].startswith(f"{directory}/"):
                _add_entry(listed, info)
        self._listed[directory, prefix] = listed.pop(directory)
        self._listed |= {(path, ""): entries for path, entries in listed.items()}
        return self._listed[directory, prefix]

    def _list_keys(self, directory: str, prefix: str, *, is_flat: bool) -> Iterable[Info]:
        filesystem = self.filesystem
        if scheme_of(self._url) == "s3":
            keys: Iterable[Info] = filesystem.list_prefix(f"{directory}/{prefix}", is_flat=is_flat)
            return keys
        if is_flat or prefix:
            entries = retry_call(filesystem, directory, lambda: filesystem.find(directory, prefix=prefix, detail=True))
            # If `directory` is the name of a blob, adlfs returns a list instead.
            if isinstance(entries, dict):
                return entries.values()
            if retry_call(filesystem, directory, lambda: _has_blobs_below(filesystem, directory)):
                raise OSError(f"{directory} is both a blob and a directory, which adlfs cannot list: rename the blob")
        return self._ls(directory)


def _has_blobs_below(filesystem: "AbstractFileSystem", path: str) -> bool:
    from fsspec.asyn import sync

    async def ask() -> bool:
        container, _, name = path.partition("/")
        async with filesystem.service_client.get_container_client(container) as client:
            return await anext(client.list_blobs(name_starts_with=f"{name}/", results_per_page=1), None) is not None

    return bool(sync(filesystem.loop, ask))


def _add_entry(listed: dict[str, list[Info]], info: Info) -> None:
    """Add an entry to its directory, creating missing ancestors. A folder marker only creates its directory."""
    parent, _, name = info["name"].rpartition("/")
    if parent not in listed:
        listed[parent] = []
        _add_entry(listed, {"name": parent, "type": "directory"})
    if name or info["type"] == "directory" or info["size"]:
        listed[parent].append(info)


def _base_name(info: Info) -> str:
    return str(info["name"].rpartition("/")[2])
