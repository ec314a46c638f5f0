"""Reading from PostgreSQL: its types, and its SQL for ranges and filters."""

import math
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import date, datetime, time
from decimal import Decimal
from functools import cache, partial

import pyarrow as pa
from psycopg.pq import TransactionStatus

from jobrunner.connectors.database.address import DatabaseAddress, Relation
from jobrunner.connectors.database.postgresql import Connection, connect
from jobrunner.connectors.database.postgresql_binary import HEADER_BYTES, TRAILER, columns_of, decode
from jobrunner.connectors.database.source import (
    BATCH_BYTES,
    BATCH_ROWS,
    ColumnRange,
    DatabaseSource,
    FetchedRows,
    InexactValueError,
    SourceColumn,
    sql_string_literal,
)
from jobrunner.data.columns.types import decimal_with

_VECTORS = ("vector", "halfvec")  # From pgvector.
# The candidate Arrow types for each name in pg_type. A column gets the first that fits a sample of its values.
_TYPES = {
    "bool": [pa.bool_()],
    "int2": [pa.int16()],
    "int4": [pa.int32()],
    "int8": [pa.int64()],
    "float4": [pa.float32()],
    "float8": [pa.float64()],
    "numeric": [pa.decimal128(38, 18), pa.decimal256(76, 38), pa.decimal256(76, 0)],
    "bytea": [pa.binary()],
    "date": [pa.date32()],
    "time": [pa.time64("us")],
    "timestamp": [pa.timestamp("us")],
    "timestamptz": [pa.timestamp("us", "UTC")],
    "interval": [pa.duration("us"), pa.month_day_nano_interval()],
    "uuid": [pa.uuid()],
    "json": [pa.json_()],
    "jsonb": [pa.json_()],
    **{name: [pa.list_(pa.float32())] for name in _VECTORS},
    **{name: [pa.string()] for name in ("text", "varchar", "bpchar", "char", "name", "citext", "enum", "timetz")},
}
_SENT_AS_TEXT = ("numeric", "jsonb", "char", "name", "citext", "enum", "timetz")
_NUMERIC = re.compile(r"numeric\((?P<precision>\d+),(?P<scale>-?\d+)\)")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_DIMENSIONS_MAX = 6  # PostgreSQL's limit.

# A float represents every integer up to this one exactly.
_FLOAT_INTEGER_MAX = 1 << 53

_OFFSET_S_MAX = 15 * 3_600  # PostgreSQL refuses zones that are much further from UTC.

# Synchronized and parallel scans are disabled, because their row order varies and a retried task would produce a
# different result. The server's time zone is kept, because a query may depend on it.
_BEGIN = """
    BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
    SET LOCAL synchronize_seqscans = off;
    SET LOCAL max_parallel_workers_per_gather = 0;
    SET LOCAL standard_conforming_strings = on;
    SET LOCAL extra_float_digits = 3
"""
_FIND_TYPE = """
    SELECT typname::text, typnamespace::regnamespace::text, typtype::text, typcategory::text, typelem, typbasetype,
        typtypmod
    FROM pg_catalog.pg_type WHERE oid = %s
"""


@contextmanager
def open_source(address: DatabaseAddress, relation: Relation) -> Iterator[DatabaseSource]:
    """Open a source. Its transaction never commits, which also undoes the few writes that READ ONLY allows."""
    with closing(connect(address)) as connection:
        connection.execute(_BEGIN)
        yield _PostgresqlSource(relation, connection)
        if connection.info.transaction_status == TransactionStatus.INTRANS:
            # A pooler discards its server connection if a client disconnects mid-transaction.
            connection.rollback()


