"""A generated pipeline: its script, its expected result, and the comparison of that with actual rows."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Context, Decimal
from typing import Any

import numpy as np
import pyarrow as pa

import jobrunner as jr
from jobrunner.data.columns.fields import MapDict
from tests.support.pipelines.expressions import TYPES
from tests.support.pipelines.tables import Column, Row

IDENTITY = ".map(lambda row: row)"

_IMPORTS = """\
from datetime import date, datetime, timedelta
from decimal import Decimal
from math import inf, nan
import pyarrow as pa
import jobrunner as jr
from jobrunner import col
"""
_EXACT = Context(prec=200)


class Difference(AssertionError):
    """A pipeline has not given what it should. `kind` is the same for differences that probably share a cause."""

    def __init__(self, kind: str, details: str) -> None:
        super().__init__(f"{kind}\n{details}")
        self.kind = kind


@dataclass(frozen=True)
class Line:
    """The assignment of a dataset to a variable, with its code for each of the two runs."""

    name: str
    typed: str
    python: str


@dataclass(frozen=True)
class Pipeline:
    lines: tuple[Line, ...]
    tables: str  # Describes the input.
    columns: dict[str, Column]
    rows: list[Row]  # With None for the values of expressions that fail.
    has_schema: bool
    is_ordered: bool
    may_fail: bool
    must_fail: bool

    def script(self, path: str = "typed") -> str:
        return "\n".join(f"{line.name} = {getattr(line, path)}" for line in self.lines)

    def dataset(self, path: str = "typed") -> jr.Dataset[Row]:
        """Build the dataset for the path "typed" or "python"."""
        namespace: dict[str, Any] = {"__name__": "generated_pipeline", "types": TYPES}
        exec(_IMPORTS + self.script(path), namespace)
        return namespace[self.lines[-1].name]

    @contextmanager
    def reporting(self, path: str, call: str) -> Iterator[None]:
        """Turn any error into a Difference that shows the script and the tables."""
        try:
            yield
        except Exception as error:
            kind = getattr(error, "kind", None) if isinstance(error, Difference) else _kind_of_error(error)
            details = [f"{type(error).__name__}: {error!s:.3000}", self.script(path)]
            details += [f"{self.lines[-1].name}.{call}", self.tables]
            raise Difference(f"{path}: {kind}", "\n".join(details)) from error

    def check_schema(self, schema: pa.Schema | None) -> None:
        if schema is None:
            if self.has_schema:
                raise Difference("no schema", "")
            return
        if schema.names != list(self.columns):
            raise Difference("wrong names in the schema", f"found {schema.names}, expected {list(self.columns)}")
        for field, column in zip(schema, self.columns.values(), strict=True):
            is_of_blanks = ": null = " in self.tables and "null" in str(field.type)
            if self.has_schema and not is_of_blanks and column.type not in (None, field.type):
                raise Difference(f"{column.type} has become {field.type}", field.name)

    def check_rows(self, rows: list[Row], *, is_ordered: bool = True) -> None:
        for row in rows:
            if list(row) != list(self.columns):
                raise Difference("wrong fields", f"found {list(row)}, expected {list(self.columns)}")
        found = [self.comparable(row) for row in rows]
        expected = [self.comparable(row) for row in self.rows]
        if len(found) != len(expected):
            extra = [row for row in found if row not in expected]
            missing = [row for row in expected if row not in found]
            details = f"found {len(found)}, expected {len(expected)}\nextra {extra!r:.1000}\nmissing {missing!r:.1000}"
            raise Difference("wrong number of rows", details)
        in_order = _first_mismatch(found, expected)
        if in_order is None:
            return
        in_any_order = _first_mismatch(sorted(found, key=_sort_key), sorted(expected, key=_sort_key))
        if in_any_order is not None:
            raise Difference("wrong values", f"{list(self.columns)}\n{in_any_order}")
        if is_ordered and self.is_ordered:
            raise Difference("wrong order", f"{list(self.columns)}\n{in_order}")

    def comparable(self, row: Row) -> tuple[str | float, ...]:
        """Return the values as text, except the floats that are compared with a tolerance."""
        values: list[str | float] = []
        for name, column in self.columns.items():
            value = row.get(name)
            if not column.kind.is_exact and isinstance(value, float) and math.isfinite(value):
                values.append(value)
            elif (column.kind.element or column.kind).family == "decimal":
                values.append(_text(_as_decimals(value)))
            else:
                values.append(_text(value))
        return tuple(values)


def positions_of_sample(pipeline: Pipeline, fraction: float) -> list[int]:
    """Run a pipeline that ends with `sample`, and return the positions of its rows among `pipeline.rows`."""
    with pipeline.reporting("typed", "collect(inline=True, slots=1)"):
        sample = pipeline.dataset().collect(inline=True, slots=1)
        candidates = enumerate(map(pipeline.comparable, pipeline.rows))
        positions = []
        for row in map(pipeline.comparable, sample):
            position = next((index for index, candidate in candidates if _is_same(row, candidate)), None)
            if position is None:
                raise Difference("a sample is not a subsequence of its input", f"{row!r:.1000}")
            positions.append(position)
        if fraction in (0, 1) and len(positions) != fraction * len(pipeline.rows):
            raise Difference("wrong size of a sample", f"found {len(positions)} of {len(pipeline.rows)} rows")
    return positions


def _as_decimals(value: object) -> object:
    """Beside a column of None, the constant 1 stays an int."""
    if isinstance(value, list):
        return list(map(_as_decimals, value))
    if type(value) is int:
        return Decimal(value)
    return value


def _text(value: object) -> str:
    """Return text that is equal for equal values of the same type, and for NaNs."""
    if isinstance(value, np.ndarray):
        # A tensor, which pyarrow gives as a flat list.
        return _text(value.ravel().tolist())
    if isinstance(value, float):
        # -0.0 becomes 0.0, since either may stand for a group of both.
        return repr(value + 0.0)
    if isinstance(value, Decimal):
        return f"Decimal({_EXACT.plus(value).normalize(_EXACT):f})"
    if isinstance(value, datetime):
        if value.tzinfo:
            value = value.astimezone(UTC)
        return value.isoformat()
    if hasattr(value, "to_pytimedelta"):
        return repr(value.to_pytimedelta())
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"

    # pyarrow gives a map as a list of pairs.
    if isinstance(value, MapDict):
        return _text(list(value.items()))
    if isinstance(value, dict):
        return f"{{{', '.join(f'{name}: {_text(item)}' for name, item in value.items())}}}"
    return repr(value)


def _sort_key(row: tuple[str | float, ...]) -> tuple[list[str], list[float]]:
    texts = [value if isinstance(value, str) else "" for value in row]
    return texts, [float(f"{round(value, 5):.7g}") for value in row if isinstance(value, float)]


def _is_same(found: tuple[str | float, ...], expected: tuple[str | float, ...]) -> bool:
    for one, other in zip(found, expected, strict=True):
        if isinstance(one, float) and isinstance(other, float):
            if not math.isclose(one, other, rel_tol=1e-9, abs_tol=1e-7):
                return False
        elif one != other:
            return False
    return True


def _first_mismatch(found: list[tuple[str | float, ...]], expected: list[tuple[str | float, ...]]) -> str | None:
    for index, (one, other) in enumerate(zip(found, expected, strict=True)):
        if not _is_same(one, other):
            shown = [", ".join(f"{value!s:.60}" for value in row) for row in (one, other)]
            return f"row {index}: found    {shown[0]}\nrow {index}: expected {shown[1]}"
    return None


def _kind_of_error(error: BaseException) -> str:
    """Return the class and the message of an error, without the names and values that vary."""
    message = str(error).partition("\n")[0]
    words = [word for word in message.split() if word.strip(":,;.").replace("_", "").isalpha()]
    return f"{type(error).__name__}: {' '.join(words[:14])}"
