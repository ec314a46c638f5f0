"""The transactions that publish or abort a job in a table, and the cleanup afterwards.

A job commits at most one transaction, which stores a mark in the table's metadata: "committed" or "aborted". A process
checks a version for the mark and bases its commit on that same version, so only one of two racing processes succeeds.
After any error, a process reloads the table and checks again, which is also how a successor continues after a crash.

    publish:  load ─► no mark? ─► check the files ─► write COMMIT.json ─► GATE exists? ─► commit files and mark
    abort:    delete GATE ─► COMMIT.json exists? ─► load ─► no mark? ─► commit only the mark ─► delete the files

An error never proves that a commit was not applied, or will not be: a proxy may have sent the request twice. So no
file that a transaction refers to is deleted before the table has the job's mark. The commit of the mark "aborted" is
called the fence. The gate is the file GATE, which exists while the job may start a transaction. A catalog may reject
the fence too, so each transaction records a state that determines the outcome in that case:

    ended      it can never be applied            the job fails, and its files are deleted
    rejected   a duplicate may still be applied   the job fails, and keeps its files
    open       it may still be applied            the outcome is unknown

The sentinel is the file SUBMITTED. A host that sees it knows that it shares the submitter's storage.
A segment is one file of the table's list of the input files that incremental jobs have loaded (see loaded_files.py).
"""

import contextlib
import os
import random
import re
import time
import uuid
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import TypeVar

import msgspec

from jobrunner.commit.manifest import (
    CommitRecord,
    Manifest,
    Part,
    check_files,
    check_paths,
    commit_of,
    make_manifest,
    with_all_files,
)
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.filesystem import exists, map_urls
from jobrunner.data.storage.permissions import make_output_directories, write_output_file
from jobrunner.data.storage.planning_cache import clear_planning_cache, planning_cache_scope
from jobrunner.data.storage.traffic import BackgroundCall
from jobrunner.data.storage.urls import is_object_store, shown_url
from jobrunner.lakehouse.commit.directory import STAGING, TableDirectory
from jobrunner.lakehouse.commit.keys import check_key, key_number, key_versions
from jobrunner.lakehouse.commit.loaded_files import (
    check_not_loaded,
    delete_unused_segments,
    newest_segment,
    write_segment,
)
from jobrunner.lakehouse.commit.merges import check_merge, combine_footprints
from jobrunner.lakehouse.commit.new_keys import check_keys_are_new
from jobrunner.lakehouse.commit.trials import TRIAL, refuse_trial_rows
from jobrunner.lakehouse.format.formats import open_table
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.table import (
    ADDRESS_FILE,
    DataFile,
    Footprint,
    JobMark,
    JobOutcome,
    LakehouseTarget,
    TableAddress,
    TableChange,
    TableLayout,
    TableSnapshot,
    TransactionState,
    describe_error,
    table_errors,
)
from jobrunner.protocol.run_report import Commit
from jobrunner.protocol.values import BAD_RECORDS, FOOTPRINT
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import CommitRefused, CorruptData, JobrunnerError, SpecError, StagingGone, StorageFailed
from jobrunner.support.failpoints import failpoint
from jobrunner.support.format_versions import refuse_newer_format
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import OutputSection

T = TypeVar("T")
_PendingLoad = BackgroundCall[tuple[TableSnapshot | None, JobOutcome | None]]

COMMITS = f"{ROOT}/table/commits"

# Vacuuming and orphan file removal skip hidden directories.
BAD_RECORDS_ROOT = f"{ROOT}/table/bad_records"

# A job gives up after this many conflicts with other writers.
_CONFLICTS_MAX = 200
_QUICK_TRIES_MAX = 50  # Up to this many lost races count as one conflict, if the table need not be loaded again.

_BACKOFF = Backoff(first_s=0.02, max_s=2.0)
_STATE_FILE = re.compile(r"/(?P<transaction>[0-9a-f-]{36})\.(?P<state>open|rejected|ended)$")


class TableRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """COMMIT.json: everything that is needed to publish a job without its masters."""

    target: LakehouseTarget
    record: CommitRecord
    layout: TableLayout  # The columns and partitioning of the job's files.
    version: int | None  # The table's version when the publication started.
    footprint: Footprint = Footprint()  # For a merge, the keys and files of the table on which its result depends.

    def __post_init__(self) -> None:
        check_files(self.record.winners, where=f"the record of {self.record.job}")


