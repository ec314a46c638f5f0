"""A member's data directory: its identity and its log, plus offline access for disaster recovery.

    DIR/member.json    {"cluster_id", "member", "master_id", "rules"}: written once by `init_store`, after the log
    DIR/00000001.log   segments, numbered consecutively; format in segment.py
    DIR/lock           held while a process has the directory open
    DIR/founding.json  random ids of the data directories that started the group (master/group/bootstrap.py)

Each save of state and entries is one frame (a checksummed record), with one write and one sync. The log is append-only:
conflicting entries are superseded by a later frame. Each new segment starts with the term, vote and commit index, so
old segments can be deleted whole. The log may omit entries that a snapshot covers.

After a crash, `open` repairs the directory, depending on the interrupted step:

- Writing or syncing a frame: the torn frame is truncated. No message that depended on it was sent.
- Creating a segment: the `.tmp` file is removed.
- Deleting old segments: they are deleted oldest first, so there is no gap to repair.
- `install`: the old log may exist alongside the new snapshot. `open` drops a log that ends before the snapshot or
  conflicts with it, and any superseded segments.
- `init_store`: member.json is missing, so `open` rejects the directory until `init_store` runs again.

If a write fails partway because the disk is full, the partial frame is truncated.

A killed process may leave data that is readable but not durable, so `open` syncs everything it has read before the
member sends any message.

After a failed write or sync, the kernel may drop the data and report success for the next sync (Rebello et al., Can
Applications Recover from fsync Failures?, ATC 2020). The store therefore rejects all writes after StorageFailed. Only
the last frame can be affected, so `open` rewrites it.
"""

import logging
import os
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Lock

import msgspec

from jobrunner.consensus.core.interfaces import ConsensusSettings, GroupRules
from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.messages import Configuration, Entry, EntryKind, Member, first_entry
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.core.state import quorums_in
from jobrunner.consensus.storage.segment import (
    FRAME_BYTES,
    HEADER_BYTES,
    FrameIndex,
    LogFrame,
    OpenSegment,
    SegmentHeader,
    check_frame,
    decode_header,
    decode_payload,
    encode_frame,
    encode_header,
    end_of_nonzero,
    read_frames,
)
from jobrunner.consensus.storage.snapshot_store import StoredSnapshot, newest_snapshot, write_snapshot
from jobrunner.support.errors import CorruptData, SpecError, StorageFailed
from jobrunner.support.format_versions import refuse_newer_format
from jobrunner.support.ids import MemberId
from jobrunner.support.system.files import TEMPORARY, FileHandle, FileSystem, RealFileSystem, write_atomically

logger = logging.getLogger(__name__)

