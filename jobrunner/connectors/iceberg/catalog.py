"""Iceberg tables, through pyiceberg. A job's outcome, its *mark*, is a table property, which outlives the snapshot.

Every commit adds a snapshot, even without files, because Iceberg detects no conflicts for property-only commits.
"""

import contextlib
import json
import os
import re
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import date
from functools import cached_property
from itertools import chain
from typing import Any, TypeVar
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import manifest
from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.exceptions import NamespaceAlreadyExistsError, NoSuchNamespaceError, NoSuchTableError, ValidationError
from pyiceberg.io import pyarrow as arrow_io
from pyiceberg.partitioning import PartitionField as IcebergPartitionField
from pyiceberg.partitioning import PartitionSpec
from pyiceberg.schema import Schema
from pyiceberg.table import CommitTableResponse, TableProperties, update
from pyiceberg.table import Table as IcebergTable
from pyiceberg.table.metadata import TableMetadata, new_table_metadata
from pyiceberg.table.name_mapping import update_mapping
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import Operation, ancestors_of
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
from pyiceberg.table.update.schema import TABLE_ROOT_ID
from pyiceberg.transforms import IdentityTransform, UnknownTransform, parse_transform
from pyiceberg.typedef import Record
from pyiceberg.types import DoubleType, LongType, NestedField
from pyiceberg.utils.datetime import date_to_days

from jobrunner.connectors.iceberg.catalog_requests import REJECTIONS, send_once, send_with_retries
from jobrunner.connectors.iceberg.deletes import Deletes
from jobrunner.connectors.iceberg.file_io import StorageFileIO, delete_file, url_of
from jobrunner.connectors.iceberg.file_ranges import file_range, partition_value
from jobrunner.connectors.iceberg.history import read_history
from jobrunner.connectors.iceberg.manifests import IcebergSnapshotWriter, ListedFiles, is_rewritable, live_entries
from jobrunner.connectors.iceberg.pruning import Pruner
from jobrunner.connectors.iceberg.static import load_static_table
from jobrunner.connectors.iceberg.trust import check_no_plugin, force_storage_io, trusted_config
from jobrunner.data.columns.types import children
from jobrunner.data.formats.scans import NO_ROWS, ScanFilter
from jobrunner.data.formats.tabular.value_ranges import ValueRange, has_bounds
from jobrunner.data.storage.filesystem import exists, map_urls
from jobrunner.data.storage.listing import list_names
from jobrunner.data.storage.permissions import make_sqlite_file
from jobrunner.data.storage.urls import canonical_url, is_local, scheme_of, shown_url
from jobrunner.lakehouse.format.scan import SnapshotScan, make_scan, stored_as, stored_value
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.schemas import (
    encode_schema,
    field_id,
    map_fields,
    schema_mismatch,
    walk,
    with_only_ids,
)
from jobrunner.lakehouse.format.table import (
    FILE_REMOVING_MODES,
    OVERWRITE_MODES,
    REWRITE_FIX,
    VERSION_PREFIX,
    DataFile,
    FilePartition,
    HistoryEntry,
    JobMark,
    JobOutcome,
    LakehouseTable,
    Mode,
    ParquetSnapshot,
    PartitionField,
    TableAddress,
    TableChange,
    TableLayout,
    TableSnapshot,
    TransactionState,
)
from jobrunner.lakehouse.format.writer import NAN_COLUMNS, float_leaves
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import TablePosition
from jobrunner.support.system.files import RealFileSystem

T = TypeVar("T")
_EntriesByManifest = dict[manifest.ManifestFile, list[manifest.ManifestEntry]]

DEFAULT_WAREHOUSE = "warehouse"

_CATALOG_FILE = "catalog.db"
_MARK_PREFIX = "jobrunner.job."  # Followed by the job id.
# The keys in a snapshot's summary.
_JOB_KEY = "jobrunner.job"
_OUTCOME_KEY = "jobrunner.outcome"
_TRANSACTION_KEY = "jobrunner.transaction"
_RECORDED_PROPERTIES = ("type", "uri", "warehouse")  # The properties of a configured catalog that the plan records.
_UNKNOWN_TYPE = re.compile(r"(Unsupported field type: '|Type not recognized: |Could not parse )(?P<name>\w+)")

# The last two are older.
_DATA_PATHS = ("write.data.path", "write.object-storage.path", "write.folder-storage.path")

