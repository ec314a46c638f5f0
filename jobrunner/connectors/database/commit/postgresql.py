"""PostgreSQL output: attempts store their rows in a staging table, and one transaction copies them to the user's table.

No process waits for a connection while it holds another, because a pool such as PgBouncer may have only one left. A
connection can do nothing else during a COPY, so rows enter and leave the staging table through a temporary file.
"""

import contextlib
import errno
import hashlib
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any
from uuid import uuid4

import psycopg

from jobrunner.commit.directory.disk import WritableFile
from jobrunner.connectors.database import postgresql
from jobrunner.connectors.database.address import DatabaseAddress, DatabaseError, TableName, quoted
from jobrunner.connectors.database.commit.session import (
    CREATE_JOBS,
    JOBS,
    MISSING_ROWS,
    RESERVED_PREFIX,
    DatabaseSession,
    MergeSteps,
    Send,
    column_list,
    table_definition,
)
from jobrunner.connectors.database.writing.parts import DatabaseTarget, RowBlock, TargetColumn, read_blocks
from jobrunner.data.storage.spill import spill_directory
from jobrunner.support.errors import SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId

_CHUNK_BYTES = 1 << 22
_STAGING_PREFIX = f"{RESERVED_PREFIX}staging_"
# Two sessions that create the same table may get any of these errors, even with IF NOT EXISTS.
_CREATE_CONFLICTS = (psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable, psycopg.errors.DuplicateObject)

_SCHEMAS = "SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = $1 ORDER BY 1"
# Selects the fields of TargetColumn. The recursion resolves a domain to its base type, and an array to its item type.
_COLUMNS = """
WITH RECURSIVE step AS (
    SELECT attnum, atttypid AS type, atttypmod AS modifier, false AS is_array, 0 AS depth
    FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT attnum, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, greatest(modifier, typtypmod),
        is_array OR typtype <> 'd', depth + 1
    FROM step JOIN pg_type ON pg_type.oid = type WHERE typtype = 'd' OR (typcategory = 'A' AND typelem <> 0)
)
SELECT DISTINCT ON (attnum) attname,
    CASE base.typtype WHEN 'e' THEN 'enum' ELSE format_type(type, modifier) END
        || CASE WHEN is_array THEN '[]' ELSE '' END,
    attgenerated <> '' OR attidentity = 'a',
    attnotnull AND NOT atthasdef AND attidentity = '' AND own.typdefault IS NULL
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = attrelid AND NOT tgisinternal)
FROM step JOIN pg_attribute USING (attnum) JOIN pg_type base ON base.oid = type JOIN pg_type own ON own.oid = atttypid
WHERE attrelid = to_regclass($1) ORDER BY attnum, depth DESC"""
_TABLE_PERMISSIONS = """
SELECT relkind IN ('r', 'p'), row_security_active(oid), has_any_column_privilege(oid, 'INSERT'),
    has_table_privilege(oid, 'DELETE'),
    has_any_column_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'UPDATE')
        AND has_database_privilege(current_database(), 'TEMPORARY')
FROM pg_class WHERE oid = to_regclass($1)"""
_UNIQUE_INDEXES = """
SELECT json_object_agg(attname, coalesce(' COLLATE ' || nullif(collation_id, 0)::regcollation, ''))
FROM pg_index CROSS JOIN unnest((indkey::int2[])[0:indnkeyatts - 1], indcollation::oid[]) AS key(number, collation_id)
    JOIN pg_attribute ON attrelid = indrelid AND attnum = number
WHERE indrelid = to_regclass($1) AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
GROUP BY indexrelid"""
# The table's enabled rewrite rules. Rules on DELETE (ev_type '4') are included only if $2 is true.
_RULES = """
SELECT rulename FROM pg_rewrite WHERE ev_class = to_regclass($1) AND ev_enabled IN ('O', 'A') AND (ev_type <> '4' OR $2)
"""
# A DELETE also affects the table's partitions and child tables.
_WITH_DESCENDANTS = """
WITH RECURSIVE family AS (
    SELECT to_regclass($1)::oid AS member UNION SELECT inhrelid FROM pg_inherits JOIN family ON inhparent = member
)"""
_CASCADING_TABLES = f"""{_WITH_DESCENDANTS}
SELECT conrelid::regclass::text FROM pg_constraint JOIN family ON confrelid = member
WHERE conrelid <> to_regclass($1) AND confdeltype NOT IN ('a', 'r')"""
# The tables that inherit, and may repeat a key with the columns $2. A partition always has its parent's indexes.
_CHILDREN_WITHOUT_KEY = f"""{_WITH_DESCENDANTS}
SELECT member::regclass::text FROM family JOIN pg_class own ON own.oid = member
WHERE member <> to_regclass($1) AND NOT relispartition AND NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = member AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
        AND $2::text[] @> ARRAY(
            SELECT attname::text FROM pg_attribute
            WHERE attrelid = member AND attnum = ANY((indkey::int2[])[0:indnkeyatts - 1])))
LIMIT 1"""
# In logical replication, a table's partition may be published under the name of an ancestor.
_WITHOUT_REPLICA_IDENTITY = f"""{_WITH_DESCENDANTS}
SELECT member::regclass::text, pubname
FROM family JOIN pg_class own ON own.oid = member, pg_publication JOIN pg_publication_tables USING (pubname)
WHERE pubdelete AND relkind = 'r' AND relreplident <> 'f' AND pg_get_replica_identity_index(member) IS NULL
    AND (schemaname, tablename) IN (
        SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid IN (SELECT member UNION SELECT relid FROM pg_partition_ancestors(member)))
LIMIT 1"""
_PUBLICATIONS_OF_ALL = "SELECT pubname FROM pg_publication WHERE puballtables"
_PUBLICATIONS_OF_SCHEMA = """
SELECT pubname FROM pg_publication_namespace JOIN pg_publication p ON p.oid = pnpubid
    JOIN pg_namespace n ON n.oid = pnnspid
WHERE nspname = $1"""

