"""The steps of a job that writes to a table in a database, and the checks before its submission."""

import contextlib
import errno
import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from jobrunner.commit.committer import (
    ExistingColumns,
    OutputCommitter,
    OutputRequest,
    already_appended,
    mandatory_step,
    trial_refusal,
)
from jobrunner.commit.directory.attempt import AttemptFiles, OutputWriter
from jobrunner.commit.directory.disk import WritableFile
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.manifest import record_of
from jobrunner.commit.recovery import OutputLocation
from jobrunner.connectors.database.address import DatabaseError, TableName, database_errors, parse_address
from jobrunner.connectors.database.commit.destination import DatabaseDestination
from jobrunner.connectors.database.commit.loads import refuse_trial_rows
from jobrunner.connectors.database.commit.maintenance import DatabaseLocation
from jobrunner.connectors.database.commit.merging import key_terms
from jobrunner.connectors.database.commit.protocol import (
    DatabaseJob,
    commit_of_key,
    database_exists,
    resolve_table,
    session_for,
)
from jobrunner.connectors.database.commit.session import RESERVED_PREFIX
from jobrunner.connectors.database.commit.sqlite import check_sqlite_version
from jobrunner.connectors.database.format import Database, named_table, output_url
from jobrunner.connectors.database.output import DatabaseOutput
from jobrunner.connectors.database.writing.parts import DatabaseTarget
from jobrunner.data.formats.outputs import merge_rule_of
from jobrunner.data.formats.registry import load_format
from jobrunner.data.storage.filesystem import exists
from jobrunner.lakehouse.commit.destination import Destination
from jobrunner.lakehouse.commit.terms import terms_of
from jobrunner.protocol.run_report import Commit, RunReport
from jobrunner.protocol.values import MAIN_OUTPUT, OutputFile
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import RequestRefused, SpecError, StagingGone, StorageFailed
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget

if TYPE_CHECKING:
    from jobrunner.commit.reader import VerifyReport

T = TypeVar("T")


class DatabaseCommitter(OutputCommitter):
    """A committer that adds the winners' rows to a table in one transaction. The output format selects it."""

    def __init__(self, plan: CommitPlan) -> None:
        self._plan = plan
        self._target: DatabaseTarget = load_format(plan.output.format).target
        self._job = DatabaseJob(self._target.address, self._target.table, plan.job, plan.output_settings)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        return output_url(_format_of(request), request.url)

    @classmethod
    def existing_columns(cls, request: OutputRequest) -> ExistingColumns:
        from jobrunner.connectors.database.writing.writer import source_types  # Lazy, because it imports pyarrow.

        format = _format_of(request)
        address = parse_address(format.url)
        if format.mode == "error" or not database_exists(address):
            return ExistingColumns(can_grow=True)
        table = resolve_table(address, named_table(format, request.url))
        with session_for(address, table, f"write to {table}") as session:
            columns = session.columns() or ()
        return ExistingColumns(source_types(address.kind, columns), can_grow=not columns)

    @classmethod
    def open_destination(cls, request: OutputRequest) -> Destination:
        format = _format_of(request)
        return DatabaseDestination(parse_address(format.url), named_table(format, request.url))

    @classmethod
    def is_own_input(cls, request: OutputRequest) -> bool:
        """Look for the table's name in the input's SQL. In doubt, the answer is True, which applies stricter rules."""
        format = _format_of(request)
        address = parse_address(format.url)
        table = resolve_table(address, named_table(format, request.url))
        pattern = re.compile(rf'(?:("[^"]+"|\w+)\.)?"?(?<!\w){re.escape(table.name)}(?!\w)', re.IGNORECASE)

        relations = [sql for url, sql in request.input.relations if url is None or address.may_be(parse_address(url))]
        schemas = {schema.strip('"').lower() for sql in relations for schema in pattern.findall(sql)}
        if address.kind == "sqlite":
            return bool(schemas)
        mentioned = (resolve_table(address, TableName(schema, table.name)) for schema in schemas)
        return any(other.schema.lower() == table.schema.lower() for other in mentioned)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        format = _format_of(request)
        address = parse_address(format.url)
        if address.kind == "sqlite":
            check_sqlite_version()
        check_file_system(address.path, request.settings, is_sqlite=True)
        table = named_table(format, request.url)
        if table.name.lower().startswith(RESERVED_PREFIX):
            raise SpecError(f"cannot write to {table}, because names that start with {RESERVED_PREFIX} are reserved")

        mode = format.mode
        # A trial (a run with `limit`) must not change a table, even one created while it runs.
        if request.is_trial:
            mode = "error"
        table = resolve_table(address, table)
        terms = terms_of(request)
        target = DatabaseTarget(
            address=address, table=table, mode=mode, merge=merge_rule_of(format), new_key=terms.new_key
        )

        columns = None
        if database_exists(address):
            with session_for(address, table, f"write to {table}") as session:
                session.check_replication()
                columns = session.columns()
                if columns is not None:
                    session.check_writable(target)
                    if mode != "error":
                        refuse_trial_rows(session, mode)
                    if target.merge is not None:
                        # This raises an error unless the key columns have a unique index.
                        key_terms(session, target.merge)

        if columns is not None and request.is_trial:
            raise SpecError(f"{table} exists in {address}, and {trial_refusal()}; choose another table")
        if columns is not None and mode == "error":
            raise SpecError(f"output: {table} exists in {address}; set mode to append, merge or overwrite")

        target = replace(target, columns=columns)
        paths = terms.replacement.for_tasks() if terms.replacement else b""
        return OutputTarget(cls.locate(request), "database", format=DatabaseOutput(target), merge_files=paths)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        format = _format_of(request)
        if not database_exists(parse_address(format.url)):
            return None
        table = resolve_table(parse_address(format.url), named_table(format, request.url))
        with session_for(parse_address(format.url), table, f"read the jobs of {table}") as session:
            return commit_of_key(session, key)

    @classmethod
    def open_location(cls, url: str) -> OutputLocation:
        return DatabaseLocation(url)

    @classmethod
    def verify(cls, url: str) -> "VerifyReport":
        raise SpecError("a database has no manifest to verify; name an output directory, or a Delta or Iceberg table")

    def check_resumable(self, earlier: Iterable[JobId]) -> None:
        target = self._target
        if target.mode != "append" or not database_exists(target.address):
            return
        for id in earlier:
            # Abort the earlier job, or one of its surviving workers could still commit after this check.
            if DatabaseJob(target.address, target.table, id, self._plan.output_settings).abort_unless_committed():
                raise already_appended(id, str(self._job))

    def write_sentinel(self) -> None:
        try:
            # Create the staging area. A worker that sees it has reached the right database.
            self._job.begin()
        except (SpecError, OSError) as error:
            if not (isinstance(error, DatabaseError) and error.fields["is_transient"]):
                with contextlib.suppress(OSError):
                    self.delete_sentinel()
            raise

    def delete_sentinel(self) -> None:
        with _as_os_error():
            self._job.clean_up()

    def prove_access(self) -> None:
        if self._target.address.path and not database_exists(self._target.address):
            raise StagingGone(f"{self._target.address.path} does not exist", url=self._plan.output.url)
        with _as_os_error():
            self._job.prove_access()

    def check_writable(self, *, thorough: bool) -> None:
        file = self._target.address.path  # Empty for a database server.
        check_file_system(file, self._plan.output_settings, is_sqlite=True)
        for path in (file, os.path.dirname(file), self._job.staging().location):
            if file and exists(path) and not os.access(path, os.W_OK):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), path)

    def set_up(self) -> None:
        with mandatory_step(self._plan.output.url):
            self._job.retrying("open", lambda wait_s: self._job.prove_access())

    def open_attempt(self, partition: int, attempt: int, token: int) -> "DatabaseAttempt":
        job = self._job
        try:
            part_file = job.staging().open_new(token, partial(_staging_request, job))
        except FileExistsError:
            raise RequestRefused(
                f"{job.staging().location} has the part {token}: this attempt has run before"
            ) from None
        return DatabaseAttempt(job, token, part_file)

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        _delete_part(self._job, token)

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        parts = sorted(winners.winners, key=lambda winner: winner.partition)
        return self._job.publish(self._target, record, parts).report

    def retract(self) -> CommitOutcome:
        self.set_up()  # Raises unless this host sees the job's database.
        with mandatory_step(self._plan.output.url):
            if self._job.abort_unless_committed():
                return CommitOutcome.PUBLISHED
        return CommitOutcome.WITHDRAWN

    def stored_commit(self) -> Commit | None:
        with mandatory_step(self._plan.output.url):
            return self._job.stored_commit(text_of(self._plan.output.key))

    def clean_up(self) -> bool:
        with mandatory_step(self._plan.output.url):
            return self._job.clean_up()