_JAVA_LOCATION_PROVIDER = "write.location-provider.impl"
# Each metadata file repeats all snapshots and marks, so keeping the old files would take quadratic space.
_DELETE_OLD_METADATA = TableProperties.METADATA_DELETE_AFTER_COMMIT_ENABLED


def catalog_properties(catalog: str | Mapping[str, str] | None) -> dict[str, str]:
    """Resolve the option `catalog` to a name and properties that are valid on every host. Raises SpecError.

    Properties that may be secret stay in pyiceberg's configuration, which each host reads for itself.
    """
    config = trusted_config()
    name = config.get_default_catalog_name()
    if catalog is None:
        if config.get_catalog_config(name):
            catalog = name
        else:
            catalog = f"./{DEFAULT_WAREHOUSE}"

    if not isinstance(catalog, str):
        properties = {"name": name, **catalog}
    elif not is_local(catalog):
        properties = {"name": name, "uri": catalog}
    elif "/" in catalog:
        path = os.path.join(canonical_url(catalog), _CATALOG_FILE)
        properties = {"name": "default", "uri": f"sqlite:///{path}"}
    elif (configured := config.get_catalog_config(catalog)) is not None:
        values = {key: str(configured[key]) for key in _RECORDED_PROPERTIES if key in configured}
        properties = {"name": catalog} | {key: value for key, value in values.items() if shown_url(value) == value}
    else:
        names = "".join(f"{known}, " for known in config.get_known_catalogs())
        raise SpecError(
            f"the catalog {catalog!r} is not configured; use {names}a name in .pyiceberg.yaml, a URI, or a directory "
            f"such as ./{catalog}"
        )
    return _with_absolute_paths(properties)


def _with_absolute_paths(properties: dict[str, str]) -> dict[str, str]:
    if (uri := properties.get("uri", "")).startswith("sqlite"):
        scheme, _, rest = uri.partition(":///")
        path, separator, query = rest.partition("?")
        if path in ("", ":memory:"):
            raise SpecError(f"a SQLite catalog must be in a file that workers can open, not at {uri}")
        path = os.path.realpath(path)
        properties = {"warehouse": os.path.dirname(path), **properties}
        properties |= {"type": "sql", "uri": f"{scheme}:///{path}{separator}{query}"}
    warehouse = properties.get("warehouse")
    if properties.get("type") == "sql" and warehouse is not None and is_local(warehouse):
        properties["warehouse"] = _location_of(canonical_url(url_of(warehouse)))
    return properties


def _location_of(url: str) -> str:
    if is_local(url):
        return f"file://{url}"
    return url


