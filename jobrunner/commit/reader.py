"""Reading and verification of committed outputs on any storage. Only files listed in the manifest are read.

open_output(url) ─► Output ─► for key, value in output     lines()     arrow(): a dataset     open(part): bytes
"""

import contextlib
import os
import posixpath
import stat
from collections import Counter
from collections.abc import Container, Iterator
from functools import partial, reduce
from itertools import chain, islice, starmap
from operator import and_
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from jobrunner.commit.directory.paths import SUCCESS, directories_of
from jobrunner.commit.manifest import Manifest, Part, decode_manifest, listed_directories
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.formats.lazy_imports import arrow, conversion, pa, row_values, value_batches
from jobrunner.data.formats.outputs import OutputFormat, StoredPart, part_sink
from jobrunner.data.formats.registry import BUILT_IN, is_built_in, manifest_entry, output_format, stored_format
from jobrunner.data.formats.textual.lines import split_lines
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.compression import decompressed_blocks
from jobrunner.data.storage.filesystem import open_filesystem, open_input, storage_errors
from jobrunner.data.storage.object_store import find_files, retry_call
from jobrunner.data.storage.options import current_storage
from jobrunner.data.storage.partition_columns import partition_types, path_columns, typed_values
from jobrunner.data.storage.urls import canonical_url, compression_of, is_local, local_path, refuse_password, shown_url
from jobrunner.protocol.values import BAD_RECORDS, BAD_RECORDS_NAME, MAIN_OUTPUT
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.public_calls import NoPublicConstructor, private_constructor
from jobrunner.support.spec.column_types import ColumnType
from jobrunner.support.spec.plan_values import InputFile

if TYPE_CHECKING:
    import fsspec
    import pyarrow.dataset as ds

_READ_BYTES = 1 << 20
_BATCH_ROWS = 4_096


class NoOutput(SpecError):
    """There is no _SUCCESS file."""


