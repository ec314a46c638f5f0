"""Programs that look right, and must give the right rows or a refusal that names the way on."""

import subprocess
import sys

import pyarrow as pa
import pytest

import jobrunner as jr

SCORES = [{"id": id, "score": score} for id, score in [(1, 10), (2, 40), (3, 20), (4, 50), (4, 30)]]
NAMES = jr.from_items([{"id": id, "name": f"n{id}"} for id in range(5)])
STEPS = {
    "distinct": lambda rows: rows.distinct("id"),
    "join": lambda rows: rows.join(NAMES, on="id", broadcast=False),
    "semi join": lambda rows: rows.join(NAMES, on="id", how="semi", broadcast=False),
    "several": lambda rows: rows.filter(jr.col("id") > 0).distinct("id").join(NAMES, on="id").select("id"),
    "function": lambda rows: rows.distinct("id").map(lambda row: {"id": row["id"]}),
    "materialized": lambda rows: rows.distinct("id").materialize(inline=True),
}


@pytest.mark.parametrize("step", STEPS.values(), ids=STEPS)
@pytest.mark.parametrize("source", [jr.from_items(SCORES), jr.from_arrow(pa.Table.from_pylist(SCORES))])
def test_limit_takes_the_first_rows_of_an_earlier_sort(source, step):
    best = step(source.sort("score", descending=True))
    assert [row["id"] for row in best.take(2, inline=True)] == [4, 2]
    assert [row["id"] for row in best.limit(1, offset=1).collect(inline=True)] == [2]


def test_limit_is_refused_if_the_key_of_the_sort_is_gone():
    ids = jr.from_items(SCORES).sort("score", descending=True).select("id")
    with pytest.raises(jr.SpecError, match=r"distinct\(.*sort\(\) after"):
        ids.distinct().take(2)
    assert [row["id"] for row in ids.join(NAMES, on="id", broadcast=True).take(2, inline=True)] == [4, 2]


def is_long(word):
    return len(word) >= jr.param("length", default=5)


def test_misspelled_parameter_is_refused_but_an_unrelated_one_is_not():
    words = jr.from_items(["tree", "river"]).filter(is_long)
    with pytest.raises(jr.SpecError, match=r"'lenght'.*'length'"):
        words.collect(params={"lenght": 4}, inline=True)
    assert words.collect(params={"day": 1}, inline=True) == ["river"]
    assert words.collect(params={"length": 4, "lengths": 1}, inline=True) == ["tree", "river"]


@pytest.mark.parametrize(
    "rate",
    [lambda area: jr.param(f"rate_{area}", 0), lambda area: jr.param("rate_us", 0) + jr.param("rate_eu", 0)],
    ids=["computed", "both"],
)
def test_similar_parameter_that_is_read_is_accepted(rate):
    assert jr.from_items(["eu"]).map(rate).collect(params={"rate_eu": 3}, inline=True) == [3]


