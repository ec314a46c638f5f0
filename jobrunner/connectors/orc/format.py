"""ORC files, read as dicts or record batches. A stripe belongs to the byte range in which it starts.

    footer ──► calendar, time zone, Spark's types ─────────────────────────┐
    stripe ──► pyarrow, or pyorc for the timestamps that pyarrow cannot read ──► _StripeDecoder ──► record batches

Both libraries return the stored numbers, which are often not the values that the writer was given. `_StripeDecoder`
restores the original values, or fails if they are ambiguous.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from operator import is_
from types import SimpleNamespace
from typing import Any, BinaryIO, Literal
from zoneinfo import ZoneInfo

import msgspec

from jobrunner.connectors.orc.footer import OrcFooter, OrcType, OrcTypeKind
from jobrunner.data.formats.detection import require_magic
from jobrunner.data.formats.lazy_imports import arrow, np, pa, pc
from jobrunner.data.formats.options import check_choice
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.tabular.calendars import DAY_US, UTC_NAMES, ZONE_RULES_START_US, from_julian
from jobrunner.data.formats.tabular.columnar import TIME_ADVICE, VARIANT, ColumnarReader, ColumnarSource, ColumnFormat
from jobrunner.data.formats.tabular.parquet_groups import with_row_count
from jobrunner.data.storage.read_ahead import PIECE_BYTES, SMALL_BYTES, RemoteFile, remote_file_of
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra, NeedsExtra, install_command
from jobrunner.support.spec.plan_values import InputFile

_TIMESTAMPS = (OrcTypeKind.TIMESTAMP, OrcTypeKind.TIMESTAMP_INSTANT)
_INTEGER_BITS: dict[int, int] = {OrcTypeKind.SHORT: 16, OrcTypeKind.INT: 32}

# pyarrow's nanoseconds span the years 1677 to 2262. See findings/spark_timestamps_after_2262.sh.
_ARROW_MS_MAX = (1 << 63) // 1_000_000 - 2 * DAY_US // 1_000

_UNCERTAIN_HELP = "Orc(uncertain_times='read') reads what is stored, Orc(columns=...) omits columns"


class Orc(msgspec.Struct, ColumnFormat, frozen=True, kw_only=True):
    """Input only: ORC files, which are split at stripes. Needs the extra `orc`.

    Args:
        columns: The columns to read. By default, all.
        nanoseconds: A timestamp that is finer than a microsecond fails the job, unless this is "drop".
        uncertain_times: An ambiguous timestamp fails the job, unless this is "read". It may then be wrong by a second
            (around the start of 1970), or by the offset of its zone (before 1900).

    Raises:
        SpecError: If an option is invalid.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"
    uncertain_times: Literal["fail", "read"] = "fail"

    description = "ORC files"
    preload = ("pyarrow.orc", "pyorc")

    def __post_init__(self) -> None:
        ColumnFormat.__post_init__(self)
        check_choice("uncertain_times", self.uncertain_times, ("fail", "read"))

    def validate(self, file: InputFile, head: bytes) -> None:
        require_magic(head, b"ORC", what="an ORC file")

    def open_source(self) -> OrcSource:
        return OrcSource(self)


class OrcSource(ColumnarSource, NeedsExtra):
    format: Orc
    magic = b"ORC"
    # These bytes precede a file's last byte. If they also occur earlier, several files were concatenated.
    concatenation_marker = b"\x82\xf4\x03\x03ORC"
    required_extra = Extra("orc", ("pyorc",))

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange, wanted: pa.Schema | None = None) -> None:
        stream.cache_tail(stream.size if stream.size <= PIECE_BYTES else SMALL_BYTES)

    def read_columns(self, stream: BinaryIO, byte_range: ByteRange, wanted: pa.Schema | None) -> ColumnarReader:
        return OrcReader(stream, byte_range, self.format, wanted)


class _UnreadableValueError(Exception):
    """A value cannot be read correctly."""


