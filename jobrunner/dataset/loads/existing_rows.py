"""`skip_existing` is an anti join, which each run leaves out as long as its table does not exist."""

import logging
from collections.abc import Container, Mapping

from msgspec.structs import replace

from jobrunner.data.formats.registry import input_format, require_extras
from jobrunner.dataset.plan.graph import Node, rewritten, topological
from jobrunner.dataset.plan.nodes import ReadNode, SkipExistingNode, reads_of
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings

logger = logging.getLogger(__name__)


def without_missing_tables(root: Node, settings: Settings | Mapping[str, object] | None, *, warns: bool = True) -> Node:
    """Return the plan without each `skip_existing` whose table does not exist. Raises SpecError if that is unknown."""
    if not any(isinstance(node, SkipExistingNode) for node in topological(root)):
        return root

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        table = _missing_table(node)
        if table is None:
            return replace(node, inputs=inputs)
        if warns:
            logger.warning("skip_existing: %s does not exist yet, so no row is skipped", table)
        return inputs[0]

    return rewritten(root, rewrite)


def refuse_missing_tables(output: Node, own_skips: Container[Node]) -> None:
    """Raise SpecError for a missing table that the job does not create, since no run would ever skip a row."""
    for node in topological(output):
        if node not in own_skips and (table := _missing_table(node)):
            raise SpecError(
                f"{node.call}: {table} does not exist, and is not this job's output; correct its name, or leave out "
                "skip_existing() until it exists"
            )


def _missing_table(node: Node) -> str | None:
    """Return the table of a `skip_existing` as the user has named it, if it does not exist."""
    reads = reads_of(node.inputs[1]) if isinstance(node, SkipExistingNode) else []
    return reads[0].call.arguments if reads and all(map(_is_missing_table, reads)) else None


def without_skipping(root: Node) -> Node:
    """Return the plan without any `skip_existing`, which is the same whether or not the tables exist."""

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        return inputs[0] if isinstance(node, SkipExistingNode) else replace(node, inputs=inputs)

    return rewritten(root, rewrite)


def _is_missing_table(read: ReadNode) -> bool:
    format = input_format(read.source.format)
    urls = parse_urls("input", read.source.urls)
    require_extras([format])
    return format.open_source().is_missing(urls)
