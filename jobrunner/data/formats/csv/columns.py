"""The conversion of CSV fields to typed values, as dicts or as a record batch.

A value that does not fit a declared type makes its row bad. If the type was only inferred, the row is valid, and
skipping it would lose data, so `MisfitError` is raised.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.csv.rows import Rows
from jobrunner.data.formats.csv.spellings import NULL_SPELLINGS, Spelling
from jobrunner.data.formats.dict_rows import dicts_of
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, notations, np, pa, pc, value_texts
from jobrunner.data.formats.record_places import without_indices, without_rows

STRING = "string"

# With fewer rows, the fixed cost of converting a column exceeds that of copying it.
_SHORT_COLUMN_ROWS = 2_048

type Misfits = dict[int, str]  # Why values do not fit, by their index among the good rows.


class Column(msgspec.Struct, frozen=True, kw_only=True):
    """How a column is read. The file may lack it."""

    name: str
    type_name: str
    spelling: Spelling
    notation: str = ""  # As the submitter has chosen it.
    is_inferred: bool = False
    is_recorded: bool = False  # Earlier loads have settled the inferred type, so a row may be bad because of it.
    finds_all_misfits: bool = False  # Otherwise the first is enough, since it fails the job.
    is_utf8: bool = True  # The file has the same bytes as the text.


class MisfitError(ValueError):
    """A value that stops the job, even if bad rows are skipped. `row` is its index among the good rows."""

    def __init__(self, column: Column, row: int, reason: str) -> None:
        self.column = column
        self.row = row
        self.reason = reason


def to_dicts(rows: Rows, columns: Sequence[Column]) -> tuple[list[dict[str, Any]], Misfits]:
    """Convert the result of `split`, and omit the rows that do not fit. Raises MisfitError."""
    if not columns:
        return [{} for _ in range(rows.count)], {}
    values = []
    misfits: Misfits = {}
    for column in columns:
        fields = rows.columns.get(column.name) or [None] * rows.count
        if column.type_name != STRING:
            typed, own_misfits = _convert(arrow.text_column(fields), column)
            fields = arrow.python_values(typed)
            misfits = own_misfits | misfits
        elif nulls := frozenset(column.spelling.stated("null_values") or ()):
            fields = [None if field in nulls else field for field in fields]
        values.append(fields)

    dicts = dicts_of([column.name for column in columns], values)
    return without_indices(dicts, misfits), misfits


def to_batch(rows: Rows, columns: Sequence[Column]) -> tuple[pa.RecordBatch, Misfits]:
    """Convert the result of `split_with_arrow`, and omit the rows that do not fit. Raises MisfitError."""
    converted = dict(_convert_together(rows, columns)) if rows.count < _SHORT_COLUMN_ROWS else {}
    arrays = {}
    misfits: Misfits = {}
    for column in columns:
        if column.name in converted:
            arrays[column.name] = converted[column.name]
        elif column.name in rows.columns:
            arrays[column.name], own_misfits = _convert(rows.columns[column.name], column)
            misfits = own_misfits | misfits
        else:
            arrays[column.name] = pa.nulls(rows.count, value_texts.named_type(column.type_name))

    batch = pa.RecordBatch.from_struct_array(arrow.struct_of(arrays, rows.count))
    if converted:
        # Each of these columns would keep the others alive, and count their bytes as its own.
        batch = arrow.copy_if_table(batch)
    return without_rows(batch, misfits), misfits


def _convert_together(rows: Rows, columns: Sequence[Column]) -> Iterator[tuple[str, pa.Array]]:
    """Convert columns that are read alike as one, and yield their names and values.

    If a value does not fit, its whole group is left out, because the report must name the right column and row.
    """
    groups = defaultdict[object, list[Column]](list)
    for column in columns:
        if column.name in rows.columns:
            treatment = (column.type_name, column.notation, column.spelling.key, column.is_inferred)
            groups[treatment].append(column)

    for group in groups.values():
        first, *others = group
        # A categorical column would get the categories of the others.
        if not others or arrow_types.contains_type(value_texts.named_type(first.type_name), pa.types.is_dictionary):
            continue

        texts = pa.concat_arrays([rows.columns[column.name] for column in group])
        with suppress(MisfitError):
            typed, misfits = _convert(texts, replace(first, finds_all_misfits=False))
            if misfits:
                continue
            for number, column in enumerate(group):
                yield column.name, typed.slice(number * rows.count, rows.count)


def _convert(texts: pa.Array, column: Column) -> tuple[pa.Array, Misfits]:
    """Give a column its type. Raises MisfitError."""
    kind = value_texts.named_type(column.type_name)
    texts = column.spelling.with_nulls(texts)
    if arrow_types.contains_type(kind, _is_binary):
        _refuse_ambiguous_bytes(texts, column)
    plain = column.spelling.with_default_nulls(texts) if column.is_inferred and not is_text(kind) else texts
    if notation := column.notation or ("" if column.is_inferred else column.spelling.notation_of(kind)):
        plain = notations.in_plain_notation(plain, notation)

    may_skip = not column.is_inferred or column.is_recorded
    if may_skip and column.finds_all_misfits:
        typed, rows = value_texts.parse_fitting(plain, kind, is_inferred=column.is_inferred)
    else:
        try:
            return value_texts.parse_texts(plain, kind, is_inferred=column.is_inferred), {}
        except value_texts.TextParseError as error:
            typed, rows = pa.nulls(len(texts), kind), np.array([error.row])
    if not len(rows):
        return typed, {}

    if column.is_inferred:
        # A number that merely does not fit a recorded type is valid, so its row must never be skipped.
        are_numbers = arrow.numbers_of(value_texts.are_numbers(plain.take(arrow.number_column(rows))))
        if are_numbers.any() or not may_skip:
            raise _inference_error(texts, int(rows[are_numbers.argmax()]), column, kind)
    values = arrow.python_values(texts.take(arrow.number_column(rows)))
    reasons = {text: _describe_misfit(text, texts, column, kind) for text in set(values)}
    return typed, {row: reasons[text] for row, text in zip(rows.tolist(), values, strict=True)}


def _describe_misfit(text: str, texts: pa.Array, column: Column, kind: pa.DataType) -> str:
    reason = f"column {column.name}: {text!r:.100} is not a valid {shown_type(kind)}"
    if column.is_inferred:
        reason += f", the type that earlier loads inferred; to accept it, pass types={{{column.name!r}: 'string'}}"
    if advice := _option_advice(text, texts, column, kind):
        reason += f"; {advice}"
    return reason


def _inference_error(texts: pa.Array, row: int, column: Column, kind: pa.DataType) -> MisfitError:
    (text,) = arrow.python_values(texts[row : row + 1])
    is_float = kind == pa.int64() and value_texts.infer_type(arrow.text_column(["0", text])) == pa.float64()
    advice = f"declare its type, as in types={{{column.name!r}: {'float64' if is_float else STRING!r}}}"
    if option_advice := _option_advice(text, texts, column, kind):
        advice = f"{option_advice}, or {advice}"
    problem = f"{text!r:.100} does not fit {shown_type(kind)}, the type that was inferred from a sample"
    return MisfitError(column, row, f"column {column.name!r}: {problem}; {advice}")


def _option_advice(text: str, texts: pa.Array, column: Column, kind: pa.DataType) -> str:
    """Return the option with which a value would fit, or ""."""
    if text in NULL_SPELLINGS and not (column.finds_all_misfits and (column.is_recorded or not column.is_inferred)):
        return f"pass {column.spelling.null_option([text], texts)} to read it as None"
    options = column.spelling.notation_options(notations.fitting_notations(text, kind))
    if options and column.spelling.notations:
        # Otherwise that option would save one typo, and lose all other values.
        return f"correct it, or if the other values are written like this one, pass {options}"
    return options and f"pass {options}"


def _refuse_ambiguous_bytes(texts: pa.Array, column: Column) -> None:
    r"""Raise MisfitError unless the fields are plain text. \x4142 is two bytes in PostgreSQL, but three in DuckDB."""
    # \xed\xb2 and \xed\xb3 start the surrogates that stand for undecodable bytes.
    pattern = r"\\|\xed[\xb2\xb3]" if column.is_utf8 else r"[\\\x80-\xff]"
    rows = pc.indices_nonzero(pc.match_substring_regex(texts.view(pa.binary()), pattern))
    if len(rows):
        reason = "CSV has no standard for bytes that are escaped or not UTF-8; read them as text, or use Parquet"
        raise MisfitError(column, rows[0].as_py(), f"column {column.name}: {reason}")


def is_text(data_type: pa.DataType) -> bool:
    """Return whether any field is a value of this type, so that none stands for None by default."""
    return arrow_types.family(data_type) in (arrow_types.Family.TEXT, arrow_types.Family.BYTES)


def _is_binary(data_type: pa.DataType) -> bool:
    return arrow_types.family(data_type) is arrow_types.Family.BYTES


def shown_type(data_type: pa.DataType) -> str:
    return str(data_type).replace("double", "float64")
