"""The kernels that format and parse whole columns give what Python gives for each value."""

import json
import re
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.data.columns import texts
from jobrunner.data.columns.arrow import python_values
from jobrunner.data.formats.csv.writer import CsvTextEncoder
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.textual.jsonl import JsonTextEncoder
from jobrunner.dataset.expressions import parsing
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.single_times import read_in_format, read_iso
from jobrunner.dataset.expressions.time_scanner import scan_times

x = jr.col("x")
MOMENTS = st.datetimes(datetime(1000, 2, 1), datetime(9999, 12, 1))
INSTANTS = st.datetimes(datetime(1850, 1, 1), datetime(2100, 1, 1), timezones=st.just(UTC))
SCALARS: dict[pa.DataType, st.SearchStrategy[Any]] = {
    pa.float64(): st.floats(allow_nan=False, allow_infinity=False),
    pa.float32(): st.floats(allow_nan=False, allow_infinity=False, width=32),
    pa.decimal128(12, 2): st.decimals(-1000, 1000, places=2),
    pa.decimal128(20, 10): st.decimals(-1, 1, places=10),
    pa.date32(): st.dates(),
    pa.time64("us"): st.times(),
    pa.timestamp("us"): st.datetimes(),
    pa.timestamp("s"): MOMENTS.map(lambda moment: moment.replace(microsecond=0)),
    pa.timestamp("ns", "America/New_York"): INSTANTS,
    pa.timestamp("us", "-03:30"): INSTANTS,
    pa.int64(): st.integers(-(2**63), 2**63 - 1),
    pa.string(): st.text(),
}


def lists_of(values: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    return st.lists(values | st.none(), min_size=2, max_size=6)


def evaluated(expression: jr.Expression, column: pa.Array) -> list[Any]:
    (result,) = Evaluator([expression]).evaluate(pa.record_batch({"x": column}))
    return python_values(result)


@pytest.mark.parametrize("data_type", SCALARS, ids=str)
@settings(max_examples=25)
@given(data=st.data())
def test_columns_become_the_text_of_their_values(data_type: pa.DataType, data: st.DataObject) -> None:
    values = data.draw(lists_of(SCALARS[data_type]))
    column = pa.array(values, data_type)[1:]
    format = "{:f}".format if pa.types.is_decimal(data_type) else str
    expected = [None if value is None else format(value) for value in python_values(column)]
    if data_type == pa.float32():
        expected = [text and repr(float(str(np.float32(text)))) for text in expected]
    assert evaluated(x.cast("string"), column) == expected

    nested = [None if value is None else {'a"': values[number:], "b": True} for number, value in enumerate(values)]
    structs = pa.array(nested, pa.struct({'a"': pa.list_(data_type), "b": pa.bool_()}))[1:]
    batch = pa.record_batch({"flat": column, "nested": structs})
    texts.json_texts(batch.to_struct_array())

    rows = rows_of(batch)
    if data_type == pa.float32():
        # A Python float has the digits of a float64.
        rows = json.loads(json.dumps(rows), parse_float=lambda text: float(str(np.float32(text))))
    for encoder_class in (JsonTextEncoder, CsvTextEncoder):
        by_column, by_row = encoder_class(), encoder_class()
        assert by_column.encode_batch(batch, ()) == by_row.encode(rows, ())
        assert json.loads(by_column.encoded_types())["nested"] == json.loads(by_row.encoded_types())["nested"]


def test_floats_have_the_digits_of_repr() -> None:
    random = np.random.default_rng(1)
    ties = 2.0**50 + np.arange(1_000) / 4
    scaled = random.normal(size=50_000) * 10.0 ** random.integers(-6, 18, 50_000)
    floats = [*ties.tolist(), *scaled.tolist(), *(2.0**power for power in range(-20, 60)), -0.0, np.inf, np.nan]
    assert texts.scalar_texts(pa.array(floats)).to_pylist() == list(map(repr, floats))


@given(lists_of(st.dictionaries(st.text(max_size=2), st.integers(0, 9) | st.none(), max_size=3)))
def test_maps_become_json_objects(maps: list[dict[str, int] | None]) -> None:
    column = pa.array(maps, pa.map_(pa.string(), pa.int8()))[1:]
    expected = [None if each is None else json.dumps(each, ensure_ascii=False) for each in maps[1:]]
    assert texts.json_texts(column).to_pylist() == expected


@pytest.mark.parametrize(
    "column",
    [
        pa.array([[float("nan")]]),
        pa.array([1], pa.timestamp("ns")),
        pa.array([10**7], pa.date32()),
        pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8())),
    ],
)
def test_python_still_decides_about_values_that_it_refuses(column: pa.Array) -> None:
    with pytest.raises(texts.NeedsPython):
        texts.json_texts(column)


def misspellings(text: str) -> list[str]:
    """Return the text itself, and all that differ from it in one character."""
    edits = (text[:at] + new + text[at + cut :] for at in range(len(text) + 1) for cut in (0, 1) for new in "039 :Z")
    return [text, text.swapcase(), *edits, *(text[:at] + text[at + 1 :] for at in range(len(text)))]


def or_none(parse: Callable[[str], object], text: str) -> object:
    try:
        return parse(text)
    except ValueError, ArithmeticError:
        return None


