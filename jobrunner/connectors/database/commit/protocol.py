"""The transactions that publish or abort a job in a database, and the cleanup afterwards.

    the job's row:  running ──publish──► committed   stays, with the job's key and report
                       └─────abort─────► aborted     deleted after the staging area

A job has a row in the bookkeeping table `_jobrunner_jobs`, and a staging area with each attempt's output (part).
Publishing and aborting both start by updating the job's row if its state is "running". The row lock serializes them, so
only the first has an effect. Publishing inserts the output in the same transaction. After any error, even in COMMIT,
the next try reads the outcome from the job's row. In SQL, `{jobs}` is the bookkeeping table and `{table}` the output.
"""

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, TypeVar, cast

import msgspec
from msgspec.structs import replace

from jobrunner.commit.manifest import CommitRecord, report_of
from jobrunner.connectors.database.address import EXTRAS, DatabaseAddress, DatabaseError, TableName, database_errors
from jobrunner.connectors.database.commit import loads
from jobrunner.connectors.database.commit.merging import SqlMerge, check_keys_are_new
from jobrunner.connectors.database.commit.session import DatabaseSession, StagingArea
from jobrunner.connectors.database.commit.sqlite import DirectoryStaging, SqliteSession, check_sqlite_version
from jobrunner.connectors.database.writing.parts import DatabaseTarget, RowBlock, TargetColumn, read_blocks
from jobrunner.data.storage.filesystem import exists, is_directory
from jobrunner.lakehouse.commit.trials import TRIAL
from jobrunner.protocol.run_report import Commit
from jobrunner.protocol.worker import Winner
from jobrunner.support.backoff import Backoff
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CommitRefused, SpecError, StagingGone
from jobrunner.support.failpoints import failpoint
from jobrunner.support.format_versions import other_release
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection

if TYPE_CHECKING:
    from jobrunner.connectors.database.commit.postgresql import PostgresSession

T = TypeVar("T")

WAIT_S = 600.0  # The longest wait for a lock.

_LOCK_TIMEOUT_SQLSTATE = "55P03"
_COLUMN_IN_COPY_ERROR = re.compile(r'COPY .*, line \d+, column (.+?): "')
_SET_FINAL_STATE = "UPDATE {jobs} SET state = $2 WHERE job = $1 AND state = 'running'"


class JobRowState(StrEnum):
    RUNNING = "running"
    COMMITTED = "committed"
    ABORTED = "aborted"


def open_session(
    address: DatabaseAddress, table: TableName, *, wait_s: float, may_create: bool = False
) -> DatabaseSession:
    """Connect. `wait_s` limits the wait for each lock. With `may_create`, a missing SQLite file is created."""
    EXTRAS[address.kind].require("the format Database")
    if address.kind == "sqlite":
        check_sqlite_version()
        return SqliteSession(address, table, wait_s=wait_s, may_create=may_create)
    from jobrunner.connectors.database.commit.postgresql import PostgresSession

    return PostgresSession(address, table, wait_s=wait_s)


def open_staging(address: DatabaseAddress, table: TableName, job: JobId, *, wait_s: float) -> StagingArea:
    """Return a job's staging area, without any I/O."""
    EXTRAS[address.kind].require("the format Database")
    if address.kind == "sqlite":
        return DirectoryStaging(address, job)
    from jobrunner.connectors.database.commit.postgresql import PostgresSession, TableStaging

    return TableStaging(table.schema, job, lambda: contextlib.closing(PostgresSession(address, table, wait_s=wait_s)))


@contextlib.contextmanager
def session_for(address: DatabaseAddress, table: TableName, action: str) -> Iterator[DatabaseSession]:
    """Open a session, without retries. `action` names the operation in errors. Raises SpecError."""
    with database_errors(address, action), contextlib.closing(open_session(address, table, wait_s=WAIT_S)) as session:
        yield session


def database_exists(address: DatabaseAddress) -> bool:
    """Return False for a SQLite file that does not exist yet."""
    return address.kind != "sqlite" or exists(address.path)


