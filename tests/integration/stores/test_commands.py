"""The `verify`, `recover` and `gc` commands against a real S3 server, with credentials only in files."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from jobrunner.cluster.run_directory import killed_runs
from jobrunner.commit.object_store.checks import check_store_output
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.reader import verify_output
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.support.errors import CommitRefused, SpecError, StorageFailed
from jobrunner.support.failpoints import arm
from jobrunner.support.ids import job_id_from_number
from jobrunner.testing.local import wait_until
from tests.support.commits.commit_fixtures import prepare, run_job
from tests.support.jobs.graph_jobs import check_sales_output, sales_job
from tests.support.stores.jobs import expected, files, make_commit, seen_by_readers
from tests.support.stores.servers import KEY, SECRET, StoreServer


class Shell:
    """A CLI runner on a host with no cluster and no store settings in its environment."""

    def __init__(self, server: StoreServer, directory: Path) -> None:
        self._home = directory
        options = {"key": KEY, "secret": SECRET, "endpoint_url": server.endpoint}
        (directory / "stores").mkdir()
        (directory / "stores" / "s3.json").write_text(json.dumps({"s3": options}))
        self._config = directory / "jobrunner.toml"
        self._config.write_text(f'[storage]\nconfig_dir = "{directory}/stores"\n')

    def run(self, *words: str, status: int = 0) -> str:
        """Run a command and return its combined output, which must contain neither a traceback nor the secret."""
        env = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "FSSPEC_"))}
        env |= {"HOME": str(self._home), "AWS_EC2_METADATA_DISABLED": "true"}
        command = [sys.executable, "-m", "jobrunner", *words, "--config", str(self._config)]
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=150, check=False, cwd=self._home, env=env
        )
        said = result.stdout + result.stderr
        assert result.returncode == status, said
        assert "Traceback" not in said and SECRET not in said, said
        return said


@pytest.fixture
def store(amazon_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> ObjectStore:
    for variable, value in amazon_server.env.items():
        monkeypatch.setenv(variable, value)
    return open_store("s3://test/x")[0]


@pytest.fixture
def shell(amazon_server: StoreServer, tmp_path: Path) -> Shell:
    return Shell(amazon_server, tmp_path)


def stop_at(point: str, commit: ObjectStoreCommitter) -> None:
    """Simulate the loss of all workers and masters at a publication step."""
    winners = prepare(commit, 3)
    arm(f"{point}=error")
    try:
        with pytest.raises((StorageFailed, CommitRefused)):
            commit.publish(winners)
    finally:
        arm("")


def test_decided_output_is_recovered_and_verified(shell: Shell, store: ObjectStore) -> None:
    """If all masters are lost between the decision and _SUCCESS, store credentials must suffice to recover."""
    path = "test/commands/decided"
    commit = make_commit(store, 1, path=path)
    stop_at("commit.publish.before", commit)
    assert "no committed output" in shell.run("verify", f"s3://{path}", status=5)
    said = shell.run("gc", f"s3://{path}", "--delete", "--yes")
    assert f"jobrunner recover s3://{path}" in said
    assert len(store.uploads(path)) == 1  # The _SUCCESS upload, which is kept despite --delete.
    found = json.loads(shell.run("recover", f"s3://{path}", "--json"))
    assert [(one["job"], one["outcome"]) for one in found["jobs"]] == [(job_id_from_number(1), "published")]
    assert seen_by_readers(store, path) == expected(commit, 3) and len(files(store, path)) == 4
    assert "is intact: job j-" in shell.run("verify", f"s3://{path}")
    store.put(f"{path}/part-00001.txt", b"other\t1\n")
    assert "part-00001.txt has checksum" in shell.run("verify", f"s3://{path}", status=5)


def test_leftovers_of_dead_jobs_are_listed_and_deleted(shell: Shell, store: ObjectStore) -> None:
    """Incomplete uploads are invisible but still billed. The output itself is kept."""
    path = "test/commands/dead"
    run_job(make_commit(store, 1, path=path), 2)
    prepare(make_commit(store, 2, path=path), 3)
    said = shell.run("gc", f"s3://{path}")
    assert f"job {job_id_from_number(2)}: " in said and "4 unfinished uploads" in said
    assert store.uploads(path)
    assert f"deleted: {job_id_from_number(2)}" in shell.run("gc", f"s3://{path}", "--delete", "--yes")
    assert not store.uploads(path) and len(files(store, path)) == 3
    assert seen_by_readers(store, path) == expected(make_commit(store, 1, path=path), 2)


HELD_JOB = """
import os, time
from jobrunner import Job

def copy(line):
    if line == "hold" and not os.path.exists({flag!r}):
        open({flag!r}, "w").close()
        time.sleep(300)
    yield line, 1

job = Job(map=copy)
"""


@pytest.mark.extended
def test_next_run_deletes_staged_files_of_killed_run(
    shell: Shell, store: ObjectStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, flag = "test/commands/killed", tmp_path / "held"
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "job.py").write_text(HELD_JOB.format(flag=str(flag)))
    (tmp_path / "in.txt").write_text("aaaa\nhold\n")
    words = ["run", "job.py", "in.txt", "--output", f"s3://{path}", "--masters", "1", "--slots", "1"]
    words += ["--set", "input.split_bytes=5"]
    with subprocess.Popen([sys.executable, "-m", "jobrunner", *words], cwd=tmp_path) as run:
        try:
            wait_until(flag.exists, what="the second map")
        finally:
            run.kill()
    wait_until(killed_runs, what="the run's processes to exit")
    assert store.uploads(path) and files(store, path)

    said = shell.run(*words)

    assert len(files(store, path)) == 3 and not store.uploads(path)
    assert f"jobrunner gc s3://{path}" not in said


@pytest.mark.extended
def test_named_outputs_are_committed_verified_and_replaced(store: ObjectStore, shell: Shell, tmp_path: Path) -> None:
    url = "s3://test/commands/named"
    sales_job(tmp_path / "in").run(output=url, masters=1, reducers=1)
    check_sales_output(url)
    assert "3 parts" in shell.run("verify", url)
    store.put("test/commands/named/totals/stray", b"x")
    assert verify_output(url).problems == ["totals/stray is not in the manifest"]
    with pytest.raises(SpecError, match="totals/stray"):
        check_store_output(url, "overwrite", ())
    store.delete("test/commands/named/totals/stray")
    run_job(make_commit(store, 2, path="test/commands/named"), 1)
    assert [name for name in files(store, "test/commands/named") if not name.startswith("_")] == ["part-00000.txt"]
    assert verify_output(url).problems == []
