"""Determines which rows of a Delta or Iceberg source are new since the last incremental load."""

import os
from collections.abc import Iterable, Mapping

from jobrunner.data.storage.urls import is_local
from jobrunner.engine.graph.stages import Source
from jobrunner.lakehouse.format.formats import LakehouseFormat, load_snapshot
from jobrunner.lakehouse.format.increments import TableIncrement, scan_appended
from jobrunner.lakehouse.format.table import (
    BrokenHistoryError,
    CatalogTableSink,
    TableAddress,
    TableSnapshot,
    as_parquet,
    table_errors,
)
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import TablePosition


def find_increments(
    source: Source, loaded: Mapping[str, TablePosition], output: TableSnapshot | None
) -> list[TableIncrement]:
    """Return each table's new data. `loaded` maps table ids to the last version read. Raises SpecError."""
    format = source.format
    assert isinstance(format, LakehouseFormat) and source.incremental is not None
    increments = []
    for url in parse_urls("input", source.urls):
        address = format.open_sink().address(url)
        with table_errors("read", address):
            snapshot = as_parquet(load_snapshot(address))
            if output is not None and snapshot.location == output.location:
                raise SpecError(
                    f"incremental: {address} is also the output, so each run would read the last one's rows"
                )

            end = TablePosition(snapshot.version, snapshot.digest(), _table_names(url, address, snapshot))
            start = loaded.get(snapshot.table_id)
            try:
                if start is None:
                    _check_not_replaced(end, loaded.values())
                    scan = snapshot.scan()
                else:
                    scan = scan_appended(address, snapshot, start, source.incremental.on_changed)
            except BrokenHistoryError as error:
                raise SpecError(
                    f"incremental: since it was last read, {address} {error}, so its new rows cannot be found; run "
                    'this job once with the same options but mode="overwrite", which also replaces the rows from other '
                    "sources"
                ) from None

        increment = TableIncrement(
            address=address,
            location=snapshot.location,
            table_id=snapshot.table_id,
            start=start,
            end=end,
            scan=scan,
            partition_columns=snapshot.partition_columns(),
        )
        increments.append(increment)
    return increments


def positions_to_record(increments: Iterable[TableIncrement]) -> dict[str, tuple[TablePosition | None, TablePosition]]:
    """Return the old and new position of each changed table, by id. Raises SpecError if one id has two versions."""
    by_id = dict[str, TableIncrement]()
    for increment in increments:
        first = by_id.setdefault(increment.table_id, increment)
        if (first.end.version, first.end.digest) != (increment.end.version, increment.end.digest):
            raise SpecError(
                f"incremental: {increment.address} has the id of {first.address}, as a copied directory does, but "
                "another version; write one of them to a new table"
            )
    advanced = [increment for increment in by_id.values() if increment.end != increment.start]
    # Version -1 is an Iceberg table without snapshots.
    return {
        increment.table_id: (increment.start, increment.end) for increment in advanced if increment.end.version >= 0
    }


def _table_names(url: str, address: TableAddress, snapshot: TableSnapshot) -> tuple[str, ...]:
    """Return the names by which a later run notices that another table has replaced this one."""
    # Some catalogs give each table a new location.
    if isinstance(address.sink, CatalogTableSink):
        catalog = [address.catalog.get(key, "") for key in ("name", "uri", "warehouse")]
        return snapshot.location, " ".join([*catalog, address.name])

    # A symbolic link may later point to another table.
    if is_local(url):
        return snapshot.location, os.path.abspath(url)
    return (snapshot.location,)


def _check_not_replaced(position: TablePosition, loaded: Iterable[TablePosition]) -> None:
    if any(set(position.names).intersection(earlier.names) for earlier in loaded):
        raise BrokenHistoryError("was replaced by another table")