def resolve_table(address: DatabaseAddress, table: TableName) -> TableName:
    """Return the table's name, qualified with its existing or default schema. Raises SpecError."""
    if address.kind == "postgresql":
        with session_for(address, table, f"find {table}") as session:
            return TableName(table.schema or cast("PostgresSession", session).default_schema(), table.name)
    if table.schema not in ("", "main"):
        raise SpecError(f"the table {table} names a schema, but SQLite has none; omit it, or double-quote the name")
    if not is_directory(directory := os.path.dirname(address.path)):
        hint = "an absolute path takes four slashes, as in sqlite:////data/shop.db"
        raise SpecError(f"database: the directory {directory} does not exist; {hint}")
    return TableName("", table.name)


def has_jobs_table(session: DatabaseSession) -> bool:
    return session.table.schema in session.schemas_with_jobs()


def _decode_commit(record: str) -> Commit:
    try:
        return msgspec.json.decode(record, type=Commit)
    except msgspec.ValidationError as error:
        raise other_release("the database's record of a commit", error) from None


def commit_of_key(session: DatabaseSession, key: str) -> Commit | None:
    """Return the table's commit with this key, or None if there is none or the table has been dropped."""
    if not has_jobs_table(session) or session.columns() is None:
        return None
    query = "SELECT record FROM {jobs} WHERE table_name = $1 AND job_key = $2"
    for (record,) in session.execute(query, session.table.name, key):
        return _decode_commit(record)
    return None


