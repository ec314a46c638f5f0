"""Everyday expressions give the results of Polars, or for maps of DuckDB, on nulls, no rows and extreme values."""

import json
import math
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.expressions.evaluation import Evaluator, RowError, result_type

pl = pytest.importorskip("polars")
c = jr.col

TIMES = [
    datetime(2024, 1, 31, 23, 59, 59, 120_000), None, datetime(1969, 12, 31, 23, 59, 59, 999_999), datetime(2021, 1, 3),
    datetime(2026, 3, 28, 12), datetime(2060, 7, 1, 1, 2, 3),
]  # fmt: skip
ROWS = pa.record_batch(
    {
        "integer": [3, None, -(2**63), 2**63 - 1, 0, -7],
        "small": [1, None, -1, 86_400, None, 2],
        "real": [-1.5, None, math.nan, -math.inf, 700.25, 5e-324],
        "positive": [2.0, None, math.nan, math.inf, 1.7e308, 5e-324],
        "decimal": [Decimal("-1.50"), None, Decimal("9" * 30 + ".01"), Decimal(0), Decimal(2), Decimal("0.99")],
        "text": ["o'neil mc-DONALD", None, "", "élan STRAßE 2nd", "ΟΔΟΣ ΜΟΥ", "a"],
        "written": ["24/12/2026", None, "", "31/02/2026", "n/a", "1/1/0001"],
        "day": [date(2024, 2, 29), None, date(3, 1, 1), date(9997, 12, 31), date(2020, 12, 31), date(1969, 12, 29)],
        "time": TIMES,
        "instant": pa.array(TIMES, pa.timestamp("us", "Europe/Oslo")),
        "clock": [time(23, 59, 59, 999_999), None, time(0), time(12), time(1, 2, 3), time(13)],
        "numbers": [[1, 2, 3], None, [], [None, 2**63 - 1], [2], [None]],
        "words": [["a", "b"], None, [], [None, "é", ""], ["a"], [None]],
    }
)
# `m` is the module: jobrunner or Polars.
SPELLINGS = [
    *(f"{name}.{method}" for name in ("integer", "real", "decimal") for method in ("floor()", "ceil()", "clip(-1, 1)")),
    *(f"positive.{method}" for method in ("sqrt()", "log()", "log(2)", "log(10)", "log(3)")),
    *(f"real.{method}" for method in ("exp()", "is_nan()", "fill_nan(0)", "fill_nan(None)", "clip(upper_bound=0)")),
    "integer.clip('small')",
    "integer.is_nan()",
    *(
        f"m.{extreme}_horizontal({names})"
        for extreme in ("min", "max")
        for names in ("integer, small", "real, positive, 1", "real, positive", "text, written", "['day']")
    ),
    "text.str.to_titlecase()",
    "text.str.pad_start(9, 'é')",
    "written.str.to_date('%d/%m/%Y', strict=False)",
    "written.str.to_datetime('%d/%m/%Y', strict=False)",
    "m.concat_str('text', 'small', m.lit('!'), separator='-')",
    "m.concat_str(['text', 'small'], separator='-', ignore_nulls=True)",
    *(
        f"{name}.dt.{method}"
        for name in ("day", "time", "instant")
        for method in (
            "week()",
            "quarter()",
            *(f"epoch('{unit}')" for unit in ("s", "ms", "us")),
            *(f"offset_by('{by}')" for by in ("1mo", "-1y1q", "1d", "2w")),
            "strftime('%Y %y %m %b %B %d %e %-d %j %a %A %u %w %U %W %G %V %F %D 100%% é')",
        )
    ),
    *(
        f"{name}.dt.{method}"
        for name in ("clock", "time", "instant")
        for method in ("second()", "strftime('%H %-H %I %p %M %S %T %R %.f %.3f %6f %f')")
    ),
    "time.dt.epoch('d')",
    "instant.dt.offset_by('1d24h5us')",
    "time.dt.convert_time_zone('America/St_Johns').dt.strftime('%F %T %z %:z')",
    *(f"m.from_epoch('small', '{unit}')" for unit in ("d", "s", "ms", "us")),
    "numbers.list.contains(2)",
    "numbers.list.contains(integer)",
    "words.list.contains('a')",
    "words.list.join(', ')",
    "words.list.join('', ignore_nulls=False)",
    *(f"numbers.list.slice({bounds})" for bounds in ("1", "0, 0", "-2", "-2, 1", "-4, 2", "9", "1, 2**31")),
    "m.concat_list('numbers', 'small', 'numbers', 5)",
    "m.concat_list('text', 'written')",
]


def built(spelling: str, module: Any) -> Any:
    return eval(spelling, {"m": module, **{name: module.col(name) for name in ROWS.schema.names}})


