"""The interface to a table with versions, such as a Delta table, and the values that describe one in a plan."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from functools import cache, partial
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

import msgspec

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.outputs import DataSink, OutputFormat, RowWriter, TransactionalFormat
from jobrunner.data.formats.registry import class_named, resolve_format
from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.urls import canonical_url, refuse_password, scheme_of, shown_url
from jobrunner.lakehouse.format.lazy_imports import table_schemas
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import TablePosition

if TYPE_CHECKING:
    from uuid import UUID

    from jobrunner.data.formats.scans import ScanFilter
    from jobrunner.data.formats.tabular.value_ranges import ValueRange
    from jobrunner.lakehouse.format.scan import SnapshotScan
    from jobrunner.lakehouse.format.scan_file import ScanFile

REWRITE_FIX = 'first read the whole table and write it back with mode="overwrite"'

# In the directory of a table that a job has committed to.
ADDRESS_FILE = "_jobrunner/table/address.json"


Mode = Literal["error", "append", "overwrite", "overwrite_partitions", "merge"]
SchemaMode = Literal["merge", "overwrite"]

# Added to the names in `TableChange.versions`, to avoid clashes with other writers.
VERSION_PREFIX = "jobrunner."

# An inclusive range of a merge key's values, encoded as bytes that keep their order.
Interval = tuple[bytes, bytes]

# The disjoint, ascending intervals of each key column. A column that is left out may have any value.
KeyRanges = dict[str, list[Interval]]
OVERWRITE_MODES = ("overwrite", "overwrite_partitions")
FILE_REMOVING_MODES = (*OVERWRITE_MODES, "merge")


class JobOutcome(StrEnum):
    """How a job ended in a table."""

    COMMITTED = "committed"
    ABORTED = "aborted"


class TransactionState(StrEnum):
    """The state of a transaction after an error."""

    OPEN = "open"  # Its outcome is unknown, and it may still take effect at any time.
    REJECTED = "rejected"  # A server has refused it, but a gateway may still deliver a copy of its request.
    ENDED = "ended"  # It can no longer take effect.


class TableAddress(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Everything that is needed to find a table, except for credentials."""

    kind: str  # The name under which the table's format is registered.
    name: str  # The canonical URL of the table, or its identifier in a catalog.
    catalog: dict[str, str] = {}  # The Iceberg catalog's name and properties.

    def __str__(self) -> str:
        return f"the {self.kind.title()} table {shown_url(self.name)}"

    @property
    def sink(self) -> TableSink:
        """The sink of the table's format. Raises SpecError if that is not installed."""
        return _default_sink(self.kind)

    @property
    def catalog_file(self) -> str:
        """The path of a SQLite catalog, or ""."""
        uri = self.catalog.get("uri", "")
        if not uri.startswith("sqlite"):
            return ""
        _, _, rest = uri.partition(":///")
        return rest.partition("?")[0]


def is_identifier(text: str) -> bool:
    """Return whether the text can name a table in a catalog, as "shop.sales" does."""
    return bool(re.fullmatch(r"[\w-]+(\.[\w-]+)+", text))


@cache
def _default_sink(kind: str) -> TableSink:
    sink = resolve_format("the table format", kind, OutputFormat).open_sink() if class_named(kind) else None
    if not isinstance(sink, TableSink):
        raise SpecError(f"the table format {kind!r} is not installed; install its package on every host")
    return sink