class OrcReader(ColumnarReader):
    _options: Orc

    def _open(self) -> tuple[OrcFooter, Any]:
        from pyarrow.orc import ORCFile

        if not hasattr(ORCFile, "iter_batches"):
            raise SpecError(f"the format Orc needs a newer pyarrow than {pa.__version__}: {install_command('orc')}")
        if remote := remote_file_of(self._stream):
            remote.cache_tail(SMALL_BYTES)
        with self._footer_errors():
            footer = OrcFooter(self._stream, self.file.bytes)
        if not self._range.start:
            self._refuse_concatenated(footer.described_bytes)
        return footer, ORCFile(self._stream)

    @contextmanager
    def _footer_errors(self) -> Iterator[None]:
        try:
            yield
        except NotImplementedError as error:
            raise self._error(f"ORC: {error}; write the file again without that option") from error
        except (ValueError, IndexError, TypeError) as error:
            raise self._invalid_data_error(f"the file is truncated or corrupt: {error}") from error

    def _stored_columns(self) -> tuple[pa.Schema, dict[str, str]]:
        footer, source = self._open()
        decoder = _StripeDecoder(footer, "UTC", self._options)
        columns = zip(source.schema, footer.columns, strict=True)
        fields = [field.with_type(decoder.restored_type(field.type, kind)) for field, kind in columns]
        return pa.schema(fields), _undecodable_columns(source.schema.names, footer)

    def _read(self, rows: int) -> Iterator[pa.RecordBatch]:
        footer, source = self._open()
        names = source.schema.names
        selected = self._source.columns_to_read(self.file, names, _undecodable_columns(names, footer), self._wanted)
        columns = dict(enumerate(footer.columns))
        if selected is not None:
            columns = {index: columns[index] for index in map(names.index, selected)}
        rows_before = 0
        for number, stripe in enumerate(footer.stripes):
            self._rows_before = rows_before
            rows_before += stripe.rows
            if self._range.start <= stripe.offset < self._range.end:
                self._offset = stripe.offset
                with self._footer_errors():
                    decoder = _StripeDecoder(footer, footer.time_zone(stripe), self._options)
                    if remote := remote_file_of(self._stream):
                        # Prefetch the bytes of these columns.
                        remote.expect([footer.spans(stripe, columns.values())])
                yield from with_row_count(self._read_stripe(source, number, columns, decoder, rows), stripe.rows)

    def _read_stripe(
        self, source: Any, number: int, columns: dict[int, OrcType], decoder: _StripeDecoder, rows: int
    ) -> Iterator[pa.RecordBatch]:
        """Yield the batches of a stripe. `columns` has the types of the wanted columns, by their index in the file."""
        schema = source.schema
        pyorc_indices = {index for index, kind in columns.items() if decoder.needs_pyorc(kind)}
        pyarrow_indices = sorted(columns.keys() - pyorc_indices)
        readers = {
            index: _PyorcColumn(
                file=self._stream, stripe=number, column=index, kind=schema.field(index).type, decoder=decoder
            )
            for index in pyorc_indices
        }

        names = [schema.field(index).name for index in pyarrow_indices]
        selection = None if len(names) == len(schema) else names
        for batch in source.iter_batches(rows, [number], selection):
            if batch.schema.names != names:
                raise self._error(f"the column names {', '.join(names)} are ambiguous: rename those that have a dot")

            stored = dict(zip(pyarrow_indices, batch.columns, strict=True))
            restored = []
            for index, kind in columns.items():
                try:
                    if index in readers:
                        stored[index] = readers[index].read(len(batch))
                    restored.append(decoder.restore(stored[index], kind))
                except _UnreadableValueError as error:
                    raise self._error(f"column {schema.field(index).name}: {error}") from error

            if columns:
                yield pa.RecordBatch.from_arrays(restored, [schema.field(index).name for index in columns])
            else:
                # A batch without columns still has a length.
                yield batch


def _undecodable_columns(names: list[str], footer: OrcFooter) -> dict[str, str]:
    columns = zip(names, footer.columns, strict=True)
    return {name: VARIANT for name, column in columns if any(kind.is_variant for kind in column.walk())}


