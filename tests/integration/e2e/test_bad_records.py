"""Bad records: a job can skip them and keep them with its output, to be fixed and reprocessed."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from jobrunner import Count, Csv, Job, Sum, TaskError, TotalOrder, from_items, open_output
from jobrunner.cli.output.formatting import status_text
from jobrunner.commit.reader import verify_output
from jobrunner.testing import LocalCluster, run_inline
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import LONG_LEASES

ROWS = [f"{number},{'n/a' if number % 50 == 7 else number}" for number in range(200)]

# The reader rejects this row; the map function rejects those with n/a.
ROWS[60] = "60"


def prices(row: dict[str, str]) -> Iterator[tuple[str, int]]:
    yield "seen", 1  # Discarded if the record later raises.
    yield "sum", int(row["price"])


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = {"input.bad_records": "keep", "input.bad_records_max": 5, "input.split_bytes": 300}
    with LocalCluster(masters=1, workers=2, settings=LONG_LEASES | settings) as started:
        yield started


def kept_in(output: Path) -> list[dict[str, Any]]:
    files = sorted((output / "_bad_records").iterdir())
    assert [f"_bad_records/{file.name}" for file in files] == [
        part.name for part in open_output(str(output))._manifest.bad_records
    ]
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


@pytest.mark.parametrize("reduce", [Sum(), None], ids=["reduce", "map only"])
@pytest.mark.ci_cases("reduce")
def test_bad_records_are_kept_with_output(cluster: LocalCluster, tmp_path: Path, reduce: Any) -> None:
    """Each is stored once with its position and reason, regardless of the task count, and excluded from the result."""
    source, output = tmp_path / "in.csv", tmp_path / "out"
    source.write_text("id,price\n" + "\n".join(ROWS) + "\n")
    job = Job(map=prices, reduce=reduce, input_format=Csv(), on_error="keep")
    for mode in ("error", "overwrite"):
        result = cluster.client.submit(job, input=source, output=output, mode=mode).wait()
    good = [number for number, row in enumerate(ROWS) if row != "60" and "n/a" not in row]
    found: dict[str, int] = {}
    for key, value in open_output(str(output)):
        found[key] = found.get(key, 0) + value
    assert found == {"seen": len(good), "sum": sum(good)}
    assert result.counters["input.bad_records"] == result.counters["input.bad_records_kept"] == 5
    kept = kept_in(output)
    assert {one["file"] for one in kept} == {str(source)}
    assert [one["line"] - 2 for one in kept] == [7, 57, 60, 107, 157]
    assert kept[2]["record"] == "60" and kept[2]["reason"].startswith("1 field, expected 2")
    assert kept[3]["record"] == {"id": "107", "price": "n/a"} and kept[3]["reason"].startswith("ValueError: invalid")
    text = source.read_text()
    assert all(text[one["byte"] :].startswith(str(one["line"] - 2)) for one in kept)
    assert verify_output(str(output)).problems == []


def test_exceeding_bad_record_limit_fails_job(cluster: LocalCluster, tmp_path: Path) -> None:
    """Each task stays under the limit, but the total exceeds it."""
    source = tmp_path / "in.csv"
    source.write_text("id,price\n" + "\n".join([*ROWS, "201"]) + "\n")
    job = Job(map=prices, reduce=Sum(), input_format=Csv(), on_error="skip")
    with pytest.raises(TaskError, match=r"6 bad records .*in\.csv.*, more than input.bad_records_max = 5"):
        cluster.client.submit(job, input=source, output=tmp_path / "out").wait()
    assert not (tmp_path / "out").exists()


def test_run_inline_skips_same_records_as_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    """Regression test: one bad record failed the whole job, but only inline."""
    rows = [{"price": text} for text in ("1", "n/a", "3")]
    assert run_inline(Job(map=prices, reduce=Sum(), on_error="skip"), rows) == [("seen", 2), ("sum", 4)]
    assert "skipped: a record of <records>: ValueError" in capsys.readouterr().err
    with pytest.raises(ValueError, match="invalid literal"):
        run_inline(Job(map=prices, reduce=Sum()), rows)


def tags(record: str) -> Iterator[tuple[str, dict[str, str]]]:
    entry = {}
    for tag in record:
        entry["tag"] = tag
        yield "", entry


def test_value_object_may_be_reused_across_pairs() -> None:
    """A record's pairs are buffered until map finishes it, so they must not all end up with the last value."""
    for on_error in ("fail", "skip"):
        job = Job(map=tags, on_error=cast(Any, on_error))
        assert run_inline(job, ["ab"]) == [("", {"tag": "a"}), ("", {"tag": "b"})]


def import_what_is_missing(record: str) -> None:
    import no_such_module  # noqa: F401


def test_missing_module_is_not_a_bad_record() -> None:
    """This is a fault of the worker, and skipping would drop every record that it reads."""
    with pytest.raises(ModuleNotFoundError):
        run_inline(Job(map=import_what_is_missing, on_error="skip"), ["a"])


