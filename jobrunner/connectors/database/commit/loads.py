"""The record of incremental loads into a database's table, and the mark of a trial run.

Both are *notes*: rows of the bookkeeping table that belong to no job. They change together with the table's rows.
"""

from collections.abc import Collection
from itertools import batched

import msgspec

from jobrunner.connectors.database.address import quoted
from jobrunner.connectors.database.commit.session import RESERVED_PREFIX, DatabaseSession
from jobrunner.lakehouse.commit.loaded_files import LoadedFiles, check_still_new
from jobrunner.lakehouse.commit.trials import TRIAL, trial_rows_error
from jobrunner.support.format_versions import other_release
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import NewFiles

LOADED = "loaded"

_PATHS_PER_STATEMENT = 10_000
_IS_NOTE = "table_name = $1 AND job LIKE $2"


def _read_note(session: DatabaseSession, kind: str) -> str | None:
    if session.table.schema not in session.schemas_with_jobs():
        return None
    rows = session.execute(f"SELECT record FROM {{jobs}} WHERE {_IS_NOTE}", session.table.name, f"{kind} %")
    return rows[0][0] if rows else None


def delete_note(session: DatabaseSession, kind: str) -> None:
    if _read_note(session, kind) is not None:
        session.execute(f"DELETE FROM {{jobs}} WHERE {_IS_NOTE}", session.table.name, f"{kind} %")


def write_note(session: DatabaseSession, kind: str, job: JobId, text: str = "") -> None:
    delete_note(session, kind)
    # In any other state, `gc` would take the row for that of an unfinished job.
    insert = "INSERT INTO {jobs} (job, table_name, state, record) VALUES ($1, $2, 'committed', $3)"
    session.execute(insert, f"{kind} {job}", session.table.name, text)


def refuse_trial_rows(session: DatabaseSession, mode: str) -> None:
    if mode != "overwrite" and _read_note(session, TRIAL) is not None and session.has_rows():
        raise trial_rows_error(session.table)


def read_record(session: DatabaseSession) -> LoadedFiles:
    try:
        return msgspec.json.decode(_read_note(session, LOADED) or "{}", type=LoadedFiles)
    except msgspec.ValidationError as error:
        raise other_release("the database's record of loaded files", error) from None


def record_load(session: DatabaseSession, job: JobId, new_files: NewFiles, *, replaces: bool) -> None:
    """Add a load to the record, in the open transaction. Raises SpecError if another job has loaded the same input."""
    session.exclude_other_jobs()
    loaded = LoadedFiles()
    if not replaces:
        loaded = read_record(session)
        check_still_new(new_files, loaded, session.table)
    write_note(session, LOADED, job, msgspec.json.encode(loaded.after(new_files)).decode())


def index_paths(session: DatabaseSession, job: JobId, column: str) -> None:
    """Index the paths of a new table. Otherwise every later load would read all of it."""
    session.run(f"CREATE INDEX {quoted(RESERVED_PREFIX + job)} ON {session.table.sql} ({quoted(column)})")


def delete_paths(session: DatabaseSession, column: str, paths: Collection[str]) -> int:
    """Delete the rows that have one of the paths, and return their number."""
    deleted = 0
    for some_paths in batched(paths, _PATHS_PER_STATEMENT, strict=False):
        marks = ", ".join(f"{session.parameter_mark}{number + 1}" for number in range(len(some_paths)))
        rows = f"FROM {session.table.sql} WHERE {quoted(column)} IN ({marks})"
        [(count,)] = session.run(f"SELECT count(*) {rows}", *some_paths)
        if count:
            session.run(f"DELETE {rows}", *some_paths)
        deleted += count
    return deleted
