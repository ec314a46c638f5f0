"""COMMIT.json and _SUCCESS, which list the winners' files with their sizes and checksums.

Both are derived only from the masters' log and the job's plan, so every publisher writes identical bytes.

COMMIT.json records a decided commit, and lets any process publish the output without a master.
_SUCCESS is the manifest for readers. If it exists, so do all the files that it lists.
"""

import json
from collections.abc import Callable, Iterable, Sequence

import msgspec

from jobrunner.commit.directory.paths import SUCCESS, directories_of, is_inside, is_part_name
from jobrunner.commit.listing import expand
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.urls import shown_url
from jobrunner.protocol.run_report import Commit, RunReport, make_report
from jobrunner.protocol.values import BAD_RECORDS, MAIN_OUTPUT, RESERVED_OUTPUTS, OutputFile
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.format_versions import FirstFormat, refuse_newer_format
from jobrunner.support.ids import JobId, parse_job_id
from jobrunner.support.spec import plan_values
from jobrunner.support.spec.column_types import (
    NO_PAIRS,
    WHOLE_ROW,
    ColumnType,
    encode_schema,
    is_row_schema,
    merge_text_types,
)
from jobrunner.support.spec.job_key import JobKey, is_same_key


class InputEntry(msgspec.Struct, frozen=True):
    """An input file's metadata at planning time."""

    url: str
    bytes: int
    mtime_ns: int
    etag: str = ""


