"""The connector interface, as the Lance plug-in uses it, and the commit contract of all table formats."""

import ast
import inspect
import os
import shutil
import signal
import subprocess
import sys
import tomllib
import uuid
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import connectors
from jobrunner.commit.maintenance import OutputGarbage, recover, verify
from jobrunner.support.ids import job_id_from_number
from jobrunner.testing import check_table_commits
from tests.support.formats.scans import scan_of
from tests.support.formats.tables import Lake

PLUGIN = Path(__file__).parents[4] / "examples/lance_plugin"
ROWS = [{"id": number, "Name": name} for number, name in enumerate(["a", "it's", None, "x == y", "é"])]
EXTENDED = pytest.mark.extended


@pytest.fixture(scope="module")
def plugin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Install the plug-in for this process and its children, as pip would, but without a network."""
    pytest.importorskip("lance")
    site = tmp_path_factory.mktemp("plugin") / "site-packages"
    shutil.copytree(PLUGIN / "jobrunner_lance", site / "jobrunner_lance")

    project = tomllib.loads((PLUGIN / "pyproject.toml").read_text())["project"]
    [(group, points)] = project["entry-points"].items()
    metadata = site / "jobrunner_lance-0.1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
    (metadata / "entry_points.txt").write_text(f"[{group}]\nlance = {points['lance']}\n")

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(site)
        patch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
        import jobrunner_lance

        yield jobrunner_lance


@pytest.fixture
def table(plugin: Any, tmp_path: Path) -> Iterator[str]:
    url = str(tmp_path / "table")
    with jr.configure(inline=True, slots=2):
        jr.from_items(ROWS).write(url, "lance", job_id="first")
        yield url


def open_lance(url: str) -> Any:
    import lance

    return lance.dataset(url, storage_options=connectors.object_store_options(url))


def lance_rows(url: str) -> list[dict[str, Any]]:
    try:
        dataset = open_lance(url)
    except ValueError:
        return []
    dataset.validate()
    return dataset.to_table().to_pylist()


@pytest.fixture(params=["disk", pytest.param("s3", marks=[EXTENDED, pytest.mark.timeout(900)])])
def root(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> str:
    if request.param == "disk":
        return str(tmp_path)
    for name, value in request.getfixturevalue("seaweed_server").env.items():
        monkeypatch.setenv(name, value)
    return f"s3://test/{uuid.uuid4().hex}"


def test_lance_passes_the_commit_contract(plugin: Any, root: str) -> None:
    check_table_commits(plugin.Lance(), (f"{root}/{number}" for number in count()), lance_rows)


@pytest.mark.parametrize("kind", ["delta", pytest.param("iceberg", marks=EXTENDED)])
def test_built_in_format_passes_the_commit_contract(kind: str, root: str, tmp_path: Path) -> None:
    lakes = [Lake(kind, tmp_path, root, table=f"t{number}") for number in range(100)]
    by_name = {lake.name: lake for lake in lakes}
    format = lakes[0].format()

    def read_rows(name: str) -> list[dict[str, Any]]:
        return [] if format.open_source().is_missing([name]) else by_name[name].rows()

    check_table_commits(format, iter(by_name), read_rows)


@pytest.mark.parametrize("fault", [pytest.param("commit", marks=EXTENDED), "outcome", "version_of"])
def test_contract_rejects_a_faulty_format(
    plugin: Any, fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from jobrunner_lance.table import LanceSnapshot

    commit = LanceSnapshot.commit

    def commit_rows_on_latest(stale: Any, mark: connectors.JobMark, change: connectors.TableChange) -> int:
        return commit(
            LanceSnapshot(stale.location, open_lance(stale.location)) if change.added else stale, mark, change
        )

    monkeypatch.setattr(LanceSnapshot, fault, commit_rows_on_latest if fault == "commit" else lambda *arguments: None)
    with pytest.raises(AssertionError, match=r"has the rows|mark was lost"):
        check_table_commits(plugin.Lance(), (f"{tmp_path}/{number}" for number in count()), lance_rows)


def test_footer_reader_gets_the_whole_file(plugin: Any, table: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read_footer = plugin.LanceSink.read_footer
    positions = set()

    def note_position(sink: connectors.TableSink, url: str, stream: BinaryIO) -> connectors.FileFooter:
        positions.add(stream.tell())
        return read_footer(sink, url, stream)

    monkeypatch.setattr(plugin.LanceSink, "read_footer", note_position)
    jr.from_items(ROWS).write(table, "lance", mode="overwrite")
    assert positions == {0}


def test_plugin_uses_only_public_names() -> None:
    nodes = [node for path in PLUGIN.rglob("*.py") for node in ast.walk(ast.parse(path.read_text()))]
    modules = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    assert {name for name in modules if name.startswith("jobrunner.")} == {"jobrunner.connectors"}

    private = [node for node in nodes if isinstance(node, ast.Attribute) and node.attr.startswith("_")]
    assert {ast.unparse(node.value) for node in private} == {"self"}


def test_interfaces_are_documented() -> None:
    for interface in (connectors.TableSource, connectors.TableSink, connectors.TableSnapshot):
        methods = inspect.getmembers(interface, inspect.isfunction)
        assert [name for name, method in methods if not inspect.getdoc(method)] == []


def test_source_receives_columns_and_filters(table: str) -> None:
    source = scan_of(table, "lance").narrow(["Name"], [jr.col("id") > 2])
    assert pa.Table.from_batches(source.read()).to_pydict() == {"Name": ["x == y", "é"]}
    assert jr.read(table, "lance").count() == len(ROWS)


def test_filters_lose_no_row(table: str) -> None:
    id, name = jr.col("id"), jr.col("Name")
    conditions = [
        id > 1.5,
        id != -1,
        id.is_in([1, 4]),
        (id == 0) | (id % 2 == 1),
        ~(id < 2),
        name.is_null(),
        name > "b",
    ]
    for condition in [*conditions, name == "it's", name == "x == y"]:
        assert jr.read(table, "lance").filter(condition).collect() == jr.from_items(ROWS).filter(condition).collect()


def test_overwrite_keeps_types_and_old_versions(plugin: Any, table: str) -> None:
    columns = {
        "vector": pa.array([[1, 2], None], pa.list_(pa.float32(), 2)),
        "nested": [{"tags": ["a"], "day": date(2020, 1, 1)}, None],
        "map": pa.array([[("a", 1)], []], pa.map_(pa.string(), pa.int64())),
        "unit price": [Decimal("1.50"), None],
        "time": [datetime(2020, 1, 1, tzinfo=UTC), None],
    }
    data = pa.table(columns)
    jr.from_arrow(data).write(table, plugin.Lance(mode="overwrite", schema_mode="overwrite"))
    jr.read(table, "lance").write(table, "lance", mode="overwrite")

    assert open_lance(table).to_table() == data
    assert list(jr.open_output(table, format=plugin.Lance(version=1))) == ROWS


def test_overwrite_without_rows_empties_the_table(table: str) -> None:
    jr.read(table, "lance").filter(jr.col("id") < 0).write(table, "lance", mode="overwrite")
    assert open_lance(table).count_rows() == 0


def test_job_id_survives_other_writers(table: str) -> None:
    import lance

    other = pa.table({"id": [9], "Name": ["z"]})
    lance.write_dataset(other, table, mode="append").cleanup_old_versions(timedelta(0))
    lance.write_dataset(other, table, mode="overwrite")
    jr.from_items(ROWS).write(table, "lance", mode="overwrite", job_id="first")
    assert lance_rows(table) == other.to_pylist()


def test_missing_capabilities_are_refused(plugin: Any, table: str) -> None:
    refusals = {
        "exists; set mode to overwrite$": lambda: jr.from_items(ROWS).write(table, "lance"),
        "must be 'error' or 'overwrite'": lambda: jr.from_items(ROWS).write(table, "lance", mode="append"),
        "does not support partition_by": lambda: plugin.Lance(partition_by=["id"]),
        "does not support merging": lambda: plugin.Lance(mode="overwrite", on="id"),
        "cannot compact": lambda: jr.compact(table),
        "not Lance": lambda: jr.read(table, "lance", incremental=True).write_delta(f"{table}2", mode="append"),
    }
    for message, call in refusals.items():
        with pytest.raises(jr.SpecError, match=message):
            call()
    assert lance_rows(table) == ROWS


def test_commands_recognize_the_table(table: str) -> None:
    assert list(jr.open_output(table)) == ROWS
    assert verify(table).problems == []

    file = next(Path(table, "data").iterdir())
    file.write_bytes(bytes(file.stat().st_size))
    assert len(verify(table).problems) == 1


def test_gc_keeps_the_data_of_an_unknown_table(tmp_path: Path) -> None:
    job = job_id_from_number(1)
    data_file = tmp_path / job / "part"
    for path in (data_file, tmp_path / "_jobrunner/table/staging" / job / "GATE"):
        path.parent.mkdir(parents=True)
        path.touch()

    assert [result.outcome for result in recover(str(tmp_path))] == ["undecided"]
    garbage = OutputGarbage(str(tmp_path))
    garbage.delete(*garbage.deletable(running=()))
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [data_file]


def keep_first_rows(table: str, *, inline: bool, failpoints: str = "") -> subprocess.CompletedProcess[str]:
    rows = f"jr.read({table!r}, 'lance').filter(lambda row: row['id'] < 2)"
    script = f"import jobrunner as jr; {rows}.write({table!r}, 'lance', mode='overwrite', inline={inline})"
    environment = os.environ | {"JOBRUNNER_FAILPOINTS": failpoints}
    return subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=False)


def test_workers_read_and_commit(table: str) -> None:
    result = keep_first_rows(table, inline=False)
    assert result.returncode == 0, result.stderr
    assert lance_rows(table) == ROWS[:2]


@EXTENDED
@pytest.mark.parametrize("step", ["recorded", "before", "after"])
def test_recover_finishes_a_killed_commit_once(plugin: Any, root: str, step: str) -> None:
    table = f"{root}/table"
    jr.from_items(ROWS).write(table, "lance", inline=True)
    assert keep_first_rows(table, inline=True, failpoints=f"table.publish.{step}=kill").returncode == -signal.SIGKILL

    assert [result.outcome for result in recover(table)] == ["published"]
    assert lance_rows(table) == ROWS[:2]
    assert open_lance(table).version == 2
    assert OutputGarbage(table).leftovers == []
