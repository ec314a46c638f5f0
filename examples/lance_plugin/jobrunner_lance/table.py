"""The versions of a Lance table, and conditional commits on them.

Job marks and named versions are integers in the schema's metadata, which survives appends, compaction and cleanup.
Another program's overwrite or restore drops them, so they are collected from all retained versions. They are lost only
if those versions are cleaned up before jobrunner's next commit.
"""

from collections.abc import Sequence
from functools import cached_property, partial

import lance
import pyarrow as pa
from lance import LanceOperation

import jobrunner as jr
from jobrunner import connectors
from jobrunner.connectors import JobMark, JobOutcome, TableChange, TableLayout
from jobrunner_lance.data_files import fragment_of

PREFIX = "jobrunner."


def open_dataset(url: str, version: int | None) -> lance.LanceDataset:
    return lance.dataset(url, version=version, storage_options=connectors.object_store_options(url))


class LanceTable(connectors.LakehouseTable):
    def load(self, version: int | None = None) -> "LanceSnapshot | None":
        try:
            return LanceSnapshot(self.address.name, open_dataset(self.address.name, version))
        except ValueError as error:
            # Lance has no exception class for a missing table.
            if version is None and "was not found: Not found" in str(error):
                return None
            raise

    def create(self, mark: JobMark, layout: TableLayout, location: str, change: TableChange) -> int:
        marks = {f"{mark.outcome}.{mark.job}": 1, **change.versions}
        return _commit(location, _overwrite(layout, change, marks), read_version=0)


class LanceSnapshot(connectors.TableSnapshot):
    # Lance tables have no id. Dropping one deletes its directory, and with it the files that let a job commit.
    table_id = "lance"

    def __init__(self, location: str, dataset: lance.LanceDataset) -> None:
        self.location = location
        self.version = dataset.version
        self.dataset = dataset

    def schema_of(self, columns: Sequence[str]) -> pa.Schema:
        """Return the schema of these columns, or of all if there are none. Raises SpecError."""
        schema = self.dataset.schema
        if missing := [name for name in columns if name not in schema.names]:
            raise jr.SpecError(f"the table has no column {missing[0]!r}; its columns are {', '.join(schema.names)}")
        return pa.schema(map(schema.field, columns or schema.names))

    def contents(self, columns: Sequence[str]) -> connectors.TableContents:
        files = []
        for fragment in self.dataset.get_fragments():
            for number, file in enumerate(fragment.data_files()):
                # Further files of a fragment hold more columns of the same rows.
                rows = 0 if number else fragment.physical_rows
                files.append(connectors.ScanFile(f"{self.location}/data/{file.path}", file.file_size_bytes or 0, rows))

        schema = self.schema_of(columns)
        return connectors.TableContents(schema, files, partial(self.dataset.to_batches, columns=schema.names))

    def layout(self, mode: str) -> TableLayout:
        return TableLayout.unpartitioned(self.dataset.schema, self.table_id)

    @cached_property
    def _marks(self) -> dict[str, int]:
        marks = {}
        versions = [entry["version"] for entry in self.dataset.versions() if entry["version"] < self.version]
        for version in [self.version, *sorted(versions, reverse=True)]:
            dataset = self.dataset if version == self.version else self.dataset.checkout_version(version)
            for key, value in (dataset.schema.metadata or {}).items():
                if key.startswith(PREFIX.encode()):
                    marks.setdefault(key.decode().removeprefix(PREFIX), int(value))

            # A job's overwrite has copied all earlier marks.
            if any(name.startswith(JobOutcome.COMMITTED) and marks[name] == version for name in marks):
                break
        return marks

    def outcome(self, job: str) -> JobOutcome | None:
        # An abort can land after the commit that it failed to stop, but a commit can never follow an abort.
        for outcome in (JobOutcome.COMMITTED, JobOutcome.ABORTED):
            if f"{outcome}.{job}" in self._marks:
                return outcome
        return None

    def version_of(self, name: str) -> int | None:
        return self._marks.get(name)

    def version_committed_by(self, job: str) -> int | None:
        return self._marks.get(f"{JobOutcome.COMMITTED}.{job}")

    def is_placeholder(self) -> bool:
        aborts = sum(name.startswith(JobOutcome.ABORTED) for name in self._marks)
        return aborts == self.version and not self.dataset.count_rows()

    def commit(self, mark: JobMark, change: TableChange) -> int:
        marks = {f"{mark.outcome}.{mark.job}": self.version + 1, **change.versions}
        if mark.outcome == JobOutcome.ABORTED:
            operation = LanceOperation.UpdateConfig(schema_metadata_updates=LanceOperation.UpdateMap(_encoded(marks)))
        else:
            operation = _overwrite(change.new_layout or self.layout(change.mode), change, self._marks | marks)
        return _commit(self.location, operation, read_version=self.version)


def _encoded(marks: dict[str, int]) -> dict[str, str]:
    return {PREFIX + name: str(number) for name, number in marks.items()}


def _overwrite(layout: TableLayout, change: TableChange, marks: dict[str, int]) -> LanceOperation.Overwrite:
    schema = change.added[0].footer.schema if change.added else layout.schema
    fragments = [fragment_of(file, schema) for file in change.added]
    return LanceOperation.Overwrite(schema.with_metadata(_encoded(marks)), fragments)


def _commit(url: str, operation: LanceOperation.BaseOperation, *, read_version: int) -> int:
    # Without retries, an overwrite is applied only if `read_version` is still the latest.
    options = connectors.object_store_options(url)
    dataset = lance.LanceDataset.commit(url, operation, read_version, max_retries=0, storage_options=options)

    # An abort's mark may be applied to a later version. The error makes jobrunner look at the table again.
    if dataset.version != read_version + 1:
        raise OSError(f"another writer has committed after version {read_version}")
    return dataset.version
