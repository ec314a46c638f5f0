"""Using the schema of the output table to read the files that are loaded into it.

The files of a single load may lack a column, or have only digits in a text column, so the table is a better guide to
their schema than inference. The table's columns are therefore traced back through the plan to each source:

- A CSV column or a partition column gets the table's type, unless the result of a step could depend on its type.
- The new files of an incremental source may lack a column of the table, unless that column decides which rows are
  kept, as in a filter.
- A CSV column stays text until it is written, if the writer must handle or report the values that do not fit.
"""

from __future__ import annotations

import dataclasses
import logging
from collections import defaultdict
from collections.abc import Iterable, Set
from contextlib import suppress
from functools import cache, partial
from itertools import chain

from msgspec.structs import replace

from jobrunner.commit.committer import ExistingColumns, OutputRequest
from jobrunner.commit.registry import table_committer
from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.file_checks import sample_of
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat
from jobrunner.data.formats.lazy_imports import arrow, pa, value_texts
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.outputs import (
    DatabaseFormat,
    OutputFormat,
    TransactionalFormat,
    merge_rule_of,
    row_policy_of,
)
from jobrunner.data.formats.read_context import ExpectedColumns, ignore_record
from jobrunner.data.formats.textual.csv_options import BuiltInCsvSource
from jobrunner.data.formats.textual.jsonl import BuiltInJsonSource
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.planning_cache import cached_for_planning
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.loads.incremental import deciding_columns, handles_null, merged_columns
from jobrunner.dataset.lowering.known_types import mixed_in_columns
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.estimates import local_files
from jobrunner.dataset.plan.graph import InputRole, Node, PlanEdge, edges_of, topological, trace_back
from jobrunner.dataset.plan.inferred_types import declared_columns, infers_from_text, source_of
from jobrunner.dataset.plan.lineage import COPYING, EVERY_COLUMN, UNKNOWN_SCHEMA, Derivation
from jobrunner.dataset.plan.nodes import output_of, reads_of, with_reads
from jobrunner.dataset.plan.schemas import ResolvedPlan, resolve, schemas_without_new_rows
from jobrunner.dataset.scans.interface import absent_column_error, local_context
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings

logger = logging.getLogger(__name__)

Types = dict[str, "pa.DataType"]

# JSON blocks to search for a field that may be absent; at least one per sampled file.
_SEARCHED_BLOCKS_MAX = 32


def resolve_for_destination(root: Node, url: str, table: OutputFormat, settings: Settings | None) -> ResolvedPlan:
    """Return a plan whose sources know the columns of the table that it is written to. Raises SpecError."""
    has_files = any(isinstance(node.source.format, FileInputFormat) for node in reads_of(root))
    if not has_files or not isinstance(table, TransactionalFormat):
        return resolve(root, settings)

    types = dict(_existing_columns(url, table).types)
    rule = merge_rule_of(table)
    delete_if = rule.delete_if if rule else None
    types_to_parse = {
        name: data_type for name, data_type in types.items() if data_type != pa.string() and name != delete_if
    }
    # A merge's deletion flag has no inferred type if a load deletes nothing.
    if delete_if is not None:
        types[delete_if] = pa.bool_()
    root = _with_expected_columns(root, table, types, settings)
    # The table's `on_error` applies only to values that the writer parses.
    if row_policy_of(table):
        return _plan_parsing_in_writer(root, types_to_parse, types, settings) or resolve(root, settings)
    plan = resolve(root, settings)
    if isinstance(table, DatabaseFormat) or not any(map(infers_from_text, reads_of(output_of(root)))):
        return plan
    # Parsing in the writer can report the offending row, but is slower. Use it only if an inferred type does not fit.
    incompatible = _incompatible_columns(plan, types_to_parse)
    return _plan_parsing_in_writer(root, incompatible, types, settings) or plan


