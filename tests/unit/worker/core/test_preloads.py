"""A model's process starts before its first attempt, and its attempts take no slot from other stages."""

from msgspec.structs import replace

from jobrunner.protocol.values import AttemptSize
from tests.support.fakes.worker_core import Worker, kinds, map_done, start


def model(token):
    return replace(start(token), size=AttemptSize(slots=0, milli_gpus=1000), is_pipelined=True)


def test_first_attempt_gets_the_preloaded_process_although_another_gpu_is_free():
    worker = Worker(gpus=("0", "1"))
    opened, _ = worker.core.preload(model(0), 1)
    assert worker.core.preload(model(0), 1) == []

    (run,) = worker.run(model(1))
    assert (run.slot, run.gpus) == (opened.slot, ("0",))


def test_preload_takes_only_free_gpus():
    worker = Worker(gpus=("0", "1"))
    worker.run(replace(start(1), size=AttemptSize(milli_gpus=1000)))
    assert kinds(worker.core.preload(model(0), 2)) == ["StartSlot", "RunAttempt"]


def test_queued_attempt_of_a_model_holds_up_no_other_and_starts_without_the_masters():
    worker = Worker(slots=1, gpus=("0",))
    worker.run(model(1), model(2))
    assert kinds(worker.run(replace(start(3), is_pipelined=True))) == ["StartSlot", "RunAttempt"]

    (run,) = worker.core.ended(map_done(model(1)))
    assert run.start == model(2)
