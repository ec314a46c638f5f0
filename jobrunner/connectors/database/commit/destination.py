"""A database's table as the `Destination` of an incremental load."""

from collections.abc import Mapping
from contextlib import AbstractContextManager

from jobrunner.connectors.database.address import DatabaseAddress, TableName, quoted
from jobrunner.connectors.database.commit.loads import read_record, record_load
from jobrunner.connectors.database.commit.protocol import database_exists, resolve_table, session_for
from jobrunner.connectors.database.commit.session import DatabaseSession
from jobrunner.lakehouse.commit.destination import Destination
from jobrunner.lakehouse.commit.loaded_files import LoadedFiles
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import NewFiles


class DatabaseDestination(Destination):
    def __init__(self, address: DatabaseAddress, table: TableName) -> None:
        self._address = address
        self._table = resolve_table(address, table)
        self._columns = list[str]()
        if database_exists(address):
            with self._session() as session:
                self._columns = [column.name for column in session.columns() or ()]
        self.exists = bool(self._columns)

    def __str__(self) -> str:
        return f"{self._table} in {self._address}"

    def _session(self) -> AbstractContextManager[DatabaseSession]:
        return session_for(self._address, self._table, f"load into {self._table}")

    def read_record(self) -> LoadedFiles:
        # The record of a dropped table is void.
        if not self.exists:
            return LoadedFiles()
        with self._session() as session:
            return read_record(session)

    def is_empty(self) -> bool:
        with self._session() as session:
            return not session.has_rows()

    def record_without_rows(self, new_files: NewFiles, job: JobId, settings: OutputSection) -> None:
        with self._session() as session, session.transaction():
            record_load(session, job, new_files, replaces=False)

    def stored_paths(self, column: str, searched: Mapping[str, str] | None) -> set[str | None]:
        # The commit deletes the rows of every path anyway, so only the first load needs to know.
        if searched is not None:
            return set()
        value = quoted(column) if column in self._columns else "NULL"
        with self._session() as session:
            return {path for (path,) in session.run(f"SELECT DISTINCT {value} FROM {self._table.sql}")}