class Output(NoPublicConstructor):
    """A committed output, returned by `open_output`. Iterate over it to get (key, value) pairs, or rows as dicts.

    If the output is replaced after it was opened, reading records or lines raises CorruptData.

    Attributes:
        url: The absolute path or URL of the output's directory.
        name: "main", or the named output that was opened.
        format: The format that was passed to `open_output`, or None for the one that the job used.
    """

    _created_by = "open_output()"

    def _open(self, url: str, manifest: Manifest, name: str = MAIN_OUTPUT, format: OutputFormat | None = None) -> None:
        self.url = url
        self.name = name
        self.format = format
        self._manifest = manifest
        self._storage = current_storage()

    def __repr__(self) -> str:
        return f"<Output {self.name} of {shown_url(self.url)}>"

    @property
    def job(self) -> JobId:
        """The id of the job that wrote the output."""
        return self._manifest.job

    @property
    def counters(self) -> dict[str, int]:
        """The final values of that job's counters, by name."""
        return dict(self._manifest.counters)

    @property
    def parts(self) -> list[Part]:
        """The output's files, in partition order."""
        return [part for part in self._manifest.all_parts if part.output == self.name]

    @property
    def columns(self) -> list[str] | None:
        """The names of the fields in order, including partition columns, or None unless the output has rows."""
        types = self._manifest.columns_of(self.name)
        if types is not None:
            return list(types)

        # A partitioned output without rows has no parts to take the columns from.
        schema = self._planned_schema()
        if schema is None:
            return None
        return list(schema.names)

    def _planned_schema(self) -> "pa.Schema | None":
        """Return the schema of the rows if it was known before the job ran."""
        entry = self._manifest.format_of(self.name)
        if entry is None or not entry.schema:
            return None
        return row_values.decode_arrow_schema(entry.schema)

    def _schema_without_records(self) -> "pa.Schema":
        planned = self._planned_schema()
        if planned is not None:
            return planned
        names = self.columns
        entry = self._manifest.format_of(self.name)
        if names is None and (entry is None or entry.expects_pairs):
            names = ["key", "value"]
        return pa.schema([(name, pa.string()) for name in names or ()])

    def path(self, part: Part) -> str:
        """Return the URL of `part`, which is one of `parts`."""
        return f"{self.url}/{part.path or part.name}"

    def open(self, part: Part) -> BinaryIO:
        """Open `part`, an item of `parts`, as a binary file, still compressed. Raises CorruptData if it is missing."""
        try:
            with self._storage.applied():
                return open_input(self.path(part))
        except FileNotFoundError as error:
            raise CorruptData(f"{shown_url(self.path(part))} is missing", url=self.path(part)) from error

    def lines(self) -> Iterator[str]:
        """Yield the lines of all parts, without line terminators.

        Raises SpecError for a binary format, and CorruptData if a part is missing or does not match the manifest.
        """
        entry = self._manifest.format_of(self.name)
        if entry is not None and entry.type in BUILT_IN and not self._format().is_text:
            raise SpecError(f"{entry.type} files have no lines; iterate over open_output({shown_url(self.url)!r})")
        for part in self.parts:
            for line in split_lines(self.blocks(part)):
                # Preserve input bytes that were not valid UTF-8.
                yield line.decode("utf-8", "surrogateescape")

    def blocks(self, part: Part) -> Iterator[bytes]:
        """Yield a part's decompressed bytes. Raises CorruptData after the last block if the part has changed."""
        with self.open(part) as file:
            yield from decompressed_blocks(self._verified_chunks(part, file), part.name)

    @contextlib.contextmanager
    def _open_checked(self, part: Part) -> Iterator[BinaryIO]:
        with self.open(part) as file:
            for _ in self._verified_chunks(part, file):
                pass
            file.seek(0)
            yield file

    def _verified_chunks(self, part: Part, file: BinaryIO) -> Iterator[bytes]:
        size = crc = 0
        while data := file.read(_READ_BYTES):
            size += len(data)
            crc = crc32(data, crc)
            yield data
        if size != part.bytes:
            raise CorruptData(f"{shown_url(self.path(part))} has {size} bytes, not {part.bytes}")
        algorithm, _, digest = part.checksum.partition(":")
        if algorithm == "crc32" and digest != f"{crc:08x}":
            raise CorruptData(f"{shown_url(self.path(part))} has checksum {crc:08x}, not {digest}")

    def __iter__(self) -> Iterator[Any]:
        """Yield the (key, value) pairs or the rows that the job emitted, using the types recorded in the manifest.

        A row is a dict with all of the `columns`, in which a missing field is None.

        A custom format yields the records of its reader instead. Raises SpecError if the types are ambiguous; use
        `lines` or `arrow` in that case. Raises CorruptData if a part is missing or does not match the manifest.
        """
        format = self._format()
        columns = self._manifest.columns_of(self.name)
        if columns is not None:
            return chain.from_iterable(self._rows(format, part, columns) for part in self.parts)
        return chain.from_iterable([self._records(format, part) for part in self.parts])

    def _format(self) -> OutputFormat:
        """Return the format of the parts. Raises SpecError if it is a custom format that is not available."""
        parts = self.parts
        if not parts:
            return self.format or output_format("text")
        format = self.format
        if format is None or _matches_recorded_text_format(format, self._manifest, parts[0]):
            format = _format_of(self._manifest, parts[0])

        # Rows that the format cannot hold are stored as JSON lines.
        cannot_hold_rows = self.columns is not None and not part_sink(format).writes_rows()
        if cannot_hold_rows:
            return output_format("jsonl")
        return format

    def _stored_part(self, part: Part, columns: dict[str, ColumnType]) -> StoredPart:
        file = InputFile(self.path(part), part.bytes, mtime_ns=-1)
        opener = partial(self._open_checked, part)
        return StoredPart(
            name=part.name, file=file, types=part.types, blocks=partial(self.blocks, part), open=opener, columns=columns
        )

    def _records(self, format: OutputFormat, part: Part) -> Iterator[object]:
        if part.records:
            return self._storage.iterate(lambda: part_sink(format).read_back(self._stored_part(part, {})))
        return self._verify_empty(part)

    def _rows(self, format: OutputFormat, part: Part, columns: dict[str, ColumnType]) -> Iterator[object]:
        if not part.records:
            return self._verify_empty(part)
        defaults = dict.fromkeys(columns) | _partition_values(part, columns)
        rows = self._storage.iterate(lambda: part_sink(format).read_rows(self._stored_part(part, columns)))
        return (defaults | row if type(row) is dict else row for row in rows)

    def _verify_empty(self, part: Part) -> Iterator[object]:
        with self._open_checked(part):
            yield from ()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export the records as a stream of record batches, for DuckDB, Polars, pandas and pyarrow.

        Rows have the types that the job wrote. Pairs, and text without a schema, have the same columns as in `arrow`.
        """
        return self._batch_reader().__arrow_c_stream__(requested_schema)

    def _batch_reader(self) -> "pa.RecordBatchReader":
        format = self._format()
        columns = self._manifest.columns_of(self.name)
        schema = self._planned_schema()
        if schema is None:
            schema = format.row_schema()
        if schema is None and columns and not format.is_text:
            schema = pa.schema(list(row_values.arrow_type(columns)))
        if schema is None:
            return self.arrow().scanner(batch_readahead=1, fragment_readahead=1).to_reader()
        batches = chain.from_iterable(self._batches(format, part, columns or {}, schema) for part in self.parts)
        return pa.RecordBatchReader.from_batches(schema, batches)

    def _batches(
        self, format: OutputFormat, part: Part, columns: dict[str, ColumnType], schema: "pa.Schema"
    ) -> Iterator["pa.RecordBatch"]:
        read_batches = part_sink(format).batch_reader()
        if read_batches is None:
            rows = self._rows(format, part, columns)
            while chunk := list(islice(rows, _BATCH_ROWS)):
                yield value_batches.batch_of_rows(chunk, schema)
            return
        constants = _partition_values(part, columns)
        with self._open_checked(part) as file:
            for batch in read_batches(file):
                arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
                for name, value in constants.items():
                    arrays[name] = pa.repeat(row_values.column_of([value])[0], len(batch))
                conformed = conversion.conform(arrow.struct_of(arrays, len(batch)), pa.struct(list(schema)))
                yield pa.RecordBatch.from_struct_array(conformed)

    def arrow(self, **options: Any) -> "ds.Dataset":
        """Return a pyarrow.dataset.Dataset over the parts.

        Rows have their own columns, followed by the partition columns. Text output has the columns `key` and `value`,
        with escape sequences left as is, and pairs in CSV have `f0`, `f1` and so on. These columns are strings, so
        "007" stays "007".

        Args:
            **options: Arguments for `pyarrow.dataset.dataset`, such as `schema`.

        Raises:
            SpecError: Arrow cannot read the format or the compression of the parts.
        """
        import pyarrow.dataset

        # An empty part may have no columns.
        parts = [part for part in self.parts if part.records]
        columns = self._manifest.columns_of(self.name)
        if columns and not self._format().is_text:
            parts = parts or self.parts
        if not parts:
            return pyarrow.dataset.dataset(pa.Table.from_batches([], self._schema_without_records()))

        url = self.url
        if is_local(url):
            url = f"file://{url}"
        with self._storage.applied():
            filesystem, root = open_filesystem(url)

        first = parts[0]
        compression = compression_of(first.name)
        if compression == "snappy":
            raise SpecError(f"{shown_url(self.url)}: Arrow cannot read Hadoop's Snappy files; use lines()")
        if compression and not self.path(first).endswith((".gz", ".bz2")):
            filesystem = _decompressing_filesystem(filesystem, first.name)

        paths = [posixpath.join(root, part.path or part.name) for part in parts]
        options = {"format": None, "filesystem": filesystem, **options}
        if options["format"] is None:
            options["format"] = self._pyarrow_dataset_format(first, columns)
        if "schema" not in options and not (columns and part_sink(self._format()).shares_schema):
            options["schema"] = _arrow_schema(paths, options, columns or {})

        dataset = pyarrow.dataset.dataset(paths, **options)
        if columns and "=" in first.name:
            return _with_partitions(dataset, parts, columns)
        return dataset

    def _pyarrow_dataset_format(self, part: Part, columns: dict[str, ColumnType] | None) -> "ds.FileFormat | str":
        file_format = part_sink(self._format()).pyarrow_dataset_format(columns)
        if file_format is None:
            raise SpecError(f"{shown_url(self.url)}: Arrow cannot read {part.name}; pass format=, or use open(part)")
        return file_format


_new_output = private_constructor(Output, Output._open)


def manifest_of(output: Output) -> Manifest:
    """Return the internal description of an output. For a table, it is that of the last job."""
    return output._manifest


def _partition_values(part: Part, columns: dict[str, ColumnType]) -> dict[str, object]:
    return typed_values(path_columns(part.name), partition_types(part.name, columns))


def _with_partitions(dataset: "ds.Dataset", parts: list[Part], columns: dict[str, ColumnType]) -> "ds.Dataset":
    """Add the partition columns to a dataset. Their values come from the manifest, since files may have other paths."""
    import pyarrow.dataset

    types = partition_types(parts[0].name, columns)
    schema = dataset.schema
    for name, arrow_type in types.items():
        if name not in schema.names:
            schema = schema.append(pyarrow.field(name, arrow_type))

    def condition(name: str, value: object) -> "ds.Expression":
        field = pyarrow.dataset.field(name)
        if value is None:
            return field.is_null()
        return field == pyarrow.scalar(value, schema.field(name).type)

    partitions = []
    for part in parts:
        conditions = starmap(condition, _partition_values(part, columns).items())
        partitions.append(reduce(and_, conditions))
    return pyarrow.dataset.FileSystemDataset.from_paths(
        dataset.files, schema, dataset.format, dataset.filesystem, partitions
    )


def open_output(
    url: str | os.PathLike[str], *, name: str = MAIN_OUTPUT, format: OutputFormat | str | None = None
) -> Output:
    """Implement `jobrunner.open_output` for an output directory. Raises NoOutput if there is none."""
    url = os.fspath(url)
    refuse_password(url, "output")
    output = canonical_url(url)

    success_path = f"{output}/{SUCCESS}"
    if is_local(output):
        refresh(success_path)
    try:
        with open_input(success_path) as file:
            data = file.read()
    except FileNotFoundError, NotADirectoryError:
        raise NoOutput(f"{shown_url(output)}: there is no committed output ({SUCCESS} is missing)") from None
    except OSError as error:
        raise SpecError(f"{shown_url(output)} cannot be read: {shown_url(error.strerror or str(error))}") from error

    manifest = decode_manifest(data, where=shown_url(success_path))
    _check_files_exist(output, manifest)
    if is_local(output):
        _check_links(output, manifest)

    if name not in manifest.outputs:
        names = [*manifest.outputs, BAD_RECORDS_NAME]
        raise SpecError(f"{shown_url(output)} has no output named {name!r}; its outputs are {', '.join(names)}")
    if format is None:
        return _new_output(output, manifest, name)
    return _new_output(output, manifest, name, output_format(format))


def _check_links(output: str, manifest: Manifest) -> None:
    """Raise CorruptData if a symbolic link leads from a local output's parts to a file outside it."""
    paths = {part.path or part.name for part in manifest.files}
    for path in paths | directories_of(paths):
        url = f"{output}/{path}"
        if os.path.islink(url) and not os.path.realpath(url).startswith(f"{output}/"):
            raise CorruptData(f"{url} is a link to a file outside the output: replace it with a copy", url=url)


