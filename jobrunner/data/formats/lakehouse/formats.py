"""The formats `Delta` and `Iceberg`, and the lookup of the table that a URL or an identifier names."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, cast, get_args

import msgspec
from msgspec.structs import force_setattr

from jobrunner.data.formats.inputs import InputFormat, InputSplit, ReadContext
from jobrunner.data.formats.lakehouse.output import DeltaOutput, IcebergOutput, LakehouseOutput
from jobrunner.data.formats.lakehouse.table import (
    EXTRAS,
    Kind,
    LakehouseTable,
    LakehouseTarget,
    Mode,
    PartitionField,
    SchemaMode,
    TableAddress,
    TableSnapshot,
    table_errors,
)
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import check_choice, normalize_column_names
from jobrunner.data.formats.outputs import RowWriter
from jobrunner.data.formats.registry import load_format
from jobrunner.data.formats.tabular.tables import TableFormat
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.planning_cache import cached_for_planning
from jobrunner.data.storage.urls import canonical_url, refuse_password, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.error_policy import ErrorPolicy, error_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy, OutputPlan

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.scan import SnapshotScan

logger = logging.getLogger(__name__)

ADDRESS_FILE = "_jobrunner/table/address.json"  # In the directory of a table that a job has committed to.

_TINY_FILE_BYTES = 4 << 20
_EXCESS_FILES_MAX = 100  # Suggest a compaction if it would eliminate more tiny files than this.
_IDENTIFIER = re.compile(r"[\w-]+(\.[\w-]+)+")
_TRANSFORM = re.compile(
    r"(?P<name>year|month|day|hour)s?\(\s*(?P<column>.+?)\s*\)|"
    r"(?P<sized>bucket|truncate)\(\s*(?P<size>[1-9]\d*)\s*,\s*(?P<source>.+?)\s*\)"
)
_FUNCTION_CALL = re.compile(r"\w+\(.*\)")
_SECRET = re.compile(r"secret|passw|credential|token|key|auth|signature", re.IGNORECASE)


class LakehouseFormat(TableFormat, InputFormat, frozen=True, kw_only=True):
    """Base class of `Delta` and `Iceberg`. It holds the user's options; tasks write with a `LakehouseOutput`."""

    mode: Mode = "error"
    on: Sequence[str] = ()
    sequence_by: str | None = None
    delete_if: str | None = None
    schema_mode: SchemaMode | None = None
    on_error: BadRecordPolicy = "fail"
    columns: tuple[str, ...] = ()

    _kind: ClassVar[Kind]
    _version_option: ClassVar[str]  # The name of the field that pins a version.
    _output_class: ClassVar[type[LakehouseOutput]]
    extension = ".parquet"
    preload = ("pyarrow.parquet",)

    def __post_init__(self) -> None:
        name = type(self).__name__
        if type(self).__module__ != __name__:
            raise SpecError(f"{name} is a subclass of {self._kind.title()}; use {self._kind.title()}(...) itself")
        check_choice("mode", self.mode, get_args(Mode))
        self._check_schema_mode()
        self._row_policy()  # Validates `on_error`.
        normalize_column_names(self, "partition_by", "columns", "on")
        self._check_merge_options()
        # Reuse the base class's validation of `schema` and `partition_by`.
        TableFormat(schema=self.schema, partition_by=() if self._derives_partitions else self.partition_by)
        version = self._pinned_version
        if version is not None and (type(version) is not int or version < 0):
            raise SpecError(f"{self._version_option}= must be an integer of at least 0, not {version!r}")

    def _check_schema_mode(self) -> None:
        check_choice("schema_mode", self.schema_mode, (*get_args(SchemaMode), None))
        if self.schema_mode == "overwrite" and self.mode != "overwrite":
            raise SpecError(
                f'schema_mode="overwrite" needs mode="overwrite", not "{self.mode}", because the old rows '
                'would not fit; schema_mode="merge" adds columns in any mode'
            )

    def _check_merge_options(self) -> None:
        mode = "merge" if self.mode == "overwrite" and self.on else self.mode  # This merges into an empty table.
        MergeRule(tuple(self.on), self.sequence_by, self.delete_if).check(mode=mode)
        if self.delete_if and self.delete_if in [field.column for field in self._partition_fields()]:
            raise SpecError(f"cannot partition by {self.delete_if!r}: the delete_if column is not stored")

    def _row_policy(self) -> ErrorPolicy | None:
        policy = error_policy(self.on_error, retries=0)
        return policy and msgspec.structs.replace(policy, name=f"write_{self._kind}")

    def _merge_rule(self) -> MergeRule | None:
        if not self.on:
            return None
        return MergeRule(tuple(self.on), self.sequence_by, self.delete_if)

    @property
    def _pinned_version(self) -> int | None:
        return cast(int | None, getattr(self, self._version_option))

    def _address(self, url: str) -> TableAddress:
        """Resolve the user's path, URL or identifier to a table address. Raises SpecError."""
        raise NotImplementedError

    def _partition_fields(self) -> tuple[PartitionField, ...]:
        return tuple(map(PartitionField, self.partition_by))

    # --- input ---

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        from jobrunner.data.formats.lakehouse.scan import plan_splits  # It imports pyarrow.

        addresses = input_addresses(self, urls)
        for address in addresses:
            snapshot, scan = scan_table(self, address, context)
            tasks = -(-context.tasks // len(addresses))
            yield from plan_splits(scan, f"version {snapshot.version}", context, tasks)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[pa.RecordBatch]:
        from jobrunner.data.formats.lakehouse.scan import read_split  # It imports pyarrow.

        return read_split(split.data, context._hints)

    # --- output ---

    def _new_table_output(self) -> LakehouseOutput:
        """Return an output that assumes a new table, for runs that never open one, such as `run_inline`."""
        return output_for(self, LakehouseTarget(TableAddress(self._kind, ""), self.mode, self._partition_fields()))

    def check_output_options(self) -> None:
        if self._pinned_version is not None or self.columns:
            option = "columns" if self.columns else self._version_option
            raise SpecError(f"output_format: {type(self).__name__}({option}=...) is only for input")

    def _rows_only_reason(self) -> str:
        return self._new_table_output()._rows_only_reason()

    def partitioning(self) -> Sequence[str]:
        return self._new_table_output().partitioning()

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return self._new_table_output().open_rows(stream, schema)


def input_addresses(format: LakehouseFormat, urls: Sequence[str]) -> list[TableAddress]:
    """Return the distinct tables that a run's `input` names. Raises SpecError."""
    has_table_definition = format.schema_mode or format.partition_by or format.schema is not None
    if has_table_definition or format.mode != "error" or format._row_policy():
        options = "mode, on_error, schema_mode, partition_by and schema"
        raise SpecError(f"input_format: the options {options} of {type(format).__name__} are only for output")
    addresses = list(map(format._address, urls))
    return [address for index, address in enumerate(addresses) if address not in addresses[:index]]


def scan_table(
    format: LakehouseFormat, address: TableAddress, context: ReadContext
) -> tuple[TableSnapshot, SnapshotScan]:
    """Return the snapshot that the job reads and its files (only new files if incremental). Raises SpecError."""
    with table_errors("read", address):
        snapshot = load_snapshot(address, format._pinned_version)
        if context._table_scans:
            scan = cast("SnapshotScan", context._table_scans[snapshot.location])
        else:
            scan = snapshot.scan()
            if format._pinned_version is None:
                _suggest_compaction(address, snapshot, scan)
    return snapshot, scan.select(format.columns)


def _suggest_compaction(address: TableAddress, snapshot: TableSnapshot, scan: SnapshotScan) -> None:
    tiny_files = {file.url for file in scan.files if file.bytes < _TINY_FILE_BYTES}
    if len(tiny_files) > _EXCESS_FILES_MAX:
        with suppress(SpecError, ValueError):  # jobrunner cannot compact every table that it can read.
            snapshot.compacted_schema()  # Raises if the table cannot be compacted.
            partitions = [partition for url, partition in snapshot.compactable_files().items() if url in tiny_files]
            if len(partitions) - len(set(partitions)) > _EXCESS_FILES_MAX:
                logger.warning("%s has %d small files: run `jobrunner compact` or jr.compact", address, len(tiny_files))


def output_for(format: LakehouseFormat, target: LakehouseTarget) -> LakehouseOutput:
    return format._output_class(target, format._hints.checked_columns)


def planned_output(plan: OutputPlan) -> LakehouseOutput:
    format: LakehouseFormat | LakehouseOutput = load_format(plan.format)
    return format._new_table_output() if isinstance(format, LakehouseFormat) else format


class Delta(LakehouseFormat, frozen=True, kw_only=True):
    """A Delta Lake table, named by its path or URL. It needs the extra `delta`.

    On input, a record is a row as a dict. On output, the job's rows are committed in one transaction.

    Args:
        version: For input, the version to read. By default, the version that is current at submission.
        columns: For input, the columns to read. By default, all.
        mode: For output to a table that exists: "error", "append", "overwrite", "overwrite_partitions", which replaces
            only the partitions that the job has rows for, or "merge", which needs a dataset.
        on: The key columns of a merge. A row replaces all rows with its key, or else is inserted. A key with None
            fails the job. With the mode "overwrite", the rows are merged into an empty table.
        sequence_by: A column that orders the rows of one key. The greatest value wins, and a new row wins a tie with
            the table. A tie between different new rows fails the job, as does any repeated key without this option.
        delete_if: A boolean column, which is not stored. A winning row in which it is true deletes its key.
        schema: The schema of a new table. By default, the types of the rows.
        partition_by: The partition columns of a new table.
        schema_mode: By default, rows must fit the table. "merge" adds new columns and struct fields as nullable,
            except those that have only None. "overwrite" replaces the schema, and needs the mode "overwrite".
        on_error: What to do with a dataset's row that does not fit the types or has no key: "fail", "skip" or "keep".

    Raises:
        SpecError: If an option is invalid.
    """

    version: int | None = None

    _kind = "delta"
    _required_extra = EXTRAS["delta"]
    _version_option = "version"
    _output_class = DeltaOutput

    def _address(self, url: str) -> TableAddress:
        refuse_password(url, "table")
        return TableAddress("delta", canonical_url(url))


class Iceberg(LakehouseFormat, frozen=True, kw_only=True):
    """An Iceberg table, named by an identifier such as "shop.sales". It needs the extra `iceberg`.

    On input, a record is a row as a dict. On output, the job's rows are committed in one transaction.

    Args:
        catalog: A name in pyiceberg's configuration, a catalog's URI, a dict of its properties, or a directory such as
            "./lake" for a SQLite catalog and its tables. By default, pyiceberg's default catalog or "./warehouse".
        snapshot: For input, the id of the snapshot to read. By default, the snapshot that is current at submission.
        partition_by: The partitioning of a new table: columns, or transforms such as "day(time)" and "bucket(16, id)".
        columns: For input, the columns to read. By default, all.
        mode: For output to a table that exists: "error", "append", "overwrite", "overwrite_partitions" or "merge".
        on: The key columns of a merge. `Delta` has the details of this argument and the following ones.
        sequence_by: A column that orders the rows of one key. The greatest value wins.
        delete_if: A boolean column, which is not stored. A winning row in which it is true deletes its key.
        schema: The schema of a new table. By default, the types of the rows.
        schema_mode: "merge" adds new columns to the table. "overwrite" replaces its schema, and needs that `mode`.
        on_error: What to do with a dataset's row that does not fit the types or has no key: "fail", "skip" or "keep".

    Raises:
        SpecError: If an option is invalid, or if `catalog` contains credentials.
    """

    catalog: Any = None
    snapshot: int | None = None

    _kind = "iceberg"
    _required_extra = EXTRAS["iceberg"]
    _version_option = "snapshot"
    _output_class = IcebergOutput
    _keeps_partition_columns = _derives_partitions = True

    def __post_init__(self) -> None:
        LakehouseFormat.__post_init__(self)
        force_setattr(self, "catalog", _checked_catalog(self.catalog))
        for text in self.partition_by:
            if _FUNCTION_CALL.fullmatch(text) and not _TRANSFORM.fullmatch(text):
                expected = "a column c, year(c), month(c), day(c), hour(c), bucket(N, c) or truncate(N, c)"
                raise SpecError(f"an item of partition_by= must be {expected}, not {text!r}")

    def _address(self, url: str) -> TableAddress:
        """Return the address for an identifier, or for the directory of a table that a job has written."""
        if not is_identifier(url):
            stored = None
            if "/" in url:
                stored = stored_address(canonical_url(url))
            if stored is None or stored.kind != "iceberg":
                raise SpecError(f"an Iceberg table is named namespace.table, as in shop.sales, not {shown_url(url)!r}")
            return stored
        require_library("iceberg")
        from jobrunner.data.formats.lakehouse.iceberg_catalog import catalog_properties
        from jobrunner.data.formats.lakehouse.iceberg_trust import trust

        return TableAddress("iceberg", url, trust(catalog_properties(self.catalog)))

    def _partition_fields(self) -> tuple[PartitionField, ...]:
        def parse(text: str) -> PartitionField:
            if (match := _TRANSFORM.fullmatch(text)) is None:
                return PartitionField(text)
            if match["name"]:
                return PartitionField(match["column"], match["name"])
            return PartitionField(match["source"], f"{match['sized']}[{match['size']}]")

        return tuple(map(parse, self.partition_by))

    def _derive_partitions(self, batch: pa.RecordBatch) -> list[pa.Array]:
        return self._new_table_output()._derive_partitions(batch)


def _checked_catalog(catalog: Any) -> str | dict[str, str] | None:
    """Normalize the option `catalog`. Raises SpecError if it is invalid or has a secret, which plans would store."""
    if catalog is None:
        return None
    if hasattr(catalog, "__fspath__"):
        return canonical_url(catalog.__fspath__())
    if hasattr(catalog, "load_table") and hasattr(catalog, "properties"):  # A pyiceberg Catalog.
        catalog = {**catalog.properties, "name": catalog.name}
    if isinstance(catalog, str):
        properties = {"uri": catalog}
    else:
        properties = catalog
    if not (isinstance(properties, Mapping) and all(type(text) is str for pair in properties.items() for text in pair)):
        kind = type(catalog).__name__
        raise SpecError(f"catalog= must be a name, a URI, a directory or a dict of strings, not this {kind}")
    for name, value in properties.items():
        if _SECRET.search(name) or shown_url(value) != value:
            raise SpecError(
                f"catalog: {name} may hold a secret, which would be stored with the job; configure the catalog in "
                ".pyiceberg.yaml or with PYICEBERG_CATALOG__NAME__... on every host, and pass its name"
            )
    if isinstance(catalog, str):
        return catalog
    return dict(properties)


def is_identifier(text: str) -> bool:
    return bool(_IDENTIFIER.fullmatch(text))


def stored_address(url: str) -> TableAddress | None:
    """Return the address that jobs have recorded in a table's directory, or None. Raises SpecError."""
    try:
        with open_input(f"{url}/{ADDRESS_FILE}") as file:
            address = msgspec.json.decode(file.read(), type=TableAddress)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise SpecError(shown_url(f"{url}/{ADDRESS_FILE} cannot be read: {error}")) from error
    if address.kind == "iceberg":
        address = trusted_address(address, f"{url}/{ADDRESS_FILE}")
        with table_errors("read", address):
            snapshot = planned_snapshot(address)
        if snapshot is not None and snapshot.location != url:
            location = shown_url(snapshot.location)
            raise SpecError(f"{shown_url(url)} is a copy or an old directory of {address}, which is in {location}")
    return address


def trusted_address(address: TableAddress, record_url: str) -> TableAddress:
    """Remove the unsafe properties from an address that other users may have written. Raises SpecError."""
    if address.kind != "iceberg":
        return address
    require_library("iceberg")
    from jobrunner.data.formats.lakehouse.iceberg_trust import trusted_catalog

    return TableAddress("iceberg", address.name, trusted_catalog(address, record_url))


def require_library(kind: Kind, *, where: str = "") -> None:
    EXTRAS[kind].require(f"the format {kind.title()}", where=where)


def open_table(address: TableAddress) -> LakehouseTable:
    """Return a table without any I/O. Raises SpecError if its library is not installed."""
    require_library(address.kind)
    if address.kind == "delta":
        from jobrunner.data.formats.lakehouse.delta_log import DeltaLog

        return DeltaLog(address)
    from jobrunner.data.formats.lakehouse.iceberg_catalog import IcebergCatalog

    return IcebergCatalog(address)


def planned_snapshot(address: TableAddress, version: int | None = None) -> TableSnapshot | None:
    """Load a version of a table, or return None if there is no table. The result is cached while a job is planned."""
    key = msgspec.json.encode((address, version), order="sorted")
    return cached_for_planning(key, lambda: open_table(address).load(version))


def load_snapshot(address: TableAddress, version: int | None = None) -> TableSnapshot:
    """Return a version of a table that must exist. Raises SpecError, and the library's errors."""
    snapshot = planned_snapshot(address, version)
    if snapshot is None:
        message = f"{address} does not exist"
        if location := address.catalog_file or address.catalog.get("name"):
            message += f" in the catalog {location}"
        raise SpecError(message)
    return snapshot
