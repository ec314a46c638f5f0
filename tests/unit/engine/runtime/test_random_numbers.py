"""An attempt's random numbers are determined by its task."""

import random
import subprocess
import sys

import pytest

from jobrunner.engine.functions.random_numbers import seed_task, used_generators
from jobrunner.support.ids import JobId, StageName, TaskId

_TASK = "TaskId(JobId('j-1'), StageName('map'), {}), (1, 2)"


def _drawn_in_a_fresh_process(program: str) -> str:
    lines = (
        "from jobrunner.engine.functions.random_numbers import seed_task",
        "from jobrunner.support.ids import JobId, StageName, TaskId",
        program,
    )
    return subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True, check=True).stdout


@pytest.mark.long
def test_numpy_numbers_do_not_depend_on_import_time() -> None:
    """Otherwise a slot's first attempt to use numpy.random would not be reproducible."""
    draw = "import numpy; print(numpy.random.random(3))"
    during = _drawn_in_a_fresh_process(f"seed_task({_TASK.format(3)}); {draw}")
    before = _drawn_in_a_fresh_process(f"import numpy.random; seed_task({_TASK.format(3)}); {draw}")
    other = _drawn_in_a_fresh_process(f"seed_task({_TASK.format(4)}); {draw}")
    assert during == before != other


def test_seeding_does_not_load_numpy_random() -> None:
    """The import would cost each slot 30 ms for a module that most jobs never use."""
    program = f"import sys, numpy; seed_task({_TASK.format(3)}); print('numpy.random' in sys.modules)"
    assert _drawn_in_a_fresh_process(program).strip() == "False"


def test_each_task_gets_distinct_random_numbers() -> None:
    def draw(partition: int) -> float:
        seed_task(TaskId(JobId("j-1"), StageName("map"), partition), (1, 2))
        return random.random()

    assert draw(1) == draw(1) != draw(2)


@pytest.mark.parametrize(
    ("task", "has_drawn"),
    [("pass", False), ("random.Random().random()", False), ("random.random()", True), ("random.gauss(0, 1)", True),
     ("random.random(); random.seed(1)", True)],
)  # fmt: skip
def test_draws_from_random_are_detected(task: str, has_drawn: bool) -> None:
    seed_task(TaskId(JobId("j-1"), StageName("map"), 0), (1, 2))
    exec(task, {"random": random})
    assert used_generators()[0] is has_drawn
