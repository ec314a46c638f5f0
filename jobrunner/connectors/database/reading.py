"""The splits of a table or query, and the tasks that read them.

    submitter   open_source ─► columns() ─► plan_splits: a `_SplitQuery` for each range
    task        read_split ─► open_source ─► batches ─► read_ahead

Each of these steps has a connection and a transaction of its own. They cannot share a snapshot: it would end with the
connection that holds it, and a job must outlive its submitter and any worker.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import msgspec
import pyarrow as pa

from jobrunner.connectors.database.address import DatabaseAddress, DatabaseError, Relation, database_errors
from jobrunner.connectors.database.read_ahead import read_ahead
from jobrunner.connectors.database.source import ALWAYS, DatabaseSource, SourceColumn, schema_of
from jobrunner.data.formats.inputs import ScanSelection, TableScan
from jobrunner.data.formats.read_context import InputSplit, ReadContext, planning_of
from jobrunner.data.formats.scans import ColumnTest, ScanFilter
from jobrunner.support.errors import BadInput, SpecError, StorageFailed


class _SplitQuery(msgspec.Struct, frozen=True):
    """The data of a split. `declared` lists the database type of each column in the serialized `schema`."""

    relation: Relation
    schema: bytes
    declared: list[str]
    condition: str


@contextmanager
def open_source(address: DatabaseAddress, relation: Relation) -> Iterator[DatabaseSource]:
    """Connect for reading. Driver errors, including those raised in the `with` block, become DatabaseError."""
    if address.kind == "postgresql":
        from jobrunner.connectors.database.postgresql_source import open_source as connect
    else:
        from jobrunner.connectors.database.sqlite_source import open_source as connect

    action = f"read {relation.name}"
    if relation.is_query:
        action += ", which must be one SELECT,"
    with database_errors(address, action), connect(address, relation) as source:
        yield source


class DatabaseScan(TableScan):
    """The scan of a query, or of tables with the same columns. Raises SpecError."""

    def __init__(
        self, address: DatabaseAddress, relations: Sequence[Relation], names: Sequence[str], partition_on: str | None
    ) -> None:
        with open_source(address, relations[0]) as source:
            columns = source.columns(names)
        self.schema = schema_of(columns)
        self._address = address
        self._relations = relations
        self._partition_on = partition_on
        self._columns = {column.name: column for column in columns}

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        return ScanSelection(splits=partial(self._splits, [self._columns[name] for name in columns], filter))

    def _splits(self, columns: Sequence[SourceColumn], filter: ScanFilter, context: ReadContext) -> list[InputSplit]:
        tasks = -(-context.tasks // len(self._relations))
        filter_columns = [self._columns[name] for name in filter.columns]
        splits = []
        for relation in self._relations:
            with open_source(self._address, relation) as source:
                if change := source.changed_column([*columns, *filter_columns]):
                    raise SpecError(f"input: {change}; all tables of a source must have the same columns")
                condition = filter.condition.to_sql(partial(self._test_sql, source)) or ALWAYS
                splits += plan_splits(
                    source, columns, partition_on=self._partition_on, tasks=tasks, condition=condition
                )
        return splits

    def _test_sql(self, source: DatabaseSource, test: ColumnTest) -> str | None:
        column = self._columns[test.column]
        if not test.values:
            return f"{column.sql} {test.operator}"
        return source.comparison(column, test.operator, test.values)


def plan_splits(
    source: DatabaseSource,
    columns: Sequence[SourceColumn],
    *,
    partition_on: str | None,
    tasks: int,
    condition: str = ALWAYS,
) -> list[InputSplit]:
    """Return from 1 to `tasks` splits for the rows that satisfy an SQL condition. Raises SpecError."""
    for column in columns:
        if column.problem:  # Why the column cannot be read.
            raise SpecError(f"input: {source.describe(column, column.problem)}")

    # Each range is an SQL condition, and this one selects all rows.
    ranges = [ALWAYS]
    if partition_on is not None:
        ranges = source.ranges(partition_on, tasks)
    schema = bytes(schema_of(columns).serialize())
    declared = [column.declared for column in columns]
    splits = []
    for number, range_condition in enumerate(ranges, 1):
        name = source.relation.name
        if len(ranges) > 1:
            name += f", range {number} of {len(ranges)}"
        query = _SplitQuery(
            source.relation, schema=schema, declared=declared, condition=f"({range_condition}) AND ({condition})"
        )
        splits.append(InputSplit(name, msgspec.msgpack.encode(query)))
    return splits


def read_split(address: DatabaseAddress, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
    """Yield the current rows of a split. Raises BadInput, or StorageFailed if a retry may succeed."""
    query = msgspec.msgpack.decode(split.data, type=_SplitQuery)
    schema = pa.ipc.read_schema(pa.py_buffer(query.schema))
    columns = [
        SourceColumn(field.name, declared, field.type) for field, declared in zip(schema, query.declared, strict=True)
    ]
    try:
        resources = ExitStack()
        source = resources.enter_context(open_source(address, query.relation))
        batches = resources.enter_context(closing(source.batches(columns, f"WHERE {query.condition}")))
        yield from read_ahead(batches, resources, source.connection, planning_of(context).scratch_directory)
    except DatabaseError as error:
        if error.fields["is_transient"]:
            raise StorageFailed(error.message) from None
        raise BadInput(error.message, url=split.name, offset=0) from None