MEMBER_FILE = "member.json"
BOOTSTRAP_FILE = "founding.json"
LOCK_FILE = "lock"
SUFFIX = ".log"


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of member.json."""

    cluster_id: str
    member: MemberId
    master_id: int
    rules: GroupRules = GroupRules()  # The protocol and the commit quorum, which all members must share.


def init_store(
    directory: str,
    *,
    cluster_id: str,
    member: MemberId,
    master_id: int,
    members: tuple[Member, ...],
    snapshot: Snapshot | None = None,
    rules: GroupRules = GroupRules(),
    files: FileSystem | None = None,
) -> None:
    """Durably initialize `directory` for a new member.

    `members` bootstraps a new group. If `snapshot` is also given, it must have the same members, and every member
    starts from it. Without `members`, the log is empty and the member waits to be added to an existing group; `member`
    must then be a fresh UUID.

    Raises SpecError if the directory is already initialized. Safe to retry after a crash.
    """
    files = files or RealFileSystem()
    founders = [(founder.id, founder.master_id) for founder in members]
    assert not founders or (member, master_id) in founders, (member, master_id, members)
    save, first_index = _first_save(members, snapshot)
    with storage_errors(directory):
        files.make_dir(directory)
        with closing(_lock(files, directory)):
            if MEMBER_FILE in files.list(directory):
                raise SpecError(f"{directory} is already a master's directory", directory=directory)
            if snapshot is not None:
                write_snapshot(files, directory, snapshot)
            head, header = encode_header(member, first_index=first_index, seed=0)
            frame, _ = encode_frame(save, header, 0)
            write_atomically(_segment_path(directory, 1), head + frame, files=files)
            identity = Identity(cluster_id, member, master_id, rules)
            write_atomically(os.path.join(directory, MEMBER_FILE), msgspec.json.encode(identity) + b"\n", files=files)
            files.sync_dir(os.path.dirname(os.path.abspath(directory)))


def _first_save(members: tuple[Member, ...], snapshot: Snapshot | None) -> tuple[SaveRequest, int]:
    """Return the initial record of a directory, and the `first_index` of its first segment."""
    if snapshot is not None:
        assert snapshot.membership.configuration == Configuration(members), (snapshot, members)
        return SaveRequest(HardState(snapshot.term, None, snapshot.index), ()), snapshot.index + 1
    if members:
        return SaveRequest(HardState(1, None, 1), (first_entry(members),)), 1
    return SaveRequest(HardState(0, None, 0), ()), 1


def read_identity(directory: str, files: FileSystem | None = None) -> Identity:
    """Return the identity of the member in `directory`. Raises CorruptData if there is none."""
    files = files or RealFileSystem()
    path = os.path.join(directory, MEMBER_FILE)
    try:
        with closing(files.open(path)) as file:
            return msgspec.json.decode(file.read(0, file.size()), type=Identity)
    except FileNotFoundError:
        raise CorruptData(
            f"{directory} has no {MEMBER_FILE}: a master that has lost its state must not vote again", path=path
        ) from None
    except msgspec.MsgspecError as error:
        refuse_newer_format(error, path)
        raise CorruptData(f"{path} is damaged: {error}", path=path) from None
    except OSError as error:
        raise StorageFailed(f"{path}: {error}", path=path) from error


class LogStore:
    """An open data directory. `write` and `sync` must not run concurrently. `read` is thread-safe."""

    def __init__(
        self, directory: str, identity: Identity, settings: ConsensusSettings, files: FileSystem, lock: FileHandle
    ) -> None:
        self.directory = directory
        self.identity = identity
        self.state = HardState(0, None, 0)  # The term, vote and commit index that were last written.
        # `open` loads the log. After that, only the Raft or Paxos engine changes it.
        self.log = Log(read_older=self.read, cache_bytes_max=settings.cache_bytes_max)
        self.snapshot: StoredSnapshot | None = None  # The latest snapshot when the directory was opened.
        self._settings = settings
        self._files = files
        self._lock_file = lock
        self._segments: list[OpenSegment] = []
        self._frames = FrameIndex()
        self._frames_lock = Lock()
        self._snapshots_lock = Lock()  # Serializes snapshot writes, since each one deletes older snapshots.
        self._seed = 0  # The checksum of the last frame, which seeds that of the next.
        self._next_index = 1
        self._guard = WriteGuard(directory)

    @classmethod
    def open(cls, directory: str, settings: ConsensusSettings, files: FileSystem | None = None) -> "LogStore":
        """Read and verify the whole log, truncate a torn frame, and sync everything.

        Raises SpecError if another process uses the directory, CorruptData if anything is missing or corrupt,
        LogTooNew, or StorageFailed.
        """
        files = files or RealFileSystem()
        identity = read_identity(directory, files)
        with storage_errors(directory):
            lock = _lock(files, directory)
            store = cls(directory, identity, settings, files, lock)
            try:
                store._load()
            except BaseException:
                store.close()
                raise
            return store

    def write(self, save: SaveRequest) -> None:
        """Append `save` as one frame, durable after `sync`. Once this raises StorageFailed, so do all later calls."""
        with self._guard:
            if self._segments[-1].size >= self._settings.segment_bytes_max:
                self._rotate()
            frame, seed = encode_frame(save, self._segments[-1].header, self._seed)
            segment = self._segments[-1]
            segment.write(frame, bytes_max=self._settings.segment_bytes_max)
            self._record_frame(segment, save, offset=segment.size, length=len(frame), check=seed)

    def sync(self) -> None:
        """Make all writes durable. Once this raises StorageFailed, so do all later calls."""
        with self._guard:
            self._segments[-1].file.sync()

    @property
    def log_bytes(self) -> int:
        """Size of the log on disk, without snapshots."""
        return sum(segment.size for segment in self._segments)

    def read(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return at least one entry from `first` to `last`, up to `bytes_max`."""
        entries: list[Entry] = []
        while first <= last:
            with self._frames_lock:
                frames = self._frames
                position = bisect_right(frames.first_indexes, first) - 1
                assert position >= 0, (first, "is not stored")
                if position + 1 < len(frames.first_indexes):
                    end = frames.first_indexes[position + 1]
                else:
                    end = self._next_index
                assert first < end, (first, "is not stored")
                segment = self._segments[frames.segment_numbers[position] - self._segments[0].number]
                offset = frames.offsets[position]
                length = frames.lengths[position]

            for entry in self._read_frame(segment, offset, length).entries:
                if first <= entry.index < end and entry.index <= last:
                    bytes_max -= entry.size
                    if entries and bytes_max < 0:
                        return entries
                    entries.append(entry)
            first = end
        return entries

    def drop_prefix(self, index: int) -> None:
        """Delete the segments that have no entry after `index`. The latest segment is always kept.

        A durable snapshot must cover `index`; otherwise the remaining log cannot be opened.
        """
        with self._guard:
            while len(self._segments) > 1 and self._segments[0].last_index <= index:
                self._drop_segments(self._segments[0].number)

    def save_snapshot(self, snapshot: Snapshot) -> StoredSnapshot:
        """Durably write a local snapshot. May run in another thread, because it does not touch the log."""
        with storage_errors(self.directory), self._snapshots_lock:
            return write_snapshot(self._files, self.directory, snapshot)

    def install(self, save: SaveRequest) -> StoredSnapshot:
        """Durably install a received snapshot and start a new log after it."""
        snapshot = save.snapshot
        assert snapshot is not None
        with self._guard:
            with self._snapshots_lock:
                stored = write_snapshot(self._files, self.directory, snapshot)
            self._restart_log_after(snapshot.index, save.state)
            return stored

    def _restart_log_after(self, index: int, state: HardState) -> None:
        """Start a new segment at the entry after `index`, then delete the older segments."""
        last = self._segments[-1].number
        self.state = state
        self._next_index = index + 1
        self._rotate()
        self._drop_segments(last)

    def _drop_segments(self, number: int) -> None:
        while self._segments[0].number <= number:
            segment = self._segments[0]
            with self._frames_lock:
                self._frames.drop_segment(segment.number)
                self._segments.pop(0)
            segment.file.close()
            self._files.unlink(segment.path)
            self._files.sync_dir(self.directory)

    def close(self) -> None:
        if self._segments and not self._guard.has_failed:
            self._segments[-1].drop_preallocated()
        for segment in self._segments:
            segment.file.close()
        self._segments.clear()
        self._lock_file.close()

    # --- opening ---

    def _load(self) -> None:
        numbers = self._list_segments()
        if not numbers:
            raise CorruptData(
                f"{self.directory} has no log: a master that has lost its state must not vote again",
                path=self.directory,
            )

        self._load_snapshot()
        if numbers[0] != 1 and self.snapshot is None:
            raise CorruptData(f"{_segment_path(self.directory, 1)} is missing", path=self.directory)

        for number in numbers:
            if number != numbers[0] + len(self._segments):
                raise CorruptData(f"{_segment_path(self.directory, number - 1)} is missing", path=self.directory)
            self._load_segment(self.log, number, is_last=number == numbers[-1])

        last = self._segments[-1]
        last_frame = last.file.read(last.last_frame, last.size - last.last_frame)
        # Rewrite it, in case an earlier sync of it failed.
        last.file.write(last.last_frame, last_frame)
        for segment in self._segments:
            segment.file.sync()
        self._files.sync_dir(self.directory)
        self._files.sync_dir(os.path.dirname(os.path.abspath(self.directory)))

        if self.snapshot is not None:
            self._reconcile_with_snapshot(self.snapshot)
            self.log.memberships.start_after_snapshot(self.snapshot.index, self.snapshot.membership)

    def _load_snapshot(self) -> None:
        """Load the latest snapshot. Corrupt snapshots are tolerated if the log is complete from the first entry."""
        try:
            self.snapshot = newest_snapshot(self._files, self.directory)
        except CorruptData:
            if self._list_segments()[0] != 1:
                raise

    def _reconcile_with_snapshot(self, snapshot: StoredSnapshot) -> None:
        """Reconcile the log with the snapshot. A crash in `install` may leave a log that is too short or conflicts."""
        log = self.log
        if log.first_index > snapshot.index + 1:
            path = self._segments[0].path
            raise CorruptData(
                f"{path}: the log begins at {log.first_index}, the newest good snapshot ends at {snapshot.index}",
                path=path,
            )

        numbers = (segment.number for segment in self._segments if segment.header.first_index == log.first_index)
        first_segment = max(numbers, default=0)
        if log.first_index == snapshot.index + 1:
            log.set_term_before_first(snapshot.term)
        if first_segment > self._segments[0].number and log.first_index == snapshot.index + 1:
            self._drop_segments(first_segment - 1)

        if log.last_index < snapshot.index or log.term_at(snapshot.index) not in (None, snapshot.term):
            log.reset(snapshot.index, snapshot.term)
            state = self.state
            if state.term < snapshot.term:
                state = HardState(snapshot.term, None, 0)
            self._restart_log_after(snapshot.index, HardState(state.term, state.vote, snapshot.index))

        if self.state.commit < snapshot.index:
            self.state = HardState(self.state.term, self.state.vote, snapshot.index)

    def _list_segments(self) -> list[int]:
        numbers = []
        for name in self._files.list(self.directory):
            if name.endswith(TEMPORARY):
                self._files.unlink(os.path.join(self.directory, name))
            elif name.endswith(SUFFIX) and name.removesuffix(SUFFIX).isdigit():
                numbers.append(int(name.removesuffix(SUFFIX)))
        return sorted(numbers)

    def _load_segment(self, log: Log, number: int, *, is_last: bool) -> None:
        path = _segment_path(self.directory, number)
        file = self._files.open(path)
        try:
            data = file.read(0, file.size())
            header = decode_header(data, path)
            if header.member != self.identity.member:
                raise CorruptData(f"{path} belongs to member {header.member}, not {self.identity.member}", path=path)
            self._check_continuation(header, path)
        except BaseException:
            file.close()
            raise

        segment = OpenSegment(number=number, path=path, file=file, header=header, size=HEADER_BYTES)
        self._segments.append(segment)
        for frame in read_frames(data, header, path=path, is_last=is_last):
            self._check_record(frame, log, path)
            if frame.save.entries:
                self._truncate_from(frame.save.entries[0].index)
            for entry in frame.save.entries:
                log.append(entry)
            log.mark_loaded()
            self._record_frame(segment, frame.save, offset=frame.offset, length=frame.length, check=frame.check)
            log.trim_cache(log.last_index)

        if segment.size == HEADER_BYTES:
            raise CorruptData(f"{path}: the log segment holds no record", path=path, offset=HEADER_BYTES)
        if is_last and segment.size < len(data):
            if end_of_nonzero(data, segment.size) > segment.size:
                logger.warning("%s: truncated a torn record at offset %d", path, segment.size)
            file.truncate(segment.size)

    def _truncate_from(self, first: int) -> None:
        log = self.log
        if first < log.first_index:
            # The replaced entries and their predecessors were in a deleted segment.
            log.reset(first - 1, None)
        elif first <= log.last_index:
            log.truncate(first)

    def _check_continuation(self, header: SegmentHeader, path: str) -> None:
        """Check that a segment continues the previous one, is the first, or starts after an installed snapshot."""
        log = self.log
        snapshot = self.snapshot
        follows_snapshot = snapshot is not None and header.first_index == snapshot.index + 1
        if snapshot is not None and not self._segments and header.first_index > 1:
            # This is the oldest segment. Earlier entries were deleted.
            log.reset(header.first_index - 1, None)
        elif header.seed != self._seed or (header.first_index != self._next_index and not follows_snapshot):
            raise CorruptData(f"{path} does not continue the segment before it", path=path, offset=0)
        elif snapshot is not None and header.first_index != self._next_index:
            log.reset(snapshot.index, snapshot.term)
        self._seed = header.seed
        self._next_index = header.first_index

    def _check_record(self, frame: LogFrame, log: Log, path: str) -> None:
        """Raise CorruptData if a record is inconsistent with the preceding ones."""
        state = frame.save.state
        previous = self.state
        problem = ""
        index = self._next_index - 1
        term = 0
        if frame.save.entries:
            index = min(index, frame.save.entries[0].index - 1)
            term = log.term_at(index) or 0
        for entry in frame.save.entries:
            if entry.index != index + 1 or entry.index <= previous.commit or not term <= entry.term <= state.term:
                problem = f"entry {entry} cannot follow entry {index} of term {term}"
            index = entry.index
            term = entry.term
        if state.term < previous.term or (state.term == previous.term and previous.vote not in (None, state.vote)):
            problem = f"term {state.term} vote {state.vote} cannot follow term {previous.term} vote {previous.vote}"
        if not previous.commit <= state.commit <= index:
            problem = f"commit index {state.commit} cannot follow {previous.commit} in a log that ends at entry {index}"
        if problem:
            raise CorruptData(f"{path}: record at offset {frame.offset}: {problem}", path=path, offset=frame.offset)

    # --- writing ---

    def _rotate(self) -> None:
        """Start a new segment. The previous one is durable, because every write is synced before the next."""
        number = self._segments[-1].number + 1
        path = _segment_path(self.directory, number)
        head, header = encode_header(self.identity.member, first_index=self._next_index, seed=self._seed)
        save = SaveRequest(self.state, ())
        frame, check = encode_frame(save, header, self._seed)
        write_atomically(path, head + frame, files=self._files)
        segment = OpenSegment(number=number, path=path, file=self._files.open(path), header=header, size=HEADER_BYTES)
        with self._frames_lock:
            self._segments.append(segment)
        self._record_frame(segment, save, offset=HEADER_BYTES, length=len(frame), check=check)

    def _record_frame(self, segment: OpenSegment, save: SaveRequest, *, offset: int, length: int, check: int) -> None:
        """Index a frame's entries, superseding any that they replace."""
        self.state = save.state
        self._seed = check
        segment.last_frame = offset
        segment.size = offset + length
        if not save.entries:
            return
        first = save.entries[0].index
        with self._frames_lock:
            if first < self._next_index:
                for earlier in self._segments:
                    earlier.last_index = min(earlier.last_index, first - 1)
            self._frames.add(first, segment.number, offset, length)
            self._next_index = save.entries[-1].index + 1
            segment.last_index = self._next_index - 1

    def _read_frame(self, segment: OpenSegment, offset: int, length: int) -> SaveRequest:
        with storage_errors(segment.path):
            data = segment.file.read(offset, length)
        if check_frame(data, 0, segment.header) != length:
            raise CorruptData(f"{segment.path}: damaged record at offset {offset}", path=segment.path, offset=offset)
        return decode_payload(data[FRAME_BYTES:], segment.path, offset)


