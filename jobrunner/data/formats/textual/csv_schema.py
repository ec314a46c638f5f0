"""The columns of CSV files and their types, as the submitter finds them.

The names come from the headers of all files. `csv/inference.py` finds the types, in a sample from `csv_sampling.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import astuple, replace

from jobrunner.data.formats.column_names import check_same_columns
from jobrunner.data.formats.csv.spellings import OTHER_COLUMNS
from jobrunner.data.formats.file_checks import map_files
from jobrunner.data.formats.lazy_imports import pa, value_texts
from jobrunner.data.formats.read_context import (
    TEXT_NOTES,
    ReadContext,
    planning_of,
    warn_once,
)
from jobrunner.data.formats.textual.csv_head import Head, read_head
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
    if known_columns:
        _refuse_unknown(options, known_columns, earlier=())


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
    headers, choices = _headers(options, files, context)
    for file, header in headers.items():
        for name in header:
            first_files.setdefault(name, file)
    names = list(first_files or options.names)
    if not names:
        return None

    known_columns = dict.fromkeys(
        [*names, *(name for file in files for name in options.open_source().path_texts(file))]
    )
    # All files may lack some columns of the output table, whose types are preferred if the sample fits them.
    expected = planning_of(context).expected
    known_columns |= dict.fromkeys(expected.optional)
    _refuse_unknown(options, known_columns, earlier=[*expected.recorded, *expected.types])

    if options.columns:
        names = list(filter(set(names).__contains__, options.columns))
    if invalid := [name for name in names if not is_utf8_encodable(name)]:
        raise SpecError(f'the CSV column name {invalid[0]!r:.100} is not UTF-8; pass encoding=, such as "cp1252"')

    types = {name: value_texts.named_type(kind) for name, kind in options.types.items()}
    untyped_names = [name for name in names if name not in types]
    metadata = None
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
        if notes := msgspec.to_builtins(inferred.notes):
            metadata = {TEXT_NOTES: json.dumps(notes)}

    _log_inferred(choices)
    return pa.schema([(name, types.get(name, pa.string())) for name in names], metadata)


def _sample_and_infer(
    options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext, *, has_all_files: bool
) -> InferredColumns:
    from jobrunner.data.formats.csv.inference import infer_columns  # Lazy, because it imports pyarrow.

    sample = take_sample(options, files, names, context)
    sample = replace(sample, has_all_rows=sample.has_all_rows and has_all_files)
    return infer_columns(sample, names, options.open_source().spellings(), planning_of(context).expected)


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
    doubts: dict[str, str] = {}  # One file stands for all that are alike.
    for file, head in zip(files, map_files(partial(_head_of, options, context), files), strict=True):
        headers[file] = head.names
        for doubt in filter(None, (head.layout.doubt, _describe_numbered(head, options))):
            doubts.setdefault(doubt, f"{shown_url(file.url)}, {doubt}")
        if head.layout.inferred:
            choices.setdefault(", ".join(head.layout.inferred), shown_url(file.url))
    try:
        columns = ((file.url, names) for file, names in headers.items())
        check_same_columns(columns, selected=options.columns, declared=options.types)
    except SpecError as error:
        # A title that was taken for the header may be the cause, and then no other advice helps.
        causes = (message for message in doubts.values() if "may be the header" in message)
        raise SpecError(". ".join([error.message, *islice(causes, 1)])) from None
    for message in doubts.values():
        warn_once(message)
    return headers, choices


def _describe_numbered(head: Head, options: CsvOptions) -> str:
    """Return the warning for a header that repeats a name, or ""."""
    if options.names or not head.layout.header_lines:
        return ""
    numbered = [
        name for cell, name in zip(head.layout.first_row, head.names, strict=True) if cell.strip() and cell != name
    ]
    problem = f"line {head.layout.skipped_lines + 1}: the header repeats names, so they are numbered"
    return f"{problem}: {', '.join(map(repr, numbered)):.500}" if numbered else ""


def _head_of(options: CsvOptions, context: ReadContext, file: InputFile) -> Head:
    """Raise SpecError if a file's header would be read as a row."""
    head = read_head(options, file, context)
    if options.names and options.header is None and set(head.layout.first_row) >= set(options.names):
        raise SpecError(
            f"names={list(options.names)} is for files without a header, but {shown_url(file.url)} "
            "starts with these names; use columns= to select columns, or say header=True or header=False"
        )
    return head


def _refuse_unknown(options: CsvOptions, known_columns: Mapping[str, object], *, earlier: Sequence[str]) -> None:
    """Raise SpecError if an option names no column. The new files of a load need not have every `earlier` one."""
    by_column = options.open_source().spellings().items()
    spellings = {keyword: sorted(option.keys() - {OTHER_COLUMNS, *earlier}) for keyword, option in by_column}
    for keyword, names in {"columns": options.columns, "types": options.types, **spellings}.items():
        if unknown := [repr(name) for name in names if name not in known_columns]:
            columns = f"its columns are {', '.join(map(repr, known_columns)):.500}"
            fix = "; names= gives names to the columns of files without a header" if keyword == "columns" else ""
            raise SpecError(f"{keyword}= names {', '.join(unknown)}, which the CSV input lacks; {columns}{fix}")
