"""The scan of a source that consists of files. Filters skip its partition directories and Parquet's row groups."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import cached_property, partial
from itertools import compress, islice

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.commit.reader import NoOutput, manifest_of, open_output
from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.metadata import metadata_of
from jobrunner.data.columns.types import NoCommonType, plain_schema, value_type, wider_type
from jobrunner.data.formats.column_names import check_same_columns, normalized_name
from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.lazy_imports import row_values, value_texts
from jobrunner.data.formats.options import hints_of, with_hints
from jobrunner.data.formats.projection import NarrowedFiles
from jobrunner.data.formats.read_context import (
    TEXT_NOTES,
    ReadContext,
    ScanWork,
    TextNotes,
    opening_bytes,
    planning_of,
    with_planning,
)
from jobrunner.data.formats.scans import CONSTANT_BYTES, TableSize, UnreadableSourceError
from jobrunner.data.formats.schemas import load_schema
from jobrunner.data.formats.tabular.columnar import ColumnFormat
from jobrunner.data.formats.tabular.parquet import Parquet
from jobrunner.data.formats.tabular.value_ranges import UNKNOWN, ValueRange, bounds_of, constant_range, has_bounds
from jobrunner.data.formats.tabular.widening import unified_schema
from jobrunner.data.formats.textual.csv_options import BuiltInCsvSource
from jobrunner.data.formats.used_paths import UsedPath
from jobrunner.data.storage.compression import BadCompression
from jobrunner.data.storage.filesystem import InputChanged
from jobrunner.data.storage.listing import Listing
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.tree import Expression, columns_in
from jobrunner.dataset.scans.interface import EmptySourceError, PrunedSource, Scan, absent_column_error, warn_of_absent
from jobrunner.dataset.scans.pruning import may_match
from jobrunner.support.errors import BadInput, CorruptData, SpecError
from jobrunner.support.spec.plan_values import InputFile

# The number of files whose row groups are pruned in one pass.
_FOOTERS_MAX = 256


def open_files(
    urls: Sequence[str], format: FileInputFormat, listing: Listing, context: ReadContext, hints: Sequence[Expression]
) -> Scan | None:
    """Return the scan, or None without a schema. Raises UnreadableSourceError, and SpecError for conflicting types."""
    if not listing.files and (declared := _declared_schema(urls)) is not None:
        return _FileScan(urls, format, listing, context, declared)

    try:
        if type(format) is Parquet:
            return _ParquetScan(urls, format, listing, context, hints)
        stored = format.table_schema(listing.files, context)
    except (BadInput, BadCompression, InputChanged) as error:
        raise UnreadableSourceError(f"input: {error.message}") from error
    except OSError as error:
        raise UnreadableSourceError(shown_url(f"input: {error}")) from error
    if stored is None:
        return None

    # `expected` has the columns of the output table. A database table's types count as if the user had declared them.
    source = format.open_source()
    expected = planning_of(context).expected
    if isinstance(source, BuiltInCsvSource):
        pinned = {field.name: field.type for field in stored if field.type == expected.types.get(field.name)}
        unparsed = expected.unparsed.intersection(stored.names) if source.infers_types else ()
        format = source.with_settled_types(pinned if expected.is_lenient else {}, unparsed)
    return _FileScan(urls, format, listing, context, stored)


def _declared_schema(urls: Sequence[str]) -> pa.Schema | None:
    """Return the schema that the manifests of empty job outputs record, or None."""
    schemas = []
    for url in urls:
        with suppress(NoOutput, CorruptData):
            output = open_output(url)
            entry = manifest_of(output).format_of(output.name)
            if entry is None:
                continue
            if entry.schema:
                schemas.append((url, row_values.decode_arrow_schema(entry.schema)))
            elif option := json.loads(entry.options).get("schema"):
                schemas.append((url, load_schema(option)))
    if not schemas:
        return None
    return unified_schema(schemas)


def directory_type(strings: pa.Array) -> pa.DataType:
    """Infer a type in which different directory names stay different. As floats, 3.10 and 3.1 would be equal."""
    if strings.null_count == len(strings):
        return pa.null()
    data_type = value_texts.infer_type(strings)
    values = value_texts.parse_texts(strings, data_type)
    if pa.types.is_floating(data_type) or len(values.unique()) < len(strings.unique()):
        return pa.string()
    return data_type


class _SelectedFile(msgspec.Struct, frozen=True):
    file: InputFile
    groups: Sequence[int] = ()  # The row groups to read, if it is Parquet.
    spans: tuple[tuple[int, int], ...] = ()  # The byte ranges of those groups, or empty if the whole file is read.


class _FileScan(Scan):
    def __init__(
        self, urls: Sequence[str], format: FileInputFormat, listing: Listing, context: ReadContext, stored: pa.Schema
    ) -> None:
        """`stored` is the schema of the files, without columns from their paths. Raises UnreadableSourceError."""
        self._urls = urls
        self._format = format
        self._warnings = listing.warnings
        self._files = [file for file in listing.files if file.bytes]
        self._context = context
        self._expected = planning_of(context).expected
        if not self._files and not stored.names:
            raise EmptySourceError(f"input: {shown_url(urls[0])} has no data")

        names = dict.fromkeys(name for file in self._files for name in format.partition_columns(file))
        self._declared: dict[str, pa.DataType] = {}
        selected_names = []
        if isinstance(format, ColumnFormat | ColumnOptions):
            selected_names = list(format.columns)
        if isinstance(format, ColumnOptions):
            self._declared = {name: value_texts.named_type(type_name) for name, type_name in format.types.items()}
            path_column = hints_of(format).path_column
            if path_column in stored.names:
                raise format.open_source().path_column_error()
            if path_column:
                names[path_column] = None
                self._declared[path_column] = pa.string()
                if selected_names:
                    selected_names.append(path_column)

        fields = {field.name: field.type for field in plain_schema(stored)}
        self._partitions = {name: self._partition_values(name) for name in names if name not in fields}
        fields |= {name: values.type for name, values in self._partitions.items()}

        # Columns of the output table, which are None if no file has them.
        optional = self._expected.optional
        absent = [name for name in selected_names or sorted(optional.union(self._declared)) if name not in fields]
        if self._files and (absent or self._expected.recorded):
            self._check_against_earlier_loads(list(fields), absent, selected_names)
        if missing := [name for name in absent if name not in optional]:
            raise UnreadableSourceError(f"input: no file of {shown_url(urls[0])} has the column {', '.join(missing)}")
        for name in filter(self._expected.deciding.__contains__, absent):
            raise absent_column_error(urls[0], name)
        warn_of_absent(urls[0], absent)
        self.absent = [name for name in absent if name not in self._declared and name not in selected_names]
        fields |= {name: self._declared.get(name, pa.null()) for name in absent}

        notes = msgspec.convert(json.loads((stored.metadata or {}).get(TEXT_NOTES, "{}")), TextNotes)
        self.inferred = self._inferred_types({name: fields[name] for name in fields if name not in notes.blank})
        fields |= self.inferred
        self.schema = pa.schema({name: fields[name] for name in selected_names or fields})
        self.metadata = metadata_of(stored)
        self.ambiguous = notes.ambiguous
        self.notations = notes.notations
        if self.notations:
            self._format = with_hints(format, notations=tuple(self.notations.items()))

    def _check_against_earlier_loads(self, names: list[str], absent: list[str], selected: list[str]) -> None:
        """Raise SpecError if the new files of a load spell a column differently, so that it would be None."""
        # A user who names the new spelling knows of it.
        known = {normalized_name(name) for name in names if name in self._declared or name in selected}
        recorded = [name for name in self._expected.recorded if name in names or normalized_name(name) not in known]
        earlier = [*recorded, *filter(self._expected.optional.__contains__, absent)]
        check_same_columns(
            [("earlier loads", earlier), (self._files[0].url, names)],
            selected=selected,
            declared=self._declared,
            may_be_unrelated=not recorded or bool(known),
        )

    def _inferred_types(self, fields: dict[str, pa.DataType]) -> dict[str, pa.DataType]:
        """Return the types that are not declared, widened as if the files of earlier loads were read too."""
        expected = self._expected
        inferred = {
            name: fields[name] for name in fields if name not in self._declared and name not in expected.unparsed
        }
        for name in inferred.keys() & (expected.recorded.keys() - expected.types.keys() - self._partitions.keys()):
            with suppress(NoCommonType):
                inferred[name] = wider_type(expected.recorded[name], inferred[name])
        return {name: data_type for name, data_type in inferred.items() if data_type != pa.null()}

    def _partition_values(self, name: str) -> pa.Array:
        strings = text_column([self._format.open_source().path_texts(file).get(name) for file in self._files])
        recorded_types = []
        for file in self._files:
            if name in dict(file.partition_types) and (type_name := self._format.partition_columns(file).get(name)):
                recorded_types.append((file.url, pa.schema({name: value_texts.named_type(type_name)})))

        if name in self._declared:
            data_type = self._declared[name]
        elif recorded_types:
            data_type = unified_schema(recorded_types).field(name).type
        elif not self._format.open_source().infers_types:
            data_type = pa.string()
        else:
            data_type = self._expected.choose_type(name, strings, directory_type(strings), is_lenient=True)

        try:
            return value_texts.parse_texts(strings, data_type)
        except value_texts.TextParseError as error:
            url = shown_url(self._files[error.row].url)
            raise UnreadableSourceError(
                f"input: {url}: column {name} in its path: {error.text!r} is not a valid {data_type}; "
                "declare another type with types="
            ) from None

    def narrow(self, columns: Sequence[str], filters: Sequence[Expression]) -> PrunedSource:
        schema = pa.schema(map(self.schema.field, columns))
        stored = pa.schema([field for field in schema if field.name not in self._partitions])
        chosen = self.select_files(filters)

        reader = self._format.with_columns(stored)
        assert isinstance(reader, FileInputFormat)
        listing = Listing(
            tuple(replace(selected.file, spans=selected.spans) for selected in chosen), warnings=self._warnings
        )
        path_columns = tuple(name for name in columns if name in self._partitions)
        format = NarrowedFiles(
            reader, bytes(schema.serialize()), path_columns, listing, self._estimate_work(chosen, columns)
        )

        return PrunedSource(
            Input(tuple(self._urls), format),
            context=self._context,
            measure=partial(self._measure, chosen, schema),
            files=len(chosen),
            stored_bytes=sum(selected.file.bytes for selected in chosen),
            skipped_files=len(self._files) - len(chosen),
            is_cheap_to_repeat=self._format.open_source().is_cheap_to_repeat,
        )

    def with_used_paths(self, paths: tuple[UsedPath, ...]) -> Scan:
        scan = copy(self)
        scan._format = with_hints(self._format, used_paths=paths)
        return scan

    def select_files(self, filters: Sequence[Expression]) -> list[_SelectedFile]:
        is_kept = may_match(filters, self.schema, self._file_ranges, blocks=len(self._files))
        return list(map(_SelectedFile, compress(self._files, is_kept)))

    def _file_ranges(self, name: str, data_type: pa.DataType) -> list[ValueRange]:
        if name not in self._partitions or not has_bounds(data_type):
            return [UNKNOWN] * len(self._files)
        return list(map(constant_range, bounds_of(self._partitions[name].cast(data_type))))

    def _estimate_work(self, chosen: Sequence[_SelectedFile], columns: Sequence[str]) -> ScanWork | None:
        return None

    def _measure(self, chosen: Sequence[_SelectedFile], schema: pa.Schema) -> TableSize | None:
        files = [selected.file for selected in chosen]
        stored = pa.schema([field for field in schema if field.name not in self._partitions])
        try:
            size = self._stored_size(chosen, stored)
        except BadInput, BadCompression:
            return None
        if size is None:
            return None
        # The memory per row for the columns that come from paths.
        row_bytes = 0
        for name in self._partitions.keys() & set(schema.names):
            lengths = (len(self._format.open_source().path_texts(file).get(name) or "") for file in files)
            row_bytes += CONSTANT_BYTES + max(lengths, default=0)
        return TableSize(rows=size.rows, bytes=size.bytes + size.rows * row_bytes)

    def _stored_size(self, chosen: Sequence[_SelectedFile], stored: pa.Schema) -> TableSize | None:
        return self._format.open_source().table_size([selected.file for selected in chosen], stored, self._context)


class _ParquetScan(_FileScan):
    def __init__(
        self, urls: Sequence[str], format: Parquet, listing: Listing, context: ReadContext, hints: Sequence[Expression]
    ) -> None:
        from jobrunner.data.formats.tabular.parquet_footers import Footers  # Lazy: it imports pyarrow.parquet.

        files = [file for file in listing.files if file.bytes]
        self._footers = Footers(format)
        if not self._open_matching(urls, format, files, context, hints):
            self._footers.load(files)
        self.unopened_files = len(files) - len(self._footers.groups)
        super().__init__(urls, format, listing, context, self._footers.unified_schema())

    def _open_matching(
        self,
        urls: Sequence[str],
        format: Parquet,
        files: Sequence[InputFile],
        context: ReadContext,
        hints: Sequence[Expression],
    ) -> bool:
        """Read only the footers in directories that pass the hints. Return whether they determine the schema."""
        if not hints or not files:
            return False

        names = set(file_columns(files[0])).intersection(*map(file_columns, files))
        # Any other name belongs to the other side of a join.
        selected = names.intersection(format.columns or names)
        conditions = [hint for hint in hints if selected.issuperset(columns_in(hint))]
        if not conditions:
            return False

        declared = {name: type_name for name, type_name in format.types.items() if name in names}
        strict = with_planning(context, expected=replace(planning_of(context).expected, optional=frozenset()))
        try:
            path_scan = _FileScan(urls, Parquet(types=declared), Listing(tuple(files)), strict, stored=pa.schema([]))
            chosen = [choice.file for choice in path_scan.select_files(conditions)]
        except SpecError:
            # The files may store a column with a partition column's name and another type.
            return False

        self._footers.load(chosen)
        stored = self._footers.unified_schema()

        # A file's own column takes precedence over its directory.
        is_shadowed = any(name in stored.names for condition in conditions for name in columns_in(condition))
        has_declared = names.union(stored.names).issuperset([*format.columns, *format.types])
        return bool(chosen) and has_declared and not is_shadowed

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> Scan:
        undeclared = {name: types[name] for name in types if name not in self._declared}
        scan = copy(self)
        scan.schema = pa.schema({field.name: undeclared.get(field.name, field.type) for field in self.schema})
        return scan

    @cached_property
    def _positions(self) -> dict[InputFile, int]:
        return {file: position for position, file in enumerate(self._files)}

    def _file_ranges(self, name: str, data_type: pa.DataType) -> list[ValueRange]:
        if name in self._partitions:
            return super()._file_ranges(name, data_type)
        return [self._stored_range(file, name, data_type) for file in self._files]

    def _stored_range(self, file: InputFile, name: str, data_type: pa.DataType) -> ValueRange:
        """Return a column's range without using statistics: unknown if the file or its path may have the column."""
        if file not in self._footers.groups or self._footers.has_column(file, name) or name in file_columns(file):
            return UNKNOWN

        # The file lacks the column, so all its values are null.
        return constant_range(None)

    def select_files(self, filters: Sequence[Expression]) -> list[_SelectedFile]:
        files = [selected.file for selected in super().select_files(filters) if selected.file in self._footers.groups]
        names = {name for condition in filters for name in columns_in(condition)}
        if names <= self._partitions.keys():
            return [_SelectedFile(file, range(self._footers.groups[file])) for file in files]
        file_ranges = {name: self._file_ranges(name, value_type(self.schema.field(name).type)) for name in names}
        chosen = []
        for start in range(0, len(files), _FOOTERS_MAX):
            chosen += self._select_row_groups(files[start : start + _FOOTERS_MAX], filters, file_ranges)
        return chosen

    def _select_row_groups(
        self, files: Sequence[InputFile], filters: Sequence[Expression], file_ranges: dict[str, list[ValueRange]]
    ) -> list[_SelectedFile]:
        """Prune row groups. `file_ranges` has the ranges of whole files, for columns without usable statistics."""
        footers = list(self._footers.for_files(files))

        def ranges_of(name: str, data_type: pa.DataType) -> list[ValueRange]:
            ranges = []
            for file, footer in zip(files, footers, strict=True):
                if self._footers.has_column(file, name) and name not in self._declared:
                    ranges += footer.value_ranges(name, data_type)
                else:
                    ranges += [file_ranges[name][self._positions[file]]] * len(footer.groups)
            return ranges

        blocks = sum(len(footer.groups) for footer in footers)
        is_kept = iter(may_match(filters, self.schema, ranges_of, blocks=blocks))
        chosen = []
        for file, footer in zip(files, footers, strict=True):
            count = len(footer.groups)
            groups = list(compress(range(count), list(islice(is_kept, count))))
            if len(groups) == count:
                chosen.append(_SelectedFile(file, groups))
            elif groups:
                chosen.append(_SelectedFile(file, groups, footer.spans(groups)))
        return chosen

    def _estimate_work(self, chosen: Sequence[_SelectedFile], columns: Sequence[str]) -> ScanWork | None:
        if not chosen:
            return None
        largest = max(chosen, key=lambda selected: selected.file.bytes)
        (footer,) = self._footers.for_files([largest.file])
        wanted_bytes = sum(replace(selected.file, spans=selected.spans).wanted_bytes for selected in chosen)
        return ScanWork(
            share=footer.stored_share(columns),
            groups=sum(len(selected.groups) for selected in chosen),
            rows=footer.metadata.num_rows * wanted_bytes // largest.file.bytes,
            opening_bytes=opening_bytes(selected.file.url for selected in chosen),
        )

    def _stored_size(self, chosen: Sequence[_SelectedFile], stored: pa.Schema) -> TableSize:
        rows = 0
        size = 0
        for selected, footer in zip(
            chosen, self._footers.for_files([selected.file for selected in chosen]), strict=True
        ):
            file_rows = sum(footer.groups[number].num_rows for number in selected.groups)
            missing = [name for name in stored.names if not self._footers.has_column(selected.file, name)]
            rows += file_rows
            size += footer.memory_bytes(selected.groups, stored.names) + file_rows * len(missing) * CONSTANT_BYTES
        return TableSize(rows=rows, bytes=size)
