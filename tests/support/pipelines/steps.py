"""Random pipelines, as lines of Python and as tables in DuckDB.

Every table in DuckDB has the column `_o`, the position of a row in its dataset. So the order is checked too, and with
it the results of `limit`, `distinct` and `map_groups`.
"""

import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count

import duckdb
import pyarrow as pa

from jobrunner.protocol.client import EDGES_MAX
from tests.support.pipelines.expressions import (
    NUMBERS,
    Expressions,
    Term,
    Unsuitable,
    as_float,
    compared,
    in_range,
    type_code,
)
from tests.support.pipelines.scripts import IDENTITY, Line, Pipeline, positions_of_sample
from tests.support.pipelines.tables import (
    BOOL,
    DAY,
    DURATION,
    INT,
    RATING,
    ROUNDED,
    ROUNDED_RATING,
    Column,
    Kind,
    Row,
    Source,
    Tables,
    is_unstable,
    list_kind,
    python_value,
)

# Consecutive seeds share their tables.
SEEDS_PER_GROUP = 50

_TABLES_PER_GROUP = 12
_ROWS_MAX = 1_000
_COLUMNS_MAX = 24
_ATTEMPTS_MAX = 40
_KEYS = (*NUMBERS, "text", "bool", "date", "timestamp", "duration")
_ORDERED_REDUCERS = ("First", "Collect")
_REDUCERS = ("rows", "Count", "CountDistinct", "Min", "Max", "Sum", "Sum", "Mean", "Std", "Quantile", "TopK")
_REDUCERS += _ORDERED_REDUCERS
_AGGREGATE_CALL = re.compile(r"\b(count|sum|Min|Max)\([\w*]+\)( FILTER \(NOT isnan\(\w+\)\))?")


@dataclass(frozen=True)
class Relation:
    """A dataset. `name` is its variable in the script, and `table` has its rows in DuckDB."""

    name: str
    table: str
    columns: dict[str, Column]
    size: int
    lines: tuple[Line, ...]
    has_schema: bool  # If false, it may still have one.
    is_ordered: bool = True  # False while the order depends on the planner's choice of a broadcast.
    may_fail: bool = False
    must_fail: bool = False  # If this is the last step.
    is_last: bool = False

    @property
    def names(self) -> str:
        return ", ".join(self.columns)


def generate(seed: int, tables: Tables, *, steps: int | None = None, allows_failure: bool = True) -> Pipeline:
    """Return the pipeline of a seed. Raises Difference if a `sample`, which runs at once, is wrong."""
    tables.database.execute("CREATE OR REPLACE SCHEMA steps")
    try:
        return _Generator(seed, tables, allows_failure=allows_failure).pipeline(steps)
    finally:
        tables.database.execute("DROP SCHEMA steps CASCADE")


