"""Random tables of all Arrow types, as files and in DuckDB.

DuckDB would change many types, so it holds a simpler form of each value:

    integer, decimal        the digits without the point, as a HUGEINT
    duration                the microseconds, as a HUGEINT
    timestamp with a zone   the time in UTC
    opaque                  its position in the list of the type's values, which is sorted if the type can be a key
"""

import json
import math
import random
import uuid
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

from jobrunner.data.columns.types import value_type

Row = dict[str, Any]


@dataclass(frozen=True)
class Kind:
    """The properties of a type that determine the results of operations."""

    family: str  # int, decimal, float, text, bool, date, timestamp, duration, list, struct or opaque.
    widest: pa.DataType  # Holds all values of the kind.
    element: "Kind | None" = None
    is_key: bool = True
    is_exact: bool = True  # False for floats whose last digits may differ. They are only carried along.

    @property
    def scale(self) -> int:
        return getattr(self.widest, "scale", 0)

    @property
    def zone(self) -> str | None:
        return getattr(self.widest, "tz", None)


@dataclass(frozen=True)
class Column:
    kind: Kind
    type: pa.DataType | None = None  # The type that the dataset must have, if that is specified.


@dataclass(frozen=True)
class Source:
    code: str  # Reads the dataset.
    table: str  # In DuckDB. Its column `_o` is the position of the row.
    columns: dict[str, Column]
    size: int
    has_schema: bool
    description: str


def decimal_kind(scale: int) -> Kind:
    return Kind("decimal", pa.decimal128(38, scale))


def timestamp_kind(zone: str | None) -> Kind:
    return Kind("timestamp", pa.timestamp("us", zone))


def list_kind(element: Kind) -> Kind:
    return Kind("list", pa.list_(element.widest), element=element, is_key=False)


INT = Kind("int", pa.int64())
UINT64 = Kind("int", pa.uint64())
FLOAT = Kind("float", pa.float64())
ROUNDED = replace(FLOAT, is_key=False, is_exact=False)
TEXT = Kind("text", pa.string())
BOOL = Kind("bool", pa.bool_())
DATE = Kind("date", pa.date32())
DURATION = Kind("duration", pa.duration("us"))
INTS = list_kind(INT)
TEXTS = list_kind(TEXT)
STRUCT = Kind("struct", pa.struct([("a", pa.int32()), ("b", pa.string())]), is_key=False)

WORDS = ["", "a", "ab", "b", "Ab", "é", "ß", "z z", " a\t", "10", "9", "-3", "a,b", "😀a", "2024-02-29", "a" * 70]
DATES = [date(1969, 12, 31), date(1970, 1, 1), date(2024, 2, 29), date(2026, 10, 25), date(2026, 12, 31)]

