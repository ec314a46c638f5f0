"""Using the schema of the output table to read the files that are loaded into it.

The files of a single load may lack a column, or have only digits in a text column, so the table is a better guide to
their schema than inference. The table's columns are therefore traced back through the plan to each source:

- A CSV column or a directory name takes the table's type, unless an operation could observe the difference.
- A column that the table has may be absent from the new files of an incremental source.
- A CSV column stays text until it is written, if the writer must handle or report the values that do not fit.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import cast

from msgspec.structs import replace

from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.database.format import Database, named_table
from jobrunner.data.formats.inputs import (
    ByteRange,
    ExpectedColumns,
    FileInputFormat,
    ReadContext,
    ignore_record,
    open_range,
    sample_of,
)
from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, planned_snapshot
from jobrunner.data.formats.lakehouse.table import table_errors
from jobrunner.data.formats.lazy_imports import arrow, pa, value_texts
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.plan import Node, drops_or_reorders, named_fields, output_of, reads_of, topological, with_reads
from jobrunner.dataset.planning.estimates import local_files
from jobrunner.dataset.planning.schemas import ResolvedPlan, resolve
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InputFile

logger = logging.getLogger(__name__)

# Maps each column of a node to its type in the output table, or to None if an operation reads it on the way there.
Targets = dict[str, "pa.DataType | None"]

_SEARCHED_BLOCKS_MAX = 32  # JSON blocks to search for a field that may be absent; at least one per sampled file.


def resolve_for_destination(root: Node, url: str, table: OutputFormat, settings: Settings | None) -> ResolvedPlan:
    """Return a plan whose sources know the columns of the table that it is written to. Raises SpecError."""
    has_files = any(isinstance(node.source.format, FileInputFormat) for node in reads_of(root))
    if not has_files or not isinstance(table, LakehouseFormat | Database):
        return resolve(root, settings)
    types = _database_types(url, table) if isinstance(table, Database) else _lakehouse_types(url, table)
    types_to_parse = {
        name: data_type for name, data_type in types.items() if data_type != pa.string() and name != table.delete_if
    }
    if table.delete_if is not None:  # A merge's deletion flag. It has no inferred type if a load deletes nothing.
        types[table.delete_if] = pa.bool_()
    root = _with_expected_columns(root, table, types, settings)
    if table._row_policy():  # The table's `on_error` applies only to values that the writer parses.
        return _plan_parsing_in_writer(root, types_to_parse, types, settings) or resolve(root, settings)
    plan = resolve(root, settings)
    if isinstance(table, Database) or not any(map(_infers_csv_types, reads_of(output_of(root)))):
        return plan
    # Parsing in the writer can report the offending row, but is slower. Use it only if an inferred type does not fit.
    incompatible = _incompatible_columns(plan, types_to_parse)
    return _plan_parsing_in_writer(root, incompatible, types, settings) or plan


def _with_expected_columns(
    root: Node, table: LakehouseFormat | Database, types: dict[str, pa.DataType], settings: Settings | None
) -> Node:
    """Return a copy of a plan in which each source knows its columns' types in the table, and which may be absent."""
    output = output_of(root)  # The plan without its `checks=`, which must not change the types that are written.
    sequence_by = table.sequence_by or ""  # The column by which a merge picks the latest row of each key.
    is_text_sequence = sequence_by in types and types[sequence_by] == pa.string()
    sequence_names = _sequence_columns(output, sequence_by, is_text=is_text_sequence)
    targets = _trace_targets(output, types)
    referenced_names = _referenced_columns(root, settings)
    table_names = _with_earlier_names(root, set(types))  # The table's columns, also as named before any renaming.

    def with_expected(node: nodes.ReadNode) -> nodes.ReadNode:
        format = node.source.format
        if node.incremental and isinstance(format, ColumnOptions):
            referenced_names[node].update(format.columns)
        expected = ExpectedColumns(
            types=_pass_through_columns(targets.get(node, {})),
            is_lenient=isinstance(table, Database),  # Accept text such as "007" as a number.
            sequences=frozenset(sequence_names.get(node, ())),
            optional=frozenset(table_names & referenced_names[node]),
        )
        if type(format) is JsonLines:
            _warn_of_absent_fields(node, format, expected)
            format = _json_with_expected(node, format, expected)
        elif type(format) is Csv and isinstance(table, LakehouseFormat) and not table._row_policy():
            format = with_hints(format, table_columns=tuple(expected.types))  # Type errors then suggest on_error.
        return replace(node, source=dataclasses.replace(node.source, format=format), expected=expected)

    return with_reads(root, with_expected)


