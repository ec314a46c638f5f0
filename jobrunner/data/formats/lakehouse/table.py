"""The interface to a Delta or Iceberg table, and the values that describe one in a plan."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.extras import Extra
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import TablePosition

if TYPE_CHECKING:
    from uuid import UUID

    from jobrunner.data.formats.lakehouse.scan import ScanFile, SnapshotScan
    from jobrunner.data.formats.tabular.value_ranges import ValueRange

REWRITE_FIX = 'first read the whole table and write it back with mode="overwrite"'

Kind = Literal["delta", "iceberg"]
Mode = Literal["error", "append", "overwrite", "overwrite_partitions", "merge"]
SchemaMode = Literal["merge", "overwrite"]
EXTRAS: dict[Kind, Extra] = {"delta": Extra("delta", ("deltalake",)), "iceberg": Extra("iceberg", ("pyiceberg",))}
VERSION_PREFIX = "jobrunner."  # Added to the names in `TableChange.versions`, to avoid clashes with other writers.
Interval = tuple[bytes, bytes]  # An inclusive range of a merge key's values, encoded as bytes that keep their order.
# The disjoint, ascending intervals of each key column. A column that is left out may have any value.
KeyRanges = dict[str, list[Interval]]
OVERWRITE_MODES = ("overwrite", "overwrite_partitions")
FILE_REMOVING_MODES = (*OVERWRITE_MODES, "merge")


class JobOutcome(StrEnum):
    COMMITTED = "committed"
    ABORTED = "aborted"


class TransactionState(StrEnum):
    """The state of a transaction after an error."""

    OPEN = "open"  # Its outcome is unknown, and it may still take effect at any time.
    REJECTED = "rejected"  # A server has refused it, but a gateway may still deliver a copy of its request.
    ENDED = "ended"  # It can no longer take effect.


class TableAddress(msgspec.Struct, frozen=True, omit_defaults=True):
    """Everything that is needed to find a table, except for credentials."""

    kind: Kind
    name: str  # The canonical URL of a Delta table, or an Iceberg identifier.
    catalog: dict[str, str] = {}  # The Iceberg catalog's name and properties.

    def __str__(self) -> str:
        return f"the {self.kind.title()} table {shown_url(self.name)}"

    @property
    def catalog_file(self) -> str:
        """The path of a SQLite catalog, or ""."""
        uri = self.catalog.get("uri", "")
        if not uri.startswith("sqlite"):
            return ""
        _, _, rest = uri.partition(":///")
        return rest.partition("?")[0]


class PartitionField(msgspec.Struct, frozen=True):
    column: str
    transform: str = "identity"  # In Iceberg's notation, such as "day" or "bucket[16]".

    @property
    def name(self) -> str:
        """The name of the field in a new table."""
        if self.transform == "identity":
            return self.column
        return f"{self.column}_{self.transform.partition('[')[0]}"

    def __str__(self) -> str:
        """Return the field in the notation of `partition_by`."""
        name, _, argument = self.transform.rstrip("]").partition("[")
        if name == "identity":
            return self.column
        if argument:
            return f"{name}({argument}, {self.column})"
        return f"{name}({self.column})"


class TableLayout(msgspec.Struct, frozen=True):
    """The columns and partitioning of a table, to which its data files must conform."""

    encoded_schema: bytes  # In Arrow's IPC format. It includes partition columns, and Iceberg's field ids.
    partition: tuple[PartitionField, ...]
    table_id: str = ""  # Empty if the table does not exist yet.
    last_field_id: int = 0  # The highest field id that an Iceberg table has ever used.
    kept_columns: tuple[str, ...] = ()  # The table's metadata refers to these columns, so they cannot be dropped.

    @property
    def schema(self) -> pa.Schema:
        return pa.ipc.read_schema(pa.py_buffer(self.encoded_schema))


class Footprint(msgspec.Struct, frozen=True):
    """The read set of a merge, or of one of its tasks: the keys and files on which its result depends."""

    keys: KeyRanges | None = None  # None if there are no new rows.
    replaced: list[str] = []  # The URLs of the files whose remaining rows were written again.
    unchanged: list[str] = []  # The URLs of the other files that hold one of the keys.


class LakehouseTarget(msgspec.Struct, frozen=True):
    """The table that a job writes, as the submitter found it."""

    address: TableAddress
    mode: Mode
    partition: tuple[PartitionField, ...]
    layout: TableLayout | None = None  # None if the job creates the table from the types of its rows.
    read_version: int | None = None  # Set if the job overwrites its own input, which must then not change.
    schema_mode: SchemaMode | None = None  # If set, the job's files may have columns that differ from `layout`.
    encoded_rows: bytes = b""  # With `schema_mode`: the serialized schema to convert rows to, if known in advance.
    merge: MergeRule | None = None
    merged_version: int | None = None  # The version in which a merge searches for its keys, if the table exists.

    @property
    def rows(self) -> pa.Schema | None:
        """The schema to which tasks convert all rows, or None if it is inferred from the rows."""
        if self.encoded_rows:
            return pa.ipc.read_schema(pa.py_buffer(self.encoded_rows))
        if self.layout is None or self.schema_mode is not None:
            return None
        return self.layout.schema


class DataFile(msgspec.Struct, frozen=True):
    """A Parquet file that a commit adds."""

    path: str  # Relative to the table's location.
    bytes: int
    partition: tuple[Any, ...]  # A str, int, date or None for each PartitionField.
    footer: Any  # pyarrow.parquet.FileMetaData
    spec_id: int | None = None  # The id of Iceberg's partition spec, by default the current one.


class FilePartition(msgspec.Struct, frozen=True):
    """The partition of a live file. `values` and `spec_id` are as in `DataFile`."""

    values: tuple[Any, ...]
    spec_id: int | None = None
    directory: str = ""  # Such as "day=1/". Some readers of Delta take the values from the path.


class TableChange(msgspec.Struct, frozen=True):
    """What one transaction does to a table."""

    mode: Mode
    added: Sequence[DataFile]
    removed: Collection[str] = ()  # The URLs of live files to remove, besides those that `mode` replaces.
    new_layout: TableLayout | None = None  # Set if the transaction changes the schema.
    versions: Mapping[str, int] = {}  # The named versions to set, from 0 to 2**63 - 1. See `TableSnapshot.version_of`.
    changes_rows: bool = True  # False for a compaction, which incremental readers then ignore.


class JobMark(msgspec.Struct, frozen=True):
    """The record of a job's outcome that a transaction leaves in the table."""

    job: JobId
    outcome: JobOutcome
    transaction: UUID  # Each commit attempt has a new id.


