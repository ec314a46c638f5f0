"""`recover`, `gc`, `verify` and `open_output` for tables. They take the URL of the table's directory.

The catalog and identifier of an Iceberg table are read from the files that jobrunner keeps in that directory.
A job's gate is a file that exists while the job may commit. A job is "decided" if `recover` can publish it.
"""

import contextlib
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, cast

from jobrunner.commit.bad_records import KeptRecords
from jobrunner.commit.lakehouse.directory import TableDirectory, open_directory
from jobrunner.commit.lakehouse.keys import check_key, key_name, key_number
from jobrunner.commit.lakehouse.loaded_files import check_not_loaded, read_loaded_files
from jobrunner.commit.lakehouse.protocol import (
    BAD_RECORDS_ROOT,
    COMMITS,
    STAGING,
    TableJob,
    TableManifest,
    TableRecord,
    check_table,
    read_json,
)
from jobrunner.commit.manifest import Manifest, Part, commit_of
from jobrunner.commit.reader import Output, VerifyReport, part_problems
from jobrunner.commit.recovery import Leftover, RecoveryOutcome, RecoveryResult
from jobrunner.data.formats.inputs import rows_of
from jobrunner.data.formats.lakehouse.formats import (
    Iceberg,
    LakehouseFormat,
    is_identifier,
    load_snapshot,
    open_table,
    planned_snapshot,
    stored_address,
    trusted_address,
)
from jobrunner.data.formats.lakehouse.table import OVERWRITE_MODES, TableAddress, table_errors
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.registry import input_format
from jobrunner.data.storage.filesystem import exists, is_directory, stat_input
from jobrunner.data.storage.urls import canonical_url, shown_url
from jobrunner.protocol.run_report import Commit, RunOutcome, RunReport
from jobrunner.support.errors import CommitRefused, CorruptData, SpecError, StagingGone
from jobrunner.support.ids import JOB_ID_PATTERN, JobId
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.job_key import text_of

if TYPE_CHECKING:
    import pyarrow.dataset as ds

    from jobrunner.data.formats.lakehouse.scan import SnapshotScan

_JOB_ID = re.compile(JOB_ID_PATTERN)
_EMPTY_MANIFEST = Manifest(job=JobId(""), parts=[], counters={}, inputs=[], commit="table")
_LAST_JOB_DIRECTORY = re.compile(r"/(j-\w{26})/(?!.*/j-\w{26}/)")


def find_table(url: str) -> TableAddress | None:
    """Return the table in a directory, or the one with this identifier in the default catalog. Raises OSError."""
    if is_identifier(url) and not exists(url):
        with contextlib.suppress(SpecError):
            address = Iceberg()._address(url)
            with table_errors("read", address):
                if not open_table(address).load():
                    return None
                return address
        return None
    url = canonical_url(url)
    if is_directory(f"{url}/_delta_log"):
        return TableAddress("delta", url)
    if not is_directory(f"{url}/{STAGING.rpartition('/')[0]}"):
        return None
    directory = open_directory(url)
    sentinels = (path for path in directory.files(STAGING) if path.endswith("/SUBMITTED"))
    sentinel_addresses = (_submitted_address(directory, sentinel) for sentinel in sentinels)
    address_on_record = stored_address(url) or next(filter(None, sentinel_addresses), None)
    if address_on_record is not None and address_on_record.kind == "iceberg":
        return address_on_record
    return TableAddress("delta", url)


def _submitted_address(directory: TableDirectory, sentinel: str) -> TableAddress | None:
    address = read_json(directory, sentinel, TableAddress)
    if address is None:
        return None
    return trusted_address(address, f"{directory.url}/{sentinel}")  # Drops unsafe catalog properties.


def location_of(url: str, format: object = None) -> str:
    """Resolve a path or an identifier to the table's directory. With `format`, the table need not exist yet."""
    table_format = _table_format(format)
    if not is_identifier(url):
        return canonical_url(url)
    is_path = table_format._kind == "delta" if table_format else exists(url)
    if is_path:
        return canonical_url(url)
    address = (table_format or Iceberg())._address(url)
    with table_errors("read", address):
        snapshot = planned_snapshot(address)
        if snapshot:
            return snapshot.location
        return open_table(address).new_location()