def _check_files_exist(output: str, manifest: Manifest) -> None:
    """Raise CorruptData if a file that was committed in place, at its staging path, is missing. Needs one listing.

    This can happen if a stale publisher wrote _SUCCESS after the job failed (see object_store/publish.py).
    """
    listed = {part.path for part in manifest.files if part.path}
    if not listed or is_local(output):
        return
    store, path = open_store(output)
    with storage_errors(f"{output} cannot be read", brief=True):
        files = store.list_files(f"{path}/{ROOT}/{manifest.job}")
    missing = listed - {file.removeprefix(f"{path}/") for file in files}
    if missing:
        message = f"{shown_url(output)}: {len(missing)} of {len(manifest.files)} files that _SUCCESS lists are missing"
        raise CorruptData(f"{message}; {manifest.job} failed, or they were deleted", url=output)


def _decompressing_filesystem(filesystem: "fsspec.AbstractFileSystem", name: str) -> "pa.fs.FileSystem":
    """Wrap a filesystem to decompress files with the codec of the part `name`. Each part is read into memory.

    Arrow detects compression only from a .gz or .bz2 suffix, which files that keep their staging names lack.
    """
    import pyarrow.fs

    class DecompressingHandler(pyarrow.fs.FSSpecHandler):  # type: ignore[misc]
        def open_input_file(self, path: str) -> "pa.NativeFile":
            with filesystem.open(path, "rb") as file:
                blocks = iter(lambda: file.read(_READ_BYTES), b"")
                return pyarrow.BufferReader(b"".join(decompressed_blocks(blocks, name)))

    return pyarrow.fs.PyFileSystem(DecompressingHandler(filesystem))


