"""The shortcuts for tables with many columns give the same results as the ordinary code."""

import io
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import jobrunner as jr
from jobrunner.data.columns.arrow import batch_bytes
from jobrunner.data.formats.tabular.parquet_groups import RowGroupReader, _parse_footer, open_parquet


def wide_table(*, columns: int, rows: int, first: int = 0) -> pa.Table:
    return pa.table({f"f{number}": np.arange(first, first + rows)[::-1] + number for number in range(columns)})


def encoded(table: pa.Table) -> bytes:
    file = io.BytesIO()
    pq.write_table(table, file, row_group_size=1)
    return file.getvalue()


def test_large_footer_is_parsed_again_only_if_it_differs() -> None:
    old, new = (wide_table(columns=300, rows=12, first=first) for first in (0, 20))
    _parse_footer.cache_clear()
    for _ in range(2):
        assert open_parquet(io.BytesIO(encoded(old))).read() == old
    assert _parse_footer.cache_info().hits == 1

    rewritten = open_parquet(io.BytesIO(encoded(new)))
    assert rewritten.metadata.row_group(0).column(0).statistics.max == 31
    assert rewritten.read() == new


def test_size_of_a_wide_slice_counts_its_own_values_and_dictionaries() -> None:
    (batch,) = wide_table(columns=100, rows=10_000).to_batches()
    assert 800_000 <= batch_bytes(batch[1_000:2_000]) < 820_000

    long_texts = pa.array(["x" * 1_000_000]).dictionary_encode().take([0] * len(batch))
    assert batch_bytes(batch.append_column("text", long_texts)[1_000:2_000]) > 1_800_000


def test_wide_table_is_sorted_across_splits(tmp_path: Path) -> None:
    table = wide_table(columns=300, rows=12)
    table = table.append_column("text", pa.array([None, "é", ""] * 4))
    (tmp_path / "wide.parquet").write_bytes(encoded(table))

    rows = jr.read_parquet(tmp_path / "wide.parquet").sort("f0")
    rows.write_parquet(tmp_path / "out", inline=True, mappers=3, reducers=3)
    assert list(jr.open_output(tmp_path / "out")) == table.sort_by("f0").to_pylist()


def test_many_categories_do_not_count_as_wide_rows():
    names = pa.array(np.arange(60_000)).cast(pa.string()).dictionary_encode()
    file = io.BytesIO()
    pq.write_table(pa.table({"name": names}), file)

    (batch,) = RowGroupReader(file, open_parquet(file), None).read(0, len(names))

    assert batch["name"].to_pylist() == names.to_pylist()