def _table_format(format: object) -> LakehouseFormat | None:
    if format is None:
        return None
    return cast(LakehouseFormat, input_format(format))


class TableLocation:
    """The files that jobs have left at a table. Implements OutputLocation."""

    def __init__(self, url: str) -> None:
        self._directory = open_directory(url)

    def leftovers(self) -> list[Leftover]:
        leftovers = []
        for name in self._directory.names(STAGING):
            if not _JOB_ID.fullmatch(name):  # The name becomes part of the paths that a cleanup deletes.
                continue
            job = self._job(JobId(name))
            count = len(job.unlisted_files()) + len(self._directory.files(job.staging))
            path = f"{shown_url(self._directory.url)}/{job.data}"
            is_decided = not _why_unpublishable(job, job.record())
            leftovers.append(Leftover(job.job, count, is_decided=is_decided, path=path))
        return leftovers

    def delete(self, leftover: Leftover) -> None:
        self._job(leftover.job).clean_up()

    def discard(self, job: JobId) -> None:
        if self.delete_if_ended(job):
            return
        table_job = self._job(job)
        if table_job.record() is None or not self._directory.exists(table_job.gate):
            table_job.clean_up()

    def delete_if_ended(self, job: JobId) -> bool:
        staging = f"{STAGING}/{job}"
        if not self._directory.files(staging):
            self._directory.prune(staging)  # Unlike a cleanup, this cannot stop a job that is being submitted.
            return True
        table_job = self._job(job)
        if not table_job.is_committed():
            return False
        table_job.clean_up()
        return True

    def delete_lone_sentinel(self, job: JobId) -> None:
        if self._directory.files(f"{STAGING}/{job}") and not self._job(job).written_files():
            self.discard(job)

    def recover(self) -> list[RecoveryResult]:
        return [self._recover(self._job(leftover.job)) for leftover in self.leftovers()]

    def recover_key(self, address: TableAddress, key: str) -> None:
        """Finish the decided commits of jobs with this key, unless the table no longer accepts them."""
        for name in sorted(filter(_JOB_ID.fullmatch, self._directory.names(STAGING))):
            job = TableJob(self._directory, address, JobId(name), OutputSection())
            # A damaged job cannot be finished. Running it again is safe, because every commit checks the key.
            with contextlib.suppress(CorruptData, StagingGone):
                stored = job.record()
                # Skip a job without a gate: its cluster is aborting it, and may still need its staging files.
                if stored and text_of(stored.record.key) == key and self._directory.exists(job.gate):
                    self._recover(job)

    def find_commit(self, address: TableAddress, key: str) -> Commit | None:
        """Return the table's commit with this key, or None. Raises SpecError, StorageFailed or OSError."""
        with table_errors("read", address):
            snapshot = planned_snapshot(address)
            if snapshot is None:
                return None
            number = snapshot.version_of(key_name(key))  # The low bits of the id of the run that committed the key.
        if number is None:
            return None
        # List the staging directory first, or a job that finishes between the two listings would appear in neither.
        files = [*self._directory.names(STAGING), *self._directory.names(COMMITS)]
        names = filter(_JOB_ID.fullmatch, (file.removesuffix(".json") for file in files))
        for id in map(JobId, names):
            if key_number(id) != number:
                continue
            job = TableJob(self._directory, address, id, OutputSection())
            stored = job.committed_manifest()
            if stored is None:
                continue
            version = stored.version
            if version is None:
                version = job.committed_version()
            return commit_of(stored.manifest, self._directory.url, version)
        return Commit(None, _report_without_manifest(self._directory.url, key))

    def _recover(self, job: TableJob) -> RecoveryResult:
        url = self._directory.url
        stored = job.record()
        if not self._directory.exists(job.manifest_path):
            if stored is None:
                detail = f"{shown_url(url)}/{job.staging} has no COMMIT.json"
                return RecoveryResult(job.job, url, RecoveryOutcome.UNDECIDED, detail)
            if self._directory.exists(job.gate):
                job.prove_access()
                try:
                    if reason := _why_unpublishable(job, stored):
                        raise CommitRefused(reason, url=url)
                    job.publish(stored.target, stored.record)
                except CommitRefused as error:
                    return RecoveryResult(job.job, url, RecoveryOutcome.REFUSED, error.message)
        job.clean_up()
        if self._directory.exists(job.manifest_path):
            return RecoveryResult(job.job, url, RecoveryOutcome.PUBLISHED)
        return RecoveryResult(job.job, url, RecoveryOutcome.WITHDRAWN)

    def _job(self, job: JobId) -> TableJob:
        url = self._directory.url
        address = _submitted_address(self._directory, f"{STAGING}/{job}/SUBMITTED") or find_table(url)
        if address is None or address.kind == "delta":  # The table may be mounted at another path here.
            address = TableAddress("delta", url)
        return TableJob(self._directory, address, job, OutputSection())


