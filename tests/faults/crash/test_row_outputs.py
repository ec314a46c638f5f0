"""Partitions and named outputs under kills: they are committed together, and each row counts once."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.client import JobState
from jobrunner.support.failpoints import NAMES
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import check_no_temporary_files, cluster_for
from tests.support.clusters.crash_faults import Faults, make_ready

STEPS = [name for name in NAMES if name.startswith("commit.") and not name.startswith("commit.retract.")]
NUMBERS = range(40)


def by_day(line: str) -> Iterator[tuple[int, int]]:
    number = int(line)
    jr.named_output("mapped").write({"n": number, "odd": number % 2, "attempt": jr.task().attempt})
    yield number % int(jr.param("days")), number


def rows_of_day(day: int, numbers: Iterator[int]) -> Iterator[dict[str, Any]]:
    while not os.path.exists(jr.param("gate", "/")):
        jr.task().progress()
        time.sleep(0.02)
    jr.named_output("days").write({"day": day})
    return ({"day": day, "n": number} for number in numbers)


JOB = jr.Job(
    map=by_day,
    reduce=rows_of_day,
    output_format=jr.Parquet(partition_by="day"),
    outputs={"mapped": jr.JsonLines(partition_by="odd"), "days": "csv"},
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalCluster, Faults, Path]]:
    root = tmp_path_factory.mktemp("rows")
    faults = Faults(root / "faults")
    (root / "in").mkdir()
    for file in range(4):
        (root / "in" / str(file)).write_text("".join(f"{number}\n" for number in NUMBERS[file::4]))
    with cluster_for(root, masters=1, workers=2, slots=1, env=faults.env) as cluster:
        yield cluster, faults, root / "in"


def check(handle: jr.JobHandle, output: Path, days: int) -> None:
    status = handle.ended(120, cleanup=True)
    assert status.state == JobState.COMMITTED, status
    assert sorted((row["n"], row["day"]) for row in jr.open_output(output)) == [(n, n % days) for n in NUMBERS]
    assert sorted(row["n"] for row in jr.open_output(output, name="mapped")) == list(NUMBERS)
    assert sorted(row["day"] for row in jr.open_output(output, name="days")) == list(range(days))
    assert verify_output(str(output)).problems == []
    check_no_temporary_files(output)


@pytest.mark.parametrize("point", STEPS)
@pytest.mark.ci_cases("commit.move.one")
def test_commit_step_is_retried_after_kill(
    shared: tuple[LocalCluster, Faults, Path], tmp_path: Path, point: str
) -> None:
    cluster, faults, source = shared
    options: dict[str, Any] = {"input": source, "output": tmp_path / "out", "reducers": 2, "mode": "overwrite_all"}
    faults.clear()
    make_ready(cluster, workers=2)
    if point == "commit.replace.moved":
        cluster.client.submit(JOB, params={"days": 7}, **options).ended(120, cleanup=True)
    faults.arm(point, "kill")
    check(cluster.client.submit(JOB, params={"days": 5}, **options), tmp_path / "out", 5)
    assert faults.fired(point)


def test_regrouped_rows_are_recomputed_after_their_worker_is_lost(
    shared: tuple[LocalCluster, Faults, Path], tmp_path: Path
) -> None:
    """Each reducer must store the same batches again, because other writers have sealed their files."""
    cluster, faults, source = shared
    faults.clear()
    make_ready(cluster, workers=2)
    gate = tmp_path / "gate"

    class Gated(jr.OutputFormat):
        extension = ".txt"

        def partitioning(self) -> list[str]:
            return ["day"]

        def open_rows(self, stream: Any, schema: Any) -> jr.RowWriter:
            while jr.task().partition and not gate.exists():
                jr.task().progress()
                time.sleep(0.02)
            return jr.Parquet().open_rows(stream, schema)

        def reader(self) -> Any:
            return jr.Parquet()

    def spread(_: int, numbers: Iterator[int]) -> Iterator[dict[str, Any]]:
        return ({"day": n % 20, "n": n, "note": None if n % 3 else "x"} for n in numbers)

    job = jr.Job(map=lambda line: [(int(line) % 7, int(line))], reduce=spread, output_format=Gated())
    handle = cluster.client.submit(job, input=source, output=tmp_path / "out", reducers=3)
    wait_until(lambda: handle.status().stages[2].done == 1, what="the first writer")
    cluster.kill_worker(next(one.worker_id for one in handle.attempts() if one.attempt.stage == "reduce"))
    gate.touch()
    assert handle.wait().status.stages[1].attempts["started"] > 3
    output = jr.open_output(tmp_path / "out", format=Gated())
    assert len(output.parts) == 20 and sorted(row["n"] for row in output) == list(NUMBERS)


def test_named_rows_of_a_map_that_runs_again_count_once(
    shared: tuple[LocalCluster, Faults, Path], tmp_path: Path
) -> None:
    cluster, faults, source = shared
    faults.clear()
    make_ready(cluster, workers=2)
    gate = tmp_path / "gate"
    handle = cluster.client.submit(
        JOB, input=source, output=tmp_path / "out", reducers=3, params={"days": 20, "gate": gate}
    )
    wait_until(lambda: handle.status().stages[0].done == handle.status().stages[0].tasks, what="the maps")
    cluster.kill_worker(next(one.worker_id for one in handle.attempts() if one.attempt.stage == "map"))
    # The other worker's only slot may be waiting for it.
    gate.touch()
    check(handle, tmp_path / "out", 20)
    maps = handle.status().stages[0]
    assert maps.attempts["started"] > maps.tasks
