"""The base classes of a table format and its source, and the loading of the table at an address."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import BinaryIO, get_args

import msgspec
from msgspec.structs import force_setattr

from jobrunner.data.formats.inputs import DataSource, InputFormat
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import check_choice, hints_of, normalize_column_names
from jobrunner.data.formats.outputs import RowWriter, TransactionalFormat
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.registry import ENTRY_POINT_GROUP, class_named, load_format, require_extras
from jobrunner.data.formats.tabular.tables import TableFormat
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.planning_cache import cached_for_planning
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.format.output import LakehouseOutput
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.table import (
    ADDRESS_FILE,
    CatalogTableSink,
    LakehouseTable,
    LakehouseTarget,
    Mode,
    PartitionField,
    SchemaMode,
    TableAddress,
    TableSink,
    TableSnapshot,
    directory_problem,
    recorded_address,
    table_errors,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.error_policy import ErrorPolicy, error_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy, OutputPlan

# The others must find and read the data files that they replace.
_PLUGIN_MODES = ("error", "append", "overwrite")


class LakehouseFormat(TableFormat, TransactionalFormat, InputFormat, frozen=True, kw_only=True):
    """Base class of table formats, with the options that `Delta` describes. A subclass adds its own as fields.

    It sets `extension`, implements `open_source` and `open_sink`, and must be registered under the sink's `kind`.
    """

    mode: Mode = "error"
    on: Sequence[str] = ()
    sequence_by: str | None = None
    delete_if: str | None = None
    schema_mode: SchemaMode | None = None
    on_error: BadRecordPolicy = "fail"
    columns: tuple[str, ...] = ()

    extension = ".parquet"
    preload = ("pyarrow.parquet",)

    def __post_init__(self) -> None:
        sink = self.open_sink()
        registered = class_named(sink.kind)
        if registered is None:
            raise SpecError(f"{sink.name} must be installed, as the entry point {sink.kind!r} in {ENTRY_POINT_GROUP}")
        if type(self) is not registered:
            raise SpecError(
                f"{sink.name} is a subclass of {registered.__name__}; use {registered.__name__}(...) itself"
            )
        modes = [mode for mode in sink.modes if mode in _PLUGIN_MODES or isinstance(sink, ParquetTableSink)]
        check_choice("mode", self.mode, modes)
        self._check_schema_mode()
        self._row_policy()  # Validates `on_error`.
        normalize_column_names(self, "partition_by", "columns", "on")
        if self.partition_by and not isinstance(sink, ParquetTableSink):
            raise SpecError(f"{sink.name} does not support partition_by=")
        if self.on and "merge" not in modes:
            raise SpecError(f"{sink.name} does not support merging with on=")
        self._check_merge_options()
        # Reuse the base class's validation of `schema` and `partition_by`.
        partition_by = () if isinstance(sink, CatalogTableSink) else self.partition_by
        force_setattr(self, "schema", TableFormat(schema=self.schema, partition_by=partition_by).schema)

        source = self.open_source()
        version = source.pinned_version
        if version is not None and (type(version) is not int or version < 0):
            raise SpecError(f"{source.version_option}= must be an integer of at least 0, not {version!r}")

    def _row_policy(self) -> ErrorPolicy | None:
        policy = error_policy(self.on_error, retries=0)
        return policy and msgspec.structs.replace(policy, name=f"write_{self.open_sink().kind}")

    def _check_schema_mode(self) -> None:
        check_choice("schema_mode", self.schema_mode, (*get_args(SchemaMode), None))
        if self.schema_mode == "overwrite" and self.mode != "overwrite":
            raise SpecError(
                f'schema_mode="overwrite" needs mode="overwrite", not "{self.mode}", because the old rows '
                'would not fit; schema_mode="merge" adds columns in any mode'
            )

    def _check_merge_options(self) -> None:
        # This merges into an empty table.
        mode = "merge" if self.mode == "overwrite" and self.on else self.mode
        MergeRule(tuple(self.on), self.sequence_by, self.delete_if).check(mode=mode)
        if self.delete_if and self.delete_if in [field.column for field in partition_fields_of(self)]:
            raise SpecError(f"cannot partition by {self.delete_if!r}: the delete_if column is not stored")

    def open_source(self) -> TableSource:
        raise NotImplementedError

    def open_sink(self) -> TableSink:
        raise NotImplementedError

    def check_output_options(self) -> None:
        source = self.open_source()
        if source.pinned_version is not None or self.columns:
            option = "columns" if self.columns else source.version_option
            raise SpecError(f"output_format: {type(self).__name__}({option}=...) is only for input")

    def partitioning(self) -> Sequence[str]:
        return self._new_table_output().partitioning()

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return self._new_table_output().open_rows(stream, schema)

    def _new_table_output(self) -> LakehouseOutput:
        target = LakehouseTarget(TableAddress(self.open_sink().kind, ""), self.mode, partition_fields_of(self))
        return LakehouseOutput(target, hints_of(self).checked_columns)


def partition_fields_of(format: LakehouseFormat) -> tuple[PartitionField, ...]:
    sink = format.open_sink()
    if isinstance(sink, CatalogTableSink):
        return sink.partition_fields()
    return tuple(map(PartitionField, format.partition_by))


class InputTable(msgspec.Struct, frozen=True):
    """A table in a `Provenance`."""

    address: TableAddress

    def latest(self) -> TableSnapshot | None:
        with table_errors("read", self.address):
            return planned_snapshot(self.address)

    def location(self) -> str:
        snapshot = self.latest() if isinstance(self.address.sink, CatalogTableSink) else None
        return self.address.name if snapshot is None else snapshot.location


class TableSource(DataSource):
    """The source of a table format. A subclass implements `scan` and `read_split`.

    `pinned_version` is the version to read, or None for the latest, and `version_option` names the option that has it.
    """

    format: LakehouseFormat

    def __init__(self, format: LakehouseFormat, pinned_version: int | None, version_option: str = "version") -> None:
        super().__init__(format)
        self.pinned_version = pinned_version
        self.version_option = version_option

    def addresses(self, urls: Sequence[str]) -> list[TableAddress]:
        """Return the distinct tables that a run's `input` names. Raises SpecError."""
        format = self.format
        has_table_definition = format.schema_mode or format.partition_by or format.schema is not None
        if has_table_definition or format.mode != "error" or format.on_error != "fail":
            options = "mode, on_error, schema_mode, partition_by and schema"
            raise SpecError(f"input_format: the options {options} of {type(format).__name__} are only for output")
        addresses = list(map(format.open_sink().address, urls))
        return [address for index, address in enumerate(addresses) if address not in addresses[:index]]

    def snapshot(self, address: TableAddress) -> TableSnapshot:
        """Return the version to read, which stays the same while a job is planned. Raises SpecError."""
        with table_errors("read", address):
            return load_snapshot(address, self.pinned_version)

    def provenance(self, urls: Sequence[str]) -> Provenance:
        values = () if self.pinned_version is None else ([self.pinned_version],)
        return Provenance(identity=tuple(urls), tables=tuple(map(InputTable, self.addresses(urls))), values=values)

    def is_missing(self, urls: Sequence[str]) -> bool:
        for address in self.addresses(urls):
            with table_errors("read", address):
                if planned_snapshot(address) is not None:
                    return False
                names = os.listdir(address.name) if os.path.isdir(address.name) else []
            if problem := directory_problem(address.sink, address.name, names):
                fix = "for another format, pass a dataset, such as jr.read_parquet(path)"
                raise SpecError(f"skip_existing: {problem}; {fix}")
        return True


def planned_output(plan: OutputPlan) -> LakehouseOutput:
    format: LakehouseFormat | LakehouseOutput = load_format(plan.format)
    return format._new_table_output() if isinstance(format, LakehouseFormat) else format


def stored_address(url: str) -> TableAddress | None:
    """Return the address that jobs have recorded in a table's directory, or None. Raises SpecError."""
    try:
        with open_input(f"{url}/{ADDRESS_FILE}") as file:
            address = msgspec.json.decode(file.read(), type=TableAddress)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise SpecError(shown_url(f"{url}/{ADDRESS_FILE} cannot be read: {error}")) from error
    address = recorded_address(address, directory=url, record=ADDRESS_FILE)
    if isinstance(address.sink, CatalogTableSink):
        with table_errors("read", address):
            snapshot = planned_snapshot(address)
        if snapshot is not None and snapshot.location != url:
            location = shown_url(snapshot.location)
            raise SpecError(f"{shown_url(url)} is a copy or an old directory of {address}, which is in {location}")
    return address


def open_table(address: TableAddress) -> LakehouseTable:
    """Return a table without any I/O. Raises SpecError if its library is not installed."""
    require_extras([address.sink.format])
    return address.sink.open_table(address)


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
