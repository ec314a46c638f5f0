"""A result that cannot be converted, stored or written costs one record, and is blamed on its function."""

import threading

import pytest

import jobrunner as jr
from jobrunner import TaskError

HALF_AN_EMOJI = "\ud83d"


def answer(n):
    return {"n": n, "text": HALF_AN_EMOJI if n == 3 else "fine"}


def misfit(n):
    return {"n": "three" if n == 3 else n}


def with_lock(n):
    return {"n": n, "title": threading.Lock() if n == 3 else None}


def misfit_batch(table):
    return {"n": ["three" if n == 3 else n for n in table["n"].to_pylist()]}


NUMBERS = jr.from_items(range(20))
GOOD = [n for n in range(20) if n != 3]
CASES = {
    "parquet": (lambda **options: NUMBERS.map(answer, **options), "write_parquet", "answer"),
    "stored": (lambda **options: NUMBERS.map(answer, expensive=True, **options), "write_parquet", "answer"),
    "schema": (lambda **options: NUMBERS.map(misfit, schema={"n": "int64"}, **options), "write_json", "misfit"),
    "pickle": (lambda **options: NUMBERS.map(with_lock, expensive=True, **options), "write_json", "with_lock"),
    "batch": (
        lambda **options: jr.from_items([{"n": n} for n in range(20)]).map_batches(
            misfit_batch, schema={"n": "int64"}, **options
        ),
        "write_json",
        "misfit_batch",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_bad_result_is_skipped_alone(tmp_path, case):
    dataset, writer, _ = CASES[case]
    getattr(dataset(on_error="skip"), writer)(str(tmp_path / "out"), inline=True)
    assert [int(row["n"]) for row in jr.open_output(str(tmp_path / "out"))] == GOOD


@pytest.mark.parametrize("case", CASES)
def test_error_names_the_function(tmp_path, case):
    dataset, writer, function = CASES[case]
    with pytest.raises(TaskError, match=function) as raised:
        getattr(dataset(), writer)(str(tmp_path / "out"), inline=True)
    assert "function dataset" not in str(raised.value)
    assert "encoding=" not in str(raised.value)


def test_error_names_the_field_that_cannot_be_pickled():
    with pytest.raises(TaskError, match="title"):
        NUMBERS.map(with_lock, expensive=True).collect(inline=True)


def test_bad_result_is_kept(tmp_path):
    output = str(tmp_path / "out")
    NUMBERS.map(misfit, schema={"n": "int64"}, on_error="keep").write_json(output, inline=True)
    [kept] = jr.open_output(output, name="bad_records")
    assert "three" in str(kept)


def test_kept_record_does_not_count_as_a_result(tmp_path, caplog):
    NUMBERS.map(with_lock, expensive=True, on_error="keep").write_json(str(tmp_path / "out"), inline=True)
    assert "1 of 20 records" in caplog.text


def test_json_keeps_half_an_emoji(tmp_path):
    NUMBERS.map(answer).write_json(str(tmp_path / "out"), inline=True)
    text = "".join(path.read_text() for path in (tmp_path / "out").glob("part-*"))
    assert '"\\ud83d"' in text
    assert len(text.splitlines()) == 20


def test_timeout_with_threads_says_what_to_do_instead():
    with pytest.raises(jr.SpecError, match="async"):
        NUMBERS.map(answer, concurrency=4, timeout=1)
