"""Listing of a job's input files, with their sizes and versions.

    file       the file itself, regardless of its name
    directory  all files below it, sorted by path, except hidden names (starting with `_` or `.`)
    glob       all matches except hidden names, unless the pattern spells out the leading `_` or `.`

As in Spark, a name such as `_day=1` is a partition and is not hidden. `ListingOptions` may hide fewer names.

Files are listed in input order, without duplicates. A single SpecError reports all missing or unreadable inputs. The
listing also includes the directories in and above the input, with their hidden entries, which show whether the files
form a complete dataset.
"""

from __future__ import annotations

import errno
import glob
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice

import msgspec

from jobrunner.data.storage.client_cache import refresh, refreshing_once
from jobrunner.data.storage.filesystem import (
    FILE_SERVERS,
    NOT_FOUND_ERRORS,
    exists,
    is_directory,
    map_urls,
    open_filesystem,
    open_input,
    raise_unless_absent,
    stat_info,
    stat_input,
    stat_local,
)
from jobrunner.data.storage.globs import NOT_DATA, ListingOptions, expand_local, is_hidden
from jobrunner.data.storage.object_store import Info, find_files, is_denial, retry_call, to_os_error
from jobrunner.data.storage.partition_columns import file_columns, path_columns
from jobrunner.data.storage.planning_cache import cached_for_planning
from jobrunner.data.storage.remote_tree import RemoteTree
from jobrunner.data.storage.urls import (
    RESULT_PREFIX,
    canonical_url,
    is_local,
    is_object_store,
    is_utf8_encodable,
    local_path,
    refuse_password,
    scheme_of,
    server_of,
    shown_url,
)
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

_SUCCESS = "_SUCCESS"
JOBRUNNER_MANIFEST = re.compile(rb'\s*\{\s*"job":\s*"j-')  # The start of a _SUCCESS that jobrunner has written.
_ALL_HIDDEN = "all its files have names that begin with _ or ."
PROBLEMS_SHOWN_MAX = 20
_PLAIN = ListingOptions()

# fsspec omits the server from paths on these stores.
_SCHEMES_WITH_SERVER = ("hdfs", "webhdfs", *FILE_SERVERS)


class InputDirectory(msgspec.Struct, frozen=True):
    """A directory that was searched for input, or an ancestor of one."""

    url: str
    names: Sequence[str] | None = None  # All entries, including hidden ones. None if the directory was not listed.
    pattern: str = ""  # Glob for the entries that the input selects; "" if it selects none directly.
    has_input: bool = True  # False if a glob matched nothing in or below this directory.
    named: frozenset[str] = frozenset()  # Files that were named explicitly. Local directories only.
    source: int = 0  # The index of the job's source that this directory belongs to.
    seen: Sequence[str] | None = None  # All entries, if they were listed only to match a glob. `names` is then None.
    searched_for: str = ""  # Glob for the subdirectories that a pattern descends into.


class Listing(msgspec.Struct, frozen=True):
    files: tuple[InputFile, ...]
    directories: tuple[InputDirectory, ...] = ()
    missing: Mapping[str, str] = {}  # With `may_be_empty`: a message for each missing canonical URL or pattern.
    skipped: Sequence[str] = ()  # The paths that look like data, but have hidden names.
    warnings: Sequence[str] = ()  # Added later, when the submitter checks that the input is complete.
    links: Mapping[str, set[str]] = {}  # With `may_be_empty`: the symlinked paths that led to each canonical path.


