"""Progress, failures, resume and status speak of a dataset's operations, and their suggestions work."""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.protocol.operations import by_operation
from tests.support.clusters.crash_cluster import cluster_for

PROGRAM = """
import jobrunner as jr

def total(shop, sales):
    return {"shop": shop, "cents": sum(sale["cents"] for sale in sales)}

job = jr.read_csv("sales.csv").groupby("shop").map_groups(total).sort("cents").to_job("parquet")
"""
SALES = [{"shop": "Oslo", "day": day, "cents": None if day == 6 else day} for day in range(9)]
STAGE = re.compile(r"\b\d-(read|map|sort|total)")


def test_commands_show_stages_only_on_request(tmp_path: Path) -> None:
    def run(command: str) -> str:
        arguments = [sys.executable, "-m", *shlex.split(command)]
        done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.stderr + done.stdout

    (tmp_path / "sales.csv").write_text("shop,cents\nOslo,1\nRome,\n")
    (tmp_path / "totals.py").write_text(PROGRAM)
    with cluster_for(tmp_path, masters=1, workers=1) as cluster:
        assert "--output is required" in run("jobrunner run totals.py --dir cluster")
        failed = run("jobrunner run totals.py --dir cluster --output totals")
        assert "TypeError" in run(re.findall("to replay it locally: (.*)", failed)[0])
        (tmp_path / "totals.py").write_text(PROGRAM.replace('sale["cents"]', 'sale["cents"] or 0'))
        resumed = run(re.findall("to resume it: (.*)", failed)[0])
        assert resumed.count("can be reused") == 3 and "because totals.total changed" in resumed
        status = f"jobrunner status --dir cluster {cluster.client.jobs()[0].id}"
        for text in (resumed, run(status)):
            assert "map_groups(total)" in text and not STAGE.search(text), text
        assert STAGE.search(run(f"{status} --stages"))


@pytest.mark.parametrize("sort_by", [None, "day"])
@pytest.mark.parametrize("has_schema", [False, True])
def test_failure_in_a_group_shows_its_key_and_row(has_schema: bool, sort_by: str | None) -> None:
    def notes(function: Any) -> list[str]:
        sales = jr.from_arrow(pa.Table.from_pylist(SALES)) if has_schema else jr.from_items(SALES)
        with pytest.raises(jr.TaskError) as caught:
            sales.groupby("shop").map_groups(function, sort_by=sort_by).collect(inline=True)
        return caught.value.__notes__

    assert f"the record was in the group 'Oslo': {SALES[6]}" in notes(lambda _, rows: [-row["cents"] for row in rows])
    assert "the record was in the group 'Oslo'" in notes(lambda _, rows: [-row["cents"] for row in list(rows)])


def test_merge_has_a_name_and_counts_only_its_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "etl/daily.py", raising=False)
    status = jr.from_items(SALES).write_delta(tmp_path / "sales", mode="merge", on="day", inline=True).status
    assert status.name == "daily:sales"
    assert (status.written.records, status.written.files) == (9, len(list(tmp_path.rglob("*.parquet"))))
    last = by_operation(status).stages[-1]
    assert (last.name, last.rows) == ("merge", 9)


def test_operations_keep_the_resources_of_their_stages(tmp_path: Path) -> None:
    sales = jr.from_items(SALES).map(dict, cpus=2).map(lambda sale: sale, cpus=3).map(lambda sale: sale, cpus=4)
    sales = sales.map(lambda sale: sale).sort("day")
    status = sales.write_parquet(tmp_path / "sales", inline=True, cpus=1).status
    assert {stage.resources.cpus for stage in by_operation(status).stages} == {1, 2, 3, 4}


def test_errors_name_the_fix_in_the_terms_of_a_dataset(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match="use mode="):
        jr.from_items(SALES).write_parquet(tmp_path / "sales", if_exists="replace")
    with pytest.raises(jr.JobrunnerError, match="with schema="):
        jr.from_items([{"day": None}]).write_delta(tmp_path / "days", inline=True)
    with pytest.raises(jr.JobrunnerError, match="one record has no fields at all"):
        jr.from_items([{}]).select("app").collect(inline=True)