class IcebergCatalog(LakehouseTable):
    @cached_property
    def _catalog(self) -> Catalog:
        properties = dict(self.address.catalog)
        name = properties.pop("name")
        host_config = trusted_config().get_catalog_config(name) or {}
        configured = host_config.get("uri")
        if configured and not self.address.catalog_file and properties.get("uri", configured) != configured:
            # pyiceberg would send the configured credentials to the other URI.
            raise SpecError(
                f"the catalog {name} is at {shown_url(str(configured))} in this host's pyiceberg configuration, not at "
                f"{properties['uri']}: use another name"
            )
        properties["py-io-impl"] = f"{StorageFileIO.__module__}.{StorageFileIO.__name__}"
        catalog = force_storage_io(load_catalog(name, **properties))
        # A database allows few connections, and each retry opens one.
        weakref.finalize(self, catalog.close)
        return catalog

    def _has_catalog(self) -> bool:
        """Return False for a SQLite catalog that does not exist yet, which connecting would create."""
        return not self.address.catalog_file or exists(self.address.catalog_file)

    def load(self, version: int | None = None) -> TableSnapshot | None:
        if not self._has_catalog():
            return None
        try:
            table = self._load_table()
        except NoSuchTableError, NoSuchNamespaceError:
            return None
        except (ValidationError, ValueError) as error:
            match = _UNKNOWN_TYPE.search(str(error))
            if match is None:
                raise
            raise SpecError(
                f"{self.address} has, or once had, a column of the type {match['name'].upper()}, so pyiceberg cannot "
                "load it: copy it to a table that has text or a struct instead"
            ) from error
        return _IcebergSnapshot(self, table, version)

    def _load_table(self) -> IcebergTable:
        if not self.address.catalog:
            return load_static_table(self.address.name)
        return self._send_read(lambda: self._catalog.load_table(self.address.name))

    def _send_read(self, request: Callable[[], T]) -> T:
        if self.address.catalog_file:
            return request()
        return send_with_retries(self.address.catalog["name"], request)

    def _send_write(self, request: Callable[[], T]) -> T:
        """Send a request once. SQLite runs in the caller's thread, so that its transaction is over after an error."""
        if not self.address.catalog_file:
            return send_once(request)
        response = request()
        # SQLite commits by deleting its journal, and by default does not make that durable.
        RealFileSystem(waits=False).sync_dir(os.path.dirname(self.address.catalog_file))
        return response

    def _has_namespace(self, namespace: str) -> bool:
        return self._send_read(lambda: self._catalog.namespace_exists(namespace))

    def new_location(self) -> str:
        return canonical_url(url_of(self._default_location()))

    def _spelled_location(self, url: str) -> str:
        """Return a canonical URL with the catalog's scheme. Hadoop knows s3a://, for example, but not s3://."""
        if is_local(url):
            return _location_of(url)
        default = self._default_location()
        if scheme_of(default) != scheme_of(url):
            return url
        return f"{default.partition('://')[0]}://{url.partition('://')[2]}"

    def _default_location(self) -> str:
        """Return the location that the catalog gives to a new table. It may differ in each call."""
        namespace, _, name = self.address.name.rpartition(".")
        if self._has_catalog() and self._has_namespace(namespace):
            # Any schema will do: the transaction is never committed.
            schema = Schema(NestedField(1, "a", LongType()))
            staged = self._send_read(lambda: self._catalog.create_table_transaction(self.address.name, schema))
            # The catalog may give properties to new tables.
            _check_data_path(self.address, staged.table_metadata)
            return staged.table_metadata.location
        if self.address.catalog.get("type") != "sql" or "warehouse" not in self.address.catalog:
            raise SpecError(f"the catalog has no namespace {namespace} for {self.address}: create it first")

        # pyiceberg would create the namespace, but not a table in it.
        if "." in namespace:
            raise SpecError(f"a table in a SQL catalog must be named namespace.table, not {self.address.name!r}")
        warehouse = self.address.catalog["warehouse"].rstrip("/")
        return f"{warehouse}/{namespace}/{name}"

    def check_new(self, layout: TableLayout) -> None:
        names = [field.name for field in layout.partition]
        if repeated := [field for field in layout.partition if names.count(field.name) > 1]:
            raise SpecError(f"partition_by= can have only one of {' and '.join(map(str, repeated))}")
        new_table_metadata(*_schema_and_spec(layout), UNSORTED_SORT_ORDER, "unused")

    def create(self, mark: JobMark, layout: TableLayout, location: str, change: TableChange) -> int:
        name = self.address.name
        namespace = name.rpartition(".")[0]
        if self.address.catalog_file:
            make_sqlite_file(self.address.catalog_file)
        if not self._has_namespace(namespace):
            with contextlib.suppress(NamespaceAlreadyExistsError):
                self._send_write(lambda: self._catalog.create_namespace(namespace))
        schema, spec = _schema_and_spec(layout)
        spelled = self._spelled_location(location)
        transaction = self._send_read(lambda: self._catalog.create_table_transaction(name, schema, spelled, spec))
        created = with_only_ids(transaction.table_metadata.schema().as_arrow())
        if reason := schema_mismatch(list(layout.schema), list(created)):
            raise SpecError(f"the catalog would create {self.address} with another schema: {reason}")
        transaction.set_properties({_DELETE_OLD_METADATA: "true"} | transaction.table_metadata.properties)
        version, updates = _snapshot_updates(transaction.table_metadata, mark, change, removed={})
        self._send_write(transaction._apply(updates).commit_transaction)
        return version

    def commit(self, table: IcebergTable, mark: JobMark, change: TableChange, *, removed: ListedFiles) -> int:
        """Commit in one request. pyiceberg's `Transaction` would retry, and copy all metadata at every step."""
        metadata = table.metadata
        updates: tuple[update.TableUpdate, ...] = ()
        requirements: tuple[update.TableRequirement, ...] = ()
        if change.new_layout is not None:
            updates, requirements = _schema_updates(metadata, change.new_layout.schema)
            metadata = update.update_table_metadata(metadata, updates)
        parent = update.AssertRefSnapshotId(snapshot_id=metadata.current_snapshot_id, ref=MAIN_BRANCH)  # type: ignore[call-arg]
        requirements += (parent, update.AssertTableUUID(uuid=metadata.table_uuid))
        version, added = _snapshot_updates(metadata, mark, change, removed=removed)
        response = self._send_write(lambda: table.catalog.commit_table(table, requirements, updates + added))
        _drop_old_metadata(metadata, response)
        return version

    def state_after(self, error: Exception) -> TransactionState:
        if self.address.catalog_file:
            # A failed SQLite transaction can no longer take effect.
            return TransactionState.ENDED
        if isinstance(error, REJECTIONS):
            return TransactionState.REJECTED
        # The request may still take effect.
        return TransactionState.OPEN


