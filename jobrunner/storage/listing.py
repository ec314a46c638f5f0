"""List the input files of a job, with their sizes and versions.

    file       the file itself, whatever its name
    directory  all files below it, sorted by path, except names that begin with `_` or `.`
    glob       all matches, except such names, unless the pattern spells the first character

The files are in the order of the inputs. A file that is named twice is listed once. One SpecError reports all inputs
that are missing or cannot be read.
"""

import glob
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from jobrunner.errors import SpecError
from jobrunner.spec.plan_values import UNSIZED, InputFile
from jobrunner.storage.filesystem import FILE_SERVERS, is_file_server, open_filesystem, stat_info
from jobrunner.storage.urls import (
    canonical_url,
    is_local,
    is_text,
    local_path,
    refuse_password,
    scheme_of,
    server_of,
    shown_url,
)

_SUCCESS = "_SUCCESS"
_ALL_HIDDEN = "all its files have names that begin with _ or ."
_PROBLEMS_SHOWN = 20
_REQUESTS_MAX = 16  # At once, for one listing.
_ON_SERVERS = ("hdfs", "webhdfs", *FILE_SERVERS)  # fsspec lists paths of these stores without their server.


class Listing(msgspec.Struct, frozen=True):
    files: tuple[InputFile, ...]


def list_sources(sources: Sequence[Sequence[str]]) -> Listing:
    """List the files of several inputs with their own formats. A file of two inputs is listed twice. Raises
    SpecError."""
    if len(sources) == 1:
        return list_inputs(sources[0])
    files: list[InputFile] = []
    problems: list[str] = []
    for number, inputs in enumerate(sources):
        try:
            files += (msgspec.structs.replace(file, source=number) for file in list_inputs(inputs).files)
        except SpecError as error:
            problems += error.fields["problems"]
    _refuse(problems)
    return Listing(tuple(files))


def list_inputs(inputs: Sequence[str]) -> Listing:
    """List the files of one input. Runs in the client before the job starts. Raises SpecError for all bad URLs at
    once."""
    problems: list[str] = []
    files: dict[str, InputFile] = {}
    remotes = [text for text in inputs if not is_local(text)]
    with ThreadPoolExecutor(min(_REQUESTS_MAX, len(remotes) or 1)) as pool:
        requests = {text: pool.submit(_remote, text) for text in remotes}
    for text in inputs:
        listed: Iterable[InputFile]
        if is_local(text):
            listed = _local(text, problems)
        else:
            listed, wrong = requests[text].result()
            problems += wrong
        for file in listed:
            files.setdefault(file.url, file)
    _refuse(problems)
    return Listing(tuple(files.values()))


def list_first(text: str, count: int) -> tuple[list[InputFile], list[str]]:
    """Return at most `count` files of an input, and the problems met. Hidden files alone count as no files."""
    problems: list[str] = []
    if is_local(text):
        files = list(islice(_local(text, problems), count))
    else:
        files, problems = _remote(text, count)
    return files[:count], [problem for problem in problems if _ALL_HIDDEN not in problem]


def _refuse(problems: list[str]) -> None:
    if problems:
        shown = problems[:_PROBLEMS_SHOWN]
        more = len(problems) - len(shown)
        lines = shown + ([f"and {more} more"] if more else [])
        raise SpecError("input: " + "; ".join(lines), problems=problems)


def _hidden(name: str) -> bool:
    return name.startswith(("_", "."))


def _local(text: str, problems: list[str]) -> Iterator[InputFile]:
    path = local_path(text)
    if not path:
        problems.append("'' is no path")
        return
    if os.path.lexists(path) or not glob.has_magic(path):
        yield from _named(path, path, problems)
        return
    matches = sorted(match for match in glob.iglob(path, recursive=True) if _wanted(match, path))
    if not matches:
        problems.append(f"{text}: nothing matches")
    for match in matches:
        yield from _named(match, match, problems)


