"""Classifies the input files of an incremental load as already loaded, changed, or new.

Each file is compared with the *record*, the output table's list of the files that it has loaded. For example, after
logrotate has turned `access.log.1` into `access.log.2.gz`, the latter must count as already loaded.

A file that is unchanged at its recorded path is loaded, and is not opened. For the others, the first rule that applies
decides:

1. It is loaded if it has the time and the content of a loaded file that has left its path.
2. It is changed if it starts with all the content of such a file.
3. It is changed if it is a numbered log, such as `app.log.2`, to which rotation should have moved a loaded file.
4. It is changed if a loaded file has the same path, apart from a compression suffix.
5. It is changed if it is a numbered log with the time and the content of another file of that log.
6. It is changed if a producer has rewritten its directory: a partition, or a directory with `_SUCCESS`, in which no
   loaded file is left.
7. It is changed if it has the content of a file beside it, and is named like its copy, as in `orders (1).csv`.
8. Otherwise, it is new.

The first three rules record the loaded file under its new path, so another file at its old path can count as new.

While rotated logs are being copied, a day may have two names, or none. Rule 5 covers the first case. For the second, a
numbered log whose path is freed or reused is *retired*: it stays in the record, under a key that is no path.
"""

import logging
import os
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from operator import attrgetter

from msgspec.structs import replace

from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, exists, map_urls, stat_input
from jobrunner.data.storage.listing import Listing, list_names
from jobrunner.data.storage.partition_columns import file_columns, path_columns
from jobrunner.data.storage.urls import CODECS_BY_EXTENSION, is_http, is_local, is_object_store
from jobrunner.lakehouse.commit.loaded_files import SECOND_NS, FileEntries, FileVersion, Fingerprint, file_key
from jobrunner.lakehouse.loads.fingerprints import FileContent, head_checksums
from jobrunner.support.error_text import first_few
from jobrunner.support.spec.plan_values import InputFile

logger = logging.getLogger(__name__)

SHOWN_FILES_MAX = 4

# Of the loaded files that start alike, only the latest are compared with each new file to see whether they have grown.
_SAME_HEADS_MAX = 16
_HEADER_BYTES_MAX = 1 << 20

_COMPRESSION_SUFFIXES = (*CODECS_BY_EXTENSION, ".zip")
_NUMBERED_LOG = re.compile(r"(?P<log>.+)\.(?P<number>[0-9]{1,4})(\.log)?")
# What browsers and file managers add to a name, before its extensions.
_COPY_SUFFIX = re.compile(r"( \([0-9]+\)| copy( [0-9]+)?| - Copy)+(?=(\.[^/]*)?$)")
_RETIRED = "#retired-"  # Separates the last path of a retired log from its time.