class TableManifest(msgspec.Struct, frozen=True):
    """The files that a committed job added to a table."""

    manifest: Manifest
    committed_ms: int
    version: int | None = None  # The table version of the commit, or None if the table's history had expired.

    def __post_init__(self) -> None:
        check_paths(self.manifest, where=f"the manifest of {self.manifest.job}")


def read_json(directory: TableDirectory, path: str, kind: type[T]) -> T | None:
    """Read and decode a JSON file. Return None if it does not exist. Raises CorruptData or LogTooNew."""
    try:
        return msgspec.json.decode(directory.read(path), type=kind)
    except FileNotFoundError, NotADirectoryError:
        return None
    except msgspec.MsgspecError as error:
        url = f"{directory.url}/{path}"
        refuse_newer_format(error, url)
        raise CorruptData(f"{shown_url(url)} is damaged: {error}", url=url) from error


class TableJob:
    """One job's files at a table. Any process may repeat any method at any time."""

    def __init__(self, directory: TableDirectory, address: TableAddress, job: JobId, settings: OutputSection) -> None:
        self.directory = directory
        self.address = address
        self.job = job
        self._settings = settings
        self.staging = f"{STAGING}/{job}"
        self.manifest_path = f"{COMMITS}/{job}.json"
        self.sentinel = f"{self.staging}/SUBMITTED"
        self.gate = f"{self.staging}/GATE"
        self.record_path = f"{self.staging}/COMMIT.json"
        self._transactions = f"{self.staging}/transactions"
        self.data_prefix = address.sink.data_prefix.format(job=job)
        # The directory of the job's data files. In some formats, other jobs share it.
        self.data = os.path.dirname(self.data_prefix)
        self.bad_records = f"{BAD_RECORDS_ROOT}/{job}"
        # This sentinel detects a host that has a different SQLite catalog at the same path.
        self._catalog_sentinel = address.catalog_file and f"{address.catalog_file}.{job}"

    def data_path(self, name: str, token: int) -> str:
        """Return the path of an attempt's file, given its name in an output directory."""
        stem, extension = os.path.splitext(name)
        if name.startswith(f"{BAD_RECORDS}/"):
            return f"{self.bad_records}/{os.path.basename(stem)}-{token}{extension}"
        if name.startswith(f"{FOOTPRINT}/"):
            return f"{self.staging}/attempts/{token}.footprint"
        extension = self.address.sink.format.extension
        return f"{self.data_prefix}{name.removesuffix(extension)}-{token}{extension}"

    def written_files(self) -> list[str]:
        """Return the data files and bad-record files of all attempts."""
        paths = self.data, self.bad_records
        data_files, bad_record_files = map_urls(self.directory.files, paths, urls=[self.directory.url])
        return [path for path in data_files if path.startswith(self.data_prefix)] + bad_record_files

    def prune(self) -> None:
        """Remove the empty directories and unfinished uploads of all attempts."""
        prune_data = partial(self.directory.prune, self.data, self.data_prefix)
        concurrently(self.directory.url, prune_data, partial(self.directory.prune, self.bad_records))

    def listing_path(self, token: int) -> str:
        return f"{self.staging}/attempts/{token}.files"

    def record(self) -> TableRecord | None:
        return read_json(self.directory, self.record_path, TableRecord)

    def _has_manifest(self) -> bool:
        return self.directory.exists(self.manifest_path)

    def stored_commit(self) -> Commit | None:
        """Return the commit in the job's manifest, or None if there is no manifest. Raises CorruptData."""
        stored = read_json(self.directory, self.manifest_path, TableManifest)
        if stored is None:
            return None
        return commit_of(stored.manifest, self.directory.url, stored.version)

    # --- sentinels ---

    def write_sentinels(self) -> None:
        write_sentinel = partial(self.directory.put, self.sentinel, msgspec.json.encode(self.address))
        concurrently(self.directory.url, write_sentinel, lambda: self.directory.put(self.gate, b"open"))
        if self._catalog_sentinel:
            make_output_directories(os.path.dirname(self._catalog_sentinel))
            write_output_file(self._catalog_sentinel, b"")

    def prove_access(self) -> None:
        """Raise StagingGone unless this host sees the table's directory and its catalog, or the job's manifest."""
        has_sentinel = self.directory.exists(self.sentinel)
        if has_sentinel and (not self._catalog_sentinel or exists(self._catalog_sentinel)):
            return
        if not self._has_manifest():
            if has_sentinel:
                storage = f"the SQLite catalog {self.address.catalog_file}"
            else:
                storage = shown_url(self.directory.url)
            raise StagingGone(f"{storage} is not the one that the submitter saw", url=self.directory.url)

    def check_gate(self) -> None:
        if not self.directory.exists(self.gate):
            raise StagingGone(f"{self.address}: job {self.job} is over", url=self.directory.url)

    # --- publishing ---

    def publish(self, target: LakehouseTarget, record: CommitRecord, base: int | None = None) -> Commit | None:
        """Commit the winners' files unless they are already committed. Return the commit if this call has made it.

        `base` is a table version from before the submission, which therefore cannot have the job's mark. Raises
        CommitRefused, CorruptData, StorageFailed.
        """
        # A catalog must not be opened before `prove_access` has passed.
        if not is_object_store(self.address.name):
            return self._publish(target, record, loading=None)

        # Import the library now, because threads should not do so concurrently.
        open_table(self.address)
        loading = BackgroundCall(partial(self._load, unmarked_version=base))
        with loading:
            return self._publish(target, record, loading)

    def _publish(self, target: LakehouseTarget, record: CommitRecord, loading: _PendingLoad | None) -> Commit | None:
        _, has_manifest = concurrently(self.directory.url, self.prove_access, self._has_manifest)
        if has_manifest:
            return None

        try:
            record = with_all_files(record, lambda winner: self.directory.read(self.listing_path(winner.token)))
        except FileNotFoundError as error:
            if self._has_manifest():
                # Another publisher has committed the job and cleaned up.
                return None
            self._refuse_if_aborted()
            raise CorruptData(f"{shown_url(str(error.filename))} is missing", url=self.directory.url) from error

        manifest = self._make_manifest(record)
        inspect = cache(lambda: self._inspect_files(target, record, manifest))
        read_footprint = cache(lambda: self._read_footprint(record))

        def read_files() -> tuple[None, tuple[TableLayout, list[DataFile]], Footprint]:
            return concurrently(self.directory.url, self._refuse_if_aborted, inspect, read_footprint)

        prefetched = None
        if loading:
            # `commit` repeats the reads, and raises the error then.
            with contextlib.suppress(Exception):
                prefetched = read_files()
        new_version = None

        # A merge loads the version that it has searched only once.
        @planning_cache_scope()
        def commit(snapshot: TableSnapshot | None, mark: JobMark) -> None:
            nonlocal new_version, prefetched
            failpoint("table.publish.loaded")

            _, (layout, files), footprint = prefetched or read_files()
            prefetched = None
            table_record = TableRecord(target, record, layout, _version_of(snapshot), footprint)
            write_record = partial(self.directory.put_new, self.record_path, msgspec.json.encode(table_record))
            segments = dict[int | None, dict[str, int]]()  # The versions that activate each, by its predecessor.

            def change_on(snapshot: TableSnapshot | None) -> TableChange:
                # Every try repeats these checks on the snapshot that it commits on. The writer that won the previous
                # race may have committed the same key, loaded the same input files or changed the schema.
                check_key(record.key, snapshot, self.address)
                new_layout = check_table(target, layout, snapshot, self.directory.url, self.job, footprint)
                check_not_loaded(target, record.new_files, snapshot)
                check_keys_are_new(target, layout, files, snapshot)

                versions = key_versions(self.job, record.key)
                if record.limit:
                    versions[TRIAL] = key_number(self.job)
                if record.new_files is not None:
                    if (newest := newest_segment(snapshot)) not in segments:
                        # An abort deletes unused segments only if COMMIT.json exists.
                        write_record()
                        replaces = target.mode == "overwrite"
                        url = self.directory.url
                        segments[newest] = write_segment(url, snapshot, self.job, record.new_files, replaces=replaces)
                    versions |= segments[newest]
                return TableChange(target.mode, files, footprint.replaced, new_layout=new_layout, versions=versions)

            change = change_on(snapshot)

            # Announce the transaction, and only then check the gate again. An abort does the reverse: it deletes the
            # gate and then reads the announcements. So either this publisher stops here, or the abort commits a fence.
            # The first check alone would let a paused publisher commit files that cleanup has since deleted.
            with self._open_transaction(mark.transaction, write_record):
                self._refuse_if_aborted()
                failpoint("table.publish.before")
                if snapshot is None:
                    new_version = open_table(self.address).create(mark, layout, self.directory.url, change)
                else:
                    new_version = _commit_among_writers(snapshot, mark, change, change_on)
            failpoint("table.publish.after")

        if self.transact(commit, JobOutcome.COMMITTED, loading) == JobOutcome.ABORTED:
            raise CommitRefused(f"{self.address}: job {self.job} was aborted", url=self.directory.url)

        if record.new_files is not None:
            delete_unused_segments(self.address, self.job)
        self._write_manifest(manifest, new_version)
        return None if new_version is None else commit_of(manifest, self.directory.url, new_version)

    @contextlib.contextmanager
    def _open_transaction(self, transaction: uuid.UUID, write_record: Callable[[], None]) -> Iterator[None]:
        """Record the transaction as open. If the block raises, record the state that the error implies."""
        announce = partial(self._record_state, transaction, TransactionState.OPEN)
        _, path = concurrently(self.directory.url, write_record, announce)
        failpoint("table.publish.recorded")
        try:
            yield
        except CommitRefused, SpecError:
            # No request was sent, or other writers have taken the versions that the requests were for.
            self.directory.delete(path)
            raise
        except Exception as error:
            self._record_state(transaction, open_table(self.address).state_after(error))
            raise

    def _record_state(self, transaction: uuid.UUID, state: TransactionState) -> str:
        path = f"{self._transactions}/{transaction}.{state}"
        self.directory.put(path, state.encode())
        return path

    def _recorded_states(self) -> dict[uuid.UUID, TransactionState]:
        """Return the last state of each transaction."""
        states: dict[uuid.UUID, TransactionState] = {}
        for path in self.directory.files(self._transactions):
            match = _STATE_FILE.search(path)
            if match is None:  # A temporary file.
                continue
            transaction = uuid.UUID(match["transaction"])
            if states.get(transaction, TransactionState.OPEN) == TransactionState.OPEN:
                states[transaction] = TransactionState(match["state"])
        return states

    def _refuse_if_aborted(self) -> None:
        if not self.directory.exists(self.gate):
            if not self.directory.exists(self.sentinel):
                # Cleanup is over, so delete what this publisher wrote since.
                self._delete_staging()
            raise CommitRefused(f"{self.address}: job {self.job} was aborted", url=self.directory.url)

    def _make_manifest(self, record: CommitRecord) -> Manifest:
        manifest = make_manifest(record, lambda winner, file: self.data_path(file.file, winner.token))
        return msgspec.structs.replace(manifest, parts=[part for part in manifest.parts if part.records])

    def _write_manifest(self, manifest: Manifest, version: int | None = None) -> None:
        """Write the manifest of a committed job. Only the process that made the commit knows its `version`."""
        if not (isinstance(self.address.sink, ParquetTableSink) and self.address.sink.log_directory):
            # Nothing else identifies the table in this directory.
            self.directory.put(ADDRESS_FILE, msgspec.json.encode(self.address))
        if version is None:
            if self._has_manifest():
                return
            version = self.committed_version()
        stored = TableManifest(manifest, time.time_ns() // 1_000_000, version)
        self.directory.put_new(self.manifest_path, msgspec.json.encode(stored))

    def committed_version(self) -> int | None:
        """Search the table for the version with the job's rows. Raises StorageFailed."""
        try:
            with table_errors("read", self.address):
                snapshot = open_table(self.address).load()
                if snapshot is None:
                    return None
                return snapshot.version_committed_by(self.job)
        except SpecError as error:
            raise StorageFailed(error.message, url=self.directory.url) from error

    def _inspect_files(
        self, target: LakehouseTarget, record: CommitRecord, manifest: Manifest
    ) -> tuple[TableLayout, list[DataFile]]:
        """Read the footers of the winners' files, and check them against the manifest and the layout."""
        from jobrunner.lakehouse.format.writer import inspect_file, written_layout

        layout = written_layout(target, [file.schema for winner in record.winners for file in winner.files])
        check_creatable(target.address, layout)

        def inspect(part: Part) -> DataFile:
            return inspect_file(
                self.directory.url, part.path, target.address, layout, size=part.bytes, records=part.records
            )

        return layout, list(map_urls(inspect, manifest.parts, urls=[self.directory.url]))

    def _read_footprint(self, record: CommitRecord) -> Footprint:
        """Read and combine the footprints (read sets) of a merge's winning attempts. Raises CorruptData, OSError."""
        sizes = {}
        for winner in record.winners:
            for file in winner.files:
                if file.output == FOOTPRINT:
                    sizes[self.data_path(file.file, winner.token)] = file.bytes

        def read(path: str) -> bytes:
            data = self.directory.read(path)
            if len(data) != sizes[path]:
                raise CorruptData(f"{shown_url(self.directory.url)}/{path} is damaged", url=self.directory.url)
            return data

        return combine_footprints(list(map_urls(read, list(sizes), urls=[self.directory.url])))

    def transact(
        self,
        commit: Callable[[TableSnapshot | None, JobMark], None],
        outcome: JobOutcome,
        loading: _PendingLoad | None = None,
    ) -> JobOutcome:
        """Call `commit` on the latest version until the table has a mark of the job, and return that mark."""
        # A submitter that finishes an earlier job must not plan with a stale cached snapshot.
        clear_planning_cache()

        failures = conflicts = 0
        error: Exception | None = None
        tried_version: int | None = None
        transactions: list[uuid.UUID] = []
        while True:
            try:
                # Look for the mark before every try. A commit whose response was lost has raised an error although it
                # was applied, and repeating it would append the rows twice.
                snapshot, marked_outcome = loading.result() if loading and error is None else self._load()
                if snapshot is not None and marked_outcome:
                    # Cleanup has already run, so it missed the files of these transactions.
                    if transactions and not self.directory.exists(self.sentinel):
                        snapshot.delete_unapplied(self.job, transactions)
                        self._delete_staging()
                    return marked_outcome

                version = _version_of(snapshot)
                if isinstance(error, JobrunnerError):
                    # No other process has left a mark, so the refusal is final.
                    break
                if error is not None and version != tried_version and conflicts < _CONFLICTS_MAX:
                    # Another writer has committed, so the error was a lost race.
                    failures -= 1
                    conflicts += 1

                tried_version = version
                transactions.append(uuid.uuid4())
                commit(snapshot, JobMark(self.job, outcome, transactions[-1]))
                return outcome
            except StorageFailed:
                raise
            except Exception as raised:
                # A lost race raises many kinds of errors, even ValueError.
                error = raised
                failures += 1

            if failures > self._settings.publish_attempts_max:
                break
            if not isinstance(error, JobrunnerError):
                time.sleep(self._pause_s(failures=failures, conflicts=conflicts))

        if isinstance(error, CommitRefused | CorruptData):
            raise error
        if isinstance(error, SpecError):
            reason = error.message
        else:
            reason = f"{self.address}: {describe_error(error)}"
        raise CommitRefused(f"cannot commit: {reason}", url=self.directory.url) from error

    def _pause_s(self, *, failures: int, conflicts: int) -> float:
        """Return the pause before the next try. A first failure may be a lost race, so that pause is random."""
        if failures > 1:
            return self._settings.retry_ms / 1000
        return random.SystemRandom().uniform(0, _BACKOFF.pause_s(conflicts))

    # --- aborting and cleaning up ---

    def abort_unless_committed(self, *, accepts_rejection: bool = False) -> JobOutcome:
        """Make the job's outcome final: abort it, unless it is committed. Raises CommitRefused if it stays unknown.

        With `accepts_rejection`, a job whose transactions were all rejected counts as aborted even without a fence.
        """
        # Close the gate before reading the record. A publisher that has not written its record by then will find the
        # gate closed, so a job without a record needs no fence and leaves no trace in the table.
        self.directory.delete(self.gate)
        failpoint("table.abort.closed")

        # Read the record before the manifest. A concurrent cleanup writes the manifest and then deletes the record, so
        # in the other order we could miss both, and report a committed job as aborted.
        stored = self.record()
        if self._has_manifest():
            return JobOutcome.COMMITTED
        if stored is None or not self.directory.exists(self.sentinel):
            # No transaction can be under way.
            if self._has_manifest():
                return JobOutcome.COMMITTED
            return JobOutcome.ABORTED

        def fence(snapshot: TableSnapshot | None, mark: JobMark) -> None:
            self.prove_access()
            table_id = snapshot.table_id if snapshot else ""
            # A renamed table may still use the job's files.
            if stored.layout.table_id not in ("", table_id):
                raise SpecError(
                    f"{self.address} was renamed, dropped or replaced during the commit: restore its name, or "
                    f"if it is gone, delete {shown_url(self.directory.url)}/{self.record_path}"
                )

            # A late fence is harmless.
            self._record_state(mark.transaction, TransactionState.ENDED)
            failpoint("table.abort.before")
            table = open_table(self.address)
            nothing = TableChange("append", [])
            try:
                # Only an existing table can stop a publisher that is about to create it.
                if snapshot is None:
                    table.create(mark, stored.layout, self.directory.url, nothing)
                else:
                    _commit_among_writers(snapshot, mark, nothing, lambda snapshot: nothing)
            except Exception as error:
                # Retries would only delay the job's failure.
                if table.state_after(error) == TransactionState.REJECTED:
                    raise SpecError(f"{self.address}: {describe_error(error)}") from error
                raise

        # Read the states before the table's mark. The cleanup after a commit deletes them, so in the other order we
        # could see neither a mark nor an open transaction, although the job has committed.
        states = set(self._recorded_states().values())
        needs_fence = TransactionState.OPEN in states or (TransactionState.REJECTED in states and not accepts_rejection)
        try:
            # A publisher that has passed the gate can be stopped only by the table. The fence takes the version that
            # the publisher was going to write, so the publisher reloads the table and finds the mark. If the publisher
            # wins the race instead, the job is committed after all.
            outcome = self.transact(fence, JobOutcome.ABORTED)
        except CommitRefused:
            if needs_fence:
                raise
            self.prove_access()
            outcome = self._read_mark() or JobOutcome.ABORTED

        if stored.record.new_files is not None:
            delete_unused_segments(self.address, self.job)
        if outcome == JobOutcome.COMMITTED:
            self._write_manifest(self._make_manifest(stored.record))
        return outcome

    def clean_up(self) -> bool:
        """Abort the job unless it is committed, and delete its unused files. Return True if its sentinel existed."""
        url = self.directory.url
        close_gate = partial(self.directory.delete, self.gate)
        has_sentinel = partial(self.directory.exists, self.sentinel)
        # A host with another catalog must change nothing.
        early_steps = [] if self._catalog_sentinel else [close_gate]
        had_sentinel, has_manifest, *_ = concurrently(url, has_sentinel, self._has_manifest, *early_steps)

        # Nothing is deleted until the outcome is final, or a delayed commit would add missing files to the table.
        if has_manifest:
            if not early_steps:
                close_gate()
            outcome = JobOutcome.COMMITTED
        else:
            if had_sentinel:
                self.prove_access()
            outcome = self.abort_unless_committed()
        failpoint("table.cleanup.settled")

        list_staging = partial(self.directory.files, self.staging)
        *_, staging_files = concurrently(url, self._delete_unapplied, self._delete_unlisted, self.prune, list_staging)
        failpoint("table.cleanup.deleted")

        # Delete the catalog's sentinel first, since `gc` finds it only through the staging files. The manifest of a
        # committed job is enough to prove access.
        if outcome == JobOutcome.COMMITTED:
            self._delete_catalog_sentinel()

        # If the deletion fails, the next job cleans up.
        if outcome == JobOutcome.COMMITTED and is_object_store(url):
            self.directory.delete(*staging_files)
        else:
            self._delete_staging()
        self._delete_catalog_sentinel()
        return bool(had_sentinel)

    def _delete_unlisted(self) -> None:
        unlisted = self.unlisted_files()
        # Without a manifest every file is unlisted, including those that the table refers to.
        if unlisted and not self._has_lost_manifest():
            self.directory.delete(*unlisted)

    def _delete_unapplied(self) -> None:
        """Delete the metadata files of the transactions that did not write the mark."""
        transactions = self._recorded_states().keys()
        # A single transaction is assumed to be the one that wrote the mark.
        if len(transactions) < 2:
            return
        with table_errors("clean up", self.address):
            snapshot = open_table(self.address).load()
            if snapshot is not None:
                snapshot.delete_unapplied(self.job, transactions)

    def _delete_staging(self) -> None:
        # Delete the sentinel last. A publisher that wakes up late takes its absence to mean that cleanup is over.
        directory = self.directory
        directory.delete(*(path for path in directory.files(self.staging) if path != self.sentinel))
        concurrently(directory.url, lambda: directory.delete(self.sentinel), lambda: directory.prune(self.staging))

    def _delete_catalog_sentinel(self) -> None:
        if self._catalog_sentinel:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._catalog_sentinel)

    def is_committed(self) -> bool:
        if self._has_manifest():
            return True
        return self.directory.exists(self.record_path) and self._read_mark() == JobOutcome.COMMITTED

    def committed_manifest(self) -> TableManifest | None:
        """Return the job's manifest if it has committed, even if its publisher died before writing the manifest."""
        # Read first, because cleanup writes the manifest before it deletes the record.
        pending = self.record()
        stored = read_json(self.directory, self.manifest_path, TableManifest)
        if stored is None and pending is not None and self._read_mark() == JobOutcome.COMMITTED:
            return TableManifest(self._make_manifest(pending.record), time.time_ns() // 1_000_000)
        return stored

    def unlisted_files(self) -> list[str]:
        """Return the job's data files that its manifest, if it has one, does not list."""
        read_manifest = partial(read_json, self.directory, self.manifest_path, TableManifest)
        stored, written = concurrently(self.directory.url, read_manifest, self.written_files)
        if stored:
            listed = {part.path for part in stored.manifest.files}
        else:
            listed = set()
        return [path for path in written if path not in listed]

    def _has_lost_manifest(self) -> bool:
        """Return True if the job is committed although somebody has deleted its manifest."""
        return not self._has_manifest() and self._read_mark() == JobOutcome.COMMITTED

    def _read_mark(self) -> JobOutcome | None:
        with table_errors("read", self.address):
            return self._load()[1]

    def _load(self, *, unmarked_version: int | None = None) -> tuple[TableSnapshot | None, JobOutcome | None]:
        """Return the latest snapshot and the job's mark in it.

        The search for the mark is skipped in `unmarked_version`, because it makes deltalake read the log again.
        """
        snapshot = open_table(self.address).load()
        if snapshot is None or snapshot.version == unmarked_version:
            return snapshot, None
        return snapshot, snapshot.outcome(self.job)


def _commit_among_writers(
    snapshot: TableSnapshot, mark: JobMark, change: TableChange, change_on: Callable[[TableSnapshot], TableChange]
) -> int:
    """Commit, and after a lost race try the next version at once. `change_on` checks a version for conflicts.

    The transaction stays announced meanwhile, so an abort commits a fence, which is then among the winners.
    """
    for _ in range(_QUICK_TRIES_MAX):
        try:
            return snapshot.commit(mark, change)
        except Exception as error:
            # A new layout may take two versions, so a later one does not prove that the second request has failed.
            latest = snapshot.after_lost_race(error) if change.new_layout is None else None
            if latest is None or latest.outcome(mark.job):
                raise
        snapshot = latest
        change = change_on(latest)
    return snapshot.commit(mark, change)


def _version_of(snapshot: TableSnapshot | None) -> int | None:
    return snapshot.version if snapshot else None


def check_creatable(address: TableAddress, layout: TableLayout) -> None:
    """Raise SpecError if the library rejects a new table's layout.

    This is checked early because an abort may have to create the table too, and would fail in the same way.
    """
    if not layout.table_id:
        with table_errors("create", address):
            open_table(address).check_new(layout)


def check_table(
    target: LakehouseTarget,
    written: TableLayout,
    snapshot: TableSnapshot | None,
    location: str,
    job: JobId,
    footprint: Footprint,
) -> TableLayout | None:
    """Raise SpecError unless the job's files fit this snapshot. Return the table's new layout, or None if unchanged."""
    from jobrunner.lakehouse.format.evolution import next_layout

    address = target.address
    if snapshot is None:
        if written.table_id:
            raise SpecError(f"{address} was dropped while the job ran")
        return None
    if target.mode == "error" and not snapshot.is_placeholder():
        raise SpecError(f"{address} was created while the job ran, and the mode is error")
    # The submitter has checked a table that existed then.
    if not written.table_id:
        refuse_trial_rows(snapshot, target.mode, address)
    current = snapshot.layout(target.mode)
    if snapshot.location != location or written.table_id not in ("", current.table_id):
        raise SpecError(f"{address} was replaced or moved while the job ran")
    if target.read_version is not None and not snapshot.is_unchanged_since(target.read_version, job):
        raise SpecError(
            f"{address} changed after the job read it, and overwriting would lose that: run the job again, with any "
            "materialize() before it"
        )
    if current.partition != written.partition:
        raise SpecError(f"the partitioning of {address} changed while the job ran: run the job again")
    new_layout = next_layout(target, written, current)
    check_merge(target, footprint, snapshot)
    return new_layout