class _Generator:
    def __init__(self, seed: int, tables: Tables, *, allows_failure: bool) -> None:
        self._seed = seed
        self._chance = random.Random(seed)
        self._tables = tables
        self._database = tables.database
        self._allows_failure = allows_failure
        self._numbers = count()
        self._earlier: list[Relation] = []
        self._sources: dict[str, Source] = {}  # By variable.

    def pipeline(self, steps: int | None) -> Pipeline:
        relation = self._source()
        steps = steps or self._chance.randint(1, 4)
        for _ in range(_ATTEMPTS_MAX):
            if len(self._earlier) == steps or relation.is_last:
                break
            try:
                result = self._chance.choice(_STEPS)(self, relation)
            except Unsuitable:
                continue

            # Without rows, little is tested.
            if result.size or not relation.size or self._chance.random() < 0.15:
                self._earlier.append(relation)
                relation = result
        return self._finished(relation)

    def _finished(self, relation: Relation) -> Pipeline:
        rows: list[Row] = []
        for values in self._database.execute(f"SELECT {relation.names} FROM {relation.table} ORDER BY _o").fetchall():
            pairs = zip(relation.columns.items(), values, strict=True)
            rows.append({name: python_value(value, column.kind) for (name, column), value in pairs})
        sources = [self._sources[line.name] for line in relation.lines if line.name in self._sources]
        return Pipeline(
            lines=relation.lines,
            tables="\n".join(dict.fromkeys(source.description for source in sources)),
            columns=relation.columns,
            rows=rows,
            has_schema=relation.has_schema,
            is_ordered=relation.is_ordered,
            may_fail=relation.may_fail,
            must_fail=relation.must_fail,
        )

    # --- building blocks ---

    def _derive(
        self,
        parent: Relation,
        call: str,
        columns: dict[str, Column],
        *,
        select: str = "",
        rest: str = "",
        order: str = "_o",
        other: Relation | None = None,
        python_call: str = "",
    ) -> Relation:
        """Apply `call` to a dataset, and the query to its table. `python_call` is for datasets without a schema."""
        if len(columns) > _COLUMNS_MAX:
            raise Unsuitable

        name = f"d{next(self._numbers)}"
        query = f"SELECT {select or ', '.join(columns)}, row_number() OVER (ORDER BY {order}) _o"
        try:
            created = self._database.execute(f"CREATE TABLE steps.{name} AS {query} {rest or f'FROM {parent.table}'}")
        except duckdb.OutOfRangeException:  # A sum beyond 128 bits.
            raise Unsuitable from None
        (size,) = created.fetchall()[0]
        if size > _ROWS_MAX:
            raise Unsuitable

        parents = [parent] if other is None else [parent, other]
        has_schema = all(one.has_schema for one in parents)
        python_call = python_call or call
        if not has_schema:
            call = python_call
        if self._chance.random() < 0.2:
            python_call += IDENTITY
        line = Line(name, f"{parent.name}.{call}", f"{parent.name}.{python_call}")

        return Relation(
            name=name,
            table=f"steps.{name}",
            columns=columns,
            size=size,
            lines=(*dict.fromkeys(line for one in parents for line in one.lines), line),
            has_schema=has_schema,
            is_ordered=all(one.is_ordered for one in parents),
            may_fail=any(one.may_fail for one in parents),
        )

    def _expressions(self, relation: Relation) -> Expressions:
        return Expressions(self._chance, relation.table, relation.columns, self._numbers)

    def _evaluated(self, expressions: Expressions, terms: Sequence[Term], result: Relation) -> Relation:
        """Record whether the expressions of a step fail. Most such steps are dropped, since they hide all else."""
        may_fail = " OR ".join(f"({term.may_fail})" for term in terms)
        must_fail = " OR ".join(f"({term.must_fail})" for term in terms)
        conditions = [may_fail or "false", must_fail or "false", expressions.unspecified]
        if all(set(condition.split(" OR ")) <= {"false", "(false)"} for condition in conditions):
            return result
        selected = ", ".join(f"bool_or({condition})" for condition in conditions)
        may, must, is_unspecified = self._database.execute(f"SELECT {selected} FROM {expressions.rows}").fetchall()[0]
        if is_unspecified or (may and not (self._allows_failure and self._chance.random() < 0.3)):
            raise Unsuitable
        if not may:
            return result
        is_last = result.is_last or self._chance.random() < 0.5
        return replace(result, may_fail=True, must_fail=bool(must), is_last=is_last)

    def _new_name(self) -> str:
        return f"n{next(self._numbers)}"

    def _pick(self, relation: Relation, is_wanted: Callable[[Kind], object] = lambda kind: True) -> list[str]:
        """Return one or two names of columns."""
        names = [name for name, column in relation.columns.items() if is_wanted(column.kind)]
        if not names:
            raise Unsuitable
        return self._chance.sample(names, min(len(names), self._chance.choice([1, 1, 2])))

    def _key(self, relation: Relation, expressions: Expressions) -> tuple[str, list[Term]]:
        """Return the code of a key, in one of the ways to write it, and its parts."""
        style = self._chance.random()
        if style < 0.2:
            term = expressions.term(self._chance.randint(1, 2), *_KEYS)
            return term.code, [term]
        names = self._pick(relation, lambda kind: kind.is_key)
        terms = [expressions.column(name) for name in names]
        if style < 0.4:
            return _key_function(names), terms
        if len(names) == 1 and style < 0.9:
            return repr(names[0]), terms
        return repr(names), terms

    def _need_order(self, relation: Relation) -> None:
        if not relation.is_ordered:
            raise Unsuitable

    # --- sources ---

    def _source(self) -> Relation:
        group = self._seed // SEEDS_PER_GROUP
        source = self._tables.source(group * _TABLES_PER_GROUP + self._chance.randrange(_TABLES_PER_GROUP))
        name = f"d{next(self._numbers)}"
        self._sources[name] = source
        is_converted = len(self._sources) == 1 or self._chance.random() < 0.7
        line = Line(name, source.code, source.code + IDENTITY * is_converted)
        return Relation(name, source.table, source.columns, source.size, (line,), source.has_schema)

    def _other(self, relation: Relation) -> Relation:
        if self._chance.random() < 0.4:
            return self._chance.choice([*self._earlier, relation])
        other = self._source()
        if self._chance.random() < 0.4:
            other = self._chance.choice([_Generator._filter, _Generator._aggregate, _Generator._select])(self, other)
        if other.is_last:
            raise Unsuitable
        return other

    # --- columns and rows ---

    def _filter(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        return self._where(relation, expressions, expressions.term(self._chance.choice([1, 1, 2, 3]), "bool"))

    def _movable_filter(self, relation: Relation) -> Relation:
        """Filter the result of an operation that the planner may move a condition through."""
        step = self._chance.choice(_CROSSED_STEPS)
        relation = step(self, relation)
        if relation.is_last:
            return relation
        expressions = self._expressions(relation)
        return self._where(relation, expressions, expressions.alternatives())

    def _where(self, relation: Relation, expressions: Expressions, condition: Term) -> Relation:
        rest = f"FROM {expressions.rows} WHERE {condition.sql}"
        result = self._derive(relation, f"filter({condition.code})", relation.columns, rest=rest)
        return self._evaluated(expressions, [condition], result)

    def _guarded_division(self, relation: Relation) -> Relation:
        """Divide by a column after a filter has removed its zeros. The planner must keep the two in this order."""
        name = self._pick(relation, lambda kind: kind == INT)[0]
        rest = f"FROM {relation.table} WHERE {name} != 0"
        guarded = self._derive(relation, f"filter(col({name!r}) != 0)", relation.columns, rest=rest)
        rest = f"FROM {guarded.table} WHERE {name} BETWEEN 1 AND 6"
        return self._derive(guarded, f"filter(6 // col({name!r}) > 0)", relation.columns, rest=rest)

    def _float32_filter(self, relation: Relation) -> Relation:
        """Compare with a constant that only a float32 column rounds."""
        names = [name for name, column in relation.columns.items() if column.type == pa.float32()]
        if not names:
            raise Unsuitable
        name = self._chance.choice(names)
        test = self._chance.choice([" == {0}", ".is_in([{0}])", ".is_between({0}, {0})"])
        typed, python = (f"filter(col({name!r}){test.format(value)})" for value in (RATING, ROUNDED_RATING))
        rest = f"FROM {relation.table} WHERE {name} = '{ROUNDED_RATING}'::DOUBLE"
        return self._derive(relation, typed, relation.columns, rest=rest, python_call=python)

    def _with_columns(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        terms = {}
        for _ in range(self._chance.randint(1, 3)):
            name = self._chance.choice([self._new_name(), self._new_name(), self._pick(relation)[0]])
            terms[name] = expressions.term(self._chance.randint(1, 3))
        arguments = ", ".join(f"{name}={term.code}" for name, term in terms.items())
        kept = {name: expressions.column(name) for name in relation.columns}
        result = self._project(relation, f"with_columns({arguments})", kept | terms, expressions)
        return self._evaluated(expressions, list(terms.values()), result)

    def _select(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        names = self._chance.sample(list(relation.columns), self._chance.randint(1, len(relation.columns)))
        terms = {
            self._new_name(): expressions.term(self._chance.randint(0, 2)) for _ in range(self._chance.randint(0, 2))
        }
        arguments = ", ".join([*map(repr, names), *(f"{name}={term.code}" for name, term in terms.items())])
        kept = {name: expressions.column(name) for name in names}
        result = self._project(relation, f"select({arguments})", kept | terms, expressions)
        return self._evaluated(expressions, list(terms.values()), result)

    def _drop(self, relation: Relation) -> Relation:
        dropped = self._pick(relation)
        columns = {name: column for name, column in relation.columns.items() if name not in dropped}
        if not columns:
            raise Unsuitable
        return self._derive(relation, f"drop({', '.join(map(repr, dropped))})", columns)

    def _rename(self, relation: Relation) -> Relation:
        old = self._pick(relation)
        # Two columns swap their names.
        new = old[::-1] if len(old) == 2 else [self._new_name()]
        names = dict(zip(old, new, strict=True))
        expressions = self._expressions(relation)
        terms = {names.get(name, name): expressions.column(name) for name in relation.columns}
        return self._project(relation, f"rename({names})", terms, expressions)

    def _project(self, relation: Relation, call: str, terms: dict[str, Term], expressions: Expressions) -> Relation:
        columns = {name: Column(term.kind, term.type) for name, term in terms.items()}
        select = ", ".join(f"given.{term.sql} AS {name}" for name, term in terms.items())
        return self._derive(relation, call, columns, select=select, rest=f"FROM {expressions.rows} given")

    def _explode(self, relation: Relation) -> Relation:
        name = self._pick(relation, lambda kind: kind.element)[0]
        column = relation.columns[name]
        element = Column(column.kind.element, column.type and column.type.value_type)
        item = f"unnest({name})" + "::HUGEINT" * (element.kind == INT)
        rest = f"FROM (SELECT * REPLACE ({item} AS {name}), generate_subscripts({name}, 1) _i FROM {relation.table})"
        columns = relation.columns | {name: element}
        return self._derive(relation, f"explode({name!r})", columns, rest=rest, order="_o, _i")

    def _sample(self, relation: Relation) -> Relation:
        """Run the pipeline so far to learn which rows it samples. Later steps and other runs must get the same."""
        self._need_order(relation)
        if relation.may_fail:
            raise Unsuitable
        fraction = self._chance.choice([0, 0.3, 0.5, 0.8, 1])
        result = self._derive(relation, f"sample({fraction}, seed={self._chance.randrange(3)})", relation.columns)
        positions = positions_of_sample(self._finished(result), fraction)
        numbered = ", ".join(f"({old + 1}, {new})" for new, old in enumerate([-1, *positions]))
        self._database.execute(f"""
            CREATE OR REPLACE TABLE {result.table} AS SELECT {result.names}, new _o
            FROM {relation.table} JOIN (VALUES {numbered}) kept(old, new) ON _o = old""")
        return replace(result, size=len(positions))

    def _limit(self, relation: Relation) -> Relation:
        self._need_order(relation)
        size = self._chance.choice([0, 1, 3, 3, 20, 20, 20])
        offset = self._chance.choice([0, 0, 0, 2])
        rest = f"FROM {relation.table} WHERE _o - {offset} BETWEEN 1 AND {size}"
        return self._derive(relation, f"limit({size}, offset={offset})", relation.columns, rest=rest)

    def _union(self, relation: Relation) -> Relation:
        other = self._other(relation)
        expressions = self._expressions(other)
        terms = {}
        columns = {}
        for name, column in relation.columns.items():
            matches = [one for one, theirs in other.columns.items() if theirs.kind == column.kind]
            if matches:
                terms[name] = expressions.column(name if name in matches else self._chance.choice(matches))
                columns[name] = _united(column, other.columns[terms[name].sql])
        if not terms:
            raise Unsuitable
        if list(columns) != list(relation.columns):
            kept = {name: relation.columns[name] for name in columns}
            relation = self._derive(relation, f"select({', '.join(map(repr, kept))})", kept)
        if [term.sql for term in terms.values()] != list(other.columns) or list(terms) != list(other.columns):
            arguments = ", ".join(f"{name}={term.code}" for name, term in terms.items())
            other = self._project(other, f"select({arguments})", terms, expressions)
        rest = f"FROM (SELECT *, 0 side FROM {relation.table} UNION ALL SELECT *, 1 FROM {other.table})"
        return self._derive(relation, f"union({other.name})", columns, rest=rest, order="side, _o", other=other)

    def _long_union(self, relation: Relation) -> Relation:
        """Unite more datasets than one stage can read."""
        # It is slow.
        if relation.size > 30 or self._chance.random() < 0.7:
            raise Unsuitable
        expressions = self._expressions(relation)
        parts = [relation, self._where(relation, expressions, expressions.alternatives())]
        chosen = self._chance.choices(parts, k=self._chance.choice([6, EDGES_MAX, EDGES_MAX + 2]))
        # It tells the copies of a row apart.
        side = self._new_name()
        calls = [f"with_columns({side}=jr.lit(0))"]
        tables = [f"SELECT *, 0::HUGEINT {side} FROM {relation.table}"]
        for number, part in enumerate(chosen, 1):
            calls.append(f"union({part.name}.with_columns({side}=jr.lit({number})))")
            tables.append(f"SELECT *, {number} FROM {part.table}")
        columns = relation.columns | {side: Column(INT)}
        rest = f"FROM ({' UNION ALL '.join(tables)})"
        united = self._derive(relation, ".".join(calls), columns, rest=rest, order=f"{side}, _o", other=parts[1])
        return self._chance.choice(_ORDERED_STEPS)(self, united)

    # --- functions ---

    def _filter_function(self, relation: Relation) -> Relation:
        name = self._pick(relation)[0]
        code, sql = f"row[{name!r}] is not None", f"{name} IS NOT NULL"
        if relation.columns[name].kind.family == "int":
            bound = self._chance.choice([-1, 0, 2])
            code, sql = f"row[{name!r}] is None or row[{name!r}] > {bound}", f"{name} IS NULL OR {name} > {bound}"
        rest = f"FROM {relation.table} WHERE {sql}"
        return self._derive(relation, f"filter(lambda row: {code})", relation.columns, rest=rest)

    def _map(self, relation: Relation) -> Relation:
        name = self._pick(relation)[0]
        new = self._new_name()
        call = f"map(lambda row: row | {{{new!r}: row[{name!r}] is None}}"
        if all(column.kind.family in _KEYS for column in relation.columns.values()) and self._chance.random() < 0.4:
            flags = f"pa.table(batch)[{name!r}].is_null()"
            call = f"map_batches(lambda batch: pa.table(batch).append_column({new!r}, {flags}), batch_size=7"
        return self._call(relation, call, {new: Column(BOOL)}, select=f"{relation.names}, {name} IS NULL AS {new}")

    def _flat_map(self, relation: Relation) -> Relation:
        new = self._new_name()
        call = f"flat_map(lambda row: (row.update({new}=n) or row for n in range(2))"  # The same object both times.
        select = f"{relation.names}, copy::HUGEINT AS {new}"
        rest = f"FROM {relation.table}, range(2) copies(copy)"
        return self._call(relation, call, {new: Column(INT)}, select=select, rest=rest, order="_o, copy")

    def _map_groups(self, relation: Relation) -> Relation:
        self._need_order(relation)
        expressions = self._expressions(relation)
        key, terms = self._key(relation, expressions)
        new = self._new_name()
        call = f"groupby({key}).map_groups(lambda key, rows: (row | {{{new!r}: n}} for n, row in enumerate(rows, 1))"

        within = "_o"
        sorting: list[Term] = []
        if self._chance.random() < 0.5:
            sort_by, sorting = self._key(relation, expressions)
            descending, within = self._directions(sort_by, sorting)
            call += f", sort_by={sort_by}, descending={descending}"

        number = f"row_number() OVER (PARTITION BY {_listed(terms)} ORDER BY {within})::HUGEINT AS {new}"
        result = self._call(
            relation,
            call,
            {new: Column(INT)},
            select=f"{relation.names}, {number}",
            rest=f"FROM {expressions.rows}",
            order=f"{_by_key(terms)}, {within}",
        )
        return self._evaluated(expressions, terms + sorting, result)

    def _call(self, relation: Relation, open_call: str, added: dict[str, Column], **query: str) -> Relation:
        """Finish the call of a function that adds columns, half of the time with `schema=`."""
        columns = relation.columns | added
        types = {name: column.type or column.kind.widest for name, column in columns.items()}
        has_schema = self._chance.random() < 0.6 and not any(map(is_unstable, types.values()))
        if has_schema:
            fields = ", ".join(f"({name!r}, {type_code(type)})" for name, type in types.items())
            open_call += f", schema=pa.schema([{fields}])"
            columns = {name: Column(column.kind, types[name]) for name, column in columns.items()}
        else:
            columns = {name: Column(column.kind) for name, column in columns.items()}
        return replace(self._derive(relation, f"{open_call})", columns, **query), has_schema=has_schema)

    # --- shuffles ---

    def _directions(self, key: str, terms: list[Term]) -> tuple[bool | list[bool], str]:
        """Return the argument `descending`, and the order in SQL."""
        directions = [self._chance.random() < 0.5] * len(terms)
        descending: bool | list[bool] = directions[0]
        if key.startswith("[") and self._chance.random() < 0.6:
            directions = descending = [self._chance.random() < 0.5 for _ in terms]
        parts = [f"{term.sql} {'DESC' * one} NULLS LAST" for term, one in zip(terms, directions, strict=True)]
        return descending, ", ".join([*parts, "_o"])

    def _sort(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        key, terms = self._key(relation, expressions)
        descending, order = self._directions(key, terms)
        call = f"sort({key}, descending={descending})"
        result = self._derive(relation, call, relation.columns, rest=f"FROM {expressions.rows}", order=order)
        result = self._evaluated(expressions, terms, result)
        if not result.is_last and self._chance.random() < 0.4:
            return self._limit(result)
        return result

    def _postponed_sort(self, relation: Relation) -> Relation:
        """Sort before an operation that must keep the order."""
        relation = self._sort(relation)
        if relation.is_last:
            return relation
        return self._chance.choice(_ORDERED_STEPS)(self, relation)

    def _distinct(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        if all(column.kind.is_key for column in relation.columns.values()) and self._chance.random() < 0.4:
            key = ""
            terms = [expressions.column(name) for name in sorted(relation.columns)]
        else:
            self._need_order(relation)
            key, terms = self._key(relation, expressions)
        rest = f"FROM (FROM {expressions.rows} QUALIFY _o = min(_o) OVER (PARTITION BY {_listed(terms)}))"
        result = self._derive(relation, f"distinct({key})", relation.columns, rest=rest, order=_by_key(terms))
        return self._evaluated(expressions, terms, replace(result, is_ordered=True))

    def _aggregate(self, relation: Relation) -> Relation:
        expressions = self._expressions(relation)
        key = ""
        keys: list[Term] = []
        if self._chance.random() < 0.8:
            key, keys = self._key(relation, expressions)
        is_function = key.startswith("lambda")
        if is_function and len(keys) > 1:
            raise Unsuitable

        operands: list[Term] = []
        reducers = self._chance.choices(_REDUCERS, k=self._chance.randint(1, 3))
        if set(reducers) & set(_ORDERED_REDUCERS):
            self._need_order(relation)
        results = {self._new_name(): self._reducer(reducer, expressions, operands) for reducer in reducers}
        call = f"aggregate({', '.join(f'{name}={term.code}' for name, term in results.items())})"

        names = [term.sql for term in keys]
        if is_function or (keys and names[0] not in relation.columns):
            names = [self._new_name()]
            call += f".rename({{'key': {names[0]!r}}})"
        terms = dict(zip(names, keys, strict=True)) | results
        columns = {name: Column(term.kind, None if is_function else term.type) for name, term in terms.items()}

        select = ", ".join(f"{term.sql} AS {name}" for name, term in terms.items())
        rest = f"FROM {expressions.rows}"
        if keys:
            call = f"groupby({key}).{call}"
            rest += f" GROUP BY {_listed(keys)}"
        result = self._derive(relation, call, columns, select=select, rest=rest, order=_by_key(keys) or "count(*)")
        result = replace(result, is_ordered=True, has_schema=result.has_schema and not is_function)

        sums = [name for name, term in results.items() if term.code.startswith("jr.Sum") and term.kind != ROUNDED]
        for name in sums:
            overflows = f"SELECT 1 FROM {result.table} WHERE NOT {in_range(name, columns[name].kind)}"
            # The sum must be exact, or fail.
            if self._database.execute(overflows).fetchall():
                if not self._allows_failure:
                    raise Unsuitable
                result = replace(result, may_fail=True, is_last=True)
        return self._evaluated(expressions, keys + operands, result)

    def _reducer(self, reducer: str, expressions: Expressions, operands: list[Term]) -> Term:
        """Return a reducer as a term, and add what it reads to `operands`."""
        if reducer == "rows":
            return Term("jr.Count()", "count(*)::HUGEINT", INT, pa.int64())

        families = {"Count": (), "First": (), "Sum": (*NUMBERS, "duration")}
        families |= dict.fromkeys(("Mean", "Std", "Quantile"), NUMBERS)
        operand = expressions.term(self._chance.choice([0, 0, 1, 2]), *families.get(reducer, _KEYS))
        operands.append(operand)
        value = operand.sql
        argument = repr(value) if operand.code == f"col({value!r})" else operand.code
        code = f"jr.{reducer}({argument})"
        is_float = operand.kind.family == "float"

        if reducer == "Count":
            return Term(code, f"count({value})::HUGEINT", INT, pa.int64())
        if reducer == "CountDistinct":
            return Term(code, f"count(DISTINCT {value})::HUGEINT", INT, pa.int64())
        if reducer in ("Min", "Max"):
            sql = f"{reducer}({value})"
            if is_float:
                sql = f"coalesce({sql} FILTER (NOT isnan({value})), {sql})"
            return Term(code, sql, operand.kind)
        if reducer == "First":
            return Term(code, f"first({value} ORDER BY _o)", operand.kind, operand.type)
        if reducer == "Collect":
            return Term(code, f"coalesce(list({value} ORDER BY _o), [])", list_kind(operand.kind))
        if reducer == "TopK":
            largest = f"list({value} ORDER BY {value} DESC)"
            lists = [f"{largest} FILTER (NOT isnan({value}))"] * is_float + [f"{largest} FILTER ({value} IS NOT NULL)"]
            return Term(f"jr.TopK(2, {argument})", f"coalesce({', '.join(lists)}, [])[:2]", list_kind(operand.kind))

        # The sum must fit a type that counts nanoseconds.
        if operand.kind == DURATION:
            expressions.unspecified += f" OR abs({value}) > {100 * DAY}"

        # Large values could cancel out, and leave a rounding error.
        if is_float or reducer in ("Quantile", "Std"):
            size = f"abs({as_float(operand)})"
            expressions.unspecified += f" OR {size} > 1e6 AND (isfinite({size}) OR {reducer in ('Quantile', 'Std')})"

        if reducer == "Std":
            return Term(code, f"stddev({as_float(operand)})", ROUNDED, pa.float64())
        if reducer == "Quantile":
            share = self._chance.choice([0, 0.25, 0.5, 0.9, 1])
            sql = f"quantile_cont({as_float(operand)}, {share})"
            return Term(f"jr.Quantile({argument}, {share})", sql, ROUNDED, pa.float64())

        total = Term(code, f"sum({value})", operand.kind)
        if reducer == "Mean":
            return Term(code, f"{as_float(total)} / count({value})", ROUNDED, pa.float64())
        if is_float:
            return replace(total, kind=ROUNDED)
        if operand.kind.family == "int":
            return replace(total, kind=INT)
        return total

    def _windows(self, relation: Relation) -> Relation:
        """Add a few windows, often with the same keys, in one or two calls, with filters before and after them."""
        if self._chance.random() < 0.3:
            relation = self._filter(relation)

        keys = self._pick(relation, lambda kind: kind.is_key)
        order = self._pick(relation, lambda kind: kind.is_key)
        for _ in range(self._chance.randint(1, 2)):
            if not relation.is_last:
                relation = self._with_windows(relation, keys=keys, order=order)
            if not relation.is_last and self._chance.random() < 0.5:
                names = [self._chance.choice([*keys, *order, list(relation.columns)[-1]])]
                expressions = self._expressions(
                    replace(relation, columns={name: relation.columns[name] for name in names})
                )
                relation = self._where(relation, expressions, expressions.alternatives())
        return relation

    def _with_windows(self, relation: Relation, *, keys: list[str], order: list[str]) -> Relation:
        if any(is_unstable(column.type or column.kind.widest) for column in relation.columns.values()):
            raise Unsuitable

        expressions = self._expressions(relation)
        operands: list[Term] = []
        windows = {
            self._new_name(): self._window(relation, expressions, operands, keys=keys, order=order)
            for _ in range(self._chance.randint(1, 3))
        }
        call = f"with_columns({', '.join(f'{name}={term.code}' for name, term in windows.items())})"
        result = self._derive(
            relation,
            call,
            relation.columns | {name: Column(term.kind) for name, term in windows.items()},
            select=", ".join([relation.names, *(f"{term.sql} AS {name}" for name, term in windows.items())]),
            rest=f"FROM {expressions.rows}",
        )

        for name, term in windows.items():
            overflows = f"SELECT 1 FROM {result.table} WHERE NOT {in_range(name, term.kind)}"
            if term.sql.startswith("sum") and term.kind != ROUNDED and self._database.execute(overflows).fetchall():
                raise Unsuitable
        return self._evaluated(expressions, operands, result)

    def _window(
        self, relation: Relation, expressions: Expressions, operands: list[Term], *, keys: list[str], order: list[str]
    ) -> Term:
        """Return a window as a term, and add what it reads to `operands`."""
        chance = self._chance

        def key_terms(usual: list[str]) -> list[Term]:
            if chance.random() < 0.7:
                return list(map(expressions.column, usual))
            terms = [expressions.term(chance.randint(0, 1), *_KEYS) for _ in range(chance.randint(0, 1))]
            operands.extend(terms)
            return terms

        partition = key_terms(keys)
        arguments = f"[{', '.join(term.code for term in partition)}]"
        clause = f"PARTITION BY {_listed(partition)}" if partition else ""
        function = chance.choice(["row_number", "rank", "dense_rank", "shift", "shift", "cum_sum", "reduce", "reduce"])
        if function == "reduce":
            reducer = self._reducer(
                chance.choice(["rows", "Count", "Sum", "Mean", "Min", "Max"]), expressions, operands
            )
            sql = _AGGREGATE_CALL.sub(rf"\g<0> OVER ({clause})", reducer.sql)
            return replace(reducer, code=f"{reducer.code}.over({arguments})", sql=sql)

        ordering = "_o"
        if sorting := key_terms(order):
            order_by = f"[{', '.join(term.code for term in sorting)}]"
            descending, ordering = self._directions(order_by, sorting)
            arguments += f", order_by={order_by}, descending={descending}"
        if "rank" in function and sorting:
            sql = f"{function}() OVER ({clause} ORDER BY {ordering.removesuffix(', _o')})::HUGEINT"
            return Term(f"jr.{function}().over({arguments})", sql, INT)

        self._need_order(relation)
        clause += f" ORDER BY {ordering}"
        if function == "cum_sum":
            total = self._reducer("Sum", expressions, operands)
            sql = f"{total.sql} OVER ({clause} ROWS UNBOUNDED PRECEDING)"
            return Term(f"({operands[-1].code}).cum_sum().over({arguments})", sql, total.kind)
        if function == "shift":
            value = expressions.column(self._pick(relation)[0])
            distance = chance.choice([1, 1, -1, 0, 2, -3, 20])
            sql = f"{'lag' if distance > 0 else 'lead'}({value.sql}, {abs(distance)}) OVER ({clause})"
            return Term(f"{value.code}.shift({distance}).over({arguments})", sql, value.kind)
        return Term(f"jr.row_number().over({arguments})", f"row_number() OVER ({clause})::HUGEINT", INT)

    def _with_row_index(self, relation: Relation) -> Relation:
        self._need_order(relation)
        name = self._new_name()
        select = f"(_o - 1)::HUGEINT AS {name}, {relation.names}"
        return self._derive(
            relation, f"with_row_index({name!r})", {name: Column(INT)} | relation.columns, select=select
        )

    def _join(self, left: Relation) -> Relation:
        chance = self._chance
        right = self._other(left)
        how = chance.choice(["inner", "inner", "left", "outer", "semi", "anti"])
        broadcast = chance.choice([True, False, None])
        on = self._pick(left, lambda kind: kind.is_key)
        right_on = [self._partner(left, name, right, is_outer=how == "outer") for name in on]
        if len(set(right_on)) < len(on) or left.size * right.size > 20 * _ROWS_MAX:
            raise Unsuitable

        shared = [one for one, other in zip(on, right_on, strict=True) if one == other]
        call = f"join({right.name}, {on}, {right_on}"
        if not left.columns.keys() & right.columns.keys() and chance.random() < 0.4:
            call = f"join({right.name}, {_key_function(on)}, {_key_function(right_on)}"
        call += f", how={how!r}, broadcast={broadcast}"

        columns = dict(left.columns)
        selected = {name: f"l.{name}" for name in left.columns}
        if how not in ("semi", "anti"):
            suffix = f"_{next(self._numbers)}"
            if (left.columns.keys() & right.columns.keys()) - set(shared):
                call += f", suffix={suffix!r}"
            for name, column in right.columns.items():
                if name in shared:
                    columns[name] = _united(left.columns[name], column)
                    selected[name] = f"coalesce(l.{name}, r.{name})"
                else:
                    new = name + suffix * (name in left.columns)
                    columns[new] = column
                    selected[new] = f"r.{name}"

        fields = ""
        # Only a schema shows an empty side's fields.
        if how in ("left", "outer") and not (left.size and right.size):
            fields = f", left_fields={list(left.columns)}, right_fields={list(right.columns)}"

        pairs = [
            (Term("", f"l.{one}", left.columns[one].kind), Term("", f"r.{other}", right.columns[other].kind))
            for one, other in zip(on, right_on, strict=True)
        ]
        condition = " AND ".join(_keys_match(*pair) for pair in pairs)
        result = self._derive(
            left,
            f"{call})",
            columns,
            select=", ".join(f"{sql} AS {name}" for name, sql in selected.items()),
            rest=f"FROM {left.table} l {how.replace('outer', 'full')} JOIN {right.table} r ON {condition}",
            order=_join_order(pairs, how, is_shuffled=not broadcast or how == "outer"),
            other=right,
            python_call=f"{call}{fields})",
        )
        return replace(result, is_ordered=result.is_ordered and (broadcast is not None or how == "outer"))

    def _partner(self, left: Relation, name: str, right: Relation, *, is_outer: bool) -> str:
        """Return a column of `right` that can be joined with a column of `left`."""
        kind = left.columns[name].kind
        names = []
        for other, column in right.columns.items():
            families = {kind.family, column.kind.family}
            are_numbers = families <= {"int", "decimal"} or families == {"int", "float"}
            is_comparable = column.kind.is_key and (are_numbers or (kind.zone and column.kind.zone))
            if column.kind == kind or (is_comparable and other != name and not is_outer):
                names.append(other)
        if not names:
            raise Unsuitable
        if name in names and self._chance.random() < 0.6:
            return name
        return self._chance.choice(names)


def _united(first: Column, second: Column) -> Column:
    if first == second:
        return first
    return Column(first.kind)


def _key_function(names: list[str]) -> str:
    fields = ", ".join(f"row[{name!r}]" for name in names)
    return f"lambda row: ({fields})"


def _listed(terms: list[Term]) -> str:
    return ", ".join(term.sql for term in terms)


def _by_key(terms: list[Term]) -> str:
    return ", ".join(f"{term.sql} NULLS FIRST" for term in terms)


def _keys_match(left: Term, right: Term) -> str:
    # As a key, a NaN equals a NaN, as it does in DuckDB.
    if left.kind == right.kind:
        return f"{left.sql} = {right.sql}"
    return compared(left, "==", right)


def _join_order(pairs: list[tuple[Term, Term]], how: str, *, is_shuffled: bool) -> str:
    """Order by key if shuffled, then by left and right row. Rows with null keys are last, the right side's first."""
    order = "l._o NULLS FIRST"
    if how not in ("semi", "anti"):
        order += ", r._o"
    if not is_shuffled:
        return order
    keys = [left.sql for left, _ in pairs]
    if how == "outer":
        keys = [f"coalesce({left.sql}, {right.sql})" for left, right in pairs]
    is_null = " OR ".join(f"{key} IS NULL" for key in keys)
    by_key = ", ".join(f"CASE WHEN {is_null} THEN NULL ELSE {key} END" for key in keys)
    return f"({is_null}), {by_key}, {order}"


_Step = Callable[[_Generator, Relation], Relation]
_ORDERED_STEPS: list[_Step] = [
    *[_Generator._join] * 4,
    *[_Generator._aggregate, _Generator._distinct, _Generator._explode, _Generator._union, _Generator._with_columns],
    *[_Generator._limit, _Generator._rename, _Generator._sort, _Generator._windows, _Generator._with_row_index],
]
_CROSSED_STEPS = [*_ORDERED_STEPS, *[_Generator._join] * 4]
_STEPS: list[_Step] = [
    *[_Generator._join, _Generator._movable_filter] * 6,
    *[_Generator._filter, _Generator._with_columns, _Generator._aggregate] * 4,
    *[_Generator._postponed_sort] * 3,
    _Generator._long_union,
    *[_Generator._sort, _Generator._distinct, _Generator._select, _Generator._explode, _Generator._union] * 2,
    _Generator._guarded_division,
    *[_Generator._float32_filter] * 2,
    _Generator._drop,
    _Generator._rename,
    _Generator._sample,
    _Generator._limit,
    _Generator._filter_function,
    _Generator._map,
    _Generator._flat_map,
    _Generator._map_groups,
    *[_Generator._windows] * 6,
    _Generator._with_row_index,
]