class _PyorcColumn:
    """One column of a stripe, read by pyorc with the types that pyarrow would give, but in microseconds."""

    def __init__(self, file: BinaryIO, stripe: int, column: int, kind: pa.DataType, decoder: _StripeDecoder) -> None:
        self._arguments = (file, stripe, column)
        self._type = arrow.in_microseconds(kind)
        self._decoder = decoder
        self._stripe: Any = None

    def read(self, rows: int) -> pa.Array:
        """Return the next rows. Raises _UnreadableValueError."""
        import pyorc

        try:
            if self._stripe is None:
                self._open(*self._arguments)
            return pa.array([value for row in self._stripe.read(rows) for value in row.values()], self._type)
        except (pyorc.ORCError, RuntimeError, OverflowError, ValueError) as error:
            raise _UnreadableValueError(f"cannot be read: {error}") from error

    def _open(self, file: BinaryIO, stripe: int, column: int) -> None:
        import pyorc

        timestamps = SimpleNamespace(from_orc=self._decoder.microseconds, to_orc=None)
        dates = SimpleNamespace(from_orc=int, to_orc=None)
        converters: Any = {pyorc.TypeKind.TIMESTAMP: timestamps, pyorc.TypeKind.DATE: dates}
        self._reader: Any = pyorc.Reader(
            file,
            column_indices=[column],
            timezone=self._decoder.reader_zone(column),
            struct_repr=pyorc.StructRepr.DICT,
            converters=converters,
        )
        self._stripe = self._reader.read_stripe(stripe)


