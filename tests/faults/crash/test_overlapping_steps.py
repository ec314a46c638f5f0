"""A model on a GPU works while its input is decoded, also after a kill, a drain or a resumption."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.client.remote.handle import JobHandle
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES, cluster_for
from tests.support.jobs.overlapping_steps import (
    IMAGES,
    IMAGES_PER_TASK,
    FlakyModel,
    Judge,
    Model,
    Writer,
    check_scores,
    decode,
    decode_after_load,
    events,
    scores,
    tasks_ahead_max,
)

TASKS = IMAGES // IMAGES_PER_TASK


@contextmanager
def cluster_with_gpus(
    tmp_path: Path, *, workers: int, slots: int, masters: int = 1, **settings: object
) -> Iterator[LocalCluster]:
    gpus = {"worker.gpus": ",".join(map(str, range(workers)))}
    with cluster_for(tmp_path, SETTINGS | gpus | settings, masters=masters, workers=workers, slots=slots) as cluster:
        yield cluster


def submit(cluster: LocalCluster, tmp_path: Path, *, resume: bool = False) -> JobHandle:
    job = scores().to_job("jsonl")
    params = {"log": tmp_path / "log"}
    return cluster.client.submit(job, output=tmp_path / "out", params=params, mappers=TASKS, resume=resume)


@pytest.mark.parametrize("slots", [1, 2])
def test_model_is_loaded_once_and_stays_close_behind(tmp_path: Path, slots: int) -> None:
    with cluster_with_gpus(tmp_path, workers=1, slots=slots) as cluster:
        submit(cluster, tmp_path).wait(120)

    check_scores(tmp_path / "out")
    assert events(tmp_path / "log").count("load") == 1
    # Besides two rounds of the decoder, the model has a running task and a queued one.
    assert tasks_ahead_max(tmp_path / "log") <= 2 * slots + 2


@pytest.mark.parametrize(("model", "timeout", "loads"), [(Model, None, 1), (Model, 60, 1), (FlakyModel, None, 2)])
def test_model_loads_while_its_first_input_is_decoded(
    tmp_path: Path, model: type, timeout: int | None, loads: int
) -> None:
    log = tmp_path / "log"
    job = jr.from_items(range(IMAGES)).map(decode_after_load).map(model, gpus=1, timeout=timeout).to_job("jsonl")
    with cluster_with_gpus(tmp_path, workers=1, slots=2) as cluster:
        result = cluster.client.submit(job, output=tmp_path / "out", params={"log": log}, mappers=4).wait(120)

    check_scores(tmp_path / "out")
    assert events(log).count("load") == loads
    assert result.counters["loads"] == 1


def test_second_model_gets_a_process_of_its_own_after_the_first_has_finished(tmp_path: Path) -> None:
    log = tmp_path / "log"
    job = jr.from_items(range(8)).map(Writer, gpus=1).map(decode).map(Judge, gpus=1).select("id").to_job("jsonl")
    with cluster_with_gpus(tmp_path, workers=1, slots=2) as cluster:
        cluster.client.submit(job, output=tmp_path / "out", params={"log": log}, mappers=4).wait(120)

    calls = [event for event in events(log) if event != "decode"]
    assert calls == ["load", *["Writer"] * 8, "load", *["Judge"] * 8]


def test_decoder_pauses_behind_a_slow_model_and_resume_repeats_no_finished_call(tmp_path: Path) -> None:
    log = tmp_path / "log"
    for flag in ("hold", "fail"):
        (tmp_path / f"log.{flag}").touch()
    with cluster_with_gpus(tmp_path, workers=1, slots=2) as cluster:
        handle = submit(cluster, tmp_path)
        wait_until(lambda: "middle" in events(log), what="the middle image")
        wait_until(lambda: "to catch up" in str(handle.status().waiting_for), what="the decoder to pause")
        wait_until(lambda: len(list(cluster.directory.glob("worker-0/blocks/*/*/*"))) <= 6, what="the deletions")

        (tmp_path / "log.hold").unlink()
        assert handle.ended(120, cleanup=True).error is not None
        (tmp_path / "log.fail").unlink()
        submit(cluster, tmp_path, resume=True).wait(120)

    check_scores(tmp_path / "out")
    assert events(log).count("score") <= IMAGES + IMAGES_PER_TASK
    assert events(log).count("decode") <= IMAGES + 2 * IMAGES_PER_TASK


def test_resume_decodes_again_if_the_model_turns_out_to_have_changed(tmp_path: Path) -> None:
    (tmp_path / "log.fail").touch()
    (tmp_path / "log.weights").write_text("old")
    with cluster_with_gpus(tmp_path, workers=1, slots=2) as cluster:
        assert submit(cluster, tmp_path).ended(120, cleanup=True).error is not None
        (tmp_path / "log.fail").unlink()
        (tmp_path / "log.weights").write_text("newer")
        with pytest.raises(jr.TaskError, match="cannot reuse finished calls"):
            submit(cluster, tmp_path, resume=True).wait(120)
        status = submit(cluster, tmp_path, resume=True).wait(120).status

    check_scores(tmp_path / "out")
    assert status.stages[-1].reused == 0


@pytest.mark.parametrize("fault", ["kill", pytest.param("drain", marks=pytest.mark.extended)])
def test_loss_of_a_worker_repeats_no_finished_call(tmp_path: Path, fault: str) -> None:
    log = tmp_path / "log"
    (tmp_path / "log.hold").touch()
    with cluster_with_gpus(tmp_path, workers=2, slots=2, **SHORT_LEASES) as cluster:
        handle = submit(cluster, tmp_path)
        wait_until(lambda: "middle" in events(log), what="the middle image")
        if fault == "kill":
            cluster.kill_worker(0)
        else:
            cluster.client.drain_worker(0)
        (tmp_path / "log.hold").unlink()
        status = handle.wait(120).status

    check_scores(tmp_path / "out")
    assert status.stages[-1].attempts["done"] == TASKS


def test_model_survives_the_loss_of_the_leader_and_of_every_worker(tmp_path: Path) -> None:
    log = tmp_path / "log"
    (tmp_path / "log.hold").touch()
    with cluster_with_gpus(tmp_path, masters=3, workers=2, slots=2, **SHORT_LEASES) as cluster:
        job = scores().map(dict).to_job("jsonl")
        handle = cluster.client.submit(job, output=tmp_path / "out", params={"log": log}, mappers=TASKS)
        wait_until(lambda: "load" in events(log), what="the first load")
        cluster.kill_worker(0)
        cluster.start_missing()

        wait_until(lambda: "middle" in events(log), what="the middle image")
        cluster.kill_leader()
        cluster.kill_worker(1)
        (tmp_path / "log.hold").unlink()
        handle.wait(120)

    check_scores(tmp_path / "out")
