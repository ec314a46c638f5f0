"""The content of a file of answers: a Parquet table that is sorted by key. This is a stored format.

The column `prefix` repeats the start of each key, and serves as the index. Sorted numbers take under two bytes each in
the delta encoding, so a reader learns cheaply that a key is missing. It reads the other columns only after a match.
"""

import io
from collections.abc import Sequence
from typing import BinaryIO

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from jobrunner.data.formats.tabular.parquet_groups import RowGroupReader, open_parquet
from jobrunner.dataset.cache.encoding import KEY_BYTES
from jobrunner.dataset.cache.files import PREFIX_BYTES
from jobrunner.support.system.imports import pc

SCHEMA = pa.schema(
    [
        pa.field("prefix", pa.uint32(), nullable=False),
        pa.field("key", pa.binary(KEY_BYTES), nullable=False),
        pa.field("answer", pa.large_binary(), nullable=False),
        pa.field("written", pa.timestamp("ms", "UTC"), nullable=False),
    ]
)

# A row group is the least that a hit reads. Smaller ones would lengthen the footer, which every lookup needs.
_GROUP_ROWS_MAX = 2_048
_GROUP_BYTES = 1 << 20


def prefixes_of(keys: Sequence[bytes]) -> np.ndarray:
    words = np.frombuffer(b"".join(keys), ">u4")
    return words[:: KEY_BYTES // PREFIX_BYTES].astype(np.uint32)


def new_table(entries: Sequence[tuple[bytes, bytes]], *, written_ms: int) -> pa.Table:
    """Return the table of at least one (key, answer) pair."""
    keys, answers = zip(*entries, strict=True)
    return first_written([pa.table([prefixes_of(keys), keys, answers, [written_ms] * len(keys)], schema=SCHEMA)])


def first_written(tables: Sequence[pa.Table]) -> pa.Table:
    """Return the earliest row for each key, sorted by key. A tie goes to the lower answer, so all readers agree."""
    table = pa.concat_tables([SCHEMA.empty_table(), *tables]).combine_chunks()
    table = table.sort_by([(name, "ascending") for name in ("prefix", "key", "written", "answer")])
    keys = table["key"]
    is_first = np.ones(len(table), bool)
    is_first[1:] = pc.not_equal(keys[1:], keys[:-1]).to_numpy()
    return table.filter(is_first)


def encode_table(table: pa.Table) -> bytes:
    sink = io.BytesIO()
    fitting_rows = max(1, _GROUP_BYTES * len(table) // table.nbytes)
    pq.write_table(
        table,
        sink,
        row_group_size=min(fitting_rows, _GROUP_ROWS_MAX),
        # The size of a file must tell how much memory it takes to merge it.
        compression="none",
        use_dictionary=["written"],
        column_encoding={"prefix": "DELTA_BINARY_PACKED"},
        write_statistics=["prefix"],
        write_page_checksum=True,
    )
    return sink.getvalue()


class Footer:
    """What a reader must know of a file before it reads rows. The methods raise pyarrow's errors for a damaged file."""

    def __init__(self, stream: BinaryIO) -> None:
        file = open_parquet(stream)
        self._metadata = file.metadata
        bounds = [self._metadata.row_group(group).column(0).statistics for group in range(file.num_row_groups)]
        if file.schema_arrow != SCHEMA or not all(bounds):
            raise pa.ArrowInvalid("its columns are not those of a cache")
        self._firsts = np.array([bound.min for bound in bounds], np.uint32)
        self._lasts = np.array([bound.max for bound in bounds], np.uint32)
        self._rows = np.array([self._metadata.row_group(group).num_rows for group in range(file.num_row_groups)])

    def read_all(self, stream: BinaryIO) -> pa.Table:
        return self._read(stream, np.arange(len(self._rows)), SCHEMA.names)

    def read_matches(self, stream: BinaryIO, prefixes: np.ndarray) -> pa.Table:
        """Return the rows that have one of these sorted prefixes."""
        is_in_range = prefixes.searchsorted(self._firsts) < prefixes.searchsorted(self._lasts, side="right")
        groups = np.flatnonzero(is_in_range)
        stored = self._read(stream, groups, ["prefix"])["prefix"].to_numpy()

        group_of_row = np.repeat(groups, self._rows[groups])
        matching_groups = np.unique(group_of_row[np.isin(stored, prefixes)])
        table = self._read(stream, matching_groups, SCHEMA.names)
        return table.filter(np.isin(table["prefix"].to_numpy(), prefixes))

    def _read(self, stream: BinaryIO, groups: np.ndarray, columns: list[str]) -> pa.Table:
        file = open_parquet(stream, self._metadata)
        # Otherwise each column of each group would wait for its own request.
        RowGroupReader(stream, file, columns).prefetch(groups.tolist())
        return file.read_row_groups(groups.tolist(), columns, use_threads=False)