def values_of(expression: jr.Expression, rows: pa.RecordBatch) -> list[Any]:
    (array,) = Evaluator([expression]).evaluate(rows)
    array.validate(full=True)
    assert array.type == result_type(expression, rows.schema)
    return list(array.to_pylist())


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_result_equals_that_of_polars(spelling: str) -> None:
    expression = built(spelling, jr)
    results = pl.DataFrame(ROWS).select(built(spelling, pl)).to_series()

    for start, stop in [(0, 6), (0, 0), (1, 2), (2, 3), (3, 6)]:
        expected = results.to_list()[start:stop]
        if results.dtype.is_float():
            expected = [value and pytest.approx(value, nan_ok=True, rel=1e-15, abs=0) for value in expected]
        assert values_of(expression, ROWS[start:stop]) == expected

    result_type(expression, pa.schema(dict.fromkeys(ROWS.schema.names, pa.null())))


def test_maps_equal_those_of_duckdb() -> None:
    duckdb = pytest.importorskip("duckdb")
    maps = pa.array([{"a": 1, "b": 2}, None, {}, {"b": None, "": -(2**63)}, {"a": 5}], pa.map_(pa.string(), pa.int64()))
    rows = pa.record_batch({"m": maps, "k": ["b", "a", "a", "", None]})
    methods = c("m").map
    spellings = {"m['a']": methods.get("a"), "m[k]": methods.get(c("k"))}
    spellings |= {"map_keys(m)": methods.keys(), "map_values(m)": methods.values()}

    for sql, expression in spellings.items():
        expected = [value for (value,) in duckdb.from_arrow(pa.table(rows)).select(sql).fetchall()]
        for start in range(len(rows) + 1):
            assert values_of(expression, rows[start:]) == expected[start:]


def test_json_equals_that_of_polars() -> None:
    texts = ['{"é": 9223372036854775807, "b": [{"c": "x", "d": 1}], "z": {}}', None, "null", "{}", '{"b": [null]}']
    data_type = pa.struct({"é": pa.int64(), "b": pa.list_(pa.struct({"c": pa.string()}))})
    expected = pl.Series(texts).str.json_decode(pl.Series(pa.array([], data_type)).dtype).to_list()
    assert values_of(c("s").str.json_decode(data_type), pa.record_batch({"s": texts})) == expected

    bad = ["", "{", "[]", '{"é": 1.5}', '{"é": "1"}', "{} {}"]
    lenient = c("s").str.json_decode(data_type, strict=False)
    assert values_of(lenient, pa.record_batch({"s": bad + texts})) == [None] * len(bad) + expected


@pytest.mark.parametrize(
    ("spelling", "row"),
    [
        ("integer.sqrt()", 2),
        ("(small - 1).log()", 0),
        ("integer.exp()", 3),
        ("m.from_epoch(integer)", 2),
        ("day.dt.epoch('ns')", 2),
        ("day.dt.offset_by('3y').dt.strftime('%Y')", 3),
        ("text.str.json_decode('int64')", 0),
    ],
)
def test_row_without_a_result_fails(spelling: str, row: int) -> None:
    with pytest.raises(RowError) as failure:
        values_of(built(spelling, jr), ROWS)
    assert failure.value.row == row


@pytest.mark.parametrize("strict", [True, False])
def test_cast_ignores_white_space(strict: bool) -> None:
    for name in ("int64", "float64"):
        assert values_of(c("s").cast(name, strict=strict), pa.record_batch({"s": [" 12 ", "3\n"]})) == [12, 3]


def test_dicts_without_a_schema_are_looked_up() -> None:
    rows = jr.from_items([{"m": {"a": 1}}, {"m": {"b": 2}}, {"m": None}, {"m": {}}])
    found = rows.select(a=c("m").map.get("a"), z=c("m").map.get("z")).collect()
    assert found == [{"a": value, "z": None} for value in (1, None, None, None)]


def test_struct_in_types_may_name_some_fields(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(json.dumps({"data": {"a": 1, "b": 2}}))
    types = {"data": pa.struct({"a": pa.int32()})}

    assert jr.read_json(path, types=types).collect() == [{"data": {"a": 1}}]
    assert jr.read_json(path, types=types, columns=["data"]).collect() == [{"data": {"a": 1}}]
    with pytest.raises(jr.JobrunnerError, match="no such field"):
        jr.read_json(path, schema=types).collect()


def test_decimals_stay_exact_or_are_refused() -> None:
    assert values_of(jr.max_horizontal("decimal", 0.1, 0), ROWS[1:3]) == [Decimal("0.1"), ROWS["decimal"][2].as_py()]
    with pytest.raises(jr.SpecError, match="a nested decimal"):
        values_of(c("text").str.json_decode(pa.list_(pa.decimal128(5, 2)), strict=False), ROWS)