def _arrow_schema(paths: list[str], options: dict[str, object], columns: dict[str, ColumnType]) -> "pa.Schema":
    """Return a unified schema for all parts, whose column types may differ. `columns` is empty for pairs."""
    import pyarrow.dataset

    if isinstance(options["format"], pyarrow.dataset.CsvFileFormat):
        names = pyarrow.dataset.dataset(paths[0], **options).schema.names
        return pyarrow.schema([(name, pyarrow.string()) for name in names])
    is_json = bool(columns) and options["format"] == "json"

    def schema_of(path: str) -> "pa.Schema":
        schema = pyarrow.dataset.dataset(path, **options).schema
        if is_json:
            row_type = pyarrow.struct(list(schema))
            return pyarrow.schema(list(_corrected_type(row_type, columns)))
        return schema

    return pyarrow.unify_schemas(list(map(schema_of, paths)), promote_options="permissive")


def _corrected_type(inferred: "pa.DataType", recorded: ColumnType) -> "pa.DataType":
    """Correct the type that Arrow has inferred from JSON, given the column type that the tasks recorded.

    Arrow parses strings that look like timestamps, drops the time zones of real timestamps, and rounds large integers.
    """
    if pa.types.is_struct(inferred):
        if isinstance(recorded, dict):
            field_types = recorded
        else:
            field_types = dict.fromkeys((field.name for field in inferred), recorded)
        return pa.struct(
            [field.with_type(_corrected_type(field.type, field_types.get(field.name))) for field in inferred]
        )

    if pa.types.is_list(inferred):
        if isinstance(recorded, list) and len(recorded) > 1:
            recorded = recorded[1]  # The type of the items.
        return pa.list_(_corrected_type(inferred.value_type, recorded))

    name = str(recorded).split()[0]
    if name in ("str", "datetime") and (pa.types.is_timestamp(inferred) or inferred in (pa.string(), pa.null())):
        return row_values.arrow_type(recorded)
    if name in ("int", "uint", "bigint") and pa.types.is_floating(inferred):
        return row_values.arrow_type("bigint")
    if pa.types.is_timestamp(inferred) and name != "date":
        return pa.string()
    return inferred