class DatabaseAttempt(AttemptFiles):
    """The output of an attempt, which is always a single part."""

    def __init__(self, job: DatabaseJob, token: int, part_file: WritableFile) -> None:
        super().__init__()
        self._job = job
        self._token = token
        self._part_file = part_file

    def create(self, file_name: str, output: str = MAIN_OUTPUT) -> OutputWriter:
        assert not self._writers and output == MAIN_OUTPUT, output
        writer = OutputWriter(self._part_file, file_name)
        self._writers[file_name] = (output, writer)
        return writer

    def seal(self) -> list[OutputFile]:
        files = self._finish_files()
        if not files:
            self._part_file.close()
        job = self._job
        size = _staging_request(job, lambda: job.staging().size(self._token))
        # Fail this attempt now, rather than the job at its commit.
        if size != sum(file.bytes for file in files):
            raise StorageFailed(f"{job.staging().location} has lost rows, as after a crash", url=job.address.url)
        self._is_sealed = True
        failpoint("database.attempt.written")
        return files

    def _delete_files(self) -> None:
        if not self._writers:
            self._part_file.close()
        _delete_part(self._job, self._token)


def _delete_part(job: DatabaseJob, token: int) -> None:
    with _as_os_error(), contextlib.suppress(FileNotFoundError), database_errors(job.address, "delete staged rows"):
        job.staging().delete(token)


def _staging_request(job: DatabaseJob, request: Callable[[], T]) -> T:
    """Send a request to the staging area, with retries. Raises StagingGone, StorageFailed or OSError."""
    try:
        return job.retrying("stage rows for", lambda wait_s: request())
    except FileNotFoundError:
        raise StagingGone(f"{job}: job {job.job} is over", url=job.address.url) from None
    except DatabaseError as error:
        raise StorageFailed(error.message, url=job.address.url) from error


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except DatabaseError as error:
        raise OSError(error.message) from error


def _format_of(request: OutputRequest) -> Database:
    assert isinstance(request.format, Database)
    return request.format
