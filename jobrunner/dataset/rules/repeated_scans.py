"""The rule that reads a source again for each of its consumers, instead of storing its rows.

For columnar files, that is cheaper. Before an expensive function, it keeps the function's stage the same when the
program gets a second use of the source, so that `resume` still finds the finished calls.
"""

from jobrunner.client.submission.pipes import pipe_name
from jobrunner.data.formats.inputs import FileInputFormat, unwrapped
from jobrunner.data.formats.registry import input_format, is_built_in
from jobrunner.data.formats.source_kinds import MemorySource
from jobrunner.dataset.plan.graph import Node, only_filters_or_projects, rewritten, topological
from jobrunner.dataset.plan.nodes import ReadNode
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.stored_results import before_stores
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.settings.loader import checked_settings


def repeat_scans(plan: ResolvedPlan) -> Node:
    """Give each consumer of such a source its own scan, with its own columns and filters."""
    all_nodes = topological(plan.root)
    if sum(len(node.inputs) for node in all_nodes) < len(all_nodes):
        # No node has several consumers.
        return plan.root
    repeatable = set[Node]()
    expensive_inputs = set(before_stores(plan.root))

    def private_copy(source: Node) -> Node:
        if source not in repeatable:
            return source
        return rewritten(source, lambda node, inputs: plan.copy(node, inputs=inputs))

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        is_cheap_scan = node in plan.scans and plan.scans[node].narrow((), ()).is_cheap_to_repeat
        is_reread = node in expensive_inputs and _may_read_twice(node, plan)
        if is_cheap_scan or is_reread or (only_filters_or_projects(node) and inputs[0] in repeatable):
            repeatable.add(node)
            return node
        return plan.copy(node, inputs=tuple(map(private_copy, inputs)))

    return rewritten(plan.root, rewrite)


def _may_read_twice(node: Node, plan: ResolvedPlan) -> bool:
    """Return whether a node is a source that gives the same rows again, and has no other effect."""
    if not isinstance(node, ReadNode):
        return False
    format = input_format(node.source.format)
    has_own_files = isinstance(format, FileInputFormat) and is_built_in(unwrapped(format))
    is_pinned = has_own_files or isinstance(format.open_source(), MemorySource)
    has_pipe = any(map(pipe_name, parse_urls("input", node.source.urls)))
    # Each read would count and keep the bad records.
    policy = node.source.on_error or checked_settings(plan.settings).input.bad_records
    return is_pinned and not has_pipe and policy == "fail"
