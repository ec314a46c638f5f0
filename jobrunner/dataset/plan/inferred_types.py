"""Which column types of a plan were guessed from CSV text, so that an output table may override them."""

from collections.abc import Iterable

from jobrunner.data.formats.inputs import DataSource, FileSource
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.textual.csv_options import BuiltInCsvSource
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.nodes import output_of, reads_of
from jobrunner.dataset.plan.schemas import ResolvedPlan


def non_inferred_columns(plan: ResolvedPlan) -> tuple[str, ...] | None:
    """Return the output's columns whose types were not inferred from CSV, or None if no type was inferred."""
    # The columns that stay text until the writer parses them.
    fixed_names = set(plan.unparsed)
    has_inferred_type = False
    for node in reads_of(output_of(plan.root)):
        if infers_from_text(node) and plan.is_typed(node):
            fixed_names.update(declared_columns(node))
            has_inferred_type |= not fixed_names.issuperset(plan.row_schemas[node].types)
    return tuple(sorted(fixed_names)) if has_inferred_type else None


def infers_from_text(node: nodes.ReadNode) -> bool:
    source = source_of(node)
    return isinstance(source, BuiltInCsvSource) and source.infers_types


def declared_columns(node: nodes.ReadNode) -> Iterable[str]:
    source = source_of(node)
    return source.declared_types() if isinstance(source, FileSource) else ()


def source_of(node: nodes.ReadNode) -> DataSource:
    return input_format(node.source.format).open_source()
