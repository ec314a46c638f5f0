"""The built-in connectors, and the interface with which a plug-in receives filters and commits transactions.

    format.open_source() ─► DataSource ─► TableScan ─► ScanSelection ─► splits
    format.open_sink()   ─► TableSink  ─► LakehouseTable ─► TableSnapshot ─► commit

`jobrunner.testing.check_table_commits` tests a sink. The interface is provisional. These connectors are built in:

    delta/, iceberg/                        tables with versions
    database/                               PostgreSQL and SQLite with their committer, and reading through any driver
    avro/, orc/, warc/, sequence_file.py    file formats

The runner imports none of them. It finds them by name, in `data.formats.registry` and `commit.registry`.

May use: `lakehouse`, `commit` and the packages below that. No connector uses another.
Start reading at `delta/format.py`.
"""

from jobrunner.data.formats.inputs import DataSource, ScanSelection, TableScan
from jobrunner.data.formats.outputs import DataSink
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.scans import ColumnTest, Junction, ScanFilter, TableSize
from jobrunner.lakehouse.format.formats import LakehouseFormat, TableSource
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.table import (
    DataFile,
    FileFooter,
    JobMark,
    JobOutcome,
    LakehouseTable,
    TableAddress,
    TableChange,
    TableContents,
    TableLayout,
    TableSink,
    TableSnapshot,
    TransactionState,
    object_store_options,
)

__all__ = [
    "ColumnTest",
    "DataFile",
    "DataSink",
    "DataSource",
    "FileFooter",
    "JobMark",
    "JobOutcome",
    "Junction",
    "LakehouseFormat",
    "LakehouseTable",
    "Provenance",
    "ScanFile",
    "ScanFilter",
    "ScanSelection",
    "TableAddress",
    "TableChange",
    "TableContents",
    "TableLayout",
    "TableScan",
    "TableSink",
    "TableSize",
    "TableSnapshot",
    "TableSource",
    "TransactionState",
    "object_store_options",
]
