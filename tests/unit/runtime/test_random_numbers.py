"""Random numbers of an attempt follow from its task."""

import subprocess
import sys

import numpy as np
import pytest

from jobrunner.ids import JobId, StageName, TaskId
from jobrunner.runtime.random_numbers import seed_task

_TASK = "TaskId(JobId('j-1'), StageName('map'), {}), (1, 2)"


def _drawn_in_a_fresh_process(program: str) -> str:
    lines = (
        "from jobrunner.runtime.random_numbers import seed_task",
        "from jobrunner.ids import JobId, StageName, TaskId",
        program,
    )
    return subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True, check=True).stdout


def test_numpy_draws_the_same_whether_it_was_loaded_before_the_attempt_or_by_it() -> None:
    """Without it, the first attempt of a slot that uses numpy.random would draw what no re-run draws again."""
    draw = "import numpy; print(numpy.random.random(3))"
    during = _drawn_in_a_fresh_process(f"seed_task({_TASK.format(3)}); {draw}")
    before = _drawn_in_a_fresh_process(f"import numpy.random; seed_task({_TASK.format(3)}); {draw}")
    other = _drawn_in_a_fresh_process(f"seed_task({_TASK.format(4)}); {draw}")
    assert during == before != other


@pytest.mark.skipif(np.__version__.startswith("1."), reason="numpy 1 always imports numpy.random")
def test_seeding_does_not_load_numpy_random() -> None:
    """Without it, each slot would spend 30 ms on its first attempt for what most jobs never use."""
    program = f"import sys, numpy; seed_task({_TASK.format(3)}); print('numpy.random' in sys.modules)"
    assert _drawn_in_a_fresh_process(program).strip() == "False"


def test_each_task_draws_its_own_numbers() -> None:
    import random

    def draw(partition: int) -> float:
        seed_task(TaskId(JobId("j-1"), StageName("map"), partition), (1, 2))
        return random.random()

    assert draw(1) == draw(1) != draw(2)
