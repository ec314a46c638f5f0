"""Rows of CSV files from which types are inferred. `textual/csv_sampling.py` reads them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec

from jobrunner.data.formats.csv.rows import Rows
from jobrunner.data.formats.lazy_imports import arrow, pa


class SampledBlock(msgspec.Struct, frozen=True):
    url: str  # As messages show it.
    names: Sequence[str]  # All columns of the file.
    rows: Rows
    place: Callable[[int], str]  # Returns the file and the line of a row, given its index. This is slow.
    is_last: bool = False  # It has the last row of its file.


class Sample(msgspec.Struct, frozen=True):
    blocks: list[SampledBlock]  # Those of one file are adjacent.
    has_all_rows: bool
    delimiters: set[str]

    def column(self, name: str) -> pa.Array:
        """Return a column's text, from the files that have it."""
        return pa.concat_arrays([arrow.text_column([]), *(block.rows.columns[name] for block, _ in self.parts(name))])

    def parts(self, name: str) -> Iterator[tuple[SampledBlock, slice]]:
        """Yield the blocks that have a column, each with its rows in `column(name)`."""
        start = 0
        for block in self.blocks:
            if name in block.rows.columns:
                yield block, slice(start, start + block.rows.count)
                start += block.rows.count

    def place_in_column(self, name: str, row: int) -> str:
        """Return the file and the line of a row of `column(name)`."""
        block, rows = next((block, rows) for block, rows in self.parts(name) if row < rows.stop)
        return block.place(block.rows.index_of(row - rows.start))
