"""A database as an output, and the steps of a job that writes to it, without a cluster."""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pyarrow as pa

from jobrunner.commit.committer import OutputRequest
from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.commit.recovery import OutputLocation
from jobrunner.connectors.database.commit.committer import DatabaseCommitter
from jobrunner.connectors.database.format import Database
from jobrunner.data.formats.outputs import writing_rows
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import CommitPlan, FileMode
from tests.support.commits.commit_fixtures import make_plan, open_location, run_attempt
from tests.support.commits.outputs import Output, Workers
from tests.support.stores.postgres import Postgres


class Db:
    """A PostgreSQL or SQLite database, as another program sees it."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.is_sqlite = url.startswith("sqlite")
        self.path = url.removeprefix("sqlite:///")

    @contextlib.contextmanager
    def connection(self) -> Iterator[Any]:
        if self.is_sqlite:
            connection = sqlite3.connect(self.path, isolation_level=None, timeout=60)
        else:
            import psycopg

            connection = psycopg.connect(self.url, autocommit=True, options="-c TimeZone=UTC")
        with contextlib.closing(connection):
            yield connection

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Return the rows of the last statement."""
        with self.connection() as connection:
            for statement in statements:
                cursor = connection.execute(statement)
            if cursor.description is None:
                return []
            return cursor.fetchall()

    def tables(self) -> list[str]:
        query = "SELECT tablename FROM pg_tables WHERE schemaname NOT IN ('pg_catalog', 'information_schema')"
        if self.is_sqlite:
            query = "SELECT name FROM sqlite_master WHERE type = 'table'"
        return sorted(name for (name,) in self.run(query))

    def leftovers(self) -> list[Any]:
        """Return all staging, and the rows of the jobs that have not committed."""
        tables = self.tables()
        left: list[Any] = [name for name in tables if name.startswith("_jobrunner") and name != "_jobrunner_jobs"]
        if "_jobrunner_jobs" in tables:
            left += self.run("SELECT job FROM _jobrunner_jobs WHERE state <> 'committed'")
        if self.is_sqlite:
            left += [name for name in os.listdir(os.path.dirname(self.path)) if "-jobrunner-" in name]
        return left

    def lines(self, table: str = "t") -> list[str] | None:
        """Return the rows that `stage` has written, or None if there is no table."""
        if table not in self.tables():
            return None
        return [line for (line,) in self.run(f"SELECT line FROM {table} ORDER BY line")]

    def location(self) -> OutputLocation:
        return open_location(self.url)

    def plan(
        self, number: int = 1, mode: Any = "error", *, table: str = "t", key: str = "", **merge: Any
    ) -> CommitPlan:
        """Validate a job as a submitter does. Its waits are short."""
        format = Database(self.url, mode=mode, **merge)
        target = DatabaseCommitter.validate(OutputRequest(table, "error", format=format))
        plan = make_plan(number, target.url, commit=target.commit, format=target.format, key=key)
        return msgspec.structs.replace(plan, output_settings=OutputSection(publish_attempts_max=6, retry_ms=25))


def new_database(kind: str, directory: Path, server: Callable[[], Postgres]) -> Db:
    if kind == "sqlite":
        return Db(f"sqlite:///{directory}/shop.db")
    return Db(server().new_database())


class DatabaseOutput(Output):
    """A table with the one column `line`, for the tests that all committers share."""

    commit = "database"

    def __init__(self, db: Db) -> None:
        self._db = db

    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers:
        plan = self._db.plan(number, "error" if mode == "error" else "overwrite", key=key)
        return Workers(lambda: LineCommitter(plan))

    def manifest(self) -> None:
        return None

    def lines(self) -> list[str] | None:
        return self._db.lines()

    def location(self) -> OutputLocation:
        return self._db.location()

    def leftovers(self) -> list[Any]:
        return self._db.leftovers()


class LineCommitter(DatabaseCommitter):
    """The committer, with attempts that convert lines of text to rows, or write `batch` instead."""

    def __init__(self, plan: CommitPlan, batch: pa.RecordBatch | None = None) -> None:
        super().__init__(plan)
        self._batch = batch

    @property
    def paths(self) -> SimpleNamespace:
        return SimpleNamespace(job=self._plan.job)

    def open_attempt(self, partition: int, attempt: int, token: int) -> Any:
        files = super().open_attempt(partition, attempt, token)
        create = files.create
        files.create = lambda name: SimpleNamespace(write=partial(self._write, create(name)))
        return files

    def _write(self, file: OutputWriter, text: bytes, records: int) -> None:
        batch = self._batch or pa.record_batch({"line": text.decode().splitlines()})
        with writing_rows(self._plan.output, file, batch.schema) as writer:
            writer.write_batch(batch)
        file.records += len(batch)


def stage(plan: CommitPlan, partition: int) -> Winner:
    """Run an attempt up to its seal. Its one row names the job, partition, attempt and token."""
    return run_attempt(LineCommitter(plan), partition)


def prepare(plan: CommitPlan, parts: int = 2) -> Winners:
    """Submit a job, and run its setup and all its attempts."""
    DatabaseCommitter(plan).write_sentinel()
    DatabaseCommitter(plan).set_up()
    return Winners([stage(plan, partition) for partition in range(parts)], {"lines": 7})


def run_job(plan: CommitPlan, parts: int = 2) -> None:
    DatabaseCommitter(plan).publish(prepare(plan, parts))
    DatabaseCommitter(plan).clean_up()