def _segment_path(directory: str, number: int) -> str:
    return os.path.join(directory, f"{number:08d}{SUFFIX}")


def _lock(files: FileSystem, directory: str) -> FileHandle:
    try:
        return files.lock(os.path.join(directory, LOCK_FILE))
    except BlockingIOError:
        raise SpecError(f"{directory} is in use by another process", directory=directory) from None


class WriteGuard:
    """Context manager for all writes to a directory. After the first error, it rejects every further write.

    OSError is converted to StorageFailed, or to CorruptData if the directory was deleted.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._failure: BaseException | None = None

    def __enter__(self) -> None:
        if self._failure is not None:
            raise StorageFailed(f"{self._directory}: an earlier write failed: {self._failure}") from self._failure

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OSError):
            error_class = CorruptData if isinstance(error, FileNotFoundError) else StorageFailed
            self._failure = error_class(f"{self._directory}: {error}", path=self._directory)
            raise self._failure from error
        self._failure = self._failure or error

    @property
    def has_failed(self) -> bool:
        return self._failure is not None


@contextmanager
def storage_errors(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{path}: {error}", path=path) from error


# --- offline access --------------------------------------------------------------------------------------------------
# Used to read a stopped member's log when recovering from the loss of an election quorum.
#
# A single log does not show which of its last entries were committed: the other members may have agreed on them or on
# different ones. `replay` applies all of them, so that no acknowledged write is lost.

_PAGE_BYTES = 1_048_576

# A new log has only one record.
_NEW_LOG_BYTES_MAX = 65_536


class LogSummary(msgspec.Struct, frozen=True):
    """The extent of a member's log. Entries after `commit` may or may not be committed."""

    identity: Identity
    term: int  # The highest term that the member has seen.
    last_term: int
    last_index: int
    commit: int
    voters: frozenset[MemberId]  # According to its log. Empty if the member never received a configuration.
    took_part: bool  # False if no master ran here. In a restored cluster, every machine has all masters' directories.
    election_quorum: int  # How many of `voters` are needed to elect a leader.

    @property
    def order(self) -> tuple[int, int]:
        """Sort key. Among several members' logs, the greatest contains every committed entry that any of them has."""
        return self.last_term, self.last_index