def _report_without_manifest(url: str, key: str) -> RunReport:
    """Return the report of a committed job whose manifest has been deleted."""
    return RunReport(
        outcome=RunOutcome.COMMITTED,
        job_id=key,
        committed_by=None,
        output=url,
        rows_read=None,
        rows_inserted=None,
        rows_updated=None,
        rows_deleted=None,
        rows_rejected=None,
    )


def _why_unpublishable(job: TableJob, stored: TableRecord | None) -> str:
    """Return why `recover` cannot publish a job, or "" if it can. `gc` may delete a job that cannot be published."""
    if stored is None or not job.directory.exists(job.gate):
        return "it is not being published"
    with table_errors("read", job.address):
        snapshot = open_table(job.address).load()
        if snapshot is not None and snapshot.outcome(job.job):
            return ""
        try:
            check_key(stored.record.key, snapshot, job.address)
            check_table(stored.target, stored.layout, snapshot, job.directory.url, job.job, stored.footprint)
            check_not_loaded(stored.target, stored.record.new_files, snapshot)
        except SpecError as error:
            return f"{error.message}; `jobrunner gc --delete` deletes the files of this run"
    # An operator may run `recover` days after the cluster was lost. Finishing an overwrite then would silently discard
    # rows that have been written since.
    is_overwrite = stored.target.mode in OVERWRITE_MODES
    if is_overwrite and snapshot is not None and not snapshot.is_unchanged_since(stored.version, job.job):
        return f"{job.address} has newer commits, which the job would overwrite; `jobrunner gc --delete` abandons it"
    return ""


class TableOutput(Output):
    """The rows of a table's snapshot, whichever jobs wrote them. The manifest is that of the last job, if any."""

    def __init__(self, url: str, manifest: Manifest, scan: "SnapshotScan") -> None:
        self._open(url, manifest)
        self._scan = scan

    @property
    def columns(self) -> list[str] | None:
        return list(self._scan.schema.names)

    def __iter__(self) -> Iterator[Any]:
        from jobrunner.data.formats.lakehouse.scan import read_scan

        return (row for batch in self._storage.iterate(read_scan(self._scan)) for row in rows_of(batch))

    def lines(self) -> Iterator[str]:
        raise SpecError(f"{shown_url(self.url)} is a table, which has no lines: iterate over open_output(url)")

    def _batch_reader(self) -> "pa.RecordBatchReader":
        from jobrunner.data.formats.lakehouse.scan import read_scan

        return pa.RecordBatchReader.from_batches(self._scan.schema, self._storage.iterate(read_scan(self._scan)))

    def arrow(self, **options: Any) -> "ds.Dataset":
        """Return a pyarrow.dataset.Dataset that holds all rows in memory."""
        import pyarrow.dataset

        return pyarrow.dataset.dataset(self._batch_reader().read_all(), **options)