def extended_columns(plan: ResolvedPlan, url: str, table: OutputFormat) -> Types | None:
    """Return the existing columns of a table, if it may get further ones from rows whose types are partly known."""
    schema = plan.row_schemas[plan.root]
    if not schema.is_open or not (schema.types or mixed_in_columns(plan)):
        return None
    existing = _existing_columns(url, table) if isinstance(table, TransactionalFormat) else ExistingColumns()
    return existing.types if existing.can_grow else None


def _with_expected_columns(
    root: Node, table: TransactionalFormat, types: dict[str, pa.DataType], settings: Settings | None
) -> Node:
    """Return a copy of a plan in which each source knows its columns' types in the table, and which may be absent."""
    # The plan without its `checks=`, which must not change the types that are written.
    output = output_of(root)
    rule = merge_rule_of(table)
    sequence_by = (rule.sequence_by if rule else None) or ""
    is_text_sequence = sequence_by in types and types[sequence_by] == pa.string()
    sequence_names = _sequence_columns(output, sequence_by, is_text=is_text_sequence)
    targets = _carried_types(output, types)
    referenced_names = _referenced_columns(root, merged_columns(rule), settings)
    # The table's columns, also as named before any renaming.
    table_names = _with_earlier_names(root, set(types))

    @cache
    def deciding(*, omits_nulls: bool) -> dict[Node, set[str]]:
        return deciding_columns(output, rule, is_guard=partial(handles_null, omits_nulls=omits_nulls))

    # These may be absent if earlier loads had them, so that `fill_null` is enough to accept that.
    selecting_names = deciding_columns(output, rule, is_guard=lambda call: False)

    def with_expected(node: nodes.ReadNode) -> nodes.ReadNode:
        source = source_of(node)
        format = source.format
        expected = replace(
            node.expected or ExpectedColumns(),
            types=targets[node],
            # Accept text such as "007" as a number.
            is_lenient=isinstance(table, DatabaseFormat),
            sequences=frozenset(sequence_names.get(node, ())),
        )
        if node.incremental:
            referenced = referenced_names[node].union(format.columns if isinstance(format, ColumnOptions) else ())
            known = table_names | selecting_names[node].intersection(expected.recorded)
            own = referenced.union(declared_columns(node))
            expected = replace(
                expected,
                optional=frozenset(known & referenced),
                deciding=frozenset(deciding(omits_nulls=isinstance(source, BuiltInJsonSource))[node] & own),
            )

        if isinstance(source, BuiltInJsonSource):
            absent = _check_absent_fields(node, source, expected, checked_settings(settings), rule)
            node = replace(node, absent_fields=absent)
            format = _with_path_types(node, source, expected)
        elif isinstance(source, BuiltInCsvSource) and not isinstance(table, DatabaseFormat):
            format = with_hints(
                format, recorded_columns=tuple(sorted(expected.recorded.keys() - expected.types.keys()))
            )
            if not row_policy_of(table):
                # Type errors then suggest on_error.
                format = with_hints(format, table_columns=tuple(expected.types))
        return replace(node, source=dataclasses.replace(node.source, format=format), expected=expected)

    return with_reads(root, with_expected)


def checked_columns(root: Node) -> tuple[str, ...] | None:
    """Return the columns that `checks=` read, and their renamed copies, or None if a check reads whole records."""
    output_nodes = topological(output_of(root))
    names = set[str]()
    for node in set(topological(root)).difference(output_nodes):
        for edge in edges_of(node):
            names |= edge.named_columns | edge.use.columns
    if EVERY_COLUMN in names:
        return None

    for edge in chain.from_iterable(map(edges_of, output_nodes)):
        names.update(edge.lineage.copies_of(names))
    return tuple(sorted(names))


def _incompatible_columns(plan: ResolvedPlan, types: dict[str, pa.DataType]) -> dict[str, pa.DataType]:
    from jobrunner.data.columns.conversion import conform  # Lazy, because they import pyarrow.
    from jobrunner.data.columns.types import ColumnTypeError

    mismatches = {}
    for field in plan.arrow_schema(plan.root) or ():
        try:
            if field.type != types.get(field.name, field.type):
                conform(pa.nulls(0, field.type), types[field.name])
        except ColumnTypeError:
            mismatches[field.name] = types[field.name]
    return mismatches


