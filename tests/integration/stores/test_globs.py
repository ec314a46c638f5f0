"""DuckDB and Polars read `lake/**/*.parquet` while a real cluster writes one day of the table, and then replaces it."""

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest

from jobrunner import Client, Job, open_output
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.stores.servers import KEY, SECRET, StoreServer

BEFORE = ["commit.attempt.written", "commit.attempt.synced", "commit.record.after", "commit.success.temp"]
AFTER = ["commit.publish.reported", "commit.cleanup.trash"]


@pytest.fixture(scope="module")
def points(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("points")


@pytest.fixture(scope="module")
def cluster(seaweed_server: StoreServer, points: Path) -> Iterator[LocalCluster]:
    """A cluster with one slot, so that nothing else runs while that slot is paused."""
    env = {**seaweed_server.env, "JOBRUNNER_FAILPOINTS_DIR": str(points)}
    with LocalCluster(masters=1, workers=1, slots=1, env=env) as made:
        yield made


def reader_of(lake: str, server: StoreServer) -> Callable[[], list[str]]:
    """Return a function that returns the keys that both libraries read."""
    import duckdb
    import polars as pl

    glob, database = f"{lake}/**/*.parquet", duckdb.connect()
    options: Any = None
    if lake.startswith("s3:"):
        options = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET, "aws_endpoint_url": server.endpoint,
                   "aws_region": "us-east-1", "aws_allow_http": "true"}  # fmt: skip
        # DuckDB would otherwise download its S3 extension.
        s3 = fsspec.filesystem("s3", key=KEY, secret=SECRET, endpoint_url=server.endpoint, use_listings_cache=False)
        database.register_filesystem(s3)

    def read() -> list[str]:
        keys = sorted(pl.read_parquet(glob, storage_options=options)["key"])
        assert sorted(key for (key,) in database.sql(f"select key from read_parquet('{glob}')").fetchall()) == keys
        return keys

    return read


def paused_at(points: Path, name: str) -> int:
    """Wait until a process has stopped at a failpoint, and return its pid."""
    wait_until(lambda: list(points.glob(f"{name}.*")), what=name)
    (taken,) = points.glob(f"{name}.*")
    pid = int(taken.suffix[1:])
    wait_until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "T", what="the pause")
    taken.unlink()
    return pid


@pytest.mark.parametrize("kind", ["directory", "multipart", "manifest"])
@pytest.mark.ci_cases("directory")
def test_globs_find_no_unfinished_or_replaced_part(
    kind: str,
    cluster: LocalCluster,
    points: Path,
    seaweed_server: StoreServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    import polars as pl

    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    lake = str(tmp_path / "lake") if kind == "directory" else f"s3://test/lake-{kind}"
    read = reader_of(lake, seaweed_server)
    job = Job(map=lambda line: [(line, 1)], output_format="parquet")

    settings = checked_settings({"output.commit": kind} if kind == "manifest" else {})
    with fsspec.open(f"{lake}/day=1/a.parquet", "wb", skip_instance_cache=True) as file:
        pl.DataFrame({"key": ["monday"], "value": [1]}).write_parquet(file)
    for key in ("old", "new"):
        before = read()
        # Only the manifest lists such parts.
        after = ["monday"] if kind == "manifest" else ["monday", key]
        for name in BEFORE + AFTER:
            (points / name).write_text("pause")
        (tmp_path / key).write_text(key)
        with Client.from_dir(cluster.directory, settings=settings) as client:
            submitted = client.submit(job, input=tmp_path / key, output=f"{lake}/day=2", mode="overwrite").id
        seen = {}
        for name in BEFORE + AFTER:
            pid = paused_at(points, name)
            try:
                seen[name] = read()
            finally:
                os.kill(pid, signal.SIGCONT)
        cluster.client.job(submitted).wait(120)
        # The job finishes before its cleanup, and Polars fails if a directory is deleted while being listed.
        wait_until(lambda: not list(tmp_path.glob("lake/.day=2.*")), what="cleanup")
        assert seen == dict.fromkeys(BEFORE, before) | dict.fromkeys(AFTER, after)
        assert read() == after and list(open_output(f"{lake}/day=2")) == [(key, 1)]