def open_table_output(url: str, given_format: object = None) -> TableOutput | None:
    """Open the table at `url`. Return None if no format is given and no table is found.

    Raises SpecError or OSError.
    """
    format = _table_format(given_format)
    address = _address_of(url, format)
    if address is None:
        return None
    with table_errors("read", address):
        snapshot = load_snapshot(address, format._pinned_version if format else None)
        scan = snapshot.scan().select(format.columns if format else ())
        manifests = _manifests(open_directory(snapshot.location), scan)
    if not manifests:  # Other programs wrote all the files.
        manifests = [_EMPTY_MANIFEST]
    return TableOutput(snapshot.location, manifests[-1], scan=scan)


def open_kept_records(url: str, given_format: object = None) -> KeptRecords | None:
    """Like `open_table_output`, but open the bad records of all committed jobs."""
    address = _address_of(url, _table_format(given_format))
    if address is None:
        return None
    with table_errors("read", address):
        directory = open_directory(load_snapshot(address, None).location)
    names = filter(_JOB_ID.fullmatch, directory.names(BAD_RECORDS_ROOT))
    stored = (TableJob(directory, address, JobId(name), OutputSection()).committed_manifest() for name in names)
    in_order = sorted(filter(None, stored), key=lambda commit: commit.committed_ms)
    return KeptRecords(directory.url, [commit.manifest for commit in in_order] or [_EMPTY_MANIFEST])


def _address_of(url: str, format: LakehouseFormat | None) -> TableAddress | None:
    if format:
        return format._address(url)
    return find_table(url)


def _manifests(directory: TableDirectory, scan: "SnapshotScan") -> list[Manifest]:
    """Return the manifests of the jobs that have files in a snapshot, in the order of their commits."""
    matches = (_LAST_JOB_DIRECTORY.search(file.url) for file in scan.files)
    jobs = {match[1] for match in matches if match}
    stored = (read_json(directory, f"{COMMITS}/{job}.json", TableManifest) for job in sorted(jobs))
    in_order = sorted(filter(None, stored), key=lambda commit: commit.committed_ms)
    return [commit.manifest for commit in in_order]


def _find_part(url: str, parts: dict[str, Part]) -> Part | None:
    """Return the part that a job wrote at this URL: below JOB/ in a Delta table, or data/JOB/ in an Iceberg table."""
    start = url.rfind("/j-")
    if start < 0:
        return None
    path = url[start + 1 :]
    return parts.get(path) or parts.get(f"data/{path}")


def _loaded_files_problems(url: str) -> list[str]:
    address = find_table(url)
    assert address is not None
    try:
        with table_errors("read", address):
            read_loaded_files(address, open_table(address).load())
    except SpecError as error:
        return [error.message]
    return []


def file_problems(location: str, scan: "SnapshotScan") -> list[str]:
    """Compare the files of a scan with their recorded sizes and checksums."""
    problems = list[str]()
    manifests = _manifests(open_directory(location), scan)
    parts = {part.path: part for manifest in manifests for part in manifest.parts}
    for file in scan.files:
        part = _find_part(file.url, parts)
        if part is not None:
            problems += part_problems(location, part, counts_lines=False)
            continue
        try:
            size = stat_input(file.url).bytes
            if size != file.bytes:
                problems.append(f"{shown_url(file.url)} has {size} bytes, not {file.bytes}")
        except FileNotFoundError:
            problems.append(f"{shown_url(file.url)} is missing")
    return problems


def verify_table(url: str) -> VerifyReport:
    """Check the size of each file in the current snapshot, and the checksum of each file that jobrunner wrote."""
    try:
        output = open_table_output(url)
    except SpecError as error:
        return VerifyReport(url, problems=[error.message])
    assert output is not None
    scan = output._scan
    problems = file_problems(output.url, scan) + _loaded_files_problems(url)
    records = sum(file.records for file in scan.files)
    size = sum(file.bytes for file in scan.files)
    return VerifyReport(
        path=output.url, job=output.job or None, parts=len(scan.files), records=records, bytes=size, problems=problems
    )
