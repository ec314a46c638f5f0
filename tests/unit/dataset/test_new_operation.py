"""The recipe "Add a dataset operation" of docs/extending.md, for an operation that repeats rows."""

import inspect
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.dataset.api.dataset import new_dataset
from jobrunner.dataset.lowering.on_records import RecordPlanner
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.fields import FieldReader
from jobrunner.dataset.operators.records.columns import checked_rows
from jobrunner.dataset.plan.graph import ANY_ROWS, InputUse, Key, Node, call_site, row_by_row
from jobrunner.dataset.plan.lineage import UNCHANGED, ColumnOrigin, Derivation, Lineage, RowSchema

ROWS = [{"id": id, "times": id + 1, "copy": -1, "unused": "x"} for id in range(3)]


class Repeat(Operator, frozen=True):
    times: str

    method = "repeat"
    shares_values = True

    def run(self, items: Iterator[Any]) -> Iterator[object]:
        fields = FieldReader(self.method, [self.times])
        for row in checked_rows(items, self.method):
            for number in range(fields.field(row, self.times) or 0):
                yield row | {"copy": number}


class RepeatNode(Node, frozen=True, eq=False):
    times: str

    row_count = ANY_ROWS

    @property
    def uses(self) -> Sequence[InputUse]:
        return [row_by_row(Key("repeat", (self.times,)))]

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [replace(UNCHANGED, named={"copy": ColumnOrigin(jr.col(self.times), Derivation.DEPENDENT)})]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return RowSchema(inputs[0].types | {"copy": pa.int16()}, inputs[0].is_open)


def repeat(rows: jr.Dataset[Any], times: str) -> jr.Dataset[Any]:
    return new_dataset(RepeatNode(call_site("repeat", repr(times)), (rows._node,), times))


@pytest.fixture(autouse=True)
def choose_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    choose_other = RecordPlanner._narrow_operator

    def choose(planner: RecordPlanner, node: Node) -> Operator:
        return Repeat(node.times) if isinstance(node, RepeatNode) else choose_other(planner, node)

    monkeypatch.setattr(RecordPlanner, "_narrow_operator", choose)


@pytest.mark.parametrize("has_schema", [True, False])
def test_operation_runs_with_and_without_a_schema(has_schema: bool) -> None:
    source = jr.from_arrow(pa.Table.from_pylist(ROWS)) if has_schema else jr.from_items(ROWS)
    copies = repeat(source, "times").filter((jr.col("id") > 1) & (jr.col("copy") > 0)).select("id", "copy")

    assert copies.collect(inline=True) == [{"id": 2, "copy": 1}, {"id": 2, "copy": 2}]
    assert copies.schema == (pa.schema({"id": "int64", "copy": "int16"}) if has_schema else None)


def test_function_may_change_each_copy() -> None:
    def add_tag(row: dict[str, Any]) -> int:
        row["tags"].append("new")
        return len(row["tags"])

    source = jr.from_items([{"times": 3, "tags": []}, {"tags": []}])
    assert repeat(source, "times").map(add_tag).collect(inline=True) == [1, 1, 1]


def test_planner_checks_prunes_and_filters_without_knowing_the_operation(tmp_path: Path) -> None:
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "rows.parquet")
    source = jr.read_parquet(tmp_path)

    plan = repeat(source, "times").filter((jr.col("id") > 1) & (jr.col("copy") > 0)).select("copy").explain()
    assert "columns (2 of 4): id, times\n" in plan
    assert 'filters: col("id") > 1\n' in plan
    with pytest.raises(jr.SpecError, match="no column 'time'"):
        repeat(source, "time").explain()


def test_no_fact_of_a_node_has_a_default() -> None:
    abstract = inspect.getmembers(Node, lambda member: getattr(member, "__isabstractmethod__", False))
    assert [name for name, _ in abstract] == ["lineage", "row_count", "schema", "uses"]