# PostgreSQL 15 added publications of whole schemas.
_SCHEMA_PUBLICATIONS_VERSION = 150_000

_SUBSCRIBERS = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database() AND plugin = 'pgoutput'"
_TERMINATE_STALLED = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND application_name = $1 AND wait_event_type = 'Client'
    AND xact_start < clock_timestamp() - make_interval(secs => $2)"""


class PostgresSession(DatabaseSession):
    temporary_table = TableName("pg_temp", f"{RESERVED_PREFIX}rows")
    row_id = "ctid"
    parameter_mark = "$"
    binary_collation = '"C"'

    def __init__(self, address: DatabaseAddress, table: TableName, *, wait_s: float) -> None:
        super().__init__(table)
        self._wait_s = wait_s
        self._name = f"jobrunner {hashlib.sha256(table.sql.encode()).hexdigest()[:16]}"
        self.connection = postgresql.connect(address)

    def close(self) -> None:
        self.connection.close()

    def execute(self, template: str, *values: object) -> list[tuple[Any, ...]]:
        return self.run(self.expand_template(template), *values)

    def run(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Run a statement in the open transaction, or else in a new transaction, and return its rows."""
        is_idle = self.connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        with self.transaction() if is_idle else contextlib.nullcontext():
            cursor = psycopg.RawCursor(self.connection)
            cursor.execute(statement.encode(), values, binary=True)
            if cursor.description is None:
                return []
            return cursor.fetchall()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        # All settings are local, because a pool such as PgBouncer gives the session to others afterwards.
        # A publisher that has waited for a lock must see what the lock's holder committed, hence READ COMMITTED.
        # Without a synchronous commit, a crash of the server could lose rows after the job has reported success.
        # An administrator's lock_timeout stays if it is shorter. There, 0 means no limit.
        wait_ms = max(1, round(self._wait_s * 1000))
        settings = f"""
            SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
            SET LOCAL application_name = '{self._name}';
            SELECT set_config('lock_timeout', '{wait_ms}', true)
            WHERE extract(epoch FROM current_setting('lock_timeout')::interval) * 1000 NOT BETWEEN 1 AND {wait_ms};
            SET LOCAL array_nulls = on;
            SET CONSTRAINTS ALL DEFERRED;
            SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"""
        with self.connection.transaction():
            self.connection.execute(settings.encode())
            yield

    def default_schema(self) -> str:
        """Return the schema that an unqualified table name resolves to, or in which the table would be created."""
        [(schema,)] = self.execute(postgresql.SCHEMA_OF_TABLE, self.table.sql)
        if schema is None:
            raise SpecError(f"the search_path has no schema for the table {self.table}; name one, as SCHEMA.NAME")
        return str(schema)

    def staged_jobs(self) -> set[str]:
        query = "SELECT tablename FROM pg_tables WHERE schemaname = $1 AND starts_with(tablename, $2)"
        rows = self.execute(query, self.table.schema, _STAGING_PREFIX)
        return {name.removeprefix(_STAGING_PREFIX) for (name,) in rows}

    def staging(self, job: JobId) -> "TableStaging":
        return TableStaging(self.table.schema, job, lambda: contextlib.nullcontext(self))

    def schemas_with_jobs(self) -> list[str]:
        return [schema for (schema,) in self.execute(_SCHEMAS, JOBS)]

    def create_jobs_table(self) -> None:
        if self.table.schema not in self.schemas_with_jobs():
            self.check_replication()
            # Use autocommit, so that a client that pauses in a transaction cannot block the jobs of other tables.
            with contextlib.suppress(*_CREATE_CONFLICTS):
                self.connection.execute(self.expand_template(CREATE_JOBS).encode())

    def exists(self, table: TableName) -> bool:
        return self.execute("SELECT to_regclass($1) IS NOT NULL", table.sql) == [(True,)]

    def columns(self) -> tuple[TargetColumn, ...] | None:
        if not self.exists(self.table):
            return None
        return tuple(TargetColumn(*row) for row in self.execute(_COLUMNS, self.table.sql))

    def check_writable(self, target: DatabaseTarget) -> None:
        is_overwrite = target.mode == "overwrite"
        [(is_table, has_policies, may_insert, may_delete, may_merge)] = self.execute(_TABLE_PERMISSIONS, self.table.sql)

        if not is_table:
            raise SpecError(f"{self.table} is a view, a foreign table or the like; name an ordinary table")
        if has_policies:
            raise SpecError(f"{self.table} has row-level security, so COPY cannot write; use a role that bypasses it")
        if not may_insert:
            raise SpecError(f"the role lacks the privilege INSERT on {self.table}")
        if target.merge and not may_merge:
            raise SpecError(f"a merge needs the privileges SELECT and UPDATE on {self.table}, and TEMPORARY")
        if target.merge and (rules := self.execute(_RULES, self.table.sql, bool(target.merge.delete_if))):
            raise SpecError(f"{self.table} has the rule {rules[0][0]}, which a merge cannot apply; make it a trigger")
        # Such a child may hold the history of the table's rows, which a merge would rewrite.
        if target.merge and (children := self.execute(_CHILDREN_WITHOUT_KEY, self.table.sql, list(target.merge.on))):
            [(child,)] = children
            raise SpecError(
                f"a merge into {self.table} would also change {child}, which inherits from it and has no unique index "
                f"on {', '.join(target.merge.on)}; create one, or detach it with ALTER TABLE ... NO INHERIT"
            )
        if (is_overwrite or (target.merge and target.merge.delete_if)) and not may_delete:
            raise SpecError(f"the role lacks the privilege DELETE on {self.table}")

        if is_overwrite and (dependents := self.execute(_CASCADING_TABLES, self.table.sql)):
            raise self.cascade_error(dependents[0][0])
        if is_overwrite and (without_identity := self.execute(_WITHOUT_REPLICA_IDENTITY, self.table.sql)):
            [(member, publication)] = without_identity
            raise SpecError(
                f"{self.table} cannot be overwritten, because the publication {publication} needs a replica identity "
                "to delete rows; add a primary key on both sides, or, unless it has a type that subscribers cannot "
                f"compare, such as json, xml or point, run: ALTER TABLE {member} REPLICA IDENTITY FULL;"
            )

    def check_replication(self) -> None:
        publications = self.execute(_PUBLICATIONS_OF_ALL)
        if self.connection.info.server_version >= _SCHEMA_PUBLICATIONS_VERSION:
            publications += self.execute(_PUBLICATIONS_OF_SCHEMA, self.table.schema)
        if not publications:
            return
        reason = f"the publication {publications[0][0]} would include it, which stops every subscriber that lacks it"
        refresh = "then run ALTER SUBSCRIPTION name REFRESH PUBLICATION on each subscriber"
        if self.table.schema not in self.schemas_with_jobs():
            create = self.expand_template(" ".join(CREATE_JOBS.split()))
            raise SpecError(
                f"cannot create {JOBS}, the record of committed jobs: {reason}; run this on each subscriber and then "
                f"on the publisher: {create}; {refresh}"
            )
        if not self.exists(self.table) and self.execute(_SUBSCRIBERS):
            raise SpecError(
                f"cannot create {self.table}: {reason}; create it on each subscriber and on the publisher, {refresh}, "
                "and set mode to append or overwrite"
            )

    def lock(self, *, excludes_writers: bool) -> tuple[TargetColumn, ...] | None:
        if not self.exists(self.table):
            return None
        # With a weaker lock, another session could lock a row with SELECT FOR UPDATE and then block on its UPDATE.
        # Waiting for that row would deadlock.
        mode = "EXCLUSIVE" if excludes_writers else "ROW EXCLUSIVE"
        self.run(f"LOCK TABLE {self.table.sql} IN {mode} MODE")
        return self.columns()

    def create_scratch_table(self, columns: Sequence[TargetColumn]) -> TableName:
        # An append may lack the privilege TEMPORARY, but its staging needs CREATE anyway.
        table = TableName(self.table.schema, f"{RESERVED_PREFIX}rows_{uuid4().hex}")
        no_rows = f"SELECT {column_list(columns)} FROM {self.table.sql} WITH NO DATA"
        self.run(f"CREATE UNLOGGED TABLE {table.sql} AS {no_rows}")
        return table

    def exclude_other_jobs(self) -> None:
        self.run("SELECT pg_advisory_xact_lock(hashtext('jobrunner'), hashtext($1))", self.table.sql)

    def create(self, columns: Sequence[TargetColumn], *, key: Sequence[str]) -> None:
        self.check_replication()
        try:
            self.run(f"CREATE TABLE {self.table.sql} ({table_definition(columns, key)})")
        except _CREATE_CONFLICTS as error:
            raise DatabaseError(f"cannot create {self.table}: its name is in use", is_transient=True) from error

        # A replicated table rejects DELETE unless it has a replica identity.
        if not key:
            self.execute("ALTER TABLE {table} REPLICA IDENTITY FULL")

    def has_rows(self) -> bool:
        [(may_select,)] = self.execute("SELECT has_any_column_privilege($1, 'SELECT')", self.table.sql)
        return bool(may_select) and super().has_rows()

    def insert(self, table: TableName, columns: Sequence[TargetColumn], blocks: Iterable[RowBlock]) -> None:
        # Use a single COPY, because foreign keys are checked and triggers fire at the end of each statement.
        statement = f"COPY {table.sql} ({column_list(columns)}) FROM STDIN (FORMAT csv)"
        with contextlib.closing(_ByteSpool()) as spool:
            for block in blocks:
                block.write_to(spool.write)
            with self.connection.cursor().copy(statement.encode()) as copy:
                for block in read_blocks(spool.drain()):
                    copy.write(block.data)
                    failpoint("database.publish.inserting")

    def unique_indexes(self) -> list[dict[str, str]]:
        indexes = self.execute(_UNIQUE_INDEXES, self.table.sql)
        return [{name: quoted(name) + collation for name, collation in key.items()} for (key,) in indexes]

    def deletion_sql(self, keys: Sequence[str], condition: str) -> str:
        return f"DELETE FROM {self.table.sql} AS stored USING {self.temporary_table.sql} AS given WHERE {condition}"

    def sort_term(self, value: str, column: TargetColumn) -> str:
        if column.type.startswith(("real", "double precision", "numeric")):
            return f"nullif({value}, 'NaN')"
        if column.type.startswith(("text", "character", "bpchar", "citext")):
            return f'({value}::text COLLATE "C")'
        return value

    def differs_sql(self, left: Sequence[str], right: Sequence[str]) -> str:
        # This operator compares the stored bytes, so it also supports types without equality, such as json.
        return f"(ROW({', '.join(left)})::record *<> ROW({', '.join(right)})::record)"

    def run_merge(self, statements: MergeSteps[str], *, missing: str) -> MergeSteps[int]:
        # Use a single statement, because foreign keys are checked at the end of each statement. The steps run in the
        # order in which the final SELECT counts their rows.
        steps = [f"{MISSING_ROWS} AS MATERIALIZED ({missing})"]
        counts = []
        for number, statement in enumerate(statements):
            query = f"{statement} RETURNING 1" if statement else "SELECT LIMIT 0"
            steps.append(f"step_{number} AS ({query})")
            counts.append(f"(SELECT count(*) FROM step_{number})")
        # An INSERT does not return the rows that a trigger has routed to a child table.
        counts.append(f"(SELECT count(*) FROM {MISSING_ROWS})")
        [(deleted, updated, _, inserted)] = self.run(f"WITH {', '.join(steps)} SELECT {', '.join(counts)}")
        return MergeSteps(delete=deleted, update=updated, insert=inserted)

    def terminate_stalled_sessions(self) -> None:
        """Roll back the transactions of paused processes that work on this table."""
        self.execute(_TERMINATE_STALLED, self._name, self._wait_s)


