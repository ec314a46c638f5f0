"""Finding a function that should have `expensive=True`, while its task runs. This only warns, and changes no plan."""

from itertools import takewhile

from jobrunner.engine.functions.timing import function_times
from jobrunner.engine.functions.traits import is_fused, traits_of, user_functions
from jobrunner.engine.functions.user_function import function_label, short_name
from jobrunner.engine.planner.plan import JobPlan, StagePlan
from jobrunner.protocol.worker import SlowFunction
from jobrunner.support.spec.notes import FUNCTION_CHARS_MAX, FunctionLabel

_TASK_NS_MIN = 10_000_000_000
_RECORD_NS_MIN = 10_000_000


def slow_function(plan: JobPlan, stage: StagePlan, stage_function: object) -> SlowFunction | None:
    """Return the function in which the running attempt has spent long, if the option would give it more tasks."""
    has_chosen_tasks = stage.is_expensive or plan.given_mappers or plan.given_reducers
    if has_chosen_tasks or traits_of(stage_function).stops_early:
        return None

    for label, ns, records in function_times.paces():
        if ns >= _TASK_NS_MIN and records and ns > records * _RECORD_NS_MIN:
            earlier = _functions_before(label, stage_function)[:FUNCTION_CHARS_MAX]
            return SlowFunction(label.name, record_ms=ns // records // 1_000_000, earlier=earlier)
    return None


def _functions_before(label: FunctionLabel, stage_function: object) -> str:
    functions = user_functions(stage_function) if is_fused(stage_function) else ()
    earlier = takewhile(lambda function: function_label(function, label.role) != label, functions)
    return ", ".join(dict.fromkeys(map(short_name, earlier)))
