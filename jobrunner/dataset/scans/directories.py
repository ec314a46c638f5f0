"""Partition pruning: skipping files by their `name=value` directories, for a source with or without a schema."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import batch_of, text_column
from jobrunner.data.columns.types import value_type
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.lazy_imports import value_texts
from jobrunner.data.formats.read_context import ByteRange, ReadContext, ignore_record, planning_of
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.tabular.value_ranges import UNKNOWN, ValueRange, bounds_of, constant_range, has_bounds
from jobrunner.data.storage.compression import BadCompression
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.tree import Expression, columns_in
from jobrunner.dataset.scans.files import directory_type
from jobrunner.dataset.scans.pruning import may_match
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import InputFile


def prune_by_directories(
    format: FileInputFormat, files: Sequence[InputFile], condition: Expression, context: ReadContext
) -> Sequence[InputFile]:
    """Return the files that may have a row for which the condition is true. Raises OSError."""
    source = format.open_source()
    names = {name for file in files for name in source.directory_columns(file)}.intersection(columns_in(condition))
    strings = {name: text_column([file_columns(file).get(name) for file in files]) for name in names}
    declared = _declared_types(format, files, context)
    inferred = {name: directory_type(column) for name, column in strings.items()} | declared
    as_text = dict.fromkeys(names, pa.string()) | declared
    # An incremental job never marks pruned files as loaded, so a later run may list only those files. The type that
    # is inferred from their directory names alone may not suit the condition, so try strings too.
    choices = [inferred, as_text]
    if not source.infers_types:
        choices.reverse()
    types = next((choice for choice in choices if _is_well_typed(condition, choice)), choices[0])
    # The partition columns for which a file stores its own values.
    overridden: dict[InputFile, set[str]] = {}

    def ranges_of(name: str, data_type: pa.DataType) -> list[ValueRange]:
        if name in strings and has_bounds(data_type):
            # The job reports the error when it reads the file.
            with suppress(value_texts.TextParseError):
                values = bounds_of(value_texts.parse_texts(strings[name], data_type))
                pairs = zip(files, map(constant_range, values), strict=True)
                return [UNKNOWN if name in overridden.get(file, ()) else bounds for file, bounds in pairs]
        return [UNKNOWN] * len(files)

    def possible_files() -> list[InputFile]:
        is_possible = may_match([condition], _schema_for(condition, types), ranges_of, blocks=len(files))
        return list(compress(files, is_possible))

    excluded = list(set(files).difference(possible_files()))
    probe_context = replace(context, partitioned=False, skip_record=ignore_record)
    differing = map_urls(
        partial(_overridden_columns, format, names, probe_context), excluded, urls=[file.url for file in excluded]
    )
    overridden.update(zip(excluded, differing, strict=True))
    # A text column must stay text, even if the remaining directory names are all digits.
    text_types = tuple((name, "string") for name in sorted(names - declared.keys()) if inferred[name] == pa.string())
    return [replace(file, partition_types=file.partition_types + text_types) for file in possible_files()]


def _declared_types(
    format: FileInputFormat, files: Sequence[InputFile], context: ReadContext
) -> dict[str, pa.DataType]:
    type_names = {name: type_name for file in files for name, type_name in file.partition_types}
    types = {name: value_texts.named_type(type_name) for name, type_name in type_names.items()}
    return {**planning_of(context).expected.recorded, **types, **format.open_source().declared_types()}


def _schema_for(condition: Expression, types: Mapping[str, pa.DataType]) -> pa.Schema:
    return pa.schema({name: value_type(types.get(name, pa.null())) for name in columns_in(condition)})


def _is_well_typed(condition: Expression, types: Mapping[str, pa.DataType]) -> bool:
    columns = {field.name: pa.nulls(0, field.type) for field in _schema_for(condition, types)}
    try:
        Evaluator([condition]).evaluate(batch_of(columns, 0))
    except ExpressionError:
        return False
    return True


def _overridden_columns(format: FileInputFormat, names: set[str], context: ReadContext, file: InputFile) -> set[str]:
    """Return the partition columns whose values in a file differ from those in its path, and so override them."""
    differing = set[str]()
    if not file.bytes:
        return differing
    path_values = file_columns(file)
    # A job that loads the file will report the error.
    with suppress(BadInput, BadCompression):
        reader = format.open_source().stored_columns_format(file, names, context)
        if reader is None:
            return differing
        may_store_columns = not names.issubset(path_values)
        for records in open_range(reader, ByteRange(file, 0, abs(file.bytes), context)):
            stored_values = {
                (name, str(row[name])) for row in records if type(row) is dict for name in names if name in row
            }
            differing.update(name for name, text in stored_values if text != str(path_values.get(name)))
            may_store_columns |= bool(stored_values)
            # Stop early, or every run would read all excluded files in full.
            if not may_store_columns or differing == names:
                break
    return differing