def _wanted(match: str, pattern: str) -> bool:
    """True if no wildcard has matched a hidden name."""
    spelt = {part for part in pattern.split(os.sep) if not glob.has_magic(part)}
    dots = tuple(part[0] for part in pattern.split(os.sep) if glob.has_magic(part) and part[0] in "_.")
    return not any(
        _hidden(part) and part not in spelt and not part.startswith(dots) for part in match.split(os.sep) if part
    )


def _named(path: str, text: str, problems: list[str]) -> Iterator[InputFile]:
    """Yield a file that the user has named, or all files below a directory."""
    real = os.path.realpath(path)
    try:
        status = os.stat(real)
    except OSError as error:
        problems.append(f"{text}: {error.strerror}")
        return
    if stat.S_ISDIR(status.st_mode):
        is_empty, before = True, len(problems)
        for file in _below(real, {(status.st_dev, status.st_ino)}, problems):
            is_empty = False
            yield file
        if is_empty and len(problems) == before:
            names = [os.path.relpath(os.path.join(top, name), real) for top, _, some in os.walk(real) for name in some]
            _refuse_hidden(names, text, problems)
    else:
        yield from _file(real, status, problems)


def _refuse_hidden(names: Sequence[str], text: str, problems: list[str]) -> None:
    """Report a directory in which all files are hidden. Otherwise the output would be empty, and nobody would know why.

    A directory with a manifest is allowed: it is the empty output of another job.
    """
    if names and _SUCCESS not in names:
        hint = "which are not input; name the files themselves"
        problems.append(f"{text}: {_ALL_HIDDEN} (as {min(names)}), {hint}")


def _file(real: str, status: os.stat_result, problems: list[str]) -> Iterator[InputFile]:
    if not is_text(real):
        problems.append(f"{real!a}: the name is not UTF-8")
    elif not stat.S_ISREG(status.st_mode):
        problems.append(f"{real}: not a regular file")
    elif not os.access(real, os.R_OK):
        problems.append(f"{real}: no permission to read")
    elif status.st_size == 0 and _has_bytes(real):
        yield InputFile(real, UNSIZED, -1)
    else:
        yield InputFile(real, status.st_size, status.st_mtime_ns)


def _has_bytes(path: str) -> bool:
    """True if a file has content although its size is 0, as in /proc and on some mounts."""
    try:
        with open(path, "rb", buffering=0) as file:
            return bool(file.read(1))
    except OSError:
        return False


def _below(directory: str, above: set[tuple[int, int]], problems: list[str]) -> Iterator[InputFile]:
    """Yield the files below a directory, sorted by path. `above` are the directories around it, to detect cyclic
    links."""
    try:
        with os.scandir(directory) as entries:
            wanted = [entry for entry in entries if not _hidden(entry.name)]
    except OSError as error:
        problems.append(f"{directory}: {error.strerror}")
        return
    # A directory sorts by its name with a slash. So the files of the whole tree are sorted by path.
    ordered = sorted((entry.name + ("/" if _is_dir(entry) else ""), entry) for entry in wanted)
    for _, entry in ordered:
        try:
            status = entry.stat()
        except OSError as error:
            problems.append(f"{entry.path}: {error.strerror}")
            continue
        real = os.path.realpath(entry.path) if entry.is_symlink() else entry.path
        if not stat.S_ISDIR(status.st_mode):
            yield from _file(real, status, problems)
            continue
        identity = (status.st_dev, status.st_ino)
        if identity not in above:
            yield from _below(real, above | {identity}, problems)


def _is_dir(entry: "os.DirEntry[str]") -> bool:
    try:
        return entry.is_dir()
    except OSError:
        return False