class _PostgresqlSource(DatabaseSource):
    connection: Connection

    def __init__(self, relation: Relation, connection: Connection) -> None:
        super().__init__(relation, connection)
        self._type_name = cache(self._find_type_name)

    def declared_types(self) -> list[tuple[str, str]]:
        # Binary results force the extended protocol, which rejects a query with several statements. This is the first
        # statement to include the user's query, and its locks keep the columns unchanged for the later statements.
        result = self.connection.execute(f"SELECT * FROM {self.sql} LIMIT 0", binary=True).pgresult
        assert result is not None
        declared = []
        for number in range(result.nfields):
            name = result.fname(number) or b""
            declared.append((name.decode(), self._type_name(result.ftype(number), result.fmod(number))))
        return declared

    def _find_type_name(self, oid: int, modifier: int) -> str:
        """Return a name such as int4, numeric(10,2) or text[]. A domain has the name of its base type."""
        (row,) = self.connection.execute(_FIND_TYPE, [oid]).fetchall()
        name, schema, type_class, category, item, base, base_modifier = row
        # A domain. Below, "e" is an enum, "b" a base type, and the category "A" an array.
        if type_class == "d":
            return self._type_name(base, base_modifier)
        if type_class == "e":
            return "enum"
        if category == "A":
            return f"{self._type_name(item, modifier)}[]"
        is_known_extension = type_class == "b" and name in ("citext", *_VECTORS)
        if schema != "pg_catalog" and not is_known_extension:
            return f"{schema}.{name}"
        if name == "numeric" and modifier >= 0:
            # The modifier is (precision << 16 | scale) + 4.
            precision, low_bits = divmod(modifier - 4, 1 << 16)
            scale = (low_bits ^ 1024) - 1024  # Sign-extends the scale, which has 11 bits.
            return f"numeric({precision},{scale})"
        return str(name)

    def candidates(self, declared: str) -> Sequence[pa.DataType]:
        kinds = _item_candidates(declared.removesuffix("[]"))
        if not kinds or declared in [f"{name}[]" for name in _VECTORS]:
            raise InexactValueError(
                f"has the type {declared}, which Arrow lacks; read it with a query that has column::text"
            )
        if not declared.endswith("[]"):
            return kinds
        lists = []
        # PostgreSQL does not enforce the declared number of dimensions.
        for _ in range(_DIMENSIONS_MAX):
            kinds = list(map(pa.list_, kinds))
            lists += kinds
        return lists

    def fetch(self, columns: Sequence[SourceColumn], clause: str) -> Generator[FetchedRows, None, None]:
        selected = ", ".join(map(_select_expression, columns))
        statement = f"COPY (SELECT {selected} FROM {self.sql} {clause}) TO STDOUT (FORMAT binary)"
        with self.connection.cursor().copy(statement) as copy:
            data = bytearray()
            starts: list[int] = []
            header_bytes = HEADER_BYTES
            # Each message is a row. The first also has the header.
            for message in copy:
                row = message[header_bytes:]
                header_bytes = 0
                if row != TRAILER:
                    starts.append(len(data))
                    data += row
                if len(data) >= BATCH_BYTES or len(starts) == BATCH_ROWS:
                    yield _fetched_rows(data, starts, len(columns))
                    data = bytearray()
                    starts = []
        if starts:
            yield _fetched_rows(data, starts, len(columns))

    def column_range(self, column: SourceColumn) -> ColumnRange | None:
        kind = column.kind
        to_number = "{}"
        to_sql = "{}"
        # NaN is above infinity.
        is_finite_sql = f"{column.sql} > '-infinity' AND {column.sql} < 'infinity'"
        if pa.types.is_integer(kind) or pa.types.is_time(kind):
            is_finite_sql = "true"

        if pa.types.is_date(kind):
            to_number = "{} - date 'epoch'"
            to_sql = "date 'epoch' + {}"
        elif pa.types.is_timestamp(kind):
            to_number = "extract(epoch FROM {})"
            to_sql = f"{column.declared} 'epoch' + interval '{{}} seconds'"
        elif pa.types.is_time(kind):
            to_number = "extract(epoch FROM {})"
            to_sql = "time '00:00' + interval '{} seconds'"

        bounds = [f"({to_number.format(f'{end}({column.sql})')})::text" for end in ("min", "max")]
        query = f"SELECT {', '.join(bounds)} FROM {self.sql} WHERE {is_finite_sql}"
        ((low, high),) = self.connection.execute(query, binary=True).fetchall()
        if low is None:
            return None

        is_integral = pa.types.is_integer(kind) or pa.types.is_date(kind)
        return ColumnRange(
            column.sql, low=Decimal(low), high=Decimal(high), to_sql=to_sql.format, is_integral=is_integral
        )

    def comparison(self, column: SourceColumn, operator: str, values: Sequence[object]) -> str | None:
        operand = column.sql
        if column.kind in (pa.string(), pa.uuid()):
            # Only equality is safe: a collation may sort in any order, but identical strings are always equal.
            if operator not in ("=", "IN"):
                return None
            operand = _select_expression(column)
        literals = [self._sql_literal(column.kind, value) for value in values]
        if None in literals:
            return None
        return f"{operand} {operator} ({', '.join(map(str, literals))})"

    def _sql_literal(self, data_type: pa.DataType, value: object) -> str | None:
        """Return an SQL literal for a value, or None unless PostgreSQL can compare it exactly with this type."""
        if type(value) is str:
            is_storable = value.isascii() or self.connection.info.parameter_status("server_encoding") == "UTF8"
            is_text = data_type == pa.string() and value.isprintable() and is_storable
            if is_text or (data_type == pa.uuid() and _UUID.fullmatch(value)):
                return sql_string_literal(value)
        elif type(value) is bool:
            if pa.types.is_boolean(data_type):
                return str(value)
        elif pa.types.is_integer(data_type) or pa.types.is_decimal(data_type):
            if type(value) is int or type(value) is Decimal:
                return f"{Decimal(value):f}"
        elif pa.types.is_floating(data_type):
            # PostgreSQL sorts NaN above all floats, so > and >= may keep extra rows, which the job's filter drops.
            is_small_integer = type(value) is int and abs(value) <= _FLOAT_INTEGER_MAX
            if is_small_integer or (type(value) is float and math.isfinite(value)):
                return f"float8 '{value!r}'"
        else:
            return _time_literal(data_type, value)
        return None