class HistoryEntry(msgspec.Struct, frozen=True):
    """What one commit, by any engine, did to a table's rows. A compaction neither adds nor removes any."""

    version: int
    name: str  # Such as "version 7 (DELETE)".
    added: Sequence[str]  # The URLs of its new data files, spelled as in a scan.
    removes_rows: bool


class BrokenHistoryError(Exception):
    """A table cannot be traced back to an earlier version. The message has no subject, as in "was rolled back"."""


class TableSnapshot(ABC):
    """One version of a table. Its methods raise SpecError if the table uses an unsupported feature."""

    version: int  # Delta's version, or Iceberg's snapshot id. It is -1 for an Iceberg table without snapshots.
    location: str  # The canonical URL of the table's directory.
    table_id: str  # Changes if the table is dropped and created again.

    @abstractmethod
    def scan(self) -> SnapshotScan:
        """Return the files with the rows of this version."""

    @abstractmethod
    def value_ranges(self, field: pa.Field, files: Sequence[ScanFile]) -> dict[str, ValueRange]:
        """Return the recorded range of a column in each of `files`, keyed by URL.

        `field` must come from the scan's `stored_schema`, whose metadata identifies the column in data files.
        """

    @abstractmethod
    def partition_columns(self) -> Sequence[str]:
        """Return the columns from which the table derives its partitions."""

    def digest(self) -> str:
        """Return a hash that distinguishes this version from the same version number in a diverged copy, or ""."""
        return ""

    @abstractmethod
    def history_since(self, start: TablePosition) -> list[HistoryEntry]:
        """Return the commits after `start`, oldest first. Call it on the latest version. Raises BrokenHistoryError."""

    @abstractmethod
    def layout(self, mode: Mode) -> TableLayout:
        """Return the columns and partitioning for new files, after checking that jobrunner can write in `mode`."""

    @abstractmethod
    def compacted_schema(self) -> pa.Schema:
        """Return the columns of a data file, after checking that jobrunner can compact this table."""

    @abstractmethod
    def compactable_files(self) -> dict[str, FilePartition]:
        """Return the partitions of the files that a compaction can replace, by URL."""

    @abstractmethod
    def outcome(self, job: JobId) -> JobOutcome | None:
        """Return the outcome in the job's `JobMark`, or None if the table has no mark for the job."""

    @abstractmethod
    def version_of(self, name: str) -> int | None:
        """Return a named version: the number most recently set for `name` in `TableChange.versions`, or None.

        The number survives compaction, vacuuming, the expiry of snapshots and log entries, and a rollback.
        """

    def is_unchanged_since(self, version: int | None, job: JobId) -> bool:
        """Return True if nothing was committed after `version`, except for the job's own schema change."""
        return self.version == version

    @abstractmethod
    def version_committed_by(self, job: JobId) -> int | None:
        """Search the table's history for the version with a job's rows. Return None if that entry has expired."""

    @abstractmethod
    def was_rolled_back(self, job: JobId, base: int) -> bool:
        """Return True if the table was rolled back past the commit that the job made on top of version `base`."""

    @abstractmethod
    def is_placeholder(self) -> bool:
        """Return True if the table was created only to record that a job aborted. Mode "error" treats it as absent."""

    @abstractmethod
    def commit(self, mark: JobMark, change: TableChange) -> int:
        """Apply the change and add the job's mark in one transaction, provided that this is still the latest version.

        Return the new version. The library must not retry on a later version, which may have the job's mark, and must
        delete nothing. After any exception other than SpecError, the commit may have happened, or may happen later.
        """

    @abstractmethod
    def delete_unapplied(self, job: JobId, transactions: Collection[UUID]) -> None:
        """Delete the metadata files of a job's transactions, if this version proves that they can never apply."""