# The middle two are both 02:30 in Berlin.
TIMES = [
    datetime(1969, 12, 31, 23, 59, 59),
    datetime(2024, 2, 29, 23, 30),
    datetime(2026, 10, 25, 0, 30),
    datetime(2026, 10, 25, 1, 30),
    datetime(2026, 12, 31, 23, 59, 59),
]
RATING = 4.7
ROUNDED_RATING = pa.scalar(RATING, pa.float32()).as_py()
DAY = 86_400_000_000  # In microseconds.
DURATIONS = [0, DAY, -DAY, 30 * DAY, DAY // 24, -1_000_000]
_LONG_WORDS = ["x" * 4_000, "x" * 4_000 + "a", "é" * 3_000]  # Longer than statistics, and enough to make tasks spill.
_UNION = pa.UnionArray.from_dense(
    pa.array([0, 1, 0], pa.int8()), pa.array([0, 0, 1], pa.int32()), [pa.array([1, 2]), pa.array(["a"])]
)

_OPAQUE_KEYS = {
    pa.binary(): [b"", b"\0", b"\0\0", b"a", b"\xff"],
    pa.large_binary(): [b"", b"a", b"\xff" * 70_000],
    pa.binary(2): [b"\0\0", b"ab", b"\xff\xff"],
    pa.uuid(): [uuid.UUID(int=0), uuid.UUID(int=2**64), uuid.UUID(int=2**128 - 1)],
    pa.time32("ms"): [time(0), time(12, 0, 0, 1_000), time(23, 59, 59)],
    pa.time64("us"): [time(0), time(0, 0, 0, 1), time(23, 59, 59, 999_999)],
    pa.decimal256(50, 5): [Decimal("-" + "9" * 45), Decimal("0.00001"), Decimal("9" * 45 + ".99999")],
}
OPAQUE_VALUES = _OPAQUE_KEYS | {
    pa.null(): [],
    pa.map_(pa.string(), pa.int32()): [[], [("a", 1), ("b", None)]],
    pa.list_(pa.list_(pa.float64())): [[], [[], None], [[math.nan, -0.0]]],
    pa.list_(pa.struct([("day", pa.date32())])): [[], [{"day": DATES[0]}, {"day": None}, None]],
    pa.struct([("at", pa.timestamp("ns"))]): [{"at": TIMES[0]}, {"at": None}],
    pa.list_(pa.timestamp("ns", "Europe/Berlin")): [[], [one.replace(tzinfo=UTC) for one in TIMES]],
    pa.map_(pa.string(), pa.duration("ns")): [[], [("a", timedelta(days=2))]],
    pa.list_(pa.uint8()): [[0], [255] * 2_000],
    pa.list_(pa.float32(), 2): [[0.5, 1.0], [math.inf, None]],
    pa.fixed_shape_tensor(pa.int8(), [2, 2]): [[1, 2, 3, 4], [0, 0, 0, -128]],
    pa.month_day_nano_interval(): [pa.MonthDayNano([1, 2, 3_000]), pa.MonthDayNano([0, 0, 0])],
    pa.binary_view(): [b"", b"more than twelve bytes"],
    pa.list_view(pa.int64()): [[], [1, None]],
    pa.run_end_encoded(pa.int32(), pa.string()): ["a", "b"],
    _UNION.type: _UNION.to_pylist(),
}
_PLAIN_TYPES = [
    *(pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64()),
    *(pa.float16(), pa.float32(), pa.float64(), pa.float64(), pa.float64(), pa.bool_(), pa.bool_()),
    *(pa.decimal128(5, 2), pa.decimal128(15, 2), pa.decimal128(20, 0), pa.decimal128(38, 2), pa.decimal128(38, 10)),
    *(pa.decimal32(7, 2), pa.decimal64(18, 4), pa.decimal256(30, 2)),
    *(pa.string(), pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int32(), pa.string())),
    *(pa.float32(), *(pa.dictionary(pa.int32(), values) for values in (pa.int64(), pa.float64(), pa.date32()))),
    *(pa.date32(), pa.date32(), pa.date64(), pa.timestamp("s"), pa.timestamp("us"), pa.timestamp("ns")),
    *(pa.timestamp("ms", "UTC"), pa.timestamp("us", "Europe/Berlin"), pa.timestamp("ns", "Asia/Kolkata")),
    *(pa.duration("s"), pa.duration("us")),
    *(pa.list_(pa.int32()), pa.list_(pa.int64()), pa.large_list(pa.int64()), STRUCT.widest, STRUCT.widest),
]
_FORMATS = ["parquet"] * 6 + ["arrow"] * 3 + ["from_arrow", "csv", "json", "items"]


def is_unstable(type: pa.DataType) -> bool:
    """Return whether a scan may replace this type, because pyarrow cannot take or filter it."""
    return any(word in str(type) for word in ("view", "run_end_encoded", "union"))


def _fits_parquet(type: pa.DataType) -> bool:
    return not any(
        word in str(type) for word in ("list_view", "run_end", "union", "interval", "fixed_size_list", "tensor")
    )


def kind_of(type: pa.DataType) -> Kind:
    types = pa.types
    type = value_type(type)
    if type in OPAQUE_VALUES:
        return Kind("opaque", type, is_key=type in _OPAQUE_KEYS)
    if type == pa.uint64():
        return UINT64
    if types.is_decimal(type):
        return decimal_kind(type.scale)
    if types.is_timestamp(type):
        return timestamp_kind(type.tz)

    tests = [
        (types.is_integer, INT),
        (types.is_floating, FLOAT),
        (types.is_boolean, BOOL),
        (types.is_date, DATE),
        (types.is_duration, DURATION),
        (types.is_struct, STRUCT),
        (types.is_nested, INTS),
    ]
    return next((kind for test, kind in tests if test(type)), TEXT)


def python_value(value: Any, kind: Kind) -> Any:
    """Convert a value from its form in DuckDB."""
    if value is None:
        return None
    if kind.family == "decimal":
        return Decimal(f"{value}e-{kind.scale}")
    if kind == DURATION:
        return timedelta(microseconds=value)
    if kind.element:
        return [python_value(item, kind.element) for item in value]
    if kind.family == "opaque":
        return OPAQUE_VALUES[kind.widest][value]
    if kind.zone:
        return value.replace(tzinfo=UTC)
    return value


