"""Delta tables, through deltalake. A job's outcome (`JobMark`) is an application transaction named by the job id.

deltalake commits whatever it is given, without looking at the files, and enforces no constraint on them. The method
`layout` (the schema and partitioning for new files) therefore rejects tables with rules beyond types and nullability.
"""

import json
import os
import re
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import date, timedelta
from functools import cached_property, partial
from typing import Any, NoReturn, TypeVar
from urllib.parse import quote, unquote
from uuid import UUID

import pyarrow as pa
from deltalake import DeltaTable, Schema, TableFeatures
from deltalake.exceptions import CommitFailedError, TableNotFoundError
from deltalake.transaction import (
    AddAction,
    CommitProperties,
    PostCommitHookProperties,
    RemoveAction,
    create_table_with_add_actions,
)

from jobrunner.connectors.delta.file_ranges import delta_ranges
from jobrunner.connectors.delta.history import entry_digest, read_history
from jobrunner.connectors.delta.statistics import encode_statistics
from jobrunner.connectors.delta.transactions import (
    CHECKED,
    expiring_among,
    expiring_versions,
    lasting_transaction,
    transactions_between,
)
from jobrunner.data.columns.arrow import numbers_of
from jobrunner.data.formats.tabular.value_ranges import ValueRange, constant_range, has_bounds
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.partition_columns import partition_directory
from jobrunner.data.storage.permissions import make_output_directories
from jobrunner.data.storage.retries import TransientError, send
from jobrunner.data.storage.urls import is_local
from jobrunner.lakehouse.format.scan import (
    SnapshotScan,
    make_scan,
    pack_deletions,
    stored_as,
    stored_bound,
    stored_value,
)
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.schemas import encode_schema, map_fields, walk, with_only_ids
from jobrunner.lakehouse.format.table import (
    FILE_REMOVING_MODES,
    REWRITE_FIX,
    VERSION_PREFIX,
    FilePartition,
    HistoryEntry,
    JobMark,
    JobOutcome,
    LakehouseTable,
    Mode,
    ParquetSnapshot,
    PartitionField,
    TableAddress,
    TableChange,
    TableLayout,
    TableSnapshot,
    TransactionState,
    describe_error,
    object_store_options,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import TablePosition
from jobrunner.support.system.files import RealFileSystem

T = TypeVar("T")

LOG = "_delta_log"

_EPOCH = date(1970, 1, 1)
_OUTCOME_VERSIONS: dict[JobOutcome, int] = {JobOutcome.ABORTED: 0, JobOutcome.COMMITTED: 1}

# This key and the next are stored in `commitInfo`, so the table's history shows them.
_JOB_KEY = "jobrunner.job"

_OUTCOME_KEY = "jobrunner.outcome"
_PREPARED_PREFIX = "jobrunner.prepared."  # With a job id, names the application transaction of `_prepare_schema`.
_ABSOLUTE_URI = re.compile(r"[a-z][a-z0-9+.-]*:/")
_ESCAPED_BYTES = re.compile(rb"(\\u00[0-9A-Fa-f]{2})+")  # See findings/delta_binary_partitions_escaped.sh.
_READER_FEATURES = {
    "columnMapping",
    "deletionVectors",
    "timestampNtz",
    "typeWidening",
    "v2Checkpoint",
    "vacuumProtocolCheck",
    "variantType",
}
# Features that a writer of whole files can ignore, or that `layout` rejects if the table really uses them.
_WRITER_FEATURES = {
    "appendOnly",
    "changeDataFeed",
    "checkConstraints",
    "columnMapping",
    "deletionVectors",
    "generatedColumns",
    "inCommitTimestamp",
    "invariants",
    "timestampNtz",
    "v2Checkpoint",
    "vacuumProtocolCheck",
    "variantType",
}
_COLUMN_RULES = {
    b"delta.invariants": "an invariant",
    b"delta.generationExpression": "a generated value",
    b"delta.identity.start": "an identity value",
    b"__CHAR_VARCHAR_TYPE_STRING": "a maximum length",
}
# If old log entries were deleted, a delayed request could recreate one, and would appear to have committed.
_KEEP_LOG = PostCommitHookProperties(cleanup_expired_logs=False)

# The punctuation that deltalake leaves as it is in the paths of the log.
_UNESCAPED = "/=+,@()!$&';:"

# deltalake reports an object store's HTTP status only in its error messages.
_BUSY_ERROR = re.compile(r"429 Too Many Requests|503 Service Unavailable")
_WRONG_REGION_ERROR = re.compile(r"400 Bad Request|403 Forbidden|redirect without LOCATION")
_DENIED_ERROR = re.compile(r"(?!.*after \d+ retries).*(400 Bad Request|401 Unauthorized|403 Forbidden)")
_TRANSIENT_ERROR = re.compile(r"status code: (408|500|502|504)|HTTP error: |redirect without LOCATION")


class RequestDenied(PermissionError):
    """The store denied every attempt to send a request, so the request cannot still be in flight."""


class DeltaLog(LakehouseTable):
    def __init__(self, address: TableAddress) -> None:
        super().__init__(address)
        ambiguous_pattern = "[%?#]"
        if is_local(address.name):
            ambiguous_pattern = "%[0-9A-Fa-f]{2}"
        if re.search(ambiguous_pattern, address.name):
            raise SpecError(f"{address} has a path that deltalake would misread as an escaped URL: rename it")

    def load(self, version: int | None = None) -> TableSnapshot | None:
        url = self.address.name
        try:
            return _load(self.address, version)
        except TableNotFoundError:
            if is_local(url) and _has_unreadable_log(url):
                raise
            return None

    def check_new(self, layout: TableLayout) -> None:
        Schema.from_arrow(layout.schema)

    def create(self, mark: JobMark, layout: TableLayout, location: str, change: TableChange) -> int:
        columns = [field.column for field in layout.partition]
        create = partial(
            create_table_with_add_actions,
            location,
            Schema.from_arrow(layout.schema),
            _additions(change, columns),
            "error",
            columns,
            commit_properties=_commit_properties(mark, change, {CHECKED: 0}),
            post_commithook_properties=_KEEP_LOG,
        )
        # Other users could not commit in a directory that deltalake has created.
        if is_local(location):
            make_output_directories(os.path.join(location, LOG))
        _send(location, lambda options: create(storage_options=options))
        _sync_log(location, 0)
        return 0

    def state_after(self, error: Exception) -> TransactionState:
        if is_local(self.address.name):
            # The commit may have been applied, but cannot be applied later.
            return TransactionState.ENDED
        if isinstance(error, RequestDenied):
            return TransactionState.REJECTED
        # A request may still be in flight.
        return TransactionState.OPEN


class _DeltaSnapshot(ParquetSnapshot):
    def __init__(self, address: TableAddress, table: DeltaTable, options: dict[str, str]) -> None:
        self.version = table.version()
        self.location = address.name
        self.table_id = str(table.metadata().id)
        self._address = address
        self._table = table
        self._options = options
        self._schema = pa.schema(table.schema().to_arrow())
        self._settings = table.metadata().configuration
        self._column_mapping = self._settings.get("delta.columnMapping.mode", "none").lower()
        self._partition_names = table.metadata().partition_columns
        self._transactions = dict[str, int | None]()  # Those that are known, by name.

    def _request(self, action: Callable[[DeltaTable], T]) -> T:
        """Run an action that accesses the store, with retries. Each attempt uses this version and fresh credentials."""

        def request(options: dict[str, str]) -> T:
            if options != self._options or self._table.version() != self.version:
                table = DeltaTable(self.location, self.version, options)
                if str(table.metadata().id) != self.table_id:
                    raise FileNotFoundError("the table was replaced while it was in use")
                self._table = table
                self._options = options
            return action(self._table)

        return _send(self.location, request)

    def _transaction_version(self, name: str) -> int | None:
        # deltalake reads the log again for each name.
        if name not in self._transactions:
            self._transactions[name] = self._request(lambda table: table.transaction_version(name))
        return self._transactions[name]

    @cached_property
    def _expiring_versions(self) -> dict[str, int]:
        return expiring_versions(f"{self.location}/{LOG}", self.version, self._transaction_version(CHECKED))

    def file_count(self) -> int:
        return len(self._add_actions)

    def scan(self) -> SnapshotScan:
        if unknown := set(self._table.protocol().reader_features or ()) - _READER_FEATURES:
            raise SpecError(f"{self._address} needs the reader feature {min(unknown)}, which jobrunner lacks")
        actions = self._live_files()
        vectors = {}
        if any(action["has_deletions"] for action in actions):
            vectors = self._request(self._deletion_vectors)
        root = unquote(self._table.table_uri).rstrip("/")
        files = [self._scan_file(action, vectors, root) for action in actions]
        # In Arrow's schema, a VARIANT is a struct.
        declared = json.loads(self._table.schema().to_json())["fields"]
        variants = [field["name"] for field in declared if _has_variant(field["type"])]
        return make_scan([map_fields(field, self._annotate_field) for field in self._schema], files, variants)

    def _scan_file(self, action: dict[str, Any], vectors: dict[str, bytes], root: str) -> ScanFile:
        """Describe a live file. `vectors` has the deletion vectors by URI, and `root` is the table's URI."""
        path = unquote(action["path"])
        url = self._url_of(action["path"])
        if _ABSOLUTE_URI.match(action["path"]):
            vector = vectors.get(path, b"")
        else:
            vector = vectors.get(f"{root}/{path}", b"")
        if action["has_deletions"] and not vector:
            raise SpecError(f"{self._address}: deltalake does not return the deletion vector of {path}")
        constants = dict(zip(self._partition_names, action["partition"], strict=True))
        for name, value in constants.items():
            if isinstance(value, bytes) and _ESCAPED_BYTES.fullmatch(value):
                raise SpecError(
                    f"{self._address} is partitioned by the binary column {name}, whose values deltalake does not "
                    "read as it wrote them: write the table again from its original data, partitioned by a string"
                )
        records = action["num_records"] or 0
        return ScanFile(
            url=url, bytes=action["size_bytes"], records=records, constants=constants, deletion_vector=vector
        )

    def _url_of(self, logged_path: str) -> str:
        path = unquote(logged_path)
        if _ABSOLUTE_URI.match(logged_path):
            return re.sub("^file:(//)?", "", path)
        return f"{self.location}/{path}"

    def value_ranges(self, field: pa.Field, files: Sequence[ScanFile]) -> dict[str, ValueRange]:
        if not files or not has_bounds(field.type):
            return {}
        if field.name in self._partition_names:
            return {file.url: constant_range(stored_bound(file.constants[field.name], field.type)) for file in files}
        urls = map(self._url_of, self._add_actions["path"].to_pylist())
        return dict(zip(urls, delta_ranges(self._add_actions, self._schema.field(field.name)), strict=True))

    @cached_property
    def _add_actions(self) -> pa.Table:
        return self._request(lambda table: pa.RecordBatchReader.from_stream(table.get_add_actions()).read_all())

    def _annotate_field(self, field: pa.Field) -> pa.Field:
        """Record in a field's metadata the name or id under which data files store it."""
        metadata = field.metadata or {}
        physical_name = metadata.get(b"delta.columnMapping.physicalName")
        if self._column_mapping == "none" or physical_name is None:
            return stored_as(field, [field.name])
        if self._column_mapping == "id":
            return stored_as(field, None, int(metadata[b"delta.columnMapping.id"]))
        return stored_as(field, [physical_name.decode()])

    def _live_files(self) -> list[dict[str, Any]]:
        """Return the add actions of this version's files. In the tuple `partition`, dates and times are integers."""
        table = self._add_actions
        actions: list[dict[str, Any]] = table.select(["path", "size_bytes", "num_records"]).to_pylist()
        if not actions:
            return []
        values = [table["partition"].combine_chunks().field(name) for name in self._partition_names]
        has_deletions = [False] * len(actions)
        if "deletion_vector" in table.schema.names:
            has_deletions = table["deletion_vector"].is_valid().to_pylist()
        for number, action in enumerate(actions):
            action["partition"] = tuple(stored_value(column[number]) for column in values)
            action["has_deletions"] = has_deletions[number]
        return actions

    @staticmethod
    def _deletion_vectors(table: DeltaTable) -> dict[str, bytes]:
        vectors = {}
        for batch in pa.RecordBatchReader.from_stream(table.deletion_vectors()):
            for path, is_kept in zip(batch["filepath"].to_pylist(), batch["selection_vector"], strict=True):
                vectors[unquote(path)] = pack_deletions(numbers_of(is_kept.values).astype(bool))
        return vectors

    def partition_columns(self) -> Sequence[str]:
        return self._partition_names

    def digest(self) -> str:
        return entry_digest(f"{self.location}/{LOG}", self.version)

    def history_since(self, start: TablePosition) -> list[HistoryEntry]:
        return read_history(f"{self.location}/{LOG}", start, self.version, self._url_of)

    def _check_features(self) -> None:
        if unknown := set(self._table.protocol().writer_features or ()) - _WRITER_FEATURES:
            self._refuse(f"needs the writer feature {' and '.join(sorted(unknown))}")
        if self._column_mapping != "none":
            self._refuse("uses column mapping")

    def compacted_schema(self) -> pa.Schema:
        # Constraints need no check, because existing rows already satisfy them.
        self._check_features()
        schema = with_only_ids(self._schema)  # Drops all metadata except field ids.
        for field in map(schema.field, self._partition_names):
            if not pa.types.is_integer(field.type) and field.type not in (pa.string(), pa.date32()):
                self._refuse(f"is partitioned by {field.name} ({field.type})")
        return pa.schema([field for field in schema if field.name not in self._partition_names])

    def compactable_files(self) -> dict[str, FilePartition]:
        files = {}
        for action in self._live_files():
            if _is_removable(action["path"]) and not action["has_deletions"]:
                values = self._typed_partition(action["partition"])
                directory = "".join(f"{name}/" for name in map(partition_directory, self._partition_names, values))
                files[self._url_of(action["path"])] = FilePartition(values, directory=directory)
        return files

    def layout(self, mode: Mode) -> TableLayout:
        self._check_features()
        if self._table.protocol().min_writer_version == 6:
            self._refuse("needs writer version 6 (identity columns)")
        for name in sorted(self._settings):
            if name.lower().startswith("delta.constraints."):
                self._refuse(f"has the CHECK constraint {name.split('.', 2)[2]}")
        for path, field in walk(list(self._schema)):
            for key in _COLUMN_RULES.keys() & (field.metadata or {}).keys():
                self._refuse(f"has {_COLUMN_RULES[key]} in column {path}")

        if mode in FILE_REMOVING_MODES and self._is_enabled("delta.appendOnly"):
            raise SpecError(f'{self._address} has delta.appendOnly, so mode= must be "append", not "{mode}"')
        if mode == "merge" and self._is_enabled("delta.enableChangeDataFeed"):
            raise SpecError(
                f"cannot merge: {self._address} has delta.enableChangeDataFeed, and its feed would show all "
                "rows of a rewritten file as changed: disable the feed, or merge with another engine"
            )
        if mode == "overwrite":
            self._check_removable(self._live_files())

        partition = tuple(map(PartitionField, self._partition_names))
        statistics_columns = self._settings.get("delta.dataSkippingStatsColumns", "").split(",")
        top_level_names = [name.partition(".")[0].strip("` ") for name in statistics_columns if name]
        schema = encode_schema(with_only_ids(self._schema))
        return TableLayout(schema, partition, self.table_id, kept_columns=(*self._partition_names, *top_level_names))

    def _is_enabled(self, setting: str) -> bool:
        return self._settings.get(setting, "").lower() == "true"

    def _refuse(self, reason: str) -> NoReturn:
        fix = "write to another table and merge it with another engine"
        raise SpecError(f"{self._address} {reason}, which jobrunner cannot write: {fix}")

    def _check_removable(self, actions: Sequence[dict[str, Any]]) -> None:
        """Raise SpecError for a path that deltalake would escape differently, and so fail to remove from the table."""
        for action in actions:
            path = action["path"]
            if not _is_removable(path):
                raise SpecError(
                    f"{self._address} lists the file {path} with escapes that deltalake cannot handle: overwrite it "
                    "with the engine that wrote it first"
                )

    def outcome(self, job: JobId) -> JobOutcome | None:
        outcome_version = self._transaction_version(job)
        if outcome_version is None:
            return None

        # The writer of the commit may have died before syncing it.
        _sync_log(self.location, self.version)
        return JobOutcome.COMMITTED if outcome_version else JobOutcome.ABORTED

    def version_of(self, name: str) -> int | None:
        version = self._transaction_version(VERSION_PREFIX + name)
        if version is not None:
            # The writer of the commit may have died before syncing it.
            _sync_log(self.location, self.version)
        return version

    def version_committed_by(self, job: JobId) -> int | None:
        for entry in self._request(DeltaTable.history):
            if (entry.get(_JOB_KEY), entry.get(_OUTCOME_KEY)) == (job, JobOutcome.COMMITTED):
                return int(entry["version"])
        return None

    def was_rolled_back(self, job: JobId, base: int) -> bool:
        if self.version <= base + 1:
            return False
        # The version that the current rows derive from, following restores backwards.
        version = self.version
        for entry in self._request(lambda table: table.history(self.version - base)):
            if entry.get(_JOB_KEY) == job:
                return int(entry["version"]) > version
            if entry.get("operation") == "RESTORE" and entry["version"] <= version:
                version = int(entry["operationParameters"].get("version") or -1)  # -1 if restored to a timestamp.
        return False

    def is_placeholder(self) -> bool:
        """Return whether the table was created only to record that a job aborted."""
        return self.version == 0 and any(
            entry.get(_OUTCOME_KEY) == JobOutcome.ABORTED for entry in self._request(DeltaTable.history)
        )

    def commit(self, mark: JobMark, change: TableChange) -> int:
        actions: list[AddAction | RemoveAction] = [*_additions(change, self._partition_names), *self._removals(change)]
        renewed = self._expiring_versions
        base = self
        schema = self._table.schema()
        if change.new_layout is not None:
            schema = self._evolved_schema(change.new_layout.schema)
            base = self._prepare_schema(mark.job, change.mode, schema)
        base._request(
            lambda table: table.create_write_transaction(
                actions,
                "overwrite" if change.mode == "overwrite" else "append",
                schema,
                self._partition_names,
                commit_properties=_commit_properties(mark, change, renewed | {CHECKED: base.version + 1}),
                post_commithook_properties=_KEEP_LOG,
            )
        )
        _sync_log(self.location, base.version + 1)
        return base.version + 1

    def after_lost_race(self, error: Exception) -> TableSnapshot | None:
        """Read only the commits that have won. On a busy table, loading it again would lose the next race too."""
        if not isinstance(error, CommitFailedError):
            return None
        self._request(DeltaTable.update_incremental)
        latest = _DeltaSnapshot(self._address, self._table, self._options)
        if latest.version <= self.version or latest.table_id != self.table_id:
            return None
        won = transactions_between(f"{self.location}/{LOG}", self.version, latest.version)
        latest._transactions = self._transactions | {name: txn.version for name, txn in won.items()}
        unchanged = {name: version for name, version in self._expiring_versions.items() if name not in won}
        latest._expiring_versions = unchanged | expiring_among(won)
        return latest

    def _evolved_schema(self, schema: pa.Schema) -> Schema:
        """Convert a new schema. Unchanged columns keep what Arrow's types omit, such as comments."""
        old_fields = {field.name: field for field in with_only_ids(self._schema)}
        unchanged = {field.name for field in schema if field.name in old_fields and field == old_fields[field.name]}
        unchanged_fields = {field.name: field for field in self._table.schema().fields if field.name in unchanged}
        return Schema([unchanged_fields.get(field.name, field) for field in Schema.from_arrow(schema).fields])

    def _prepare_schema(self, job: JobId, mode: Mode, schema: Schema) -> "_DeltaSnapshot":
        """Commit the part of a new schema that deltalake cannot commit with files, and return the resulting version.

        deltalake changes the schema only in an overwrite, and even then does not enable the table features that new
        types need. See findings/delta_transactions_and_schemas.sh.
        """
        prepared = lasting_transaction(_PREPARED_PREFIX + job, self.version + 1)
        properties = CommitProperties(max_commit_retries=0, app_transactions=[prepared])
        options: dict[str, Any] = {"commit_properties": properties, "post_commithook_properties": _KEEP_LOG}
        has_feature = "timestampNtz" in (self._table.protocol().reader_features or ())
        if mode != "overwrite":
            old_fields = {field.to_json() for field in self._table.schema().fields}
            new_fields = [field for field in schema.fields if field.to_json() not in old_fields]
            self._request(lambda table: table.alter.add_columns(new_fields, **options))
        elif _has_naive_timestamps(schema) and not has_feature:
            feature = TableFeatures.TimestampWithoutTimezone
            options["allow_protocol_versions_increase"] = True
            self._request(lambda table: table.alter.add_feature(feature, **options))
        else:
            return self
        _sync_log(self.location, self.version + 1)
        failpoint("table.schema.prepared")
        # Do not load the latest version: another attempt may already have committed the job's outcome there.
        return _load(self._address, self.version + 1)

    def is_unchanged_since(self, version: int | None, job: JobId) -> bool:
        if version == self.version - 1:
            return self._transaction_version(_PREPARED_PREFIX + job) == self.version
        return version == self.version

    def delete_unapplied(self, job: JobId, transactions: Collection[UUID]) -> None:
        """Do nothing: the only file of a transaction is its entry in the log."""

    def _removals(self, change: TableChange) -> list[RemoveAction]:
        """Return the actions that remove files. In the mode "overwrite", deltalake generates them itself."""
        removed = []
        if change.mode == "overwrite_partitions":
            partitions = {tuple(stored_value(pa.scalar(value)) for value in file.partition) for file in change.added}
            removed = [action for action in self._live_files() if action["partition"] in partitions]
        elif urls := set(change.removed):
            removed = [action for action in self._live_files() if self._url_of(action["path"]) in urls]

        self._check_removable(removed)
        if paths := [action["path"] for action in removed if action["has_deletions"]]:
            raise SpecError(
                f"{self._address} has a deletion vector for {paths[0]}, so deltalake cannot remove that file alone: "
                f"{REWRITE_FIX}"
            )

        now_ms = time.time_ns() // 1_000_000
        return [
            RemoveAction(
                path=unquote(action["path"]),
                data_change=change.changes_rows,
                deletion_timestamp=now_ms,
                size=action["size_bytes"],
                partition_values=_partition_values(self._typed_partition(action["partition"]), self._partition_names),
            )
            for action in removed
        ]

    def _typed_partition(self, stored: Sequence[Any]) -> tuple[Any, ...]:
        """Convert a partition's day numbers to dates. Writable tables are partitioned only by str, int and date."""
        values = []
        for name, value in zip(self._partition_names, stored, strict=True):
            if value is not None and pa.types.is_date32(self._schema.field(name).type):
                values.append(_EPOCH + timedelta(days=value))
            else:
                values.append(value)
        return tuple(values)


def _is_removable(path: str) -> bool:
    return quote(unquote(path), _UNESCAPED) == path and "//" not in path


def _has_naive_timestamps(schema: Schema) -> bool:
    fields = list(pa.schema(schema.to_arrow()))
    return any(pa.types.is_timestamp(field.type) and not field.type.tz for _, field in walk(fields))


def _has_variant(declared: str | dict[str, Any]) -> bool:
    if isinstance(declared, str):
        return declared == "variant"
    child_types = [declared[key] for key in ("elementType", "keyType", "valueType") if key in declared]
    child_types += [field["type"] for field in declared.get("fields", ())]
    return any(map(_has_variant, child_types))


def _commit_properties(mark: JobMark, change: TableChange, other_versions: dict[str, int]) -> CommitProperties:
    """Return the properties of a commit without retries. The job's own transactions replace `other_versions`."""
    info = {_JOB_KEY: mark.job, _OUTCOME_KEY: mark.outcome.value}
    versions = other_versions | {mark.job: _OUTCOME_VERSIONS[mark.outcome]}
    versions |= {VERSION_PREFIX + name: version for name, version in change.versions.items()}
    transactions = [lasting_transaction(name, version) for name, version in versions.items()]
    return CommitProperties(info, max_commit_retries=0, app_transactions=transactions)


def _additions(change: TableChange, columns: Sequence[str]) -> list[AddAction]:
    now_ms = time.time_ns() // 1_000_000
    return [
        AddAction(
            path=file.path,
            size=file.bytes,
            partition_values=_partition_values(file.partition, columns),
            modification_time=now_ms,
            data_change=change.changes_rows,
            stats=encode_statistics(file.footer),
        )
        for file in change.added
    ]


def _partition_values(values: Sequence[object], columns: Sequence[str]) -> dict[str, str | None]:
    return {name: None if value is None else str(value) for name, value in zip(columns, values, strict=True)}


def _has_unreadable_log(path: str) -> bool:
    """Return True if a local log cannot be listed, which deltalake reports as a missing table."""
    try:
        os.listdir(os.path.join(path, LOG))
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError:
        return True
    return False


def _sync_log(location: str, version: int) -> None:
    """Make a local commit durable, which deltalake does not do."""
    if is_local(location):
        log = os.path.join(location, LOG)
        # If no file descriptor is free, raise instead of waiting for one.
        files = RealFileSystem(waits=False)
        with suppress(FileNotFoundError), open(os.path.join(log, f"{version:020d}.json"), "rb") as file:
            os.fsync(file.fileno())
        files.sync_dir(log)
        files.sync_dir(location)


def _load(address: TableAddress, version: int | None) -> _DeltaSnapshot:
    url = address.name
    return _send(url, lambda options: _DeltaSnapshot(address, DeltaTable(url, version, options), options))


def _send(url: str, call: Callable[[dict[str, str]], T]) -> T:
    """Call deltalake with storage options, and retry failures. deltalake itself retries only briefly."""
    if is_local(url):
        refresh(os.path.join(url, LOG))
        return call({})
    failures: list[str] = []

    def request() -> T:
        options = object_store_options(url)
        try:
            return call(options)
        except Exception as error:
            text = describe_error(error)
            failures.append(text)
            # There may be new credentials, or another region.
            if options and _WRONG_REGION_ERROR.search(text):
                filesystem, path = open_filesystem(url)
                filesystem.access.reload()
                filesystem.access.find_region(bucket=path.partition("/")[0])
            if _BUSY_ERROR.search(text) or _TRANSIENT_ERROR.search(text):
                raise TransientError(text, is_busy=bool(_BUSY_ERROR.search(text))) from error
            if object_store_options(url) != options and not any(map(_DENIED_ERROR.match, failures[:-1])):
                raise TransientError(text) from error
            if all(map(_DENIED_ERROR.match, failures)):
                raise RequestDenied(text) from error
            raise

    return send(url, request)