class _ListingNotes(msgspec.Struct):
    """Listing results other than files."""

    problems: list[str] = []
    directories: list[InputDirectory] = []
    named: dict[str, set[str]] = {}  # Explicitly named files, by directory.
    options: ListingOptions = _PLAIN
    may_be_empty: bool = False
    missing: dict[str, str] = {}
    skipped: list[str] = []
    links: dict[str, set[str]] = {}

    def note_link(self, real_path: str, link: str) -> None:
        if self.may_be_empty and link != real_path and is_utf8_encodable(link):
            self.links.setdefault(real_path, set()).add(link)

    def is_wanted(self, match: str, pattern: str) -> bool:
        """Return False if a wildcard matched a hidden name, and record that path as skipped if it may hold input."""
        if _is_visible_match(match, pattern, self.options):
            return True
        name = os.path.basename(match)
        may_match = "." not in name or fnmatchcase(name, os.path.basename(pattern))
        if may_match and not any(map(NOT_DATA.match, set(match.split("/")) - set(pattern.split("/")))):
            self.skipped.append(match)
        return False

    def note_empty(self, problem: str) -> None:
        if not self.may_be_empty:
            self.problems.append(problem)

    def note_missing(self, url: str, problem: str) -> None:
        self.note_empty(problem)
        self.missing[url] = problem

    def note_no_match(self, pattern: str, shown: str, *, has_directory: bool) -> None:
        self.note_empty(f"{shown}: nothing matches")
        if not has_directory:
            self.missing[pattern] = f"{shown}: nothing matches, because {_fixed_directory(shown)} does not exist"


def list_sources(
    sources: Sequence[Sequence[str]], options: Mapping[int, ListingOptions] = {}, stored: Mapping[str, str] = {}
) -> Listing:
    """List the files of several sources. A file that is in two sources is listed twice. Raises SpecError.

    `options` has those of each source, by its index. See `list_inputs` for `stored`.
    """
    if len(sources) == 1:
        return list_inputs(sources[0], options.get(0, _PLAIN), stored=stored)
    files: list[InputFile] = []
    directories: list[InputDirectory] = []
    problems: list[str] = []
    skipped: list[str] = []
    for number, inputs in enumerate(sources):
        try:
            listing = list_inputs(inputs, options.get(number, _PLAIN), stored=stored)
            files += (msgspec.structs.replace(file, source=number) for file in listing.files)
            directories += (msgspec.structs.replace(directory, source=number) for directory in listing.directories)
            skipped += listing.skipped
        except SpecError as error:
            problems += error.fields["problems"]
    refuse_inputs(problems)
    return Listing(tuple(files), tuple(directories), skipped=skipped)


@refreshing_once()
def list_inputs(
    inputs: Sequence[str],
    options: ListingOptions = _PLAIN,
    *,
    stored: Mapping[str, str] = {},
    may_be_empty: bool = False,
) -> Listing:
    """List the files of one source, in the submitter. Raises a single SpecError for all invalid URLs.

    stored:       Maps each input that is shipped with the job to the name of its blob.
    may_be_empty: An input without files is valid, and the caller must check `Listing.missing`.
    """
    notes = _ListingNotes(options=options, may_be_empty=may_be_empty)
    files: list[InputFile] = []
    remotes = [text for text in inputs if not is_local(text)]

    def list_remote(text: str) -> tuple[list[InputFile], _ListingNotes]:
        call = partial(_list_remote, text, options=options, may_be_empty=may_be_empty)
        # Bypass the cache: an incremental load lists sources again to find new arrivals.
        if may_be_empty:
            return call()
        return cached_for_planning((text, options), call)

    remote_listings = dict(zip(remotes, map_urls(list_remote, remotes, urls=remotes), strict=True))
    for text in inputs:
        if text in stored:
            files.append(stat_input(stored[text]))
        elif is_local(text):
            files += _list_local(text, notes)
        else:
            listed, remote_notes = remote_listings[text]
            files += listed
            notes.problems += remote_notes.problems
            notes.directories += remote_notes.directories
            notes.missing |= remote_notes.missing
            notes.skipped += remote_notes.skipped
    refuse_inputs(notes.problems)

    for directory in notes.directories:
        # The hidden files of a job's output need no warning.
        if directory.names and _SUCCESS not in directory.names:
            hidden = filter(options.hides, directory.names)
            notes.skipped += (f"{directory.url}/{name}" for name in hidden if not NOT_DATA.match(name))

    parents = (InputDirectory(_real_path(path), named=frozenset(names)) for path, names in notes.named.items())
    if options.as_records:
        distinct = tuple({file.link or file.url: file for file in files}.values())
    else:
        distinct = _distinct(files)
    directories = (*notes.directories, *parents)
    return Listing(distinct, directories, notes.missing, sorted(set(notes.skipped)), links=notes.links)


