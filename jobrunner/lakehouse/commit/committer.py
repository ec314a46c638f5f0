"""The output committer for a table format, and the checks before a job's submission.

A layout is a table's columns and partitioning. The gate is a file that exists while the job may commit (protocol.py).
"""

import contextlib
import errno
import os
import uuid
from collections.abc import Callable, Collection, Iterable

from msgspec.structs import replace

from jobrunner.commit.committer import (
    ExistingColumns,
    OutputCommitter,
    OutputRequest,
    already_appended,
    mandatory_step,
    trial_refusal,
    verify_access_on_refusal,
)
from jobrunner.commit.directory.attempt import AttemptFiles, OutputWriter
from jobrunner.commit.directory.checks import check_placement
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.listing import summarize
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.commit.nesting import has_iceberg_metadata, refuse_nested
from jobrunner.commit.object_store.checks import probe_location
from jobrunner.commit.reader import Output, VerifyReport
from jobrunner.commit.recovery import OutputLocation
from jobrunner.data.formats.lazy_imports import row_values
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.outputs import TransactionalFormat, merge_rule_of
from jobrunner.data.formats.registry import load_format, require_extras
from jobrunner.data.storage.capabilities import probe_create
from jobrunner.data.storage.filesystem import exists
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.lakehouse.commit.destination import Destination, TableDestination
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.commit.discovery import find_table, find_table_by_log, has_job_files, location_of
from jobrunner.lakehouse.commit.maintenance import TableLocation
from jobrunner.lakehouse.commit.merges import plan_merge, plan_replacement
from jobrunner.lakehouse.commit.protocol import COMMITS, TableJob, check_creatable
from jobrunner.lakehouse.commit.reading import open_table_output
from jobrunner.lakehouse.commit.terms import terms_of
from jobrunner.lakehouse.commit.trials import refuse_trial_rows
from jobrunner.lakehouse.commit.verification import verify_table
from jobrunner.lakehouse.format.formats import (
    InputTable,
    LakehouseFormat,
    open_table,
    partition_fields_of,
    planned_snapshot,
)
from jobrunner.lakehouse.format.output import LakehouseOutput
from jobrunner.lakehouse.format.table import (
    ADDRESS_FILE,
    OVERWRITE_MODES,
    CatalogTableSink,
    JobOutcome,
    LakehouseTarget,
    TableAddress,
    TableSnapshot,
    directory_problem,
    table_errors,
)
from jobrunner.protocol.run_report import Commit, RunOutcome, RunReport
from jobrunner.protocol.values import MAIN_OUTPUT, RESERVED_OUTPUTS, OutputFile
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import CommitRefused, RequestRefused, SpecError, StagingGone
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget


