"""The operations on a database that a commit needs. They raise the driver's errors, OSError and SpecError."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar

from jobrunner.commit.directory.disk import WritableFile
from jobrunner.connectors.database.address import TableName, quoted
from jobrunner.connectors.database.writing.parts import DatabaseTarget, RowBlock, TargetColumn
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId

# The bookkeeping table, with a row for each running or committed job.
JOBS = "_jobrunner_jobs"

RESERVED_PREFIX = "_jobrunner_"
MISSING_ROWS = f"{RESERVED_PREFIX}missing"

T = TypeVar("T")
Send = Callable[[Callable[[], object]], object]  # Runs a request with the caller's retries and error handling.

CREATE_JOBS = """
CREATE TABLE IF NOT EXISTS {jobs} (
    job text PRIMARY KEY,
    table_name text NOT NULL,
    state text NOT NULL,
    started_at text NOT NULL DEFAULT CURRENT_TIMESTAMP,
    job_key text,
    record text,
    UNIQUE (table_name, job_key)
)"""


class MergeSteps(NamedTuple, Generic[T]):
    """The statements of a merge, or their row counts. Each step may release unique keys that the next one needs."""

    delete: T
    update: T
    insert: T


class StagingArea(Protocol):
    """The output (part) of each attempt of a job, by fencing token. After `drop`, methods raise FileNotFoundError."""

    location: str  # For messages.

    def create(self) -> None: ...
    def exists(self) -> bool: ...
    def open_new(self, token: int, send: Send) -> WritableFile:
        """Start a part. Raises FileExistsError if a part with this token exists."""

    def size(self, token: int) -> int: ...

    def sizes(self) -> dict[int, int]:
        """Return the size in bytes of each part, by token."""

    def chunks(self, token: int) -> Iterator[bytes]: ...
    def delete(self, token: int) -> None: ...
    def drop(self) -> None:
        """Delete the staging area, if it exists."""


class DatabaseSession(ABC):
    """A connection that operates on one table, with a timeout for locks."""

    temporary_table: ClassVar[TableName]  # A name for a table that only this connection sees.
    row_id: ClassVar[str]  # The hidden column that identifies a row of that table.
    parameter_mark: ClassVar[str]  # It precedes the number of a parameter in `run`.
    binary_collation: ClassVar[str]  # The SQL name of the collation that compares bytes.

    def __init__(self, table: TableName) -> None:
        self.table = table

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def execute(self, template: str, *values: object) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows. It may contain `{table}`, `{jobs}`, and parameters such as `$1`."""

    @abstractmethod
    def run(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Like `execute`, but send the statement unchanged instead of treating it as a template."""

    def expand_template(self, template: str) -> str:
        return template.format(table=self.table.sql, jobs=TableName(self.table.schema, JOBS).sql)

    @abstractmethod
    def transaction(self) -> AbstractContextManager[None]:
        """Return a durable transaction that sees the latest commits, and checks deferrable constraints at its end."""

    @abstractmethod
    def staged_jobs(self) -> set[str]:
        """Return the ids of the jobs that have a staging area for any table of the schema."""

    @abstractmethod
    def staging(self, job: JobId) -> StagingArea:
        """Return a job's staging area, accessed through this connection, since a pool may have no second connection."""

    @abstractmethod
    def schemas_with_jobs(self) -> list[str]:
        """Return the schemas that have a bookkeeping table."""

    @abstractmethod
    def create_jobs_table(self) -> None:
        """Create the bookkeeping table, unless it exists."""

    @abstractmethod
    def columns(self) -> tuple[TargetColumn, ...] | None:
        """Return the table's columns, or None if it does not exist."""

    @abstractmethod
    def check_writable(self, target: DatabaseTarget) -> None:
        """Raise SpecError unless the existing table allows the mode. An overwrite must not change other tables."""

    @abstractmethod
    def check_replication(self) -> None:
        """Raise SpecError if the table or the bookkeeping table is missing, and creating it could stop a replica."""

    @abstractmethod
    def lock(self, *, excludes_writers: bool) -> tuple[TargetColumn, ...] | None:
        """Return the table's columns, and lock them against changes until the transaction ends. Readers can continue.

        Return None if there was no table to lock. If the table has appeared since, `create` raises a transient error.
        """

    def create_scratch_table(self, columns: Sequence[TargetColumn]) -> TableName:
        """Create an empty table with these columns of the table. The caller drops it in the same transaction."""
        self.run(
            f"CREATE TABLE {self.temporary_table.sql} AS SELECT {column_list(columns)} FROM {self.table.sql} LIMIT 0"
        )
        return self.temporary_table

    def exclude_other_jobs(self) -> None:  # noqa: B027 - SQLite has one writer anyway
        """Wait for the transactions that have called this for the table. Unlike `lock`, it needs no privilege."""

    @abstractmethod
    def create(self, columns: Sequence[TargetColumn], *, key: Sequence[str]) -> None: ...

    @abstractmethod
    def insert(self, table: TableName, columns: Sequence[TargetColumn], blocks: Iterable[RowBlock]) -> None: ...

    @abstractmethod
    def unique_indexes(self) -> list[dict[str, str]]:
        """For each non-partial unique index, map its column names to SQL expressions with the index's collation."""

    @abstractmethod
    def deletion_sql(self, keys: Sequence[str], condition: str) -> str:
        """Return a DELETE for each row `stored` that meets a condition with a row `given` of the temporary table."""

    @abstractmethod
    def sort_term(self, value: str, column: TargetColumn) -> str:
        """Return SQL that orders the values of a column as a dataset does, and treats NaN as null."""

    def canonical_term(self, value: str, column: TargetColumn) -> str:
        """Return SQL that normalizes a value with several text formats, such as a UUID or a timestamp."""
        return value

    @abstractmethod
    def differs_sql(self, left: Sequence[str], right: Sequence[str]) -> str:
        """Return the condition that two lists of values are not identical, whatever their collations."""

    @abstractmethod
    def run_merge(self, statements: MergeSteps[str], *, missing: str) -> MergeSteps[int]:
        """Run the statements that are not empty, and count their rows. Foreign keys are not checked in between.

        The INSERT reads the result of the query `missing`, under the name MISSING_ROWS.
        """

    def has_rows(self) -> bool:
        """Return True if the table has a row that this role can see."""
        return bool(self.execute("SELECT 1 FROM {table} LIMIT 1"))

    def cascade_error(self, other: str) -> SpecError:
        reason = f"a foreign key would delete or change the rows of {other}"
        return SpecError(f"{self.table} cannot be overwritten, because {reason}; append, or change its ON DELETE")


def table_definition(columns: Sequence[TargetColumn], key: Sequence[str]) -> str:
    parts = [f"{quoted(column.name)} {column.type}" for column in columns]
    if key:
        parts.append(f"PRIMARY KEY ({', '.join(map(quoted, key))})")
    return ", ".join(parts)


def column_list(columns: Sequence[TargetColumn]) -> str:
    return ", ".join(quoted(column.name) for column in columns)