def list_names(url: str, *, prefixes: Sequence[str] = ()) -> list[str]:
    """Return the names in a directory, or [] if it is missing or access is denied. Raises OSError.

    With `prefixes`, the result may omit names that start with none of them, which is faster for large directories.
    """
    try:
        if is_local(url):
            refresh(url or "/")
            return os.listdir(url or "/")
        filesystem, path = open_filesystem(url)
        if scheme_of(url) == "s3":
            entries = filesystem.list_matching(path, prefixes)
        else:
            entries = retry_call(filesystem, path, lambda: filesystem.ls(path, detail=True))
        paths = [entry["name"].rstrip("/") for entry in entries]
        return [child.rpartition("/")[2] for child in paths if child != path.rstrip("/")]
    except Exception as error:
        # Each library has its own exception types.
        if isinstance(error, NOT_FOUND_ERRORS) or is_denial(error):
            return []
        raise to_os_error(error, shown_url(url)) from error


def _distinct(files: Iterable[InputFile]) -> tuple[InputFile, ...]:
    """Deduplicate files. Symlinks to one file from different partition directories count as distinct inputs."""
    distinct_files: list[InputFile] = []
    index_by_url: dict[str, int] = {}
    seen: set[tuple[str, frozenset[object]]] = set()
    for file in files:
        number = index_by_url.setdefault(file.url, len(distinct_files))
        if number == len(distinct_files):
            distinct_files.append(file)
            continue
        old_columns = file_columns(distinct_files[number]).items()
        new_columns = file_columns(file).items()
        if old_columns < new_columns:
            distinct_files[number] = file
        elif not new_columns <= old_columns and (file.url, frozenset(new_columns)) not in seen:
            seen.add((file.url, frozenset(new_columns)))
            distinct_files.append(file)
    return tuple(distinct_files)


@refreshing_once()
def list_first(text: str, count: int) -> tuple[list[InputFile], list[str]]:
    """Return up to `count` files of an input, and any problems. Having only hidden files is not a problem here."""
    notes = _ListingNotes()
    if is_local(text):
        files = list(islice(_list_local(text, notes), count))
    else:
        files, notes = _list_remote(text, count)
    return files[:count], [problem for problem in notes.problems if _ALL_HIDDEN not in problem]


def is_job_output(url: str) -> bool:
    """Return whether the nearest _SUCCESS above a file is a jobrunner manifest that names the file."""
    directory, _, name = url.rpartition("/")
    listed_name = re.compile(rb'["/]%b"' % re.escape(os.fsencode(name)))
    while directory and not directory.endswith("/"):
        with suppress(*NOT_FOUND_ERRORS, PermissionError), open_input(f"{directory}/{_SUCCESS}") as file:
            manifest = file.read()
            return bool(JOBRUNNER_MANIFEST.match(manifest) and listed_name.search(manifest))
        directory = directory.rpartition("/")[0]
    return False


def refuse_inputs(problems: list[str]) -> None:
    if not problems:
        return
    shown = first_few(problems, PROBLEMS_SHOWN_MAX, "; ")
    if RESULT_PREFIX in shown and os.strerror(errno.ENOENT) in shown:
        shown += (
            "; the files of materialize() are deleted once the process that called it no longer refers to the dataset, "
            "so keep it in a variable there until other processes have finished with it"
        )
    raise SpecError(f"input: {shown}", problems=problems)