def take_apart(row: dict[str, str]) -> Iterator[tuple[str, int]]:
    price = row.pop("price")
    yield row["id"], int(price)


def test_bad_record_is_kept_unmodified(cluster: LocalCluster, tmp_path: Path) -> None:
    """The map function may mutate the record before raising."""
    source, output = tmp_path / "in.csv", tmp_path / "out"
    source.write_text("id,price\n1,2\n2,n/a\n")
    job = Job(map=take_apart, reduce=Sum(), input_format=Csv(), on_error="keep")
    cluster.client.submit(job, input=source, output=output).wait()
    assert [one["record"] for one in kept_in(output)] == [{"id": "2", "price": "n/a"}]


def by_price(row: dict[str, str]) -> list[tuple[int, int]]:
    return [(int(row["price"]), 1)]


def test_total_order_sampling_skips_bad_records(cluster: LocalCluster, tmp_path: Path) -> None:
    """Sampling runs before submission, where a bad record would abort the job."""
    source = tmp_path / "in.csv"
    source.write_text("id,price\n" + "\n".join(ROWS) + "\n")
    job = Job(map=by_price, reduce=Sum(), partition=TotalOrder(), input_format=Csv(), on_error="skip")
    cluster.client.submit(job, input=source, output=tmp_path / "out", reducers=3).wait()
    keys = [key for key, _ in open_output(str(tmp_path / "out"))]
    assert keys == sorted(keys) and len(keys) == 195


def ratio(key: str, values: Iterator[int]) -> list[tuple[str, float]]:
    return [(key, 1 / (sum(values) - 2))]


def test_reduce_error_names_key(cluster: LocalCluster, tmp_path: Path) -> None:
    """The traceback alone does not identify one key among millions."""
    (tmp_path / "in").write_text("a b b c c c")
    job = Job(map=lambda line: [(word, 1) for word in line.split()], reduce=ratio)
    with pytest.raises(TaskError, match=r"ZeroDivisionError: .*\n\(at key 'b'\)"):
        cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out").wait()


def checked(row: dict[str, int]) -> dict[str, int]:
    if row["n"] % 10 == 3:
        raise ValueError(f"cannot take {row['n']}")
    return row


def test_masters_judge_calls_over_all_tasks(cluster: LocalCluster, tmp_path: Path) -> None:
    """Each task has one record, so its own share is 0 or 1. The rate lifts the cluster's limit of 5 records."""
    output = tmp_path / "out"
    options: dict[str, Any] = {"output": output, "mode": "overwrite", "mappers": 8}
    job = from_items({"n": n} for n in [3] * 6 + [1, 2]).map(checked, on_error="keep").to_job("jsonl")
    result = cluster.client.submit(job, max_error_rate=0.75, **options).wait()
    assert "rejected   checked failed for 6 of 8 records (75%)" in status_text(result.status)
    with pytest.raises(TaskError, match=r"more than max_error_rate = 0\.7: checked failed for 6 of 8"):
        cluster.client.submit(job, max_error_rate=0.7, **options).wait()
    job = from_items([{"n": 3}] * 2).map(checked, on_error="skip").to_job("jsonl")
    with pytest.raises(TaskError, match=r"no call succeeded: .* ValueError: cannot take 3"):
        cluster.client.submit(job, **options).wait()
    assert open_output(output).job == result.id and len(list(open_output(output, name="bad_records"))) == 6


def test_records_are_kept_once_although_worker_and_tasks_die(tmp_path: Path) -> None:
    gate = tmp_path / "gate"

    def waiting(row: dict[str, int]) -> dict[str, int]:
        gate.with_suffix(".reached").touch()
        wait_until(gate.exists)
        return checked({"n": row["n"] + 1})

    rows = from_items({"n": n} for n in range(40)).map(checked, on_error="keep")
    job = rows.groupby("n").aggregate(count=Count()).map(waiting, on_error="keep").to_job("jsonl")
    (tmp_path / "map.block.after").write_text("kill")
    env = {"JOBRUNNER_FAILPOINTS_DIR": str(tmp_path)}
    with LocalCluster(masters=1, workers=1, slots=2, env=env, settings={"session.ttl_ms": 2000}) as cluster:
        handle = cluster.client.submit(job, output=tmp_path / "out", mappers=4, reducers=3)
        wait_until(gate.with_suffix(".reached").exists)
        cluster.kill_worker()
        for block in list(cluster.directory.glob("worker-*/blocks/*/*/*")):
            block.unlink()
        gate.touch()
        cluster.start_missing()
        result = handle.wait()
    kept = sorted((one["function"], one["record"]["n"]) for one in open_output(tmp_path / "out", name="bad_records"))
    assert kept == [("checked", n) for n in (3, 13, 23, 33)] + [("waiting", n) for n in (2, 12, 22, 32)]
    assert result.counters["input.bad_records"] == 8 and len(list(open_output(tmp_path / "out"))) == 32
    assert sum(result.status.stages[0].attempts.values()) > 5
