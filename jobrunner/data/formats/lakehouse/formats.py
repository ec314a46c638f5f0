"""The formats `Delta` and `Iceberg`, and the lookup of the table that a URL or an identifier names."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, Self, cast, get_args

import msgspec
from msgspec.structs import force_setattr

from jobrunner.data.formats.inputs import InputFormat, InputSplit, ReadContext
from jobrunner.data.formats.lakehouse.table import (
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
from jobrunner.data.formats.outputs import RowWriter
from jobrunner.data.formats.tabular.tables import TableFormat
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.planning_cache import shared_result
from jobrunner.data.storage.urls import canonical_url, refuse_password, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra
from jobrunner.support.spec.error_policy import ErrorPolicy, error_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.scan import SnapshotScan
    from jobrunner.data.formats.values.known_columns import KnownColumns

logger = logging.getLogger(__name__)

ADDRESS_FILE = "_jobrunner/table/address.json"  # In the directory of a table that a job has committed to.

_MERGED_FILE_BYTES = 64 << 20  # A task writes all its files together, and later merges would rewrite them as one.
_TINY_FILE_BYTES = 4 << 20
_SPARE_FILES_MAX = 100  # A read suggests a compaction that would save more tiny files than this.
_EXTRAS: dict[Kind, Extra] = {"delta": Extra("delta", ("deltalake",)), "iceberg": Extra("iceberg", ("pyiceberg",))}
_IDENTIFIER = re.compile(r"[\w-]+(\.[\w-]+)+")
_TRANSFORM = re.compile(
    r"(?P<name>year|month|day|hour)s?\(\s*(?P<column>.+?)\s*\)|"
    r"(?P<sized>bucket|truncate)\(\s*(?P<size>[1-9]\d*)\s*,\s*(?P<source>.+?)\s*\)"
)
_CALL = re.compile(r"\w+\(.*\)")
_SECRET = re.compile(r"secret|passw|credential|token|key|auth|signature", re.IGNORECASE)


class LakehouseFormat(TableFormat, InputFormat, frozen=True, kw_only=True):
    """Base class of `Delta` and `Iceberg`."""

    mode: Mode = "error"
    on: Sequence[str] = ()
    sequence_by: str | None = None
    delete_if: str | None = None
    schema_mode: SchemaMode | None = None
    on_error: BadRecordPolicy = "fail"
    columns: tuple[str, ...] = ()
    _target: str = ""  # Set by the submitter: the `LakehouseTarget` as JSON.
    _checked: tuple[str, ...] | None = ()  # The columns that checks read, or None for all. See `KnownColumns`.

    kind: ClassVar[Kind]
    extension = ".parquet"
    preload = ("pyarrow.parquet",)

    def __post_init__(self) -> None:
        name = type(self).__name__
        if type(self).__module__ != __name__:
            raise SpecError(
                f"{name}: found a subclass of {self.kind.title()}, allowed: {self.kind.title()}(...) itself"
            )
        if self.mode not in get_args(Mode):
            raise SpecError(f"{name}: found mode {self.mode!r}, allowed: {', '.join(get_args(Mode))}")
        self._check_schema_mode()
        self.row_policy()
        for option in ("partition_by", "columns", "on"):
            value = getattr(self, option)
            names = (value,)
            if isinstance(value, Iterable) and not isinstance(value, str):
                names = tuple(value)
            if not all(isinstance(one, str) and one for one in names) or len(set(names)) < len(names):
                raise SpecError(f"{name}: found {option} {value!r}, allowed: a list of distinct column names")
            force_setattr(self, option, names)
        self._check_merge_options()
        try:
            TableFormat(schema=self.schema, partition_by=() if self.derives_partitions else self.partition_by)
        except SpecError as error:
            raise SpecError(error.message.replace(TableFormat.__name__, name)) from None
        if self.pinned is not None and (type(self.pinned) is not int or self.pinned < 0):
            raise SpecError(f"{name}: found version {self.pinned!r}, allowed: an integer, at least 0")

    def _check_schema_mode(self) -> None:
        name = type(self).__name__
        if self.schema_mode not in (None, *get_args(SchemaMode)):
            raise SpecError(f"{name}: found schema_mode {self.schema_mode!r}, allowed: merge, overwrite or None")
        if self.schema_mode == "overwrite" and self.mode != "overwrite":
            raise SpecError(
                f"{name}: found schema_mode overwrite with mode {self.mode}, allowed: mode overwrite, because the old "
                "rows would not fit; schema_mode merge adds columns in any mode"
            )

    def _check_merge_options(self) -> None:
        name = type(self).__name__
        mode = "merge" if self.mode == "overwrite" and self.on else self.mode
        MergeRule(tuple(self.on), self.sequence_by, self.delete_if).check(name, mode=mode)
        if self.delete_if and self.delete_if in [field.column for field in self.partition_fields()]:
            raise SpecError(
                f"{name}: found delete_if {self.delete_if!r} in partition_by, but that column is not stored"
            )

    def row_policy(self) -> ErrorPolicy | None:
        policy = error_policy(self.on_error, retries=0)
        return policy and msgspec.structs.replace(policy, name=f"write_{self.kind}")

    def merge_rule(self) -> MergeRule | None:
        if not self.on:
            return None
        return MergeRule(tuple(self.on), self.sequence_by, self.delete_if)

    @property
    def pinned(self) -> int | None:
        """The version to read, or None for the latest."""
        raise NotImplementedError

    def address(self, url: str) -> TableAddress:
        """Return the address of the table that the user calls `url`. Raises SpecError."""
        raise NotImplementedError

    def partition_fields(self) -> tuple[PartitionField, ...]:
        return tuple(map(PartitionField, self.partition_by))

    # --- input ---

    def input_addresses(self, urls: Sequence[str]) -> list[TableAddress]:
        """Return the tables to read. Like a file, each is read only once. Raises SpecError."""
        if (
            self.mode != "error"
            or self.schema_mode
            or self.partition_by
            or self.schema is not None
            or self.row_policy()
        ):
            name = type(self).__name__
            options = "mode, on_error, schema_mode, partition_by or schema"
            raise SpecError(f"input_format: found {name} with {options}, which are only for output")
        named = list(map(self.address, urls))
        return [one for at, one in enumerate(named) if one not in named[:at]]

    def open_scan(self, address: TableAddress, context: ReadContext) -> tuple[TableSnapshot, SnapshotScan]:
        """Return the version of a table that the job reads, and its files or only the new ones. Raises SpecError."""
        with table_errors("read", address):
            snapshot = load_snapshot(address, self.pinned)
            if context.table_scans:
                scan = cast("SnapshotScan", context.table_scans[snapshot.location])
            else:
                scan = snapshot.scan()
                if self.pinned is None:
                    _suggest_compaction(address, snapshot, scan)
        return snapshot, scan.select(self.columns)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        from jobrunner.data.formats.lakehouse.scan import plan_splits

        addresses = self.input_addresses(urls)
        for address in addresses:
            snapshot, scan = self.open_scan(address, context)
            tasks = -(-context.tasks // len(addresses))
            yield from plan_splits(scan, f"version {snapshot.version}", context, tasks)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[pa.RecordBatch]:
        from jobrunner.data.formats.lakehouse.scan import read_split

        return read_split(split.data, context.hints)

    # --- output ---

    @property
    def target(self) -> LakehouseTarget:
        """The table to write. Until the submitter has looked at it, as in `run_inline`, it is assumed to be new."""
        if not self._target:
            return LakehouseTarget(TableAddress(self.kind, ""), self.mode, self.partition_fields())
        return _decode_target(self._target)

    def bound_to(self, target: LakehouseTarget) -> Self:
        """Return the format with which tasks write to a table."""
        encoded = msgspec.json.encode(target).decode()
        return type(self)(mode=self.mode, on=self.on, _target=encoded, _checked=self._checked)

    def check_output_options(self) -> None:
        if self.pinned is not None or self.columns:
            if self.columns:
                option = "columns"
            elif self.kind == "delta":
                option = "version"
            else:
                option = "snapshot"
            raise SpecError(f"output_format: found {type(self).__name__}({option}=...), which is only for input")

    def rows_required(self) -> str:
        return f"{type(self).__name__} writes only rows"

    def row_schema(self) -> pa.Schema | None:
        rows = self.target.rows
        if rows is None:
            return TableFormat.row_schema(self)
        return rows

    def known_columns(self) -> KnownColumns | None:
        from jobrunner.data.formats.values.known_columns import KnownColumns

        target = self.target
        layout = target.layout
        if target.rows is None:
            if layout is None or target.schema_mode != "merge":
                return None
            return KnownColumns(layout.schema, is_open=True, checked=self._checked)
        if layout is not None and layout.table_id and target.schema_mode is None:
            return KnownColumns(target.rows, is_open=False, checked=self._checked)
        fix = "schema= must have all new fields, and none can be added to the values of a map"
        return KnownColumns(target.rows, is_open=False, fix=fix, checked=self._checked)

    def partitioning(self) -> Sequence[str]:
        return [field.column for field in self.target.partition]

    def file_bytes_max(self) -> int | None:
        if self.target.merge is None:
            return None
        return _MERGED_FILE_BYTES

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        from jobrunner.data.formats.lakehouse.writer import DataFileWriter

        return DataFileWriter(stream, schema, self.target)


def _suggest_compaction(address: TableAddress, snapshot: TableSnapshot, scan: SnapshotScan) -> None:
    tiny = {file.url for file in scan.files if file.bytes < _TINY_FILE_BYTES}
    if len(tiny) > _SPARE_FILES_MAX:
        with suppress(SpecError, ValueError):  # jobrunner cannot compact every table that it can read.
            snapshot.compacted_schema()
            partitions = [partition for url, partition in snapshot.compactable_files().items() if url in tiny]
            if len(partitions) - len(set(partitions)) > _SPARE_FILES_MAX:
                logger.warning("%s has %d small files: run `jobrunner compact` or jr.compact", address, len(tiny))


@lru_cache(maxsize=4)
def _decode_target(text: str) -> LakehouseTarget:
    return msgspec.json.decode(text, type=LakehouseTarget)


class Delta(LakehouseFormat, frozen=True, kw_only=True):
    """A Delta Lake table, named by its path or URL. It needs the extra `delta`.

    On input, a record is a row of `version`, by default the version that is current at submission. Only `columns` are
    read, if given.

    On output, the job's rows are added in one transaction. `mode` applies if the table exists: "error", "append",
    "overwrite", "overwrite_partitions", which replaces only the partitions that the job has rows for, or "merge". A new
    table is partitioned by the columns `partition_by`, and has the pyarrow `schema` or else the types of the rows.

    "merge" is for datasets. A row replaces all rows of the table that have its values in the columns `on`, or else is
    inserted. The job fails if a key has a None or occurs twice, unless `sequence_by` names a column whose greatest
    value wins. A new row wins a tie against the table, and a tie between different new rows fails the job. A winning
    row deletes instead if its boolean column `delete_if` is true, which is not stored. With these options,
    "overwrite" gives what a merge into an empty table would.

    Rows must fit the columns of an existing table, unless `schema_mode` is set. "merge" adds their other columns and
    struct fields as nullable, except those that have only None. "overwrite" replaces the schema, and needs that mode.
    With `on_error` "skip" or "keep", a dataset's row that does not fit their types, or has no key, is a bad record.
    """

    version: int | None = None

    kind = "delta"
    required_extra = _EXTRAS["delta"]

    @property
    def pinned(self) -> int | None:
        return self.version

    def address(self, url: str) -> TableAddress:
        refuse_password(url, "table")
        return TableAddress("delta", canonical_url(url))


class Iceberg(LakehouseFormat, frozen=True, kw_only=True):
    """An Iceberg table, named by an identifier such as "shop.sales". It needs the extra `iceberg`.

    `catalog` is the name of a catalog in pyiceberg's configuration, a catalog's URI, a dict of its properties, or a
    directory such as "./lake" for a SQLite catalog and its tables. It must not contain credentials. By default it is
    pyiceberg's default catalog if one is configured, and otherwise the directory "./warehouse".

    On input, a record is a row of the snapshot with the id `snapshot`, by default the one that is current at
    submission. The other options are those of `Delta`. `partition_by` also takes transforms, such as "day(time)" and
    "bucket(16, user)".
    """

    catalog: Any = None
    snapshot: int | None = None

    kind = "iceberg"
    required_extra = _EXTRAS["iceberg"]
    keeps_partition_columns = derives_partitions = True

    def __post_init__(self) -> None:
        LakehouseFormat.__post_init__(self)
        force_setattr(self, "catalog", _checked_catalog(self.catalog))
        for text in self.partition_by:
            if _CALL.fullmatch(text) and not _TRANSFORM.fullmatch(text):
                allowed = "a column c, year(c), month(c), day(c), hour(c), bucket(N, c) or truncate(N, c)"
                raise SpecError(f"Iceberg: found partition_by {text!r}, allowed: {allowed}")

    @property
    def pinned(self) -> int | None:
        return self.snapshot

    def address(self, url: str) -> TableAddress:
        """A table that a job has written is also found by the URL of its directory, as in `JobResult.output`."""
        if not is_identifier(url):
            found = None
            if "/" in url:
                found = stored_address(canonical_url(url))
            if found is None or found.kind != "iceberg":
                raise SpecError(f"Iceberg: found the table {shown_url(url)!r}, allowed: namespace.table, as shop.sales")
            return found
        require_library("iceberg")
        from jobrunner.data.formats.lakehouse.iceberg_catalog import catalog_properties
        from jobrunner.data.formats.lakehouse.iceberg_trust import trust

        return TableAddress("iceberg", url, trust(catalog_properties(self.catalog)))

    def partition_fields(self) -> tuple[PartitionField, ...]:
        def parse(text: str) -> PartitionField:
            if (match := _TRANSFORM.fullmatch(text)) is None:
                return PartitionField(text)
            if match["name"]:
                return PartitionField(match["column"], match["name"])
            return PartitionField(match["source"], f"{match['sized']}[{match['size']}]")

        return tuple(map(parse, self.partition_by))

    def partitioning(self) -> Sequence[str]:
        """Return distinct, valid names for the directories. Readers of Iceberg ignore them."""
        names = [re.sub(r"\W", "_", field.name).lstrip("_") or "p" for field in self.target.partition]
        return [f"{name}-{at}" if names.count(name) > 1 else name for at, name in enumerate(names)]

    def derive_partitions(self, batch: pa.RecordBatch) -> list[pa.Array]:
        from jobrunner.data.formats.lakehouse.writer import partition_values

        return partition_values(batch, self.target.partition)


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
    if not (isinstance(properties, Mapping) and all(type(one) is str for pair in properties.items() for one in pair)):
        found = type(catalog).__name__
        raise SpecError(f"catalog: found a {found}, allowed: a name, a URI, a directory or a dict of strings")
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
            place = shown_url(snapshot.location)
            raise SpecError(f"{shown_url(url)} is a copy or an old directory of {address}, which is in {place}")
    return address


def trusted_address(address: TableAddress, record_url: str) -> TableAddress:
    """Return what is safe to use of an address from a file that others may have written. Raises SpecError."""
    if address.kind != "iceberg":
        return address
    require_library("iceberg")
    from jobrunner.data.formats.lakehouse.iceberg_trust import trusted_catalog

    return TableAddress("iceberg", address.name, trusted_catalog(address, record_url))


def require_library(kind: Kind, *, where: str = "") -> None:
    _EXTRAS[kind].require(f"the format {kind.title()}", where=where)


def open_table(address: TableAddress) -> LakehouseTable:
    """Return a table without any I/O. Raises SpecError if its library is not installed."""
    require_library(address.kind)
    if address.kind == "delta":
        from jobrunner.data.formats.lakehouse.delta_log import DeltaLog

        return DeltaLog(address)
    from jobrunner.data.formats.lakehouse.iceberg_catalog import IcebergCatalog

    return IcebergCatalog(address)


def planned_snapshot(address: TableAddress, version: int | None = None) -> TableSnapshot | None:
    """Like `LakehouseTable.load`, but all steps that plan one job get the same snapshot."""
    key = msgspec.json.encode((address, version), order="sorted")
    return shared_result(key, lambda: open_table(address).load(version))


def load_snapshot(address: TableAddress, version: int | None = None) -> TableSnapshot:
    """Return a version of a table that must exist. Raises SpecError, and the library's errors."""
    snapshot = planned_snapshot(address, version)
    if snapshot is None:
        message = f"{address} does not exist"
        if place := address.catalog_file or address.catalog.get("name"):
            message += f" in the catalog {place}"
        raise SpecError(message)
    return snapshot