def _list_local(text: str, notes: _ListingNotes) -> Iterator[InputFile]:
    path = local_path(text)
    if not path:
        notes.problems.append("'' is not a valid path")
        return

    try:
        if glob.has_magic(path) and not exists(path):
            expand = partial(expand_local, is_wanted=partial(notes.is_wanted, pattern=path), include_hidden=False)
            matches = expand(path)
            if not matches:
                notes.note_no_match(path, text, has_directory=is_directory(_fixed_directory(path) or "."))
            notes.directories += _glob_directories(path, matches, lambda pattern: expand(f"{pattern}/"), _real_path)
            notes.directories += _glob_levels(path, lambda pattern: expand(f"{pattern}/"), _real_path)
        else:
            matches = [path]
            directory, name = os.path.split(path)
            if not is_hidden(name) and exists(path) and not is_directory(path):
                notes.named.setdefault(directory, set()).add(name)

        for match in matches:
            yield from _path_files(match, notes)
    except OSError as error:
        notes.problems.append(f"{error.filename or path}: {error.strerror}")


def _real_path(path: str) -> str:
    """Resolve symlinks. Non-strict `realpath` leaves a link unresolved on any error, so a file could get two names."""
    try:
        return os.path.realpath(path, strict=True)
    except FileNotFoundError:
        return os.path.realpath(path)


def _fixed_directory(pattern: str) -> str:
    """Return the longest directory prefix without wildcards."""
    while glob.has_magic(pattern):
        pattern = os.path.dirname(pattern)
    return pattern


def _glob_directories(
    pattern: str, matches: Sequence[str], expand: Callable[[str], Iterable[str]], url_of: Callable[[str], str]
) -> list[InputDirectory]:
    """Return the directories that a glob searched. `expand` returns the directories that match a pattern."""
    parent, name = os.path.split(pattern.rstrip("/"))
    fixed_prefix = _fixed_directory(parent)

    ancestors: set[str] = set()
    for path in (match.rstrip("/") for match in matches):
        # Hidden entries are not part of their parent's data.
        while len(path) > len(fixed_prefix) and not is_hidden(os.path.basename(path)):
            path = os.path.dirname(path)
            if path in ancestors:
                break
            ancestors.add(path)

    # Include directories without matches, since their files may have been lost.
    if parent == fixed_prefix:
        searched = {parent}
    else:
        searched = {path.rstrip("/") for path in expand(parent)}
        # ** also matches zero directories.
        if parent.endswith("**") and os.path.dirname(parent) == fixed_prefix:
            searched.add(fixed_prefix)

    return [
        InputDirectory(url_of(path), pattern=name if path in searched else "", has_input=path in ancestors)
        for path in sorted(ancestors | searched)
    ]


def _glob_levels(
    pattern: str, expand: Callable[[str], Iterable[str]], url_of: Callable[[str], str]
) -> Iterator[InputDirectory]:
    """Yield the directories that a glob descends through. Only they show that a subdirectory is being replaced."""
    level = os.path.dirname(pattern.rstrip("/"))
    while glob.has_magic(level):
        level, child = os.path.split(level)
        around = os.path.join(level, child) if child == "**" else level
        for path in expand(around) if glob.has_magic(around) else [around]:
            yield InputDirectory(url_of(path), has_input=False, searched_for=child)


def _is_visible_match(match: str, pattern: str, options: ListingOptions) -> bool:
    """Return True unless a wildcard matched a hidden name."""
    if "/_" not in f"/{match}" and "/." not in f"/{match}":
        return True
    literal = {part for part in pattern.split(os.sep) if not glob.has_magic(part)}
    prefixes = tuple(part[0] for part in pattern.split(os.sep) if glob.has_magic(part) and part[0] in "_.")
    hidden = (part for part in match.split(os.sep) if options.hides(part))
    return all(part in literal or part.startswith(prefixes) for part in hidden)


