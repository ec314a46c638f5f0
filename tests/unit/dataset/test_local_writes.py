"""Small writes without functions run in the caller. Large values cost what their bytes cost."""

import os
import subprocess
import sys

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.client.launch import run
from jobrunner.dataset.operators.output import _rows_by_line


class ClusterStarted(Exception):
    pass


@pytest.fixture
def sales(tmp_path, monkeypatch):
    def start(*arguments):
        raise ClusterStarted

    monkeypatch.setattr(run, "run_embedded", start)
    (tmp_path / "sales.csv").write_text("shop,cents\na,1\nb,2\na,4\n")
    return jr.read_csv(tmp_path / "sales.csv")


def test_small_write_starts_no_cluster(sales, tmp_path):
    result = sales.groupby("shop").aggregate(cents=jr.Sum("cents")).sort("shop").write_parquet(tmp_path / "out")
    assert result.status.written.records == 2
    assert jr.read_parquet(tmp_path / "out").collect() == [{"shop": "a", "cents": 5}, {"shop": "b", "cents": 2}]


@pytest.mark.long
@pytest.mark.parametrize("reason", ["function", "cross join", "option"])
def test_other_writes_use_a_cluster(sales, tmp_path, reason):
    rows = {"function": sales.map(dict), "cross join": sales.join(sales, how="cross", suffix="_2")}.get(reason, sales)
    with pytest.raises(ClusterStarted):
        rows.write_json(tmp_path / "out", **{"inline": False} if reason == "option" else {})


@pytest.mark.long
def test_next_run_deletes_what_a_killed_write_has_staged(sales, tmp_path):
    sales.limit(1).write_csv(tmp_path / "out")
    program = "import jobrunner as jr; jr.read_csv('sales.csv').write_csv('out', mode='overwrite')"
    environment = os.environ | {"JOBRUNNER_FAILPOINTS": "commit.attempt.written=kill"}
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, check=False).returncode == -9
    assert list(tmp_path.glob(".out.jr-*"))
    assert jr.read_csv(tmp_path / "out").count() == 1

    sales.write_csv(tmp_path / "out", mode="overwrite")
    assert sorted(os.listdir(tmp_path)) == ["out", "sales.csv"]
    assert jr.read_csv(tmp_path / "out").count() == 3


def test_large_records_share_no_line():
    large = bytes(1 << 20)
    assert [len(line) for line in _rows_by_line([b"a", large, large, *[b"b"] * 300])] == [2, 1, 256, 44]


def test_chunks_share_one_copy_of_their_dictionary():
    pages = pa.array([f"https://example.org/{number}" for number in range(20_000)]).dictionary_encode()
    table = pa.table({"page": pa.chunked_array([pages.slice(start, 200) for start in range(0, 20_000, 200)])})
    before = pa.total_allocated_bytes()
    rows = jr.from_arrow(table)
    assert pa.total_allocated_bytes() - before < 3 * pages.nbytes
    assert rows.collect()[-1] == {"page": "https://example.org/19999"}