class _StripeDecoder:
    """A converter of one stripe's stored values to their original values. Methods raise _UnreadableValueError.

    ORC's `timestamp` is a wall-clock time, which is stored as an instant together with the writer's time zone. Spark
    uses that type for instants, and for wall-clock times with nanoseconds. Reading in the writer's zone gives the
    instant, and reading in UTC the wall-clock time.
    """

    def __init__(self, footer: OrcFooter, zone: str, options: Orc) -> None:
        self._footer = footer
        self._zone = zone
        self._options = options
        self._has_local_zone = bool(zone) and zone not in UTC_NAMES

    def needs_pyorc(self, column: OrcType) -> bool:
        """Return True if a column has timestamps that may be out of pyarrow's range, or that need the writer's zone."""
        timestamps = [kind for kind in column.walk() if kind.kind in _TIMESTAMPS]
        if timestamps and self._footer.is_spark and self._has_local_zone:
            return True
        return any(not kind.bounds or max(map(abs, kind.bounds)) > _ARROW_MS_MAX for kind in timestamps)

    def reader_zone(self, column: int) -> ZoneInfo:
        zoned = [kind for kind in self._footer.columns[column].walk() if kind.kind == OrcTypeKind.TIMESTAMP]
        instants = [kind for kind in zoned if self._is_instant(kind)]
        if not (instants and self._has_local_zone):
            return ZoneInfo("UTC")
        if len(instants) < len(zoned):
            raise _UnreadableValueError(
                f"has both Spark's timestamp and its timestamp_ntz with nanoseconds, written in {self._zone}: write "
                "them as separate columns, or omit it with Orc(columns=...)"
            )
        return self._writer_zone()

    def _is_instant(self, kind: OrcType) -> bool:
        if kind.kind == OrcTypeKind.TIMESTAMP_INSTANT:
            return True
        return self._footer.is_spark and not kind.spark_type.startswith("timestamp_ntz")

    def microseconds(self, seconds: int, nanoseconds: int, zone: object) -> int:
        """Convert a timestamp for pyorc."""
        if nanoseconds % 1_000:
            self._check_may_drop_nanoseconds()
        return seconds * 1_000_000 + nanoseconds // 1_000

    def restored_type(self, stored: pa.DataType, kind: OrcType) -> pa.DataType:
        # Skip the overflow check, since the job may not read this column.
        without_bounds = _without_bounds(kind)
        return self.restore(pa.nulls(0, stored), without_bounds).type

    def restore(self, array: pa.Array, kind: OrcType) -> pa.Array:
        """Convert stored values to the values that the writer was given. The array must not be a slice."""
        if kind.children:
            return self._restore_nested(array, kind)
        if kind.kind in _TIMESTAMPS:
            return self._restore_timestamps(array, kind)
        if kind.kind == OrcTypeKind.DATE and self._footer.is_julian:
            days = from_julian(arrow.integers_of(array)).astype(np.int32)
            return arrow.array_of(days, array.type, arrow.validity(array))
        # As in Hive, the padding is not part of the value.
        if kind.kind == OrcTypeKind.CHAR:
            return pc.ascii_rtrim(array, characters=" ")
        if kind.kind == OrcTypeKind.LONG and kind.spark_type.startswith(("time", "interval")):
            types = {"timestamp_ntz": pa.timestamp("us"), "time": pa.time64("ns"), "interval": pa.duration("us")}
            name, _, _ = kind.spark_type.replace("(", " ").partition(" ")
            return array.view(types.get(name, array.type))
        # Readers disagree about such a value. See findings/pyorc_numbers_too_large.sh.
        if _overflows(kind):
            raise _UnreadableValueError(
                f"has values that do not fit its type, {array.type}: write the file again with a wider one"
            )
        return array

    def _restore_nested(self, array: pa.Array, kind: OrcType) -> pa.Array:
        if pa.types.is_map(array.type):
            stored = [array.keys, array.items]
        elif pa.types.is_list(array.type):
            stored = [array.values]
        else:
            stored = list(map(array.field, range(len(kind.children))))
        kinds = kind.children
        # A branch's statistics include filler values for rows of other branches.
        if pa.types.is_union(array.type):
            kinds = tuple(msgspec.structs.replace(child, bounds=None) for child in kinds)
        children = list(map(self.restore, stored, kinds))
        if all(map(is_, children, stored)):
            return array
        if pa.types.is_union(array.type):
            return pa.UnionArray.from_sparse(array.type_codes, children, [field.name for field in array.type])
        if pa.types.is_struct(array.type):
            return pa.StructArray.from_arrays(children, [field.name for field in array.type], mask=array.is_null())
        return type(array).from_arrays(array.offsets, *children, mask=array.is_null())

    def _restore_timestamps(self, array: pa.Array, kind: OrcType) -> pa.Array:
        numbers = arrow.integers_of(array)
        if array.type.unit == "ns":
            numbers, rest = np.divmod(numbers, 1_000)
            if rest.any():
                self._check_may_drop_nanoseconds()
        has_zone = kind.kind == OrcTypeKind.TIMESTAMP
        is_instant = self._is_instant(kind)
        if self._options.uncertain_times == "fail" and array.null_count < len(array):
            self._check_unambiguous(numbers, has_zone=has_zone, is_instant=is_instant)
        if self._footer.is_julian:
            numbers = from_julian(numbers, per_day=DAY_US)
        return arrow.array_of(numbers, pa.timestamp("us", "UTC" if is_instant else None), arrow.validity(array))

    def _check_unambiguous(self, numbers: arrow.Integers, *, has_zone: bool, is_instant: bool) -> None:
        if has_zone and not self._zone:
            raise _UnreadableValueError(
                f"has timestamps, but the file does not record their time zone; {_UNCERTAIN_HELP}"
            )
        if has_zone and self._has_local_zone and self._footer.is_java and numbers.min() < ZONE_RULES_START_US:
            reason = f"has a timestamp before 1900, when Java's rules for {self._zone} differ from everyone else's"
            raise _UnreadableValueError(f"{reason}; {_UNCERTAIN_HELP}")
        epoch = 0
        if self._has_local_zone and not is_instant:
            offset = datetime.fromtimestamp(0, self._writer_zone()).utcoffset() or timedelta()
            epoch = offset // timedelta(microseconds=1)
        # Writers round the seconds towards zero, so they store 0.5 s before the epoch like 0.5 s after it.
        # See findings/pyorc_last_second_of_1969.sh.
        if ((numbers >= epoch + 1_000) & (numbers < epoch + 1_000_000)).any():
            reason = (
                "has a timestamp in the last second of 1969 or the first of 1970 (UTC), which ORC cannot tell apart"
            )
            raise _UnreadableValueError(f"{reason}; {_UNCERTAIN_HELP}")

    def _writer_zone(self) -> ZoneInfo:
        try:
            return ZoneInfo(self._zone)
        except (KeyError, ValueError) as error:
            raise _UnreadableValueError(f"has the time zone {self._zone}, which this worker's tzdata lacks") from error

    def _check_may_drop_nanoseconds(self) -> None:
        if self._options.nanoseconds != "drop":
            raise _UnreadableValueError(f"has timestamps with sub-microsecond precision; {TIME_ADVICE}")


def _without_bounds(kind: OrcType) -> OrcType:
    """Return a type without the minimum and maximum from the file's statistics."""
    return msgspec.structs.replace(kind, bounds=None, children=tuple(map(_without_bounds, kind.children)))


def _overflows(kind: OrcType) -> bool:
    """Return True if the statistics of an integer column have values that are too large for its type."""
    if kind.kind not in _INTEGER_BITS or kind.bounds is None:
        return False
    limit = 1 << (_INTEGER_BITS[kind.kind] - 1)
    return not all(-limit <= bound < limit for bound in kind.bounds)
