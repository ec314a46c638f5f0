"""Polars expressions that work row by row, as calls of a function like that of `apply`.

    pl.col("a") + pl.col("b")   is   FunctionCall("polars", (Column("a"), Column("b")), function=PolarsFunction(...))

The node has no declared type. As for any other call, the planner evaluates an empty batch, and Polars' checks run then.
What Polars' `meta` does not tell is read from the expression's JSON form, so the extra pins Polars' minor version.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from io import BytesIO
from typing import TYPE_CHECKING

import msgspec
import pyarrow as pa

from jobrunner.data.columns.polars_constants import serialize_sorted
from jobrunner.data.columns.types import ColumnTypeError, contains_type, is_ordered_categorical, plain_type
from jobrunner.dataset.expressions.arrays import convert_rows, to_plain
from jobrunner.dataset.expressions.errors import ExpressionError, Mismatch
from jobrunner.dataset.expressions.tree import POLARS, Column, Expression, FunctionCall, Literal
from jobrunner.support.error_text import shorten
from jobrunner.support.errors import NonRetryableError, SpecError
from jobrunner.support.expression_advice import NEEDS_SCHEMA, several_rows_advice
from jobrunner.support.extras import REQUIREMENTS, Extra, install_command
from jobrunner.support.system.imports import LazyModule

if TYPE_CHECKING:
    import polars as pl
else:
    pl = LazyModule("polars")

_SHOWN_CHARS_MAX = 300

# Polars calls these separable, at least inside a list or a struct. The keys are patterns for the JSON form, in which
# the user's own text cannot match, because its quotes are escaped.
# See findings/polars_separable_dates_depend_on_batch.sh.
_REFUSED = {
    r'"format":null': 'Polars would guess the format again for each batch; pass one, as in to_date("%Y-%m-%d")',
    r'"(Sample|Random)":.{0,200}?"seed":null|"method":"Random"[^}]*},"seed":null': (
        "a repeated task would get other random values; pass seed="
    ),
    r'"(AnonymousFunction|FfiPlugin|FoldHorizontal|ReduceHorizontal|CumFoldHorizontal|CumReduceHorizontal)":': (
        "a function inside it would be hidden from code shipping and from resume; "
        'use jr.apply(function, *columns, type=), with batch_format="polars" for whole columns'
    ),
}
_DIVISION = re.compile(r'"op":"(\w*Divide|Modulus)"')
_CATEGORY_CODES = re.compile(r'"function":("ToPhysical"|{"Categorical":("Physical"|{"To"))')


class PolarsFunction(msgspec.Struct, frozen=True):
    """A Polars expression as a function of the Arrow columns `names`. Unpickling it does not need Polars."""

    serialized: bytes
    version: str  # Of the Polars that has serialized it. No other one is sure to read it correctly.
    names: tuple[str, ...]
    divides: bool

    def __call__(self, *columns: pa.Array) -> pl.Series:
        """Return a value for each row. Raises NoResult for the first row that Polars rejects."""
        expression = self._expression()

        def evaluate(rows: pa.RecordBatch) -> pl.Series:
            # The search for a failing row also tries no rows, which some of Polars' functions cannot take.
            if not len(rows):
                return pl.Series()

            # Polars takes a lone value for a constant, which has other rules: some nulls fail, and quotients such as
            # 0.3 // 0.1 are rounded differently. Lists and branches can divide a lone value in a batch of any length.
            # So each row gets a twin. See findings/polars_division_depends_on_row_count.sh.
            length = len(rows)
            arrays = rows.columns
            if length == 1 or self.divides:
                arrays = [pa.concat_arrays([array, array]) for array in arrays]
            frame = self._frame(arrays)

            with _polars_errors_as(ColumnTypeError):
                # Unlike `select`, this repeats a constant for each row.
                return frame.with_columns(result=expression)["result"][:length]

        batch = pa.record_batch(list(columns), names=[""] * len(columns))
        result: pl.Series = convert_rows(evaluate, batch)
        return result

    def result_type(self, columns: Sequence[pa.Array]) -> pa.DataType:
        """Return the type for these empty columns. Raises Mismatch, also if a value could depend on other rows."""
        expression = self._expression()
        frame = self._frame(columns)
        with _polars_errors_as(Mismatch):
            _check_row_wise(expression, frame.schema)
            schema = frame.lazy().select(expression).collect_schema()

        try:
            return plain_type(pa.table(schema.to_frame()).field(0).type)
        except pa.ArrowException:
            raise Mismatch(f"Arrow has no type for {schema.dtypes()[0]}; cast() the result") from None

    def check_selection(self, schema: pa.Schema) -> None:
        """Raise SpecError if a selector such as `pl.all()` now matches other columns than it did in the user's call."""
        expression = self._expression()
        with _refusing(expression):
            names = _columns_read(expression, lambda: schema)
            if names != self.names:
                raise Mismatch(f"it matched {list(self.names)}, but in this run {list(names)}; name its columns")

    def _expression(self) -> pl.Expr:
        Extra("polars", ("polars",)).require("a Polars expression", where="on this worker")
        if _version() != self.version:
            raise NonRetryableError(
                f"the expression was built with Polars {self.version}, but a worker has Polars {_version()}; "
                f'install the same version there, or pass requirements=["polars=={self.version}"]'
            )
        return pl.Expr.deserialize(BytesIO(self.serialized))

    def _frame(self, columns: Sequence[pa.Array]) -> pl.DataFrame:
        names = self.names or ("constant",)
        for name, column in zip(names, columns, strict=True):
            if contains_type(column.type, is_ordered_categorical):
                raise Mismatch(f"Polars would ignore the order of the categories of {name!r}; cast() it to text first")
        return pl.DataFrame(dict(zip(names, map(_to_series, names, columns), strict=True)))


