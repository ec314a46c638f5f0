"""The transactions that publish or abort a job in a table, and the cleanup afterwards.

A job commits at most one transaction, which leaves its mark in the table: "committed" or "aborted". Every process looks
for the mark and commits on the very version in which it looked, so of two racing processes only one succeeds. After any
error it loads the table and looks again, which is also how a successor continues after a crash.

    publish:  load ─► no mark? ─► check the files ─► write COMMIT.json ─► GATE exists? ─► commit files and mark
    abort:    delete GATE ─► COMMIT.json exists? ─► load ─► no mark? ─► commit only the mark ─► delete the files

Publishing writes before it reads, and so does aborting, so at least one of them sees the other. Either the publisher
stops at the gate, or the abort fences it with a commit. A job that never reached its commit leaves the table untouched.

A catalog that rejects all commits rejects the fence too. So a publisher also writes a file before each transaction, and
deletes it if the transaction is definitely rejected. Without such a file, an abort has nothing to fence.
"""

import contextlib
import os
import random
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import TypeVar

import msgspec

from jobrunner.commit.manifest import (
    CommitRecord,
    Manifest,
    Part,
    check_files,
    check_paths,
    make_manifest,
    with_all_files,
)
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.commit.table.directory import TableDirectory
from jobrunner.errors import CommitRefused, CorruptData, JobrunnerError, SpecError, StageGone, StorageFailed
from jobrunner.failpoints import failpoint
from jobrunner.files import write_atomically
from jobrunner.formats.lakehouse.formats import ADDRESS_FILE, open_table
from jobrunner.formats.lakehouse.table import (
    Address,
    DataFile,
    Layout,
    Outcome,
    Snapshot,
    Target,
    describe_error,
    table_errors,
)
from jobrunner.ids import JobId
from jobrunner.spec.settings import OutputSection
from jobrunner.storage.urls import is_local, shown_url

T = TypeVar("T")

STAGING, COMMITS = f"{ROOT}/table/staging", f"{ROOT}/table/commits"

_CONFLICTS_MAX = 200  # Commits that other writers may win before a job gives up.
_BACKOFF_S, _BACKOFF_MAX_S = 0.02, 2.0
_REQUESTS_MAX = 16
_OPEN = ".open"  # The suffix of the file for a transaction that may take effect.


class TableRecord(msgspec.Struct, frozen=True):
    """COMMIT.json: everything that is needed to publish a job without its masters."""

    target: Target
    record: CommitRecord
    layout: Layout  # Of the job's files.
    version: int | None  # The table's version when the publication started.

    def __post_init__(self) -> None:
        check_files(self.record.winners, where=f"the record of {self.record.job}")


class TableManifest(msgspec.Struct, frozen=True):
    """The files that a committed job added to a table."""

    manifest: Manifest
    committed_ms: int

    def __post_init__(self) -> None:
        check_paths(self.manifest, where=f"the manifest of {self.manifest.job}")


def read_json(directory: TableDirectory, path: str, kind: type[T]) -> T | None:
    """Return one of our files, or None if it does not exist. Raises CorruptData."""
    try:
        return msgspec.json.decode(directory.read(path), type=kind) if directory.exists(path) else None
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        url = f"{directory.url}/{path}"
        raise CorruptData(f"{shown_url(url)} is damaged: {error}", url=url) from error