def _snapshot_updates(
    metadata: TableMetadata, mark: JobMark, change: TableChange, *, removed: ListedFiles
) -> tuple[int, tuple[update.TableUpdate, ...]]:
    """Write a snapshot's manifests. Return its id, and the updates that commit it together with the mark."""
    operation = Operation.APPEND
    if removed:
        operation = Operation.OVERWRITE if change.changes_rows else Operation.REPLACE
    summary = {_JOB_KEY: mark.job, _OUTCOME_KEY: mark.outcome.value, _TRANSACTION_KEY: str(mark.transaction)}
    added = list(_data_files(metadata, change.added))
    snapshot = IcebergSnapshotWriter(metadata, mark.transaction, added=added, removed=removed).write(operation, summary)
    version = snapshot.snapshot_id
    head = update.SetSnapshotRefUpdate(snapshot_id=version, ref_name=MAIN_BRANCH, type=SnapshotRefType.BRANCH)  # type: ignore[call-arg]
    # Copy the retention settings, which the update would reset.
    if branch := metadata.refs.get(MAIN_BRANCH):
        retention = ("min_snapshots_to_keep", "max_snapshot_age_ms", "max_ref_age_ms")
        head = head.model_copy(update={name: getattr(branch, name) for name in retention})
    versions = {VERSION_PREFIX + name: str(number) for name, number in change.versions.items()}
    marks = update.SetPropertiesUpdate(updates={_MARK_PREFIX + mark.job: mark.outcome.value, **versions})
    return version, (update.AddSnapshotUpdate(snapshot=snapshot), head, marks)


def _drop_old_metadata(before: TableMetadata, table: CommitTableResponse) -> None:
    """Delete the metadata files that a commit has dropped from the table's log, if its properties enable that."""
    if table.metadata.properties.get(_DELETE_OLD_METADATA, "").lower() != "true":
        return
    still_listed = {table.metadata_location, *(entry.metadata_file for entry in table.metadata.metadata_log)}
    for path in {entry.metadata_file for entry in before.metadata_log} - still_listed:
        # The log of a copied table names the files of the original.
        if path.endswith(".metadata.json") and os.path.dirname(path) == os.path.dirname(table.metadata_location):
            with contextlib.suppress(OSError):
                delete_file(url_of(path))


def _check_data_path(address: TableAddress, metadata: TableMetadata) -> None:
    """Raise SpecError if the table's properties place data files outside its own `data` directory."""
    default = f"{url_of(metadata.location).rstrip('/')}/data"
    for name in (*_DATA_PATHS, _JAVA_LOCATION_PROVIDER):
        value = metadata.properties.get(name)
        if value and url_of(value).rstrip("/") != default:
            raise SpecError(
                f"{address} has {name}={shown_url(value)}, but jobrunner writes data files only to "
                f"{shown_url(default)}: unset the property, or write to another table"
            )


def _schema_and_spec(layout: TableLayout) -> tuple[Schema, PartitionSpec]:
    schema = arrow_io.pyarrow_to_schema(layout.schema)
    fields = [
        IcebergPartitionField(
            source_id=schema.find_field(field.column).field_id,
            # Iceberg numbers partition fields from 1000.
            field_id=1_000 + number,
            transform=parse_transform(field.transform),
            name=field.name,
        )
        for number, field in enumerate(layout.partition)
    ]
    return schema, PartitionSpec(*fields)