class VerifyReport(msgspec.Struct, frozen=True):
    """The result of verifying an output. If there are no problems, it is complete and unmodified."""

    path: str
    job: JobId | None = None
    parts: int = 0
    records: int = 0
    bytes: int = 0
    problems: list[str] = msgspec.field(default_factory=list)  # One line each.

    @property
    def ok(self) -> bool:
        return not self.problems


def verify_output(url: str) -> VerifyReport:
    """Read every file and compare it with _SUCCESS. Raises OSError only if `url` cannot be read at all."""
    if is_local(url):
        path = local_path(url)
        refresh(f"{path}/{SUCCESS}")
    else:
        path = canonical_url(url)

    success_path = f"{path}/{SUCCESS}"
    try:
        with open_input(success_path) as file:
            manifest = decode_manifest(file.read(), where=success_path)
    except FileNotFoundError, NotADirectoryError:
        return VerifyReport(path, problems=[f"{success_path} is missing: there is no committed output"])
    except CorruptData as error:
        return VerifyReport(path, problems=[error.message])

    problems = list(_manifest_problems(manifest))
    part_by_output = {part.output: part for part in manifest.files}
    has_lines = {output: _has_line_per_record(manifest, part) for output, part in part_by_output.items()}
    for part in manifest.files:
        problems += part_problems(path, part, counts_lines=has_lines[part.output])

    listed = {part.name for part in manifest.all_parts if not part.path}
    directories = listed_directories(listed)
    if len(manifest.outputs) > 1:
        directories.update(manifest.outputs)
    for name in _visible_names(path, directories):
        if name not in listed:
            problems.append(f"{name} is not in the manifest")

    return VerifyReport(
        path,
        manifest.job,
        parts=len(manifest.all_parts),
        records=sum(part.records for part in manifest.all_parts),
        bytes=sum(part.bytes for part in manifest.all_parts),
        problems=problems,
    )


