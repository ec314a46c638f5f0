"""Partitions and named outputs on each kind of store: committed, read, verified and replaced."""

from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any

import fsspec
import pytest

import jobrunner as jr
from jobrunner.commit.registry import committer_at
from jobrunner.support.errors import CommitRefused
from tests.support.formats.scans import scan_of, table_of
from tests.support.inline.local_jobs import run_locally

SERVERS = {"s3": "seaweed_server", "gs": "fake_gcs_server", "abfs": "azurite_server"}
ROWS = [{"day": date(2026, 1, 1 + n % 3), "shop": ["a/b c%", "größe"][n % 2], "n": n} for n in range(6)]


@pytest.fixture(params=[*SERVERS, *(pytest.param(name, marks=pytest.mark.extended) for name in ("hdfs", "webhdfs"))])
def root(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param not in SERVERS:
        return f"{request.getfixturevalue('hdfs').urls[request.param]}/partitions-{request.param}"
    for variable, value in request.getfixturevalue(SERVERS[request.param]).env.items():
        monkeypatch.setenv(variable, value)
    settings: dict[str, Any] = {}
    fsspec.config.set_conf_env(settings)
    for protocol, options in settings.items():
        monkeypatch.setitem(fsspec.config.conf, protocol, options)
    return f"{request.param}://test/partitions"


def convert(line: str) -> Iterator[dict[str, Any]]:
    jr.named_output("copies").write(ROWS[int(line)])
    yield ROWS[int(line)]


@pytest.mark.ci_cases("gs")
def test_partitions_and_named_outputs(root: str, tmp_path: Path) -> None:
    formats: dict[str, Any] = {"outputs": {"copies": jr.JsonLines(partition_by="day")}}
    job, url = jr.Job(map=convert, output_format=jr.Parquet(partition_by=["day", "shop"]), **formats), f"{root}/out"

    def numbered(rows: Any) -> list[Any]:
        return sorted(rows, key=lambda row: row["n"])

    output = run_locally(job, tmp_path, ["0\n1\n2\n3", "4\n5"], url)
    assert numbered(output) == numbered(output.arrow().to_table().to_pylist()) == ROWS
    assert numbered(jr.open_output(url, name="copies")) == ROWS
    copy = jr.Job(map=lambda row: [row], input_format="parquet", output_format="jsonl")
    assert numbered(run_locally(copy, tmp_path, url, "copy")) == ROWS
    assert table_of(scan_of(url), ["n", "day"], [jr.col("n") == 4]).to_pylist() == [{"n": 4, "day": date(2026, 1, 2)}]
    assert committer_at(url).verify(url).problems == [] and committer_at(url).open_location(url).leftovers() == []
    with pytest.raises(jr.SpecError, match=f"is inside .*/out, the output of {output.job}"):
        run_locally(copy, tmp_path, str(tmp_path / "copy"), f"{url}/main/day=2026-01-04")
    if any("cannot be replaced" in text for text in output._manifest.not_promised):
        return
    with pytest.raises(CommitRefused, match="would drop the partition"):
        run_locally(job, tmp_path, ["0"], url, mode="overwrite")
    assert numbered(jr.open_output(url)) == ROWS
    assert list(run_locally(job, tmp_path, ["0"], url, mode="overwrite_all")) == ROWS[:1]
    # SeaweedFS keeps the empty directories of the dropped partitions.
    assert list(run_locally(job, tmp_path, ["0"], url, mode="overwrite")) == ROWS[:1]
    assert list(run_locally(copy, tmp_path, url, "second-copy")) == ROWS[:1]
    assert committer_at(url).verify(url).problems == []


@pytest.mark.ci_cases("gs")
def test_several_files_for_a_part_and_none_without_columns(root: str, tmp_path: Path) -> None:
    rows = [{"n": n, "wide": "x" * 70_000} for n in range(3)]
    job = jr.Job(map=lambda line: rows, output_format=jr.Parquet(max_file_bytes=1 << 16))
    divided = run_locally(job, tmp_path, ["a", "b"], f"{root}/divided")
    assert (list(divided), len(divided.parts)) == (rows * 2, 6)
    jr.from_items([1]).flat_map(lambda _: []).write_parquet(f"{root}/empty", inline=True)
    assert jr.open_output(f"{root}/empty").parts == []
    for url in (f"{root}/divided", f"{root}/empty"):
        assert committer_at(url).verify(url).problems == []
        assert committer_at(url).open_location(url).leftovers() == []
