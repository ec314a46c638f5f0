"""The reader of CSV in a task. It chooses the columns, and reports the rows that `formats/csv` finds to be bad."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from typing import Any, BinaryIO

from jobrunner.data.formats.column_names import normalized_name
from jobrunner.data.formats.csv.arrow_rows import split_with_arrow
from jobrunner.data.formats.csv.columns import STRING, Column, MisfitError, Misfits, to_batch, to_dicts
from jobrunner.data.formats.csv.rows import BadRow, RowError, Rows, Shape, split
from jobrunner.data.formats.csv.spellings import Spelling
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.record_places import index_among
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.blocks import BATCH_BYTES, BLOCK_BYTES, LIST_BYTES, TextRange
from jobrunner.data.formats.textual.csv_blocks import MULTILINE_ADVICE, RowBlock, Splitter, row_blocks
from jobrunner.data.formats.textual.csv_head import head_for_rows, row_dialect
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.error_policy import BAD_ROW_FIX


class CsvReader(RecordReader):
    """A reader of lists of dicts, or of record batches. Iteration raises InputChanged, BadInput, OSError."""

    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: CsvOptions) -> None:
        self._stream = stream
        self._range = byte_range
        self._options = options
        self._skips_bad_rows = byte_range.context.skip_record is not None
        self._block: RowBlock  # The last one.
        self._dropped: list[int] = []  # The indices of its rows that were skipped.

    def __iter__(self) -> Iterator[list[Any]]:
        return self._read(split, to_dicts, block_bytes=BLOCK_BYTES, part_bytes=LIST_BYTES)

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._read(split_with_arrow, to_batch, block_bytes=BATCH_BYTES, part_bytes=0)

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self._range.file.url, self._block.offset_of(index_among(self._dropped, record)))

    def positions(self, count: int) -> RecordReader:
        return copy(self)

    def _read(
        self,
        split: Splitter,
        convert: Callable[[Rows, Sequence[Column]], tuple[Any, Misfits]],
        *,
        block_bytes: int,
        part_bytes: int,
    ) -> Iterator[Any]:
        source = TextRange(self._stream, self._range, self._options, block_bytes=block_bytes)
        head = head_for_rows(self._options, self._range.file, self._range.context, self._stream)
        columns = self._columns(head.names, source)
        shape = Shape(head.names, {column.name for column in columns})
        infers_types = hints_of(self._options).typed_columns is not None and self._options.infer_types is not False
        dialect = row_dialect(head.layout, self._options, infers_types=infers_types)
        try:
            for block in row_blocks(source, head.rows_in(source.blocks(part_bytes)), dialect, shape, split):
                records, misfits = convert(block.rows, columns)
                self._skip_bad_rows(source, block, misfits)
                if len(records):
                    yield records
        except RowError as error:
            raise source.fatal_error_at(error.offset, error.reason) from None
        except MisfitError as error:
            raise self._misfit_error(source, block, error) from None

    def _skip_bad_rows(self, source: TextRange, block: RowBlock, misfits: Misfits) -> None:
        """Make a block the last one, and report its bad rows. Raises BadRecord unless they are skipped."""
        bad = {**block.rows.bad, **{block.rows.index_of(row): BadRow(reason) for row, reason in misfits.items()}}
        self._block = block
        self._dropped = sorted(bad)
        for index in self._dropped:
            reason, advice = bad[index].reason, bad[index].advice
            if advice and source.start:
                reason += f"; {MULTILINE_ADVICE}"
            if not self._skips_bad_rows:
                raise source.error_at(block.offset_of(index), f"{reason}; {advice}" if advice else reason)
            source.skip_record(block.offset_of(index), block.row_data(index), reason)

    def _misfit_error(self, source: TextRange, block: RowBlock, error: MisfitError) -> BadInput:
        index = block.rows.index_of(error.row)
        reason = error.reason
        if error.column.is_inferred and error.column.name in hints_of(self._options).table_columns:
            line = block.row_data(index).splitlines()[0].decode(errors="replace")
            reason += f"; it is in the row {line!r:.300}; {BAD_ROW_FIX}"
        return source.fatal_error_at(block.offset_of(index), reason)

    def _columns(self, names: Sequence[str], source: TextRange) -> list[Column]:
        """Return the columns to read from a file with these names. Raises BadInput."""
        options = self._options
        spellings = options.open_source().spellings()
        hints = hints_of(options)
        notations = dict(hints.notations)
        if options.types and not options.names:
            self._refuse_misspelt_types(names)
        return [
            Column(
                name=name,
                type_name=type_name,
                spelling=Spelling(name, spellings),
                notation=notations.get(name, ""),
                is_inferred=name not in options.types,
                is_recorded=name in hints.recorded_columns,
                finds_all_misfits=self._skips_bad_rows,
                is_utf8=source.text.encoding == "utf-8" and not source.text.is_transcoded,
            )
            for name, type_name in self._wanted_types(names).items()
        ]

    def _wanted_types(self, names: Sequence[str]) -> dict[str, str]:
        options = self._options
        typed_columns = hints_of(options).typed_columns
        if typed_columns is None:
            # No dataset has chosen the columns and their types.
            path_columns = file_columns(self._range.file).keys() - set(names)
            selected = options.columns or names
            return {name: options.types.get(name, STRING) for name in selected if name not in path_columns}
        type_names = dict(typed_columns)
        # Convert unused typed columns too, so that their bad values skip the row.
        if self._skips_bad_rows:
            declared = {name: kind for name, kind in options.types.items() if name in (options.columns or names)}
            type_names = declared | type_names
        return {name: type_names[name] for name in names if name in type_names}

    def _refuse_misspelt_types(self, names: Sequence[str]) -> None:
        """Raise BadInput if the file spells a name in `types` differently, as that column would silently stay text."""
        url = self._range.file.url
        untyped = {normalized_name(name): name for name in names if name not in self._options.types}
        for name in self._options.types:
            if (spelling := untyped.get(normalized_name(name))) and name not in names:
                reason = f"types= names {name!r}, but the file spells it {spelling!r}; add that spelling"
                raise BadInput(f"{shown_url(url)}: {reason}", url=url, offset=0)
