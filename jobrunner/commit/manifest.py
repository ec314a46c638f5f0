"""COMMIT.json and _SUCCESS: the winners' files with their sizes and checksums.

Both depend on the log and the plan alone, and on no clock or host. So every publisher writes the same bytes.
COMMIT.json is the record of a decided commit. With it, anybody can publish the output without a master.
_SUCCESS is the manifest, for readers. Whoever finds it finds every file that it lists.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from jobrunner.commit.directory.paths import BAD_RECORDS, SUCCESS, is_part_name
from jobrunner.commit.object_store.paths import kept_path
from jobrunner.errors import CorruptData
from jobrunner.ids import JobId, parse_job_id
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.spec.plan_values import CommitPlan, IfExists, InputFile
from jobrunner.storage.urls import shown_url


class InputEntry(msgspec.Struct, frozen=True):
    """An input file as it was when the job was planned."""

    url: str
    bytes: int
    mtime_ns: int
    etag: str = ""


class CommitRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """COMMIT.json: the files that will be the output, by partition."""

    job: JobId
    output: str
    if_exists: IfExists
    winners: list[Winner]
    counters: dict[str, int]
    inputs: list[InputEntry]
    commit: str = "directory"  # How the output is published: a CommitKind.
    not_promised: list[str] = []  # Texts for users: what this store cannot guarantee.
    keeps_hidden: bool = False  # The files of a `manifest` output have hidden names.


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """One file of the output, and the attempt that wrote it. `path`, or else `name`, is relative to the output.

    `types` are the column types (`jobrunner.spec.column_types`) of keys and values, if the file tells them apart.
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
    types: list[Any] = []


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """_SUCCESS. `commit` and `not_promised` are copied from the record."""

    job: JobId
    parts: list[Part]
    counters: dict[str, int]
    inputs: list[InputEntry]
    commit: str = "directory"
    not_promised: list[str] = []
    bad_records: list[Part] = []  # Files with records that the job left out. They are not part of the result.

    @property
    def files(self) -> list[Part]:
        """Return all files, including those with bad records."""
        return [*self.parts, *self.bad_records]


_encoder = msgspec.json.Encoder(order="deterministic")
_record_decoder = msgspec.json.Decoder(CommitRecord)
_manifest_decoder = msgspec.json.Decoder(Manifest)


def make_record(
    job: JobId,
    *,
    output: str,
    if_exists: IfExists,
    winners: Iterable[Winner],
    counters: dict[str, int],
    inputs: Iterable[InputFile],
    commit: str = "directory",
    not_promised: Sequence[str] = (),
    hides_parts: bool = False,
) -> CommitRecord:
    """Return the record of a decided commit. Raises CorruptData if the winners do not fit into one output."""
    record = CommitRecord(
        job,
        output,
        if_exists,
        sorted(winners, key=lambda winner: winner.partition),
        counters,
        [InputEntry(shown_url(file.url), file.bytes, file.mtime_ns, file.etag) for file in inputs],
        commit,
        list(not_promised),
        keeps_hidden=hides_parts and commit == "manifest",
    )
    _check_files(record.winners, where=f"the winners of {job}")
    return record


def record_of(plan: CommitPlan, winners: Winners) -> CommitRecord:
    """Return the record of a decided commit. Raises CorruptData if the winners do not fit into one output."""
    return make_record(
        plan.job,
        output=plan.output.url,
        if_exists=plan.output.if_exists,
        winners=winners.winners,
        counters=winners.counters,
        inputs=plan.inputs,
        commit=plan.output.commit,
        not_promised=plan.output.not_promised,
        hides_parts=plan.output.hides_parts,
    )


def encode_record(record: CommitRecord) -> bytes:
    """Return the content of COMMIT.json. Equal records give equal bytes."""
    return _indent(_encoder.encode(record))


def decode_record(data: bytes, *, where: str) -> CommitRecord:
    """Read COMMIT.json back. Raises CorruptData, which names `where`."""
    try:
        record = _record_decoder.decode(data)
        parse_job_id(record.job)
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(f"{where} is damaged: {error}", url=where) from error
    _check_files(record.winners, where=where)
    return record


def make_manifest(record: CommitRecord) -> Manifest:
    """Return the manifest of a record. Its parts are in the order of partitions."""
    files = [_part(record, winner, file) for winner in record.winners for file in winner.files]
    parts = [file for file in files if file.output != BAD_RECORDS]
    bad = [file for file in files if file.output == BAD_RECORDS]
    return Manifest(record.job, parts, record.counters, record.inputs, record.commit, record.not_promised, bad)


def encode_manifest(manifest: Manifest) -> bytes:
    return _indent(_encoder.encode(manifest))


def decode_manifest(data: bytes, *, where: str) -> Manifest:
    """Read a _SUCCESS back. Raises CorruptData, which names `where`, if jobrunner did not write it."""
    try:
        manifest = _manifest_decoder.decode(data)
        parse_job_id(manifest.job)
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(f"{where} is not a manifest of jobrunner: {error}", url=where) from error
    return manifest


def listed_names(data: bytes) -> set[str]:
    """Return the names of all files and directories in an output, from its _SUCCESS.

    Also works for a manifest of a newer version: this collects every `name` and `path` in it.
    """
    names, values = {SUCCESS}, [msgspec.json.decode(data)]
    while values:
        value = values.pop()
        if isinstance(value, dict):
            listed = {str(value[key]) for key in ("name", "path") if key in value}
            names |= listed | {name.partition("/")[0] for name in listed}
        values += value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return names


def _part(record: CommitRecord, winner: Winner, file: OutputFile) -> Part:
    kept = kept_path(record.job, winner, file.file, is_hidden=record.keeps_hidden)
    return Part(
        name=file.file,
        output=file.output,
        partition=winner.partition,
        attempt=winner.attempt,
        token=winner.token,
        records=file.records,
        bytes=file.bytes,
        checksum=file.checksum,
        path=kept if record.commit == "manifest" else "",
        types=msgspec.json.decode(file.schema or file.types or b"[]"),
    )


def _check_files(winners: Sequence[Winner], *, where: str) -> None:
    """Raise CorruptData for two winners of a partition, two files of a name, and a name that a part cannot have."""
    names: set[str] = set()
    partitions: set[int] = set()
    for winner in winners:
        if winner.partition in partitions:
            raise CorruptData(f"{where}: partition {winner.partition} has two winners", url=where)
        partitions.add(winner.partition)
        for file in winner.files:
            if not is_part_name(file.file) or file.file in names:
                raise CorruptData(f"{where}: {file.file!r} cannot be the name of one part", url=where)
            names.add(file.file)


def _indent(data: bytes) -> bytes:
    return msgspec.json.format(data, indent=1) + b"\n"