def _path_files(path: str, notes: _ListingNotes) -> Iterator[InputFile]:
    """Yield an explicitly named file, or all files below a directory."""
    refresh(path, with_size=True)
    real_path = _real_path(path)
    problems = notes.problems
    link = real_path
    if path != real_path:
        link = os.path.abspath(path)

    try:
        status = os.stat(real_path)
    except FileNotFoundError as error:
        notes.note_link(real_path, link)
        notes.note_missing(real_path, f"{path}: {error.strerror}")
        return

    if stat.S_ISDIR(status.st_mode):
        is_empty = True
        problem_count = len(problems)
        for file in _files_below(real_path, link, {(status.st_dev, status.st_ino)}, notes):
            is_empty = False
            yield file

        if is_empty and len(problems) == problem_count:
            tree = os.walk(real_path, onerror=raise_unless_absent)
            names = [os.path.relpath(os.path.join(top, name), real_path) for top, _, files in tree for name in files]
            _note_only_hidden(names, path, notes)
    else:
        yield from _checked_file(real_path, link, status, notes)


def _note_only_hidden(names: Sequence[str], text: str, notes: _ListingNotes) -> None:
    """Report a directory that contains only hidden files, which would otherwise silently produce empty output.

    A directory with a manifest is allowed: it is the empty output of another job.
    """
    if names and _SUCCESS not in names:
        hint = "which are skipped; list the files explicitly"
        notes.note_empty(f"{text}: {_ALL_HIDDEN} (such as {min(names)}), {hint}")


def _checked_file(real_path: str, link: str, status: os.stat_result, notes: _ListingNotes) -> Iterator[InputFile]:
    """Yield the file at `real_path`, reached through `link`, or report why it is unreadable."""
    problems = notes.problems
    notes.note_link(real_path, link)
    adds_columns = link != real_path and not path_columns(link).items() <= path_columns(real_path).items()
    if link == real_path or not (notes.options.as_records or adds_columns):
        link = ""
    if not is_utf8_encodable(real_path + link):
        invalid = link if is_utf8_encodable(real_path) else real_path
        problems.append(f"{invalid!a}: the name is not UTF-8")
    elif not stat.S_ISREG(status.st_mode):
        problems.append(f"{real_path}: not a regular file")
    elif not os.access(real_path, os.R_OK):
        problems.append(f"{real_path}: no permission to read")
    elif status.st_size == 0 and _has_bytes(real_path):
        yield InputFile(real_path, UNSIZED, -1, link=link)
    else:
        yield stat_local(status, real_path, link=link)


def _has_bytes(path: str) -> bool:
    """Return True if a file has content despite a reported size of 0, as in /proc and on some mounts."""
    with open(path, "rb", buffering=0) as file:
        return bool(file.read(1))


def _files_below(
    directory: str, link: str, ancestors: set[tuple[int, int]], notes: _ListingNotes
) -> Iterator[InputFile]:
    """Yield the files below a directory reached through `link`, sorted by path.

    `ancestors` has the device and inode of each ancestor, to detect symlink cycles.
    """
    problems = notes.problems
    is_cached = refresh(directory)
    try:
        with os.scandir(directory) as scan:
            entries = list(scan)
    except OSError as error:
        problems.append(f"{directory}: {error.strerror}")
        return

    notes.directories.append(InputDirectory(directory, [entry.name for entry in entries], "*"))
    visible_entries = [entry for entry in entries if not notes.options.hides(entry.name)]
    for entry in sorted(visible_entries, key=_path_order):
        if is_cached or entry.is_symlink():
            refresh(entry.path, with_size=True)
        try:
            status = entry.stat()
        except OSError as error:
            problems.append(f"{entry.path}: {error.strerror}")
            continue

        if entry.is_symlink():
            real_path = _real_path(entry.path)
        else:
            real_path = entry.path
        if not stat.S_ISDIR(status.st_mode):
            yield from _checked_file(real_path, f"{link}/{entry.name}", status, notes)
            continue
        identity = (status.st_dev, status.st_ino)
        if identity not in ancestors:
            yield from _files_below(real_path, f"{link}/{entry.name}", ancestors | {identity}, notes)