def _remote(text: str, enough: int = sys.maxsize) -> tuple[list[InputFile], list[str]]:
    """Return the files of an input on a store, sorted by path, and the problems. `enough`: see `_list_below`."""
    url = canonical_url(text)
    shown = shown_url(text)
    try:
        refuse_password(url, "input")
        filesystem, path = open_filesystem(url)
        roots = [path]
        if glob.has_magic(path) and not filesystem.exists(path):
            pattern = _without_directory_prefix(filesystem, path) if scheme_of(url) == "s3" else path
            roots = sorted(match for match in filesystem.glob(pattern) if _wanted(match, path))
            if not roots:
                return [], [f"{shown}: nothing matches"]
        entries = sorted(_list_below(filesystem, roots, enough, on_file_server=is_file_server(url)).items())
    except SpecError as error:
        return [], [error.message.removeprefix("input: ")]
    except FileNotFoundError:
        return [], [f"{shown}: No such file or directory"]
    except Exception as error:  # Each library has its own errors. All of them mean that this input cannot be read.
        return [], [shown_url(f"{shown}: {type(error).__name__}: {error}")]
    if not entries:
        problems: list[str] = []
        names = [name.rpartition("/")[2] for root in roots for name in filesystem.find(root)]
        _refuse_hidden(names, shown, problems)
        return [], problems
    if scheme_of(url) in _ON_SERVERS:
        return [stat_info(info, server_of(url) + name) for name, info in entries], []
    return [stat_info(info, filesystem.unstrip_protocol(name)) for name, info in entries], []


def _without_directory_prefix(filesystem: Any, pattern: str) -> str:
    """Return an equal pattern whose text before the first wildcard is no directory: in/log[s]* for in/logs*.

    s3fs lists the keys that begin with this text. If a page ends inside such a directory, some servers leave out all
    keys after the directory: findings/seaweedfs_listings_lose_keys.sh.
    """
    prefix = re.split(r"[*?\[]", pattern)[0]
    rest = pattern.removeprefix(prefix)
    try:
        while "/" in prefix and prefix[-1] not in "/!" and filesystem.isdir(prefix):  # In brackets, ! means "not".
            prefix, rest = prefix[:-1], f"[{prefix[-1]}]{rest}"
    except PermissionError:  # The user's rights may cover the prefix, but no shorter one.
        return pattern
    return prefix + rest


def _list_on_file_server(filesystem: Any, path: str) -> list[dict[str, Any]]:
    """Do what `ls` of other stores does. These servers list only directories, and tell the size of a link itself."""
    entries = [filesystem.info(path or "/")]
    if entries[0]["type"] == "directory":
        listed = (one for one in filesystem.ls(path or "/", detail=True) if not _hidden(one["name"].rpartition("/")[2]))
        entries = [filesystem.info(one["name"]) if one["type"] == "link" else one for one in listed]
    for one in entries:
        # For a link on FTP, fsspec gives 0 bytes or the length of the target's name, and reads no more than that.
        if one["type"] not in ("file", "directory") or one.get("unix.mode", "").startswith("l"):
            raise OSError(f"the server does not tell the size of {one['name']}: if it is a link, name its target")
    return entries


def _list_below(
    filesystem: Any, roots: Sequence[str], enough: int, *, on_file_server: bool
) -> dict[str, dict[str, Any]]:
    """Return the roots that are files, and the files below the others, except hidden ones. Lists each level at once.

    The listing may stop when it has `enough` files. Raises FileNotFoundError if a root is not there.
    """
    files: dict[str, dict[str, Any]] = {}
    level = [root.rstrip("/") for root in roots]
    ls = partial(_list_on_file_server, filesystem) if on_file_server else partial(filesystem.ls, detail=True)
    with ThreadPoolExecutor(1 if on_file_server else _REQUESTS_MAX) as pool:
        while level and len(files) < enough:
            below = level[enough:]
            level = level[:enough]
            for directory, entries in zip(level, pool.map(ls, level), strict=True):
                for info in entries:
                    name = info["name"].rstrip("/")
                    is_directory = info["type"] == "directory"
                    if (name == directory and is_directory) or (name != directory and _hidden(name.rpartition("/")[2])):
                        continue
                    if is_directory:
                        below.append(name)
                    else:
                        files[name] = info
            level = below
    return files
