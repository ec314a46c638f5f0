"""The rules by which the masters may coalesce and split the partitions of each stage. See protocol/balancing.py.

A join is split by dividing one of its `sides`. Its header rows (field names and key types) must still reach every task.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from jobrunner.engine.functions.reducers import is_built_in_reducer
from jobrunner.engine.functions.traits import user_functions
from jobrunner.engine.graph.stages import JobGraph, Stage
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.stage_graph import StageGraph
from jobrunner.protocol.values import BalancingRule

# Rows may take this many times more space in memory than in a block file.
_MEMORY_FACTOR = 8


def balancing_rules(
    graph: JobGraph, specs: Sequence[StageSpec], *, coalesce_bytes: int, buffer_bytes: int, slots: int
) -> dict[str, BalancingRule]:
    """Return the balancing rule of each stage that has one. If `coalesce_bytes` is 0, no stage coalesces."""
    stages = {stage.name: stage for stage in graph.stages}
    spec_graph = StageGraph(specs)
    # A coalesced task should not spill.
    bytes_max = max(coalesce_bytes, buffer_bytes // _MEMORY_FACTOR)
    rules = dict[str, BalancingRule]()
    for spec in specs:
        # A side stage only writes its parent's rows, and is not in the graph.
        if spec.is_side or spec.tasks == 1:
            continue
        stage = stages[spec.name]
        rule = BalancingRule()
        if coalesce_bytes and stage.may_coalesce and spec_graph.may_have_fewer_tasks(spec.name):
            bytes_min = max(1, coalesce_bytes // max(1, stage.useful_tasks))
            if any(_calls_user_code(stages[name]) for name in spec_graph.one_to_one_group(spec.name)):
                # A user's function may be slow even on a small input.
                bytes_min = 1
            rule = BalancingRule(task_bytes_min=bytes_min, task_bytes_max=bytes_max, slots=slots)
        rule = replace(rule, sides=stage.sides)
        if rule.coalesces or rule.sides:
            rules[spec.name] = rule
    return rules


def _calls_user_code(stage: Stage) -> bool:
    # An inserted stage only copies or samples rows.
    if stage.is_inserted or is_built_in_reducer(stage.function):
        return False
    return bool(user_functions(stage.function))