def checked_columns(root: nodes.CheckedNode) -> tuple[str, ...] | None:
    """Return the columns that `checks=` read, and their renamed copies, or None if a check reads whole records."""
    output_nodes = topological(output_of(root))
    names = set[str]()
    for node in set(topological(root)).difference(output_nodes):
        if node.reads is None:
            return None
        names.update(named_fields(node))
    for projection in (node.projection for node in output_nodes if isinstance(node, nodes.ProjectNode)):
        new_names = [*projection.computed, *projection.renamed.values()]
        names |= {name for name in new_names if projection.copied_column(name) in names}
    return tuple(sorted(names))


def non_inferred_columns(plan: ResolvedPlan) -> tuple[str, ...] | None:
    """Return the output's columns whose types were not inferred from CSV, or None if no type was inferred."""
    fixed_names = set(plan.unparsed)  # The columns that stay text until the writer parses them.
    has_inferred_type = False
    for node in reads_of(output_of(plan.root)):
        if _infers_csv_types(node) and node in plan.schemas:
            fixed_names.update(cast(Csv, node.source.format).types)
            has_inferred_type |= not fixed_names.issuperset(plan.schemas[node].names)
    return tuple(sorted(fixed_names)) if has_inferred_type else None


def _infers_csv_types(node: nodes.ReadNode) -> bool:
    format = node.source.format
    return type(format) is Csv and format.infer_types is not False


def _incompatible_columns(plan: ResolvedPlan, types: dict[str, pa.DataType]) -> dict[str, pa.DataType]:
    from jobrunner.data.columns.conversion import conform  # Lazy, because they import pyarrow.
    from jobrunner.data.columns.types import ColumnTypeError

    mismatches = {}
    for field in plan.schemas.get(plan.root, ()):
        try:
            if field.type != types.get(field.name, field.type):
                conform(pa.nulls(0, field.type), types[field.name])
        except ColumnTypeError:
            mismatches[field.name] = types[field.name]
    return mismatches


def _plan_parsing_in_writer(
    root: Node, types_to_parse: Targets, table_types: Targets, settings: Settings | None
) -> ResolvedPlan | None:
    """Return a plan that leaves these CSV columns as text until they are written, or None if that is not possible."""
    if not types_to_parse:
        return None
    with suppress(SpecError):  # An unparsed column may conflict with its type in another source.
        plan = _with_unparsed_columns(root, types_to_parse, settings)
        if plan and _has_same_new_columns(plan, root, table_types, settings):
            return plan
    return None


def _has_same_new_columns(plan: ResolvedPlan, root: Node, existing: Targets, settings: Settings | None) -> bool:
    """Return False if `plan` changes the type of a column that the table lacks, as by copying an unparsed column."""
    new_fields = [field for field in plan.schemas.get(plan.root, ()) if field.name not in existing]
    return not new_fields or set(new_fields).issubset(resolve(root, settings).schemas[root])


def _with_unparsed_columns(root: Node, types: Targets, settings: Settings | None) -> ResolvedPlan | None:
    """Resolve a plan whose CSV sources leave these columns as text. Return None if its result has no schema."""
    unparsed_by_source = {node: set[str]() for node in reads_of(root) if type(node.source.format) is Csv}
    all_targets = _trace_targets(root, types)
    unparsed = {}
    for name, data_type in types.items():
        aliases = {}  # The names that the column has at each node.
        for node, targets in _trace_targets(root, {name: data_type}).items():
            aliases[node] = _pass_through_columns(targets).keys() & _pass_through_columns(all_targets[node]).keys()
        if any(_is_compared_by_distinct(node, names) for node, names in aliases.items()):
            continue  # distinct() must compare parsed values, not their text.
        for node, text_columns in unparsed_by_source.items():
            if undeclared := aliases[node].difference(cast(Csv, node.source.format).types):
                text_columns.update(undeclared)
                unparsed[name] = data_type

    def with_unparsed(node: nodes.ReadNode) -> nodes.ReadNode:
        assert node.expected is not None
        return replace(node, expected=replace(node.expected, unparsed=frozenset(unparsed_by_source.get(node, ()))))

    plan = resolve(with_reads(root, with_unparsed), settings)
    schema = plan.schemas.get(plan.root)
    if schema is None:
        return None if unparsed else plan
    text_names = {field.name for field in schema if field.type == pa.string()}
    return replace(plan, unparsed={name: data_type for name, data_type in unparsed.items() if name in text_names})