class _IcebergSnapshot(ParquetSnapshot):
    def __init__(self, catalog: IcebergCatalog, table: IcebergTable, version: int | None) -> None:
        self._pruner: Pruner | None = None
        self._specs = table.specs()
        self._catalog = catalog
        self._address = catalog.address
        self._table = table
        self._pinned_version = version
        if version is None:
            self._snapshot = table.current_snapshot()
        else:
            self._snapshot = table.snapshot_by_id(version)
        if version is not None and self._snapshot is None:
            latest = ", ".join(str(snapshot.snapshot_id) for snapshot in table.snapshots()[-5:]) or "none"
            raise SpecError(f"{self._address} has no snapshot {version} (the latest: {latest})")
        self.version = self._snapshot.snapshot_id if self._snapshot else -1
        self.location = canonical_url(url_of(table.location()))
        self.table_id = str(table.metadata.table_uuid)

    @cached_property
    def _manifests(self) -> list[manifest.ManifestFile]:
        return self._snapshot.manifests(self._table.io) if self._snapshot else []

    def pruned(self, filter: ScanFilter) -> ParquetSnapshot:
        if filter is not NO_ROWS and not filter.columns:
            return self
        part = _IcebergSnapshot(self._catalog, self._table, self._pinned_version)
        part._columns = self._columns
        part._pruner = Pruner(filter, self._columns, self._specs)
        part._manifests = part._pruner.manifests(self._manifests)
        return part

    def file_count(self) -> int:
        manifests = (file for file in self._manifests if file.content == manifest.ManifestContent.DATA)
        return sum((file.added_files_count or 0) + (file.existing_files_count or 0) for file in manifests)

    def _live_entries(self, content: manifest.ManifestContent) -> _EntriesByManifest:
        def fetch(file: manifest.ManifestFile) -> list[manifest.ManifestEntry]:
            entries = live_entries(file, self._table.io)
            if self._pruner is None or content != manifest.ManifestContent.DATA:
                return entries
            # Only the matches stay in memory.
            return self._pruner.entries(entries)

        manifests = [file for file in self._manifests if file.content == content]
        return dict(zip(manifests, map_urls(fetch, manifests, urls=[self.location]), strict=True))

    @cached_property
    def _data_manifests(self) -> _EntriesByManifest:
        return self._live_entries(manifest.ManifestContent.DATA)

    def _live_files(self) -> list[manifest.DataFile]:
        return [entry.data_file for entries in self._data_manifests.values() for entry in entries]

    @cached_property
    def _schema(self) -> Schema:
        return self._table.scan(snapshot_id=self._pinned_version).projection()

    @cached_property
    def _columns(self) -> list[pa.Field]:
        return self._stored_fields(self._schema)

    def _stored_fields(self, schema: Schema) -> list[pa.Field]:
        """Return the columns of a schema, with how to find each field in a file, and its default."""
        mapping = self._table.name_mapping()
        names = None
        if mapping is not None:
            names = dict(_mapped_names(mapping.root))

        def annotate_field(field: pa.Field) -> pa.Field:
            number = int(field_id(field) or 0)
            default = schema.find_field(number).initial_default
            if default is not None:
                if field.type.num_fields:
                    raise SpecError(f"{self._address} has a nested default for {field.name}; jobrunner cannot apply it")
                default = default.bytes if isinstance(default, UUID) else stored_value(pa.scalar(default, field.type))
            return stored_as(field, None if names is None else names.get(number, []), number, default=default)

        return [map_fields(field, annotate_field) for field in schema.as_arrow()]

    def _key_field(self, number: int) -> pa.Field:
        """Return a key column of equality deletes. They still apply after it has been dropped."""
        earlier_schemas = sorted(self._table.metadata.schemas, key=lambda schema: schema.schema_id, reverse=True)
        for schema in (self._schema, *earlier_schemas):
            for column in schema.fields:
                if column.field_id == number and column.field_type.is_primitive:
                    (field,) = self._stored_fields(Schema(column))
                    # A later column may have taken the name.
                    return field if schema is self._schema else field.with_name(f"dropped column {number}")
        raise SpecError(
            f"{self._address} has equality deletes on a nested field, which jobrunner cannot apply: compact the table "
            "with another engine, and remove its dangling delete files"
        )

    def scan(self) -> SnapshotScan:
        delete_entries = chain.from_iterable(self._live_entries(manifest.ManifestContent.DELETES).values())
        deletes = Deletes(self._address, self._table, delete_entries, self._key_field)
        entries = chain.from_iterable(self._data_manifests.values())
        return make_scan(self._columns, [self._scan_file(entry, deletes) for entry in entries])

    def value_ranges(self, field: pa.Field, files: Sequence[ScanFile]) -> dict[str, ValueRange]:
        if not has_bounds(field.type):
            return {}
        column_id = int(field_id(field) or 0)
        return {
            url_of(file.file_path): file_range(file, self._specs[file.spec_id], column_id, field.type)
            for file in self._live_files()
        }

    def _scan_file(self, entry: manifest.ManifestEntry, deletes: Deletes) -> ScanFile:
        file = entry.data_file
        schema = self._schema
        if file.file_format != manifest.FileFormat.PARQUET or file.key_metadata:
            kind = "encrypted" if file.key_metadata else file.file_format.name
            raise SpecError(f"{self._address} has the {kind} file {file.file_path}; jobrunner reads only plain Parquet")

        # Files that were imported from Hive lack their partition columns.
        columns = {field.field_id: field.name for field in schema.fields}
        constants = {
            columns[field.source_id]: partition_value(file.partition[number])
            for number, field in enumerate(self._specs[file.spec_id].fields)
            if isinstance(field.transform, IdentityTransform) and field.source_id in columns
        }

        for name in constants:
            # See findings/iceberg_doubles_read_as_floats.sh. Only tables with a name mapping have imported files.
            if isinstance(schema.find_type(name), DoubleType) and self._table.name_mapping() is not None:
                raise SpecError(
                    f"{self._address} may have imported files that lack its partition column {name}, a double, whose "
                    "values pyiceberg rounds to 32 bits: in Spark, drop that partition field and rewrite all data files"
                )

        position_deletes = deletes.positions_of(entry)
        return ScanFile(
            url=url_of(file.file_path),
            bytes=file.file_size_in_bytes,
            records=file.record_count,
            defaults=constants,
            deletion_vector=deletes.vector_of(entry),
            position_deletes=position_deletes,
            listed_as=file.file_path if position_deletes else "",
            equality_deletes=deletes.equalities_of(entry),
        )

    def partition_columns(self) -> Sequence[str]:
        sources = {field.source_id for field in self._table.spec().fields}
        return [field.name for field in self._table.schema().fields if field.field_id in sources]

    def history_since(self, start: TablePosition) -> list[HistoryEntry]:
        return read_history(self._table, start.version)

    def layout(self, mode: Mode) -> TableLayout:
        if not self._address.catalog:
            raise SpecError(f"{self._address} is read-only without its catalog: pass namespace.table and catalog=")
        table = self._table
        check_no_plugin(self._address, table.properties)
        # Version 1 has no sequence numbers to reject a late commit after a rollback.
        if table.format_version != 2:
            raise SpecError(f"{self._address} has format version {table.format_version}; jobrunner writes only 2")
        _check_data_path(self._address, table.metadata)

        columns = {field.field_id: field.name for field in table.schema().fields}
        partition = []
        for field in table.spec().fields:
            if field.source_id not in columns or isinstance(field.transform, UnknownTransform):
                source = "an unknown transform"
                if field.source_id not in columns:
                    source = "a nested or dropped column"
                raise SpecError(f"{self._address} is partitioned by {source} ({field.name}); jobrunner cannot write it")
            partition.append(PartitionField(columns[field.source_id], str(field.transform)))

        if mode in FILE_REMOVING_MODES and len(table.specs()) > 1:
            self._check_earlier_partitionings(mode)

        return TableLayout(
            encoded_schema=encode_schema(with_only_ids(table.schema().as_arrow())),
            partition=tuple(partition),
            table_id=self.table_id,
            last_field_id=table.metadata.last_column_id,
            kept_columns=tuple(_referenced_columns(table.metadata)),
        )

    def compacted_schema(self) -> pa.Schema:
        return self.layout("append").schema

    def compactable_files(self) -> dict[str, FilePartition]:
        specs = {spec_id for spec_id in self._table.specs() if is_rewritable(self._table.metadata, spec_id)}
        files = {}
        for file in self._live_files():
            if file.spec_id in specs:
                values = tuple(file.partition[number] for number in range(len(file.partition)))
                files[url_of(file.file_path)] = FilePartition(values, file.spec_id)
        return files

    def _check_earlier_partitionings(self, mode: Mode) -> None:
        """Raise SpecError if `mode` cannot remove the files that were written with another partitioning."""
        table = self._table
        earlier_specs = {file.spec_id for file in self._live_files()} - {table.spec().spec_id}
        fields = [field for spec in sorted(earlier_specs) for field in table.specs()[spec].fields]
        for field in fields:
            if field.source_id not in table.schema().field_ids:
                raise SpecError(
                    f"{self._address} has files that are partitioned by a dropped column ({field.name}), which "
                    "pyiceberg cannot remove: rewrite those files with another engine first"
                )

            # See findings/iceberg_doubles_read_as_floats.sh. A merge rewrites the manifest entries of kept files.
            is_double = isinstance(table.schema().find_type(field.source_id), DoubleType)
            if mode == "merge" and is_double and isinstance(field.transform, IdentityTransform):
                raise SpecError(
                    f"{self._address} has files that are partitioned by a double ({field.name}), whose values "
                    f"pyiceberg would round to 32 bits: {REWRITE_FIX}"
                )

        if mode == "overwrite_partitions" and earlier_specs:
            raise SpecError(
                f"{self._address} has files from an earlier partitioning, whose rows overwrite_partitions would miss: "
                f"{REWRITE_FIX}"
            )

    def outcome(self, job: JobId) -> JobOutcome | None:
        mark = self._table.properties.get(_MARK_PREFIX + job)
        if mark is None:
            return None
        if mark == JobOutcome.ABORTED:
            return JobOutcome.ABORTED
        return JobOutcome.COMMITTED

    def version_of(self, name: str) -> int | None:
        version = self._table.properties.get(VERSION_PREFIX + name)
        if version is None:
            return None
        return int(version)

    def version_committed_by(self, job: JobId) -> int | None:
        for snapshot in self._table.snapshots():
            summary = snapshot.summary
            if summary is not None and (summary[_JOB_KEY], summary[_OUTCOME_KEY]) == (job, JobOutcome.COMMITTED):
                return snapshot.snapshot_id
        return None

    def was_rolled_back(self, job: JobId, base: int) -> bool:
        """Return whether a rollback undid the job's commit on the snapshot `base`."""
        ancestors = {snapshot.snapshot_id for snapshot in ancestors_of(self._snapshot, self._table.metadata)}
        version = self.version_committed_by(job)
        return base in ancestors if version is None else version not in ancestors

    def is_placeholder(self) -> bool:
        """Return whether the table was created only to record that a job aborted."""
        summary = self._snapshot.summary if self._snapshot else None
        # Counting snapshots would miss expired ones.
        is_first = self._table.metadata.next_sequence_number() == 2
        return is_first and summary is not None and summary[_OUTCOME_KEY] == JobOutcome.ABORTED

    def commit(self, mark: JobMark, change: TableChange) -> int:
        check_no_plugin(self._address, self._table.properties)
        files_to_remove = []
        if change.mode in OVERWRITE_MODES:
            files_to_remove = self._live_files()
        if change.mode == "overwrite_partitions":
            written_partitions = {_partition_record(file) for file in change.added}
            files_to_remove = [file for file in files_to_remove if file.partition in written_partitions]
        if urls := set(change.removed):
            files_to_remove = [file for file in self._live_files() if url_of(file.file_path) in urls]
        removed = {}
        if removal_set := set(files_to_remove):
            for manifest_file, entries in self._data_manifests.items():
                if files := removal_set.intersection(entry.data_file for entry in entries):
                    removed[manifest_file] = files
        return self._catalog.commit(self._table, mark, change, removed=removed)

    def delete_unapplied(self, job: JobId, transactions: Collection[UUID]) -> None:
        """Delete the metadata files of the job's commit attempts, except for the attempt that took effect."""
        summaries = [snapshot.summary for snapshot in self._table.snapshots() if snapshot.summary is not None]
        applied = {summary[_TRANSACTION_KEY] for summary in summaries if summary[_JOB_KEY] == job}
        # The job has no mark yet, or its snapshot expired and later snapshots use its manifests.
        if not applied:
            return
        unapplied = set(map(str, transactions)) - applied
        if not unapplied:
            return
        directory = url_of(self._table.location_provider().metadata_path)
        for name in list_names(directory):
            if any(transaction in name for transaction in unapplied):
                delete_file(f"{directory}/{name}")


