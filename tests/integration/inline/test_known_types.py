"""No step or option of ours changes a known type, or what a value means."""

import json
from datetime import UTC, datetime, time
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr

c = jr.col


@pytest.mark.parametrize(
    ("type", "text", "value"),
    [
        ("timestamp[ms]", "2026-12-01 10:30:00.501000", datetime(2026, 12, 1, 10, 30, 0, 501_000)),
        ("timestamp[s, tz=UTC]", "2026-12-01T10:30:00.000+01:00", datetime(2026, 12, 1, 9, 30, tzinfo=UTC)),
        ("time32[ms]", "10:30:00.012000", time(10, 30, 0, 12_000)),
    ],
)
def test_trailing_zeros_fit_a_coarser_unit(tmp_path: Path, type: str, text: str, value: object) -> None:
    (tmp_path / "a.csv").write_text(f"at\n{text}\n")
    (tmp_path / "a.json").write_text(json.dumps({"at": text}))
    assert jr.read_csv(tmp_path / "a.csv", types={"at": type}).collect() == [{"at": value}]
    assert jr.read_json(tmp_path / "a.json", types={"at": type}).collect() == [{"at": value}]

    (tmp_path / "b.csv").write_text(f"at\n{text.replace('000', '010')}\n")
    with pytest.raises(jr.TaskError, match="is not a valid"):
        jr.read_csv(tmp_path / "b.csv", types={"at": type}).collect()


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.map(lambda row: row).sort("id"),
        lambda rows: rows.map(lambda row: row).map_batches(lambda batch: batch),
        lambda rows: rows.map_batches(lambda frame: frame, batch_format="pandas"),
        lambda rows: rows.map_batches(lambda arrays: arrays, batch_format="numpy"),
    ],
)
def test_map_is_a_dict_that_stays_a_map(step: Any) -> None:
    rows = [{"id": 1, "m": {"a": 1}, "deep": [{2: 0.5}]}, {"id": 2, "m": {}, "deep": None}]
    types = {"id": "int64", "m": pa.map_(pa.string(), pa.int8()), "deep": pa.list_(pa.map_(pa.int32(), pa.float32()))}
    table = pa.Table.from_pylist(rows, pa.schema(types))

    assert step(jr.from_arrow(table)).collect(inline=True) == rows
    assert step(jr.from_arrow(table)).to_arrow(inline=True, reducers=2) == table


@pytest.mark.parametrize("format", ["jsonl", "csv"])
def test_text_output_keeps_the_keys_of_maps(tmp_path: Path, format: str) -> None:
    rows = [{"named": {"a": b"x"}, "numbered": [(1, 2)]}, {"named": {"b": b"y"}, "numbered": [(3, 4)]}]
    schema = pa.schema({"named": pa.map_(pa.string(), pa.binary()), "numbered": pa.map_(pa.int8(), pa.int8())})
    jr.from_arrow(pa.Table.from_pylist(rows, schema)).write(tmp_path / "out", format, inline=True)
    assert list(jr.open_output(tmp_path / "out")) == rows


def test_map_with_a_repeated_key_fails_only_in_python() -> None:
    table = pa.table({"m": pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8()))})
    assert jr.from_arrow(table).to_arrow() == table
    with pytest.raises(jr.JobrunnerError, match="same key twice"):
        jr.from_arrow(table).collect()


@pytest.mark.parametrize("key", ["time", ["id", "time"], c("time").fill_null(c("time"))])
def test_sort_by_refuses_text_among_numbers_that_the_function_never_reads(key: Any) -> None:
    numbers = jr.from_items([{"id": 1, "time": time} for time in range(5_000)])
    events = numbers.union(jr.from_items([{"id": 1, "time": "-1"}]))
    with pytest.raises(jr.TaskError, match="has both text and numbers"):
        events.groupby("id").map_groups(lambda id, rows: next(rows), sort_by=key).collect(inline=True)