def _is_compared_by_distinct(node: Node, names: set[str]) -> bool:
    return isinstance(node, nodes.DistinctNode) and not names.isdisjoint(node.reads or names)


def _lakehouse_types(url: str, table: LakehouseFormat) -> dict[str, pa.DataType]:
    address = table._address(url)
    with table_errors("write to", address):
        if table.schema_mode != "overwrite" and (snapshot := planned_snapshot(address)) is not None:
            return {field.name: field.type for field in snapshot.layout("append").schema}
    return {}


def _database_types(url: str, database: Database) -> dict[str, pa.DataType]:
    from jobrunner.commit.database.protocol import database_exists, resolve_table, session_for
    from jobrunner.data.formats.database.writing.writer import source_types  # Lazy, because it imports pyarrow.

    address = database._address
    if database.mode == "error" or not database_exists(address):
        return {}
    table = resolve_table(address, named_table(database, url))
    with session_for(address, table, f"write to {table}") as session:
        return source_types(address.kind, session.columns() or ())


def _json_with_expected(node: nodes.ReadNode, format: JsonLines, expected: ExpectedColumns) -> JsonLines:
    """Return a format that applies `expected` itself, because schemaless JSON has no `Scan`. Raises SpecError."""
    if format._has_schema:
        return format
    new_files = node.incremental.files if node.incremental else ()
    for name in expected.sequences.difference(format.types):
        files = new_files or local_files(node.source, node.incremental)
        path_values = arrow.text_column([file_columns(file).get(name) for file in files if not file.partition_types])
        expected.choose_type(name, path_values, pa.string(), is_lenient=True)  # Raises if they sort wrongly as text.
    path_types = {name: value_texts.type_name(data_type) for name, data_type in expected.types.items()}
    return with_hints(format, path_types=path_types)


def _warn_of_absent_fields(node: nodes.ReadNode, format: JsonLines, expected: ExpectedColumns) -> None:
    """Warn of the expected fields that the first records of an incremental source's new files lack."""
    if not node.incremental or not node.incremental.files or format.schema is not None:
        return
    url = shown_url(parse_urls("input", node.source.urls)[0])
    for name in _absent_fields(format, node.incremental.files, {*expected.optional, *format.types}):
        logger.warning("%s: the first new records lack the column %r; it is None where it is missing", url, name)