class PartitionField(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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


class TableLayout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The columns and partitioning of a table, to which its data files must conform."""

    encoded_schema: bytes  # In Arrow's IPC format. It includes partition columns, and Iceberg's field ids.
    partition: tuple[PartitionField, ...]
    table_id: str = ""  # Empty if the table does not exist yet.
    last_field_id: int = 0  # The highest field id that an Iceberg table has ever used.
    kept_columns: tuple[str, ...] = ()  # The table's metadata refers to these columns, so they cannot be dropped.

    @classmethod
    def unpartitioned(cls, schema: pa.Schema, table_id: str) -> TableLayout:
        """Return the layout of an existing table without partitions."""
        return cls(table_schemas.encode_schema(table_schemas.with_only_ids(schema)), (), table_id)

    @property
    def schema(self) -> pa.Schema:
        """The table's columns."""
        return pa.ipc.read_schema(pa.py_buffer(self.encoded_schema))


class Footprint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The read set of a merge, or of one of its tasks: the keys and files on which its result depends."""

    keys: KeyRanges | None = None  # None if there are no new rows.
    replaced: list[str] = []  # The URLs of the files whose remaining rows were written again.
    unchanged: list[str] = []  # The URLs of the other files that hold one of the keys.


class LakehouseTarget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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
    new_key: tuple[str, ...] = ()  # As in `LoadTerms`.
    skipped_version: int | None = None  # A version that is known to have none of the job's keys.

    @property
    def rows(self) -> pa.Schema | None:
        """The schema to which tasks convert all rows, or None if it is inferred from the rows."""
        if self.encoded_rows:
            return pa.ipc.read_schema(pa.py_buffer(self.encoded_rows))
        if self.layout is None or self.schema_mode is not None:
            return None
        return self.layout.schema


class FileFooter(msgspec.Struct, frozen=True):
    """What a data file says about itself. The commit receives `details` as `DataFile.footer`."""

    schema: pa.Schema
    rows: int
    details: object


class TableContents(msgspec.Struct, frozen=True):
    """The rows of one version of a table. `read` yields batches of the `schema`, and may be called repeatedly."""

    schema: pa.Schema
    files: Sequence[ScanFile]
    read: Callable[[], Iterator[pa.RecordBatch]]


class DataFile(msgspec.Struct, frozen=True):
    """A data file that a commit adds."""

    path: str  # Relative to the table's location.
    bytes: int
    partition: tuple[Any, ...]  # A str, int, date or None for each PartitionField.
    footer: Any  # The `details` from `TableSink.read_footer`. For Parquet, a pyarrow.parquet.FileMetaData.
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

    def digest(self) -> str:
        """Return a hash that distinguishes this version from the same version number in a diverged copy, or ""."""
        return ""

    @abstractmethod
    def layout(self, mode: Mode) -> TableLayout:
        """Return the columns and partitioning for new files, after checking that jobrunner can write in `mode`."""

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
    def is_placeholder(self) -> bool:
        """Return True if the table was created only to record that a job aborted. Mode "error" treats it as absent."""

    @abstractmethod
    def commit(self, mark: JobMark, change: TableChange) -> int:
        """Apply the change and add the job's mark in one transaction, provided that this is still the latest version.

        Return the new version. The library must not retry on a later version, which may have the job's mark, and must
        delete nothing. After any exception other than SpecError, the commit may have happened, or may happen later.
        """

    def after_lost_race(self, error: Exception) -> TableSnapshot | None:
        """Return the latest version, if `commit` has raised `error` because another writer took the next one.

        Return None unless that is faster than loading the table. No request of that commit may take effect any more.
        """
        return None

    def delete_unapplied(self, job: JobId, transactions: Collection[UUID]) -> None:  # noqa: B027 - optional
        """Delete the metadata files of a job's transactions, if this version proves that they can never apply."""

    @abstractmethod
    def contents(self, columns: Sequence[str]) -> TableContents:
        """Return these columns, or all if there are none, for `open_output` and `verify`."""


class ParquetSnapshot(TableSnapshot):
    """One version of a built-in table, with what pruning, merges, incremental loads and compaction need."""

    def contents(self, columns: Sequence[str]) -> TableContents:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.scan import read_scan

        scan = self.scan().select(columns)
        return TableContents(scan.schema, scan.files, partial(read_scan, scan))

    @abstractmethod
    def scan(self) -> SnapshotScan:
        """Return the files with the rows of this version."""

    def pruned(self, filter: ScanFilter) -> ParquetSnapshot:
        """Return this version for reading only, without the files that cheap metadata rules out. By default, none."""
        return self

    @abstractmethod
    def file_count(self) -> int:
        """Return the number of data files, without listing them if possible."""

    @abstractmethod
    def value_ranges(self, field: pa.Field, files: Sequence[ScanFile]) -> dict[str, ValueRange]:
        """Return the recorded range of a column in each of `files`, keyed by URL.

        `field` must come from the scan's `stored_schema`, whose metadata identifies the column in data files.
        """

    @abstractmethod
    def partition_columns(self) -> Sequence[str]:
        """Return the columns from which the table derives its partitions."""

    @abstractmethod
    def history_since(self, start: TablePosition) -> list[HistoryEntry]:
        """Return the commits after `start`, oldest first. Call it on the latest version. Raises BrokenHistoryError."""

    @abstractmethod
    def was_rolled_back(self, job: JobId, base: int) -> bool:
        """Return True if the table was rolled back past the commit that the job made on top of version `base`."""

    @abstractmethod
    def compacted_schema(self) -> pa.Schema:
        """Return the columns of a data file, after checking that jobrunner can compact this table."""

    @abstractmethod
    def compactable_files(self) -> dict[str, FilePartition]:
        """Return the partitions of the files that a compaction can replace, by URL."""


def as_parquet(snapshot: TableSnapshot) -> ParquetSnapshot:
    """Narrow the type of a snapshot, once the caller has refused the tables of plug-ins."""
    assert isinstance(snapshot, ParquetSnapshot)
    return snapshot


class LakehouseTable(ABC):
    """A table that may not exist. The methods propagate the library's exceptions; see `table_errors`."""

    def __init__(self, address: TableAddress) -> None:
        self.address = address

    @abstractmethod
    def load(self, version: int | None = None) -> TableSnapshot | None:
        """Return a version, by default the latest, or None if the table does not exist."""

    def new_location(self) -> str:
        """Return the canonical URL that the table gets if it is created."""
        return self.address.name

    def check_new(self, layout: TableLayout) -> None:  # noqa: B027 - optional
        """Raise the error with which `create` would reject this layout. Does no I/O."""

    @abstractmethod
    def create(self, mark: JobMark, layout: TableLayout, location: str, change: TableChange) -> int:
        """Like `TableSnapshot.commit`, provided that the table still does not exist."""

    def state_after(self, error: Exception) -> TransactionState:
        """Return the state of a transaction whose `commit` or `create` has raised `error`."""
        return TransactionState.OPEN


class TableSink(DataSink):
    """The sink of a table format. A subclass sets `kind`, and implements `open_table`, `open_file` and `read_footer`.

    jobrunner names and stages the data files, converts rows to the table's types, and runs the commit protocol. Tasks
    and commits open the sink of a format with default options, so `address` must capture all options that they need.

    Attributes:
        kind: The name under which the format is registered.
        modes: Add "append" only if it can be conditional on a version. A plug-in can have no further mode.
        data_prefix: How the paths of a job's data files start, relative to the table. It ends in "{job}/" or "{job}-".
        own_names: The entries that the format itself creates in a table's directory.
    """

    format: TransactionalFormat
    kind: str
    modes: Sequence[str] = ("error", "overwrite")
    data_prefix = "{job}/"
    own_names: Sequence[str] = ()

    def address(self, url: str) -> TableAddress:
        """Resolve the user's path, URL or identifier. Raises SpecError."""
        refuse_password(url, "table")
        return TableAddress(self.kind, canonical_url(url))

    def open_table(self, address: TableAddress) -> LakehouseTable:
        """Return the table to commit to, which may not exist, without any I/O."""
        raise NotImplementedError

    def open_file(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        """Return the writer of one data file. `schema` has the stored types, and `stream` cannot seek."""
        raise NotImplementedError

    def read_footer(self, url: str, stream: BinaryIO) -> FileFooter:
        """Describe the data file at `url`, so that it can be checked before the commit. `stream` is at its start."""
        raise NotImplementedError

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        """Return the type to which a new column or nested field is converted. Its children are already converted."""
        return data_type

    def can_store(self, data_type: pa.DataType) -> bool:
        """Return False to refuse a result of `stored_type`."""
        return True


class CatalogTableSink(TableSink):
    """The sink of tables such as Iceberg's, which a catalog names and commits to.

    Their data files identify columns by ids and store all of them, and transforms compute the partition values.
    """

    def trusted_address(self, address: TableAddress, record_url: str) -> TableAddress:
        """Implement `recorded_address`."""
        raise NotImplementedError

    def partition_fields(self) -> tuple[PartitionField, ...]:
        """Parse the option `partition_by`."""
        raise NotImplementedError

    def transform(self, column: pa.Array, transform: str, result_type: pa.DataType) -> pa.Array:
        """Return the partition value for each value of a column."""
        raise NotImplementedError


def recorded_address(address: TableAddress, *, directory: str, record: str) -> TableAddress:
    """Return a safe address for one in the file `record`, which other users may have written. Raises SpecError."""
    if isinstance(address.sink, CatalogTableSink):
        return address.sink.trusted_address(address, f"{directory}/{record}")
    # The table may be mounted at another path here.
    return TableAddress(address.sink.kind, directory)


def directory_problem(sink: TableSink, location: str, names: Iterable[str]) -> str:
    """Return why a directory with these entries cannot become a table, or "". Vacuuming would delete them."""
    own_names = (ADDRESS_FILE.partition("/")[0], *sink.own_names)
    foreign_names = [name for name in names if name not in own_names and not name.startswith("j-")]
    if isinstance(sink, CatalogTableSink) or not foreign_names:
        return ""
    return f"{shown_url(location)} is neither a {sink.name} table nor empty (it has {min(foreign_names)})"


@contextmanager
def table_errors(action: str, address: TableAddress) -> Iterator[None]:
    """Convert the exceptions of the libraries, their catalogs and their stores to SpecError."""
    try:
        yield
    except JobrunnerError:
        raise
    except Exception as error:
        raise SpecError(f"cannot {action} {address}: {describe_error(error)}") from error


def object_store_options(url: str) -> dict[str, str]:
    """Return the job's endpoint and credentials for an S3 URL, for libraries built on Rust's `object_store`."""
    if scheme_of(url) != "s3":
        return {}
    filesystem, path = open_filesystem(url)
    return dict(filesystem.access.delta_options(bucket=path.partition("/")[0]))


def describe_error(error: BaseException) -> str:
    """Return a library's error on one line, without secrets."""
    # deltalake joins causes with arrows.
    text = " ".join(str(error).split()).replace(" \x1b[31m↳\x1b[0m", ":")
    return shown_url(f"{type(error).__name__}: {text}")[:1_000]
