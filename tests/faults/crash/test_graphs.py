"""Jobs whose stages form a DAG, on a real cluster."""

import shutil
import time
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner import open_output
from jobrunner.cli.output.formatting import status_text
from jobrunner.commit.reader import verify_output
from jobrunner.master.service.validation import STAGES_MAX
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import check_no_temporary_files, cluster_for
from tests.support.jobs.batch_jobs import NUMBERS, batch_job_in, expected_rows, large_job, tiny_job
from tests.support.jobs.graph_jobs import check_sales_output, sales_job


def test_diamond_broadcast_and_two_outputs_survive_killed_worker(tmp_path: Path) -> None:
    """The join has more tasks than there are slots, so its last task needs both branches and their parent again."""
    output, gate = tmp_path / "out", tmp_path / "gate"
    with cluster_for(tmp_path, masters=1, workers=2, slots=2) as cluster:
        job = sales_job(tmp_path / "in", files=6)
        handle = cluster.client.submit(job, output=output, reducers=5, params={"gate": gate})
        wait_until(lambda: any(one.name == "join" and one.running == 4 for one in handle.status().stages), what="joins")

        owners = {(one.attempt.stage, one.attempt.partition): one.worker_id for one in handle.attempts()}
        shared = (n for n in range(6) if owners["sales", n] in (owners["amounts", n], owners["counts", n]))
        cluster.kill_worker(owners["sales", next(shared)])
        wait_until(lambda: any(one.attempts["lost"] for one in handle.status().stages), what="the loss of the worker")

        gate.touch()
        status = handle.ended(120, cleanup=True)

    assert status.state == JobState.COMMITTED, status
    assert status.stages[0].attempts["started"] > 6, "the shared parent was not rerun"
    assert all(stage.attempts["failed"] == 0 for stage in status.stages)
    assert "reads sales (one-to-one), reads rates (broadcast)" in status_text(status)

    check_sales_output(output)
    assert sorted(str(path.relative_to(output)) for path in output.rglob("*") if path.is_file()) == [
        "_SUCCESS",
        *(f"main/part-0000{number}.jsonl" for number in range(5)),
        *(f"totals/part-0000{number}.parquet" for number in range(2)),
    ]
    assert verify_output(str(output)).problems == []
    check_no_temporary_files(output)


def test_batches_survive_worker_killed_between_shuffles(tmp_path: Path) -> None:
    """The last task of `second` waits for a slot, so it needs the lost output of a reduce stage, and of its parents."""
    output, gate = tmp_path / "out", tmp_path / "gate"
    with cluster_for(tmp_path, masters=1, workers=2, slots=2) as cluster:
        job = batch_job_in(tmp_path / "in", outputs={"notes": "jsonl"})
        params = {"gate": gate, "notes": True}
        handle = cluster.client.submit(job, output=output, params=params, mappers=6)
        wait_until(lambda: any(one.name == "second" and one.running == 4 for one in handle.status().stages), what="4")

        cluster.kill_worker(next(one.worker_id for one in handle.attempts() if one.attempt.stage == "first"))
        wait_until(lambda: any(one.attempts["lost"] for one in handle.status().stages), what="the loss of the worker")
        gate.touch()
        status = handle.ended(120, cleanup=True)

    assert status.state == JobState.COMMITTED, status
    stages = {stage.name: stage for stage in status.stages}
    assert stages["first"].attempts["started"] > 3, "the reduce stage was not rerun"
    assert all(stage.attempts["failed"] == 0 for stage in status.stages)
    assert [stages[name].rows for name in ("numbers", "second", "scaled")] == [len(NUMBERS)] * 3
    assert stages["second"].bytes > 8 * len(NUMBERS)

    assert list(open_output(output)) == expected_rows()
    assert list(open_output(output, name="notes")) == [{"rows": 200, "tasks": 3}] * 3
    assert verify_output(str(output)).problems == []
    check_no_temporary_files(output)


@pytest.mark.extended
def test_task_moves_many_times_its_memory_in_batches(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("128\n")
    with cluster_for(tmp_path, masters=1, workers=1, slots=1) as cluster:
        tiny = cluster.client.submit(tiny_job(tmp_path / "in.txt"), output=tmp_path / "tiny").wait(120)
        assert list(open_output(tmp_path / "tiny")) == [{"n": 128}]
        assert tiny.counters["reduce.output_records"] == 3
        job = large_job(tmp_path / "in.txt", memory="256MiB")
        cluster.client.submit(job, output=tmp_path / "out").wait(240)
    rows = list(open_output(tmp_path / "out"))
    assert sum(row["bytes"] for row in rows) == 1 << 30
    assert max(row["resident"] for row in rows) < 300 << 20, "batches have piled up"


def pass_on(pair: tuple[str, int]) -> list[tuple[str, int]]:
    word, count = pair
    return [(word, count + 1)]


def pass_on_behind_gate(pair: tuple[str, int]) -> list[tuple[str, int]]:
    while not Path(jr.param("gate")).exists():
        time.sleep(0.1)
    return pass_on(pair)


@pytest.mark.extended
def test_longest_job_survives_late_loss_of_worker_and_leader(tmp_path: Path) -> None:
    """All output is on the only worker, so every stage runs again, partly under a new leader."""
    rounds = STAGES_MAX // 2
    steps = [jr.Step(map=lambda line: [(word, 1) for word in line.split()], reduce=jr.Sum())]
    steps += [jr.Step(map=pass_on, reduce=jr.Sum())] * (rounds - 2)
    steps += [jr.Step(map=pass_on_behind_gate, reduce=jr.Sum())]
    words, output, gate = tmp_path / "words", tmp_path / "out", tmp_path / "gate"
    words.write_text("a b a\n")

    with cluster_for(tmp_path, masters=3, workers=1, slots=1) as cluster:
        handle = cluster.client.submit(jr.Job(steps=steps), input=words, output=output, params={"gate": gate})
        wait_until(lambda: handle.status().stages[-2].running, timeout_s=500, what="the last round")
        cluster.kill_worker()
        shutil.rmtree(cluster.directory / "worker-0")
        wait_until(lambda: not handle.status().stages[0].done, what="the loss of the worker")
        cluster.start_missing()
        wait_until(lambda: handle.status().stages[10].done, what="the rerun")
        cluster.kill_leader()
        gate.touch()
        status = handle.ended(500, cleanup=True)

    assert status.state == JobState.COMMITTED, status.error
    assert len(status.stages) == STAGES_MAX
    assert status.stages[0].attempts["done"] == 2
    assert list(open_output(output)) == [("a", 1 + rounds), ("b", rounds)]