def _referenced_columns(metadata: TableMetadata) -> Iterator[str]:
    """Yield the columns with a field that a partitioning, a sort order or the table's identifier refers to."""
    schema = metadata.schema()
    ids = set(schema.identifier_field_ids)
    ids.update(field.source_id for spec in metadata.partition_specs for field in spec.fields)
    ids.update(field.source_id for order in metadata.sort_orders for field in order.fields)
    for column in schema.fields:
        if ids & Schema(column).field_ids:
            yield column.name


def _schema_updates(metadata: TableMetadata, fields: pa.Schema) -> update.UpdatesAndRequirements:
    """Set a schema with the field ids that the data files have. pyiceberg's `update_schema` would choose its own."""
    old = metadata.schema()
    metadata_by_id = {field_id(field): field.metadata for _, field in walk(list(old.as_arrow()))}

    def with_comment(field: pa.Field) -> pa.Field:
        return field.with_metadata(metadata_by_id.get(field_id(field), field.metadata))

    converted = arrow_io.pyarrow_to_schema(pa.schema([map_fields(field, with_comment) for field in fields]))
    schema_id = 1 + max(schema.schema_id for schema in metadata.schemas)
    schema = Schema(*converted.fields, schema_id=schema_id, identifier_field_ids=old.identifier_field_ids)
    updates: list[update.TableUpdate] = [update.AddSchemaUpdate(schema=schema), update.SetCurrentSchemaUpdate()]
    # A concurrent schema change adds no snapshot, so the check of the parent snapshot would not detect it.
    requirements = (
        update.AssertCurrentSchemaId(current_schema_id=old.schema_id),  # type: ignore[call-arg]
        update.AssertLastAssignedFieldId(last_assigned_field_id=metadata.last_column_id),  # type: ignore[call-arg]
    )
    # Imported files have no field ids.
    if (mapping := metadata.name_mapping()) is not None:
        members = {int(field_id(field) or 0): children(field.type) for _, field in walk(list(fields))}
        members[TABLE_ROOT_ID] = list(fields)
        added = {}
        for parent, member_fields in members.items():
            numbers = [int(field_id(field) or 0) for field in member_fields if field_id(field) not in metadata_by_id]
            added[parent] = list(map(schema.find_field, numbers))
        extended = update_mapping(mapping, updates={}, adds=added).model_dump_json()
        updates.append(update.SetPropertiesUpdate(updates={TableProperties.DEFAULT_NAME_MAPPING: extended}))
    return tuple(updates), requirements


