"""A dataset's sort with the further stage that a large input gets."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import read_parquet
from jobrunner.dataset.plan import estimates

ROWS = 200_000
REDUCERS = 8


def test_thinned_sample_gives_even_parts_in_stable_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = pa.table({"key": np.random.default_rng(1).integers(0, 5_000, ROWS) ** 2, "row": np.arange(ROWS)})
    pq.write_table(table, tmp_path / "in.parquet", row_group_size=ROWS // 16)
    # One task would sort a small table.
    monkeypatch.setattr(estimates, "TABLE_BYTES_MAX", 0)
    assert "sort-bounds" not in str(read_parquet(tmp_path / "in.parquet").sort("key").explain())
    monkeypatch.setattr(estimates, "LARGE_INPUT_BYTES", 1_000)
    dataset = read_parquet(tmp_path / "in.parquet").sort("key")
    assert "sort-bounds" in str(dataset.explain())
    dataset.write_parquet(tmp_path / "out", inline=True, mappers=32, reducers=REDUCERS)
    parts = [pq.read_table(path) for path in sorted((tmp_path / "out").glob("part-*"))]
    assert pa.concat_tables(parts).to_pydict() == table.sort_by("key").to_pydict()
    assert [len(part) for part in parts] == pytest.approx([ROWS / REDUCERS] * REDUCERS, rel=0.1)
