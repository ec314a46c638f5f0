"""A committed `job_id` accepts the same work quietly, and refuses any other."""

import datetime
import os
import shutil
from functools import partial

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.client.submission import work_digests
from jobrunner.support.spec.job_key import JobKey, Work

NUMBERS = jr.from_items([{"n": n} for n in range(300)])
N = jr.col("n")


@pytest.fixture
def write(tmp_path):
    def run(dataset):
        return dataset.write_json(tmp_path / "out", mode="overwrite", job_id="night", inline=True).report.outcome

    return run


@pytest.fixture
def landing(tmp_path):
    (tmp_path / "in").mkdir()
    for name, text in (("a", "n\n1\n"), ("b", "n\n2\n")):
        (tmp_path / "in" / f"{name}.csv").write_text(text)
    return tmp_path / "in"


def rows_of(*numbers):
    return jr.from_items({"n": n} for n in numbers)


def times(*nanoseconds):
    return jr.from_arrow(pa.table({"at": pa.array(nanoseconds, pa.timestamp("ns"))})).select(day=jr.col("at").dt.day())


def among(numbers):
    return NUMBERS.filter(lambda row: row["n"] in numbers)


def is_after(row, day):
    return row["n"] > day.day


CASES = {
    "items": (rows_of(1, 2), rows_of(2, 1), rows_of(1, 3)),
    "repeated items": (rows_of(1, 1), rows_of(1, 1), rows_of(1)),
    "table": (times(1, 2), times(2, 1), times(1, 3)),
    "filter": (NUMBERS.filter(N > 1), NUMBERS.filter(N > 1), NUMBERS.filter(N > 2)),
    "no filter": (NUMBERS.filter((N > 1) & (N < 9)), NUMBERS.filter(N < 9).filter(N > 1), NUMBERS),
    "long list": tuple(NUMBERS.filter(N.is_in(values)) for values in (range(200), range(199, -1, -1), range(201))),
    "window": tuple(NUMBERS.filter(jr.Sum("n").over(N % size) > 0) for size in (2, 2, 3)),
    "default": tuple(NUMBERS.filter(lambda row, n=n: row["n"] > n) for n in (1, 1, 2)),
    "closure": tuple(map(among, ([1, 2], [2, 1], [1, 3]))),
    "partial": tuple(NUMBERS.filter(partial(is_after, day=datetime.date(2027, 1, day))) for day in (1, 1, 2)),
}


@pytest.mark.parametrize(("first", "same", "other"), CASES.values(), ids=CASES)
def test_other_items_or_filters_are_refused(write, first, same, other):
    assert [write(first), write(same)] == ["committed", "already committed"]
    with pytest.raises(jr.SpecError, match=r"other items, filter expressions.*another job_id"):
        write(other)


def test_key_that_was_stored_without_bound_values_is_recognized(write, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(work_digests, "selection_digest", lambda plain, with_bound_values: plain[:10])
        write(among([1]))
    assert write(among([1])) == "already committed"
    with pytest.raises(jr.SpecError, match="other items"):
        write(among([1]).filter(N > 0))


def test_other_computed_column_only_warns(write, caplog):
    outcomes = [write(NUMBERS.with_columns(day=jr.lit(datetime.date(2027, 1, day)))) for day in (1, 2)]
    assert outcomes == ["committed", "already committed"] and "other code" in caplog.text


@pytest.mark.parametrize("is_materialized", [False, True])
def test_corrected_or_added_file_is_refused(write, landing, is_materialized):
    def rows():
        return jr.read_csv(landing).materialize(inline=True) if is_materialized else jr.read_csv(landing)

    write(rows())
    for name, text in (("c", "n\n3\n"), ("a", "n\n7\n")):
        (landing / f"{name}.csv").write_text(text)
        with pytest.raises(jr.SpecError, match="other versions of the input files"):
            write(rows())
        (landing / "c.csv").unlink(missing_ok=True)


def test_files_may_be_delivered_again_or_deleted(write, landing):
    write(jr.read_csv(landing))
    os.utime(landing / "a.csv", (2**31, 2**31))
    assert write(jr.read_csv(landing)) == "already committed"
    (landing / "a.csv").unlink()
    assert write(jr.read_csv(landing)) == "already committed"
    shutil.rmtree(landing)
    assert write(jr.read_csv(landing)) == "already committed"


def test_large_input_is_compared_by_its_times(write, landing, monkeypatch):
    monkeypatch.setattr(work_digests, "_READ_BYTES_MAX", 1)
    assert [write(jr.read_csv(landing)) for _ in range(2)] == ["committed", "already committed"]
    os.utime(landing / "a.csv", (2**31, 2**31))
    with pytest.raises(jr.SpecError, match="other versions"):
        write(jr.read_csv(landing))


def test_job_that_replaces_its_materialized_input_can_be_repeated(write, tmp_path):
    NUMBERS.write_json(tmp_path / "out", inline=True)
    halved = jr.read_json(tmp_path / "out").filter(N % 2 == 0)
    assert [write(halved.materialize(inline=True)) for _ in range(2)] == ["committed", "already committed"]


def test_new_incremental_files_wait_for_the_next_key(landing, tmp_path):
    pytest.importorskip("deltalake")
    new = jr.read_csv(landing, incremental=True)
    new.write_delta(tmp_path / "t", mode="append", job_id="night", inline=True)
    (landing / "c.csv").write_text("n\n3\n")
    assert new.write_delta(tmp_path / "t", mode="append", job_id="night", inline=True).report.rows_inserted == 2


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
def test_newer_version_of_an_input_table_is_refused(write, tmp_path, kind):
    pytest.importorskip({"delta": "deltalake", "iceberg": "pyiceberg"}[kind])
    table, options = (tmp_path / "t", {}) if kind == "delta" else ("a.t", {"catalog": str(tmp_path / "lake")})
    append = partial(getattr(NUMBERS, f"write_{kind}"), table, mode="append", inline=True, **options)
    read = partial(getattr(jr, f"read_{kind}"), table, **options)
    append()
    assert [write(read()) for _ in range(2)] == ["committed", "already committed"]

    # A job's own commit is no change to its input.
    double = partial(getattr(read(), f"write_{kind}"), table, mode="append", job_id="double", inline=True, **options)
    assert [double().report.outcome for _ in range(2)] == ["committed", "already committed"]
    with pytest.raises(jr.SpecError, match="input files or tables"):
        write(read())


def test_pinned_or_deleted_table_can_be_repeated(write, tmp_path):
    pytest.importorskip("deltalake")
    for outcome in ("committed", "already committed"):
        NUMBERS.write_delta(tmp_path / "t", mode="append", inline=True)
        assert write(jr.read_delta(tmp_path / "t", version=0)) == outcome

    shutil.rmtree(tmp_path / "out")
    write(jr.read_delta(tmp_path / "t"))
    shutil.rmtree(tmp_path / "t")
    assert write(jr.read_delta(tmp_path / "t")) == "already committed"


def test_key_without_work_matches_any_and_overlapping_runs_compare_theirs():
    old = JobKey("night", inputs="i", params="p", code="c" * 32)
    first, second = (old.with_work(Work(digit * 10, "f" * 10, 999_999_999, 2**42)) for digit in "12")
    assert first.is_repeat_of(old) and first.code_digest == old.code_digest and len(first.code) <= 64
    assert not second.is_repeat_of(first)
