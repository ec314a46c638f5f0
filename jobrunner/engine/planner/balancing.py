"""The rules by which the masters may coalesce and split the partitions of each stage. See protocol/balancing.py."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from jobrunner.engine.functions.decorators import takes_headers, user_functions
from jobrunner.engine.graph.builder import is_built_in_reducer
from jobrunner.engine.graph.stages import JobGraph, Stage
from jobrunner.engine.planner.plan import StagePlan
from jobrunner.protocol.client import EDGES_MAX, may_have_fewer_tasks, with_followers
from jobrunner.protocol.values import BalancingRule
from jobrunner.support.settings.structs import ShuffleSection

_EXPANSION = 8  # Rows may take this many times more memory than in a block file, and a coalesced task should not spill.


def with_balancing(
    graph: JobGraph, plans: list[StagePlan], section: ShuffleSection, *, slots: int, may_coalesce: bool
) -> list[StagePlan]:
    """Return the stages, each with its rule. `may_coalesce` is False if the run has a fixed number of reducers."""
    stages = {stage.name: stage for stage in graph.stages}
    balanced = []
    for plan in plans:
        stage = stages.get(plan.name)
        rule = BalancingRule()
        if stage is not None and plan.tasks > 1:
            if may_coalesce and stage.may_coalesce and section.coalesce_bytes:
                rule = _coalescing(plan, plans, stages, bytes_min=section.coalesce_bytes, slots=slots)
            rule = _with_sides(rule, stage, edges=len(plan.edges))
        if rule.coalesces or rule.sides:
            plan = replace(plan, balancing=rule)
        balanced.append(plan)
    return _with_header_partitions(balanced)


def _coalescing(
    plan: StagePlan, plans: Sequence[StagePlan], stages: Mapping[str, Stage], *, bytes_min: int, slots: int
) -> BalancingRule:
    if not may_have_fewer_tasks(plans, plan.name):
        return BalancingRule()
    bytes_max = max(bytes_min, plan.shuffle.buffer_bytes_max // _EXPANSION)
    if not any(_calls_user(stages[name]) for name in with_followers(plans, plan.name)):
        return BalancingRule(task_bytes_min=bytes_min, task_bytes_max=bytes_max, slots=slots)
    # The size of the input says nothing about the time that a user's function needs for it.
    return BalancingRule(task_bytes_min=1, task_bytes_max=bytes_max, slots=slots)


def _calls_user(stage: Stage) -> bool:
    if stage.is_inserted or is_built_in_reducer(stage.function):
        return False
    return bool(user_functions(stage.function))


def _with_sides(rule: BalancingRule, stage: Stage, *, edges: int) -> BalancingRule:
    if not (stage.sides and takes_headers(stage.function)):
        return replace(rule, sides=stage.sides)
    # The headers of each divided edge are one more input of an attempt.
    sides = tuple(side for side in stage.sides if edges + len(side) <= EDGES_MAX)
    return replace(rule, sides=sides, has_headers=True)


def _with_header_partitions(plans: list[StagePlan]) -> list[StagePlan]:
    """Make the stages that a join with headers may divide store those headers once more, without other rows."""
    divided = set[str]()
    for plan in plans:
        if plan.balancing is not None and plan.balancing.has_headers:
            divided.update(plan.edges[position].source for side in plan.balancing.sides for position in side)
    return [replace(plan, header_partitions=int(plan.name in divided)) for plan in plans]
