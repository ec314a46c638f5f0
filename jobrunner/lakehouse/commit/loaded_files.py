"""A table's record of the files that incremental sources have loaded into it, and of the versions of source tables.

    the table's metadata ──► loaded/RECORD/SEGMENT ──► older segments, each more than twice as large as the next

Segments are immutable. A publisher writes a new segment, and its transaction then marks that segment as the newest, so
the record changes together with the rows. The new segment absorbs any small segments before it. A record of n files
therefore has at most log2(n) + 1 segments, and a file's entry is rewritten only O(log n) times. A later entry for a
path overrides an earlier one.

The high bits of a segment's number are its generation, which each load increases by one. The low bits are random, since
several publishers may try to write the same generation. Once the table has reached a generation, unreferenced segments
up to that generation are garbage.

Other engines delete the old files in a table's directory that its metadata does not name, by default after three days
or more. So each load writes the segments of earlier days again, with the same content.

RECORD is a number that the first load chooses. It distinguishes successive tables in the same directory.

Source: Bentley and Saxe, Decomposable searching problems I: static-to-dynamic transformation, 1980.
"""

import hashlib
import logging
import secrets
import time
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

import msgspec

from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.data.storage.urls import compression_of, is_object_store, shown_url
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.format.formats import open_table
from jobrunner.lakehouse.format.table import (
    JobMark,
    LakehouseTarget,
    TableAddress,
    TableChange,
    TableSnapshot,
    table_errors,
)
from jobrunner.support.errors import LogTooNew, SpecError
from jobrunner.support.format_versions import FirstFormat, other_release
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import UNSIZED, InferredTypes, InputFile, NewFiles, TablePosition

logger = logging.getLogger(__name__)

LOADED = f"{ROOT}/table/loaded"

# The record's id and its newest segment's number are stored as named versions: integers in the table's metadata.
_RECORD_ID_NAME = "loaded.record"
_SEGMENT_NUMBER_NAME = "loaded.segment"

SECOND_NS = 1_000_000_000

_RANDOM_BITS = 36
_BLOCK_FILES = 10_000
_GROWTH_FACTOR = 2
_DIGEST_BYTES = 32
_RENEWAL_AGE_NS = 20 * 3_600 * SECOND_NS  # Under a day, so that a nightly load renews each night.

# The types of the sources that were loaded longest ago are forgotten.
_TYPED_SOURCES_MAX = 1_000

# Each commit by another job may force a reader to start again.
_READS_MAX = 20


