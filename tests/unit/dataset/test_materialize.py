"""`materialize` computes a dataset once, and keeps its records, order and types while something refers to it."""

import gc
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr

c = jr.col
TABLE = pa.table({"n": pa.array(range(40), pa.int16()), "kind": pa.array(["a", None] * 20).dictionary_encode()})
ROWS = jr.from_arrow(TABLE)
ITEMS = jr.from_items([{"n": n} for n in range(40)])
DATASETS = {
    "sorted": ROWS.select("n").sort("n", descending=True),
    "groups and a union": ROWS.groupby("n").aggregate(rows=jr.Count()).union(ROWS),
    "no rows": ROWS.filter(c("n") < 0),
    "batches without a schema": ROWS.map_batches(lambda batch: batch.select(["n"])),
    "known types": ITEMS.with_columns(n=c("n").cast("float32")).sort("n", descending=True),
    "no records": ITEMS.filter(c("n") < 0),
}


@pytest.mark.parametrize("name", DATASETS)
def test_records_order_and_types_stay(name: str) -> None:
    stored = DATASETS[name].materialize(inline=True, mappers=2, reducers=3)
    found, expected = (rows.to_arrow(inline=True, slots=1) for rows in (stored, DATASETS[name]))

    assert stored.schema == DATASETS[name].schema
    assert (found.schema, found.to_pylist()) == (expected.schema, expected.to_pylist())


def test_function_runs_once_and_its_local_classes_survive(tmp_path: Path) -> None:
    @dataclass
    class Sale:
        cents: int

    def parse(cents: int) -> Any:
        (tmp_path / str(cents)).touch(exist_ok=False)
        return Sale(cents) if cents else None

    stored = jr.from_items(range(3)).map(parse).materialize(inline=True)
    assert stored.collect(inline=True) == [None, Sale(1), Sale(2)]
    assert stored.filter(lambda sale: isinstance(sale, Sale)).count(inline=True) == 2


def test_incremental_source_is_refused(tmp_path: Path) -> None:
    with pytest.raises(jr.SpecError, match="incremental=True"):
        jr.read_csv(tmp_path, incremental=True).select("n").materialize()


@pytest.mark.parametrize("source", [ROWS, ITEMS], ids=["table", "records"])
def test_files_go_with_the_last_reference(
    source: jr.Dataset[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    def stored() -> int:
        return len(list(tmp_path.glob("*/out")))

    # A large round must not wait for the collector of cycles.
    gc.disable()
    request.addfinalizer(gc.enable)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    with jr.configure(inline=True):
        rows = source.select("n").materialize()
        derived = rows.filter(c("n") < 5)
        for _ in range(3):
            rows = rows.join(rows, on="n", how="semi").with_columns(n=c("n") + 1).materialize()
            assert rows.count() == 40
        assert (stored(), derived.count()) == (2, 5)

        job = rows.to_job("jsonl")
        del rows, derived
        assert stored() == 1
        assert job.run(output=tmp_path / "written").report.rows_read == 40


PROGRAM = """
import dataclasses, os, sys
import jobrunner as jr
import helper

@dataclasses.dataclass
class Sale:
    shop: object

def parse(name):
    return Sale(helper.shop(name))

if __name__ == "__main__":
    sales = jr.from_items(["north"]).map(parse).materialize()
    assert sales.collect() == [parse("north")]
    if sys.argv[1] == "die":
        os.kill(os.getpid(), 9)
"""
HELPER = """
import collections
Shop = collections.namedtuple("Shop", "name")
def shop(name):
    return Shop(name)
"""


@pytest.mark.extended
def test_files_go_at_the_end_of_the_program_or_with_the_next_one(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "helper.py").write_text(HELPER)
    temporary = tmp_path / "tmp"
    temporary.mkdir()

    def run(ending: str) -> int:
        environment = os.environ | {"TMPDIR": str(temporary)}
        return subprocess.run(
            [sys.executable, "program.py", ending], cwd=tmp_path, env=environment, check=False
        ).returncode

    assert run("die") == -9
    assert list(temporary.glob("*/out/_SUCCESS"))
    assert run("exit") == 0
    assert not list(temporary.glob("*/out"))


def test_path_of_the_stored_result_adds_no_column(tmp_path: Path) -> None:
    table = pa.table({"n": [1, 2], "a.b": [3, 4]})
    stored = jr.from_arrow(table).materialize(inline=True, output=tmp_path / "day=1" / "n=7")
    assert stored.to_arrow(inline=True) == table


@pytest.mark.parametrize(
    "steps",
    [
        lambda rows, store: store(rows.filter(c("cents") < 0)),
        lambda rows, store: store(rows).filter(c("cents").is_null()),
        lambda rows, store: store(store(rows.filter(c("cents").is_null())).sort("id").rename({"cents": "price"})),
        lambda rows, store: store(rows.map(dict).filter(c("cents") < 0)),
        lambda rows, store: store(rows.map(dict).filter(c("cents").is_null())),
        lambda rows, store: store(rows.map_batches(lambda batch: batch).filter(c("id") < 0)),
    ],
)
def test_fields_of_dropped_records_stay(steps: Any) -> None:
    rows = jr.from_items([{"id": 1, "cents": 250}, {"id": 2}])
    orders = jr.from_items([{"id": 1}])
    with jr.configure(inline=True, slots=1):
        direct = orders.join(steps(rows, lambda rows: rows), on="id", how="left")
        stored = orders.join(steps(rows, jr.Dataset.materialize), on="id", how="left")
        assert stored.collect() == direct.collect()


def test_trial_is_refused() -> None:
    with pytest.raises(jr.SpecError, match="cannot take limit="):
        ITEMS.materialize(limit=2)


def test_named_output_has_the_kept_records(tmp_path: Path) -> None:
    numbers = jr.from_items(["3", "x", "1"]).map(int, on_error="keep").sort()
    assert numbers.materialize(inline=True, output=tmp_path / "out").collect(inline=True) == [1, 3]
    assert [bad["record"] for bad in jr.open_output(tmp_path / "out", name="bad_records")] == ["x"]


@pytest.mark.parametrize("method", ["materialize", "collect"])
def test_repeated_job_tells_classes_of_one_name_apart(method, tmp_path):
    units = {unit: make_dataclass("Length", ["n"], module=unit) for unit in ("feet", "metres")}

    def stored(*order):
        classes = {unit: units[unit] for unit in order}
        lengths = jr.from_items(sorted(units)).map(lambda unit: classes[unit](1))
        result = getattr(lengths, method)(output=tmp_path / "out", job_id="night", inline=True)
        return result if method == "collect" else result.collect(inline=True)

    assert stored("feet", "metres") == stored("metres", "feet") == [units["feet"](1), units["metres"](1)]


@pytest.mark.parametrize("method", ["materialize", "collect"])
def test_repeated_job_refuses_a_namesake_of_its_class(method, tmp_path):
    def stored(unit):
        length = make_dataclass("Length", ["n"], module=unit)
        lengths = jr.from_items([0]).map(lambda n: length(n + 1))
        result = getattr(lengths, method)(output=tmp_path / "out", job_id="night", inline=True)
        return result if method == "collect" else result.collect(inline=True)

    stored("feet")
    with pytest.raises(jr.JobrunnerError, match="objects of the class feet:Length"):
        stored("metres")