class TableStaging:
    """An unlogged table with each attempt's output, by fencing token. It holds a connection only during a call."""

    def __init__(self, schema: str, job: JobId, connect: Callable[[], AbstractContextManager[PostgresSession]]) -> None:
        self._connect = connect
        self._name = TableName(schema, _STAGING_PREFIX + job)
        self._sql = self._name.sql
        self.location = str(self._name)

    @contextlib.contextmanager
    def _session(self) -> Iterator[PostgresSession]:
        with self._connect() as session:
            try:
                yield session
            except psycopg.errors.UndefinedTable as error:
                raise FileNotFoundError(errno.ENOENT, "the table does not exist", self.location) from error

    def create(self) -> None:
        columns = "token bigint, position integer, data bytea NOT NULL, PRIMARY KEY (token, position)"
        with self._session() as session, session.transaction():
            session.run(f"CREATE UNLOGGED TABLE IF NOT EXISTS {self._sql} ({columns})")
            # The data is compressed already.
            session.run(f"ALTER TABLE {self._sql} ALTER data SET STORAGE EXTERNAL")

    def exists(self) -> bool:
        with self._session() as session:
            return session.exists(self._name)

    def open_new(self, token: int, send: Send) -> WritableFile:
        """Create an attempt's staged file. `send` runs a request with retries."""
        # The empty chunk 0 reserves the token.
        if not send(lambda: self.put(token, 0, b"")):
            raise FileExistsError(errno.EEXIST, "the part exists", self.location)
        return _ChunkFile(lambda position, data: send(lambda: self.put(token, position, data)))

    def put(self, token: int, position: int, data: bytes) -> bool:
        """Add a chunk. Return False if it already exists, for example because a request was retried."""
        statement = f"INSERT INTO {self._sql} VALUES ($1, $2, $3) ON CONFLICT DO NOTHING RETURNING true"
        with self._session() as session, session.transaction():
            is_new = bool(session.run(statement, token, position, data))
            failpoint("database.attempt.inserted")
        return is_new

    def size(self, token: int) -> int:
        with self._session() as session:
            [(size,)] = session.run(f"SELECT sum(octet_length(data)) FROM {self._sql} WHERE token = $1", token)
        return int(size or 0)

    def sizes(self) -> dict[int, int]:
        with self._session() as session:
            return dict(session.run(f"SELECT token, sum(octet_length(data)) FROM {self._sql} GROUP BY token"))

    def chunks(self, token: int) -> Iterator[bytes]:
        query = f"SELECT position, data FROM {self._sql} WHERE token = $1 AND position > $2 ORDER BY position LIMIT 1"
        position = 0
        with self._session() as session:
            while rows := session.run(query, token, position):
                [(position, data)] = rows
                yield data

    def delete(self, token: int) -> None:
        with self._session() as session:
            session.run(f"DELETE FROM {self._sql} WHERE token = $1", token)

    def drop(self) -> None:
        with self._session() as session:
            session.run(f"DROP TABLE IF EXISTS {self._sql}")


class _ByteSpool:
    """A buffer that holds data until the connection is available. It spills to a temporary file."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_CHUNK_BYTES, dir=spill_directory())  # noqa: SIM115

    def write(self, data: memoryview) -> None:
        try:
            self._file.write(data)
        except OSError as error:
            fix = "free some space, or set TMPDIR to another directory"
            raise OSError(error.errno, f"{error.strerror}; {fix}", spill_directory()) from error

    def drain(self) -> Iterator[bytes]:
        self._file.seek(0)
        while chunk := self._file.read(_CHUNK_BYTES):
            yield chunk
        self._file.seek(0)
        self._file.truncate(0)

    def close(self) -> None:
        self._file.close()


class _ChunkFile(_ByteSpool):
    """An attempt's output, buffered until `sync` because the task may need the pool's only connection to read input."""

    def __init__(self, put: Callable[[int, bytes], object]) -> None:
        super().__init__()
        self._put = put
        self._position = 0

    def sync(self) -> None:
        for chunk in self.drain():
            self._position += 1
            self._put(self._position, chunk)