def _absent_fields(format: JsonLines, files: Sequence[InputFile], names: set[str]) -> list[str]:
    absent = names.intersection(format.columns or names) - {format._hints.path_column}
    context = ReadContext(skip_record=ignore_record)
    plain_format = JsonLines(encoding=format.encoding)
    readers = (open_range(plain_format, ByteRange(file, 0, abs(file.bytes), context)) for file in sample_of(files))
    blocks_per_file = max(1, _SEARCHED_BLOCKS_MAX // len(files))
    blocks = chain.from_iterable(islice(reader, blocks_per_file) for reader in readers)
    with suppress(TaskError):  # The job reports the error when it reads the file.
        while absent and (records := next(blocks, None)) is not None:
            absent.difference_update(*(record for record in records if type(record) is dict))
    return sorted(absent)


def _copied_columns(node: nodes.ProjectNode, names: set[str]) -> set[str]:
    return set(filter(None, map(node.projection.copied_column, names)))


def _with_earlier_names(root: Node, names: set[str]) -> set[str]:
    for node in reversed(topological(root)):
        if isinstance(node, nodes.ProjectNode):
            names = names | _copied_columns(node, names)
    return names


def _referenced_columns(root: Node, settings: Settings | None) -> dict[Node, set[str]]:
    """Return the columns that later operations refer to, for each node that depends on an incremental source."""
    referenced = {node: set[str]() for node in topological(root)}
    incremental_nodes = set[Node]()
    for node in referenced:
        if (isinstance(node, nodes.ReadNode) and node.incremental) or incremental_nodes.intersection(node.inputs):
            incremental_nodes.add(node)
    for node, later_names in reversed(referenced.items()):
        for position, source in enumerate(node.inputs):
            if source in incremental_nodes:
                referenced[source] |= _referenced_in_input(node, position, later_names, settings)
    return referenced


def _referenced_in_input(node: Node, position: int, later_names: set[str], settings: Settings | None) -> set[str]:
    """Return the columns of an input that the node refers to, or that later operations refer to as `later_names`."""
    if isinstance(node, nodes.JoinNode):
        key_names = set(node.keys[position].columns or ())
        return key_names | _from_join_side(node, position, later_names, settings)
    names = set(named_fields(node))
    if isinstance(node, nodes.ProjectNode) and not node.projection.unnested:
        return names | _copied_columns(node, later_names)
    if drops_or_reorders(node) or isinstance(node, nodes.UnionNode | nodes.ExplodeNode):
        return names | later_names
    return names


def _from_join_side(node: nodes.JoinNode, position: int, names: set[str], settings: Settings | None) -> set[str]:
    """Return those of a join's result columns `names` that can come only from the input at `position`."""
    if node.spec.is_semi_or_anti:
        return names if position == 0 else set()
    other_side = node.inputs[1 - position]
    if names:
        with suppress(SpecError, KeyError):  # Without its schema, the other side may have any column.
            other_names = resolve(other_side, settings).schemas[other_side].names
            suffixed_names = [f"{name}{node.spec.suffix}" for name in other_names]
            return names.difference(other_names, suffixed_names)
    return set()


def _sequence_columns(root: Node, name: str, *, is_text: bool) -> dict[Node, set[str]]:
    """Trace a merge's ordering column back to each node. Unless `is_text`, stop at functions, which may convert it."""
    sequences = {node: set[str]() for node in topological(root)}
    sequences[root].add(name)
    for node, names in reversed(sequences.items()):
        if isinstance(node, nodes.ProjectNode):
            names = _copied_columns(node, names)
        if is_text or drops_or_reorders(node) or node.reads is not None:
            for source in node.inputs:
                sequences[source] |= names
    return sequences


def _trace_targets(root: Node, types: Targets) -> dict[Node, Targets]:
    """Trace the columns of the output back to each node. No schema is used, so some of the names may not exist."""
    targets: dict[Node, Targets] = {root: dict(types)}
    fully_read_nodes = set[Node]()  # The nodes whose whole records are read later, so that any type could be observed.
    output_nodes = set(topological(output_of(root)))
    for node in reversed(topological(root)):
        is_output_distinct = isinstance(node, nodes.DistinctNode) and node in output_nodes
        only_compares = is_output_distinct and not node.functions
        if node in fully_read_nodes:
            targets[node] = {}
        if node in fully_read_nodes or (node.reads is None and not only_compares):
            fully_read_nodes.update(node.inputs)
        for position, source in enumerate(node.inputs):
            source_targets = targets.setdefault(source, {})
            for name, target in _input_targets(node, position, targets[node]):
                if source_targets.setdefault(name, target) != target:  # Two uses of the column disagree.
                    source_targets[name] = None
            for name in _columns_read(node, position, is_output_distinct=is_output_distinct):
                source_targets[name] = None
    return targets


def _input_targets(node: Node, position: int, targets: Targets) -> Iterable[tuple[str, pa.DataType | None]]:
    """Return the target types of those columns of one input that the node copies unchanged to its result."""
    match node:
        case nodes.AggregateNode():
            return []
        case nodes.CheckedNode() if position > 0:
            return []
        case nodes.ProjectNode(projection=projection):
            sources = [(projection.copied_column(name), target) for name, target in targets.items()]
            return [(source, target) for source, target in sources if source is not None]
        case nodes.JoinNode(spec=spec) if position > 0 and spec.is_semi_or_anti:
            return []
        case nodes.JoinNode(spec=spec) if position > 0 and spec.suffix:
            renamed = {name.removesuffix(spec.suffix): targets[name] for name in targets if name.endswith(spec.suffix)}
            return (targets | renamed).items()
    return targets.items()


def _columns_read(node: Node, position: int, *, is_output_distinct: bool) -> Sequence[str]:
    """Return the columns of one input whose types could affect a node's result."""
    if is_output_distinct:  # Duplicates are compared using the output table's types, so only expressions count.
        return [name for expression in node.expressions for name in columns_in(expression)]
    if isinstance(node, nodes.JoinNode):
        return node.keys[position].columns or ()
    return node.reads or ()


def _pass_through_columns(targets: Targets) -> dict[str, pa.DataType]:
    """Return the columns that reach the table without being read by an operation, with their types there."""
    return {name: data_type for name, data_type in targets.items() if data_type is not None}
