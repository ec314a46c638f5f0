"""Results reach a client through the cluster's `output.temporary_url`, and do not stay there."""

import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.data.storage.temporary import new_temporary_url
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for
from tests.support.preloading.forked_python import FORKED_PYTHON


@pytest.fixture(params=["disk", "s3"])
def root(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> str:
    monkeypatch.setenv("JOBRUNNER_TOKEN_FILE", str(tmp_path / "cluster/token"))
    if request.param == "disk":
        return str(tmp_path / "results")
    for name, value in request.getfixturevalue("seaweed_server").env.items():
        monkeypatch.setenv(name, value)
    return f"s3://test/{uuid.uuid4().hex}"


@pytest.mark.ci_cases("s3")
def test_client_deletes_its_results(root: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with cluster_for(tmp_path, SETTINGS | {"output.temporary_url": root}, masters=1, workers=1) as cluster:
        address = cluster.masters[0].address
        squares = jr.from_items([7]).map(lambda number: {"square": number * number})
        assert squares.to_pandas(cluster=address)["square"].tolist() == [49]
        squares.show(cluster=address)
        assert "49" in capsys.readouterr().out
        assert [job.output.startswith(root) for job in cluster.client.jobs()] == [True, True]
        assert open_directory(root).files("") == []


WAITING_CLIENT = """
import os, sys, time, jobrunner as jr

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.05)

jr.from_items([sys.argv[1]]).map(wait_for).collect(cluster=sys.argv[2])
"""


@pytest.mark.ci_cases("disk")
def test_workers_delete_the_result_of_a_killed_client_after_its_job(root: str, tmp_path: Path) -> None:
    directory = open_directory(root)
    foreign = [f"{new_temporary_url('', 'other', 0)[1:]}/part", "notes/today.txt"]
    for path in foreign:
        directory.put(path, b"kept")
    settings = SETTINGS | {"output.temporary_url": root, "output.temporary_ttl_ms": 3000}
    with cluster_for(tmp_path, settings, masters=1, workers=1) as cluster:
        # With so short a limit, a sweep could come before the job is submitted.
        cluster.kill_worker()
        with subprocess.Popen([*FORKED_PYTHON, WAITING_CLIENT, tmp_path / "go", cluster.directory]) as client:
            wait_until(cluster.client.jobs, what="the submission")
            client.kill()
        cluster.start_missing()
        later = f"{new_temporary_url('', cluster._cluster.cluster_id, time.time_ns() // 1_000_000)[1:]}/part"
        directory.put(later, b"left")
        wait_until(lambda: not directory.exists(later), what="a sweep while the job runs")
        (tmp_path / "go").touch()
        assert cluster.client.job(cluster.client.jobs()[0].id).ended(120).state == "committed"
        wait_until(lambda: sorted(directory.files("")) == foreign, what="the deletion of the result")


MATERIALIZING_CLIENT = """
import sys, jobrunner as jr

numbers = jr.from_items([1, 2]).materialize(cluster=sys.argv[1])
for _ in sys.stdin:
    print(numbers.collect(cluster=sys.argv[1]), flush=True)
"""


@pytest.mark.extended
@pytest.mark.parametrize("is_killed", [True, False])
def test_materialized_result_stays_as_long_as_its_program(root: str, tmp_path: Path, is_killed: bool) -> None:
    directory = open_directory(root)
    settings = SETTINGS | {"output.temporary_url": root, "output.temporary_ttl_ms": 8000}
    with cluster_for(tmp_path, settings, masters=1, workers=1) as cluster:
        command = [sys.executable, "-c", MATERIALIZING_CLIENT, cluster.directory]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:

            def collected() -> str:
                print(file=client.stdin, flush=True)
                return client.stdout.readline()

            assert collected() == "[1, 2]\n"
            if is_killed:
                later = f"{new_temporary_url('', cluster._cluster.cluster_id, time.time_ns() // 1_000_000)[1:]}/part"
                directory.put(later, b"left")
                wait_until(lambda: not directory.exists(later), what="a sweep of younger results")
                assert collected() == "[1, 2]\n"

                client.kill()
                wait_until(lambda: not directory.files(""), what="the deletion of the result")
        assert directory.files("") == []
