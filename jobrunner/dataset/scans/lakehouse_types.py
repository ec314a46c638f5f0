"""The types of a table as a guide for the CSV files that are loaded into it.

A sample of one night may be empty in a column of numbers, or have only digits in a column of text. So a column takes
the table's type if its sample fits. That is only done where no operation can tell the difference.
"""

from __future__ import annotations

import dataclasses

from msgspec.structs import replace

from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, open_table
from jobrunner.data.formats.lakehouse.table import table_errors
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.dataset.expressions.tree import Column
from jobrunner.dataset.plan import Narrow, Node, Read, is_plain, topological
from jobrunner.dataset.records.columns import Compute, Rename


def with_table_types(root: Node, url: str, table: LakehouseFormat) -> Node:
    """Return a plan whose CSV source prefers the types of the table that it is written to. Raises SpecError."""
    read, *steps = topological(root)
    assert isinstance(read, Read)
    csv = read.source.format
    if type(csv) is not Csv or not csv.infer_types or not all(map(is_plain, steps)) or table.schema_mode == "overwrite":
        return root
    address = table.address(url)
    with table_errors("write to", address):
        snapshot = open_table(address).load()
        fields = []
        if snapshot is not None:
            fields = list(snapshot.layout("append").schema)
    if table.delete_if is not None:  # It is empty on a night without deletions.
        fields = [field for field in fields if field.name != table.delete_if]
        fields.append(pa.field(table.delete_if, pa.bool_()))
    if not fields:
        return root
    used = {name for step in steps for name in _used_columns(step)}
    preferring = csv.preferring([field for field in fields if field.name not in used])
    node: Node = replace(read, source=dataclasses.replace(read.source, format=preferring))
    for step in steps:
        node = replace(step, inputs=(node,))
    return node


def _used_columns(step: Node) -> list[str]:
    """Return the columns that a plain step reads or writes, other than those that it only passes on."""
    assert isinstance(step, Narrow)
    operator = step.operator
    if isinstance(operator, Rename):
        return [name for pair in operator.names for name in pair]
    if not isinstance(operator, Compute):
        return [name for expression in operator.expressions for name in expression.columns]
    used = []
    for name, expression in operator.columns:
        if not (isinstance(expression, Column) and expression.name == name):
            used += [name, *expression.columns]
    return used