class CommitRecord(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """COMMIT.json: the files that make up the output, by partition."""

    job: JobId
    output: str
    mode: plan_values.FileMode
    winners: list[Winner]
    counters: dict[str, int]
    inputs: list[InputEntry]
    commit: str = "directory"  # The name of the committer.
    not_promised: list[str] = []  # User-facing descriptions of the guarantees that this store lacks.
    formats: list[plan_values.FormatEntry] = []
    limit: int = 0  # This field and the next two are explained in `Manifest`.
    earlier_code: list[plan_values.EarlierCode] = []
    key: JobKey | None = None
    new_files: plan_values.NewFiles | None = None  # The input that an incremental job records as loaded.
    format_version: FirstFormat = 1


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """An output file, as the manifest describes it.

    Attributes:
        name: The file's name within the output, such as "day=1/part-00000.csv".
        output: "main", or the named output to which the file belongs.
        partition: The number of the task that wrote the file.
        attempt: The number of that task's winning attempt.
        token: The fencing token of that attempt.
        records: The number of records in the file.
        bytes: The size of the file as it is stored.
        checksum: "crc32:" and eight hexadecimal digits.
        path: Where the file is stored, relative to the output, or "" if that is `name`.
        types: The types of the keys and the values, if the format separates them.
    """

    name: str
    output: str
    partition: int
    attempt: int
    token: int
    records: int
    bytes: int
    checksum: str
    path: str = ""
    types: list[ColumnType] = []


class OutputRowSchema(msgspec.Struct, frozen=True):
    """The fields of an output of rows in their order, including partition columns, with their column types."""

    output: str
    columns: str  # JSON text. In a nested object, `listed_names` would mistake a column `name` or `path` for a file.


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of _SUCCESS: the job that wrote an output, and its files, counters and inputs."""

    job: JobId
    parts: list[Part]
    counters: dict[str, int]
    inputs: list[InputEntry]
    commit: str = "directory"  # The name of the committer.
    not_promised: list[str] = []  # The guarantees that the output's store lacks.
    bad_records: list[Part] = []  # Files of skipped records, which are not part of the result.
    named_parts: list[Part] = []  # The parts of all outputs other than the main one.
    formats: list[plan_values.FormatEntry] = []  # One per output.
    row_schemas: list[OutputRowSchema] = []  # One per output that has rows instead of pairs.
    limit: int = 0  # If not 0, the job read only this many records of each input.
    earlier_code: list[plan_values.EarlierCode] = []  # Tasks that may reuse earlier results despite changed code.
    key: JobKey | None = None  # Set if the job had a `job_id`.
    format_version: FirstFormat = 1

    @property
    def outputs(self) -> list[str]:
        """The names of all outputs, including those without parts."""
        named = (part.output for part in self.named_parts)
        return list(dict.fromkeys([MAIN_OUTPUT, *(entry.output for entry in self.formats), *named]))

    def columns_of(self, output: str) -> dict[str, ColumnType] | None:
        """Return the types of an output's fields, or None unless it has rows."""
        return next((json.loads(schema.columns) for schema in self.row_schemas if schema.output == output), None)

    @property
    def all_parts(self) -> list[Part]:
        return [*self.parts, *self.named_parts]

    def format_of(self, output: str) -> plan_values.FormatEntry | None:
        return next((entry for entry in self.formats if entry.output == output), None)

    @property
    def files(self) -> list[Part]:
        """All files, including those with bad records."""
        return [*self.all_parts, *self.bad_records]


_encoder = msgspec.json.Encoder(order="deterministic")
_record_decoder = msgspec.json.Decoder(CommitRecord)
_manifest_decoder = msgspec.json.Decoder(Manifest)


def _input_entry(planned: plan_values.PlannedInput) -> InputEntry:
    if isinstance(planned, plan_values.OpaqueSplit):
        return InputEntry(shown_url(planned.url), plan_values.UNSIZED, -1, "")
    return InputEntry(shown_url(planned.url), planned.bytes, planned.mtime_ns, planned.etag)


def record_of(plan: plan_values.CommitPlan, winners: Winners) -> CommitRecord:
    """Return the commit record for a plan and its winners. Raises CorruptData if the winners conflict."""
    filtered_winners = _without_columnless_parts(winners.winners, plan.output.formats)
    check_files(filtered_winners, where=f"the winners of {plan.job}")
    return CommitRecord(
        job=plan.job,
        output=plan.output.url,
        mode=plan.output.mode,
        winners=sorted(filtered_winners, key=lambda winner: winner.partition),
        counters=winners.counters,
        inputs=list(map(_input_entry, plan.inputs)),
        commit=plan.output.commit,
        not_promised=list(plan.output.not_promised),
        formats=list(plan.output.formats),
        limit=plan.output.limit,
        earlier_code=list(plan.output.earlier_code),
        key=plan.output.key,
        new_files=plan.output.new_files,
    )


def report_of(record: CommitRecord) -> RunReport:
    """Return the job's final report, valid once the record is published. Only result rows count as written."""
    files = (file for winner in record.winners for file in winner.files)
    rows = sum(file.records for file in files if file.output not in RESERVED_OUTPUTS)
    return make_report(record.job, record.key, record.output, record.counters, rows_written=rows)


def commit_of(manifest: Manifest, output: str, table_version: int | None = None) -> Commit:
    """Return the key and the report of a published job. `output` is canonical."""
    rows = sum(part.records for part in manifest.all_parts)
    report = make_report(
        manifest.job, manifest.key, output, manifest.counters, rows_written=rows, table_version=table_version
    )
    return Commit(manifest.key, report)


def refuse_same_key(record: CommitRecord, current: Manifest | None) -> None:
    """Raise CommitRefused if the output that a job would replace was written by another run with the same key."""
    if current is not None and is_same_key(record.key, current.key):
        message = f"job {current.job} has committed the same job_id to {shown_url(record.output)}"
        raise CommitRefused(message, url=record.output)


def _without_columnless_parts(winners: Sequence[Winner], formats: Sequence[plan_values.FormatEntry]) -> list[Winner]:
    """Omit the parts of an output that has neither records nor a schema, unless the job writes pairs.

    Such parts have the placeholder columns `key` and `value`, because most readers reject a file without columns.
    """
    empty_outputs = {entry.output for entry in formats if not entry.expects_pairs}
    for winner in winners:
        empty_outputs -= {file.output for file in winner.files if file.records or file.schema != NO_PAIRS}
    filtered_winners = []
    for winner in winners:
        files = [file for file in winner.files if file.output not in empty_outputs]
        filtered_winners.append(msgspec.structs.replace(winner, files=files))
    return filtered_winners


def with_all_files(record: CommitRecord, read_listing: Callable[[Winner], bytes]) -> CommitRecord:
    """Expand each entry that stands for several files, using its attempt's listing. Raises as `expand` does."""
    winners = expand(record.winners, read_listing)
    check_files(winners, where=f"the winners of {record.job}")
    return msgspec.structs.replace(record, winners=winners)


def partitions_of(files: Iterable[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """Return the partitions among (output, part name) pairs.

    Each key is an output name and a partition path, such as ("main", "day=1/"). Its value is the partition's path from
    the root, which may start with the output's subdirectory.
    """
    partitions = {}
    for output, name in files:
        directory = name[: name.rfind("/") + 1]
        if "=" in directory:
            partitions[output, directory.removeprefix(f"{output}/")] = directory
    return partitions


def refuse_dropped_partitions(record: CommitRecord, old: Iterable[Part]) -> None:
    """Raise CommitRefused if overwriting would drop old partitions. The record must list all its files."""
    if record.mode != "overwrite":
        return
    old_partitions = partitions_of((part.output, part.name) for part in old)
    if not old_partitions:
        return
    new_partitions = partitions_of((file.output, file.file) for winner in record.winners for file in winner.files)
    dropped = [name for key, name in old_partitions.items() if key not in new_partitions]
    if dropped:
        raise CommitRefused(describe_dropped(shown_url(record.output), dropped), url=record.output)


def describe_dropped(output: str, partitions: Sequence[str]) -> str:
    more = ""
    if len(partitions) > 1:
        more = f" and {len(partitions) - 1} more"
    return (
        f"overwriting replaces all of {output}, which would drop the partition {min(partitions)[:200]}{more}; "
        'to keep the others, write a Delta or Iceberg table with mode="overwrite_partitions", or one output for each '
        'day or other partition; to drop them, use mode="overwrite_all" (--mode overwrite_all)'
    )


def encode_record(record: CommitRecord) -> bytes:
    """Encode COMMIT.json deterministically."""
    return _indent(_encoder.encode(record))


def decode_record(data: bytes, *, where: str) -> CommitRecord:
    """Decode COMMIT.json. Raises LogTooNew, or CorruptData if it is invalid. Both mention `where`."""
    try:
        record = _record_decoder.decode(data)
        parse_job_id(record.job)
    except (msgspec.MsgspecError, ValueError) as error:
        refuse_newer_format(error, where)
        raise CorruptData(f"{where} is damaged: {error}", url=where) from error
    check_files(record.winners, where=where)
    return record


def make_manifest(record: CommitRecord, path_of: Callable[[Winner, OutputFile], str] | None = None) -> Manifest:
    """Return the manifest for a record, with parts in partition order.

    `path_of` returns a file's path relative to the output, for committers that do not give files their part names.
    """
    files = []
    for winner in record.winners:
        for file in winner.files:
            path = ""
            if path_of is not None:
                path = path_of(winner, file)
            files.append(_part(winner, file, path))

    parts = [file for file in files if file.output == MAIN_OUTPUT]
    bad_record_parts = [file for file in files if file.output == BAD_RECORDS]
    named_parts = [file for file in files if file.output not in (MAIN_OUTPUT, *RESERVED_OUTPUTS)]
    return Manifest(
        job=record.job,
        parts=parts,
        counters=record.counters,
        inputs=record.inputs,
        commit=record.commit,
        not_promised=record.not_promised,
        bad_records=bad_record_parts,
        named_parts=named_parts,
        formats=record.formats,
        row_schemas=_row_schemas(record),
        limit=record.limit,
        earlier_code=record.earlier_code,
        key=record.key,
    )


def _row_schemas(record: CommitRecord) -> list[OutputRowSchema]:
    """Return the schema of each output of rows. For a text format, it has the types that the tasks recorded."""
    columns: dict[str, dict[str, ColumnType]] = {}
    files = (file for winner in record.winners for file in winner.files if is_row_schema(file.schema))
    for output, schema, types in dict.fromkeys((file.output, file.schema, file.types) for file in files):
        header = json.loads(schema)
        if not types:
            columns[output] = header
            continue
        known_types = columns.get(output, {})
        # WHOLE_ROW marks JSON Lines, which has no header.
        if not known_types and WHOLE_ROW not in header:
            # The header determines the order of the columns.
            known_types = dict.fromkeys(header, "null")
        columns[output] = merge_text_types(known_types, json.loads(types))
    return [OutputRowSchema(output, encode_schema(types)) for output, types in sorted(columns.items())]


def encode_manifest(manifest: Manifest) -> bytes:
    return _indent(_encoder.encode(manifest))


def decode_manifest(data: bytes, *, where: str) -> Manifest:
    """Decode _SUCCESS. Raises LogTooNew, or CorruptData if it is not a jobrunner manifest. Both mention `where`."""
    try:
        manifest = _manifest_decoder.decode(data)
        parse_job_id(manifest.job)
    except (msgspec.MsgspecError, ValueError) as error:
        refuse_newer_format(error, where)
        raise CorruptData(f"{where} is not a jobrunner manifest: {error}", url=where) from error
    check_paths(manifest, where=where)
    return manifest


def check_paths(manifest: Manifest, *, where: str) -> None:
    """Raise CorruptData if a manifest names a file outside its output. Another user may have written it."""
    for part in manifest.files:
        if not is_part_name(part.name):
            raise CorruptData(f"{where}: {part.name!r} is not a valid part name", url=where)
    for path in (*manifest.outputs, *(part.path for part in manifest.files if part.path)):
        if not is_inside(path):
            raise CorruptData(f"{where}: {path!r} is not a path inside the output", url=where)


def listed_names(data: bytes) -> set[str]:
    """Return the names of all files and directories that a _SUCCESS lists.

    Collects every `name` and `path` value, so that it also handles manifests from newer versions.
    """
    manifest = msgspec.json.decode(data)
    names = {SUCCESS}
    values = [manifest]
    while values:
        value = values.pop()
        if isinstance(value, dict):
            names |= {str(value[key]) for key in ("name", "path") if key in value}
            values += value.values()
        elif isinstance(value, list):
            values += value
    formats = manifest.get("formats", ())
    outputs = set()
    # With several outputs, each has a directory even if it has no parts.
    if len(formats) > 1:
        outputs = {f"{entry['output']}/" for entry in formats}
    return names | outputs | directories_of(names | outputs)


def listed_directories(names: Iterable[str]) -> set[str]:
    """Return the subdirectories with part files among the result of `listed_names`, except `_jobrunner/`."""
    return directories_of(name for name in names if not name.startswith(f"{ROOT}/"))


def _part(winner: Winner, file: OutputFile, path: str) -> Part:
    types = []
    # The types of rows are in `Manifest.row_schemas`.
    if not is_row_schema(file.schema):
        types = msgspec.json.decode(file.schema or file.types or b"[]")
    return Part(
        name=file.file,
        output=file.output,
        partition=winner.partition,
        attempt=winner.attempt,
        token=winner.token,
        records=file.records,
        bytes=file.bytes,
        checksum=file.checksum,
        path=path,
        types=types,
    )


def check_files(winners: Sequence[Winner], *, where: str) -> None:
    """Raise CorruptData if a partition has two winners, or a part name is duplicated or invalid."""
    names: set[str] = set()
    partitions: set[int] = set()
    for winner in winners:
        if winner.partition in partitions:
            raise CorruptData(f"{where}: partition {winner.partition} has two winners", url=where)
        partitions.add(winner.partition)
        for file in winner.files:
            if file.count:
                # This entry is a summary of several files; see listing.py.
                is_valid = is_inside(file.file)
            else:
                is_valid = is_part_name(file.file) and file.file not in names
            if not is_valid:
                raise CorruptData(f"{where}: {file.file!r} is an invalid or duplicate part name", url=where)
            names.add(file.file)


def _indent(data: bytes) -> bytes:
    return msgspec.json.format(data, indent=1) + b"\n"
