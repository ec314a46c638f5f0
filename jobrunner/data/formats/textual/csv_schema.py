"""The columns of CSV files and their types, as the submitter finds them.

The names come from the headers of all files. `csv/inference.py` finds the types, in a sample from `csv_sampling.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import astuple, replace

from jobrunner.data.formats.column_names import check_same_columns
from jobrunner.data.formats.file_checks import map_files
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.read_context import (
    AMBIGUOUS_COLUMNS,
    BLANK_COLUMNS,
    NOTATIONS,
    UNREADABLE_COLUMNS,
    ReadContext,
    planning_of,
    warn_once,
)
from jobrunner.data.formats.textual.csv_head import Head, describe_repeated, read_head, repeated_names
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_sample import sample_once
from jobrunner.data.formats.textual.csv_sampling import sampled_files, take_sample
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import is_utf8_encodable, shown_url
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.spec.plan_values import InputFile

if TYPE_CHECKING:
    from jobrunner.data.formats.csv.inference import InferredColumns


def check_columns(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> None:
    """Raise SpecError if the options name columns that no file has, or if the files disagree about theirs."""
    files = [file for file in files if file.bytes]
    try:
        headers, choices = _headers(options, files, context)
    except PermissionError, TaskError:
        # The task that reads the file reports this.
        return

    _log_inferred(choices)
    described = (names for file, header in headers.items() if header for names in (header, file_columns(file)))
    known_columns = dict.fromkeys(chain.from_iterable(described))
    if known_columns and not known_columns.keys() >= {*options.types, *options.columns}:
        raise SpecError(_describe_unknown(options, known_columns))


def refuse_inference(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> None:
    """Raise SpecError because `infer_types=True` cannot be applied to these files, unless they are all empty."""
    try:
        if infer_schema(options, files, context) is None:
            return
    except TaskError as error:
        raise SpecError(f"input: {error.message}") from error
    except OSError as error:
        raise SpecError(shown_url(f"input: cannot infer the types: {error}; pass infer_types=False")) from error
    raise SpecError("CSV types are inferred only for read_csv; pass infer_types=False, and declare them with types=")


def infer_schema(options: CsvOptions, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
    """Return the columns of all files in the order of their first appearance, or None if no file has any.

    Raises SpecError, BadInput, BadCompression or OSError.
    """
    files = [file for file in files if file.bytes]
    first_files: dict[str, InputFile] = {}
    repeated: dict[str, str] = {}
    headers, choices = _headers(options, files, context)
    for file, header in headers.items():
        for name in header:
            first_files.setdefault(name, file)
        for name in repeated_names(header):
            repeated.setdefault(name, describe_repeated(file.url, name))
    names = list(first_files or options.names)
    if not names:
        return None

    known_columns = dict.fromkeys(
        [*names, *(name for file in files for name in options.open_source().path_texts(file))]
    )
    # All files may lack some columns of the output table, whose types are preferred if the sample fits them.
    expected = planning_of(context).expected
    known_columns |= dict.fromkeys(expected.optional)
    if not known_columns.keys() >= {*options.types, *options.columns}:
        raise SpecError(_describe_unknown(options, known_columns))

    if options.columns:
        names = list(filter(set(names).__contains__, options.columns))
    if invalid := [name for name in names if not is_utf8_encodable(name)]:
        raise SpecError(f'the CSV column name {invalid[0]!r:.100} is not UTF-8; pass encoding=, such as "cp1252"')

    types = {name: value_texts.named_type(kind) for name, kind in options.types.items()}
    untyped_names = [name for name in names if name not in types]
    notes: dict[bytes, object] = {UNREADABLE_COLUMNS: repeated}
    if untyped_names and options.infer_types is not False:
        sampled = sampled_files(files, required={first_files[name] for name in untyped_names if files})
        has_all_files = len(sampled) == len(files)
        infer = partial(_sample_and_infer, options, sampled, untyped_names, context, has_all_files=has_all_files)
        read_settings = (context.encoding, context.errors, context.line_bytes_max, context.partitioned)
        question = repr((type(options), astuple(options), untyped_names, has_all_files, read_settings, expected))
        inferred = sample_once(sampled, infer, question=question)
        for warning in inferred.warnings:
            warn_once(warning)
        types |= inferred.types
        choices |= inferred.choices
        notes |= {BLANK_COLUMNS: inferred.blank, NOTATIONS: inferred.notations, AMBIGUOUS_COLUMNS: inferred.ambiguous}

    _log_inferred(choices)
    metadata = {key: json.dumps(msgspec.to_builtins(note)) for key, note in notes.items() if note} or None
    return pa.schema([(name, types.get(name, pa.string())) for name in names], metadata)


def _sample_and_infer(
    options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext, *, has_all_files: bool
) -> InferredColumns:
    from jobrunner.data.formats.csv.inference import infer_columns  # Lazy, because it imports pyarrow.

    sample = take_sample(options, files, names, context)
    sample = replace(sample, has_all_rows=sample.has_all_rows and has_all_files)
    url = min((shown_url(file.url) for file in files), default="")
    return infer_columns(sample, names, options, planning_of(context).expected, url=url)


# --- names -----------------------------------------------------------------------------------------------------------


def _log_inferred(choices: Mapping[str, str]) -> None:
    """Log in one line what is not read by the defaults. `choices` has the first file of each."""
    by_file: dict[str, list[str]] = {}
    for choice, url in choices.items():
        by_file.setdefault(url, []).append(choice)
    if parts := [f"{url} is read with {', '.join(own):.300}" for url, own in by_file.items()]:
        warn_once(f"inferred: {first_few(parts, 3, '; ')}")


def _headers(
    options: CsvOptions, files: Sequence[InputFile], context: ReadContext
) -> tuple[dict[InputFile, Sequence[str]], dict[str, str]]:
    """Return the column names of each file, and the inferred layouts. Raises SpecError if the files disagree."""
    headers = {}
    choices: dict[str, str] = {}
    doubts = set()
    for file, head in zip(files, map_files(partial(_head_of, options, context), files), strict=True):
        headers[file] = head.names
        layout = head.layout
        # One file stands for all that are alike.
        if layout.doubt and layout.doubt not in doubts:
            warn_once(f"{shown_url(file.url)}, {layout.doubt}")
        doubts.add(layout.doubt)
        if layout.inferred:
            choices.setdefault(", ".join(layout.inferred), shown_url(file.url))
    columns = ((file.url, names) for file, names in headers.items())
    check_same_columns(columns, selected=options.columns, declared=options.types)
    return headers, choices


def _head_of(options: CsvOptions, context: ReadContext, file: InputFile) -> Head:
    """Raise SpecError if a file's header would be read as a row."""
    head = read_head(options, file, context)
    if options.names and options.header is None and set(head.layout.first_row) >= set(options.names):
        raise SpecError(
            f"names={list(options.names)} is for files without a header, but {shown_url(file.url)} "
            "starts with these names; use columns= to select columns, or say header=True or header=False"
        )
    return head


def _describe_unknown(options: CsvOptions, known_columns: Mapping[str, object]) -> str:
    columns = f"its columns are {', '.join(map(repr, known_columns)):.500}"
    if unknown := [name for name in options.columns if name not in known_columns]:
        fix = "names= gives names to the columns of files without a header"
        return f"columns= names {', '.join(map(repr, unknown))}, which the CSV input lacks; {columns}; {fix}"
    unknown = [name for name in options.types if name not in known_columns]
    return f"types= names {', '.join(map(repr, unknown))}, which the CSV input lacks; {columns}"