class LakehouseCommitter(OutputCommitter):
    """A committer that adds the winners' files to a table in one transaction. The output format selects it."""

    def __init__(self, plan: CommitPlan) -> None:
        self._plan = plan
        self._target: LakehouseTarget = load_format(plan.output.format).target
        self._directory = open_directory(plan.output.url)
        self._job = TableJob(self._directory, self._target.address, plan.job, plan.output_settings)

    @classmethod
    def prefetch_calls(cls, request: OutputRequest) -> list[Callable[[], object]]:
        assert isinstance(request.format, LakehouseFormat)
        address = request.format.open_sink().address(request.url)

        # Import the library now, because threads should not do so concurrently.
        open_table(address)
        return [
            lambda: planned_snapshot(address),
            lambda: probe_location(probe_create, request.url, request.input.files),
        ]

    @classmethod
    def existing_columns(cls, request: OutputRequest) -> ExistingColumns:
        format: LakehouseFormat = request.format
        address = format.open_sink().address(request.url)
        types = {}
        with table_errors("write to", address):
            if format.schema_mode != "overwrite" and (snapshot := planned_snapshot(address)) is not None:
                types = {field.name: field.type for field in snapshot.layout("append").schema}
        return ExistingColumns(types, can_grow=format.schema is None and (not types or format.schema_mode == "merge"))

    @classmethod
    def open_destination(cls, request: OutputRequest) -> Destination:
        return TableDestination(request.format.open_sink().address(request.url))

    @classmethod
    def is_own_input(cls, request: OutputRequest) -> bool:
        address = request.format.open_sink().address(request.url)
        is_read = InputTable(address) in request.input.tables or cls.locate(request) in _input_locations(request)
        return is_read or super().is_own_input(request)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.lakehouse.format.writer import plan_layout, written_layout

        format = request.format
        assert isinstance(format, LakehouseFormat)
        address = format.open_sink().address(request.url)
        check_file_system(address.catalog_file, request.settings, role="catalog", is_sqlite=True)

        with table_errors("write to", address):
            snapshot = planned_snapshot(address)
            if snapshot and format.mode in (*OVERWRITE_MODES, "merge"):
                snapshot = _snapshot_read_by_job(snapshot, request)
            if snapshot:
                location = snapshot.location
            else:
                location = open_table(address).new_location()
            check_file_system(location, request.settings)

            mode = format.mode
            # A trial (a run with `limit`) must not change a table, even one created meanwhile.
            if request.is_trial:
                mode = "error"
            # A placeholder is a table that was created only to record that a job aborted.
            if snapshot and mode == "error" and not snapshot.is_placeholder():
                if request.is_trial:
                    raise SpecError(f"{address} exists, and {trial_refusal()}; choose another output")
                modes = [name for name in ("append", "merge", *OVERWRITE_MODES) if name in address.sink.modes]
                choices = " or ".join(filter(None, [", ".join(modes[:-1]), *modes[-1:]]))
                raise SpecError(f"output: {address} exists; set mode to {choices}")

            layout = None
            if snapshot:
                layout = snapshot.layout(format.mode)
                refuse_trial_rows(snapshot, mode, address)
            overwrites_input = format.mode in OVERWRITE_MODES and location in _input_locations(request)

        version = snapshot.version if snapshot else None
        terms = terms_of(request)
        target = LakehouseTarget(
            address=address,
            mode=mode,
            partition=partition_fields_of(format),
            layout=layout,
            read_version=version if overwrites_input else None,
            schema_mode=format.schema_mode,
            new_key=terms.new_key,
            skipped_version=_only_version_read(location, request) if terms.new_key else None,
        )

        derived_schema = None
        if request.schema:
            derived_schema = row_values.decode_arrow_schema(request.schema)
        declared_schema = format.row_schema()
        rule = merge_rule_of(format)
        if rule is not None and declared_schema is not None:
            declared_schema = rule.stored_schema(declared_schema)
        target = plan_layout(target, declared=declared_schema, derived=derived_schema)
        if target.rows is not None:
            # The schema of the rows is known in advance.
            check_creatable(address, written_layout(target, ()))

        merge_files = b""
        with table_errors("write to", address):
            _check_location(address, location, request, is_new=snapshot is None)
            if rule is not None and not request.is_trial:
                target, merge_files = plan_merge(target, rule, snapshot)
            if terms.replacement is not None:
                target = plan_replacement(target, terms.replacement, snapshot)
                merge_files = terms.replacement.for_tasks()

        output = LakehouseOutput(target, hints_of(format).checked_columns)
        return OutputTarget(location, "table", format=output, merge_files=merge_files, table_version=version)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        return location_of(request.url, request.format)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        assert isinstance(request.format, LakehouseFormat)
        address = request.format.open_sink().address(request.url)
        location = TableLocation(cls.locate(request))
        if not request.needs_lock:
            # Finish any interrupted commit of an earlier run with this key.
            location.recover_key(address, key)
        return location.find_commit(address, key)

    @classmethod
    def recognizes(cls, url: str) -> bool:
        return find_table(url) is not None or has_job_files(url)

    @classmethod
    def open_location(cls, url: str) -> OutputLocation:
        return TableLocation(location_of(url))

    @classmethod
    def is_visible(cls, url: str, job: JobId) -> bool:
        if not open_directory(url).exists(f"{COMMITS}/{job}.json"):
            return False
        address = find_table_by_log(url)
        # A catalog names the current version, so no directory has to be listed.
        if address is None:
            return True
        with table_errors("read", address):
            snapshot = open_table(address).load()
            return snapshot is not None and snapshot.outcome(job) is not None

    @classmethod
    def open_table(cls, url: str, name: str, format: TransactionalFormat | None) -> Output | None:
        assert format is None or isinstance(format, LakehouseFormat)
        return open_table_output(url, name, format)

    @classmethod
    def verify(cls, url: str) -> VerifyReport:
        return verify_table(url)

    def check_resumable(self, earlier: Iterable[JobId]) -> None:
        address = self._target.address
        if self._target.mode != "append":
            return
        with table_errors("read", address):
            snapshot = open_table(address).load()
            for id in earlier:
                job = TableJob(self._directory, address, id, self._plan.output_settings)
                outcome = snapshot.outcome(id) if snapshot else None
                if outcome == JobOutcome.COMMITTED:
                    raise already_appended(id, str(address))
                if outcome is None and self._directory.exists(job.record_path) and self._directory.exists(job.gate):
                    fix = f"`jobrunner recover {shown_url(self._directory.url)}` finishes it"
                    raise SpecError(f"resume: job {id} has an unfinished commit to {address}; {fix}")

    def write_sentinel(self) -> None:
        self._job.write_sentinels()

    def delete_sentinel(self) -> None:
        self.clean_up()

    def prove_access(self) -> None:
        self._job.prove_access()

    def check_writable(self, *, thorough: bool) -> None:
        catalog = self._target.address.catalog_file
        check_file_system(self._directory.url, self._plan.output_settings)
        check_file_system(catalog, self._plan.output_settings, role="catalog", is_sqlite=True)

        staging = f"{self._directory.url}/{self._job.staging}"
        for path in filter(None, (self._directory.url, staging, os.path.dirname(catalog), catalog)):
            if is_local(path) and exists(path) and not os.access(path, os.W_OK):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), path)
        if thorough and not is_local(self._directory.url):
            probe = f"{self._job.staging}/probe-{uuid.uuid4().hex}"
            self._directory.put(probe, b"probe")
            self._directory.delete(probe)

    def set_up(self) -> None:
        self.prove_access()
        # Fail before any work, instead of at the commit.
        try:
            require_extras([self._target.address.sink.format], where="on this worker")
            if isinstance(self._target.address.sink, CatalogTableSink) and not self._target.address.catalog_file:
                with table_errors("open, on this worker,", self._target.address):
                    open_table(self._target.address).load()
        except SpecError as error:
            raise CommitRefused(error.message, url=self._directory.url) from error

    def open_attempt(self, partition: int, attempt: int, token: int) -> "LakehouseAttempt":
        job = self._job
        # If the mount is missing, `claim` must not create directories.
        if is_local(self._directory.url):
            job.check_gate()
        claim = f"{job.staging}/attempts/{token}"
        # Only the first run of this attempt can create the file.
        is_new = self._directory.claim(claim)
        try:
            # Cleanup may have deleted the claim of an earlier run of this attempt.
            job.check_gate()
        except StagingGone:
            self._directory.delete(claim)
            self._directory.prune(job.staging)
            raise
        if not is_new:
            raise RequestRefused(f"{shown_url(self._directory.url)}/{claim} exists: this attempt has run before")
        return LakehouseAttempt(job, token)

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        report = report_of(record)
        if self._is_empty_first_load(report):
            self.prove_access()
            return replace(report, outcome=RunOutcome.NOTHING_NEW, committed_by=None)
        with verify_access_on_refusal(self):
            commit = self._job.publish(self._target, record, self._plan.output.table_version)
        commit = commit or self._job.stored_commit()
        if commit is None:
            # The table has just been deleted.
            return report
        return commit.report

    def _is_empty_first_load(self, report: RunReport) -> bool:
        """Return True if a first incremental load has neither rows nor a schema, and so cannot create the table."""
        has_columns = self._target.layout is not None or self._target.rows is not None
        has_records = bool(report.rows_inserted or report.rows_rejected)
        return self._plan.output.new_files is not None and not has_columns and not has_records

    def stored_commit(self) -> Commit | None:
        key = self._plan.output.key
        # Errors become StorageFailed, so the masters repeat the task.
        with mandatory_step(self._plan.output.url):
            commit = self._job.stored_commit()
            if commit is not None or key is None:
                return commit
            # If the catalog rejects this read, let the job fail. The next run finds out whether the key is committed.
            with contextlib.suppress(SpecError):
                return TableLocation(self._directory.url).find_commit(self._target.address, key.text)
            return None

    def retract(self) -> CommitOutcome:
        with mandatory_step(self._plan.output.url):
            self.prove_access()
            outcome = self._job.abort_unless_committed(accepts_rejection=True)
            if outcome == JobOutcome.COMMITTED:
                return CommitOutcome.PUBLISHED
            return CommitOutcome.WITHDRAWN

    def clean_up(self) -> bool:
        with mandatory_step(self._plan.output.url):
            return self._job.clean_up()


