"""The search of a sample for rows that may be no data: empty rows, and rows that are labelled as totals."""

import re
from collections.abc import Collection, Iterator
from itertools import compress, pairwise

import msgspec

from jobrunner.data.columns.arrow import binary_column
from jobrunner.data.formats.csv.sample import Sample, SampledBlock
from jobrunner.support.system.imports import pc

_WORDS = "totaa?le?|totals|sum|summe|gesamt|gesamtsumme|somme"
_TOTAL = re.compile(rf"(grand )?({_WORDS}):?", re.IGNORECASE)
_PARTIAL_TOTAL = re.compile(r"(sub-?|(\S+ ){1,2})totals?:?|totals?( \S+){1,2}", re.IGNORECASE)  # As in "North Total".

_PARSED_ROWS_MAX = 100  # Of each block. Other text may look like a label until its row is parsed.


class TotalRow(msgspec.Struct, frozen=True):
    message: str
    numbers: list[str]  # The columns in which it has a number.


def first_empty_row(sample: Sample) -> str:
    """Return the place of the first row that has only delimiters, or ""."""
    rows = _matching_rows(sample, rf"(?m)^{_any_delimiter(sample)}+\r?$")
    return next((block.place(index) for block, index, cells in rows if not any(cells.values())), "")


def first_total(sample: Sample, numbers: Collection[str]) -> TotalRow | None:
    """Return the first row that has a label of totals in any column, and a value in one of the columns `numbers`."""
    for block, index, cells in _matching_rows(sample, _label_pattern(sample)):
        labels = [cell for cell in cells.values() if _TOTAL.fullmatch(cell) or _PARTIAL_TOTAL.fullmatch(cell)]
        if labels and (filled := [name for name in numbers if cells.get(name)]):
            return TotalRow(_describe_total(block.place(index), labels[0]), filled)
    return None


def final_total(sample: Sample, numbers: Collection[str]) -> TotalRow | None:
    """Return the first row that ends a file, starts with the mere word, and has a value in one of `numbers`."""
    last_blocks = [block for block in sample.blocks if block.is_last]
    for block in _matching_blocks(last_blocks, _label_pattern(sample)):
        rows = ((index, _cells(block, index)) for index in reversed(range(len(block.rows.starts) - 1)))
        # Spreadsheets may save empty rows below the totals.
        index, cells = next(((index, cells) for index, cells in rows if any(cells.values())), (0, {}))
        label = next(filter(None, cells.values()), "")
        if _TOTAL.fullmatch(label) and (filled := [name for name in numbers if cells.get(name)]):
            return TotalRow(_describe_total(block.place(index), label), filled)
    return None


def _describe_total(place: str, label: str) -> str:
    return f"{place}: the row with {label!r:.100} may hold totals; if so, drop it with .filter()"


def _any_delimiter(sample: Sample) -> str:
    return "[" + "".join(rf"\x{ord(delimiter):02x}" for delimiter in sorted(sample.delimiters) or ",") + "]"


def _label_pattern(sample: Sample) -> str:
    """Return a pattern for one of the words at the start or the end of a field."""
    delimiter = _any_delimiter(sample)
    return rf"""(?im)(^|\r|{delimiter})["' ]*({_WORDS})\b|({_WORDS})[:"' ]*($|\r|{delimiter})"""


def _matching_blocks(blocks: list[SampledBlock], pattern: str) -> Iterator[SampledBlock]:
    matches = pc.match_substring_regex(binary_column([block.rows.data for block in blocks]), pattern)
    return compress(blocks, matches.to_pylist())


def _matching_rows(sample: Sample, pattern: str) -> Iterator[tuple[SampledBlock, int, dict[str, str]]]:
    """Yield the block, the index and the cells of the rows whose text has a match."""
    for block in _matching_blocks(sample.blocks, pattern):
        texts = binary_column([block.rows.data[start:end] for start, end in pairwise(block.rows.starts)])
        for index in pc.indices_nonzero(pc.match_substring_regex(texts, pattern))[:_PARSED_ROWS_MAX].to_pylist():
            if cells := _cells(block, index):
                yield block, index, cells


def _cells(block: SampledBlock, index: int) -> dict[str, str]:
    """Return all fields of a row, without spaces around them. A bad row has none."""
    rows = block.rows
    if index in rows.bad:
        return {}
    text = rows.data[rows.starts[index] : rows.starts[index + 1]].decode()
    fields = next(rows.dialect.reader(rows.dialect.text_lines(text)))
    return {name: (field or "").strip() for name, field in zip(block.names, fields, strict=False)}
