"""The conversions that replace pyarrow's own give the same values."""

import decimal
from decimal import Decimal

import pyarrow as pa
import pytest

from jobrunner.data.columns.arrow import NoPythonValue, decimal_column, python_values, text_column
from tests.support.formats.arrow_columns import COLUMNS

NAMES = ["int8", "uint64", "float32", "decimal", "decimal38", "hundreds", "date", "repeated_hour", "offset_ms"]


@pytest.mark.parametrize("name", NAMES)
def test_python_values_equal_those_of_pyarrow(name: str) -> None:
    column = pa.concat_arrays([COLUMNS[name]] * 3)
    for some in (column, column[1:2], column[2:3], column[3:5], column[:0], pa.chunked_array([column, column[1:]])):
        expected = repr(some.to_pylist())
        with decimal.localcontext(prec=2):
            assert repr(python_values(some)) == expected


@pytest.mark.parametrize("first", [-1, 0, 35_925, 35_926])
def test_long_columns_of_dates(first: int) -> None:
    column = pa.array(range(first - 1, first + 600), pa.date32())[1:]
    assert python_values(column) == column.to_pylist()
    with pytest.raises(NoPythonValue):
        python_values(pa.array([first, 3_000_000] * 300, pa.date32()))


@pytest.mark.parametrize(
    "kind", [pa.decimal128(5, 2), pa.decimal128(38, 18), pa.decimal128(38, 37), pa.decimal256(50, 0)]
)
def test_decimals_convert_exactly_or_not_at_all(kind: pa.DataType) -> None:
    numbers = [0, 1, 99_999, 10**37 + 1, 100_000, 2**63, -(2**63), 10**20, 10**38 - 1, 2**128 // 100 + 1, 2**128]
    for value in (Decimal(f"{number}E{exponent}") for number in numbers for exponent in (-40, -19, -2, 0, 2)):
        with decimal.localcontext(prec=200):
            scaled = value.scaleb(kind.scale)
            fits = scaled == int(scaled) and abs(scaled) < 10**kind.precision
        if fits:
            assert python_values(decimal_column([value, value], kind)) == [value, value]
        else:
            with pytest.raises(pa.ArrowInvalid):
                decimal_column([value], kind)


@pytest.mark.parametrize("texts", [[], [""], [None], ["é", "", None, "\udcff", "b"], ["a\0", "é"], ["é" * 200, "a"]])
def test_strings_convert_back(texts: list[str | None]) -> None:
    assert python_values(text_column(texts)) == texts