class LakehouseAttempt(AttemptFiles):
    """The files of one attempt, at their final paths."""

    def __init__(self, job: TableJob, token: int) -> None:
        super().__init__()
        self._job = job
        self._token = token
        self._paths: list[str] = []

    def create(self, file_name: str, output: str = MAIN_OUTPUT) -> OutputWriter:
        assert not self._is_sealed and output in (MAIN_OUTPUT, *RESERVED_OUTPUTS), output
        path = self._job.data_path(file_name, self._token)
        sink = self._job.directory.open_new(path)
        writer = OutputWriter(sink, file_name)
        self._writers[file_name] = (output, writer)
        self._paths.append(path)
        return writer

    def seal(self) -> list[OutputFile]:
        files = self._finish_files(self._job.directory.url)
        self._job.directory.sync_names(self._paths)
        # With many or partitioned files, store their list and report only summaries to the masters.
        files = summarize(files, lambda data: self._job.directory.put(self._job.listing_path(self._token), data))
        # If cleanup has finished, this attempt must delete its own files.
        self._job.check_gate()
        self._is_sealed = True
        failpoint("table.attempt.written")
        return files

    def _delete_files(self) -> None:
        self._job.directory.delete(*self._paths)
        # An attempt whose copy of finished work has failed goes on to run its task, and claims its token again.
        self._job.directory.delete(f"{self._job.staging}/attempts/{self._token}")
        if not self._job.directory.exists(self._job.gate):
            self._job.directory.delete(self._job.listing_path(self._token))
            self._job.directory.prune(self._job.staging)
            self._job.prune()


