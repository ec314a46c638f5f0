"""Validation of input files and directories before a job starts.

Each input format validates its own files. This module also checks that each directory is a complete data set.
"""

import contextlib
import fnmatch
import logging
import math
import os
import re
import traceback
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from functools import cache

import msgspec
from msgspec.structs import replace

import jobrunner
from jobrunner.commit.directory.paths import SUCCESS, InstanceDirectory, parse_staging_path
from jobrunner.commit.manifest import Manifest, Part, decode_manifest
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.detection import HEAD_BYTES, decompress_head, detect_compression, estimate_text_bytes
from jobrunner.data.formats.file_checks import map_files
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, unwrapped
from jobrunner.data.formats.read_context import InputSplit, ReadContext
from jobrunner.data.formats.registry import is_built_in
from jobrunner.data.formats.textual.blocks import LineFormat
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.data.storage.client_cache import refreshing_once
from jobrunner.data.storage.filesystem import (
    NOT_FOUND_ERRORS,
    has_ranges,
    is_file_server,
    map_urls,
    open_input,
    read_exactly,
    stat_input,
    storage_errors,
)
from jobrunner.data.storage.globs import is_hidden
from jobrunner.data.storage.listing import JOBRUNNER_MANIFEST, InputDirectory, Listing, list_names, refuse_inputs
from jobrunner.data.storage.partition_columns import partition_types
from jobrunner.data.storage.urls import is_http, is_local, shown_url
from jobrunner.engine.planner.workloads import Workload
from jobrunner.protocol.values import OUTPUT_NAME
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import CorruptData, JobrunnerError, SpecError
from jobrunner.support.ids import JOB_ID_PATTERN
from jobrunner.support.spec.plan_values import UNSIZED, InputFile, OpaqueSplit

logger = logging.getLogger(__name__)

_PACKAGE = os.path.dirname(jobrunner.__file__) + os.sep

_FOOTERS_MAX = 1_000  # The rows of more Parquet files are estimated.
_SAMPLE_BYTES = 1 << 18

# An estimate of rows errs high, since a task with a few rows too many would end with a tiny batch.
_ROWS_MARGIN = 1.03


