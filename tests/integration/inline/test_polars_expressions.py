"""Polars expressions in `select`, `with_columns` and `filter`. tests/faults/crash/test_datasets.py resumes them."""

from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.dataset.expressions.polars_expressions import from_polars

pl = pytest.importorskip("polars")
c = pl.col
item = pl.element()
TABLE = pa.table(
    {
        "n": [3, None, 1, 2, 5],
        "m": [1.5, 2, None, 4, 5],
        "text": ["7", "8", None, "x", '"format":null'],
        "days": [["2026-01-02"], ["03/04/2026", "b", "b"], None, [], [None]],
    }
)
ROWS = jr.from_arrow(TABLE)


@pytest.mark.parametrize(
    "expression",
    [
        c("days").list.unique().list.sort(),
        c("days").list.eval(item.str.to_date("%F", strict=False)).alias("parsed"),
        c("days").list.eval(item.shuffle(seed=1)),
        c("days").list.filter(item != "b"),
        (c("n") // 0).name.suffix("_2"),
        c("n").cast(pl.dtype_of("m")),
        c("text") == '"format":null',
        c("text").cast(pl.Categorical),
        pl.struct("n", other=c("text").str.reverse()),
        pl.sum_horizontal(pl.selectors.numeric() - pl.selectors.by_name("n")),
        pl.nth(1) * 2,
        pl.lit([1, 2]),
    ],
    ids=str,
)
def test_result_equals_that_of_polars(expression: object) -> None:
    expected = pl.DataFrame(TABLE).with_columns(expression)
    dataset = ROWS.with_columns(expression)
    result = dataset.to_arrow(inline=True)
    assert result.schema == dataset.schema
    assert (result.to_pylist(), pl.DataFrame(result).schema) == (expected.to_dicts(), expected.schema)


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        (c("n") - c("n").mean(), "jr.Mean"),
        (c("n").shift().over("text"), r"shift\(1\).over"),
        (c("n").rolling_max(2), "map_groups"),
        (c("days").explode(), "dataset's explode"),
        (pl.len(), "jr.Count"),
        (c("n", "m") + 1, "2 outputs"),
        (pl.struct("n", "m").struct.unnest(), "2 outputs"),
        (c("days").list.eval(item.str.to_date()), "guess the format"),
        (pl.struct("text").struct.with_fields(pl.field("text").str.to_time()), "guess the format"),
        (c("text").cast(pl.Categorical).to_physical(), "Enum"),
        (c("text").cast(pl.Categorical).cat.physical(), "Enum"),
        (c("days").list.sample(1), "seed="),
        (c("days").list.eval(item.shuffle()), "seed="),
        (c("days").list.eval(item.rank("random")), "seed="),
        (c("n").map_elements(hex, pl.String), "jr.apply"),
        (c("n").cast(pl.Int128), "Arrow has no type"),
        (c("txet"), "did you mean 'text'"),
        (c("n").list.sum(), "cannot be computed for int64"),
    ],
    ids=str,
)
def test_refused_before_the_job_starts(expression: object, advice: str) -> None:
    with pytest.raises(jr.SpecError, match=advice):
        ROWS.select(result=expression).explain()


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda: jr.col("n") + c("n"), "does not mix"),
        (lambda: jr.Sum(c("n")), "does not mix"),
        (lambda: jr.row_number().over(c("n")), "does not mix"),
        (lambda: ROWS.sort(c("n")), "does not mix"),
        (lambda: ROWS.select("n", c("n") + 1), "given twice"),
        (lambda: ROWS.filter(c("n")).schema, "int64"),
        (lambda: ROWS.map(dict).filter(c("n") > 1).schema, "pass schema="),
        (lambda: ROWS.map(dict).select(c("n")).schema, "pass schema="),
        (lambda: ROWS.select(c("text").cast(pl.Enum(["8", "7"]))).filter(c("text") < "7").schema, "order of the cat"),
    ],
)
def test_mistake_names_fix(mistake: Callable[[], object], advice: str) -> None:
    with pytest.raises(jr.SpecError, match=advice):
        mistake()


def test_failure_shows_its_row_unless_a_filter_protects_it() -> None:
    number = c("text").cast(pl.Int8)
    with pytest.raises(jr.JobrunnerError, match="for 'x': conversion"):
        ROWS.select(number).collect(inline=True)
    assert ROWS.filter(c("m") < 3).select(number).collect(inline=True) == [{"text": 7}, {"text": 8}]