@pytest.mark.parametrize(
    "format",
    [
        "%d/%b/%Y:%H:%M:%S %z",
        "%m/%d/%y %I:%M %p",
        "%A, %B  %d %Y",
        "%Y%m%d%H%M%S%f",
        "%a %z-%d.%m.%Y %S.%f%%",
        "%Y年%m月",
    ],
)
@settings(max_examples=10)
@given(moment=MOMENTS, minutes=st.integers(-1400, 1400))
def test_formats_are_read_as_by_strptime(format: str, moment: datetime, minutes: int) -> None:
    text = moment.replace(tzinfo=timezone(timedelta(minutes=minutes))).strftime(format)
    strings = misspellings(text)
    times = scan_times(pa.array([*strings, None]), parsing._tokens(format))
    assert times.is_valid[0]
    assert not times.is_valid[-1]

    for row in np.flatnonzero(times.is_valid):
        written = read_in_format(strings[row], parsing._tokens(format))
        expected = written.moment + timedelta(microseconds=written.nanoseconds() // 1_000)

        # Python reads at most six digits of a fraction, and no abbreviation for a full name.
        if len(written.fraction) <= 6:
            read_as = partial(datetime.strptime, strings[row])
            assert expected == (or_none(read_as, format) or read_as(format.replace("%B", "%b")))

        epoch = datetime(1970, 1, 1, tzinfo=expected.tzinfo and UTC)
        assert timedelta(microseconds=int(times.microseconds[row])) == expected - epoch, strings[row]
        assert timedelta(days=int(times.days[row])) == expected.date() - epoch.date(), strings[row]


@settings(max_examples=15)
@given(moment=INSTANTS, suffix=st.sampled_from(["", "Z", "-03", "+0530", ":59.25+05:30"]))
def test_iso_times_are_read_as_by_python(moment: datetime, suffix: str) -> None:
    def parse(text: str) -> datetime:
        written = read_iso(text)
        parsed = written.moment + timedelta(microseconds=written.nanoseconds() // 1_000)
        return parsed.replace(tzinfo=parsed.tzinfo or UTC)

    strings = [text.strip() for text in misspellings(f"{moment:%Y-%m-%dT%H:%M}{suffix}") if not text.startswith("0")]
    assert parse(strings[0]) == datetime.fromisoformat(strings[0] if suffix else f"{strings[0]}Z")

    # A fraction of a minute would fail the job.
    strings = [text for text in strings if "." not in text or or_none(parse, text)]
    results = evaluated(x.cast(pa.timestamp("us", "UTC"), strict=False), pa.array(strings))
    assert results == [or_none(parse, text) for text in strings]


def test_only_real_days_are_iso_dates() -> None:
    years = (1900, 2000, 2023, 2024)
    strings = [f"{year}-{month:02}-{day:02}" for year in years for month in range(14) for day in range(33)]
    expected = [or_none(date.fromisoformat, text) for text in strings]
    assert evaluated(x.cast("date32", strict=False), pa.array(strings)) == expected


@pytest.mark.parametrize("scale", [0, 2])
@given(st.lists(st.text("0019.+-", max_size=22), max_size=20))
def test_numbers_are_read_as_by_decimal(scale: int, strings: list[str]) -> None:
    def parse(text: str) -> Decimal | None:
        return None if Decimal(text).scaleb(scale) % 1 else Decimal(text)

    results = evaluated(x.cast(pa.decimal128(38, scale), strict=False), pa.array(strings, pa.string()))
    assert results == [or_none(parse, text) for text in strings]


def test_float32_has_its_shortest_text() -> None:
    floats = pa.array([1.1, 2, None, float("-inf"), float("nan")], pa.float32())
    for expression in (x.cast("string"), x.cast("large_string", strict=False), jr.concat_str(x)):
        for column in (floats, floats.dictionary_encode()):
            assert evaluated(expression, column) == ["1.1", "2.0", None, "-inf", "nan"]


@pytest.mark.parametrize(
    "pattern",
    [r"[^\w\s]", r"\w{2,255}", r"[\W_]+", r"[^\W\d]", r"\d\D", r"\S\s", r"[^\S\n]", r"(?i)\Wk", r"[]\w-]", r"\\w[\\d]"],
)
def test_classes_cover_unicode_in_any_batch(pattern: str) -> None:
    strings = [
        "Müller, José!",
        "Москва?",
        "東京\u3000٣ €\x85😀k\U0010ffff",
        r"\wd \üd",
        "".join(map(chr, range(32, 128))),
        "a\v",
    ]
    for batch in (strings, *([text] for text in strings)):
        column = pa.array(["ñ", *batch], pa.large_string())[1:]
        matches = [re.search(pattern, text) for text in batch]
        assert evaluated(x.str.replace_all(pattern, "#"), column) == [re.sub(pattern, "#", text) for text in batch]
        assert evaluated(x.str.extract(pattern, 0), column) == [match and match[0] for match in matches]
        assert evaluated(x.str.contains(pattern), column) == list(map(bool, matches))


def test_words_keep_their_combining_marks() -> None:
    assert evaluated(x.str.replace_all(r"\W", ""), pa.array(["हिन्दी!", "e\u0301."])) == ["हिन्दी", "e\u0301"]