class FileChanges:
    """The differences between the listings of a job and the record. Raises SpecError and OSError.

    Files are identified by `file_key`. `header_lines` has the number of lines before the rows, by URL.

    Attributes:
        new: The files that have not been loaded.
        changed: For each file that may repeat loaded rows, the reason.
        rewritten: The changed files in directories that have lost other files in a rewrite.
        copies: The changed files that are second downloads, which even an overwrite refuses.
        links: For each canonical path, the paths with symbolic links that lead to it.
    """

    def __init__(self, listings: Sequence[Listing], entries: FileEntries, *, header_lines: Mapping[str, int]) -> None:
        self._files = {file_key(file.url): file for listing in listings for file in listing.files}
        self._directories = {directory.url for listing in listings for directory in listing.directories}
        self._header_lines = header_lines
        self._names_in = cache(lambda directory: set(list_names(directory)))
        self._content = cache(lambda key: FileContent(self._files[key]))
        self.links = dict[str, set[str]]()
        for listing in listings:
            for url, paths in listing.links.items():
                self.links.setdefault(url, set()).update(paths)

        self._entries = {key: version for key, version in entries.items() if _RETIRED not in key}
        self._updates = dict[str, FileVersion | None]()
        self._moves = dict[str, str]()  # The current path of each loaded file that was found, by its recorded path.
        # The loaded files that have not been found in the listings.
        self._absent = {key: version for key, version in entries.items() if version and _RETIRED in key}
        self.new = dict(self._files)
        self.changed = dict[str, str]()
        self.rewritten = set[str]()
        self.copies = set[str]()

        self._find_unchanged()
        if self.new and self._absent:
            self._find_renamed()
            self._find_grown()
            # The other rules concern paths, which retired logs do not have.
            self._absent = {key: version for key, version in self._absent.items() if key in self._entries}
            self._follow_rotations()
        self._find_reused_names()
        self._find_second_names()
        if (self.new or self.changed) and self._absent:
            self._find_rewritten_directories()
            self._warn_of_relinked_paths()
        self._find_named_copies()

    def recorded(self, key: str) -> FileVersion | None:
        """Return the loaded file at a path, after the moves that were found."""
        return self._updates.get(key, self._entries.get(key))

    def moved_paths(self) -> set[str]:
        """Return the paths that a loaded file has left, or has moved to. Their rows may be those of another file."""
        entries = self._entries | self._updates
        moved = {key: version for key, version in entries.items() if version is None or version.loaded_as}
        return {*moved, *(version.loaded_as for version in moved.values() if version)}

    def entries_to_record(self, files: Sequence[InputFile], filters: Mapping[str, str]) -> FileEntries:
        """Return the changes that a job makes to the record if it loads `files`. `filters` are given by key."""
        links = {file_key(file.url): set[str]() for file in files}
        for file in files:
            # A filter may have ruled out the partitions of other links.
            columns = file_columns(file).items()
            links[file_key(file.url)].update(
                link for link in self.links.get(file.url, ()) if path_columns(link).items() <= columns
            )

        self._read_fingerprints(list(links))
        entries = dict(self._updates)
        for key, digests in filters.items():
            earlier = self.recorded(key)
            version = self._version_of(key, links[key]) if key in links else earlier
            assert version is not None
            entries[key] = replace(version, filters=digests, loaded_as=earlier.loaded_as if earlier else "")
        for lost in _numbered_logs(entries.keys() & self._absent.keys()).values():
            entries |= {f"{key}{_RETIRED}{self._absent[key].mtime_ns}": self._absent[key] for key in lost}
        return entries

    def _find_unchanged(self) -> None:
        for key, version in self._entries.items():
            if version is None:
                continue
            if key not in self._files or version.change_in(self._files[key]):
                self._absent[key] = version
            elif key in self.links and any(_adds_partition(link, key, version) for link in self.links[key]):
                self._mark_changed(key, "a link in another partition now leads to it; replace that link with a copy")
            else:
                del self.new[key]

    def _find_renamed(self) -> None:
        """Match loaded files one to one with the files that have their time and content."""
        by_second = defaultdict[int | None, dict[Fingerprint | None, list[str]]](dict)
        for origin, version in self._absent.items():
            if version.fingerprint:
                by_second[_kept_second(origin, version.mtime_ns)].setdefault(version.fingerprint, []).append(origin)

        seconds = {key: _kept_second(key, file.mtime_ns) for key, file in self.new.items()}
        candidates = [key for key, second in seconds.items() if second in by_second]
        self._read_fingerprints(candidates)

        def origins_of(key: str) -> Iterator[str]:
            for content in self._forms(key):
                for origin in by_second[seconds[key]].get(content.fingerprint, ()):
                    if origin in self._absent and origin != key and self._may_have_moved(origin, to=key):
                        yield origin

        for key in (key for key in candidates if not is_object_store(key)):
            for origin in origins_of(key):
                if file_columns(self._files[key]) in _partitions(origin, self._absent[origin]):
                    self._move(origin, to=key, version=self._version_of(key, self.links.get(key, ())))
                    del self.new[key]
                    break

        for key in filter(self.new.__contains__, candidates):
            if (copied := next(origins_of(key), None)) and self._has_rows(key):
                difference = "a copy in a bucket has a new time" if is_object_store(key) else "its partition differs"
                self._mark_changed(key, f"it looks like {copied}, which has gone, but {difference}")

    def _find_grown(self) -> None:
        by_head = defaultdict[int, deque[str]](lambda: deque(maxlen=_SAME_HEADS_MAX))
        for origin, version in self._absent.items():
            if version.fingerprint and version.bytes:
                by_head[version.fingerprint.head].appendleft(origin)

        def origins_of(key: str) -> Iterator[str]:
            for content in self._content(key).forms():
                checksums = reversed(head_checksums(content.head()))
                for origin in (origin for checksum in checksums for origin in by_head.get(checksum, ())):
                    version = self._absent[origin]
                    may_have_grown = self._has_left(origin) and content.size > version.bytes
                    if may_have_grown and content.prefix_fingerprint(version.bytes) == version.fingerprint:
                        yield origin

        # An object cannot be appended to.
        keys = [key for key in self.new if not is_object_store(key)]
        found = list(map_urls(lambda key: next(origins_of(key), ""), keys, urls=keys))
        for key, origin in zip(keys, found, strict=True):
            if (grown := self._absent.get(origin)) and self._has_rows(key, size=grown.bytes):
                self._move(origin, to=key, version=grown)
                self._mark_changed(key, f"it has grown since it was loaded as {origin} with {grown.bytes} bytes")

    def _follow_rotations(self) -> None:
        """Account for the numbered logs that were not found: rotation deletes the oldest and reuses their names."""
        absent_logs = _numbered_logs(self._absent)
        if not absent_logs:
            return

        moved_logs = _numbered_logs(self._moves)
        recorded_logs = _numbered_logs(self._entries)
        for log, listed in _numbered_logs(self._files).items():
            absent = {origin: number for origin, number in absent_logs[log].items() if self._has_left(origin)}
            shifts = {listed.get(self._moves[origin], number) - number for origin, number in moved_logs[log].items()}
            replaced = [origin for origin in absent if origin in self._files and self._absent[origin].bytes]

            # The shifts differ if an earlier run saw some files before their rotation, and others after it.
            if shifts and min(shifts) > 0:
                for origin, number in absent.items():
                    successors = (key for key in listed if key in self.new and listed[key] - number in shifts)
                    is_stale = self._is_older_than_later_numbers(origin, recorded_logs[log])
                    self._rotate(origin, to=None if is_stale else next(successors, None))
            elif replaced and self._is_later_rotation(sorted(listed, key=listed.__getitem__), loaded=absent):
                logger.warning("input: rotation has deleted all loaded files of %s, and maybe some unloaded ones", log)
                for origin in absent:
                    self._rotate(origin, to=None)
            elif replaced:
                for key in (listed.keys() & self.new.keys()) - absent.keys():
                    self._mark_changed(key, f"it may be a rotated copy of {min(replaced)}")

    def _is_older_than_later_numbers(self, key: str, numbers: Mapping[str, int]) -> bool:
        """Return whether a log was recorded under an outdated number, because a copy had not replaced it yet.

        Rotation has then not moved it by as much as the others, and the file in that place is another day.
        """
        later = (self._entries[other] for other, number in numbers.items() if number > numbers[key])
        return any(version and version.mtime_ns > self._absent[key].mtime_ns for version in later)

    def _rotate(self, origin: str, *, to: str | None) -> None:
        version = self._absent[origin]
        if to is not None and version.bytes:
            self._move(origin, to=to, version=version)
            self._mark_changed(to, f"it was rotated from {origin}, but its time or content differs")
        else:
            self._updates.setdefault(origin, None)

    def _is_later_rotation(self, keys: Sequence[str], *, loaded: Iterable[str]) -> bool:
        """Return whether these logs, in the order of their numbers, get older, but are all later than those loaded."""
        versions = [self._absent[origin] for origin in loaded]
        times = [self._files[key].mtime_ns for key in keys]
        get_older = times == sorted(times, reverse=True) and times[0] > times[-1]
        if is_object_store(keys[0]) or not get_older or times[-1] <= max(version.mtime_ns for version in versions):
            return False

        fingerprints = {version.fingerprint for version in versions}
        contents = (content for key in keys if self._has_rows(key) for content in self._content(key).forms())
        are_all_new = all(key in self.new for key in keys)
        return are_all_new and fingerprints.isdisjoint(content.fingerprint for content in contents)

    def _find_reused_names(self) -> None:
        for key, file in list(self.new.items()):
            plain_name = _without_compression(key)
            for name in (key, plain_name, *(plain_name + suffix for suffix in _COMPRESSION_SUFFIXES)):
                version = self.recorded(name)
                if version and version.bytes:
                    self._mark_changed(key, version.change_in(file) if name == key else f"it may be a copy of {name}")
                    break

            # Compression is under way, or has kept the original.
            if key in self.new and key != plain_name and plain_name in self._files and self._files[plain_name].bytes:
                self._mark_changed(key, f"it may be a copy of {plain_name}")

    def _find_second_names(self) -> None:
        """Find the numbered logs that repeat a loaded file of their log, or a new one with a lower number."""
        new_logs = _numbered_logs(self.new)
        if not new_logs:
            return

        recorded = {key: version for key, version in (self._entries | self._updates).items() if version}
        loaded_logs = _numbered_logs(recorded)
        for log, numbers in new_logs.items():
            self._read_fingerprints(list(numbers))
            names = defaultdict[int | None, dict[Fingerprint | None, str]](dict)  # By time and content.
            for key in loaded_logs[log]:
                for time_ns in _kept_times(key, recorded[key].mtime_ns):
                    names[time_ns][recorded[key].fingerprint] = key

            for key in sorted(numbers, key=numbers.__getitem__):
                times = _kept_times(key, self._files[key].mtime_ns)
                same_time = names[times[0]]
                copied = (same_time.get(content.fingerprint) for content in self._forms(key) if content.fingerprint)
                if same_time and (first_name := next(filter(None, copied), None)) and self._has_rows(key):
                    self._mark_changed(key, f"it is a second name of {first_name}, as while logs are being copied")
                for time_ns in times:
                    names[time_ns].setdefault(self._content(key).fingerprint, key)

    def _find_named_copies(self) -> None:
        copies = sorted(filter(_COPY_SUFFIX.search, self.new))
        if not copies:
            return

        namesakes = defaultdict[str, list[str]](list)
        for key in sorted({*self._entries, *self._files}):
            namesakes[_COPY_SUFFIX.sub("", key)].append(key)

        def fingerprints_of(key: str) -> set[Fingerprint | None]:
            loaded = self.recorded(key)
            delivered = self._content(key).fingerprint if key in self.new or key in self.changed else None
            return {loaded.fingerprint if loaded else None, delivered}

        for key in filter(self._has_rows, copies):
            own = self._content(key).fingerprint
            others = (other for other in namesakes[_COPY_SUFFIX.sub("", key)] if other != key)
            if own and (original := next((other for other in others if own in fingerprints_of(other)), None)):
                self._mark_changed(key, f"it is a copy of {original}, so delete it")
                self.copies.add(key)

    def _find_rewritten_directories(self) -> None:
        @cache
        def is_written_whole(directory: str) -> bool:
            return "=" in os.path.basename(directory)[1:] or SUCCESS in self._names_in(directory)

        def dataset_of(key: str) -> str | None:
            """Return the innermost directory around a file that a producer may replace as a whole."""
            inner = (path for path in parents(key) if path in self._directories or path == os.path.dirname(key))
            return next(filter(is_written_whole, inner), None)

        new_files = _by_directory(key for key in (*self.new, *self.changed) if not is_http(key))
        absent = _by_directory(key for key, version in self._absent.items() if version.bytes)

        # A compacted file may start with a loaded one, so a file that seems to have grown does not rule out a rewrite.
        grown = {origin for origin, key in self._moves.items() if key in self.changed}
        found = self._entries.keys() - self._absent.keys() - grown
        kept = _by_directory(key for key in found if (entry := self._entries[key]) and entry.bytes)
        for directory in sorted((new_files.keys() & absent.keys()) - kept.keys(), reverse=True):
            # Logs that rotation has deleted are accounted for.
            origins = [origin for origin in absent[directory] if origin not in self._updates]
            keys = new_files[directory]
            is_inside = directory in self._directories or directory in map(os.path.dirname, keys)
            if not (origins and is_inside and is_written_whole(directory)):
                continue
            if directory in map(dataset_of, keys + origins) and all(map(self._has_left, origins)):
                for key in filter(self.new.__contains__, keys):
                    self._mark_changed(key, f"{directory} was rewritten: all its loaded files have gone")
                if not all(map(self._files.__contains__, origins)):
                    self.rewritten.update(keys)

    def _warn_of_relinked_paths(self) -> None:
        by_path = {path: key for key in self.new if is_local(key) for path in (key, *self.links.get(key, ()))}
        copies = set[str]()
        for origin, version in self._absent.items():
            for path in by_path.keys() & (origin, *version.links):
                # If the loaded file is still there, a link such as `latest` now points to a new one.
                if by_path[path] != origin and (path == origin or not exists(origin)):
                    copies.add(by_path[path])
        if copies:
            reason = "have taken the paths of loaded files, but count as new because their contents or times differ"
            logger.warning("input: these files %s: %s", reason, first_few(sorted(copies), SHOWN_FILES_MAX))

    def _mark_changed(self, key: str, reason: str) -> None:
        del self.new[key]
        self.changed[key] = reason

    def _move(self, origin: str, *, to: str, version: FileVersion) -> None:
        earlier = self._absent.pop(origin)
        self._moves[origin] = to
        if to != origin:
            self._updates.setdefault(origin, None)
            loaded_as = earlier.loaded_as or origin
            self._updates[to] = replace(
                version, filters=earlier.filters, loaded_as=loaded_as if loaded_as != to else ""
            )

    def _may_have_moved(self, origin: str, *, to: str) -> bool:
        version = self._absent[origin]
        if not is_object_store(to) and not version.has_time(self._files[to].mtime_ns):
            return False
        is_relinked = not {origin, *version.links}.isdisjoint([to, *self.links.get(to, ())])
        return is_relinked or self._has_left(origin)

    def _has_left(self, origin: str) -> bool:
        """Return whether an absent file is no longer at its path, rather than outside the patterns of this job."""
        if origin in self._files or is_http(origin):
            return origin in self._files
        directory, name = os.path.split(origin)
        try:
            return name not in self._names_in(directory) or bool(self._absent[origin].change_in(stat_input(origin)))
        except (*NOT_FOUND_ERRORS, IsADirectoryError):
            return True

    def _has_rows(self, key: str, *, size: int = _HEADER_BYTES_MAX) -> bool:
        """Return False if the first `size` bytes of a file are blank or only a header, which many files start with."""
        content = self._content(key)
        lines = (content.decompressed or content).head(min(size, _HEADER_BYTES_MAX)).splitlines()
        return any(map(bytes.strip, lines[self._header_lines.get(content.file.url, 0) :]))

    def _forms(self, key: str) -> Iterable[FileContent]:
        stored = self._content(key)
        # Decompressing an object would download all of it.
        return [stored] if is_object_store(key) else stored.forms()

    def _read_fingerprints(self, keys: Sequence[str]) -> None:
        """Read the fingerprints of remote files concurrently. Each `FileContent` caches its own."""
        list(map_urls(attrgetter("fingerprint"), list(map(self._content, keys)), urls=keys))

    def _version_of(self, key: str, links: Iterable[str]) -> FileVersion:
        file = self._files[key]
        return FileVersion(file.bytes, file.mtime_ns, file.etag, tuple(sorted(links)), self._content(key).fingerprint)