def _item_candidates(declared: str) -> list[pa.DataType]:
    numeric = _NUMERIC.fullmatch(declared)
    if numeric is None:
        return _TYPES.get(declared, [])

    # The declared scale may be negative, or exceed the precision.
    declared_scale = int(numeric["scale"])
    scale = max(declared_scale, 0)
    precision = scale + max(int(numeric["precision"]) - declared_scale, 0)
    if decimal := decimal_with(precision, scale):
        return [decimal]
    return _TYPES["numeric"]


def _select_expression(column: SourceColumn) -> str:
    """Return the SQL for a column in the form that `decode` expects."""
    item_type = column.declared.removesuffix("[]").partition("(")[0]
    if item_type in _VECTORS:
        return f"{column.sql}::real[]"
    if item_type not in _SENT_AS_TEXT:
        return column.sql
    if column.declared.endswith("[]"):
        return f"{column.sql}::text[]"
    return f"{column.sql}::text"


def _fetched_rows(data: bytearray, starts: list[int], count: int) -> FetchedRows:
    return FetchedRows(len(starts), [partial(decode, cells) for cells in columns_of(data, starts, count)])


def _time_literal(data_type: pa.DataType, value: object) -> str | None:
    if type(value) is date and pa.types.is_date(data_type):
        return f"date '{value}'"
    if type(value) is time and pa.types.is_time(data_type):
        return f"time '{value}'"
    if type(value) is not datetime or not pa.types.is_timestamp(data_type):
        return None
    offset = value.utcoffset()
    if offset is None and not data_type.tz:
        return f"timestamp '{value}'"
    if offset is not None and data_type.tz and not offset.microseconds and abs(offset.total_seconds()) <= _OFFSET_S_MAX:
        return f"timestamptz '{value}'"
    return None
