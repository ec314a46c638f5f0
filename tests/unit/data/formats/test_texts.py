"""The types of columns of text, and their conversion."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

from jobrunner.data.columns.arrow import python_values, text_column
from jobrunner.data.formats.values.text_types import TextParseError, infer_type, named_type, parse_texts, type_name


@pytest.mark.parametrize(
    ("texts", "values"),
    [
        (["0", "-12", " 7 ", "", None, str(2**63 - 1)], [0, -12, 7, None, None, 2**63 - 1]),
        (["1", "0.5", "-0.25", ".5", "1e+20", "-inf", "0"], [1.0, 0.5, -0.25, 0.5, 1e20, float("-inf"), 0.0]),
        (["10.357019999999999", "0.10000000000000001", "5e-324"], [10.357019999999999, 0.1, 5e-324]),
        (["1.000000000000000056e-01", "2.50000000000000000000", str(2**53)], [0.1, 2.5, 2.0**53]),
        (["true", "FALSE", ""], [True, False, None]),
        (["2026-02-28"], [date(2026, 2, 28)]),
        (["2026-02-28 10:30", "2026-03-01"], [datetime(2026, 2, 28, 10, 30), datetime(2026, 3, 1)]),
        (["2026-02-28T10:00:00Z", "2026-02-28T11:00:00+01:00"], [datetime(2026, 2, 28, 10, tzinfo=UTC)] * 2),
        (["10:30", "23:59:59.5"], [time(10, 30), time(23, 59, 59, 500_000)]),
    ],
)
def test_inferred_values(texts: list[str | None], values: list[object]) -> None:
    column = text_column(["skipped", *texts])[1:]
    found = python_values(parse_texts(column, infer_type(column), is_inferred=True))
    assert found == values
    assert list(map(type, found)) == list(map(type, values))


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        *[("1", odd) for odd in ("007", "-01", "00", "+1", "0x1F", str(2**63), str(10**19), "1_000", "NA", "\udcff")],
        *[("1.5", odd) for odd in ("01.5", "+1.5", "1e400", "1e-400", "nan(1)", "1,5", str(2**53 + 1))],
        *[("1.5", odd) for odd in ("0.12345678901234567891", "999999999999999.99", "1e" + "9" * 30)],
        ("true", "1"),
        ("2026-02-28", "2026-02-30"),
        ("2026-02-28T10:00:00", "2026-02-28T10:00:00Z"),
        ("2026-02-28T10:00:00", "2026-02-28T10:00:00.1234567"),
        ("10:30", "10"),
        ("10:30", "25:00"),
    ],
)
def test_odd_value_keeps_column_text_or_is_misfit(usual: str, odd: str) -> None:
    column = text_column([usual] * 70 + ["", odd, usual, odd])
    assert infer_type(column) == pa.string()
    with pytest.raises(TextParseError) as caught:
        parse_texts(column, infer_type(column[:1]), is_inferred=True)
    assert (caught.value.row, caught.value.text) == (71, odd)


@pytest.mark.parametrize("texts", [[], ["", None, " "], ["Nan", "inf"]])
def test_column_without_values_or_digits_is_text(texts: list[str | None]) -> None:
    assert infer_type(text_column(texts)) == pa.string()


@pytest.mark.parametrize(
    ("kind", "text", "value", "misfit"),
    [
        (pa.int8(), "+007", 7, "128"),
        (pa.int64(), "-1", -1, "0xFFFFFFFFFFFFFFFF"),
        (pa.uint64(), str(2**64 - 1), 2**64 - 1, "-1"),
        (pa.float32(), "+01.5", 1.5, "1e39"),
        (pa.bool_(), "1", True, "2"),
        (pa.decimal128(5, 2), "1.5", Decimal("1.50"), "1.234"),
        (pa.decimal128(5, 2), "1e2", Decimal("100.00"), str(2**128 + 1)),
        (pa.decimal128(38, 30), "1.5", Decimal("1.5"), "340282367"),
        (pa.timestamp("s"), "2026-01-02 03:04:05", datetime(2026, 1, 2, 3, 4, 5), "2026-01-02 03:04:05.5"),
        (pa.time32("s"), "03:04:05", time(3, 4, 5), "03:04:05.5"),
        (pa.duration("ms"), "1500", timedelta(seconds=1.5), "1.5"),
        (pa.binary(2), "ab", b"ab", "abc"),
        (pa.dictionary(pa.int32(), pa.int64()), "5", 5, "x"),
        (pa.list_(pa.int32()), "[1, 2]", [1, 2], "[1.5]"),
        (pa.struct([("a", pa.string())]), '{"a": "x"}', {"a": "x"}, "{"),
    ],
)
def test_declared_type(kind: pa.DataType, text: str, value: object, misfit: str) -> None:
    assert named_type(type_name(kind)) == kind
    column = parse_texts(text_column([text, "", None]), kind)
    assert column.type == kind
    assert column.to_pylist() == [value, None, None]
    with pytest.raises(TextParseError) as caught:
        parse_texts(text_column([text, misfit]), kind)
    assert caught.value.row == 1


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.dictionary(pa.int32(), pa.string())])
def test_text_keeps_spaces_and_empty_values(kind: pa.DataType) -> None:
    assert parse_texts(text_column([" a", "", None]), kind).to_pylist() == [" a", "", None]
