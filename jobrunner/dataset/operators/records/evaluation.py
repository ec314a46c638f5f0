"""Expressions on chunks, which are lists of rows without a schema. Rows with the same field types form one batch."""

from collections.abc import Sequence
from types import NoneType
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, batch_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.expressions.errors import ExpressionError, RowError
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.functions import FUNCTIONS, OperandForm
from jobrunner.dataset.expressions.tree import (
    Call,
    Column,
    Expression,
    KnownColumn,
    columns_in,
    functions_in,
    rewritten,
    walk,
)
from jobrunner.dataset.operators.fields import FieldReader
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.records.mixed_columns import ArrowColumn, MixedColumn, ValueColumn, group_rows_by_codes
from jobrunner.dataset.operators.records.pruned_columns import PrunedColumn
from jobrunner.engine.functions.context import task
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import NonRetryableError


class ChunkEvaluator:
    """Evaluates expressions in one task. Errors name the Dataset `method`, and `chunk.blame` adds the failing row."""

    def __init__(self, method: str, expressions: Sequence[Expression]) -> None:
        self._method = method
        self._names = list(dict.fromkeys(name for expression in expressions for name in columns_in(expression)))
        self._fields = FieldReader(method, self._names)
        self._nested: dict[tuple[str, str], tuple[str, FieldReader]] = {}  # Keyed by (struct name, field name).
        self._paths: dict[str, tuple[str, ...]] = {}  # The path of the struct field that each added column holds.

        # A shared `apply` must run once. So rewrite one tree, and evaluate all expressions with functions together.
        tree = rewritten(Call("all", tuple(expressions)), self._flatten_struct_field)
        assert isinstance(tree, Call)
        self._expressions = tree.operands
        with_functions = Call("all", tuple(filter(functions_in, self._expressions)))

        # Group the expressions by the columns that they read. Fewer columns mean fewer type combinations and batches.
        self._positions: dict[tuple[str, ...], list[int]] = {}
        for position, expression in enumerate(self._expressions):
            if not isinstance(expression, Column):
                reads = columns_in(with_functions if functions_in(expression) else expression)
                self._positions.setdefault(tuple(sorted(reads)), []).append(position)
        self._evaluators = {
            names: Evaluator([self._expressions[position] for position in positions])
            for names, positions in self._positions.items()
        }

        # The result type of `when` and the like depends on every branch, so a None in their input needs the null type.
        calls = (node for node in walk(tree) if isinstance(node, Call) and node is not tree)
        conditionals = tuple(call for call in calls if FUNCTIONS[call.name].operands is OperandForm.ON_DEMAND)
        # "all" only combines the calls into one tree, so that nested calls are visited once.
        self._branch_columns = set(columns_in(Call("all", conditionals)))

    def _flatten_struct_field(self, expression: Expression) -> Expression:
        """Read each struct field as a separate column, so that the other fields need no Arrow type."""
        if not isinstance(expression, Call):
            return expression
        operands = expression.operands
        if expression.name != "struct.field" or not isinstance(operands[0], Column):
            return expression
        parent = operands[0].name
        field = expression.options["field"]
        if (parent, field) not in self._nested:
            taken_names = {*self._names, *(name for name, _ in self._nested.values())}
            name = f"{parent}.{field}"
            while name in taken_names:
                name += "_"

            parents = self._paths.get(parent, (parent,))
            self._paths[name] = (*parents, field)
            self._nested[parent, field] = name, FieldReader(self._method, [field], parents=parents)
        name, _ = self._nested[parent, field]
        if isinstance(operands[0], KnownColumn) and pa.types.is_struct(operands[0].type):
            return KnownColumn(name, operands[0].type.field(field).type)
        return Column(name)

    def evaluate(self, chunk: Chunk) -> list[MixedColumn]:
        """Return a column for each expression. A bare field is not converted to Arrow. Raises NonRetryableError."""
        columns = {name: chunk.column(name, self._fields) for name in self._names}
        for (parent, field), (name, reader) in self._nested.items():
            columns[name] = _nested_column(columns[parent], field, reader)

        expressions = dict(enumerate(self._expressions))
        results = {position: columns[each.name] for position, each in expressions.items() if isinstance(each, Column)}
        for names, positions in self._positions.items():
            inputs = {name: self.converted(columns[name], name, chunk) for name in names}
            batches = self._evaluate_by_type(inputs, chunk, untyped_nulls=self._branch_columns)
            for number, position in enumerate(positions):
                results[position] = ArrowColumn.from_parts([(rows, arrays[number]) for rows, arrays in batches])

        task().progress()
        return [results[position] for position in expressions]

    def converted(self, column: MixedColumn, name: str, chunk: Chunk) -> ArrowColumn:
        try:
            return column.in_arrow(name)
        except ColumnTypeError as error:
            fix = "an expression needs values that Arrow can hold, so use map() or filter(fn)"
            raise chunk.blame(NonRetryableError(f"{self._method}: {error}; {fix}"), error.row) from None

    def _evaluate_by_type(
        self, inputs: dict[str, ArrowColumn], chunk: Chunk, *, untyped_nulls: set[str]
    ) -> list[tuple[Integers, list[pa.Array]]]:
        """Return the row numbers and results of each batch. In the columns `untyped_nulls`, None has the null type."""
        codes = [column.type_codes(separates_nulls=name in untyped_nulls) for name, column in inputs.items()]
        results = []
        for rows in group_rows_by_codes(codes, len(chunk)):
            batch = batch_of({name: column.array_of(rows) for name, column in inputs.items()}, len(rows))
            try:
                results.append((rows, self._evaluators[tuple(inputs)].evaluate(batch)))
            except RowError as error:
                # An error of a user's function is retried, as in map().
                failure = error.__cause__ or error
                raise chunk.blame(failure, rows[error.row]) from failure.__cause__
            except ExpressionError as error:
                # The conflicting types may occur in different rows.
                if not untyped_nulls.issuperset(inputs):
                    return self._evaluate_by_type(inputs, chunk, untyped_nulls=set(inputs))
                raise chunk.blame(NonRetryableError(f"{self._method}: {error}"), rows[0]) from None
        return results


def _nested_column(parents: MixedColumn, field: str, reader: FieldReader) -> MixedColumn:
    if isinstance(parents, PrunedColumn):
        # The reader needs dicts only to report that the field exists, or for the first time that it is missing.
        has_news = reader.unseen and (not reader.reported or parents.may_have((field,)))
        if not has_news and (column := parents.field(field)) is not None:
            return column
    return ValueColumn(_nested_values(parents.values(), field, reader))


def _nested_values(parents: list[Any], field: str, reader: FieldReader) -> list[object]:
    classes = set(map(type, parents))
    if classes <= {dict}:
        return reader.column(parents, field, are_dicts=True)
    if classes <= {dict, NoneType} and not reader.unseen:
        return [None if parent is None else parent.get(field) for parent in parents]
    return [None if parent is None or is_missing(parent) else reader.field(parent, field) for parent in parents]