class TableJob:
    """One job's files at a table. Any process may repeat any method at any time."""

    def __init__(self, directory: TableDirectory, address: Address, job: JobId, settings: OutputSection) -> None:
        self.directory, self.address, self.job, self._settings = directory, address, job, settings
        self.staging, self.manifest_path = f"{STAGING}/{job}", f"{COMMITS}/{job}.json"
        self.sentinel, self.gate = f"{self.staging}/SUBMITTED", f"{self.staging}/GATE"
        self.record_path, self._runs = f"{self.staging}/COMMIT.json", f"{self.staging}/runs"
        self.data = f"data/{job}" if address.kind == "iceberg" else job
        # A host that has its own file at the path of a SQLite catalog would commit to that one.
        self._catalog_sentinel = address.catalog_file and f"{address.catalog_file}.{job}"

    def data_path(self, name: str, token: int) -> str:
        return f"{self.data}/{name.removesuffix('.parquet')}-{token}.parquet"

    def listing_path(self, token: int) -> str:
        return f"{self.staging}/attempts/{token}.files"

    def record(self) -> TableRecord | None:
        return read_json(self.directory, self.record_path, TableRecord)

    # --- sentinels ---

    def write_sentinels(self) -> None:
        self.directory.put(self.sentinel, msgspec.json.encode(self.address))
        self.directory.put(self.gate, b"open")
        if self._catalog_sentinel:
            os.makedirs(os.path.dirname(self._catalog_sentinel), exist_ok=True)
            write_atomically(self._catalog_sentinel, b"")

    def prove_access(self) -> None:
        """Raise StageGone unless this host sees the table's directory and its catalog, or the job's manifest."""
        has_sentinel = self.directory.exists(self.sentinel)
        if has_sentinel and (not self._catalog_sentinel or os.path.exists(self._catalog_sentinel)):
            return
        if not self.directory.exists(self.manifest_path):
            what = f"the SQLite catalog {self.address.catalog_file}" if has_sentinel else shown_url(self.directory.url)
            raise StageGone(f"{what} is not the one that the submitter saw", url=self.directory.url)

    def check_gate(self) -> None:
        if not self.directory.exists(self.gate):
            raise StageGone(f"{self.address}: job {self.job} is over", url=self.directory.url)

    # --- publishing ---

    def publish(self, target: Target, record: CommitRecord) -> None:
        """Commit the winners' files unless that has happened. Raises CommitRefused, CorruptData, StorageFailed."""
        if self.directory.exists(self.manifest_path):
            return
        try:
            record = with_all_files(record, lambda winner: self.directory.read(self.listing_path(winner.token)))
        except FileNotFoundError as error:
            if self.directory.exists(self.manifest_path):  # Another publisher has finished, and so has the cleanup.
                return
            self._refuse_if_aborted()
            raise CorruptData(f"{shown_url(str(error.filename))} is missing", url=self.directory.url) from error
        manifest = self._manifest(record)
        inspect = cache(lambda: self._inspect(target, record, manifest))
        run = f"{self._runs}/{min((winner.token for winner in record.winners), default=0)}"  # Tokens are claimed.

        def commit(snapshot: Snapshot | None) -> None:
            failpoint("table.publish.loaded")
            self._refuse_if_aborted()
            layout, files = inspect()
            check_table(target, layout, snapshot, self.directory.url)
            self._refuse_other_runs(run)
            if not self.directory.exists(self.record_path):
                version = snapshot.version if snapshot else None
                self.directory.put(self.record_path, msgspec.json.encode(TableRecord(target, record, layout, version)))
            failpoint("table.publish.recorded")
            with self._open_transaction():
                self._refuse_if_aborted()
                failpoint("table.publish.before")
                if snapshot is None:
                    open_table(self.address).create(self.job, "committed", layout, self.directory.url, files)
                else:
                    snapshot.commit(self.job, "committed", target.mode, files)
            failpoint("table.publish.after")

        if self._transact(commit, "committed") == "aborted":
            raise CommitRefused(f"{self.address}: job {self.job} was aborted", url=self.directory.url)
        stored = self.record()  # Another run with this job id may have made the commit.
        self._write_manifest(self._manifest(stored.record) if stored else manifest)

    @contextlib.contextmanager
    def _open_transaction(self) -> Iterator[None]:
        """Record that a transaction may take effect at any time, until an error proves that it is over."""
        self.directory.put(path := f"{self._runs}/{uuid.uuid4().hex}{_OPEN}", b"open")
        try:
            yield
        except Exception as error:
            if isinstance(error, CommitRefused | SpecError) or open_table(self.address).ends_transaction(error):
                self.directory.delete(path)
            raise

    def _refuse_other_runs(self, run: str) -> None:
        """Let at most one of several clusters that run this job id proceed. Each writes before it reads."""
        self.directory.put(run, b"publishing")
        if any(path != run for path in self.directory.files(self._runs) if path.rpartition("/")[2].isdecimal()):
            self._refuse_if_aborted()
            message = f"{self.address}: another cluster is committing a job with the id {self.job}"
            raise CommitRefused(message, url=self.directory.url)

    def _refuse_if_aborted(self) -> None:
        if not self.directory.exists(self.gate):
            if not self.directory.exists(self.sentinel):  # Cleanup has finished, and will not delete a late record.
                self._delete([self.record_path, *self.directory.files(self._runs)])
                self.directory.prune(self.staging)
            raise CommitRefused(f"{self.address}: job {self.job} was aborted", url=self.directory.url)

    def _manifest(self, record: CommitRecord) -> Manifest:
        manifest = make_manifest(record, lambda winner, file: self.data_path(file.file, winner.token))
        return msgspec.structs.replace(manifest, parts=[part for part in manifest.parts if part.records])

    def _write_manifest(self, manifest: Manifest) -> None:
        if not self.directory.exists(self.manifest_path):
            self.directory.put(ADDRESS_FILE, msgspec.json.encode(self.address))
            stored = TableManifest(manifest, time.time_ns() // 1_000_000)
            self.directory.put(self.manifest_path, msgspec.json.encode(stored))

    def _inspect(self, target: Target, record: CommitRecord, manifest: Manifest) -> tuple[Layout, list[DataFile]]:
        """Read the footers of the winners' files, and check them against the manifest and the layout."""
        from jobrunner.formats.lakehouse.writer import inspect_file, written_layout

        layout = written_layout(target, [file.schema for winner in record.winners for file in winner.files])
        check_creatable(target.address, layout)

        def inspect(part: Part) -> DataFile:
            return inspect_file(
                self.directory.url, part.path, target.address.kind, layout, size=part.bytes, records=part.records
            )

        with ThreadPoolExecutor(1 if is_local(self.directory.url) else _REQUESTS_MAX) as pool:
            return layout, list(pool.map(inspect, manifest.parts))

    def _transact(self, commit: Callable[[Snapshot | None], None], outcome: Outcome) -> Outcome:
        """Call `commit` on the latest version until the table has a mark of the job, and return that mark."""
        failures = conflicts = 0
        error: Exception | None = None
        tried: int | None = None
        while True:
            try:
                snapshot = open_table(self.address).load()
                if snapshot is not None and (found := snapshot.outcome(self.job)):
                    return found
                version = snapshot.version if snapshot else None
                if isinstance(error, JobrunnerError):  # A refusal stands unless another process has decided the job.
                    break
                if error is not None and version != tried and conflicts < _CONFLICTS_MAX:
                    failures, conflicts = failures - 1, conflicts + 1
                tried = version
                commit(snapshot)
                return outcome
            except StorageFailed:
                raise
            except Exception as raised:  # A lost race raises many kinds of errors, even ValueError.
                error, failures = raised, failures + 1
            if failures > self._settings.publish_attempts_max:
                break
            if not isinstance(error, JobrunnerError):
                backoff_s = random.SystemRandom().uniform(0, min(_BACKOFF_MAX_S, _BACKOFF_S * 2 ** min(conflicts, 8)))
                time.sleep(self._settings.retry_ms / 1000 if failures > 1 else backoff_s)
        if isinstance(error, CommitRefused | CorruptData):
            raise error
        reason = error.message if isinstance(error, SpecError) else f"{self.address}: {describe_error(error)}"
        raise CommitRefused(f"cannot commit: {reason}", url=self.directory.url) from error

    # --- aborting and cleaning up ---

    def settle(self) -> Outcome:
        """Make the job's outcome final: abort it, unless it is committed. Raises CommitRefused if it stays unknown."""
        self.directory.delete(self.gate)
        failpoint("table.abort.closed")
        # In this order, because cleanup writes the manifest before it deletes the record.
        stored = self.record()
        if self.directory.exists(self.manifest_path):
            return "committed"
        if stored is None or not self.directory.exists(self.sentinel):  # No transaction can be under way.
            return "committed" if self.directory.exists(self.manifest_path) else "aborted"

        def fence(snapshot: Snapshot | None) -> None:
            self.prove_access()
            failpoint("table.abort.before")
            if snapshot is not None:
                snapshot.commit(self.job, "aborted", "append", [])
            elif not stored.layout.table_id:  # Only the table's existence stops a publisher that creates it.
                open_table(self.address).create(self.job, "aborted", stored.layout, self.directory.url, [])

        # In this order, because the cleanup after a commit deletes these files too.
        needs_fence = any(path.endswith(_OPEN) for path in self.directory.files(self._runs))
        try:
            outcome = self._transact(fence, "aborted")
        except CommitRefused:
            if needs_fence:
                raise
            self.prove_access()
            outcome = self._mark() or "aborted"
        if outcome == "committed":
            self._write_manifest(self._manifest(stored.record))
        return outcome

    def clean_up(self) -> bool:
        """Settle the job, and delete its files other than committed ones. Return True if its sentinel existed."""
        had_sentinel = self.directory.exists(self.sentinel)
        if had_sentinel:
            self.prove_access()
        self.settle()
        failpoint("table.cleanup.settled")
        if (unlisted := self.unlisted_files()) and not self._has_lost_manifest():
            self._delete(unlisted)
        self.directory.prune(self.data)
        failpoint("table.cleanup.deleted")
        self._delete([path for path in self.directory.files(self.staging) if path != self.sentinel])
        self.directory.delete(self.sentinel)
        self.directory.prune(self.staging)
        if self._catalog_sentinel:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._catalog_sentinel)
        return had_sentinel

    def unlisted_files(self) -> list[str]:
        """Return the job's data files that its manifest, if it has one, does not list."""
        stored = read_json(self.directory, self.manifest_path, TableManifest)
        kept = {part.path for part in stored.manifest.parts} if stored else set()
        return [path for path in self.directory.files(self.data) if path not in kept]

    def _has_lost_manifest(self) -> bool:
        """Return True if the job is committed although somebody has deleted its manifest."""
        return not self.directory.exists(self.manifest_path) and self._mark() == "committed"

    def _mark(self) -> Outcome | None:
        with table_errors("read", self.address):
            snapshot = open_table(self.address).load()
            return snapshot.outcome(self.job) if snapshot else None

    def _delete(self, paths: list[str]) -> None:
        with ThreadPoolExecutor(1 if is_local(self.directory.url) else _REQUESTS_MAX) as pool:
            list(pool.map(self.directory.delete, paths))


