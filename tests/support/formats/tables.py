"""Delta and Iceberg tables for tests, and jobs that write to them without a cluster."""

import multiprocessing
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pyarrow as pa
import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.registry import committer_at, committer_for, committer_named
from jobrunner.data.formats.outputs import writing_rows
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.formats.readers import open_split
from jobrunner.data.formats.registry import describe_format, load_format
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.protocol.run_report import Commit
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.failpoints import arm
from jobrunner.support.ids import Token, job_id_from_number
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import CommitPlan, OutputPlan
from tests.support.commits.commit_fixtures import key_named

if TYPE_CHECKING:
    import polars as pl

KINDS = ("delta", "iceberg")
Row = dict[str, Any]

# A fork of the test process could not use deltalake. Those of a fork server can, and need not import it.
_PROCESSES = multiprocessing.get_context("forkserver")
_PROCESSES.set_forkserver_preload([
    __name__, "jobrunner.connectors.delta.log", "jobrunner.connectors.iceberg.catalog",
    "jobrunner.lakehouse.format.writer", "pyiceberg.catalog.rest", "pyiceberg.catalog.sql", "s3fs",
])  # fmt: skip


class Lake:
    """The place for one table. `root` is a directory or an S3 URL. An Iceberg catalog is at `uri` or in `home`."""

    def __init__(self, kind: str, home: Path, root: str = "", *, uri: str = "", table: str = "sales") -> None:
        self.kind, self.root = kind, root or str(home / "lake")
        self.name = f"{self.root}/{table}" if kind == "delta" else f"shop.{table}"
        self.location = self.name if kind == "delta" else f"{self.root}/shop/{table}"
        self.catalog = {"uri": uri or f"sqlite:///{home}/catalog.db", "warehouse": self.root}
        self._jobs = 0

    def format(self, **options: Any) -> Any:
        return jr.Delta(**options) if self.kind == "delta" else jr.Iceberg(catalog=self.catalog, **options)

    def submit(
        self, mode: str = "append", *, reads: bool = False, number: int = 0, key: str = "", **options: Any
    ) -> "TableWrite":
        self._jobs += 1
        job = job_id_from_number(number or self._jobs)
        provenance = self.format().open_source().provenance([self.name] if reads else [])
        request = OutputRequest(self.name, "error", provenance, self.format(mode=mode, **options))
        target = committer_named("table").validate(request)
        output = OutputPlan(
            target.url, "error", describe_format(target.format), ".parquet", "table", key=key_named(key)
        )
        output = replace(output, table_version=target.table_version)
        write = TableWrite(CommitPlan(job, output, [], OutputSection(publish_attempts_max=3, retry_ms=10)))
        write.committer.write_sentinel()
        return write

    def find_commit(self, key: str) -> Commit | None:
        return committer_named("table").find_commit(OutputRequest(self.name, "error", format=self.format()), key)

    def write(self, rows: Iterable[Any], mode: str = "append", **options: Any) -> None:
        self.submit(mode, **options).run(rows).finish()

    def table(self) -> Any:
        """Open the table with its library alone."""
        if self.kind == "delta":
            from deltalake import DeltaTable

            return DeltaTable(self.name, storage_options=self._delta_options())
        return self.open_catalog().load_table(self.name)

    def open_catalog(self) -> Any:
        from pyiceberg.catalog import load_catalog

        options = {"py-io-impl": "pyiceberg.io.fsspec.FsspecFileIO"} if "://" in self.root else {}
        return load_catalog("default", **self.catalog, **options)

    def _delta_options(self) -> dict[str, str]:
        return {"aws_allow_http": "true"} if "://" in self.root else {}

    def rows(self) -> list[Row]:
        """Return the rows as the table's own library reads them."""
        scan = self.table().scan()
        return in_order((pa.table(scan) if self.kind == "delta" else scan.to_arrow()).to_pylist())

    def polars(self) -> "pl.LazyFrame":
        import polars as pl

        return pl.scan_delta(self.name) if self.kind == "delta" else pl.scan_iceberg(self.table())

    def read(self, split_bytes: int = 1 << 20, tasks: int = 0, **options: Any) -> list[Row]:
        """Return the rows that the map tasks of a job would get."""
        format, context = self.format(**options), ReadContext(split_bytes=split_bytes, tasks=tasks)
        splits = list(format.splits([self.name], context))
        return in_order(row for split in splits for rows in open_split(format, split, context) for row in rows)

    def version(self) -> int:
        """Return a number that grows with each commit."""
        return self.table().version() if self.kind == "delta" else len(self.table().snapshots())

    def files(self) -> list[str]:
        return open_directory(self.location).files("")

    def assert_clean(self) -> None:
        """Check that `verify` passes, and that jobs have left only the files that their manifests list."""
        assert committer_at(self.location).verify(self.location).problems == []
        directory, files = open_directory(self.location), self.files()
        assert [path for path in files if "/staging/" in path] == []
        manifests = "".join(directory.read(path).decode() for path in files if "/commits/" in path)
        assert [path for path in files if "/part-" in path and "j-0" in path and path not in manifests] == []

    def orphaned_manifests(self) -> set[str]:
        """Return the names of an Iceberg table's manifests and manifest lists that no snapshot uses."""
        table = self.table()
        used = {snapshot.manifest_list for snapshot in table.snapshots()}
        used |= {one.manifest_path for snapshot in table.snapshots() for one in snapshot.manifests(table.io)}
        stored = {os.path.basename(path) for path in self.files() if path.endswith(".avro")}
        return stored - set(map(os.path.basename, used))


