"""`cache=` on `map` and `apply`: which rows are paid for, what the results are, and what is refused."""

import asyncio
import dataclasses
import datetime
import gzip
import json
import os
import random
import time
from pathlib import Path

import jinja2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.cli.output.formatting import status_text
from jobrunner.dataset.cache import steps
from jobrunner.dataset.cache.encoding import encode_answer, key_of
from jobrunner.dataset.cache.store import Store
from jobrunner.protocol.status import public_form
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.ids import new_job_id
from tests.support.jobs.paid import ask, paid, pay

INLINE = {"inline": True, "mappers": 3}
ROWS = [{"id": id, "text": f"t{id * 7 % 20}"} for id in range(60)]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def json_file():
    Path("in.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in ROWS))
    return jr.read_json("in.jsonl")


def csv_file():
    Path("in.csv").write_text("id,text\n" + "".join(f"{row['id']},{row['text']}\n" for row in ROWS))
    return jr.read_csv("in.csv")


def unchanged(batch):
    return batch


SOURCES = {
    "csv": csv_file,
    "json": json_file,
    "items": lambda: jr.from_items(ROWS),
    "batches without a schema": lambda: csv_file().map_batches(unchanged, batch_size=7),
    "union": lambda: csv_file().filter(jr.col("id") < 25).union(jr.from_items(ROWS[25:])),
    "sorted": lambda: jr.from_arrow(pa.Table.from_pylist(ROWS[::-1])).sort("id"),
}


def answered(rows, function=ask, **options):
    return rows.with_columns(answer=jr.apply(function, "text", type="string", cache="answers", **options))


@pytest.mark.parametrize("source", SOURCES)
def test_equal_arguments_are_paid_for_once_and_rows_keep_their_order(source):
    first = answered(SOURCES[source]()).collect(**INLINE)
    assert sorted(paid()) == sorted({row["text"] for row in ROWS})
    assert [{**row, "answer": None} for row in first] == [{**row, "answer": None} for row in ROWS]
    assert all(row["answer"].split()[0] == row["text"] for row in first)
    assert len({row["answer"] for row in first}) == 20

    # The key does not depend on the source.
    assert answered(json_file()).collect(inline=True) == first
    assert not paid()


def test_rows_beyond_the_buffer_and_one_lookup_get_their_answers():
    texts = [f"{number % 30:0200}" for number in range(3 * steps._LOOKUP_ROWS)]
    rows = answered(jr.from_arrow(pa.table({"id": range(len(texts)), "text": texts})))
    table = rows.to_arrow(inline=True, mappers=1, settings={"shuffle.buffer_bytes_max": 1 << 20})
    assert len(paid()) == 30
    assert table["id"].to_pylist() == list(range(len(texts)))
    assert [answer.split()[0] for answer in table["answer"].to_pylist()] == texts


def test_report_counts_hits_and_calls():
    first = answered(csv_file().filter(jr.col("id") < 15)).write_parquet("first", **INLINE).report
    result = answered(csv_file()).write_parquet("second", **INLINE)
    second = result.report
    assert (first.cache_hits, first.cache_calls, second.cache_hits, second.cache_calls) == (0, 15, 55, 5)
    assert public_form(result.status)["report"] == second
    assert "cache: 55 hits, 5 calls" in status_text(result.status)
    assert csv_file().write_parquet("third", **INLINE).report.cache_calls == 0


def test_several_and_nested_columns_are_computed_from_the_input():
    inner = jr.apply(ask, jr.col("id") % 2, type="string", cache="inner")
    outer = jr.apply(ask, inner, "text", type="string", cache="outer")
    result = csv_file().select(text=outer, id=inner, old="id").collect(**INLINE)
    assert [list(row) for row in result] == [["text", "id", "old"]] * len(ROWS)
    assert all(row["text"].split()[0] == row["id"].split()[0] == str(row["old"] % 2) for row in result)
    assert len(paid()) == 2 + 20


def tags(row):
    pay(row)
    return {"tags": [row["n"]], "pair": (1, 1.0), "day": datetime.date(2027, 1, 9)}


def with_own_tag(row):
    row["tags"].append("own")
    return row


def test_map_gives_what_the_function_returned_and_rows_share_no_answer():
    expected = [{"tags": [1, "own"], "pair": (1, 1.0), "day": datetime.date(2027, 1, 9)}] * 3
    for calls in (1, 0):
        assert jr.from_items([{"n": 1}] * 3).map(tags, cache="answers").map(with_own_tag).collect(**INLINE) == expected
        assert len(paid()) == calls


@dataclasses.dataclass
class Label:
    name: str


def label(text):
    return Label(text)


def test_dataclass_needs_a_type():
    with pytest.raises(TaskError, match="Label cannot be stored"):
        jr.from_items(["a"]).map(label, cache="answers", on_error="skip").collect(**INLINE)
    rows = jr.from_items(["a"]).map(label, cache="answers", schema={"name": "string"})
    assert rows.collect(**INLINE) == [{"name": "a"}]


def half_at_nine(id):
    pay(id)
    return 0.5 if id == 9 else id


@pytest.mark.parametrize("source", ["csv", "json"])
def test_misfit_is_a_bad_record_and_a_corrected_type_costs_nothing(source):
    def scores(type, **options):
        return SOURCES[source]().select(score=jr.apply(half_at_nine, "id", type=type, cache="answers", **options))

    with pytest.raises(TaskError, match=r"0\.5 does not fit type=int64"):
        scores("int64").collect(**INLINE)
    assert len(paid()) == len(ROWS)

    scores("int64", on_error="keep").write_json("out", **INLINE)
    (bad,) = jr.open_output("out", name="bad_records")
    assert (bad["record"], bad["line"]) == (0.5, 11 if source == "csv" else 10)
    assert len(list(jr.open_output("out"))) == len(ROWS) - 1
    assert scores("float64").collect(**INLINE)[9] == {"score": 0.5}
    assert not paid()


@pytest.mark.parametrize("source", ["csv", "json", "union"])
def test_type_of_the_answers_and_of_other_columns_reaches_the_output(source):
    rows = SOURCES[source]().with_columns(small=jr.col("id").cast("int16"))
    rows = rows.with_columns(score=jr.apply(half_at_nine, "id", type="float32", cache="answers"))
    rows.write_parquet("out", **INLINE)
    schema = pq.read_schema(next(Path("out").glob("*.parquet")))
    assert (schema.field("small").type, schema.field("score").type) == (pa.int16(), pa.float32())


def test_misspelled_field_fails_before_any_call():
    with pytest.raises(TaskError, match="txet"):
        json_file().select(answer=jr.apply(ask, "txet", type="string", cache="answers")).collect(**INLINE)
    assert not paid()


def test_field_of_dropped_rows_is_known_after_the_calls():
    rows = jr.from_items([{"text": "a", "gate": 1}, {"text": "b"}]).filter(jr.col("text") == "b")
    assert answered(rows).select("gate").collect(**INLINE) == [{"gate": None}]


# --- failures --------------------------------------------------------------------------------------------------------


def unreliable(text):
    answer = ask(text)
    if text == "t0" or (text == "t7" and os.path.isdir("outage")):
        raise ConnectionError(f"no answer for {text}")
    return answer


async def unreliable_async(text):
    await asyncio.sleep(0)
    return unreliable(text)


@pytest.mark.parametrize(
    ("source", "function", "options"),
    [
        ("csv", unreliable, {}),
        ("json", unreliable, {"concurrency": 4}),
        ("csv", unreliable_async, {"rate_limit": 10_000}),
    ],
)
def test_each_row_of_a_failed_key_is_kept_and_only_that_key_is_called_again(source, function, options):
    def run():
        rows = answered(SOURCES[source](), function, on_error="keep", **options)
        rows.write_json("out", mode="overwrite", max_error_rate=0.11, **INLINE)
        return sorted(jr.open_output("out", name="bad_records"), key=lambda bad: bad["line"])

    os.mkdir("outage")
    kept = run()
    assert [bad["record"] for bad in kept] == [row for row in ROWS if row["text"] in ("t0", "t7")]
    assert all(bad["line"] == bad["record"]["id"] + 1 + (source == "csv") for bad in kept)
    assert all(bad["reason"] == f"ConnectionError: no answer for {bad['record']['text']}" for bad in kept)
    assert len(paid()) == 20

    os.rmdir("outage")
    assert len(run()) == 3
    assert sorted(paid()) == ["t0", "t7"]
    assert not any(b"no answer" in path.read_bytes() for path in Path("answers").rglob("*") if path.is_file())


def test_failure_names_its_row_and_keeps_the_earlier_answers():
    with pytest.raises(TaskError, match="no answer for t0") as caught:
        answered(csv_file(), unreliable, retries=1, retry_delay=0).collect(inline=True, mappers=1)
    place, record = caught.value.__notes__
    assert "in.csv" in place and "{'id': 0, 'text': 't0'}" in record
    before = paid()
    assert before.count("t0") >= 2

    answered(csv_file(), unreliable, on_error="skip").collect(**INLINE)
    assert set(before) & set(paid()) == {"t0"}


def fails_if_odd(id):
    pay(id)
    if id % 2:
        raise ValueError(id)
    return id


def test_hopeless_rows_among_hits_are_no_outage_but_alone_they_are():
    def run(ids):
        rows = jr.from_items(ids).map(fails_if_odd, cache="answers", on_error="skip")
        return rows.collect(inline=True, mappers=1, settings={"input.consecutive_failures_max": 20})

    assert run(range(200)) == run(range(200)) == list(range(0, 200, 2))
    paid()
    with pytest.raises(TaskError, match="20 records in a row"):
        run(range(1, 200, 2))
    assert len(paid()) == 20


def test_old_notes_are_deleted():
    days = {new_job_id(int(1000 * (time.time() - 86_400 * day)), 0): day for day in (6, 8)}
    for job in days:
        Path(f"answers/_failed/{job}/2-ask-0").mkdir(parents=True)
        Path(f"answers/_failed/{job}/2-ask-0/note").touch()
    answered(csv_file()).collect(**INLINE)
    assert [days[path.name] for path in Path("answers/_failed").iterdir()] == [6]


# --- other jobs ------------------------------------------------------------------------------------------------------


def ask_beside_a_faster_job(text):
    (code,) = os.listdir("answers/_code")
    other = Store(os.path.abspath(f"answers/{code.removesuffix('.json')}"))
    other.add(key_of((text,)), encode_answer("earlier", is_typed=False))
    other.flush()
    time.sleep(0.005)
    return "later"


def test_answer_that_another_job_stores_first_wins_in_this_run_too():
    rows = jr.from_items(["a"]).map(ask_beside_a_faster_job, cache="answers")
    assert rows.collect(**INLINE) == ["earlier"]


def test_each_run_takes_the_keys_in_another_order():
    orders = []
    for cache in ("one", "two"):
        jr.from_items(range(200)).map(ask, cache=cache).collect(inline=True, mappers=20)
        orders.append(paid())
    assert orders[0] != orders[1]
    assert sorted(orders[0]) == sorted(orders[1])


# --- limits ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("source", ["csv", "json", "items"])
def test_limit_pays_only_for_its_rows_and_stores_them(source):
    first = answered(SOURCES[source]()).take(3, inline=True, mappers=1)
    assert paid() == [row["text"] for row in ROWS[:3]]
    assert answered(SOURCES[source]()).collect(**INLINE)[:3] == first
    assert len(paid()) == 17


def test_limit_stops_a_chain_of_functions():
    rows = jr.from_items(range(1_000)).map(ask, cache="first").map(ask, cache="second")
    assert len(rows.take(5, inline=True, mappers=1)) == 5
    assert len(paid()) <= 7 + 5


def test_answers_before_a_limit_are_stored_if_a_later_step_fails():
    rows = jr.from_items(range(9)).map(ask, cache="answers")
    with pytest.raises(TaskError, match="ValueError"):
        rows.map(int).take(5, inline=True, mappers=1)
    assert paid() == ["0"]
    rows.take(1, inline=True, mappers=1)
    assert not paid()


def test_failed_rows_before_a_limit_are_kept_with_their_lines():
    answered(json_file(), unreliable, on_error="keep").limit(40).write_json("out", inline=True, mappers=1)
    assert [bad["line"] for bad in jr.open_output("out", name="bad_records")][:3] == [1, 21, 41]
    assert paid().count("t0") == 1


# --- batches ---------------------------------------------------------------------------------------------------------


class Embed:
    def __init__(self, convert):
        self.convert = convert

    def setup_slot(self):
        pay("loaded")

    def __call__(self, ids, texts):
        numbers = np.asarray(ids)
        pay(*numbers)
        assert len(texts) == len(numbers) <= 8
        if 13 in numbers and os.path.isdir("outage"):
            raise ValueError("unlucky")
        return self.convert(np.stack([numbers, numbers / 4], axis=1).astype(np.float32))


def as_arrow(matrix):
    return pa.array(matrix.tolist(), pa.list_(pa.float32(), 2))


def as_pandas(matrix):
    import pandas as pd

    return pd.Series(list(matrix))


def as_polars(matrix):
    import polars as pl

    return pl.Series(matrix)


@pytest.mark.parametrize("source", ["csv", "json"])
@pytest.mark.parametrize(
    ("batch_format", "convert"),
    [("numpy", unchanged), ("arrow", as_arrow), ("pandas", as_pandas), ("polars", as_polars)],
)
def test_batches_hold_only_misses_and_hits_load_no_model(source, batch_format, convert):
    options = {"batch_format": batch_format, "batch_size": 8, "cache": "answers", "on_error": "skip"}
    vector = jr.apply(Embed(convert), "id", "text", type=pa.list_(pa.float32(), 2), **options)

    def vectors():
        return [row["vector"] for row in SOURCES[source]().select(vector=vector).collect(**INLINE)]

    os.mkdir("outage")
    assert vectors() == [[id, id / 4] for id in range(len(ROWS)) if id != 13]
    paid()

    os.rmdir("outage")
    assert vectors() == [[id, id / 4] for id in range(len(ROWS))]
    assert paid() == ["loaded", "13"]
    assert len(vectors()) == len(ROWS)
    assert not paid()


def test_batch_with_too_few_results_stores_nothing():
    short = jr.apply(lambda ids: ids[1:], "id", type="int64", batch_format="numpy", cache="answers", on_error="skip")
    with pytest.raises(TaskError, match="one value for each"):
        csv_file().select(x=short).collect(**INLINE)
    assert not list(Path("answers").rglob("*.parquet"))


# --- files that a call reads -----------------------------------------------------------------------------------------


def read_by_name(name):
    return Path("docs", name).read_text()


def read_in_a_library(path):
    return len(np.loadtxt(path, dtype=str, ndmin=1))


def read_template(name):
    templates = jinja2.Environment(loader=jinja2.FileSystemLoader("docs"))
    return templates.get_template(name.lower()).render()


def read_compressed(name):
    with gzip.open(f"docs/{name}.gz") as file:
        return file.read()


def read_and_hide_errors(name):
    try:
        return read_by_name(name)
    except Exception:
        return ""


def read_download(name):
    download = Path(f"download-{random.random()}")
    download.write_text(name)
    return download.read_text()


@pytest.fixture
def docs():
    os.mkdir("docs")
    Path("docs/a").write_text("content")
    Path("docs/a.gz").write_bytes(gzip.compress(b"content"))
    # A file that is as new as the attempt counts as the function's own.
    time.sleep(0.05)


@pytest.mark.usefixtures("docs")
@pytest.mark.parametrize(
    ("function", "argument"),
    [
        (read_by_name, "a"),
        (read_template, "A"),
        (read_in_a_library, "docs/a"),
        (read_compressed, "a"),
        (read_and_hide_errors, "a"),
    ],
)
def test_read_of_an_uncovered_file_fails(function, argument):
    rows = jr.from_items([argument]).map(function, cache="answers", on_error="skip")
    for options in ({}, {"depends_on": [__file__]}):
        with pytest.raises(TaskError, match=r"reads .*docs/a.*depends_on.*read_files"):
            rows.collect(**INLINE, **options)
    assert not list(Path("answers").rglob("*.parquet"))


@pytest.mark.usefixtures("docs")
@pytest.mark.parametrize("depends_on", [[], ["docs"], ["docs/*"], ["docs/a"]])
def test_depends_on_allows_a_read(depends_on):
    assert jr.from_items(["a"]).map(read_by_name, cache="answers").collect(depends_on=depends_on, **INLINE) == [
        "content"
    ]


def look_up(suffix):
    return os.getenv(f"SERVICE_{suffix}")


@pytest.mark.parametrize("suffix", ["MODEL", "ABSENT"])
def test_variable_with_a_computed_name_must_be_in_env(monkeypatch, suffix):
    monkeypatch.setenv("SERVICE_MODEL", "small")
    monkeypatch.setenv("SERVICE_API_KEY", "made-up-1111")
    rows = jr.from_items(["API_KEY", suffix]).map(look_up, cache="answers")
    name = f"SERVICE_{suffix}"
    with pytest.raises(TaskError, match=f"variable {name} by a computed name"):
        rows.collect(**INLINE)

    rows = jr.from_items([suffix]).map(look_up, cache="other answers")
    assert rows.collect(env={name: "small"}, **INLINE) == ["small"]
    with pytest.raises(SpecError, match=f"Changed: the environment variable '{name}'"):
        rows.collect(env={name: "large"}, **INLINE)


@pytest.mark.usefixtures("docs")
def test_files_in_the_key_and_files_of_the_call_itself_may_be_read():
    by_path = jr.read_files("docs/a").map(lambda file: Path(file.path).read_text(), cache="one")
    assert by_path.collect(**INLINE) == ["content"]
    assert jr.from_items(["a"]).map(read_download, cache="two").collect(**INLINE) == ["a"]


# --- refusals --------------------------------------------------------------------------------------------------------


def audited(row):
    jr.named_output("audit").write(row)
    return row


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (audited, r"named_output\('audit'\) would lack"),
        (lambda row: jr.task().split.path, "include_file_paths"),
        (lambda row: range(3), "range cannot be stored"),
        (lambda row: unreliable_async("a"), "async def"),
    ],
)
@pytest.mark.parametrize("limit", [None, 5])
def test_call_that_a_hit_could_not_replace_fails_despite_on_error(function, message, limit):
    rows = json_file().map(function, cache="answers", on_error="skip")
    job = (rows.limit(limit) if limit else rows).to_job("jsonl", outputs={"audit": "jsonl"})
    with pytest.raises(TaskError, match=message):
        job.run(output="out", **INLINE)


