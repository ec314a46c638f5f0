"""The format `Database`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import force_setattr

from jobrunner.errors import SpecError
from jobrunner.extras import Extra
from jobrunner.formats.database.address import (
    EXTRAS,
    Address,
    Relation,
    TableName,
    is_database_url,
    parse_address,
    parse_table,
)
from jobrunner.formats.inputs import InputFormat, InputSplit, ReadContext
from jobrunner.formats.lazy import pa
from jobrunner.storage.urls import shown_url

_QUERY = "query"  # The input of a run that names none.


class Database(msgspec.Struct, InputFormat, frozen=True):
    """A table in PostgreSQL or SQLite. It needs the extra `postgresql` or `sqlite`.

    url:          "postgresql://USER@HOST:PORT/DATABASE", "sqlite:///relative/path" or "sqlite:////absolute/path". A
                  password is refused: the submitter and the workers take it from PGPASSWORD or ~/.pgpass.
    table:        "NAME" or "SCHEMA.NAME", in its exact case. Without it, the run's `input` or `output` names the table.
    query:        For input, one SELECT instead of a table. It cannot write.
    partition_on: For input, a column of numbers, dates or times. Each task reads one range of its values, in its own
                  transaction. By default, a single task reads all rows.
    columns:      For input, the columns to read. The default is all of them.

    On input, a record is a row as a dict. Raises SpecError.
    """

    url: str
    table: str | None = None
    query: str | None = None
    partition_on: str | None = None
    columns: tuple[str, ...] = ()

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
        names = self.columns
        if not isinstance(names, list | tuple):
            names = (names,)
        if not all(isinstance(name, str) for name in names) or len(set(names)) < len(names):
            raise SpecError(f"Database: found columns {self.columns!r:.200}, allowed: a list of distinct column names")
        force_setattr(self, "columns", tuple(names))

    @property
    def address(self) -> Address:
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
        return ("jobrunner.formats.database.reading", f"jobrunner.formats.database.{self.address.kind}_source")

    @property
    def own_urls(self) -> tuple[str, ...]:
        if self.query is not None:
            return (_QUERY,)
        if self.table is not None:
            return (self.table,)
        return ()

    def relations(self, urls: Sequence[str]) -> list[Relation]:
        """Return what a run with this `input` reads. Like a file, each table is read only once. Raises SpecError."""
        if self.query is None:
            tables = dict.fromkeys(map(self.table_name, urls))
            return [Relation(f"table {table}", table.sql) for table in tables]
        for url in urls:
            if url != _QUERY and not (is_database_url(url) and parse_address(url) == self.address):
                raise SpecError(f"input: found {shown_url(url)}, allowed: none, because Database has a query")
        statement = self.query.rstrip("; \t\r\n")
        return [Relation("the query", f"({statement}\n)")]  # The line break ends a comment.

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        from jobrunner.formats.database.reading import open_source, plan_splits

        relations = self.relations(urls)
        tasks = -(-context.tasks // len(relations))
        for relation in relations:
            with open_source(self.address, relation) as source:
                columns = source.columns(self.columns)
                splits = plan_splits(source, columns, partition_on=self.partition_on, tasks=tasks)
            yield from splits

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
        from jobrunner.formats.database.reading import read_split

        return read_split(self.address, split)
