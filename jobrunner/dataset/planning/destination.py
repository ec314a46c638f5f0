"""Using the schema of the output table to read the files that are loaded into it.

The files of a single load may lack a column, or have only digits in a text column. So CSV columns and directory names
take the table's types, unless an operation could observe the difference, and a column that the table has may be absent.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence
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
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.plan import (
    AggregateNode,
    CheckedNode,
    DistinctNode,
    ExplodeNode,
    JoinNode,
    Node,
    ProjectNode,
    ReadNode,
    UnionNode,
    is_selection,
    named_fields,
    output_of,
    reads_of,
    topological,
    with_reads,
)
from jobrunner.dataset.planning.estimates import local_files
from jobrunner.dataset.planning.schemas import ResolvedPlan, resolve
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InputFile

logger = logging.getLogger(__name__)

# Maps a node's columns to the types of the output columns that they become, or to None if an operation reads them.
Targets = dict[str, "pa.DataType | None"]

_SEARCHED_BLOCKS_MAX = 32  # JSON blocks to search for a field that may be absent; at least one per sampled file.


def resolve_for_destination(root: Node, url: str, table: OutputFormat, settings: Settings | None) -> ResolvedPlan:
    """Return a plan whose sources know the columns of the table that it is written to. Raises SpecError."""
    has_files = any(isinstance(node.source.format, FileInputFormat) for node in reads_of(root))
    if not has_files or not isinstance(table, LakehouseFormat | Database):
        return resolve(root, settings)
    types = _database_types(url, table) if isinstance(table, Database) else _lakehouse_types(url, table)
    if table.delete_if is not None:  # In a load without deletions, this column is empty, and so has no inferred type.
        types[table.delete_if] = pa.bool_()
    sequence_by = table.sequence_by or ""
    output = output_of(root)  # A check must not change the types that are written.
    sequence_names = _sequence_columns(
        output, sequence_by, is_text=sequence_by in types and types[sequence_by] == pa.string()
    )
    targets = carried_columns(output, types)
    referenced_names = _named_columns(root, settings)
    table_names = set(types)  # The loop adds the names that these columns have before they are renamed.
    for node in reversed(topological(root)):
        if isinstance(node, ProjectNode):
            table_names |= {node.projection.copied_column(name) or name for name in table_names}

    def with_expected(node: ReadNode) -> ReadNode:
        format = node.source.format
        if node.incremental and isinstance(format, ColumnOptions):
            referenced_names[node].update(format.columns)
        expected = ExpectedColumns(
            types={name: data_type for name, data_type in targets.get(node, {}).items() if data_type is not None},
            is_lenient=isinstance(table, Database),
            sequences=frozenset(sequence_names.get(node, ())),
            optional=frozenset(table_names & referenced_names[node]),
        )
        if type(format) is JsonLines:
            format = _json_with_expected(node, format, expected)
        elif type(format) is Csv and isinstance(table, LakehouseFormat) and not table._row_policy():
            format = with_hints(format, table_columns=tuple(expected.types))
        return replace(node, source=dataclasses.replace(node.source, format=format), expected=expected)

    typed_root = with_reads(root, with_expected)
    types_to_parse = {
        name: data_type for name, data_type in types.items() if data_type != pa.string() and name != table.delete_if
    }
    typed_plan = None
    if not table._row_policy():  # Parsing in the writer is slower, so use it only to report a row that cannot fit.
        typed_plan = resolve(typed_root, settings)
        formats = [node.source.format for node in reads_of(output)]
        infers_types = any(type(format) is Csv and format.infer_types is not False for format in formats)
        may_mismatch = infers_types and isinstance(table, LakehouseFormat)
        types_to_parse = _incompatible_columns(typed_plan, types_to_parse) if may_mismatch else {}
    if types_to_parse:
        with suppress(SpecError):  # An unparsed column may conflict with its type in another source.
            plan = _with_unparsed_columns(typed_root, types_to_parse, settings)
            if plan and _has_same_new_columns(plan, typed_root, types, settings):
                return plan
    return typed_plan or resolve(typed_root, settings)


def checked_columns(root: CheckedNode) -> tuple[str, ...] | None:
    """Return the columns that checks read, including aliases, or None if a check reads whole records."""
    output_nodes = topological(output_of(root))
    names = set[str]()
    for node in set(topological(root)).difference(output_nodes):
        if node.reads is None:
            return None
        names.update(named_fields(node))
    for projection in (node.projection for node in output_nodes if isinstance(node, ProjectNode)):
        new_names = [*projection.computed, *projection.renamed.values()]
        names |= {name for name in new_names if projection.copied_column(name) in names}
    return tuple(sorted(names))


def fixed_columns(plan: ResolvedPlan) -> tuple[str, ...] | None:
    """Return the output's columns whose types were not inferred from CSV, or None if no type was inferred."""
    fixed_names = set(plan.unparsed)
    infers_types = False
    for node in reads_of(output_of(plan.root)):
        format = node.source.format
        if type(format) is Csv and format.infer_types is not False and node in plan.schemas:
            fixed_names.update(format.types)
            infers_types = infers_types or not fixed_names.issuperset(plan.schemas[node].names)
    return tuple(sorted(fixed_names)) if infers_types else None