def test_quotients_do_not_depend_on_the_batches() -> None:
    table = pa.table({"x": [0.3] * 9, "items": [[0.3], [], []] * 3})
    quotients = {"a": c("x") // 0.1, "b": c("x") / 0.1, "c": c("x") % 0.1, "d": c("items").list.eval(item // 0.1)}
    expected = pl.DataFrame(table).select(**quotients).to_dicts()
    assert jr.from_arrow(table).select(**quotients).collect(inline=True) == expected


@pytest.mark.parametrize("value", [1, "a", {"a": ["b"]}])
def test_batch_may_have_only_empty_lists(value: object) -> None:
    table = pa.table({"items": [[value], [], [], [value]]})
    for expression in (c("items").list.sample(fraction=1, seed=1), c("items").list.reverse(), c("items")):
        assert jr.from_arrow(table).select(expression).collect(inline=True) == table.to_pylist()


def test_other_columns_stay_untouched() -> None:
    table = pa.table(
        {
            "id": pa.array([UUID(int=1).bytes], pa.uuid()),
            "day": pa.array([date(2026, 1, 2)], pa.date64()),
            "time": pa.array([0], pa.timestamp("s", "+05:30")),
            "wide": pa.array([Decimal(1)], pa.decimal256(50, 0)),
        }
    )
    rows = jr.from_arrow(table)
    result = rows.with_columns(label=pl.format("{} {}", "id", "day")).to_arrow(inline=True)
    assert result == table.append_column("label", [[f"{UUID(int=1)} 2026-01-02"]]).cast(result.schema)
    assert result.schema.types[:-1] == table.schema.types
    with pytest.raises(jr.SpecError, match="cannot hold the column 'time'"):
        rows.select(c("time")).explain()


def test_reads_only_what_it_needs(tmp_path: Path) -> None:
    pq.write_table(TABLE[:2], tmp_path / "a.parquet")
    pq.write_table(TABLE[2:], tmp_path / "b.parquet")
    chosen = jr.read_parquet(tmp_path).filter(jr.col("n") > 3, c("m").sin() < 0).select(c("m").sign())
    assert "1 read, 1 skipped" in chosen.explain()
    assert "2 of 4" in chosen.explain()
    assert chosen.collect(inline=True) == [{"m": 1}]


def test_selector_does_not_miss_a_new_column(tmp_path: Path) -> None:
    pq.write_table(TABLE.select(["n"]), tmp_path / "a.parquet")
    totals = jr.read_parquet(tmp_path).select(total=pl.sum_horizontal(pl.selectors.numeric()))
    pq.write_table(TABLE, tmp_path / "b.parquet")
    with pytest.raises(jr.SpecError, match="name its columns"):
        totals.collect(inline=True)


def test_load_survives_nights_without_rows_or_values(tmp_path: Path) -> None:
    landing = tmp_path / "landing"
    landing.mkdir()
    for night, text in enumerate(["n,text\n1,ab\n2,cd\n", "", None, "n,text\n", "n,text\n3,\n", "n,text\n5,ef\n"]):
        if text is not None:
            (landing / f"{night}.csv").write_text(text)
        new = jr.read_csv(landing, incremental=True).filter(c("n") % 2 == 1).with_columns(c("text").str.reverse())
        new.write_delta(tmp_path / "table", mode="append", inline=True)

    loaded = jr.read_delta(tmp_path / "table").sort("n").to_arrow(inline=True)
    assert loaded.to_pydict() == {"n": [1, 3, 5], "text": ["ba", None, "fe"]}

    (tmp_path / "untyped.jsonl").write_text('{"n": 1}')
    untyped = jr.read_json(tmp_path / "untyped.jsonl", incremental=True).select(c("n"))
    with pytest.raises(jr.JobrunnerError, match="pass schema="):
        untyped.write_delta(tmp_path / "other", mode="append", inline=True)


def test_untested_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pl, "__version__", "2.1.0")
    with pytest.raises(jr.SpecError, match="pip install 'polars>="):
        ROWS.select(c("n"))


@pytest.mark.parametrize("length", [1, 2])
def test_lone_row_is_not_taken_for_a_constant(length: int) -> None:
    table = pa.table({"text": ["ab", "ac"], "new": [None, "x"]})
    expression = c("text").str.replace_all("a", c("new"))
    expected = pl.DataFrame(table).select(expression).to_dicts()
    assert jr.from_arrow(table[:length]).select(expression).collect(inline=True) == expected[:length]


def test_full_names_may_be_abbreviated_as_in_polars() -> None:
    texts = jr.from_arrow(pa.table({"text": ["Fri 5 Jun 2020", "Friday 5 June 2020", "Friday 5 jun 2020"]}))
    for col in (jr.col, pl.col):
        days = texts.select(day=col("text").str.to_date("%A %d %B %Y", strict=False))
        assert days.collect(inline=True) == [{"day": date(2020, 6, 5)}] * 3


@pytest.mark.parametrize(
    "values",
    [
        ["b" * 20, None, "a" * 20],
        [2.5, float("nan"), None, 1.0],
        [Decimal("2.50"), Decimal("1.25")],
        [datetime(2026, 1, day, tzinfo=UTC) for day in (2, 1)],
        [{"a": "y"}, {"a": "x"}],
    ],
)
def test_values_of_is_in_are_sorted_without_changing_the_result(values: list[object]) -> None:
    _, forward = from_polars(c("x").is_in(values), lambda: None)
    _, backward = from_polars(c("x").is_in(values[::-1]), lambda: None)
    assert (forward.function, str(forward)) == (backward.function, str(backward))

    frame = pl.DataFrame({"x": values})
    for wanted in (values, values[1:], []):
        expression = c("x").is_in(wanted)
        assert jr.from_arrow(frame).select(expression).collect(inline=True) == frame.select(expression).to_dicts()


def test_categoricals_that_polars_would_misread_are_refused() -> None:
    levels = jr.from_arrow(pa.table({"level": pa.DictionaryArray.from_arrays([1, 0], ["low", "high"], ordered=True)}))
    with pytest.raises(jr.TaskError, match="order of the categories of 'level'"):
        levels.map_batches(lambda frame: frame, batch_format="polars").collect(inline=True)

    names = jr.from_arrow(pa.table({"name": pa.array(["a", "b"]).dictionary_encode()}))
    key = pl.concat_list("name").hash()
    with pytest.raises(jr.SpecError, match="codes of a Categorical"):
        names.select(key).collect(inline=True)
    assert names.select(name=jr.col("name").cast("string")).select(key).distinct().count(inline=True) == 2
