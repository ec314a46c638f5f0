"""The tables of operations in docs/dataframes.md, and the data on which all their spellings must agree."""

import re
from typing import Any, NamedTuple

import pyarrow as pa

import jobrunner as jr
from tests.support.docs.documentation import ROOT

TABLE = pa.table({"k": ["a", "bb", "a", "c"], "v": [1.0, None, 3.0, 2.0]})
OTHER = pa.table({"k": ["a", "z"], "name": ["bb", "y"], "v": [3.0, 8.0]})


class Operation(NamedTuple):
    """One row of a table: the same expression for each library."""

    ours: str
    pandas: str
    polars: str
    spark: str


_TABLES = (ROOT / "docs/dataframes.md").read_text().split("## Columns and rows")[1]
OPERATIONS = [Operation(*row.split("` | `")) for row in re.findall(r"^\| `(.+)` \|$", _TABLES, re.MULTILINE)]


def names_for_datasets() -> dict[str, Any]:
    return {"jr": jr, "c": jr.col, "ds": jr.from_arrow(TABLE), "other": jr.from_arrow(OTHER)}


def check_rows(operation: Operation, expected: list[dict[str, Any]]) -> None:
    """Compare our result with another library's: names, types and values, and after a sort also the order."""
    found = eval(operation.ours, names_for_datasets()).collect(inline=True)
    if ".sort(" in operation.ours:
        assert found == expected, operation
    assert sorted(map(_text, found)) == sorted(map(_text, expected)), operation


def _text(row: dict[str, Any]) -> str:
    return repr(sorted(row.items()))
