"""Text that Parquet stores as a dictionary, and operators that use their task's memory instead of spilling."""

from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.data.formats.tabular.parquet_groups import RowGroupReader, open_parquet
from jobrunner.dataset.operators.tables import dictionaries, exchange

c = jr.col
GROUP_ROWS = 3_000
GROUPS = [["b", "a", ""], ["a", None, "é"], [None], ["a", "long" * 30], ["a"], ["c", "b"]]
TEXTS = [values[row % len(values)] for values in GROUPS for row in range(GROUP_ROWS)] + ["z", "a"]
TABLE = pa.table({"text": TEXTS, "other": TEXTS[::-1], "n": range(len(TEXTS))})
QUERIES = {
    "groups": lambda rows: rows.filter(c("text") != "b").groupby(["text", "other"]).aggregate(n=jr.CountDistinct("n")),
    "lists": lambda rows: rows.filter(~c("text").is_in(["a"]) | c("other").is_in(["a", None]) | c("text").is_in([])),
    "tests": lambda rows: rows.filter((c("text") >= "b") | c("other").str.ends_with("g") | c("text").is_null()),
    "columns": lambda rows: rows.filter(c("text").fill_null(c("other")) <= jr.when(c("n") > 9).then(c("other"))),
    "distinct": lambda rows: rows.distinct("text"),
    "values": lambda rows: rows.filter(c("n") > 5).groupby("text").aggregate(last=jr.Max("other")),
    "renamed": lambda rows: rows.filter(c("n") > 5).select(text=c("n"), pair=jr.struct("text", "other")),
}


@pytest.mark.ci_cases("*-parquet", "groups-delta")
@pytest.mark.parametrize("format", ["parquet", "delta"])
@pytest.mark.parametrize("query", QUERIES)
def test_encoded_text_gives_the_results_of_plain_text(query: str, format: str, tmp_path: Path) -> None:
    expected = QUERIES[query](jr.from_arrow(TABLE)).to_arrow()
    pq.write_table(TABLE, tmp_path / "part.parquet", row_group_size=GROUP_ROWS)
    if format == "delta":
        pytest.importorskip("deltalake").convert_to_deltalake(tmp_path)
    with mock.patch.object(dictionaries, "decoded", wraps=dictionaries.decoded) as decoded:
        assert QUERIES[query](getattr(jr, f"read_{format}")(tmp_path)).to_arrow() == expected
    assert any(pa.types.is_dictionary(call.args[0].type) for call in decoded.mock_calls)


@pytest.mark.parametrize("kind", [pa.large_string(), pa.large_binary(), pa.dictionary(pa.int8(), pa.string())], ids=str)
def test_other_types_of_text_are_kept(kind: pa.DataType, tmp_path: Path) -> None:
    pq.write_table(pa.table({"text": pa.array(TEXTS, kind)}), tmp_path / "part.parquet", row_group_size=GROUP_ROWS)
    found = jr.read_parquet(tmp_path).filter(c("text").is_not_null()).to_arrow()["text"]
    assert found.type == jr.read_parquet(tmp_path).schema.field("text").type
    assert found.to_pylist() == pa.array(TEXTS, kind).drop_null().to_pylist()


@pytest.mark.parametrize("kind", [pa.string(), pa.binary()])
def test_repeated_long_text_is_read_in_bounded_batches(kind: pa.DataType, tmp_path: Path) -> None:
    """Neither the statistics nor the first rows show the long value."""
    indices = pa.array([0, 2, None] * 100 + [1] * 4_000)
    texts = pa.DictionaryArray.from_arrays(indices, pa.array(["a", "m" * 20_000, "z"], kind))
    pq.write_table(pa.table({"text": texts}), tmp_path / "log.parquet", store_schema=False)
    with open(tmp_path / "log.parquet", "rb") as stream:
        rows = 0
        for batch in RowGroupReader(stream, open_parquet(stream), None).read(0, len(texts)):
            assert batch.nbytes < 33 << 20
            assert batch["text"] == texts.slice(rows, len(batch)).dictionary_decode()
            rows += len(batch)
    assert rows == len(texts)


@pytest.mark.parametrize(
    ("options", "spills"),
    [
        ({"memory": "1GiB"}, False),
        ({"settings": {"worker.memory_bytes": 1 << 30}}, False),
        ({"memory": "300MiB"}, True),
    ],
)
def test_task_spills_only_if_it_lacks_memory(options: dict[str, Any], spills: bool, tmp_path: Path) -> None:
    pq.write_table(pa.table({"id": range(400), "text": ["x" * 100_000] * 400}), tmp_path / "wide.parquet")
    rows = jr.read_parquet(tmp_path / "wide.parquet")
    joined = rows.select("id").join(rows.distinct("id"), "id", how="outer")
    with mock.patch.object(exchange, "open_spool", wraps=exchange.open_spool) as open_spool:
        assert joined.filter(c("text") != "").count(inline=True, slots=1, **options) == 400
    assert open_spool.called == spills


@pytest.mark.parametrize("values", [["a", None, "c"], [[1], None, [2, 3]]], ids=["nulls", "lists"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_dictionary_may_hold_nulls_and_lists(values, is_nested, tmp_path):
    column = pa.DictionaryArray.from_arrays(pa.array([2, 1, None, 0], pa.int8()), pa.array(values))
    if is_nested:
        column = pa.StructArray.from_arrays([column], ["inner"])
    table = pa.table({"id": range(4), "value": column})
    with pa.ipc.new_file(str(tmp_path / "a.arrow"), table.schema) as writer:
        writer.write_table(table)

    jr.read(str(tmp_path / "a.arrow"), "arrow").sort("id").write_parquet(tmp_path / "copy", inline=True)
    assert list(jr.open_output(tmp_path / "copy")) == table.to_pylist()