def _incompatible_columns(plan: ResolvedPlan, types: dict[str, pa.DataType]) -> dict[str, pa.DataType]:
    """Return the table columns, with their types, to which the plan's columns cannot be converted."""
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


def _has_same_new_columns(plan: ResolvedPlan, root: Node, existing: Targets, settings: Settings | None) -> bool:
    """Return whether new columns have the same types in both plans. A copy of an unparsed column would differ."""
    new_fields = [field for field in plan.schemas.get(plan.root, ()) if field.name not in existing]
    return not new_fields or set(new_fields).issubset(resolve(root, settings).schemas[root])


def _with_unparsed_columns(root: Node, types: Targets, settings: Settings | None) -> ResolvedPlan | None:
    """Leave CSV columns as text until the write, so that the table's `on_error` applies to unparsable values."""
    unparsed_by_source = {node: set[str]() for node in reads_of(root) if type(node.source.format) is Csv}
    carried = carried_columns(root, types)
    unparsed = {}
    for name, data_type in types.items():
        traced = carried_columns(root, {name: data_type})
        names = {}  # The names that the column has at each node.
        for node, targets in traced.items():
            names[node] = {
                alias for alias in targets if targets[alias] is not None and carried[node].get(alias) is not None
            }
        if any(names[node].intersection(node.reads or names[node]) for node in names if isinstance(node, DistinctNode)):
            continue  # distinct() must compare parsed values, not their text.
        for node, text_columns in unparsed_by_source.items():
            if undeclared := names[node].difference(cast(Csv, node.source.format).types):
                text_columns.update(undeclared)
                unparsed[name] = data_type

    def change(node: ReadNode) -> ReadNode:
        assert node.expected is not None
        return replace(node, expected=replace(node.expected, unparsed=frozenset(unparsed_by_source.get(node, ()))))

    plan = resolve(with_reads(root, change), settings)
    schema = plan.schemas.get(plan.root)
    if schema is None:
        return None if unparsed else plan
    text_names = {field.name for field in schema if field.type == pa.string()}
    return replace(plan, unparsed={name: data_type for name, data_type in unparsed.items() if name in text_names})


def _lakehouse_types(url: str, table: LakehouseFormat) -> dict[str, pa.DataType]:
    types = {}
    address = table._address(url)
    with table_errors("write to", address):
        if table.schema_mode != "overwrite" and (snapshot := planned_snapshot(address)) is not None:
            types = {field.name: field.type for field in snapshot.layout("append").schema}
    return types


def _database_types(url: str, database: Database) -> dict[str, pa.DataType]:
    from jobrunner.commit.database.protocol import is_created, opened, resolve_table
    from jobrunner.data.formats.database.writing.writer import source_types  # Lazy, because it imports pyarrow.

    address = database._address
    if database.mode == "error" or not is_created(address):
        return {}
    table = resolve_table(address, named_table(database, url))
    with opened(address, table, f"write to {table}") as session:
        return source_types(address.kind, session.columns() or ())


def _json_with_expected(node: ReadNode, format: JsonLines, expected: ExpectedColumns) -> JsonLines:
    """Return a format that applies `expected` itself, since JSON without a schema has no `Scan`. Raises SpecError."""
    files = node.incremental.files if node.incremental else ()
    if files and format.schema is None:
        url = shown_url(parse_urls("input", node.source.urls)[0])
        for name in _absent_fields(format, files, {*expected.optional, *format.types}):
            logger.warning("%s: the first new records lack the column %r; it is None where it is missing", url, name)
    if format._has_schema:
        return format
    for name in expected.sequences.difference(format.types):
        untyped = [file for file in files or local_files(node.source, node.incremental) if not file.partition_types]
        strings = arrow.text_column([file_columns(file).get(name) for file in untyped])
        expected.choose_type(name, strings, pa.string(), is_lenient=True)
    return with_hints(
        format, path_types={name: value_texts.type_name(data_type) for name, data_type in expected.types.items()}
    )