class LakehouseTable(ABC):
    """A table that may not exist. The methods propagate the library's exceptions; see `table_errors`."""

    def __init__(self, address: TableAddress) -> None:
        self.address = address

    @abstractmethod
    def load(self, version: int | None = None) -> TableSnapshot | None:
        """Return a version, by default the latest, or None if the table does not exist."""

    @abstractmethod
    def new_location(self) -> str:
        """Return the canonical URL that the table gets if it is created."""

    @abstractmethod
    def check_new(self, layout: TableLayout) -> None:
        """Raise the error with which `create` would reject this layout. Does no I/O."""

    @abstractmethod
    def create(self, mark: JobMark, layout: TableLayout, location: str, change: TableChange) -> int:
        """Like `TableSnapshot.commit`, provided that the table still does not exist."""

    @abstractmethod
    def state_after(self, error: Exception) -> TransactionState:
        """Return the state of a transaction whose `commit` or `create` has raised `error`."""


@contextmanager
def table_errors(action: str, address: TableAddress) -> Iterator[None]:
    """Convert the exceptions of the libraries, their catalogs and their stores to SpecError."""
    try:
        yield
    except JobrunnerError:
        raise
    except Exception as error:
        raise SpecError(f"cannot {action} {address}: {describe_error(error)}") from error


def describe_error(error: BaseException) -> str:
    """Return a library's error on one line, without secrets."""
    text = " ".join(str(error).split()).replace(" \x1b[31m↳\x1b[0m", ":")  # deltalake joins causes with arrows.
    return shown_url(f"{type(error).__name__}: {text}")[:1_000]