class Totals:
    def __call__(self, row):
        return row

    def close(self):
        yield {}


def cached(**options):
    return jr.apply(ask, "text", type="string", **{"cache": "answers"} | options)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda rows: rows.select(x=jr.when(jr.col("id") == 0).then(cached())), "whole column"),
        (lambda rows: rows.filter(cached() == "a"), "whole column"),
        (lambda rows: rows.sort(cached()), "whole column"),
        (lambda rows: rows.groupby(cached()).aggregate(n=jr.Count()), "whole column"),
        (lambda rows: rows.aggregate(n=jr.Max(cached())), "whole column"),
        (lambda rows: rows.select(x=jr.rank().over(order_by=cached())), "whole column"),
        (lambda rows: rows.map(Totals, cache="answers"), r"close\(\)"),
        (lambda rows: rows.map(ask, cache=True), "directory or a URL"),
        (lambda rows: rows.map(ask, cache="s3://me:secret@bucket/answers"), "password"),
        (lambda rows: rows.map(ask, keep_answers=True), "without cache="),
        (lambda rows: rows.map(ask, cache="answers", keep_answers=1), "fingerprint"),
        (lambda rows: rows.select(x=cached(cache=None, retries=1)), "without cache="),
        (lambda rows: rows.select(x=cached(cache=None, batch_size=2)), "without cache="),
        (lambda rows: rows.select(x=cached(batch_size=2)), "needs batch_format="),
        (lambda rows: rows.select(x=cached(batch_size=0, batch_format="arrow")), "at least 1"),
        (lambda rows: rows.select(x=cached(concurrency=0)), "concurrency="),
        (lambda rows: rows.select(x=jr.apply(ask, type="string", cache="answers")), "at least one column"),
        (lambda rows: rows.map(ask, cache="out/answers"), "inside the output"),
        (lambda rows: jr.read_json(".").map(ask, cache="answers"), "inside the input"),
        (lambda rows: rows.map(ask, cache="answers").map(tags, cache="answers"), "two different functions"),
        (lambda rows: rows.map(ask, cache="ftp://localhost/answers"), "S3, GCS or Azure"),
    ],
)
def test_refused_before_any_call(build, message):
    with pytest.raises(SpecError, match=message):
        build(csv_file()).write_json("out", **INLINE)
    assert not paid()