def _data_files(metadata: TableMetadata, files: Sequence[DataFile]) -> Iterator[manifest.DataFile]:
    """Convert files to pyiceberg's type, with explicit partitions. `add_files` would infer them from statistics."""
    plan = arrow_io.compute_statistics_plan(metadata.schema(), metadata.properties)
    ids = arrow_io.parquet_path_to_id_mapping(metadata.schema())
    for file in files:
        statistics = arrow_io.data_file_statistics_from_parquet_metadata(file.footer, plan, ids)
        for path in _unbounded_columns(file.footer):
            statistics.column_aggregates.pop(ids[path], None)
        data_file = manifest.DataFile.from_args(
            content=manifest.DataFileContent.DATA,
            file_path=f"{metadata.location.rstrip('/')}/{file.path}",
            file_format=manifest.FileFormat.PARQUET,
            partition=_partition_record(file),
            file_size_in_bytes=file.bytes,
            **statistics.to_serialized_dict(),
        )
        data_file.spec_id = metadata.default_spec_id if file.spec_id is None else file.spec_id
        yield data_file


def _unbounded_columns(footer: pq.FileMetaData) -> Iterator[str]:
    """Yield the columns whose bounds are unreliable: those with NaN, and those that lack bounds in some row group.

    Parquet omits the bounds of long strings. pyiceberg would then use only the other row groups, and filters would
    wrongly skip the file. Bounds also ignore NaN, so a DELETE could wrongly conclude that all rows match.
    """
    yield from float_leaves(footer.schema, json.loads((footer.metadata or {}).get(NAN_COLUMNS, "[]")))
    for group in map(footer.row_group, range(footer.num_row_groups)):
        for column in map(group.column, range(group.num_columns)):
            statistics = column.statistics
            if statistics is not None and statistics.num_values and not statistics.has_min_max:
                yield column.path_in_schema


def _partition_record(file: DataFile) -> Record:
    return Record(*(date_to_days(value) if isinstance(value, date) else value for value in file.partition))


def _mapped_names(fields: Sequence[Any]) -> Iterator[tuple[int, list[str]]]:
    for field in fields:
        yield field.field_id, list(field.names)
        yield from _mapped_names(field.fields)