def _visible_names(path: str, directories: Container[str] = (), prefix: str = "") -> Iterator[str]:
    """Yield the entries below `prefix` in an output that are not hidden. Descend into the `directories`."""
    for name in _names_in(f"{path}/{prefix}".removesuffix("/")):
        if prefix + name in directories:
            # Its parts are reported as missing.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                yield from _visible_names(path, directories, f"{prefix}{name}/")
        elif not name.startswith(("_", ".")):
            yield prefix + name


def _names_in(path: str) -> list[str]:
    if is_local(path):
        return sorted(os.listdir(path))
    filesystem, root = open_filesystem(path)
    entries = retry_call(filesystem, root, lambda: filesystem.ls(root, detail=True))

    # Some stores keep the empty directories of an output that was replaced.
    def has_files(directory: str) -> bool:
        return bool(retry_call(filesystem, directory, lambda: find_files(filesystem, directory)))

    names = (entry["name"] for entry in entries if entry["type"] != "directory" or has_files(entry["name"]))
    # Skip the store's marker object for the directory itself.
    return sorted(name.rstrip("/").rpartition("/")[2] for name in names if name != f"{root}/")


def _manifest_problems(manifest: Manifest) -> Iterator[str]:
    """Yield a problem for each partition with multiple winners or no part, and for each duplicate name."""
    winners: dict[int, set[tuple[int, int]]] = {}
    for part in manifest.all_parts:
        winners.setdefault(part.partition, set()).add((part.attempt, part.token))
    for partition, attempts in sorted(winners.items()):
        if len(attempts) > 1:
            yield f"partition {partition} has parts of {len(attempts)} attempts"
    for name, times in Counter(part.name for part in manifest.files).items():
        if times > 1:
            yield f"{name} is listed {times} times"
    if manifest.row_schemas and any("/" in part.name for part in manifest.all_parts):
        # In a partitioned or named output, a task without rows writes no file.
        return
    for partition in sorted(set(range(max(winners, default=-1) + 1)) - winners.keys()):
        yield f"partition {partition} has no part"


def _matches_recorded_text_format(format: OutputFormat, manifest: Manifest, part: Part) -> bool:
    """Return whether a part has this built-in text format, whose options must then be taken from the manifest."""
    entry = manifest.format_of(part.output)
    if entry is None or not (format.is_text and is_built_in(format)):
        return False
    return entry.type == manifest_entry(part.output, format).type


def _format_of(manifest: Manifest, part: Part) -> OutputFormat:
    entry = manifest.format_of(part.output)
    if entry is None:
        raise SpecError(f"{SUCCESS} records no format for {part.name}: pass it as open_output(url, format=...)")
    return stored_format(entry, part.name)


def _has_line_per_record(manifest: Manifest, part: Part) -> bool:
    """Return whether each record is one line. False if unknown, as for a custom format, whose code is not run."""
    if part.output == BAD_RECORDS:
        return True
    entry = manifest.format_of(part.output)
    if entry is None or entry.type not in BUILT_IN:
        return False
    try:
        return part_sink(stored_format(entry, part.name)).has_line_per_record
    except SpecError:
        return False


def part_problems(path: str, part: Part, *, counts_lines: bool) -> Iterator[str]:
    full_path = f"{path}/{part.path or part.name}"
    try:
        if is_local(full_path) and not stat.S_ISREG(os.lstat(full_path).st_mode):
            yield f"{part.name} is not a file"
            return

        size = lines = crc = 0
        with open_input(full_path) as file:
            while data := file.read(_READ_BYTES):
                size += len(data)
                lines += data.count(b"\n")
                crc = crc32(data, crc)
    except FileNotFoundError, NotADirectoryError:
        yield f"{part.name} is missing"
        return

    if size != part.bytes:
        yield f"{part.name} has {size} bytes, not {part.bytes}"

    algorithm, _, digest = part.checksum.partition(":")
    if algorithm != "crc32":
        yield f"{part.name}: checksum {part.checksum!r} uses an unsupported algorithm"
    elif f"{crc:08x}" != digest:
        yield f"{part.name} has checksum {crc:08x}, not {digest}"

    if counts_lines and not compression_of(part.name) and lines != part.records:
        yield f"{part.name} has {lines} records, not {part.records}"