def _absent_fields(format: JsonLines, files: Sequence[InputFile], names: set[str]) -> list[str]:
    """Return the names that are absent from the first records of sampled files. The result is only for warnings."""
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


def _named_columns(root: Node, settings: Settings | None) -> dict[Node, set[str]]:
    """Return the columns that later operations refer to, for each node that depends on an incremental source."""
    named = {node: set[str]() for node in topological(root)}
    with_new_files = set[Node]()
    for node in named:
        if (isinstance(node, ReadNode) and node.incremental) or with_new_files.intersection(node.inputs):
            with_new_files.add(node)
    for node in reversed(named):
        for position, source in enumerate(node.inputs):
            if source in with_new_files:
                named[source] |= _named_in_input(node, position, named[node], settings)
    return named


def _named_in_input(node: Node, position: int, later_names: set[str], settings: Settings | None) -> set[str]:
    names = set(named_fields(node))
    if isinstance(node, ProjectNode):
        if not node.projection.unnested:
            names.update(filter(None, (node.projection.copied_column(name) for name in later_names)))
    elif isinstance(node, JoinNode):
        names = set(node.keys[position].columns or ())
        other = node.inputs[1 - position]
        if node.spec.filters and not position:
            names |= later_names
        elif later_names and not node.spec.filters:
            with suppress(SpecError, KeyError):  # Without its schema, the other side may have any column.
                other_names = resolve(other, settings).schemas[other].names
                names |= later_names.difference(other_names, (f"{name}{node.spec.suffix}" for name in other_names))
    elif is_selection(node) or isinstance(node, UnionNode | ExplodeNode):
        names |= later_names
    return names


def _sequence_columns(root: Node, name: str, *, is_text: bool) -> dict[Node, set[str]]:
    """Trace the `sequence_by` column back to each node. Unless `is_text`, stop at functions, which may convert it."""
    sequences = {node: set[str]() for node in topological(root)}
    sequences[root].add(name)
    for node, names in reversed(sequences.items()):
        if isinstance(node, ProjectNode):
            names = set(filter(None, (node.projection.copied_column(column) for column in names)))
        if is_text or is_selection(node) or node.reads is not None:
            for source in node.inputs:
                sequences[source] |= names
    return sequences


def carried_columns(root: Node, types: Targets) -> dict[Node, Targets]:
    """Trace the columns of the output back to each node. No schema is used, so some of the names may not exist."""
    targets: dict[Node, Targets] = {root: dict(types)}
    whole_record_nodes = set[Node]()  # The nodes whose records reach a function.
    output_nodes = set(topological(output_of(root)))
    for node in reversed(topological(root)):
        if node in whole_record_nodes:
            targets[node] = {}
        only_compares = isinstance(node, DistinctNode) and node in output_nodes
        if node in whole_record_nodes or (node.reads is None and (node.functions or not only_compares)):
            whole_record_nodes.update(node.inputs)
        for position, source in enumerate(node.inputs):
            source_targets = targets.setdefault(source, {})
            for name, target in _input_targets(node, position, targets[node], only_compares=only_compares):
                if source_targets.setdefault(name, target) != target:
                    source_targets[name] = None
    return targets


def _input_targets(
    node: Node, position: int, targets: Targets, *, only_compares: bool
) -> list[tuple[str, pa.DataType | None]]:
    carried = list(targets.items())
    reads = node.reads
    match node:
        case AggregateNode():
            carried = []
        case CheckedNode() if position:
            carried = []
        case DistinctNode() if only_compares:  # Duplicates are compared using the output table's types.
            reads = tuple(name for expression in node.expressions for name in columns_in(expression))
        case ProjectNode(projection=projection):
            sources = [(projection.copied_column(name), target) for name, target in carried]
            carried = [(source, target) for source, target in sources if source is not None]
        case JoinNode(spec=spec):
            reads = node.keys[position].columns
            if position and spec.filters:
                carried = []
            elif position and spec.suffix:
                renamed = {
                    name.removesuffix(spec.suffix): target for name, target in carried if name.endswith(spec.suffix)
                }
                carried = list((targets | renamed).items())
    return [*carried, *dict.fromkeys(reads or ()).items()]
