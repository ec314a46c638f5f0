"""Random Dataset pipelines, each with the equivalent SQL for DuckDB.

Every table has the column `_o` in SQL, the position of a record in its dataset. So the order is checked too, and with
it the results of `limit`, `distinct` and `map_groups`.
"""

import csv
import json
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

import jobrunner as jr

Row = dict[str, Any]
_TEXTS = ["", "a", "ab", "b", "é", "z z", "10", "9"]
_ROWS_MAX = 3_000  # A larger join is skipped.


@dataclass
class Table:
    """A dataset, the DuckDB table with its expected records, and the type of each column."""

    dataset: jr.Dataset[Any]
    name: str
    types: dict[str, type]


class Pipelines:
    """A generator of one pipeline, whose input files go to `directory`. Tables are reused, so it is a DAG."""

    def __init__(self, seed: int, directory: Path, *, rows: int = 40) -> None:
        self._chance, self._directory, self._rows = random.Random(seed), directory, rows
        self._database = duckdb.connect(config={"threads": 1})
        self._numbers = count()
        self._tables: list[Table] = []

    def generate(self, steps: int) -> tuple[jr.Dataset[Any], list[Row]]:
        """Return a dataset and its expected records."""
        table = self._source()
        for _ in range(steps):
            self._tables.append(table)
            step = self._chance.choice([*self._STEPS, Pipelines._join, Pipelines._join])
            table = step(self, table)
        return table.dataset, self._records(table)

    def _records(self, table: Table) -> list[Row]:
        rows = self._database.sql(f"SELECT {', '.join(table.types)} FROM {table.name} ORDER BY _o").fetchall()
        return [dict(zip(table.types, row, strict=True)) for row in rows]

    def _table(self, dataset: jr.Dataset[Any], types: dict[str, type], select: str, rest: str, order: str) -> Table:
        name = f"t{next(self._numbers)}"
        self._database.execute(
            f"CREATE TABLE {name} AS SELECT {select}, row_number() OVER (ORDER BY {order}) _o {rest}"
        )
        return Table(dataset, name, types)

    def _size(self, table: Table) -> int:
        return int(self._database.sql(f"SELECT count(*) FROM {table.name}").fetchall()[0][0])

    def _new_column(self) -> str:
        return f"c{next(self._numbers)}"

    def _some_columns(self, table: Table) -> list[str]:
        return self._chance.sample(list(table.types), min(len(table.types), self._chance.choice([1, 1, 2])))

    def _key(self, columns: list[str]) -> Any:
        """Return one of the ways to name a key."""
        if self._chance.random() < 0.3:
            return (
                (lambda row: row[columns[0]]) if len(columns) == 1 else lambda row: tuple(row[one] for one in columns)
            )
        return columns[0] if len(columns) == 1 else columns

    # --- sources ---

    def _source(self) -> Table:
        chance, kind = self._chance, self._chance.choice(["json", "csv", "parquet", "items"])
        types: dict[str, type] = {"k": int, self._new_column(): str, self._new_column(): int}
        nulls = 0 if kind == "csv" else 0.15

        def value(of: type) -> Any:
            number = chance.choice([0, chance.randrange(-3, 9), chance.randrange(self._rows)])
            return None if chance.random() < nulls else chance.choice(_TEXTS) if of is str else number

        size = chance.choice([0, 1, *[self._rows] * 8])
        rows = [{name: value(of) for name, of in types.items()} for _ in range(size)]
        schema = pa.schema([(name, pa.int64() if of is int else pa.string()) for name, of in types.items()])
        numbered = [{**row, "_n": number} for number, row in enumerate(rows)]
        self._database.register("given", pa.Table.from_pylist(numbered, schema.append(pa.field("_n", pa.int64()))))
        dataset = jr.from_items(rows) if kind == "items" else self._files(kind, rows, schema)
        return self._table(dataset, types, ", ".join(types), "FROM given", "_n")

    def _files(self, kind: str, rows: list[Row], schema: Any) -> jr.Dataset[Any]:
        directory = self._directory / f"in{next(self._numbers)}"
        directory.mkdir(parents=True)
        half = len(rows) // 2
        for path, some in ((directory / f"a.{kind}", rows[:half]), (directory / f"b.{kind}", rows[half:])):
            if kind == "json":
                path.write_text("".join(f"{json.dumps(row)}\n" for row in some))
            elif kind == "parquet":
                pq.write_table(pa.Table.from_pylist(some, schema), path)
            else:
                with path.open("w", newline="") as file:
                    csv.writer(file).writerows([schema.names, *(row.values() for row in some)])
        if kind == "csv":
            return jr.read_csv(directory, types={field.name: field.type for field in schema})
        return jr.read_json(directory) if kind == "json" else jr.read_parquet(directory)

    def _other(self) -> Table:
        return self._chance.choice(self._tables) if self._chance.random() < 0.5 else self._source()

    # --- steps ---

    def _number_column(self, table: Table) -> str | None:
        return self._chance.choice([name for name, of in table.types.items() if of is int] or [None])

    def _filter(self, table: Table) -> Table:
        column, bound = self._number_column(table), self._chance.choice([-1, 0, 0, 2, 10**6])
        if column is None:
            return table
        dataset = table.dataset.filter(lambda row: row[column] is None or row[column] > bound)
        rest = f"FROM {table.name} WHERE {column} IS NULL OR {column} > {bound}"
        return self._table(dataset, table.types, ", ".join(table.types), rest, "_o")

    def _map(self, table: Table) -> Table:
        column, new = self._number_column(table), self._new_column()
        if column is None:
            return table

        def in_arrow(batch: Any) -> Any:
            return pa.table(batch).append_column(new, pc.add(batch[column].cast(pa.int64()), 1))

        def in_python(row: Row) -> Row:
            return {**row, new: None if row[column] is None else row[column] + 1}

        is_arrow = self._chance.random() < 0.4
        dataset = table.dataset.map_batches(in_arrow, batch_size=7) if is_arrow else table.dataset.map(in_python)
        select = f"{', '.join(table.types)}, {column} + 1 {new}"
        return self._table(dataset, table.types | {new: int}, select, f"FROM {table.name}", "_o")

    def _flat_map(self, table: Table) -> Table:
        new = self._new_column()

        def twice(row: Row) -> Iterator[Row]:
            for number in range(2):
                row[new] = number  # The same object both times.
                yield row

        rest = f"FROM {table.name}, range(2) copies({new})"
        select = f"{', '.join(table.types)}, {new}"
        return self._table(table.dataset.flat_map(twice), table.types | {new: int}, select, rest, f"_o, {new}")

    def _union(self, table: Table) -> Table:
        other = self._other()
        sources = {
            name: next((one for one, kind in other.types.items() if kind is of), None)
            for name, of in table.types.items()
        }
        renamed = other.dataset.map(lambda row: {name: source and row[source] for name, source in sources.items()})
        theirs = ", ".join(source or "NULL" for source in sources.values())
        ours = ", ".join(table.types)
        rest = f"FROM (SELECT {ours}, 0 side, _o FROM {table.name} UNION ALL SELECT {theirs}, 1, _o FROM {other.name})"
        return self._table(table.dataset.union(renamed), table.types, ours, rest, "side, _o")

    def _aggregate(self, table: Table) -> Table:
        keys, number, anything = self._some_columns(table), self._number_column(table), self._some_columns(table)[0]
        choices: list[tuple[Any, str, type]] = [
            (jr.Count(), "count(*)", int),
            (jr.Distinct(anything), f"count(DISTINCT {anything})", int),
            (jr.Min(anything), f"min({anything})", table.types[anything]),
            (jr.Max(anything), f"max({anything})", table.types[anything]),
        ]
        if number is not None:
            choices.append((jr.Sum(number), f"sum({number})::BIGINT", int))
            choices.append((jr.Mean(number), f"sum({number})::DOUBLE / count({number})", float))
        chosen = {self._new_column(): one for one in self._chance.sample(choices, self._chance.randint(1, 3))}
        dataset = table.dataset.groupby(keys).aggregate(**{name: one[0] for name, one in chosen.items()})
        types = {key: table.types[key] for key in keys} | {name: one[2] for name, one in chosen.items()}
        select = ", ".join([*keys, *(f"{one[1]} {name}" for name, one in chosen.items())])
        return self._table(dataset, types, select, f"FROM {table.name} GROUP BY {', '.join(keys)}", _by_key(keys))

    def _map_groups(self, table: Table) -> Table:
        keys, new = self._some_columns(table), self._new_column()
        order = self._chance.choice([[], self._some_columns(table)])

        def numbered(key: Any, rows: Iterator[Row]) -> Iterator[Row]:
            return ({**row, new: number} for number, row in enumerate(rows, 1))

        dataset = table.dataset.groupby(self._key(keys)).map_groups(numbered, self._key(order) if order else None)
        within = ", ".join([*(f"{one} NULLS LAST" for one in order), "_o"])
        select = f"{', '.join(table.types)}, row_number() OVER (PARTITION BY {', '.join(keys)} ORDER BY {within}) {new}"
        return self._table(
            dataset, table.types | {new: int}, select, f"FROM {table.name}", f"{_by_key(keys)}, {within}"
        )

    def _distinct(self, table: Table) -> Table:
        keys = self._chance.choice([[], self._some_columns(table)])
        dataset = table.dataset.distinct(self._key(keys) if keys else None)
        keys = keys or sorted(table.types)
        rest = f"FROM {table.name} WHERE _o IN (SELECT min(_o) FROM {table.name} GROUP BY {', '.join(keys)})"
        return self._table(dataset, table.types, ", ".join(table.types), rest, _by_key(keys))

    def _sort(self, table: Table) -> Table:
        keys = self._some_columns(table)
        down = [self._chance.random() < 0.5 for _ in keys]
        dataset = (
            table.dataset.sort(self._key(keys), down[0]) if len(set(down)) == 1 else table.dataset.sort(keys, down)
        )
        order = ", ".join(f"{key} {'DESC' * one} NULLS LAST" for key, one in zip(keys, down, strict=True))
        table = self._table(dataset, table.types, ", ".join(table.types), f"FROM {table.name}", f"{order}, _o")
        return self._limit(table) if self._chance.random() < 0.3 else table

    def _limit(self, table: Table) -> Table:
        size = self._chance.choice([0, 3, 3, 20, 20, 20])
        rest = f"FROM {table.name} WHERE _o <= {size}"
        return self._table(table.dataset.limit(size), table.types, ", ".join(table.types), rest, "_o")

    def _join(self, left: Table) -> Table:
        chance, right, on = self._chance, self._other(), self._some_columns(left)
        right_on = [
            chance.choice([name for name, of in right.types.items() if of is left.types[one]] or [""]) for one in on
        ]
        if "" in right_on or len(set(right_on)) < len(on) or self._size(left) * self._size(right) > 20 * _ROWS_MAX:
            return left
        how: Any = chance.choice(["inner", "left", "outer"])
        shared = [one for one, other in zip(on, right_on, strict=True) if one == other]
        suffix = f"_{next(self._numbers)}" if left.types.keys() & right.types.keys() - {*shared} else None
        added = {
            name: f"{name}{suffix * (name in left.types) if suffix else ''}"
            for name in right.types
            if name not in shared
        }
        broadcast = chance.random() < 0.5
        fields: Any = {"left_fields": list(left.types), "right_fields": list(right.types)}
        if self._size(left) and self._size(right):  # Only the fields of an empty side may be unknown.
            fields = {}
        dataset = left.dataset.join(right.dataset, on, right_on, how, broadcast=broadcast, suffix=suffix, **fields)
        types = left.types | {new: right.types[name] for name, new in added.items()}
        select = [f"coalesce(l.{one}, r.{one}) {one}" if one in shared else f"l.{one} {one}" for one in left.types]
        select += [f"r.{name} {new}" for name, new in added.items()]
        condition = " AND ".join(f"l.{one} = r.{other}" for one, other in zip(on, right_on, strict=True))
        rest = f"FROM {left.name} l {'FULL' if how == 'outer' else how} JOIN {right.name} r ON {condition}"
        order = "l._o, r._o" if broadcast and how != "outer" else _shuffled_join_order(on, right_on)
        joined = self._table(dataset, types, ", ".join(select), rest, order)
        return joined if self._size(joined) <= _ROWS_MAX else left

    _STEPS: tuple[Callable[["Pipelines", Table], Table], ...] = (
        _filter, _map, _flat_map, _union, _aggregate, _map_groups, _distinct, _sort, _limit,
    )  # fmt: skip


def _by_key(keys: list[str]) -> str:
    return ", ".join(f"{key} NULLS FIRST" for key in keys)


def _shuffled_join_order(on: list[str], right_on: list[str]) -> str:
    """Order by key, then by left and right record. Records with null keys come last, the right ones first."""
    keys = [f"coalesce(l.{one}, r.{other})" for one, other in zip(on, right_on, strict=True)]
    is_null = " OR ".join(f"{key} IS NULL" for key in keys)
    by_key = ", ".join(f"CASE WHEN {is_null} THEN NULL ELSE {key} END" for key in keys)
    return f"({is_null}), {by_key}, l._o NULLS FIRST, r._o"
