"""Input that cannot be decoded, and sources of which no record can be parsed."""

from pathlib import Path

import pytest

import jobrunner as jr

PAGE = "<html>\n<h1>Bad gateway</h1>\n</html>\n"
SCHEMA = {"id": "int64"}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (jr.read_csv, "town,n\nGenève,1\nBern,2\n"),
        (jr.read_text, "Genève\nBern\n"),
        (jr.read_json, '{"town": "Genève"}\n{"town": "Bern"}\n'),
        (lambda url, **more: jr.read_json(url, columns=["town"], **more), '{"town": "Genève"}\n{"town": "Bern"}\n'),
        (lambda url, **more: jr.read_json(url, schema={"a": "string"}, **more), '{"a": "Genève"}\n{"a": "Bern"}\n'),
    ],
)
def test_line_in_another_encoding_is_a_bad_record(read, text):
    Path("towns").write_text(text, "cp1252")
    with pytest.raises(jr.JobrunnerError, match="encoding=") as caught:
        read("towns").collect(inline=True)
    assert "skip" not in str(caught.value)
    assert len(read("towns", on_error="skip").collect(inline=True)) == 1
    assert "Genève" in str(read("towns", encoding="cp1252").collect(inline=True))


def test_output_survives_a_source_without_a_good_record():
    Path("ids.jsonl").write_text('{"id": 1}\n{"id"\n')
    ids = jr.read_json("ids.jsonl", schema=SCHEMA, on_error="skip")
    ids.write_parquet("out", mode="overwrite", inline=True)
    Path("ids.jsonl").write_text(PAGE)
    with pytest.raises(jr.JobrunnerError, match=r"no record .* could be parsed.*ids\.jsonl"):
        ids.write_parquet("out", mode="overwrite", inline=True)
    assert list(jr.open_output("out")) == [{"id": 1}]


def test_good_source_does_not_excuse_the_other_side_of_a_join():
    Path("good.csv").write_text("id\n1\n")
    Path("bad.jsonl").write_text(PAGE)
    joined = jr.read_csv("good.csv").join(jr.read_json("bad.jsonl", schema=SCHEMA, on_error="skip"), on="id")
    with pytest.raises(jr.JobrunnerError, match="could be parsed"):
        joined.collect(inline=True)


def test_job_fails_only_if_no_task_parses_a_record():
    job = jr.Job(map=lambda row: [(row["id"], 1)], input_format="jsonl")
    options = {"inline": True, "settings": {"input.bad_records": "skip", "input.split_bytes": 8}}
    Path("ids.jsonl").write_text(PAGE)
    with pytest.raises(jr.JobrunnerError, match="could be parsed"):
        job.run(input="ids.jsonl", output="out", **options)
    Path("ids.jsonl").write_text(PAGE + '{"id": 1}\n' + PAGE)
    job.run(input="ids.jsonl", output="out", **options)
    assert list(jr.open_output("out")) == [(1, 1)]


@pytest.mark.parametrize(("lines", "rate"), [(3, None), (150, 1)])
def test_unparsable_file_does_not_count_as_loaded(lines, rate):
    pytest.importorskip("deltalake")
    Path("new").mkdir()
    ids = jr.read_json("new", schema=SCHEMA, on_error="skip", incremental=True)
    Path("new/a.jsonl").write_text("oops\n" * lines)
    with pytest.raises(jr.JobrunnerError, match="pars"):
        ids.write_delta("table", mode="append", max_error_rate=rate, mappers=3, inline=True)
    Path("new/a.jsonl").write_text('{"id": 7}\n')
    ids.write_delta("table", mode="append", inline=True)
    assert jr.read_delta("table").collect(inline=True) == [{"id": 7}]
