"""A job's storage options apply to that job alone, in every process."""

import json
import os
import pickle
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fsspec.config
import pytest

import jobrunner as jr
from jobrunner.data.formats.outputs import DataSink, PartSink, StoredPart
from jobrunner.data.storage.filesystem import open_filesystem, open_input
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.resume.retention import stores_in_cluster_directory
from jobrunner.support.settings.structs import StorageSection
from jobrunner.testing import LocalCluster
from tests.support.stores.servers import KEY, SECRET, StoreServer


def words(line: str) -> Iterator[tuple[str, int]]:
    yield line, 1


def options_in(directory: Path, sections: dict[str, object]) -> StorageOptions:
    directory.mkdir()
    (directory / "options.json").write_text(json.dumps(sections))
    return StorageOptions(StorageSection(config_dir=str(directory)))


def settings_for(server: StoreServer, directory: Path) -> dict[str, object]:
    options_in(directory, {"s3": {"key": KEY, "secret": SECRET, "endpoint_url": server.endpoint}})
    return {"storage.config_dir": str(directory)}


def test_two_jobs_use_their_own_stores_at_once_on_one_worker(
    tmp_path: Path, seaweed_server: StoreServer, moto_server: StoreServer, no_credentials: None
) -> None:
    """Both read the same URL, which has other rows on each server."""
    root = f"s3://test/{uuid.uuid4().hex}"
    job = jr.Job(map=words, reduce=jr.Sum())

    def run(team: str, server: StoreServer) -> jr.JobResult:
        settings = settings_for(server, tmp_path / team)
        jr.from_items([team]).write_text(f"{root}/in", inline=True, settings=settings)

        with jr.Client.from_dir(cluster.directory, settings=settings) as client:
            handle = client.submit(job, input=f"{root}/in", output=f"{root}/{team}", checkpoint=f"{root}/work")
            assert handle.ended(120, cleanup=True).error is None
            assert handle.attempts(failed_only=True) == []

            rows = jr.read_csv(f"{root}/in", header=False).collect(cluster=client)
            assert [list(row.values()) for row in rows] == [[team]]
            return handle.wait()

    with LocalCluster(masters=1, workers=1, slots=2) as cluster, ThreadPoolExecutor() as threads:
        results = list(threads.map(run, ["sales", "audit"], [seaweed_server, moto_server]))

    assert [list(result.results()) for result in results] == [["sales\t1"], ["audit\t1"]]
    assert "s3" not in fsspec.config.conf
    assert str(tmp_path) not in os.environ.get("FSSPEC_CONFIG_DIR", "")


@pytest.mark.parametrize("format", ["csv", "avro", "delta"])
def test_output_keeps_the_options_with_which_it_was_opened(
    tmp_path: Path, seaweed_server: StoreServer, no_credentials: None, format: str
) -> None:
    url = f"s3://test/{uuid.uuid4().hex}"
    with jr.configure(inline=True, settings=settings_for(seaweed_server, tmp_path / "options")):
        jr.from_items([{"id": 1}]).write(url, format)
        output = jr.open_output(url)

        rows = jr.read(url, format)
        assert rows.take(1) == [{"id": 1}]
        assert "columns (1 of 1): id" in jr.read(url, format).explain()

    assert list(output) == [{"id": 1}]


def read_in_thread(file: jr.File) -> bytes:
    with ThreadPoolExecutor() as threads:
        return threads.submit(file.read).result()


def test_file_keeps_the_options_of_its_job(tmp_path: Path, seaweed_server: StoreServer, no_credentials: None) -> None:
    url = f"s3://test/{uuid.uuid4().hex}"
    with jr.configure(inline=True, settings=settings_for(seaweed_server, tmp_path / "options")):
        jr.from_items(["a"]).write_text(url)
        assert jr.read_files(url).map(read_in_thread).collect() == [b"a\n"]
        [file] = jr.read_files(url).collect()

    with file.open() as stream:
        assert stream.read() == b"a\n"


class EagerSink(PartSink):
    def read_back(self, part: StoredPart) -> Iterator[bytes]:
        with open_input(part.file.url) as file:
            return iter(file.read().splitlines())


class EagerText(jr.Text, frozen=True):
    def open_sink(self) -> DataSink:
        return EagerSink(self)


def test_connector_that_opens_its_files_before_the_first_row_gets_the_options(
    tmp_path: Path, seaweed_server: StoreServer, no_credentials: None
) -> None:
    url = f"s3://test/{uuid.uuid4().hex}"
    with jr.configure(inline=True, settings=settings_for(seaweed_server, tmp_path / "options")):
        jr.from_items(["a"]).write_text(url)
        output = jr.open_output(url, format=EagerText())

    assert list(output) == [b"a"]


@pytest.mark.extended
def test_replay_reads_the_checkpoint_with_the_options_of_its_job(
    tmp_path: Path, seaweed_server: StoreServer, no_credentials: None
) -> None:
    (tmp_path / "in").write_text("a\n")
    settings = settings_for(seaweed_server, tmp_path / "options")
    job = jr.Job(map=lambda line: [(line, 1)], reduce=lambda key, values: [(key, int(key))])
    checkpoint = f"s3://test/{uuid.uuid4().hex}"

    with (
        LocalCluster(masters=1, workers=1) as cluster,
        jr.Client.from_dir(cluster.directory, settings=settings) as client,
    ):
        handle = client.submit(job, input=tmp_path / "in", output=tmp_path / "out", checkpoint=checkpoint)
        error = handle.ended(120, cleanup=True).error
        assert error is not None and error.attempt

        # Only the checkpoint still has the map's output.
        for store in stores_in_cluster_directory(cluster.directory):
            shutil.rmtree(store.url)
        command = [sys.executable, "-m", "jobrunner", "replay", error.attempt, "--dir", str(cluster.directory)]
        replay = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert "reusing upstream task map" in replay.stderr
    assert "invalid literal for int()" in replay.stderr


def test_options_replace_the_global_ones_of_fsspec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    defaults: dict[str, Any] = {"headers": {"X-Team": "host"}}
    monkeypatch.setitem(fsspec.config.conf, "http", defaults)
    options = options_in(tmp_path / "options", {"http": {"cookies": {"team": "confidential"}}})

    with options.applied():
        assert open_filesystem("http://localhost/a")[0].kwargs == {"cookies": {"team": "confidential"}}

    assert open_filesystem("http://localhost/a")[0].kwargs == defaults
    assert b"confidential" not in pickle.dumps(options)