def _snapshot_read_by_job(latest: TableSnapshot, request: OutputRequest) -> TableSnapshot:
    """Return the version of the output table that the job reads, or `latest`. Later versions count as conflicts."""
    snapshots = [each for each in request.input.snapshots if isinstance(each, TableSnapshot)]
    versions = {each.version: each for each in snapshots if each.location == latest.location}
    if latest.location in request.input.unknown_versions:
        raise SpecError(
            f"output: {shown_url(request.url)} may have changed since an earlier run of materialize() read it: pass "
            "job_id= to the write instead of materialize()"
        )
    if len(versions) > 1:
        raise SpecError(
            f"output: {shown_url(request.url)} changed while the job was planned: run the job again, with any "
            "materialize() before it"
        )
    return next(iter(versions.values()), latest)


def _only_version_read(location: str, request: OutputRequest) -> int | None:
    """Return the version of a table that all reads have seen, or None if that is not certain."""
    if request.input.missing_tables or location in request.input.unknown_versions:
        return None
    versions = {each.version for each in request.input.snapshots if each.location == location}
    return versions.pop() if len(versions) == 1 else None


def _input_locations(request: OutputRequest) -> set[str]:
    """Return the directories of the tables that the job reads. Unlike names, directories identify tables uniquely."""
    snapshots = [*request.input.snapshots, *request.input.latest_versions()]
    return {snapshot.location for snapshot in snapshots}


def _check_location(address: TableAddress, location: str, request: OutputRequest, *, is_new: bool) -> None:
    """Check that `location` is writable, and that the directory of a new table has no unrelated files."""
    # The existing entries in the directory of a new table.
    names = []
    if is_local(location):
        # An Iceberg table with write.metadata.path has no directory until its first data file is written.
        if is_new or not exists(location):
            check_placement(location, request.input.files)
        elif not os.access(location, os.W_OK | os.X_OK):
            raise SpecError(f"output: no permission to write in {location}")
        if is_new and exists(location):
            names = sorted(os.listdir(location))
    else:
        can_create = probe_location(probe_create, location, request.input.files)
        if not isinstance(address.sink, CatalogTableSink) and not can_create:
            raise SpecError(f"output: {address} is on a store without conditional writes, so commits could be lost")
        if is_new:
            names = [path.partition("/")[0] for path in open_directory(location).files("")]
    if problem := directory_problem(address.sink, location, names):
        raise SpecError(f"output: {problem}")
    if is_new:
        refuse_nested(location, is_table=True)
    # Another job may have created this very table since we looked.
    if _has_other_table(address, location, names) and open_table(address).load() is None:
        raise SpecError(
            f"output: {address} is not in its catalog, but {shown_url(location)} holds the metadata of a table. If "
            "another catalog or name has that table, use that one, or choose another name. If the table was dropped, "
            "register it again, or delete the directory"
        )


def _has_other_table(address: TableAddress, location: str, names: Collection[str]) -> bool:
    """Return whether the directory for a catalog's new table, with these entries, belongs to another table."""
    if not isinstance(address.sink, CatalogTableSink):
        return False
    if "metadata" in names and has_iceberg_metadata(location):
        # A job that was killed while it created the table has left a metadata file, but has not recorded an address.
        is_unfinished = has_job_files(location) and not exists(f"{location}/{ADDRESS_FILE}")
        return not is_unfinished
    return bool(names) and find_table_by_log(location) is not None
