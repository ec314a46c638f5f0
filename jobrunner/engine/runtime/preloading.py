"""The loading of a stage's models in a slot that has no task yet. See master/scheduling/models.py."""

from collections.abc import Callable
from functools import partial

from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.random_numbers import seed_task
from jobrunner.engine.functions.traits import has_slot_setup, is_fused, traits_of, user_functions
from jobrunner.engine.functions.user_function import prepare_callable, prepare_with_isolation
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.resume.task import opened_files
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.inputs import new_task

_preloads: list[Task] = []  # The context of this process's preload, until an attempt has taken it over.


def preload(run: ipc.ExecuteAttempt, plan: JobPlan, stage_function: object, progress: Callable[[], None]) -> None:
    """Run `setup_slot()` of each of a stage's functions, as its first attempt would. Their errors propagate."""
    task = new_task(run, plan, progress)
    seed_task(run.start.attempt.task, plan.seeds)
    traits = traits_of(stage_function)
    prepare = partial(prepare_callable, role="map")

    # The results of the slot's tasks depend on the files that its model was loaded from.
    with opened_files.observer.observing(run.directory), running(task):
        for function in filter(has_slot_setup, user_functions(stage_function)):
            # Its cache may have all answers.
            if any(function is other for other in traits.with_cache):
                continue
            # A function with a timeout is set up in the child process that will call it.
            timeout_s = 0.0 if is_fused(stage_function) else plan.input.timeout_s
            if any(function is other for other in traits.with_timeout):
                timeout_s = max(policy.timeout_s for policy in traits.policies)
            prepare_with_isolation(function, "map", prepare, timeout_s, None)
    _preloads.append(task)


def take_over_preload(task: Task) -> None:
    """Let an attempt report what the preload has counted and read, as if it had loaded the models itself."""
    if _preloads:
        earlier = _preloads.pop()
        task.counters = earlier.counters
        task.parameters = earlier.parameters
        task.warnings = earlier.warnings
