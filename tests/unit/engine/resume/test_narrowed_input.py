"""Resuming a job that reads some columns and row groups of its files."""

# ruff: noqa: F811
import pyarrow as pa
import pyarrow.parquet as pq

from tests.support.inline.resumable import Project, project  # noqa: F401 - a fixture

FLOW = """
import pyarrow as pa

import jobrunner as jr
from jobrunner.dataset.scans.factory import open_scan


@jr.batch
def pairs(batch):
    return pa.table({"key": batch.schema.names * len(batch), "value": batch.column(0)})


def narrowed():
    return open_scan(jr.Input("tables", "parquet"), None).narrow(["x"], [jr.col("x") > 1]).input


job = jr.Job(inputs=[narrowed()], map=pairs, reduce=lambda key, values: [(key, smu(values))])
"""


def write(project: Project, name: str, values: list[int]) -> None:
    (project.home / "tables").mkdir(exist_ok=True)
    table = pa.table({"x": values, "y": [-value for value in values]})
    pq.write_table(table, project.home / "tables" / name, row_group_size=1)


def test_tasks_are_reused_while_their_files_columns_and_groups_are_unchanged(project: Project) -> None:
    write(project, "a.parquet", [1, 2])
    write(project, "b.parquet", [3, 4])
    project.write("flow.py", FLOW)
    assert isinstance(project.run().error, NameError)
    project.edit("smu", "sum")
    write(project, "c.parquet", [0, 5])
    outcome = project.resume()
    assert (outcome.reused["map"], outcome.records) == (2, [("x", 14)])
    project.edit("> 1", "> 0")
    outcome = project.resume()
    assert (outcome.reused["map"], outcome.records) == (2, [("x", 15)])
    project.edit('["x"]', '["y"]')
    outcome = project.resume()
    assert (outcome.reused["map"], outcome.records) == (0, [("y", -15)])
