"""The advice of `explain()` about records without a schema. `protocol/advice.py` has the rules that need no plan."""

from collections.abc import Iterator

from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.textual.jsonl import BuiltInJsonSource
from jobrunner.dataset.lowering.compiler import CompiledPlan
from jobrunner.dataset.plan.graph import Node, edges_of, topological
from jobrunner.dataset.plan.nodes import ReadNode
from jobrunner.protocol.status import JobStatus

_SECONDS_MIN = 0.5
_SHARE_MIN = 0.3
_CALLS_MAX = 3


def schema_advice(compiled: CompiledPlan, status: JobStatus) -> Iterator[str]:
    """Name the calls that need a schema, if our own steps on their Python values took much of a run."""
    own_seconds = {
        str(stage.name): stage.seconds - sum(each.seconds + each.setup_seconds for each in stage.functions)
        for stage in status.stages
        if stage.name in compiled.on_python_values
    }
    seconds = sum(own_seconds.values())
    total = sum(stage.seconds for stage in status.stages)
    if seconds < max(_SECONDS_MIN, _SHARE_MIN * total):
        return

    plan = compiled.optimized
    untyped = [node for node in topological(plan.root) if not plan.is_typed(node)]
    remedies = [f"Pass schema= to {node.call}." for node in untyped if _takes_schema(node)]
    if remedies:
        slowest = max(own_seconds, key=own_seconds.__getitem__)
        finding = (
            f"Handling records without a schema took {seconds:.1f} s, {seconds / total:.0%} of all task time, "
            f"most of it in {slowest}. With a schema, built-in steps work on whole columns."
        )
        yield " ".join([finding, *remedies[:_CALLS_MAX]])


def _takes_schema(node: Node) -> bool:
    """Return whether a node makes its own records, and its call can declare their schema."""
    if isinstance(node, ReadNode):
        return isinstance(input_format(node.source.format).open_source(), BuiltInJsonSource)
    return any(edge.lineage.is_opaque for edge in edges_of(node))
