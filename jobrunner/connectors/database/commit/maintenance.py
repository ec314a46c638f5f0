"""`recover` and `gc` for a database. A commit is a single transaction, so `recover` only has to clean up."""

from jobrunner.commit.recovery import Leftover, RecoveryOutcome, RecoveryResult
from jobrunner.connectors.database.address import TableName, database_errors
from jobrunner.connectors.database.commit.protocol import (
    DatabaseJob,
    JobRowState,
    database_exists,
    resolve_table,
    session_for,
)
from jobrunner.connectors.database.commit.session import JOBS
from jobrunner.connectors.database.format import parse_output_url
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection


class DatabaseLocation:
    """What jobs have left behind for one table, or for all tables if the URL names none. Methods raise SpecError."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._address, self._table = parse_output_url(url)

    def _jobs(self) -> dict[JobId, tuple[DatabaseJob, JobRowState]]:
        """Return the jobs that are not cleaned up, according to JOBS, jobrunner's bookkeeping table in each schema."""
        address = self._address
        if not database_exists(address):
            return {}

        table = self._table and resolve_table(address, self._table)
        with session_for(address, TableName("", JOBS), "list the jobs") as session:
            schemas = [schema for schema in session.schemas_with_jobs() if table is None or schema == table.schema]

        jobs = {}
        for schema in schemas:
            with session_for(address, TableName(schema, JOBS), "list the jobs") as session:
                staged_jobs = session.staged_jobs()
                if table is None:
                    rows = session.execute("SELECT job, table_name, state FROM {jobs}")
                else:
                    rows = session.execute(
                        "SELECT job, table_name, state FROM {jobs} WHERE table_name = $1", table.name
                    )
            for id, name, state in rows:
                if state != JobRowState.COMMITTED or id in staged_jobs:
                    jobs[id] = (DatabaseJob(address, TableName(schema, name), id, OutputSection()), state)
        return dict(sorted(jobs.items()))

    def leftovers(self) -> list[Leftover]:
        leftovers = []
        for id, (job, _) in self._jobs().items():
            staging = job.staging()
            try:
                with database_errors(self._address, "list the staged rows"):
                    parts = len(staging.sizes())
            except FileNotFoundError:
                parts = 0
            leftovers.append(Leftover(id, parts, path=staging.location))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        self.discard(leftover.job)

    def discard(self, job: JobId) -> None:
        if entry := self._jobs().get(job):
            database_job, _ = entry
            database_job.clean_up()

    def delete_if_ended(self, job: JobId) -> bool:
        entry = self._jobs().get(job)
        if entry is None:
            return True
        database_job, state = entry
        if state != JobRowState.RUNNING:
            database_job.clean_up()
        return state != JobRowState.RUNNING

    def recover(self) -> list[RecoveryResult]:
        recovered = []
        for id, (job, state) in self._jobs().items():
            if state == JobRowState.RUNNING:
                detail = f"it has not committed to {job.table}; `jobrunner gc` deletes {job.staging().location}"
                recovered.append(RecoveryResult(id, self._url, RecoveryOutcome.UNDECIDED, detail))
            else:
                job.clean_up()
                recovered.append(RecoveryResult(id, self._url, _OUTCOMES[state]))
        return recovered

    def delete_lone_sentinel(self, job: JobId) -> None:
        # A database has no separate sentinel: workers look for the job's staging area.
        self.discard(job)


_OUTCOMES = {JobRowState.COMMITTED: RecoveryOutcome.PUBLISHED, JobRowState.ABORTED: RecoveryOutcome.WITHDRAWN}