def _plan_parsing_in_writer(
    root: Node, types_to_parse: Types, table_types: Types, settings: Settings | None
) -> ResolvedPlan | None:
    """Return a plan that leaves these CSV columns as text until they are written, or None if that is not possible."""
    if not types_to_parse:
        return None

    # An unparsed column may conflict with its type in another source.
    with suppress(SpecError):
        plan = _with_unparsed_columns(root, types_to_parse, settings)
        if plan and _has_same_new_columns(plan, root, table_types, settings):
            return plan
    return None


def _has_same_new_columns(plan: ResolvedPlan, root: Node, existing: Types, settings: Settings | None) -> bool:
    """Return False if `plan` changes the type of a column that the table lacks, as by copying an unparsed column."""
    new_fields = [field for field in plan.arrow_schema(plan.root) or () if field.name not in existing]
    return not new_fields or set(new_fields).issubset(resolve(root, settings).row_schemas[root].arrow)


def _with_unparsed_columns(root: Node, types: Types, settings: Settings | None) -> ResolvedPlan | None:
    """Resolve a plan whose CSV sources leave these columns as text. Return None if its result has no schema."""
    unparsed_by_source = {node: set[str]() for node in reads_of(root) if isinstance(source_of(node), BuiltInCsvSource)}
    carried = _carried_types(root, types)
    distincts = [node for node in topological(root) if any(use.role is InputRole.DEDUPLICATED for use in node.uses)]
    unparsed = {}
    for name, data_type in types.items():
        aliases = defaultdict(
            set, {node: names & carried[node].keys() for node, names in _aliases(root, {name}).items()}
        )

        # distinct() must compare parsed values, not their text.
        if any(node.uses[0].key.includes(alias) for node in distincts for alias in aliases[node]):
            continue

        for node, text_columns in unparsed_by_source.items():
            if undeclared := aliases[node].difference(declared_columns(node)):
                text_columns.update(undeclared)
                unparsed[name] = data_type

    def with_unparsed(node: nodes.ReadNode) -> nodes.ReadNode:
        assert node.expected is not None
        return replace(node, expected=replace(node.expected, unparsed=frozenset(unparsed_by_source.get(node, ()))))

    plan = resolve(with_reads(root, with_unparsed), settings)
    schema = plan.arrow_schema(plan.root)
    if schema is None:
        return None if unparsed else plan
    text_names = {field.name for field in schema if field.type == pa.string()}
    return replace(plan, unparsed={name: data_type for name, data_type in unparsed.items() if name in text_names})


def _existing_columns(url: str, table: TransactionalFormat) -> ExistingColumns:
    request = OutputRequest(url, "error", format=table)
    return cached_for_planning(repr((url, table)), partial(table_committer(table).existing_columns, request))


def _with_path_types(node: nodes.ReadNode, source: BuiltInJsonSource, expected: ExpectedColumns) -> InputFormat:
    """Return a format that applies `expected` itself, if it has no schema and so no `Scan`. Raises SpecError."""
    if source.may_know_columns:
        return source.format

    new_files = node.incremental.files if node.incremental else ()
    for name in expected.sequences.difference(source.declared_types()):
        files = new_files or local_files(node.source, node.incremental)
        path_values = arrow.text_column([file_columns(file).get(name) for file in files if not file.partition_types])
        # This raises an error if the values sort wrongly as text.
        expected.choose_type(name, path_values, pa.string(), is_lenient=True)
    path_types = {name: value_texts.type_name(data_type) for name, data_type in expected.types.items()}
    return with_hints(source.format, path_types=path_types)