def from_polars(expression: pl.Expr, input_schema: Callable[[], pa.Schema | None]) -> tuple[str, Expression]:
    """Return Polars' name for an expression, and its node. Only a selector calls `input_schema`. Raises SpecError."""
    from packaging.requirements import Requirement  # Lazy, because tasks do not need it.

    (requirement,) = REQUIREMENTS["polars"]
    if _version() not in Requirement(requirement).specifier:
        raise SpecError(f"Polars expressions are not supported with Polars {_version()}: {install_command('polars')}")

    with _refusing(expression):
        structure = expression.meta.serialize(format="json")
        for pattern, problem in _REFUSED.items():
            if re.search(pattern, structure):
                raise Mismatch(problem)

        names = _columns_read(expression, input_schema)
        output_name = _output_name(expression, names, input_schema)
        serialized = serialize_sorted(expression)
        function = PolarsFunction(serialized, _version(), names, divides=bool(_DIVISION.search(structure)))

    # A constant needs an operand too, which tells it the number of rows.
    operands = tuple(map(Column, names)) or (Literal(None),)
    shown = _shown(pl.Expr.deserialize(BytesIO(serialized)))
    return output_name, FunctionCall(POLARS, operands, {}, function, shown)


def _columns_read(expression: pl.Expr, input_schema: Callable[[], pa.Schema | None]) -> tuple[str, ...]:
    """Return the columns that an expression needs. `meta.root_names` omits those of selectors and of `dtype_of`."""
    structure = expression.meta.serialize(format="json")

    # In `list.filter`, the empty name is the list's item.
    names = [name for name in map(json.loads, _values_of("Column", structure)) if name]
    selectors = list(_values_of("Selector", structure))
    if not selectors:
        return tuple(dict.fromkeys(names))

    frame = _empty_frame(input_schema())
    if '"ByIndex":' in structure:
        return tuple(frame.columns)

    for selector in selectors:
        names += frame.select(
            pl.Expr.deserialize(BytesIO(f'{{"Selector":{selector}}}'.encode()), format="json")
        ).columns

        # A selector may require the columns that it excludes.
        for by_name in map(json.loads, _values_of("ByName", selector)):
            names += by_name["names"] if by_name["strict"] else []

    return tuple(dict.fromkeys([*filter(set(names).__contains__, frame.columns), *names]))