def is_unused(directory: str, settings: ConsensusSettings) -> bool:
    """Return whether a founding member's directory has never voted or stored an entry. Raises like `LogStore.open`."""
    logs = list(Path(directory).glob("*.log"))
    if len(logs) != 1 or logs[0].stat().st_size > _NEW_LOG_BYTES_MAX:
        return False  # No need to read a large log.
    with closing(LogStore.open(directory, settings)) as store:
        summary = _summarize(store)
        return bool(summary.voters) and not summary.took_part


def replay(
    directory: str,
    settings: ConsensusSettings,
    *,
    restore: Callable[[bytes], None],
    apply: Callable[[int, bytes], object],
) -> LogSummary:
    """Pass the latest snapshot to `restore`, then the index and data of each later proposal to `apply`.

    Raises like `LogStore.open`.
    """
    with closing(LogStore.open(directory, settings)) as store:
        index = 0
        if store.snapshot is not None:
            restore(store.snapshot.data())
            index = store.snapshot.index
        while index < store.log.last_index:
            for entry in store.read(index + 1, store.log.last_index, _PAGE_BYTES):
                if entry.kind == EntryKind.DATA:
                    apply(entry.index, entry.data)
                index = entry.index
        return _summarize(store)


def _summarize(store: LogStore) -> LogSummary:
    log = store.log
    state = store.state
    voters = frozenset(log.memberships.current.voters)
    initial_index = 1
    if store.snapshot is not None:
        initial_index = store.snapshot.index
    took_part = log.last_index > initial_index or state.vote is not None or state.term > log.last_term
    term = max(state.term, log.last_term)
    election = quorums_in(log, state.commit, store.identity.rules.commit_quorum).election
    return LogSummary(
        identity=store.identity,
        term=term,
        last_term=log.last_term,
        last_index=log.last_index,
        commit=state.commit,
        voters=voters,
        took_part=took_part,
        election_quorum=election,
    )