class DatabaseJob:
    """A job's row and staging area. Methods are safe to repeat from any process, and raise SpecError or OSError."""

    def __init__(self, address: DatabaseAddress, table: TableName, job: JobId, settings: OutputSection) -> None:
        self.address = address
        self.table = table
        self.job = job
        self._settings = settings

    def __str__(self) -> str:
        return f"{self.table} in {self.address}"

    def staging(self, wait_s: float = WAIT_S) -> StagingArea:
        return open_staging(self.address, self.table, self.job, wait_s=wait_s)

    def _session(self, wait_s: float, *, may_create: bool = False) -> contextlib.closing[DatabaseSession]:
        return contextlib.closing(open_session(self.address, self.table, wait_s=wait_s, may_create=may_create))

    def retrying(self, action: str, run: Callable[[float], T]) -> T:
        """Call `run` with the seconds that it may wait for a lock, and repeat it after transient errors."""
        pause_s = self._settings.retry_ms / 1000
        # The lock timeout doubles, so that two slow but live publishers cannot keep ending each other's transactions.
        lock_timeouts = Backoff(first_s=pause_s, max_s=WAIT_S)
        for attempt in range(1, self._settings.publish_attempts_max):
            try:
                return self._try(action, run, lock_timeouts.pause_s(attempt))
            except DatabaseError as error:
                if not error.fields["is_transient"]:
                    raise
            time.sleep(pause_s)
        return self._try(action, run, lock_timeouts.pause_s(self._settings.publish_attempts_max))

    def _try(self, action: str, run: Callable[[float], T], wait_s: float) -> T:
        deadline = time.monotonic() + wait_s
        with database_errors(self.address, f"{action} {self.table}"):
            try:
                return run(wait_s)
            except Exception as error:
                if getattr(error, "sqlstate", None) == _LOCK_TIMEOUT_SQLSTATE:
                    # The server's own limit may be shorter, and must not use up the job's tries within seconds.
                    time.sleep(max(0, deadline - time.monotonic()))
                    # A paused publisher would hold its locks for ever. Ending its transaction is always safe, because
                    # the table's rows and the job's state roll back together. That takes a second connection, which a
                    # pool with only one cannot give.
                    with self._session(wait_s) as session:
                        cast("PostgresSession", session).terminate_stalled_sessions()
                raise

    # --- the state ---

    def begin(self) -> None:
        """Add the job's row and then its staging area, so that `jobrunner gc` can find the area after a crash."""

        def run(wait_s: float) -> None:
            with self._session(wait_s, may_create=True) as session:
                session.create_jobs_table()
                insert = "INSERT INTO {jobs} (job, table_name, state) VALUES ($1, $2, 'running') ON CONFLICT DO NOTHING"
                session.execute(insert, self.job, self.table.name)
            self.staging(wait_s).create()

        self.retrying("start a job for", run)

    def _state(self, session: DatabaseSession) -> JobRowState | None:
        if has_jobs_table(session):
            for row in session.execute("SELECT state FROM {jobs} WHERE job = $1", self.job):
                return JobRowState(row[0])
        return None

    def stored_commit(self, key: str | None) -> Commit | None:
        """Return this job's commit, or else the commit of another job with this key."""
        with session_for(self.address, self.table, f"read the jobs of {self.table}") as session:
            if self._state(session) == JobRowState.COMMITTED:
                return self._own_commit(session)
            if key is None:
                return None
            return commit_of_key(session, key)

    def _own_commit(self, session: DatabaseSession) -> Commit:
        [(record,)] = session.execute("SELECT record FROM {jobs} WHERE job = $1", self.job)
        return _decode_commit(record)

    def prove_access(self) -> None:
        """Raise StagingGone unless this host sees the job's staging area or its commit."""
        # Check the staging area first. Otherwise the job could commit and be cleaned up between the two reads.
        with database_errors(self.address, f"open {self.table}"):
            is_staged = self.staging().exists()
        if not is_staged and self.stored_commit(None) is None:
            message = f"{self.address} is not the database that the submitter saw, or job {self.job} is over"
            raise StagingGone(message, url=self.address.url)

    # --- publishing ---

    def publish(self, target: DatabaseTarget, record: CommitRecord, winners: Sequence[Winner]) -> Commit:
        """Add the winners' rows once, and return the stored commit. Raises only CommitRefused and StagingGone."""

        def run(wait_s: float) -> Commit:
            self.prove_access()
            with self._session(wait_s) as session, session.transaction():
                # Change the state first, to hold the row's lock for the whole transaction. A second publisher waits
                # here and then matches no row, as does a retry after a COMMIT whose response was lost. Neither adds the
                # rows again.
                if not session.execute(f"{_SET_FINAL_STATE} RETURNING job", self.job, JobRowState.COMMITTED.value):
                    if self._state(session) != JobRowState.COMMITTED:
                        raise self._refusal(f"job {self.job} was aborted, and nothing was published")
                    return self._own_commit(session)
                failpoint("database.publish.locked")
                stored_commit = self._write(session, target, record, winners)
                failpoint("database.publish.before")
            failpoint("database.publish.after")
            return stored_commit

        try:
            return self.retrying("write to", run)
        except (CommitRefused, SpecError, OSError) as error:
            # Another publisher may have committed and cleaned up.
            with contextlib.suppress(SpecError):
                if stored := self.stored_commit(None):
                    return stored
            if isinstance(error, CommitRefused):
                raise
            if isinstance(error, DatabaseError):
                raise CommitRefused(error.message + _failing_column(error), url=self.address.url) from error
            raise self._refusal(str(error)) from error

    def _write(
        self, session: DatabaseSession, target: DatabaseTarget, record: CommitRecord, winners: Sequence[Winner]
    ) -> Commit:
        commit = Commit(record.key, report_of(record))
        parts = [winner for winner in winners if winner.files]
        staging = session.staging(self.job)

        # PostgreSQL empties an unlogged table when it recovers from a crash, so a finished part may be gone.
        sizes = staging.sizes()  # By fencing token.
        for winner in parts:
            if sizes.get(winner.token) != winner.files[0].bytes:
                raise self._lost_rows_error(winner)

        nonempty_parts = [winner for winner in parts if winner.files[0].records]
        columns = self._columns_of(staging, nonempty_parts or parts)

        # Lock before reading the columns, so that ALTER TABLE cannot slip in between the check and the insert. An
        # overwrite also excludes writers: its DELETE would miss their uncommitted rows, which would stay in the table.
        # A merge excludes them too, or it could insert a key that another transaction is inserting.
        existing_columns = session.lock(excludes_writers=target.mode in ("overwrite", "merge"))
        stored_columns = [column for column in columns if target.stores(column.name)]
        self._store_commit(session, commit, is_new_table=existing_columns is None)

        if existing_columns is None:
            self._create(session, target, stored_columns)
        else:
            self._check_table(target, stored_columns, existing_columns)
            session.check_writable(target)
            if target.mode == "overwrite":
                # After TRUNCATE, older snapshots would see an empty table.
                session.execute("DELETE FROM {table}")
                if session.has_rows():
                    raise self._refusal("a trigger or a rule prevented deleting all rows; append, or disable it")

        if deleted := self._update_notes(session, target, record, is_new_table=existing_columns is None):
            commit = self._with_counts(session, commit, rows_deleted=deleted)
        if not nonempty_parts:
            return commit

        def blocks() -> Iterator[RowBlock]:
            return (block for winner in nonempty_parts for block in self._blocks(staging, winner, columns))

        if target.new_key and existing_columns is not None:
            check_keys_are_new(session, target.new_key, columns, blocks())
        if target.merge is None:
            session.insert(self.table, columns, blocks())
            return commit

        rows = SqlMerge(session, target.merge, columns).apply(blocks())
        return self._with_counts(
            session, commit, rows_inserted=rows.insert, rows_updated=rows.update, rows_deleted=rows.delete
        )

    def _with_counts(self, session: DatabaseSession, commit: Commit, **counts: int) -> Commit:
        """Correct the stored report, and return the new commit."""
        commit = replace(commit, report=replace(commit.report, **counts))
        session.execute("UPDATE {jobs} SET record = $2 WHERE job = $1", self.job, msgspec.json.encode(commit).decode())
        return commit

    def _update_notes(
        self, session: DatabaseSession, target: DatabaseTarget, record: CommitRecord, *, is_new_table: bool
    ) -> int:
        """Record a trial or a load. Delete the rows that the load replaces, and return their number."""
        loads.refuse_trial_rows(session, target.mode)
        loads.delete_note(session, TRIAL)
        if is_new_table:
            loads.delete_note(session, loads.LOADED)
        if record.limit:
            loads.write_note(session, TRIAL, self.job)
        if record.new_files is None:
            return 0

        loads.record_load(session, self.job, record.new_files, replaces=target.mode == "overwrite")
        if record.new_files.replaced is None:
            return 0
        column, paths = record.new_files.replaced
        if is_new_table:
            loads.index_paths(session, self.job, column)
        return loads.delete_paths(session, column, paths)

    def _store_commit(self, session: DatabaseSession, commit: Commit, *, is_new_table: bool) -> None:
        """Store the commit in the job's row. The unique index excludes a concurrent job with the same key."""
        # If an earlier table of this name was dropped, the keys of its jobs may be committed again.
        if is_new_table:
            session.execute("UPDATE {jobs} SET job_key = NULL WHERE table_name = $1 AND job_key <> ''", self.table.name)
        key = None
        if commit.key is not None:
            key = commit.key.text
            if other := commit_of_key(session, key):
                raise self._refusal(f"job {other.report.committed_by} has committed the same job_id")
        record = msgspec.json.encode(commit).decode()
        session.execute("UPDATE {jobs} SET job_key = $2, record = $3 WHERE job = $1", self.job, key, record)

    def _create(self, session: DatabaseSession, target: DatabaseTarget, columns: Sequence[TargetColumn]) -> None:
        if target.columns is not None:
            # The table existed when the job was planned.
            raise self._refusal("the table was dropped while the job ran")
        if not columns:
            fix = "create the table first, or give the dataset a schema"
            raise self._refusal(f"the job has no rows, so the columns of the new table are unknown; {fix}")
        session.create(columns, key=target.merge.on if target.merge else ())

    def _check_table(
        self, target: DatabaseTarget, written: Sequence[TargetColumn], existing: Sequence[TargetColumn]
    ) -> None:
        """Refuse a table that was created or altered while the job ran. Tasks converted values to the planned types."""
        if target.mode == "error":
            raise self._refusal("the table exists, because it was created while the job ran, and the mode is error")
        types = {column.name: column.type for column in existing if not column.is_generated}
        for column in written:
            if types.get(column.name) != column.type:
                raise self._refusal(f"the column {column.name!r} changed while the job ran; run the job again")

    def _columns_of(self, staging: StagingArea, parts: Sequence[Winner]) -> tuple[TargetColumn, ...]:
        """Return the columns of the part with the longest schema. The masters ensure that all non-empty parts agree."""
        if not parts:
            return ()
        widest = max(parts, key=lambda winner: len(winner.files[0].schema))
        return next(self._blocks(staging, widest, None)).columns

    def _blocks(
        self, staging: StagingArea, winner: Winner, columns: tuple[TargetColumn, ...] | None
    ) -> Iterator[RowBlock]:
        """Yield the blocks of a part, and then check their rows and checksum against the attempt's report."""
        [file] = winner.files
        checksum = 0
        rows = 0

        def chunks() -> Iterator[bytes]:
            nonlocal checksum
            for chunk in staging.chunks(winner.token):
                checksum = crc32(chunk, checksum)
                yield chunk

        try:
            for block in read_blocks(chunks()):
                if columns not in (None, block.columns):
                    raise self._refusal(f"partition {winner.partition} has other columns than the rest")
                rows += block.rows
                yield block
        except msgspec.DecodeError:
            raise self._lost_rows_error(winner) from None
        # The transaction is still open, so this error also rolls back the blocks that have been inserted.
        if (rows, f"crc32:{checksum:08x}") != (file.records, file.checksum):
            raise self._lost_rows_error(winner)

    def _lost_rows_error(self, winner: Winner) -> CommitRefused:
        rows = f"the {winner.files[0].records} staged rows of partition {winner.partition}"
        return self._refusal(f"{rows} are lost or damaged, as after a crash of the server; run the job again")

    def _refusal(self, reason: str) -> CommitRefused:
        return CommitRefused(f"cannot write to {self}: {reason}", url=self.address.url)

    # --- aborting and cleaning up ---

    def abort_unless_committed(self) -> bool:
        """Make the job's outcome final. Return True if the job is committed, and False if it is aborted."""

        def run(wait_s: float) -> bool:
            with self._session(wait_s) as session:
                if self._state(session) == JobRowState.RUNNING:
                    session.execute(_SET_FINAL_STATE, self.job, JobRowState.ABORTED.value)
                # Read the state again. The update may have waited for a publisher's lock, and lost to its commit.
                return self._state(session) == JobRowState.COMMITTED

        return self.retrying("abort the job for", run)

    def clean_up(self) -> bool:
        """Delete the staging area, and return whether it existed.

        An uncommitted job is aborted, and its row is deleted.
        """
        is_staged = self.retrying("clean up after", lambda wait_s: self.staging(wait_s).exists())
        is_committed = self.abort_unless_committed()
        failpoint("database.cleanup.settled")

        def run(wait_s: float) -> None:
            # `gc` finds a staging area through the job's row, so the row is deleted last. A committed job's row
            # stays, because it tells a late publisher or a repeat of the job that the data is already in the table.
            self.staging(wait_s).drop()
            if not is_committed:
                with self._session(wait_s) as session:
                    if self._state(session) == JobRowState.ABORTED:
                        session.execute("DELETE FROM {jobs} WHERE job = $1", self.job)

        self.retrying("clean up after", run)
        return is_staged


def _failing_column(error: SpecError) -> str:
    """Return a suffix such as " (column price)" for a rejected value, since PostgreSQL's message omits the column."""
    diagnostic = getattr(error.__cause__, "diag", None)
    if match := _COLUMN_IN_COPY_ERROR.search(getattr(diagnostic, "context", None) or ""):
        return f" (column {match[1]})"
    return ""