def _values_of(key: str, structure: str) -> Iterator[str]:
    """Yield the JSON text of each value of a key. The whole tree may be too deep to parse."""
    for found in re.finditer(f'{{"{key}":', structure):
        _, end = json.JSONDecoder().raw_decode(structure, found.end())
        yield structure[found.end() : end]


def _output_name(expression: pl.Expr, names: Sequence[str], input_schema: Callable[[], pa.Schema | None]) -> str:
    name = expression.meta.output_name(raise_if_undetermined=False)
    if name is not None and not expression.meta.has_multiple_outputs():
        return name
    return _single_output(expression, _empty_frame(input_schema(), names).schema)


def _single_output(expression: pl.Expr, schema: pl.Schema) -> str:
    outputs = pl.LazyFrame(schema=schema).select(expression).collect_schema().names()
    if len(outputs) != 1:
        raise Mismatch(
            f"it has {len(outputs)} outputs; write one expression for each, or unnest() a column of pl.struct()"
        )
    return outputs[0]


def _check_row_wise(expression: pl.Expr, schema: pl.Schema) -> None:
    _single_output(expression, schema)

    meta = expression.meta
    keeps_length = meta.is_length_preserving(schema=schema) or meta.is_scalar(schema=schema)
    if not (keeps_length and meta.is_row_separable(schema=schema)):
        methods = re.findall(r"(?<!\.list\.)(?<!\.arr\.)\b(\w+)\(", str(expression))
        raise Mismatch(f"it looks at other rows, or changes their number; {several_rows_advice(methods)}")

    structure = meta.serialize(format="json")
    has_categorical = '"Categorical":{"name"' in structure or "Categorical" in str(schema.dtypes())
    if has_categorical and _CATEGORY_CODES.search(structure):
        raise Mismatch(
            "the codes of a Categorical depend on the rows that Polars has seen before; cast text to an Enum"
        )
    if has_categorical and '"function":{"Hash"' in structure:
        raise Mismatch(
            "hash() may use the codes of a Categorical, which vary by batch; cast it to text in an earlier step"
        )


def _empty_frame(schema: pa.Schema | None, names: Sequence[str] | None = None) -> pl.DataFrame:
    if schema is None:
        raise Mismatch(f"it {NEEDS_SCHEMA}")
    fields = [field for field in schema if names is None or field.name in names]
    return pl.DataFrame({field.name: _to_series(field.name, pa.nulls(0, field.type)) for field in fields})


def _to_series(name: str, column: pa.Array) -> pl.Series:
    # Polars would take these for timestamps, bytes and integers.
    if pa.types.is_date64(column.type) or getattr(column.type, "extension_name", "") in ("arrow.uuid", "arrow.bool8"):
        column = to_plain(column)

    if not any(
        contains_type(column.type, test) for test in (pa.types.is_decimal256, pa.types.is_union, pa.types.is_interval)
    ):
        with suppress(pl.exceptions.PolarsError):
            return pl.Series(name, column)
    raise Mismatch(
        f"Polars cannot hold the column {name!r} of type {column.type}; cast() or drop() it in an earlier step"
    )


def _version() -> str:
    from polars import __version__  # A LazyModule has no such attributes.

    return __version__


def _shown(expression: pl.Expr) -> str:
    return shorten(" ".join(str(expression).split()), _SHOWN_CHARS_MAX)


@contextmanager
def _polars_errors_as(error_class: Callable[[str], Exception]) -> Iterator[None]:
    try:
        yield
    except (pl.exceptions.PolarsError, pl.exceptions.PanicException) as error:
        # The later paragraphs show Polars' own plan.
        raise error_class(" ".join(str(error).partition("\n\n")[0].split())) from None


@contextmanager
def _refusing(expression: pl.Expr) -> Iterator[None]:
    try:
        with _polars_errors_as(Mismatch):
            yield
    except Mismatch as error:
        raise ExpressionError(f"{POLARS}({_shown(expression)}): {error}") from None
