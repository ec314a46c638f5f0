"""The interfaces with which a format receives filters and commits transactions. The built-in formats use them too.

    format.open_source() ─► DataSource ─► TableScan ─► ScanSelection ─► splits
    format.open_sink()   ─► TableSink  ─► LakehouseTable ─► TableSnapshot ─► commit

`jobrunner.testing.check_table_commits` tests a sink. Importing this module imports pyarrow.
"""

from jobrunner.data.formats.inputs import DataSource, FileSource, ScanSelection, TableScan
from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, TableSink, TableSource
from jobrunner.data.formats.lakehouse.scan import ScanFile
from jobrunner.data.formats.lakehouse.table import (
    DataFile,
    FileFooter,
    JobMark,
    JobOutcome,
    LakehouseTable,
    TableAddress,
    TableChange,
    TableContents,
    TableLayout,
    TableSnapshot,
    TransactionState,
    object_store_options,
)
from jobrunner.data.formats.outputs import DataSink
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.scans import ColumnTest, Junction, ScanFilter, TableSize
from jobrunner.data.formats.tabular.value_ranges import ValueRange

__all__ = [
    "ColumnTest",
    "DataFile",
    "DataSink",
    "DataSource",
    "FileFooter",
    "FileSource",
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
    "ValueRange",
    "object_store_options",
]
