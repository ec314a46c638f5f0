"""The format `Iceberg` and its sink. `catalog.py` has the code that needs the library."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from msgspec.structs import force_setattr

from jobrunner.connectors.iceberg.names import METADATA_SUFFIX, VERSION_HINT
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.storage.filesystem import exists, storage_errors
from jobrunner.data.storage.urls import canonical_url, refuse_password, shown_url
from jobrunner.lakehouse.format.formats import LakehouseFormat, TableSource, stored_address
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.parquet_source import ParquetTableSource
from jobrunner.lakehouse.format.table import (
    CatalogTableSink,
    LakehouseTable,
    PartitionField,
    TableAddress,
    TableSink,
    is_identifier,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra

_TRANSFORM = re.compile(
    r"(?P<name>year|month|day|hour)s?\(\s*(?P<column>.+?)\s*\)|"
    r"(?P<sized>bucket|truncate)\(\s*(?P<size>[1-9]\d*)\s*,\s*(?P<source>.+?)\s*\)"
)
_FUNCTION_CALL = re.compile(r"\w+\(.*\)")
_SECRET = re.compile(r"secret|passw|credential|token|key|auth|signature", re.IGNORECASE)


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

    def __post_init__(self) -> None:
        LakehouseFormat.__post_init__(self)
        force_setattr(self, "catalog", _checked_catalog(self.catalog))
        for text in self.partition_by:
            if _FUNCTION_CALL.fullmatch(text) and not _TRANSFORM.fullmatch(text):
                expected = "a column c, year(c), month(c), day(c), hour(c), bucket(N, c) or truncate(N, c)"
                raise SpecError(f"an item of partition_by= must be {expected}, not {text!r}")

    def open_source(self) -> TableSource:
        return ParquetTableSource(self, self.snapshot, version_option="snapshot")

    def open_sink(self) -> TableSink:
        return IcebergSink(self)


class IcebergSink(ParquetTableSink, CatalogTableSink):
    format: Iceberg
    kind = "iceberg"
    required_extra = Extra("iceberg", ("pyiceberg",))
    data_prefix = "data/{job}/"
    uncompactable_features = "a partitioning by a float, a dropped column or an unknown transform"

    def address(self, url: str) -> TableAddress:
        """Return the address for an identifier or a path. Without a catalog, the table is read-only."""
        if url.endswith(METADATA_SUFFIX) or not is_identifier(url):
            return self._address_of_path(url)
        require_extras([self.format])
        from jobrunner.connectors.iceberg.catalog import catalog_properties
        from jobrunner.connectors.iceberg.trust import trust

        return TableAddress(self.kind, url, trust(catalog_properties(self.format.catalog)))

    def _address_of_path(self, url: str) -> TableAddress:
        refuse_password(url, "table")
        location = canonical_url(url)
        with storage_errors(f"{shown_url(url)} cannot be read", brief=True):
            if url.endswith(METADATA_SUFFIX) or exists(f"{location}/{VERSION_HINT}"):
                return TableAddress(self.kind, location)
        # A job has recorded the catalog of each table that it has written.
        stored = stored_address(location) if "/" in url else None
        if stored is None or stored.kind != self.kind:
            raise SpecError(
                f"an Iceberg table is named namespace.table, as in shop.sales, not {shown_url(url)!r}; to read one "
                f"without its catalog, pass its current {METADATA_SUFFIX} file, or a directory with {VERSION_HINT}"
            )
        return stored

    def trusted_address(self, address: TableAddress, record_url: str) -> TableAddress:
        require_extras([self.format])
        from jobrunner.connectors.iceberg.trust import trusted_catalog

        return TableAddress(self.kind, address.name, trusted_catalog(address, record_url))

    def open_table(self, address: TableAddress) -> LakehouseTable:
        from jobrunner.connectors.iceberg.catalog import IcebergCatalog

        return IcebergCatalog(address)

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        data_type = super().stored_type(data_type)
        if pa.types.is_time(data_type):
            return pa.time64("us")
        return pa.int32() if data_type in (pa.int8(), pa.int16()) else data_type

    def can_store(self, data_type: pa.DataType) -> bool:
        if pa.types.is_time(data_type) or pa.types.is_fixed_size_binary(data_type):
            return True
        return super().can_store(data_type) or str(data_type) == "extension<arrow.uuid>"

    def partition_fields(self) -> tuple[PartitionField, ...]:
        def parse(text: str) -> PartitionField:
            if (match := _TRANSFORM.fullmatch(text)) is None:
                return PartitionField(text)
            if match["name"]:
                return PartitionField(match["column"], match["name"])
            return PartitionField(match["source"], f"{match['sized']}[{match['size']}]")

        return tuple(map(parse, self.format.partition_by))

    def transform(self, column: pa.Array, transform: str, result_type: pa.DataType) -> pa.Array:
        from pyiceberg import transforms, types

        data_type = column.type
        source: types.IcebergType = types.LongType()
        if pa.types.is_string(data_type):
            source = types.StringType()
        elif pa.types.is_timestamp(data_type):
            source = types.TimestampType()
            column = column.view(pa.int64())
        elif pa.types.is_date32(data_type):
            source = types.DateType()
            column = column.view(pa.int32())
        elif pa.types.is_binary(data_type):
            source = types.BinaryType()

        function = transforms.parse_transform(transform).transform(source)
        encoded = column.dictionary_encode()
        values = pa.array(list(map(function, encoded.dictionary.to_pylist())), result_type)
        return values.take(encoded.indices)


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