def check_creatable(address: Address, layout: Layout | None) -> None:
    """Raise SpecError if the library rejects the layout of a new table. At the commit, that would block the abort."""
    if layout is not None and not layout.table_id:
        with table_errors("create", address):
            open_table(address).check_new(layout)


def check_table(target: Target, written: Layout, snapshot: Snapshot | None, location: str) -> None:
    """Raise SpecError unless the job's files still belong in this version of the table."""
    from jobrunner.formats.lakehouse.schemas import mismatch

    address = target.address
    if snapshot is None:
        if written.table_id:
            raise SpecError(f"{address} was dropped while the job ran")
        return
    if target.mode == "error" and not snapshot.is_placeholder():
        raise SpecError(f"{address} was created while the job ran, and the mode is error")
    current = snapshot.layout(target.mode)
    if snapshot.location != location or written.table_id not in ("", current.table_id):
        raise SpecError(f"{address} was replaced or moved while the job ran")
    if target.read_version not in (None, snapshot.version):
        raise SpecError(f"{address} changed after the job read it, and overwriting would lose that: run the job again")
    if current.partition != written.partition:
        raise SpecError(f"the partitioning of {address} changed while the job ran: run the job again")
    if reason := mismatch(list(written.schema), list(current.schema)):
        raise SpecError(f"{address} changed while the job ran, and {reason}: run the job again")
