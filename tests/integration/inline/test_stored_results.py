"""`expensive=True` and `resume`: no mistake after a function repeats one of its finished calls."""

import logging
from collections import Counter
from contextlib import nullcontext

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.engine.resume import upgrades
from tests.support.inline.resumable import Project, project  # noqa: F401 - a fixture

# ruff: noqa: F811

FLOW = """
    import uuid

    import jobrunner as jr

    def ask(line):
        with open("calls", "a") as log:
            log.write(line + "\\n")
        word, number = line.split()
        return {{"word": word, "n": int(number), "id": uuid.uuid4().hex}}

    def broken(row):
        raise jr.NonRetryableError("a mistake")

    answers = jr.read_text("in").map(ask, expensive=True)
    job = {job}
"""
LINES = 12


def calls(project: Project) -> Counter[str]:
    return Counter((project.home / "calls").read_text().splitlines())


@pytest.mark.parametrize(
    ("corrected", "rows"),
    [
        ("answers.select('word', twice=jr.col('n') * 2).to_job('jsonl')", LINES),
        ("answers.to_job('parquet')", LINES),
        ("answers.select('n').to_job('csv')", LINES),
        ("answers.filter(jr.col('n') >= 20).to_job('jsonl')", 4),
        ("answers.map(lambda row: {'n': row['n']}, schema={'n': 'int64'}).to_job('parquet')", LINES),
        ("answers.groupby('word').aggregate(total=jr.Sum('n')).to_job('jsonl')", 3),
        ("answers.sort('n').to_job('jsonl')", LINES),
        ("answers.join(jr.from_items([{'word': 'a', 'rank': 1}]), on='word').to_job('jsonl')", 4),
    ],
)
def test_change_after_the_function_repeats_no_call(project, corrected, rows):
    project.write("flow.py", FLOW.format(job="answers.map(broken).to_job('jsonl')"))
    assert "a mistake" in str(project.run().error)
    paid = calls(project)
    assert paid

    project.write("flow.py", FLOW.format(job=corrected))
    resumed = project.run(resume=True)
    assert resumed.error is None
    assert len(resumed.records) == rows
    assert list(calls(project).values()) == [1] * LINES


SOURCES = {
    "text": "jr.read_text('in')",
    "csv": "jr.read_csv('lines.csv')",
    "filtered json": "jr.read_json('lines.jsonl').filter(jr.col('line') != '')",
    "parquet": "jr.read_parquet('lines.parquet')",
    "items": "jr.from_items([{'line': f'a {n}'} for n in range(12)])",
}


def write_flow(project, source, *, answers, job):
    """Write a program that defines `source` and `answers`, and files with the column `line`."""
    lines = [f"a {number}" for number in range(LINES)]
    if not (project.home / "lines.parquet").exists():
        project.write("lines.csv", "\n".join(["line", *lines]))
        project.write("lines.jsonl", "\n".join(f'{{"line": "{line}"}}' for line in lines))
        pq.write_table(pa.table({"line": lines}), project.home / "lines.parquet")
    definitions = f"source = {SOURCES[source]}\n    answers = {answers}"
    flow = FLOW.format(job=f"{job}.to_job('jsonl')")
    project.write("flow.py", flow.replace('answers = jr.read_text("in").map(ask, expensive=True)', definitions))


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("join", ["answers.join(rows, on='line')", "rows.join(answers, on='line')"])
def test_second_use_of_the_source_repeats_no_call(project, source, join):
    line = "row" if source == "text" else "row['line']"
    answers = f"source.map(lambda row: ask({line}) | {{'line': {line}}}, expensive=True)"
    write_flow(project, source, answers=answers, job="answers.map(broken)")
    assert "a mistake" in str(project.run().error)

    rows = "source.map(lambda line: {'line': line})" if source == "text" else "source"
    write_flow(project, source, answers=answers, job=join.replace("rows", rows))
    assert len(project.run(resume=True).records) == LINES
    assert list(calls(project).values()) == [1] * LINES


@pytest.mark.parametrize("source", ["csv", "items"])
@pytest.mark.parametrize(
    ("corrected", "fields", "total"),
    [
        ("source.with_columns(n=answers.cast('float64'), again=answers)", {"line", "n", "again"}, 66),
        ("source.select(n=jr.coalesce(answers, 0) * 2)", {"n"}, 132),
    ],
)
def test_change_beside_an_apply_repeats_no_call(project, source, corrected, fields, total):
    answers = "jr.apply(lambda line: ask(line)['n'], 'line', type='int64', expensive=True)"
    write_flow(project, source, answers=answers, job="source.with_columns(n=1 // (answers - 11))")
    assert project.run().error is not None

    write_flow(project, source, answers=answers, job=corrected)
    records = project.run(resume=True).records
    assert (set(records[0]), sum(row["n"] for row in records)) == (fields, total)
    assert list(calls(project).values()) == [1] * LINES


