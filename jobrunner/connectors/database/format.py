"""The format `Database`, its source, and the tables that its options select."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO, get_args
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import force_setattr, replace

from jobrunner.connectors.database.address import (
    DatabaseAddress,
    DatabaseError,
    Relation,
    TableName,
    database_errors,
    parse_address,
    parse_table,
)
from jobrunner.connectors.database.output import DatabaseOutput
from jobrunner.connectors.database.writing.parts import DatabaseTarget, Mode
from jobrunner.data.formats.inputs import InputFormat, TableScan, overrides
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import check_choice, normalize_column_names
from jobrunner.data.formats.outputs import DatabaseFormat, DataSink, RowWriter, merge_rule_of
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.read_context import InputSplit, ReadContext
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.formats.scans import ScanFilter, UnreadableSourceError
from jobrunner.data.formats.source_kinds import QuerySource
from jobrunner.data.storage.urls import is_database_url, shown_url
from jobrunner.support.errors import SpecError

# A placeholder for the input URL when the input is a query.
_QUERY = "query"


class Database(msgspec.Struct, InputFormat, DatabaseFormat, frozen=True):
    """A table in PostgreSQL or SQLite. It needs the extra `postgresql` or `sqlite`.

    On input, a record is a row as a dict. On output, the job's rows become visible in one transaction, exactly once.
    Their fields go to the columns of the same names, and a value that would be rounded fails the job.

    Args:
        url: "postgresql://USER@HOST:PORT/DATABASE", "sqlite:///relative/path" or "sqlite:////absolute/path". A
            password is refused: the submitter and the workers take it from PGPASSWORD or ~/.pgpass.
        table: "NAME" or "SCHEMA.NAME", in its exact case. Without it, the run's `input` or `output` names the table.
        query: For input, one read-only SELECT instead of a table.
        partition_on: For input, a column of numbers, dates or times. Each task reads one range of its values, in its
            own transaction. By default, a single task reads all rows.
        columns: For input, the columns to read. By default, all.
        mode: For output to a table that exists: "error", "append", "overwrite", which replaces its rows and keeps its
            definition, or "merge". A table that does not exist is created with the types of the rows.
        on: For "merge", the columns of a unique index, or the primary key of a new table. Rows with a known key update
            the table, and the others are inserted. The dataset needs a schema or a final `select`.
        sequence_by: For "merge", a column that orders the rows of one key. The greatest value wins.
        delete_if: For "merge", a boolean column that marks the rows to delete. It is not stored.

    Raises:
        SpecError: If an option is invalid.
    """

    url: str
    table: str | None = None
    query: str | None = None
    partition_on: str | None = None
    columns: tuple[str, ...] = ()
    mode: Mode = "error"
    on: Sequence[str] = ()
    sequence_by: str | None = None
    delete_if: str | None = None

    extension = DatabaseOutput.extension

    def __post_init__(self) -> None:
        force_setattr(self, "url", parse_address(self.url).url)
        check_sql_options(self, "query", "partition_on")
        if self.table is not None:
            parse_table(self.table, parse_address(self.url).kind)
            if self.query is not None:
                raise SpecError("pass either table= or query=, not both")
        check_choice("mode", self.mode, get_args(Mode))
        normalize_column_names(self, "columns", "on")
        MergeRule(tuple(self.on), self.sequence_by, self.delete_if).check(mode=self.mode)

    @property
    def preload(self) -> tuple[str, ...]:  # type: ignore[override]
        """The modules that workers import before they start tasks, which depend on the kind of database."""
        package = "jobrunner.connectors.database"
        return (f"{package}.reading", f"{package}.{parse_address(self.url).kind}_source")

    def check_output_options(self) -> None:
        for option in ("query", "partition_on", "columns"):
            if getattr(self, option):
                raise SpecError(f"output_format: Database({option}=...) is only for input")

    def _resolved_url(self, text: str) -> str:
        address = parse_address(self.url)
        table = named_table(self, text)
        if address.kind == "sqlite":
            return _url_of(address.url, TableName("", table.name))
        # It imports the driver.
        from jobrunner.connectors.database.postgresql import locate

        with database_errors(address, f"find {table}"):
            return _url_of(*locate(address, table))

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        return self._new_table_output().stored_schema(schema)

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        return self._new_table_output().open_rows(stream, schema)

    def _new_table_output(self) -> DatabaseOutput:
        table = TableName("", self.table or "table")
        return DatabaseOutput(DatabaseTarget(parse_address(self.url), table, self.mode, merge=merge_rule_of(self)))

    def open_sink(self) -> DataSink:
        return self._new_table_output().open_sink()

    def open_source(self) -> SqlSource:
        return SqlSource(self)


class SqlSource(QuerySource):
    format: Database

    @property
    def default_urls(self) -> tuple[str, ...]:
        if self.format.query is not None:
            return (_QUERY,)
        if self.format.table is not None:
            return (self.format.table,)
        return ()

    def shown_urls(self, urls: Sequence[str]) -> Iterable[str]:
        return map(self.format._resolved_url, urls) if self.format.query is None else [self.format.url]

    def provenance(self, urls: Sequence[str]) -> Provenance:
        relations = tuple((self.format.url, relation.sql) for relation in input_relations(self.format, urls))
        return Provenance(identity=tuple(map(" ".join, relations)), relations=relations)

    def is_missing(self, urls: Sequence[str]) -> bool:
        try:
            self._scan(input_relations(self.format, urls))
        except DatabaseError as error:
            if not error.fields.get("is_missing"):
                raise
            return True
        return False

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan | None:
        # A user's subclass may produce records that do not match the table.
        if overrides(self.format, "splits", "read_split", "table_schema"):
            return super().scan(urls, context)
        try:
            require_extras([self.format])
            return self._scan(input_relations(self.format, urls))
        except SpecError as error:
            raise UnreadableSourceError(error.message) from error

    def _scan(self, relations: Sequence[Relation]) -> TableScan:
        # It imports pyarrow.
        from jobrunner.connectors.database.reading import DatabaseScan

        return DatabaseScan(parse_address(self.format.url), relations, self.format.columns, self.format.partition_on)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        """Scan each table separately, because those of a `Job` may have different columns."""
        relations = input_relations(self.format, urls)
        context = replace(context, tasks=-(-context.tasks // len(relations)))
        for relation in relations:
            scan = self._scan([relation])
            yield from scan.select(scan.schema.names, ScanFilter()).splits(context)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
        # It imports pyarrow.
        from jobrunner.connectors.database import reading

        return reading.read_split(parse_address(self.format.url), split, context)


def check_sql_options(format: InputFormat, *options: str) -> None:
    """Raise SpecError unless each of these options is None, or text that can be part of a statement."""
    for option in options:
        value = getattr(format, option)
        if value is not None and not (isinstance(value, str) and value.strip() and "\0" not in value):
            raise SpecError(f"{option}= must be a string that is not empty, not {value!r:.200}")


def named_table(format: Database, text: str) -> TableName:
    """Return the table that a run's `input` or `output` names. Raises SpecError.

    If the format has a `table`, `text` must name the same table or be the database's URL.
    """
    kind = parse_address(format.url).kind
    if format.table is None:
        return parse_table(text, kind)
    table = parse_table(format.table, kind)
    if is_database_url(text):
        is_same = parse_address(text) == parse_address(format.url)
    else:
        is_same = parse_table(text, kind) == table
    if not is_same:
        problem = f"Database has table={format.table!r}, but the run names {shown_url(text)!r}"
        raise SpecError(f"{problem}; name the table in only one place")
    return table


def input_relations(format: Database, urls: Sequence[str]) -> list[Relation]:
    """Return the query, or the distinct tables that a run's `input` names. Raises SpecError."""
    if format.mode != "error":
        raise SpecError("input_format: Database(mode=...) is only for output")
    if format.query is None:
        tables = dict.fromkeys(named_table(format, url) for url in urls)
        return [Relation(f"table {table}", table.sql) for table in tables]
    for url in urls:
        if url != _QUERY and not (is_database_url(url) and parse_address(url) == parse_address(format.url)):
            raise SpecError(f"cannot read the input {shown_url(url)}, because Database has a query; omit the input")
    statement = format.query.rstrip("; \t\r\n")
    # The line break ends any trailing SQL comment.
    return [Relation("the query", f"({statement}\n)")]


def output_url(format: Database, text: str) -> str:
    """Return the URL that identifies a table in locks, reports and `gc`, given a run's `output`."""
    return _url_of(format.url, named_table(format, text))


def _url_of(database: str, table: TableName) -> str:
    return f"{database}#{quote(str(table), safe='')}"


def parse_output_url(url: str) -> tuple[DatabaseAddress, TableName | None]:
    """Parse a result of `output_url`, or the URL of a database alone. Raises SpecError."""
    database, separator, table = url.rpartition("#")
    if not separator:
        return parse_address(url), None
    address = parse_address(database)
    return address, parse_table(unquote(table), address.kind)
