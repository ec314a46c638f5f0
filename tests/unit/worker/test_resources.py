"""Allocation of multiple slots and GPUs to attempts, and detection of host resources."""

from pathlib import Path

import pytest

from jobrunner.client.job import Job
from jobrunner.engine.graph.limits import read_resource_request
from jobrunner.protocol.values import AttemptSize, EndCause, ResourceRequest
from jobrunner.protocol.worker import Start
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings, WorkerSection
from jobrunner.worker.core import actions as todo
from jobrunner.worker.resources import find_gpus, worker_capacity
from tests.support.fakes.worker_core import JOB, OTHER, Worker, kinds, map_done, start


def sized(token: int, *, slots: int = 1, gpus: float = 0, job: JobId = JOB) -> Start:
    item = start(token, job=job)
    return Start(item.attempt, item.token, item.kind, item.plan, size=AttemptSize(slots, milli_gpus=round(1000 * gpus)))


def runs(actions: list[todo.Action]) -> list[tuple[int, tuple[str, ...]]]:
    return [(one.start.token, one.gpus) for one in actions if isinstance(one, todo.RunAttempt)]


def test_multi_slot_attempt_waits_for_free_slots() -> None:
    """Later attempts wait too, or it would starve."""
    worker = Worker(slots=3)
    one, wide, last = sized(1), sized(2, slots=3), sized(3)
    assert runs(worker.run(one, wide, last)) == [(1, ())]
    actions = worker.core.ended(map_done(one))
    assert kinds(actions) == ["KillSlot", "StartSlot", "RunAttempt"] and runs(actions) == [(2, ())]
    assert runs(worker.core.ended(map_done(wide))) == [(3, ())]


def test_attempts_of_same_size_reuse_slot() -> None:
    """A fork per attempt would cost more than many tasks do."""
    worker, first, second = Worker(slots=4), sized(1, slots=3), sized(2, slots=3)
    worker.run(first, second)
    assert worker.core.ended(map_done(first)) == [todo.RunAttempt(1, second)]


def test_gpu_is_assigned_to_one_process() -> None:
    """Processes that share a GPU exhaust its memory, which is released only on exit."""
    worker = Worker(slots=4, gpus=("0", "GPU-b"))
    first, second, third = sized(1, gpus=1), sized(2, gpus=1), sized(3, gpus=1, job=OTHER)
    assert runs(worker.run(first, second, third)) == [(1, ("0",)), (2, ("GPU-b",))]
    assert runs(worker.core.ended(map_done(first))) == []
    assert runs(worker.core.slot_exited(1, EndCause.SIGNAL, "")) == [(3, ("0",))]
    assert runs(worker.run(sized(4))) == [(4, ())], "attempts without GPUs should still run"


def test_fractions_share_a_gpu_but_never_span_two() -> None:
    worker = Worker(slots=8, gpus=("0", "1"))
    starts = [sized(token, gpus=share) for token, share in enumerate([0.6, 0.5, 0.25, 0.6], start=1)]
    assert runs(worker.run(*starts)) == [(1, ("0",)), (2, ("1",)), (3, ("0",))]


def test_gpu_detection_matches_cuda(tmp_path: Path) -> None:
    """Devices hidden from other programs must be hidden from workers too."""
    for name in ("nvidia0", "nvidia10", "nvidia2", "nvidiactl", "nvidia-uvm", "sda"):
        (tmp_path / name).touch()
    devices = str(tmp_path)
    assert find_gpus("", {}, devices) == ("0", "1", "2")
    assert find_gpus("", {"CUDA_VISIBLE_DEVICES": "NoDevFiles"}, devices) == ()
    assert find_gpus("", {"CUDA_VISIBLE_DEVICES": "2,GPU-3f,-1,0"}, devices) == ("2", "GPU-3f")
    assert find_gpus("", {"CUDA_VISIBLE_DEVICES": ""}, devices) == find_gpus("none", {}, devices) == ()
    assert find_gpus("7, 8", {"CUDA_VISIBLE_DEVICES": "2"}, devices) == ("7", "8")
    assert find_gpus("", {}, str(tmp_path / "nothing")) == ()
    for wrong in ("0,0", "0;1", ","):
        with pytest.raises(SpecError, match=r"worker\.gpus must be"):
            find_gpus(wrong, {}, devices)


def test_workers_on_one_host_divide_resources() -> None:
    """Otherwise each worker would offer the whole host."""
    settings = Settings(worker=WorkerSection(gpus="0,1", memory_bytes=1000))
    capacity, gpus = worker_capacity(settings, slots=3, number=1, workers=2)
    assert (capacity.memory_bytes, capacity.gpus, gpus) == (999, 1, ("1",))


def test_resource_requests_are_parsed_and_validated() -> None:
    """Typos must be caught at submission."""
    assert read_resource_request() == ResourceRequest()
    assert read_resource_request(1.5, "4 GiB", 2) == ResourceRequest(1_500, 4 << 30, 2_000)
    assert read_resource_request(memory="1.5gib").memory_bytes == 3 << 29
    assert (
        read_resource_request(memory="500MB").memory_bytes
        == read_resource_request(memory=500_000_000).memory_bytes
        == 500_000_000
    )
    for wrong in ({"cpus": 0}, {"cpus": "4"}, {"memory": "4 XB"}, {"memory": "4"}, {"memory": -1}, {"gpus": 1.5}):
        with pytest.raises(SpecError, match=f"{next(iter(wrong))}"):
            Job(map=str.split, **wrong)  # type: ignore[arg-type]