def _path_order(entry: os.DirEntry[str]) -> str:
    """Return a sort key. A slash after the name of a directory keeps the whole tree in path order."""
    if entry.is_dir():
        return entry.name + "/"
    return entry.name


def _list_remote(
    text: str, file_limit: int = sys.maxsize, *, options: ListingOptions = _PLAIN, may_be_empty: bool = False
) -> tuple[list[InputFile], _ListingNotes]:
    """Return the files of a remote input, sorted by path, and the notes. Listing may stop at `file_limit` files."""
    url = canonical_url(text)
    shown = shown_url(text)
    notes = _ListingNotes(options=options, may_be_empty=may_be_empty)

    def url_of(path: str) -> str:
        if scheme_of(url) in _SCHEMES_WITH_SERVER:
            return server_of(url) + path

        # adlfs omits the account.
        if scheme_of(url) == "abfs" and "." in server_of(url):
            container, slash, blob = path.partition("/")
            if "@" in server_of(url):
                return f"abfs://{container}@{server_of(url).partition('@')[2]}{slash}{blob}"
            return f"{server_of(url)}/{path}"
        return str(tree.filesystem.unstrip_protocol(path))

    def expand(pattern: str) -> list[Info]:
        return tree.expand(pattern, partial(notes.is_wanted, pattern=tree.path))

    def expand_directories(pattern: str) -> list[str]:
        return [info["name"] for info in expand(pattern) if info["type"] == "directory"]

    try:
        refuse_password(url, "input")
        tree = RemoteTree(url, file_limit, options.hides)
        if glob.has_magic(tree.path) and not (tree.may_be_literal() and _is_literal(url)):
            roots = expand(tree.path)
            if not roots:
                may_exist = not may_be_empty or _is_in_bucket(url) or exists(_fixed_directory(url))
                notes.note_no_match(url, shown, has_directory=may_exist)
                return [], notes
            for directory in _glob_directories(tree.path, [root["name"] for root in roots], expand_directories, str):
                notes.directories.append(
                    msgspec.structs.replace(directory, url=url_of(directory.url), seen=tree.names(directory.url))
                )
            if scheme_of(url) in ("hdfs", "webhdfs"):
                notes.directories += _glob_levels(tree.path, expand_directories, url_of)
        else:
            roots = [tree.root()]

        files, directories = tree.walk(roots)
        if directories and not files:
            names = [name.rpartition("/")[2] for root in roots for name in find_files(tree.filesystem, root["name"])]
            _note_only_hidden(names, shown, notes)
    except SpecError as error:
        return [], _ListingNotes([error.message.removeprefix("input: ")])
    except FileNotFoundError:
        if not (may_be_empty and _is_in_bucket(url)):
            notes.note_missing(url, f"{shown}: No such file or directory")
        return [], notes
    except Exception as error:
        # Each library has its own exception types, so catch them all.
        return [], _ListingNotes([shown_url(f"{shown}: {type(error).__name__}: {error}")])

    notes.directories += (InputDirectory(url_of(path), names, "*") for path, names in directories.items())
    # Hadoop marks a folder with an empty object.
    if options.as_records:
        files = {name: info for name, info in files.items() if info.get("size") or not name.endswith("_$folder$")}
    return [stat_info(info, url_of(name)) for name, info in sorted(files.items())], notes


def _is_literal(url: str) -> bool:
    """Return True if a URL with wildcards exists literally. Some web servers reject every path with an asterisk."""
    try:
        return exists(url)
    except OSError as error:
        is_rejected = str(error.strerror).startswith(("HTTP 400", "HTTP 403"))
        if is_rejected and "*" in url.partition("?")[0]:
            return False
        raise


def _is_in_bucket(url: str) -> bool:
    """Return True for a URL in an existing bucket, where an empty directory is indistinguishable from a missing one."""
    if not is_object_store(url) and scheme_of(url) != "oss":
        return False
    try:
        return exists(server_of(url))
    except PermissionError:
        # The user's permissions may cover only the input.
        return True
