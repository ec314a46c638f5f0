"""The format `Database`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, BinaryIO, get_args
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import force_setattr

from jobrunner.data.formats.database.address import (
    EXTRAS,
    DatabaseAddress,
    Relation,
    TableName,
    is_database_url,
    parse_address,
    parse_table,
)
from jobrunner.data.formats.database.writing.parts import DatabaseTarget, Mode
from jobrunner.data.formats.inputs import InputFormat, InputSplit, ReadContext
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.outputs import OutputFormat, RowWriter
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra

_QUERY = "query"  # The input of a run that names none.


class Database(msgspec.Struct, InputFormat, OutputFormat, frozen=True):
    """A table in PostgreSQL or SQLite. It needs the extra `postgresql` or `sqlite`.

    url:          "postgresql://USER@HOST:PORT/DATABASE", "sqlite:///relative/path" or "sqlite:////absolute/path". A
                  password is refused: the submitter and the workers take it from PGPASSWORD or ~/.pgpass.
    table:        "NAME" or "SCHEMA.NAME", in its exact case. Without it, the run's `input` or `output` names the table.
    query:        For input, one SELECT instead of a table. It cannot write.
    partition_on: For input, a column of numbers, dates or times. Each task reads one range of its values, in its own
                  transaction. By default, a single task reads all rows.
    columns:      For input, the columns to read. The default is all of them.
    mode:         For output to a table that exists: "error", "append", "overwrite", which replaces its rows and keeps
                  its definition, or "merge". A table that does not exist is created with the types of the rows.
    on:           For "merge", the columns of a unique index, or the primary key of a new table. A dataset with a schema
                  or a final `select` sets its columns in the rows with the same key, and inserts the other rows.
    sequence_by:  For "merge", the column whose greatest value wins, as for `Delta`.
    delete_if:    For "merge", a boolean column that marks the rows to delete, as for `Delta`.

    On input, a record is a row as a dict. On output, the job's rows become visible in one transaction, exactly once.
    Their fields go to the columns of the same names, and a value that would be rounded fails the job. Raises SpecError.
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
    _target: str = ""  # Set by the submitter: the `DatabaseTarget` as JSON.

    extension = ".blocks"
    has_unsized_work = True
    pins_versions = False

    def __post_init__(self) -> None:
        force_setattr(self, "url", parse_address(self.url).url)
        for option in ("query", "partition_on"):
            value = getattr(self, option)
            if value is not None and not (isinstance(value, str) and value.strip() and "\0" not in value):
                raise SpecError(f"Database: found {option} {value!r:.200}, allowed: text that is not empty")
        if self.table is not None:
            parse_table(self.table, self.address.kind)
            if self.query is not None:
                raise SpecError("Database: found both table and query, allowed: one of them")
        if self.mode not in get_args(Mode):
            raise SpecError(f"Database: found mode {self.mode!r}, allowed: {', '.join(get_args(Mode))}")
        for option in ("columns", "on"):
            given = getattr(self, option)
            names = tuple(given) if isinstance(given, list | tuple) else (given,)
            if not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
                raise SpecError(f"Database: found {option} {given!r:.200}, allowed: a list of distinct column names")
            force_setattr(self, option, names)
        MergeRule(tuple(self.on), self.sequence_by, self.delete_if).check("Database", mode=self.mode)

    @property
    def address(self) -> DatabaseAddress:
        return parse_address(self.url)

    @property
    def required_extra(self) -> Extra:  # type: ignore[override]
        return EXTRAS[self.address.kind]

    def table_name(self, text: str) -> TableName:
        """Return the table that a run's `input` or `output` names. Raises SpecError.

        If the format has a `table`, the text may only repeat that or the URL.
        """
        kind = self.address.kind
        if self.table is None:
            return parse_table(text, kind)
        own = parse_table(self.table, kind)
        if is_database_url(text):
            is_same = parse_address(text) == self.address
        else:
            is_same = parse_table(text, kind) == own
        if not is_same:
            found = f"table={self.table!r}, but the run names {shown_url(text)!r}"
            raise SpecError(f"Database: found {found}; name the table in only one place")
        return own

    # --- input ---

    @property
    def preload(self) -> tuple[str, ...]:  # type: ignore[override]
        if self._target:
            return ("jobrunner.data.formats.database.writing.writer", f"jobrunner.commit.database.{self.address.kind}")
        return (
            "jobrunner.data.formats.database.reading",
            f"jobrunner.data.formats.database.{self.address.kind}_source",
        )

    @property
    def own_urls(self) -> tuple[str, ...]:
        if self.query is not None:
            return (_QUERY,)
        if self.table is not None:
            return (self.table,)
        return ()

    def relations(self, urls: Sequence[str]) -> list[Relation]:
        """Return what a run with this `input` reads. Like a file, each table is read only once. Raises SpecError."""
        if self.mode != "error":
            raise SpecError("input_format: found Database(mode=...), which is only for output")
        if self.query is None:
            tables = dict.fromkeys(map(self.table_name, urls))
            return [Relation(f"table {table}", table.sql) for table in tables]
        for url in urls:
            if url != _QUERY and not (is_database_url(url) and parse_address(url) == self.address):
                raise SpecError(f"input: found {shown_url(url)}, allowed: none, because Database has a query")
        statement = self.query.rstrip("; \t\r\n")
        return [Relation("the query", f"({statement}\n)")]  # The line break ends a comment.

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        from jobrunner.data.formats.database.reading import open_source, plan_splits

        relations = self.relations(urls)
        tasks = -(-context.tasks // len(relations))
        for relation in relations:
            with open_source(self.address, relation) as source:
                columns = source.columns(self.columns)
                splits = plan_splits(source, columns, partition_on=self.partition_on, tasks=tasks)
            yield from splits

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
        from jobrunner.data.formats.database.reading import read_split

        return read_split(self.address, split)

    # --- output ---

    def check_output_options(self) -> None:
        for option in ("query", "partition_on", "columns"):
            if getattr(self, option):
                raise SpecError(f"output_format: found Database({option}=...), which is only for input")

    def merge_rule(self) -> MergeRule | None:
        if self.mode != "merge":
            return None
        return MergeRule(tuple(self.on), self.sequence_by, self.delete_if)

    def output_url(self, text: str) -> str:
        """Return the name under which locks, reports and `gc` know the table that a run's `output` names."""
        return f"{self.url}#{quote(str(self.table_name(text)), safe='')}"

    @property
    def target(self) -> DatabaseTarget:
        """The table to write. Until the submitter has looked at it, as in `run_inline`, it is assumed to be new."""
        if not self._target:
            table = TableName("", self.table or "table")
            return DatabaseTarget(address=self.address, table=table, mode=self.mode, merge=self.merge_rule())
        return _decode_target(self._target)

    def bound_to(self, target: DatabaseTarget) -> Database:
        """Return the format with which tasks write to a table."""
        return Database(self.url, mode=self.mode, on=self.on, _target=msgspec.json.encode(target).decode())

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        from jobrunner.data.formats.database.writing.writer import check_schema

        check_schema(schema, self.target)
        return schema

    def adapt_rows(self, rows: list[dict[str, Any]]) -> None:
        from jobrunner.data.formats.database.writing.writer import adapt_rows

        adapt_rows(rows, self.target)

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        from jobrunner.data.formats.database.writing.writer import BlockWriter

        return BlockWriter(stream, schema, self.target)


@lru_cache(maxsize=4)
def _decode_target(text: str) -> DatabaseTarget:
    return msgspec.json.decode(text, type=DatabaseTarget)


def parse_output_url(url: str) -> tuple[DatabaseAddress, TableName | None]:
    """Parse a result of `Database.output_url`, or the URL of a database alone. Raises SpecError."""
    database, separator, table = url.rpartition("#")
    if not separator:
        return parse_address(url), None
    address = parse_address(database)
    return address, parse_table(unquote(table), address.kind)
