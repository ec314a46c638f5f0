"""Jobs with a separate format and map function per input."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest

from jobrunner import Collect, Csv, Input, Job, SpecError
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.support.settings.structs import InputSection, Settings
from jobrunner.testing import run_inline
from tests.support.formats.format_io import record_lists


def orders(row: dict[str, Any]) -> Iterator[Any]:
    yield row["user"], row["amount"]


def customers(row: dict[str, Any]) -> Iterator[Any]:
    yield row["id"], row["name"]


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    (tmp_path / "orders").mkdir()
    for day in range(3):
        (tmp_path / "orders" / f"{day}.csv").write_text(f"user;amount\nu1;{day}\n")
    pa.parquet.write_table(pa.table({"id": ["u1"], "name": ["Ada"]}), tmp_path / "customers.parquet")
    return tmp_path


def joined(shop: Path) -> Job:
    return Job(
        inputs=[
            Input(shop / "orders/*.csv", Csv(delimiter=";"), map=orders),
            Input(shop / "customers.parquet", "parquet"),
        ],
        map=customers,
        reduce=Collect(),
    )


def test_each_input_uses_its_own_format_and_function(shop: Path) -> None:
    """The two sides of a join rarely have the same format."""
    job = joined(shop)
    settings = Settings(input=InputSection(split_bytes=1 << 20))
    built = prepare(make_request(job, output=shop / "out"), settings, slots=lambda: 1)
    code = open_code(built.blobs[built.plan.code]).load().stages["map"]
    pairs = []
    for partition, ranges in enumerate(built.plan.splits):
        function = code.for_source(built.plan.split(partition).source).map
        for file_range in ranges:
            words = built.plan.sources[built.plan.inputs[file_range.file].source]
            records = record_lists(words, built.plan.inputs, [file_range], {})
            pairs.append([pair for some in records for record in some for pair in function(record)])
    # Small files share a split only if they share a map function.
    assert len(built.plan.splits) == 2
    assert pairs == [[("u1", "0")], [("u1", "1")], [("u1", "2")], [("u1", "Ada")]]


def test_input_override_requires_uniform_inputs(shop: Path) -> None:
    """Otherwise the map function to use would be ambiguous."""
    with pytest.raises(SpecError, match="cannot be used, because the job's own inputs have several formats"):
        make_request(joined(shop), input="x", output="out")
    alike = Job(inputs=[Input("a", "csv"), Input(["b", "c"], "csv")], map=orders)
    assert make_request(alike, output="out").input == (("a",), ("b", "c"))
    assert make_request(alike, input="x", output="out").input == (("x",),)
    with pytest.raises(SpecError, match="the job has no input"):
        make_request(Job(map=orders), output="out")


def test_all_missing_inputs_are_reported_together(shop: Path) -> None:
    """This holds even if they belong to different inputs."""
    job = Job(inputs=[Input(shop / "a", map=orders), Input([shop / "b", shop / "orders"], "csv", map=orders)])
    with pytest.raises(SpecError, match=r"/a: No such file or directory; .*/b: No such file or directory"):
        prepare(make_request(job, output=shop / "out"), Settings(), slots=lambda: 1)


@pytest.mark.parametrize(
    ("words", "what"),
    [
        ({"inputs": ["a"], "map": orders}, r"inputs= must be a list of Input.*, not \['a'\]"),
        ({"inputs": [Input("a")]}, "a job needs map="),
        ({"inputs": [Input("a", "xml")], "map": orders}, "input_format must be .* not 'xml'"),
        ({"inputs": [Input("a")], "map": orders, "input_format": "csv"}, r"in each Input\(..., format\)"),
    ],
)
def test_invalid_inputs_are_rejected(words: dict[str, Any], what: str) -> None:
    with pytest.raises(SpecError, match=what):
        Job(**words)


def test_per_input_functions_run_inline(shop: Path) -> None:
    """This is needed to unit-test joins."""
    found = run_inline(joined(shop), [[{"user": "u1", "amount": 5}], [{"id": "u1", "name": "Ada"}]])
    assert found == [("u1", [5, "Ada"])]