def parents(url: str) -> Iterator[str]:
    """Yield the directories around a file, from the innermost."""
    while url := url.rpartition("/")[0]:
        yield url


def _by_directory(keys: Iterable[str]) -> Mapping[str, list[str]]:
    """Return the files below each directory, at any depth."""
    children = defaultdict[str, list[str]](list)
    for key in keys:
        children[key.rpartition("/")[0]].append(key)

    descendants = defaultdict[str, list[str]](list)
    for siblings in children.values():
        for directory in parents(siblings[0]):
            descendants[directory] += siblings
    return descendants


def _numbered_logs(keys: Iterable[str]) -> defaultdict[str, dict[str, int]]:
    """Return for each log, such as access.log, the number of each of its files, such as 2 for access.log.2.gz."""
    logs = defaultdict[str, dict[str, int]](dict)
    for key in keys:
        if match := _NUMBERED_LOG.fullmatch(_without_compression(key)):
            logs[match["log"]][key] = int(match["number"])
    return logs


def _without_compression(key: str) -> str:
    return key.rpartition(".")[0] if key.lower().endswith(_COMPRESSION_SUFFIXES) else key


def _kept_second(key: str, mtime_ns: int) -> int | None:
    """Return the part of a file's time that survives renaming and compression. On an object store, nothing does."""
    return None if is_object_store(key) else mtime_ns // SECOND_NS


def _kept_times(key: str, mtime_ns: int) -> Sequence[int | None]:
    """Return the times that a copy of a file may have, starting with its own. On an object store, it may have any."""
    return [None] if is_object_store(key) else [mtime_ns, mtime_ns // SECOND_NS * SECOND_NS]


def _partitions(key: str, version: FileVersion) -> list[dict[str, str | None]]:
    """Return the partition values with which a file was loaded, for each of its paths."""
    return [path_columns(key) | path_columns(path) for path in (key, *version.links)]


def _adds_partition(link: str, key: str, version: FileVersion) -> bool:
    return not any(path_columns(link).items() <= columns.items() for columns in _partitions(key, version))
