"""What the submitter of an incremental load asks of its output, and the answers of a Delta or Iceberg table."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.commit.loaded_files import (
    LoadedFiles,
    delete_unused_segments,
    read_loaded_files,
    renew_record,
    update_record,
)
from jobrunner.lakehouse.commit.protocol import TableJob
from jobrunner.lakehouse.commit.terms import Replacement
from jobrunner.lakehouse.format.formats import planned_snapshot
from jobrunner.lakehouse.format.table import (
    BrokenHistoryError,
    JobOutcome,
    TableAddress,
    TableSnapshot,
    as_parquet,
    table_errors,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import NewFiles, TablePosition


class Destination(ABC):
    """A table that records its loads. `str` gives its name. Methods raise SpecError."""

    exists: bool
    snapshot: TableSnapshot | None = None  # A database has none.

    @abstractmethod
    def read_record(self) -> LoadedFiles: ...

    @abstractmethod
    def is_empty(self) -> bool: ...

    @abstractmethod
    def record_without_rows(self, new_files: NewFiles, job: JobId, settings: OutputSection) -> None:
        """Add to the record, unless it has changed. Also raises CommitRefused and StorageFailed."""

    @abstractmethod
    def stored_paths(self, column: str, searched: Mapping[str, str] | None) -> set[str | None]:
        """Return the values of a column in the existing table, or {None} if its rows lack the column.

        `searched` has the "job" that asked last, and the "version" that it saw. Their rows may be left out.
        """

    def was_restored(self, loaded: LoadedFiles) -> bool:
        """Return True if the rows of the last load were rolled back, but not its record."""
        return False

    def with_files(self, replacement: Replacement, paths: Collection[str]) -> Replacement:
        """Add the data files that tasks must search for these paths. A database deletes the rows itself."""
        return replacement


class TableDestination(Destination):
    def __init__(self, address: TableAddress) -> None:
        self._address = address
        with table_errors("write to", address):
            self.snapshot = planned_snapshot(address)
        self.exists = self.snapshot is not None

    def __str__(self) -> str:
        return str(self._address)

    def read_record(self) -> LoadedFiles:
        loaded = read_loaded_files(self._address, self.snapshot)
        if self.snapshot and loaded.segment is not None:
            renew_record(self.snapshot)
        return loaded

    def was_restored(self, loaded: LoadedFiles) -> bool:
        with table_errors("read", self._address):
            return bool(self.snapshot and loaded.commit and as_parquet(self.snapshot).was_rolled_back(*loaded.commit))

    def is_empty(self) -> bool:
        assert self.snapshot is not None
        # A load may append to a table that it cannot read.
        with suppress(SpecError), table_errors("read", self._address):
            return not as_parquet(self.snapshot).scan().files
        return False

    def record_without_rows(self, new_files: NewFiles, job: JobId, settings: OutputSection) -> None:
        assert self.snapshot is not None
        table_job = TableJob(open_directory(self.snapshot.location), self._address, job, settings)
        try:
            table_job.transact(partial(update_record, new_files), JobOutcome.COMMITTED)
        finally:
            delete_unused_segments(self._address, job)

    def stored_paths(self, column: str, searched: Mapping[str, str] | None) -> set[str | None]:
        from jobrunner.lakehouse.format.scan import read_scan  # Lazy, because it imports pyarrow.

        assert self.snapshot is not None
        snapshot = as_parquet(self.snapshot)

        def is_known(url: str) -> bool:
            return searched is not None and searched["job"] in url

        with table_errors("read", self._address):
            added = None
            with suppress(BrokenHistoryError):
                if searched is not None:
                    history = snapshot.history_since(TablePosition(int(searched["version"]), "", ()))
                    added = {url for entry in history for url in entry.added if not is_known(url)}
            if added == set():
                return set()

            scan = snapshot.scan()
            if column not in scan.schema.names:
                return {None}
            # After a compaction, any file may have the added rows.
            if added is None or not added <= {file.url for file in scan.files}:
                added = {file.url for file in scan.files if not is_known(file.url)}
            scan = replace(scan, files=[file for file in scan.files if file.url in added])
            return {path for batch in read_scan(scan.select([column])) for path in batch[column].unique().to_pylist()}

    def with_files(self, replacement: Replacement, paths: Collection[str]) -> Replacement:
        if self.snapshot is None or not paths:
            return replacement
        from jobrunner.lakehouse.format.merging import ranges_of_texts, table_files  # Lazy: it imports pyarrow.

        with table_errors("read", self._address):
            files = table_files(self.snapshot, [replacement.column])
        files.scan.check_decodable()
        candidates = [files.scan.files[index] for index in files.candidates(ranges_of_texts(replacement.column, paths))]
        if not candidates or replacement.column not in files.scan.schema.names:
            return replacement
        return replace(replacement, scan=replace(files.scan, files=candidates), version=self.snapshot.version)