@pytest.mark.parametrize("column", [jr.col("amuont"), jr.col("line").struct.field("amuont")], ids=["top", "nested"])
def test_misspelled_field_fails_although_a_limit_leaves_input_unread(tmp_path, column):
    (tmp_path / "in.jsonl").write_text('{"amount": 1, "line": {"amount": 1}}\n' * 200_000)
    first = jr.read_json(tmp_path / "in.jsonl").select(copy=column).limit(2)
    with pytest.raises(jr.TaskError, match=r"'amuont'.*'amount'"):
        first.write_json(tmp_path / "out", inline=True)
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("pattern", ["", "/**/*.JPG"])
def test_read_files_reads_underscores_but_no_markers(tmp_path, pattern):
    for name in ("_DSC1.JPG", "IMG2.JPG", "_raw/IMG3.JPG", ".IMG4.JPG", "_SUCCESS", "_bad_records/x.JPG"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x")
    paths = jr.read_files(f"{tmp_path}{pattern}").map(lambda file: file.path).collect(inline=True)
    assert sorted(path.rpartition("/")[2] for path in paths) == ["IMG2.JPG", "IMG3.JPG", "_DSC1.JPG"]


def test_partial_download_beside_its_file_is_refused_but_a_rotated_log_is_not(tmp_path):
    for name in ("a.log", "a.log.73920184"):
        (tmp_path / name).write_text("x\n")
    assert jr.read_text(tmp_path).count(inline=True) == 2
    (tmp_path / "a.log.5fE0c1aB").write_text("x\n")
    with pytest.raises(jr.SpecError, match=r"5fE0c1aB.*delete that file"):
        jr.read_text(tmp_path).count(inline=True)


def matches(pattern, *texts):
    rows = jr.from_arrow(pa.table({"text": texts})).select(found=jr.col("text").str.contains(pattern))
    return [row["found"] for row in rows.collect(inline=True)]


@pytest.mark.parametrize(
    ("pattern", "text"), [(r"\bärger\b", "viel ärger"), (r"\bber\b", "über"), (r"\b\pLl\b", "öl"), (r"\Bl", "öl")]
)
def test_word_boundary_fails_where_it_would_misread_a_letter(pattern, text):
    with pytest.raises(jr.TaskError, match="only ASCII letters"):
        matches(pattern, "plain", text)


def test_word_boundary_accepts_other_letters_elsewhere():
    assert matches(r"\bcat\b", "süße cat", "cat—dog", "für cats", None) == [True, True, False, None]


def test_materialize_needs_a_place_for_kept_records(tmp_path):
    numbers = jr.from_items(["1", "x"]).map(int, on_error="keep")
    with pytest.raises(jr.SpecError, match="output="):
        numbers.materialize(inline=True)
    (tmp_path / "in.jsonl").write_text("1\n{\n")
    with pytest.raises(jr.SpecError, match="output="):
        jr.read_json(tmp_path / "in.jsonl", on_error="keep").materialize(inline=True)
    assert numbers.materialize(output=tmp_path / "out", inline=True).collect(inline=True) == [1]
    assert [bad["record"] for bad in jr.open_output(tmp_path / "out", name="bad_records")] == ["x"]


@pytest.mark.parametrize(("name", "expected"), [("rate_eu", 5), ("rate_us", 1), ("rates_eu", None), ("minimun", None)])
def test_misspelt_parameter_is_refused_beside_a_computed_name(name, expected):
    rates = jr.from_items(["eu"]).map(lambda region: max(jr.param(f"rate_{region}", 1), jr.param("minimum", 0)))
    if expected is None:
        with pytest.raises(jr.SpecError, match=name):
            rates.collect(params={name: 5}, inline=True)
    else:
        assert rates.collect(params={name: 5}, inline=True) == [expected]


def test_command_takes_what_the_file_has_configured_for_tasks(tmp_path):
    (tmp_path / "job.py").write_text(
        'import jobrunner as jr\njr.configure(depends_on=["rates"])\njob = jr.from_items([1]).to_job("jsonl")'
    )
    command = [sys.executable, "-m", "jobrunner", "run", "job.py", "--output", "out"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "names 'rates'" in done.stderr


LOOKUP = """
import {module}
import jobrunner as jr

CODES = {module}.connect(":memory:")
CODES.execute("CREATE TABLE codes (code INTEGER)")
{at_import}

def count(_):
    return CODES.execute("SELECT count(*) FROM codes").fetchone()[0]

if __name__ == "__main__":
    {in_guard}
    print(jr.from_items([0]).map(count).collect(slots=1))
"""


@pytest.mark.parametrize("place", ["in_guard", "at_import"])
@pytest.mark.parametrize("module", ["sqlite3", "duckdb"])
def test_in_memory_database_must_be_filled_at_import(tmp_path, place, module):
    pytest.importorskip(module)
    statements = {"at_import": "pass", "in_guard": "pass", place: 'CODES.execute("INSERT INTO codes VALUES (1)")'}
    (tmp_path / "job.py").write_text(LOOKUP.format(module=module, **statements))
    done = subprocess.run([sys.executable, "job.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    if place == "at_import":
        assert done.stdout == "[1]\n", done.stderr
    else:
        assert done.returncode and "in-memory database" in done.stderr and "setup()" in done.stderr