class StoredFiles:
    """Reads input files to tell the planner whether and where they can be split (`planner.file_cuts.FileProbe`)."""

    def whole_files(self, files: Sequence[InputFile], format: FileInputFormat, context: ReadContext) -> set[int]:
        """Reject files that do not match their format, and return the indexes of the unsplittable files.

        Without this check, a word count over a ZIP archive would succeed and produce garbage. Raises SpecError.
        """
        if isinstance(format, Files):
            return set(range(len(files)))
        # Without range requests, each split would download the whole file.
        unsplittable = {
            n for n, file in enumerate(files) if file.bytes > context.split_bytes and not has_ranges(file.url)
        }
        with _convert_format_errors(format):
            return unsplittable | format.check_files(files, context)

    def split_starts(self, file: InputFile, format: FileInputFormat, context: ReadContext) -> Sequence[int]:
        return format.open_source().split_starts(file, context)

    def quotes_newlines(self, files: Sequence[InputFile], format: LineFormat) -> bool:
        try:
            return format.open_source().quotes_newlines(files)
        except PermissionError:
            # Workers may have permissions that this client lacks.
            return False

    def compressed_text(self, file: InputFile, codecs: Container[str]) -> tuple[str, int] | None:
        """Return the codec and the estimated uncompressed size, or None unless the file is found to use `codecs`."""
        if is_file_server(file.url) or not has_ranges(file.url):
            return None
        try:
            with open_input(file) as stream:
                codec = detect_compression(read_exactly(stream, HEAD_BYTES), file.url)
                if codec not in codecs:
                    return None
                stream.seek(0)
                return codec, estimate_text_bytes(stream, file.bytes, codec)
        except PermissionError:
            # Workers may have permissions that this client lacks.
            return None

    def count_rows(self, files: Sequence[InputFile], workload: Workload) -> Sequence[int]:
        if isinstance(workload.format, Files):
            return [1] * len(files)
        # Workers may have permissions that this client lacks.
        with contextlib.suppress(PermissionError):
            if workload.scan and len(files) <= _FOOTERS_MAX:
                # It imports pyarrow.
                from jobrunner.data.formats.tabular.parquet_footers import Footer

                footers = zip(files, map_files(Footer, files), strict=True)
                return [footer.metadata.num_rows * file.wanted_bytes // file.bytes for file, footer in footers]

            rows_per_byte = 0.0
            if workload.scan:
                rows_per_byte = workload.scan.rows / sum(file.wanted_bytes for file in files)
            elif isinstance(workload.format, LineFormat):
                rows_per_byte = self._lines_per_byte(max(files, key=lambda file: file.bytes))
            return [math.ceil(_ROWS_MARGIN * rows_per_byte * max(0, file.wanted_bytes)) for file in files]
        return ()

    def exact_rows(self, files: Sequence[InputFile], workload: Workload) -> int:
        if not workload.scan or len(files) > _FOOTERS_MAX or any(file.spans for file in files):
            return 0
        return sum(self.count_rows(files, workload))

    def _lines_per_byte(self, file: InputFile) -> float:
        """Estimate the lines in each stored byte from the start of a file."""
        if file.bytes <= 0:
            return 0.0
        with open_input(file) as stream:
            text = decompress_head(read_exactly(stream, _SAMPLE_BYTES), file.url)
        _, text_bytes = self.compressed_text(file, ("gzip", "zstd", "xz", "bz2")) or ("", file.bytes)
        return text.count(b"\n") / max(1, len(text)) * text_bytes / file.bytes


def list_splits(
    format: InputFormat, urls: Sequence[str], source: int, context: ReadContext, spools: BlobSpools, *, bytes_max: int
) -> list[OpaqueSplit]:
    """Return the splits of an input that does not consist of files, as the plan stores them. Raises SpecError.

    The plan holds up to `bytes_max` of their data. The rest is streamed to a large blob.
    """
    splits: list[OpaqueSplit] = []
    spool = None
    offsets = dict[int, range]()
    is_pinned = unwrapped(format).open_source().pins_versions

    with _convert_format_errors(format):
        for split in format.splits(urls, context):
            if not (isinstance(split, InputSplit) and isinstance(split.name, str) and isinstance(split.data, bytes)):
                raise SpecError(
                    f"{type(format).__name__}.splits() must yield InputSplit(name: str, data: bytes), not "
                    f"{split!r:.200}"
                )

            bytes_max -= len(split.data)
            if bytes_max < 0:
                spool = spool or spools.create(f"<input {source + 1}>")
                offsets[len(splits)] = spool.append([split.data])
                data = b""  # Replaced by a reference below.
            else:
                data = split.data

            name = shown_url(split.name)
            size = max(0, int(split.size))
            splits.append(OpaqueSplit(name, data, source=source, data_bytes=size, is_pinned=is_pinned))

    if spool is not None:
        spool.finish()
        for number, byte_range in offsets.items():
            splits[number] = replace(splits[number], data=spool.reference(byte_range), is_stored=True)
    return splits


@contextlib.contextmanager
def _convert_format_errors(format: InputFormat) -> Iterator[None]:
    """Convert an exception in a custom format to a SpecError that names the line in the format's code."""
    try:
        yield
    except Exception as error:
        if isinstance(error, JobrunnerError) or is_built_in(unwrapped(format)):
            raise
        frames = traceback.extract_tb(error.__traceback__)
        user_frames = [frame for frame in frames if not frame.filename.startswith((_PACKAGE, contextlib.__file__))]
        where = ""
        if user_frames:
            where = f" ({user_frames[0].filename}, line {user_frames[0].lineno})"
        text = shown_url(f"{type(error).__name__}: {error}")
        raise SpecError(f"input_format: {type(unwrapped(format)).__name__} failed{where}: {text}") from error


# The files in an input directory must form a complete data set:
#
#     a table with a transaction log    also contains deleted, replaced and uncommitted rows
#     an unfinished output              lacks some of its files
#     a jobrunner output                must match its manifest
#
# Marker entries identify the type of directory. The listing already has the entries of the directories it walked, so
# ordinary input needs few extra requests. For a partition directory, its parents up to the table root are checked too.


_WARNINGS_MAX = 5

# The most bytes to checksum in each output. `jobrunner verify` has no limit.
_CHECKSUM_BYTES_MAX = 64 << 20

_OVERRIDE_HINT = "to read the files as they are, use --set input.directory_checks=warn"

# Each named group matches the marker entry of one type of directory.
_MARKER = re.compile(
    r"(?P<delta>_delta_log)|(?P<hudi>\.hoodie(_partition_metadata.*)?)|(?P<stream>_spark_metadata)"
    r"|(?P<acid>(delete_)?delta_\d{7,}_\d{7,}(_\w+)?|base_\d{7,}(_v\d+)?|_orc_acid_version)"
    r"|(?P<iceberg>metadata)|(?P<paimon>snapshot)"
    r"|(?P<temporary>_temporary|__magic.*)|(?P<staging>\.(spark|hive)-staging.*)|(?P<started>_started_\d+)"
    r"|(?P<ducklake>ducklake-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(-delete)?\.(parquet|puffin))"
    rf"|(?P<success>{SUCCESS})|(?P<jobrunner>{ROOT})"
)
_MARKER_PREFIXES = ("_", ".", "base_", "delta_", "delete_delta_", "metadata", "snapshot", "ducklake-")
_TABLE_KINDS = {
    "delta": "a Delta table",
    "ducklake": "part of a DuckLake table",
    "hudi": "a Hudi table",
    "iceberg": "an Iceberg table",
    "paimon": "a Paimon table",
    "acid": "a transactional Hive table",
    "stream": "the output of a Spark stream",
}
_TABLE_FIXES = {
    "delta": 'read its directory with input_format="delta" or read_delta()',
    "iceberg": 'read it with input_format="iceberg" or read_iceberg()',
    "ducklake": "export the table to plain files with DuckDB, which reads its catalog",
}
_EXPORT_HINT = "export the table to plain files with a tool that reads its log"
# These markers are common directory names, so their contents must match too.
_LOG_FILES = {
    "iceberg": re.compile(r"v?\d+(-.+)?(\.gz)?\.metadata\.json(\.gz)?"),
    "paimon": re.compile(r"snapshot-\d+"),
}
# Besides key=value, this matches Paimon's buckets, Iceberg's hashes, and jobrunner's per-job directories in a table.
_PARTITION = re.compile(r".+=.*|bucket-\d+|[01]{4}|[01]{8}|" + JOB_ID_PATTERN)
_BEAM_TEMPORARY = re.compile(r"beam-temp-.*-[0-9a-f]{32}")
_SHARD = re.compile(r"(?P<prefix>.*)-\d{5}-of-(?P<count>\d{5})(?P<suffix>.*)")
# The unfinished files of Hadoop, rclone and Rust's object_store, with which DataFusion and Sail write.
_PARTIAL_COPY = re.compile(r"\.(_COPYING_|[0-9a-f]{8}\.partial|\w+#\d+)$")
# The AWS CLI appends eight hexadecimal digits. Decimal digits that start like a date are far more likely to be one.
_POSSIBLE_COPY = re.compile(r"\.(partial|(?!(19|20)\d{6})[0-9a-fA-F]{8})$")


class _Finding(msgspec.Struct, frozen=True):
    text: str
    is_certain: bool = True  # False if the input may be valid, in which case only a warning is logged.


@refreshing_once()
def check_directories(listing: Listing, *, refuses: bool, warns: bool = True) -> Listing:
    """Check the input directories and return the listing, adjusted to the manifests of jobrunner outputs.

    The adjustment adds the types of partition columns and the parts that are stored under paths that a listing skips.
    It removes the files of named outputs.

    With `refuses`, a problem raises SpecError. Otherwise it is logged if `warns` is true. Individually named files only
    cause warnings, unless they cover their whole directories, which suggests that a shell has expanded a glob.
    """
    checker = _Checker(listing)
    directories = _with_partition_parents(checker.with_inferred_globs(listing.directories))
    results = list(map_urls(checker.check, directories, urls=[directory.url for directory in directories]))
    findings = [finding for directory_findings, _ in results for finding in directory_findings]

    problems = list(dict.fromkeys(finding.text for finding in findings if finding.is_certain))
    if refuses and problems:
        refuse_inputs([f"{problems[0]} ({_OVERRIDE_HINT})", *problems[1:]])

    warnings = [*listing.warnings, *(finding.text for finding in findings)]
    if unread := _skipped_paths(listing):
        examples = ", ".join(map(shown_url, unread[:_WARNINGS_MAX]))
        fix = "to read them, add their paths to the input, or a pattern such as **/_*.csv"
        warnings.append(f"skips names that start with _, such as {examples}; {fix}")
    if warns:
        _log_warnings(list(dict.fromkeys(warnings)))

    hidden_parts = [file for _, parts in results for file in parts]
    if not (hidden_parts or checker.skipped or checker.partition_types):
        return replace(listing, warnings=warnings)

    files = {(file.source, file.url, file.link): file for file in (*listing.files, *hidden_parts)}
    input_files = []
    for file in files.values():
        skipped = tuple(checker.skipped.get(file.source, ()))
        if file.url.startswith(skipped):
            continue
        if file.url in checker.partition_types:
            file = replace(file, partition_types=checker.partition_types[file.url])
        input_files.append(file)
    return Listing(tuple(sorted(input_files, key=lambda file: file.source)), warnings=warnings)


def _skipped_paths(listing: Listing) -> list[str]:
    """Return the skipped files and directories that no other path or pattern of the input reads in full."""
    if not listing.skipped:
        return []
    listed = {file.url for file in listing.files}
    listed.update(directory.url for directory in listing.directories if directory.names is not None)
    return [url for url in listing.skipped if listed.isdisjoint((url, os.path.realpath(url)))]


def _log_warnings(warnings: Sequence[str]) -> None:
    for text in warnings[:_WARNINGS_MAX]:
        logger.warning("input %s", text)
    if len(warnings) > _WARNINGS_MAX:
        logger.warning("input: %d more warnings about directories", len(warnings) - _WARNINGS_MAX)


def _with_partition_parents(directories: Sequence[InputDirectory]) -> list[InputDirectory]:
    """Add the ancestors of partition directories. `named` holds the files that the user has named one by one."""
    result = list(directories)
    seen = {(directory.url, bool(directory.named)) for directory in directories if directory.has_input}
    for directory in result:  # Also visits what this loop appends.
        parent, _, name = directory.url.rpartition("/")
        key = (parent, bool(directory.named))
        if directory.has_input and key not in seen and _PARTITION.fullmatch(name) and not parent.endswith("/"):
            seen.add(key)
            result.append(InputDirectory(parent, named=directory.named))
    return result


class _Checker:
    """Checker for the directories of one listing. Thread-safe."""

    def __init__(self, listing: Listing) -> None:
        self._names_by_url = {  # The entries of each directory that was listed, to match a glob or to be read in full.
            directory.url: directory.seen for directory in listing.directories if directory.seen is not None
        }
        self._names_by_url |= {
            directory.url: directory.names for directory in listing.directories if directory.names is not None
        }
        self._files = cache(lambda: {file.url: file for file in listing.files})
        self._visits = cache(
            lambda: Counter(
                (directory.source, directory.url) for directory in listing.directories if not directory.searched_for
            )
        )
        self.skipped: dict[int, list[str]] = {}  # By source, the directories of named outputs, with a trailing slash.
        self.partition_types: dict[str, tuple[tuple[str, str], ...]] = {}  # By the URL of a part.

    def _names(self, url: str) -> Sequence[str]:
        if url not in self._names_by_url:
            self._names_by_url[url] = list_names(url)
        return self._names_by_url[url]

    def _relevant_names(self, directory: InputDirectory) -> Sequence[str]:
        """Return at least the markers of a directory, and the entries that its pattern may select."""
        prefix = re.split(r"[*?\[]", directory.pattern)[0]
        if directory.url in self._names_by_url or is_local(directory.url) or (directory.pattern and not prefix):
            return self._names(directory.url)
        return list_names(directory.url, prefixes=list(filter(None, [prefix, *_MARKER_PREFIXES])))

    def with_inferred_globs(self, directories: Sequence[InputDirectory]) -> list[InputDirectory]:
        """Treat individually named files as a glob if there are several and they cover their directories."""
        named = [directory for directory in directories if directory.named]
        if sum(len(directory.named) for directory in named) < 2 or any(map(self._omits_files, named)):
            return list(directories)
        expanded = []
        for directory in directories:
            if directory.named:
                directory = replace(directory, named=frozenset(), pattern="*")
            expanded.append(directory)
        return expanded

    def _omits_files(self, directory: InputDirectory) -> bool:
        suffixes = {os.path.splitext(name)[1] for name in directory.named}
        others = (name for name in self._names(directory.url) if name not in directory.named and not is_hidden(name))
        return any(os.path.splitext(name)[1] in suffixes for name in others)

    def check(self, directory: InputDirectory) -> tuple[list[_Finding], list[InputFile]]:
        """Return a directory's problems, and the parts that only its manifest lists."""
        hidden_parts: list[InputFile] = []
        with storage_errors(f"input: {directory.url} could not be checked"):
            names = self._relevant_names(directory)
            markers = {str(match.lastgroup): match[0] for match in map(_MARKER.fullmatch, names) if match}
            findings = list(self._check_overwrites(directory, names))
            if directory.searched_for:
                return findings, hidden_parts
            if directory.has_input:
                findings += self._check_tables(directory, markers)
            if markers.keys() & {"delta", "iceberg"} and findings:
                # In a table, this marker does not indicate an unfinished output.
                markers.pop("jobrunner", None)
            findings += _check_unfinished(directory, names, markers)
            if "success" in markers and (directory.pattern or directory.named):
                findings += self._check_manifest(directory, names, hidden_parts)
            elif directory.has_input and any("=" in name for name in names):
                self._find_partition_types(directory.url, is_root="success" in markers)

        if directory.named:
            # The user has chosen these files one by one.
            findings = [replace(finding, is_certain=False) for finding in findings]
        return findings, hidden_parts

    def _check_overwrites(self, directory: InputDirectory, names: Sequence[str]) -> Iterator[_Finding]:
        """Yield the outputs that the listing has missed, because an overwrite had moved the old one away."""
        stagings = (parse_staging_path(f"{directory.url}/{name}") for name in names if name.startswith("."))
        for paths in filter(None, stagings):
            name = os.path.basename(paths.output)
            if is_hidden(name) or not fnmatch.fnmatchcase(name, directory.pattern or directory.searched_for):
                continue
            commits = (paths.commit, paths.trashed(paths.commit))
            instances = [InstanceDirectory(f"{commit}/{each}") for commit in commits for each in list_names(commit)]
            has_moved_old = any(SUCCESS in list_names(instance.old) for instance in instances)
            # The job may have ended since the listing, and left no trace of an old output.
            has_ended = not instances and name not in names and SUCCESS in list_names(paths.output)
            if (has_moved_old or has_ended) and not self._is_read(paths.output):
                output = shown_url(paths.output)
                yield _Finding(
                    f"{output} is being overwritten: try again, or if its job has died, run `jobrunner recover`"
                )

    def _check_tables(self, directory: InputDirectory, markers: dict[str, str]) -> Iterator[_Finding]:
        logs = [(kind, directory.url, name) for kind, name in markers.items() if kind in _TABLE_KINDS]
        parent, _, name = directory.url.rpartition("/")
        if name == "data" and not parent.endswith("/"):
            logs.append(("iceberg", parent, "metadata"))
        for kind, table, log in logs:
            if kind not in _LOG_FILES or any(map(_LOG_FILES[kind].fullmatch, self._names(f"{table}/{log}"))):
                yield _Finding(
                    f"{shown_url(table)} is {_TABLE_KINDS[kind]} (it has {log}), whose files may also hold deleted, "
                    f"replaced or uncommitted rows: {_TABLE_FIXES.get(kind, _EXPORT_HINT)}"
                )

    def _check_manifest(
        self, directory: InputDirectory, names: Sequence[str], hidden_parts: list[InputFile]
    ) -> Iterator[_Finding]:
        """Compare a jobrunner output with its manifest. Append the parts under hidden paths to `hidden_parts`."""
        url = directory.url
        shown = shown_url(directory.url)
        with open_input(f"{url}/{SUCCESS}") as file:
            data = file.read()
        try:
            manifest = decode_manifest(data, where=shown)
        except CorruptData:
            if JOBRUNNER_MANIFEST.match(data):
                yield _Finding(f"{shown}/{SUCCESS} is damaged, so parts may be missing: restore it")
            return
        self._note_partition_types(url, manifest)

        visible = {name for name in names if not is_hidden(name)}
        listed = {part.name.partition("/")[0] for part in manifest.all_parts}
        if len(manifest.outputs) > 1:
            # Each output is then a subdirectory.
            listed.update(manifest.outputs)
        selected = set(directory.named or fnmatch.filter(visible | listed, directory.pattern))
        if directory.pattern == "*":
            selected -= self._skip_named_outputs(directory, manifest)

        parts = [part for part in manifest.all_parts if part.name.partition("/")[0] in selected]
        files = self._part_files(url, parts)
        for part in parts:
            if not part.path or part.name not in files:
                continue
            link = ""
            # Partition columns are read from the visible name.
            if "=" in part.name:
                link = f"{url}/{part.name}"
            hidden_parts.append(replace(files[part.name], source=directory.source, link=link))

        mismatches = [*_compare_parts(url, parts, files)]
        mismatches += (f"{name} is not listed" for name in sorted(selected - listed) if self._is_read(f"{url}/{name}"))
        if any("/" in part.name for part in parts):
            relative = (file.removeprefix(f"{url}/") for file in self._files() if file.startswith(f"{url}/"))
            nested = selected & listed
            mismatches += (
                f"{name} is not listed" for name in relative if name.partition("/")[0] in nested and name not in files
            )
        if mismatches:
            yield _Finding(
                f"{shown} disagrees with its manifest {SUCCESS} ({first_few(mismatches, 1)}): restore the output, or "
                f"run its job again; delete {SUCCESS} if the change is intended"
            )

    def _skip_named_outputs(self, directory: InputDirectory, manifest: Manifest) -> set[str]:
        """Exclude the outputs other than the main one, unless the input also names them, and return their names."""
        url = directory.url
        visits = self._visits()
        # A subdirectory that was listed more often than its parent is also selected by another input path.
        own_visits = 1
        if directory.names is not None:
            own_visits = max(1, visits[directory.source, url])
        names = {name for name in manifest.outputs[1:] if visits[directory.source, f"{url}/{name}"] <= own_visits}
        if names:
            self.skipped.setdefault(directory.source, []).extend(f"{url}/{name}/" for name in names)
        return names

    def _find_partition_types(self, url: str, *, is_root: bool) -> None:
        """Look for the manifest of a directory of partitions: its own, or its parent's if it is a named output."""
        parent, _, name = url.rpartition("/")
        tolerated: list[type[Exception]] = [*NOT_FOUND_ERRORS, CorruptData]
        if is_root:
            root = url
        elif OUTPUT_NAME.fullmatch(name) and not parent.endswith("/") and not is_http(url):
            root = parent
            # Permissions may cover only the input.
            tolerated.append(PermissionError)
        else:
            return
        with contextlib.suppress(*tolerated), open_input(f"{root}/{SUCCESS}") as file:
            self._note_partition_types(root, decode_manifest(file.read(), where=root))

    def _note_partition_types(self, url: str, manifest: Manifest) -> None:
        columns = {schema.output: manifest.columns_of(schema.output) or {} for schema in manifest.row_schemas}
        for part in manifest.all_parts:
            if types := partition_types(part.name, columns.get(part.output, {})):
                self.partition_types[f"{url}/{part.path or part.name}"] = tuple(types.items())

    def _is_read(self, url: str) -> bool:
        """Return True if the input includes this file, or any file under this directory."""
        if is_local(url):
            url = os.path.realpath(url)
        return url in self._files() or any(other.startswith(f"{url}/") for other in self._files())

    def _part_files(self, url: str, parts: Sequence[Part]) -> dict[str, InputFile]:
        urls = {part.name: f"{url}/{part.path or part.name}" for part in parts}
        files = {name: self._files().get(path) for name, path in urls.items()}
        unlisted = [name for name, file in files.items() if file is None]  # Hidden, missing, or links.
        stats = map_urls(_stat_if_present, [urls[name] for name in unlisted], urls=[url])
        files.update(zip(unlisted, stats, strict=True))
        return {name: file for name, file in files.items() if file is not None}


def _stat_if_present(url: str) -> InputFile | None:
    try:
        return stat_input(url)
    except FileNotFoundError:
        return None


def _check_unfinished(directory: InputDirectory, names: Sequence[str], markers: dict[str, str]) -> Iterator[_Finding]:
    """Yield evidence that a writer is still active in a directory, or crashed there."""

    def finding(sign: str, *, is_certain: bool, fix: str = "run it again") -> _Finding:
        is_certain = is_certain and directory.has_input
        state = "may be unfinished"
        if is_certain:
            state = "is unfinished"
        text = f"{shown_url(directory.url)} {state} (it has {sign}): wait for the job that writes it, or {fix}"
        return _Finding(text, is_certain)

    if name := markers.get("temporary"):
        if "success" in markers:
            # A job is appending to a complete output, or a slow task has left files behind.
            yield finding(name, is_certain=False)
        else:
            yield finding(f"{name} and no {SUCCESS}", is_certain=True)
    if name := markers.get("staging"):  # Often left behind next to complete files.
        yield finding(name, is_certain=False)
    if "started" in markers:  # The Databricks commit protocol.
        ended = {name.replace("_committed_", "_started_") for name in names if name.startswith("_committed_")}
        started = [name for name in names if name.startswith("_started_") and name not in ended]
        if started:
            yield finding(f"{min(started)} and no _committed file for it", is_certain=True)
    if "jobrunner" in markers and "success" not in markers and not all(map(is_hidden, names)):
        yield finding(f"{ROOT} and no {SUCCESS}", is_certain=True, fix="finish it with `jobrunner recover`")

    # A pattern such as */*.json reaches into Beam's directory without selecting it.
    if directory.has_input and _BEAM_TEMPORARY.fullmatch(os.path.basename(directory.url)):
        yield finding("the name of Beam's temporary directory", is_certain=True, fix="delete it")

    selected = directory.named or fnmatch.filter(names, directory.pattern)
    visible = [name for name in selected if not is_hidden(name)]
    if copy := min(filter(_PARTIAL_COPY.search, visible), default=None):
        yield finding(copy, is_certain=True, fix="delete that file")
    elif directory.pattern and (copy := min(filter(_PARTIAL_COPY.search, names), default=None)):
        yield finding(copy, is_certain=False, fix="delete that file")
    copies = list(filter(_POSSIBLE_COPY.search, visible))
    if copy := min(_certain_copies(copies, names), default=None):
        yield finding(copy, is_certain=True, fix="delete that file")
    elif copies:
        yield finding(min(copies), is_certain=False, fix="delete that file if a transfer has left it")
    yield from _check_shards(directory, visible)


def _certain_copies(copies: Sequence[str], names: Sequence[str]) -> Iterator[str]:
    """Yield those of the possible `copies` that lie beside their original. A rotated log may end in any number."""
    originals = set(names) if copies else set()
    for copy in copies:
        original, _, suffix = copy.rpartition(".")
        if original in originals and not suffix.isdecimal():
            yield copy


def _check_shards(directory: InputDirectory, names: Sequence[str]) -> Iterator[_Finding]:
    """Yield evidence that shards such as out-00000-of-00003 are from several runs. Beam never deletes older ones."""
    first_shards = dict[tuple[str, str], re.Match[str]]()
    for shard in filter(None, map(_SHARD.fullmatch, sorted(name for name in names if "-of-" in name))):
        first = first_shards.setdefault((shard["prefix"], shard["suffix"]), shard)
        if first["count"] != shard["count"]:
            problem = f"has the shards of two runs, such as {first[0]} and {shard[0]}"
            yield _Finding(f"{shown_url(directory.url)} {problem}: delete those of the earlier run")
            return


def _compare_parts(url: str, parts: Sequence[Part], files: dict[str, InputFile]) -> Iterator[str]:
    """Yield mismatches between parts and their files. Only files newer than the manifest are checksummed."""
    committed_ns = stat_input(f"{url}/{SUCCESS}").mtime_ns
    budget = _CHECKSUM_BYTES_MAX
    for part in parts:
        file = files.get(part.name)
        if file is None:
            yield f"{part.name} is missing"
        elif file.bytes not in (part.bytes, UNSIZED):
            yield f"{part.name} has {file.bytes} bytes instead of {part.bytes}"
        elif file.mtime_ns > committed_ns and part.bytes <= budget and part.checksum.startswith("crc32:"):
            budget -= part.bytes
            with open_input(file.url) as opened:
                if f"crc32:{crc32(opened.read(), 0):08x}" != part.checksum:
                    yield f"{part.name} has a different checksum"