def _check_absent_fields(
    node: nodes.ReadNode,
    source: BuiltInJsonSource,
    expected: ExpectedColumns,
    settings: Settings,
    rule: MergeRule | None,
) -> tuple[str, ...]:
    """Raise SpecError if no new record has a deciding field, and warn of other fields that the first ones lack.

    For a merge, return those of the other fields that no record has, and that no option declares.
    """
    if not node.incremental or not (files := node.incremental.files):
        return ()

    context = replace(local_context(settings.input), skip_record=ignore_record)
    url = shown_url(parse_urls("input", node.source.urls)[0])
    for name in source.absent_fields(files, expected.deciding, context, blocks_per_file=None):
        raise absent_column_error(url, name)

    names = set() if source.format.schema is not None else {*expected.optional, *source.declared_types()}
    blocks_per_file = max(1, _SEARCHED_BLOCKS_MAX // len(files))
    absent = source.absent_fields(sample_of(files), names - expected.deciding, context, blocks_per_file=blocks_per_file)
    for name in absent:
        logger.warning("%s: the first new records lack the column %r; it is None where it is missing", url, name)
    if rule is None:
        return ()

    # Many loads have no deletions, and looking for one would read all their files.
    undeclared = set(absent) - {*source.declared_types(), *source.format.columns, rule.delete_if}
    return tuple(source.absent_fields(files, undeclared, context, blocks_per_file=None))


def _with_earlier_names(root: Node, names: set[str]) -> set[str]:
    for edge in chain.from_iterable(map(edges_of, reversed(topological(root)))):
        names = names | edge.lineage.copied_from(names)
    return names


def _referenced_columns(root: Node, written: set[str], settings: Settings | None) -> dict[Node, set[str]]:
    """Return the columns of each node that later operations name, unless those could come from somewhere else."""
    schemas = schemas_without_new_rows(root, settings)

    def may_supply(edge: PlanEdge, name: str) -> bool:
        return any(map(schemas.get(edge.source, UNKNOWN_SCHEMA).may_have, edge.lineage.copied_from({name})))

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        if edge.lineage.spread:
            return edge.named_columns
        if edge.use.is_join_side:
            other_side = edges_of(edge.node, schemas)[1 - edge.position]
            names = {name for name in names if not may_supply(other_side, name)}
        return edge.named_columns | edge.lineage.copied_from(names)

    return trace_back(root, written, step, schemas)


def _sequence_columns(root: Node, name: str, *, is_text: bool) -> dict[Node, set[str]]:
    """Trace a merge's ordering column back to each node. Unless `is_text`, stop at functions, which may convert it."""

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        if is_text and edge.lineage.is_opaque:
            return names
        return edge.lineage.copied_from(names, COPYING | {Derivation.CHOSEN})

    return trace_back(root, {name}, step)


def _aliases(root: Node, names: Set[str]) -> dict[Node, set[str]]:
    """Return the names that columns of the result may have at each node. No schema is used, so some may not exist."""
    return trace_back(root, names, lambda edge, later_names: edge.lineage.copied_from(later_names))


def _carried_types(root: Node, types: Types) -> dict[Node, Types]:
    """Return the columns of each node that reach the table without being read, with their types there."""
    output_nodes = set(topological(output_of(root)))

    def read_in_input(edge: PlanEdge, names: Set[str]) -> Set[str]:
        read: Iterable[str] = edge.use.columns

        # Duplicates are compared in the table's types, so only expressions count.
        if edge.use.role is InputRole.DEDUPLICATED and edge.node in output_nodes and not edge.node.functions:
            read = chain.from_iterable(map(columns_in, edge.node.expressions))
        return edge.lineage.copied_from(names).union(read)

    excluded = trace_back(root, set[str](), read_in_input)
    carried: dict[Node, Types] = defaultdict(dict)
    for data_type in dict.fromkeys(types.values()):
        for node, names in _aliases(root, {name for name in types if types[name] == data_type}).items():
            # A column that is copied to columns of two types has neither.
            excluded[node] |= names & carried[node].keys()
            carried[node] |= dict.fromkeys(sorted(names), data_type)

    for node, names in excluded.items():
        for name in list(carried[node]) if EVERY_COLUMN in names else names:
            carried[node].pop(name, None)
    return carried
