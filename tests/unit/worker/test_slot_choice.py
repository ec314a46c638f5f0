"""Which process an attempt gets while stages overlap, and afterwards."""

from jobrunner.protocol.values import AttemptSize
from jobrunner.support.ids import JobId
from jobrunner.worker.core.slots import Slot, SlotChoice, choose_slot

JOB = JobId("j-1")
PLAIN = AttemptSize()
MODEL = AttemptSize(memory_bytes=1 << 30)


def choice(*, kept_for: AttemptSize, size: AttemptSize, is_pipelined: bool) -> SlotChoice:
    """Choose on a worker whose only slot has an idle process of an overlapping stage."""
    slots = {1: Slot(JOB, pipelined_size=kept_for)}
    return choose_slot(slots, JOB, size, slots_max=1, gpus=(), is_pipelined=is_pipelined)


def test_overlapping_stages_with_different_requests_keep_a_process_each() -> None:
    assert choice(kept_for=MODEL, size=PLAIN, is_pipelined=True) == SlotChoice()
    assert choice(kept_for=MODEL, size=MODEL, is_pipelined=True) == SlotChoice(idle=1)


def test_later_model_does_not_get_the_process_that_overlap_has_kept_for_an_earlier_one() -> None:
    assert choice(kept_for=MODEL, size=MODEL, is_pipelined=False) == SlotChoice(to_evict=(1,))
    assert choice(kept_for=PLAIN, size=PLAIN, is_pipelined=False) == SlotChoice(idle=1)