def before_next_commit(lake: Lake, monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Call `action` once, after a writer has made all its checks."""
    kind = type(load_snapshot(lake.format().open_sink().address(lake.name)))
    commit = kind.commit

    def delayed(*arguments: Any) -> int:
        monkeypatch.setattr(kind, "commit", commit)
        action()
        return commit(*arguments)

    monkeypatch.setattr(kind, "commit", delayed)


def in_order(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=lambda row: repr(sorted(row.items())))


class TableWrite:
    """A submitted job. Each step runs on a new committer, as it would on another worker."""

    def __init__(self, plan: CommitPlan) -> None:
        self.plan, self.winners = plan, Winners([], {})

    @property
    def committer(self) -> OutputCommitter:
        return committer_for(self.plan)

    def attempt(self, rows: Iterable[Any], partition: int = 0, attempt: int = 0) -> Winner:
        token = Token(100 + 10 * partition + attempt)
        with self.committer.open_attempt(partition, attempt, token) as files:
            output = replace(self.plan.output, format=load_format(self.plan.output.format))
            buffer = RowBuffer(output.format)
            buffer.add_table(rows) if isinstance(rows, pa.Table) else buffer.add_all(rows)
            for directory, batches in buffer.parts():
                file = files.create(f"{directory}part-{partition:05d}.parquet")
                with writing_rows(output, file, buffer.file_schema()) as writer:
                    for batch in batches:
                        writer.write_batch(batch)
                file.records, file.schema = writer.records, buffer.schema
            return Winner(partition, attempt, token, files.seal())

    def run(self, rows: Iterable[Any]) -> "TableWrite":
        """Run the job up to its commit."""
        self.committer.set_up()
        self.winners = Winners([self.attempt(rows)], {})
        return self

    def publish(self) -> None:
        self.committer.publish(self.winners)

    def finish(self) -> None:
        self.publish()
        self.committer.clean_up()

    def abort(self) -> str:
        outcome = self.committer.retract()
        self.committer.clean_up()
        return outcome


class Process:
    """A process that calls a function, with failpoints armed. It exits with 0, or with 3 after a JobrunnerError."""

    def __init__(self, function: Callable[[], object], failpoints: str = "") -> None:
        self._process = _PROCESSES.Process(target=_call, args=(function, failpoints, dict(os.environ)), daemon=True)
        self._process.start()

    def wait_until_paused(self) -> None:
        while psutil.Process(self._process.pid).status() != psutil.STATUS_STOPPED:
            assert self._process.is_alive()
            time.sleep(0.01)

    def resume(self) -> None:
        psutil.Process(self._process.pid).resume()

    def wait(self) -> int | None:
        self._process.join()
        return self._process.exitcode

    def __enter__(self) -> "Process":
        return self

    def __exit__(self, *exception: object) -> None:
        self._process.kill()


def _call(function: Callable[[], object], failpoints: str, environment: dict[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    arm(failpoints)
    try:
        function()
    except JobrunnerError:
        os._exit(3)