class Fingerprint(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A summary of a file's stored bytes. See `lakehouse/loads/fingerprints.py`."""

    digest: bytes
    head: int  # A checksum of the first bytes, by which the file can be found after it has grown.


class FileVersion(
    msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    bytes: int
    mtime_ns: int
    etag: str
    links: tuple[str, ...] = ()  # The unresolved paths that lead to the file through symbolic links.
    fingerprint: Fingerprint | None = None
    generation: int = 0  # That of the segment that first held this entry.
    filters: str = ""  # The digests of the filters under which it was loaded, with spaces between, or "" if unknown.
    loaded_as: str = ""  # Set if its rows were not loaded under its present path, as after a move.

    def has_time(self, mtime_ns: int) -> bool:
        """Return whether a renamed or compressed file could have this time. bzip2 and tar keep only whole seconds."""
        return mtime_ns in (self.mtime_ns, self.mtime_ns // SECOND_NS * SECOND_NS)

    def change_in(self, file: "InputFile | FileVersion") -> str:
        """Describe how a file differs from this version, or return "". Unavailable metadata is ignored."""
        if file.bytes != self.bytes and UNSIZED not in (file.bytes, self.bytes):
            return f"it had {self.bytes} bytes and has {file.bytes}"
        if file.etag and self.etag:
            if file.etag != self.etag:
                return "its ETag has changed"
        elif file.mtime_ns != self.mtime_ns and -1 not in (file.mtime_ns, self.mtime_ns):
            return "its modification time has changed"
        return ""


# The loaded file at each `file_key`. None means that it has left this path, which is free for new data.
FileEntries = Mapping[str, FileVersion | None]


class _SegmentLink(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    number: int
    files: int


class _Segment(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    number: int
    files: int
    blocks: list[bytes]  # Compressed `FileEntries`, from the oldest.
    older: list[_SegmentLink]  # All other segments of the record, from the oldest.
    tables: dict[str, TablePosition]  # How far each source table was read, by id. Ignored in older segments.
    commit: tuple[JobId, int]  # The job that wrote the segment, and the base version of its commit.
    types: InferredTypes  # Ignored in older segments.
    format_version: FirstFormat = 1

    def links(self) -> list[_SegmentLink]:
        return [*self.older, _SegmentLink(number=self.number, files=self.files)]


class _DamagedRecordError(Exception):
    """A part of the record is missing or damaged, or a later commit has replaced it."""


_block_decoder = msgspec.msgpack.Decoder(dict[str, FileVersion | None])


def file_key(url: str) -> str:
    """Return the name under which a file is recorded. It is the URL, with a hash in place of any secrets."""
    if "?" not in url:
        return url
    shown = shown_url(url)
    if shown == url:
        return url
    return f"{shown}#{hashlib.sha256(url.encode()).hexdigest()}"


def encode_files(entries: FileEntries, *, base: int | None) -> NewFiles:
    """Encode new entries for a job's plan. `base` is the record's newest segment at planning time."""
    return NewFiles(blocks=tuple(_encode_blocks(entries)), count=len(entries), base=base)


def _encode_blocks(entries: FileEntries) -> Iterator[bytes]:
    remaining = iter(entries.items())
    while block := dict(islice(remaining, _BLOCK_FILES)):
        yield zlib.compress(msgspec.msgpack.encode(block), 1)


def _decode_blocks(blocks: Iterable[bytes]) -> FileEntries:
    entries = dict[str, FileVersion | None]()
    for block in blocks:
        try:
            entries |= _block_decoder.decode(zlib.decompress(block))
        except msgspec.ValidationError as error:
            raise other_release("the record of loaded files", error) from None
    return entries


class LoadedFiles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a record."""

    segment: int | None = None  # The number of the newest segment, or None if nothing has been loaded.
    blocks: Sequence[bytes] = ()
    tables: Mapping[str, TablePosition] = {}  # The version up to which each source table was read, by table id.
    commit: tuple[JobId, int] | None = None  # The job of the last load, and the table version on which it committed.
    types: InferredTypes = {}

    @property
    def loads(self) -> int:
        return _generation_of(self.segment or 0)

    def entries(self) -> FileEntries:
        return _decode_blocks(self.blocks)

    def after(self, new_files: NewFiles) -> "LoadedFiles":
        """Return the whole record with one more load, for an output that stores it in one piece."""
        generation = self.loads + 1
        return LoadedFiles(
            segment=_segment_number(generation),
            blocks=list(_encode_blocks({**self.entries(), **_entries_of(new_files, generation)})),
            tables={**self.tables, **_end_positions(new_files)},
            types=_merged_types(self.types, new_files.types),
        )


def _entries_of(new_files: NewFiles, generation: int) -> FileEntries:
    entries = _decode_blocks(new_files.blocks).items()
    return {key: version and msgspec.structs.replace(version, generation=generation) for key, version in entries}


def _end_positions(new_files: NewFiles) -> dict[str, TablePosition]:
    return {table_id: end for table_id, (_, end) in new_files.tables.items()}


def read_loaded_files(address: TableAddress, snapshot: TableSnapshot | None) -> LoadedFiles:
    """Return the record in this version of a table, or in a later one. Raises SpecError unless it is complete."""
    with table_errors("read the record of loaded files of", address):
        for _ in range(_READS_MAX):
            if snapshot is None:
                return LoadedFiles()
            record = _RecordFiles(snapshot)
            try:
                return record.read()
            except _DamagedRecordError as error:
                # A concurrent job may have absorbed and deleted a segment while we read. The record is damaged only if
                # the table still points to the same newest segment.
                snapshot = open_table(address).load()
                if snapshot is not None and snapshot.version_of(_SEGMENT_NUMBER_NAME) == record.segment:
                    raise _damaged_record_error(address, error) from None
    raise SpecError(f"{address}: other jobs keep replacing its record of loaded files: run the job again")


def renew_record(snapshot: TableSnapshot) -> None:
    """Keep the record from being taken for orphan files. Errors are only logged, since the next load tries again."""
    try:
        _RecordFiles(snapshot).renew()
    except (OSError, _DamagedRecordError) as error:
        # A concurrent job may have absorbed a segment.
        logger.info("the record of loaded files was not renewed: %s", error)


def _damaged_record_error(address: TableAddress, error: _DamagedRecordError) -> SpecError:
    return SpecError(
        f"{address} has lost its record of loaded files, so new files cannot be told from old ones: {error}; "
        "restore it. Or move the files that were loaded out of the input, and run once with "
        f'rows.union(jr.read_{address.kind}(table)) and mode="overwrite", which keeps all rows and starts a new record'
    )


def newest_segment(snapshot: TableSnapshot | None) -> int | None:
    return snapshot.version_of(_SEGMENT_NUMBER_NAME) if snapshot else None


def check_not_loaded(target: LakehouseTarget, new_files: NewFiles | None, snapshot: TableSnapshot | None) -> None:
    """Raise SpecError if another job has loaded one of the files since this job was planned."""
    if new_files is None or snapshot is None or target.mode == "overwrite":
        return
    if newest_segment(snapshot) != new_files.base:
        check_still_new(new_files, read_loaded_files(target.address, snapshot), target.address)


def check_still_new(new_files: NewFiles, loaded: LoadedFiles, address: object) -> None:
    """Like `check_not_loaded`, for the present record of the table at `address`."""
    if loaded.segment == new_files.base:
        return
    if loaded.segment is None:
        raise SpecError(f"{address} lost its record of loaded files while the job was running")
    for table_id, (start, end) in new_files.tables.items():
        if loaded.tables.get(table_id) != start:
            raise _concurrent_load_error(f"rows of {shown_url(end.names[0])}", address)

    conflicts = _conflicts(_decode_blocks(new_files.blocks), loaded.entries(), base=new_files.base)
    if conflict := next(conflicts, None):
        raise _concurrent_load_error(conflict, address)


def _conflicts(planned: FileEntries, recorded: FileEntries, *, base: int | None) -> Iterator[str]:
    """Yield the planned files that may have been recorded since the segment `base`, under any name."""
    by_second = defaultdict[int, list[tuple[str, FileVersion]]](list)
    for key, version in recorded.items():
        if version is None:
            continue
        is_recent = version.generation > _generation_of(base or 0)
        # Generations start again if the table is replaced, so equal entries conflict too.
        if key in planned and (is_recent or planned[key] == msgspec.structs.replace(version, generation=0)):
            yield key
        if is_recent and not is_object_store(key):
            by_second[version.mtime_ns // SECOND_NS].append((key, version))

    for key, version in planned.items():
        if version is None or version.fingerprint is None:
            continue
        for other_key, other in by_second[version.mtime_ns // SECOND_NS]:
            has_same_time = version.has_time(other.mtime_ns) or other.has_time(version.mtime_ns)
            are_comparable = compression_of(key) == compression_of(other_key)
            if has_same_time and (version.fingerprint == other.fingerprint or not are_comparable):
                yield key


def _concurrent_load_error(source: str, address: object) -> SpecError:
    return SpecError(f"another job loaded {source} into {address} while this one was running: run the job again")


def write_segment(
    location: str, snapshot: TableSnapshot | None, job: JobId, new_files: NewFiles, *, replaces: bool
) -> dict[str, int]:
    """Write a segment that adds the new files to the record. With `replaces`, earlier files are dropped from it.

    Return the named versions that a commit on `snapshot` must set to activate the segment. If a later commit has
    deleted an older segment, the exception is not a JobrunnerError, so the caller retries it as a conflict.
    """
    record_id = _record_id_of(job)
    generation = 1
    older = list[_SegmentLink]()
    blocks = list[bytes]()
    files = new_files.count
    tables = _end_positions(new_files)
    types = new_files.types

    record = snapshot and _RecordFiles(snapshot)
    if record and record.id is not None and record.segment is not None:
        record_id = record.id
        generation += _generation_of(record.segment)
        if not replaces:
            newest = record.read_segment(record.segment)
            older = newest.links()
            tables = newest.tables | tables
            types = _merged_types(newest.types, types)

        while older and older[-1].files <= _GROWTH_FACTOR * files:
            absorbed = record.read_segment(older.pop().number)
            blocks = absorbed.blocks + blocks
            files += absorbed.files

    blocks += _encode_blocks(_entries_of(new_files, generation))

    # One block for each small load would be slow to read.
    if files <= _BLOCK_FILES:
        blocks = list(_encode_blocks(_decode_blocks(blocks)))

    number = _segment_number(generation)
    base = snapshot.version if snapshot else -1
    segment = _Segment(
        number=number, files=files, blocks=blocks, older=older, tables=tables, commit=(job, base), types=types
    )
    data = msgspec.msgpack.encode(segment)
    open_directory(location).put(f"{LOADED}/{record_id}/{number}", hashlib.sha256(data).digest() + data)
    return {_RECORD_ID_NAME: record_id, _SEGMENT_NUMBER_NAME: number}


def _merged_types(earlier: InferredTypes, added: InferredTypes) -> InferredTypes:
    merged = dict(earlier)
    for source, types in added.items():
        merged[source] = merged.pop(source, {}) | types
    return dict(list(merged.items())[-_TYPED_SOURCES_MAX:])


def update_record(new_files: NewFiles, snapshot: TableSnapshot | None, mark: JobMark) -> None:
    """Commit renamed files and positions in source tables, adding no rows. Do nothing if the record has changed."""
    if snapshot is not None and snapshot.version_of(_SEGMENT_NUMBER_NAME) == new_files.base:
        snapshot.layout("append")  # Refuses a table that we must not write.
        versions = write_segment(snapshot.location, snapshot, mark.job, new_files, replaces=False)
        snapshot.commit(mark, TableChange("append", [], versions=versions))


def delete_unused_segments(address: TableAddress, job: JobId) -> None:
    """Delete unused segments after a job has ended. Errors are only logged, since the next job tries again."""
    try:
        with table_errors("clean up the record of loaded files of", address):
            snapshot = open_table(address).load()
            if snapshot is not None and snapshot.outcome(job):
                _RecordFiles(snapshot).delete_unused(job)
    except SpecError as error:
        logger.warning("%s", error.message)


def _record_id_of(job: JobId) -> int:
    """Return the id of the record that a job starts if the table has none."""
    # 7 bytes fit in a signed 64-bit version.
    return int.from_bytes(hashlib.sha256(job.encode()).digest()[:7])


def _segment_number(generation: int) -> int:
    return generation << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)


def _generation_of(segment: int) -> int:
    return segment >> _RANDOM_BITS


class _RecordFiles:
    """The segment files that one version of a table refers to.

    Methods raise _DamagedRecordError, LogTooNew and OSError.
    """

    def __init__(self, snapshot: TableSnapshot) -> None:
        self.id = snapshot.version_of(_RECORD_ID_NAME)
        self.segment = snapshot.version_of(_SEGMENT_NUMBER_NAME)
        self._directory = open_directory(snapshot.location)
        # Another engine may drop the named versions. This file shows that the table once had a record.
        self._marker = f"{LOADED}/table-{hashlib.sha256(snapshot.table_id.encode()).hexdigest()[:32]}"

    def read(self) -> LoadedFiles:
        if self.segment is None:
            if self.id is not None or self._directory.exists(self._marker):
                raise _DamagedRecordError(f"its metadata no longer has jobrunner.{_SEGMENT_NUMBER_NAME}")
            return LoadedFiles()
        newest = self.read_segment(self.segment)
        segments = [*(self.read_segment(link.number) for link in newest.older), newest]
        blocks = [block for segment in segments for block in segment.blocks]
        return LoadedFiles(self.segment, blocks, newest.tables, newest.commit, newest.types)

    def read_segment(self, number: int) -> _Segment:
        if self.id is None:
            raise _DamagedRecordError(f"its metadata no longer has jobrunner.{_RECORD_ID_NAME}")
        path = f"{LOADED}/{self.id}/{number}"
        shown = f"{shown_url(self._directory.url)}/{path}"
        try:
            stored = self._directory.read(path)
        except FileNotFoundError:
            raise _DamagedRecordError(f"{shown} is missing") from None
        data = stored[_DIGEST_BYTES:]
        if hashlib.sha256(data).digest() != stored[:_DIGEST_BYTES]:
            raise _DamagedRecordError(f"{shown} is damaged")
        try:
            segment = msgspec.msgpack.decode(data, type=_Segment)
        except msgspec.ValidationError as error:
            raise other_release(f"the record of loaded files in {shown}", error) from None
        if segment.number != number:
            raise _DamagedRecordError(f"{shown} is a copy of another file")
        return segment

    def renew(self) -> None:
        if self.segment is None:
            return
        for link in self.read_segment(self.segment).links():
            path = f"{LOADED}/{self.id}/{link.number}"
            if stat_input(f"{self._directory.url}/{path}").mtime_ns < time.time_ns() - _RENEWAL_AGE_NS:
                self._directory.put(path, self._directory.read(path))

    def delete_unused(self, job: JobId) -> None:
        """Delete the segments that can no longer be used. This table version must record the outcome of `job`."""
        # The job may have tried to start a record.
        if _record_id_of(job) != self.id:
            unused_record = f"{LOADED}/{_record_id_of(job)}"
            for path in self._directory.files(unused_record):
                self._directory.delete(path)
            self._directory.prune(unused_record)
        if self.segment is None:
            return
        if not self._directory.exists(self._marker):
            self._directory.put(self._marker, b"This table has a record of loaded files.\n")
        try:
            used_segments = {link.number for link in self.read_segment(self.segment).links()}
        except _DamagedRecordError, LogTooNew:
            # A later job may have replaced the segment. The next load reports real damage, or a newer format.
            return
        for name in self._directory.names(f"{LOADED}/{self.id}"):
            # A segment of a later generation may belong to a publisher that has written it and is about to commit.
            is_unused = name.isdecimal() and int(name) not in used_segments
            if is_unused and _generation_of(int(name)) <= _generation_of(self.segment):
                self._directory.delete(f"{LOADED}/{self.id}/{name}")