@pytest.mark.parametrize("schema", [None, {"n": "int64"}])
def test_expensive_apply_is_called_once_and_only_for_the_rows_that_reach_it(tmp_path, schema):
    def halve(number):
        with open(tmp_path / "calls", "a") as log:
            print(number, file=log)
        return number // 2

    def halved(operand):
        return jr.apply(halve, operand, type="int64", expensive=True)

    rows = jr.from_items([{"n": 8}, {"n": 9}, {"n": None}], schema=schema)
    half = halved("n")
    quarter = halved(jr.when(jr.col("n") == 8).then(half).otherwise(0))
    result = rows.select(half=jr.when(jr.col("n") > 0).then(half), quarter=quarter).filter(halved("quarter") == 1)
    assert result.collect(inline=True) == [{"half": 4, "quarter": 2}]
    assert sorted(map(int, (tmp_path / "calls").read_text().split())) == [0, 0, 0, 0, 2, 4, 8, 9]


@pytest.mark.parametrize("source", ["csv", "items"])
def test_resumed_run_keeps_the_order_of_a_shuffle(project, source):
    answers = "source.shuffle().map(lambda row: ask(row['line']), expensive=True)"
    write_flow(project, source, answers=answers, job="answers.map(broken)")
    assert "a mistake" in str(project.run().error)

    write_flow(project, source, answers=answers, job="answers")
    assert sorted(row["n"] for row in project.run(resume=True).records) == list(range(LINES))
    assert list(calls(project).values()) == [1] * LINES


def test_change_of_the_function_repeats_its_calls(project):
    project.write("flow.py", FLOW.format(job="answers.select('n').to_job('jsonl')"))
    project.run()
    project.edit("int(number)", "-int(number)")
    resumed = project.run(resume=True)
    assert min(row["n"] for row in resumed.records) == -23
    assert list(calls(project).values()) == [2] * LINES


def test_change_of_the_declared_schema_repeats_no_call(project):
    project.write("flow.py", FLOW.format(job="answers.to_job('parquet')"))
    project.edit("expensive=True", "expensive=True, schema={'word': 'int64', 'n': 'int64', 'id': 'string'}")
    assert "ask" in str(project.run().error)
    project.edit("'word': 'int64'", "'word': 'string'")
    assert len(project.run(resume=True).records) == LINES
    assert list(calls(project).values()) == [1] * LINES


@pytest.mark.parametrize("option", ["on_error='skip'", "on_error='keep'", "retries=2", "timeout=60"])
@pytest.mark.parametrize("given", ["expensive=True", "concurrency=1"])
def test_new_policy_keeps_the_tasks_in_which_no_call_failed(project, given, option):
    project.write("flow.py", FLOW.format(job="answers.select('n').to_job('jsonl')"))
    project.edit("expensive=True", given)
    project.write("in/3.txt", "a 3\nb x\nc 23\n")
    assert project.run(mappers=4).error is not None

    project.edit(given, f"{given}, {option}")
    if "on_error" not in option:
        project.write("in/3.txt", "a 3\nb 13\nc 23\n")
    resumed = project.run(resume=True, mappers=4)
    assert resumed.error is None
    assert [count for line, count in calls(project).items() if not line.endswith(("3", "x"))] == [1] * 9


def test_run_without_resume_names_finished_work_and_leaves_it_usable(project, caplog):
    project.write("flow.py", FLOW.format(job="answers.map(broken).to_job('jsonl')"))
    project.run()
    with caplog.at_level(logging.INFO):
        project.plan()
    assert "resume" in caplog.text

    project.edit("answers.map(broken)", "answers")
    assert len(project.run(resume=True).records) == LINES
    assert list(calls(project).values()) == [1] * LINES


def test_limit_still_stops_the_calls():
    rows = jr.from_items(range(1000)).map(lambda n: 1 // (n < 100) * n, expensive=True)
    assert rows.take(3, inline=True, mappers=1) == [0, 1, 2]


def test_explain_gives_the_reason_for_the_number_of_tasks():
    text = str(jr.from_items(range(1000)).map(str, expensive=True).explain())
    assert "results" in text
    assert "expensive" in text


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [(upgrades.RELEASE, "0.0.1", "flow.ask changed"), (upgrades.PYTHON, "3.1.4", "they ran on Python 3.1.4")],
)
@pytest.mark.parametrize("is_expensive", [True, False])
def test_upgrade_stops_only_a_run_that_would_pay_again(project, monkeypatch, caplog, is_expensive, name, value, cause):
    project.write("flow.py", FLOW.format(job="answers.to_job('jsonl')"))
    project.edit("expensive=True", f"expensive={is_expensive}")
    values = upgrades.release_values() | {name: value}
    with monkeypatch.context() as patch:
        patch.setattr(upgrades, "release_values", lambda: values)
        project.run()
    project.edit("int(number)", "-int(number)")

    with pytest.raises(jr.SpecError, match=f"cannot reuse .* because {cause}") if is_expensive else nullcontext():
        project.plan(resume=True)
    assert is_expensive or f"must run because {cause}" in caplog.text

    for number in range(4):
        project.write(f"in/{number}.txt", f"tuesday {number}\n")
    project.plan(resume=True)
