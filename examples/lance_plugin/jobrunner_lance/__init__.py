"""Lance tables for jobrunner. Install this package on every host: pip install ./examples/lance_plugin

    jr.read_parquet("documents").write("documents.lance", "lance", mode="overwrite")
    jr.read("documents.lance", Lance(version=1)).filter(jr.col("year") > 2020).count()

Workers import this module before they fork, and Lance's threads do not survive a fork. So the modules that need the
library are imported on first use.
"""

from collections.abc import Iterator, Sequence
from typing import BinaryIO

import pyarrow as pa

import jobrunner as jr
from jobrunner import connectors


class Lance(connectors.LakehouseFormat, frozen=True, kw_only=True):
    """A Lance table, named by its path or URL.

    Args:
        version: For input, the version to read. By default, the version that is current at submission.
        columns: For input, the columns to read. By default, all.
        mode: For output to a table that exists: "error" or "overwrite".
        schema: As for `jobrunner.Delta`, and so are `schema_mode` and `on_error`.
    """

    version: int | None = None

    extension = ".lance"
    preload = ()

    def open_source(self) -> connectors.TableSource:
        return LanceSource(self, self.version)

    def open_sink(self) -> connectors.TableSink:
        return LanceSink(self)


class LanceSource(connectors.TableSource):
    # A split names its version and its files, so `resume` may reuse its task.
    pins_versions = True

    def scan(self, urls: Sequence[str], context: jr.ReadContext) -> connectors.TableScan:
        from jobrunner_lance.reading import LanceScan

        address, *others = self.addresses(urls)
        if others:
            raise jr.SpecError("a Lance source is one table; combine several with union()")
        return LanceScan(self.snapshot(address), self.format.columns, is_latest=self.pinned_version is None)

    def read_split(self, split: jr.InputSplit, context: jr.ReadContext) -> Iterator[pa.RecordBatch]:
        from jobrunner_lance.reading import read_fragment

        return read_fragment(split)


class LanceSink(connectors.TableSink):
    kind = "lance"
    # Lance applies an append on top of any later version, so a delayed publisher could add its rows a second time.
    modes = ("error", "overwrite")
    # Lance allows no subdirectories in data/.
    data_prefix = "data/{job}-"
    own_names = ("data", "_transactions", "_versions")

    def open_table(self, address: connectors.TableAddress) -> connectors.LakehouseTable:
        from jobrunner_lance.table import LanceTable

        return LanceTable(address)

    def open_file(self, stream: BinaryIO, schema: pa.Schema) -> jr.RowWriter:
        from jobrunner_lance.data_files import LanceWriter

        return LanceWriter(stream, schema)

    def read_footer(self, url: str, stream: BinaryIO) -> connectors.FileFooter:
        from jobrunner_lance.data_files import read_footer

        return read_footer(url)

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        # Each batch may have its own dictionary, and Lance encodes repeated values anyway.
        return data_type.value_type if pa.types.is_dictionary(data_type) else data_type
