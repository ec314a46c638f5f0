"""`open_output` for tables. Its functions raise SpecError or OSError."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, cast

from jobrunner.commit.bad_records import KeptRecords
from jobrunner.commit.manifest import Manifest
from jobrunner.commit.reader import Output
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.commit.discovery import find_table, job_file, job_ids
from jobrunner.lakehouse.commit.protocol import BAD_RECORDS_ROOT, COMMITS, TableJob, TableManifest, read_json
from jobrunner.lakehouse.format.formats import LakehouseFormat, load_snapshot
from jobrunner.lakehouse.format.table import TableAddress, TableContents, table_errors
from jobrunner.protocol.values import BAD_RECORDS_NAME
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection

if TYPE_CHECKING:
    import pyarrow.dataset as ds

    from jobrunner.lakehouse.format.scan_file import ScanFile

_EMPTY_MANIFEST = Manifest(job=JobId(""), parts=[], counters={}, inputs=[], commit="table")


class TableOutput(Output):
    """The rows of a table's snapshot, whichever jobs wrote them. The manifest is that of the last job, if any."""

    def __init__(self, url: str, manifest: Manifest, contents: TableContents) -> None:
        self._open(url, manifest)
        self._contents = contents

    @property
    def columns(self) -> list[str] | None:
        return list(self._contents.schema.names)

    def __iter__(self) -> Iterator[Any]:
        return (row for batch in self._storage.iterate(self._contents.read) for row in rows_of(batch))

    def lines(self) -> Iterator[str]:
        raise SpecError(f"{shown_url(self.url)} is a table, which has no lines: iterate over open_output(url)")

    def _batch_reader(self) -> "pa.RecordBatchReader":
        return pa.RecordBatchReader.from_batches(self._contents.schema, self._storage.iterate(self._contents.read))

    def arrow(self, **options: Any) -> "ds.Dataset":
        """Return a pyarrow.dataset.Dataset that holds all rows in memory."""
        import pyarrow.dataset

        return pyarrow.dataset.dataset(self._batch_reader().read_all(), **options)


def open_table_output(url: str, name: str, format: LakehouseFormat | None) -> Output | None:
    """Open the rows of a table, or its kept records. Return None if no format is given and no table is found."""
    address = format.open_sink().address(url) if format else find_table(url)
    if address is None:
        return None
    if name == BAD_RECORDS_NAME:
        return _kept_records(address)

    format = format or cast(LakehouseFormat, address.sink.format)
    snapshot = format.open_source().snapshot(address)
    with table_errors("read", address):
        contents = snapshot.contents(format.columns)
        manifests = manifests_of(snapshot.location, contents.files)
    return TableOutput(snapshot.location, manifests[-1] if manifests else _EMPTY_MANIFEST, contents)


def _kept_records(address: TableAddress) -> KeptRecords:
    with table_errors("read", address):
        directory = open_directory(load_snapshot(address).location)
    jobs = [TableJob(directory, address, job, OutputSection()) for job in job_ids(directory.names(BAD_RECORDS_ROOT))]
    manifests = _in_commit_order(job.committed_manifest() for job in jobs)
    return KeptRecords(directory.url, manifests or [_EMPTY_MANIFEST])


def manifests_of(location: str, files: Iterable["ScanFile"]) -> list[Manifest]:
    """Return the manifests of the jobs that wrote any of a table's files, in the order of their commits."""
    directory = open_directory(location)
    jobs = {job for job, _ in filter(None, (job_file(file.url) for file in files))}
    return _in_commit_order(read_json(directory, f"{COMMITS}/{job}.json", TableManifest) for job in sorted(jobs))


def _in_commit_order(commits: Iterable[TableManifest | None]) -> list[Manifest]:
    return [commit.manifest for commit in sorted(filter(None, commits), key=lambda commit: commit.committed_ms)]