def _choices(chance: random.Random, type: pa.DataType) -> list[Any]:
    """Return the values from which a column draws, in their form in DuckDB."""
    type = value_type(type)
    kind = kind_of(type)

    values: list[Any]
    extremes: list[Any] = []
    if kind.family == "int" and pa.types.is_signed_integer(type):
        values = [*range(-3, 10), 100]
        high = 2 ** (type.bit_width - 1) - 1
        extremes = [high, -high - 1, min(high, 2**53 + 1)]
    elif kind.family == "int":
        values = [*range(10), 100]
        extremes = [2**type.bit_width - 1, 2 ** (type.bit_width - 1)]
    elif kind.family == "decimal":
        unit = 10**kind.scale
        values = [0, 1, -1, 5, 15, 25, -25, 105, unit, 2 * unit, -3 * unit, 5 * unit // 2]
        extremes = [10**type.precision - 1, 1 - 10**type.precision, 10 ** (type.precision // 2)]
    elif kind.family == "float":
        values = [0.0, -0.0, 1.0, 2.0, -1.5, 2.5, 0.125, 100.0, math.nan, -math.nan]
        extremes = [math.inf, -math.inf, 65_504.0]
        if type == pa.float32():
            values += [ROUNDED_RATING] * 3
        if type == pa.float64():
            values += [0.1, -2.675]
            extremes += [1.7e308, 5e-324, 2.0**53, 2.0**63]
    elif kind.family == "text":
        values = WORDS
        extremes = _LONG_WORDS * 4
    elif kind.family == "date":
        values = DATES
        extremes = [date(1, 1, 1), date(9999, 12, 31)]
    elif kind.family == "timestamp":
        values = TIMES
        if type.unit != "s":
            extremes = [datetime(1969, 12, 31, 23, 59, 59, 999_000)]
        if not kind.zone:  # For such years, the databases of zones differ.
            extremes += [datetime(1678, 1, 1), datetime(2261, 12, 31)]
    elif kind == DURATION:
        values = DURATIONS
        extremes = [100_000 * DAY]
        if type.unit != "s":
            extremes.append(-1)
    elif kind.family == "list":
        values = [[], [1], [1, 2, 3], [None], [0, None, 0]]
    elif kind.family == "struct":
        values = [{"a": 1, "b": "a"}, {"a": None, "b": ""}, {"a": -2, "b": None}, {"a": None, "b": None}]
    elif kind.family == "bool":
        values = [False, True]
    else:
        values = list(range(len(OPAQUE_VALUES[type]))) or [None]

    if chance.random() < 0.35:
        return values + extremes
    return values


def _draw(chance: random.Random, type: pa.DataType, size: int) -> list[Any]:
    choices = _choices(chance, type)
    if chance.random() < 0.25:  # Skew.
        choices = choices + [chance.choice(choices)] * 4 * len(choices)
    values = chance.choices(choices, k=size)
    # Runs of equal values give statistics with which row groups can be skipped.
    if chance.random() < 0.25:
        values.sort(key=choices.index)
    null_share = chance.choice([0, 0, 0, 0.15, 0.15, 0.15, 0.15, 0.15, 0.6, 1])
    return [None if chance.random() < null_share else value for value in values]


def _array(values: list[Any], type: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(type):
        return _array(values, type.value_type).dictionary_encode()
    if type == _UNION.type:
        return _UNION.take(pa.array(values, pa.int32()))
    values = [python_value(value, kind_of(type)) for value in values]
    if type == pa.uuid():
        values = [value and value.bytes for value in values]
    if isinstance(type, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(type, pa.array(values, type.storage_type))
    if pa.types.is_floating(type):
        return pa.array(values, pa.float64()).cast(type)
    return pa.array(values, type)


class Tables:
    """The random tables of one process. Each is written once, and depends only on its number."""

    def __init__(self, directory: Path) -> None:
        self.database = duckdb.connect(config={"threads": 1})
        # It takes most of the time, and could move a failure.
        self.database.execute("PRAGMA disable_optimizer")
        self._directory = directory
        self._sources: dict[int, Source] = {}

    def source(self, number: int) -> Source:
        if number not in self._sources:
            self._sources[number] = self._generate(number)
        return self._sources[number]

    def _generate(self, number: int) -> Source:
        chance = random.Random(f"table {number}")
        format = chance.choice(_FORMATS)
        types = _random_types(chance, format, number)
        size = chance.choice([0, 1, 5, 12, 12, 30, 30, 30, 30, 30, 60, 60, 60, 300])
        values = {}
        for name, type in types.items():
            values[name] = _draw(chance, type, size)

        directory = self._directory / f"table{number}"
        directory.mkdir(parents=True)
        code, file_types = _write(chance, format, directory, types, values)

        columns = {}
        for name, type in file_types.items():
            kind = kind_of(types.get(name, type))
            columns[name] = Column(kind, None if is_unstable(type) or type == pa.null() else type)
        self._load(f"source{number}", columns, values)

        lines = [f"{directory}: {format}, {size} rows"]
        for name, column in columns.items():
            shown = ", ".join(f"{python_value(value, column.kind)!r:.70}" for value in values[name][:60])
            lines.append(f"    {name}: {file_types[name]} = [{shown}]")
        return Source(code, f"source{number}", columns, size, format not in ("json", "items"), "\n".join(lines))

    def _load(self, table: str, columns: dict[str, Column], values: dict[str, list[Any]]) -> None:
        arrays = {"_o": pa.array(range(1, len(values["k"]) + 1), pa.int64())}
        selected = []
        for name, column in columns.items():
            if column.kind.family in ("int", "decimal", "duration", "opaque"):
                arrays[name] = pa.array([None if one is None else str(one) for one in values[name]], pa.string())
                selected.append(f"{name}::HUGEINT AS {name}")
            else:
                type = pa.timestamp("us") if column.kind.zone else column.kind.widest
                arrays[name] = pa.array(values[name], type)
                selected.append(name)
        self.database.register("given", pa.table(arrays))
        self.database.execute(f"CREATE TABLE {table} AS SELECT {', '.join(selected)}, _o FROM given")


def _random_types(chance: random.Random, format: str, number: int) -> dict[str, pa.DataType]:
    """Return the columns of a table. All tables have the column `k`, and no other name in common."""
    if format in ("csv", "json", "items"):
        return {"k": pa.int64(), f"a{number}": pa.string(), f"b{number}": pa.int64()}
    opaque = [type for type in OPAQUE_VALUES if format != "parquet" or _fits_parquet(type)]
    others = chance.choices(_PLAIN_TYPES, k=chance.randint(2, 5)) + chance.choices(
        opaque, k=chance.choice([0, 0, 1, 2])
    )
    key = chance.choice([pa.int64(), pa.int64(), pa.int32(), pa.uint8()])
    return {"k": key} | {f"{letter}{number}": type for letter, type in zip("abcdfgh", others, strict=False)}


def _write(
    chance: random.Random, format: str, directory: Path, types: dict[str, pa.DataType], values: dict[str, list[Any]]
) -> tuple[str, dict[str, pa.DataType]]:
    """Write the files, and return the code that reads them and the types that they have.

    `values` is changed to match: it gets None where a file lacks a column, and the column of partition directories.
    """
    size = len(values["k"])
    is_one_file = format in ("items", "from_arrow")
    cuts = [] if is_one_file else sorted(chance.choices([0, size, *range(size)], k=chance.randint(0, 3)))

    is_columnar = format in ("parquet", "arrow")
    partition = f"p{directory.name.removeprefix('table')}"
    labels = None
    if is_columnar and chance.random() < 0.3:
        labels = chance.choice([[-1, 1, 10, 2], [0, None, None, None], ["a", "a", "ab", "b"]])  # In order as paths.
        values[partition] = []

    # A writer that infers its types has none for a blank column, nor for an empty input.
    if chance.random() < 0.6:
        types = types | {name: pa.null() for name in types if all(value is None for value in values[name])}

    file_types: dict[str, pa.DataType] = {}
    for index, (start, end) in enumerate(zip([0, *cuts], [*cuts, size], strict=True)):
        names = list(types)
        if is_columnar and cuts and index != 1 and chance.random() < 0.25:
            # The order of the columns stays.
            missing = names.pop(chance.randrange(len(names)) if index else -1)
            values[missing][start:end] = [None] * (end - start)

        path = directory / f"{index}.{format}"
        if labels:
            values[partition] += [labels[index]] * (end - start)
            label = "__HIVE_DEFAULT_PARTITION__" if labels[index] is None else labels[index]
            path = directory / f"{partition}={label}" / path.name
            path.parent.mkdir(exist_ok=True)
        table = pa.table({name: _array(values[name][start:end], types[name]) for name in names})
        schema = write_file(table, path, format, group_rows=chance.choice([3, 8, 1_000]))
        file_types |= dict(zip(schema.names, schema.types, strict=True))
    if labels:
        file_types[partition] = pa.scalar(labels[0]).type

    aliases = {name: str(type) for name, type in types.items() if type != pa.null()}
    code = {
        "parquet": f"jr.read_parquet('{directory}')",
        "arrow": f"jr.read('{directory}', 'arrow')",
        "csv": f"jr.read_csv('{directory}', types={aliases})",
        "json": f"jr.read_json('{directory}')",
        "items": f"jr.from_items(pa.ipc.open_file('{path}').read_all().to_pylist())",
        "from_arrow": f"jr.from_arrow(pa.ipc.open_file('{path}').read_all())",
    }
    return code[format], file_types


def write_file(table: pa.Table, path: Path, format: str, *, group_rows: int) -> pa.Schema:
    """Write one file, and return the schema with which it is read."""
    if format == "parquet":
        pq.write_table(table, path, row_group_size=group_rows)
        return pq.read_schema(path)
    if format == "json":
        path.write_text("".join(f"{json.dumps(row)}\n" for row in table.to_pylist()))
    elif format == "csv":
        # It quotes all text, and leaves the field of a null empty.
        pyarrow.csv.write_csv(table, path)
    else:
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=group_rows)
    return table.schema
