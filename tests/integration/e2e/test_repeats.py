"""A scheduler repeats a load with its `--job-id`: after a kill, on another cluster, and while it still runs."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import LONG_LEASES

JOBRUNNER = [sys.executable, "-m", "jobrunner"]
JOB = """
import os, time
import jobrunner as jr

def row(line):
    while os.path.exists({hold!r}):
        open({hold!r} + ".seen", "w").close()
        time.sleep(0.05)
    return [{{"line": line}}]

job = jr.Job(map=row, output_format=jr.Delta(mode="append"))
"""
LOAD = ["job.py", "in.txt", "--output", "table", "--job-id", "nightly 2026-12-02"]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text(JOB.format(hold=str(tmp_path / "hold")))
    Path("in.txt").write_text("tea\nmilk\n")


def command(*words: object, status: int = 0, **variables: str) -> "subprocess.CompletedProcess[str]":
    environment = {**os.environ, "TMPDIR": os.getcwd(), **variables}
    done = subprocess.run([*JOBRUNNER, *map(str, words)], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    return done


def report_of(*words: object) -> dict[str, Any]:
    return dict(json.loads(command(*words, "--json").stdout)["report"])


def loaded() -> list[str]:
    return sorted(pa.table(DeltaTable("table").scan())["line"].to_pylist())


def test_repeat_on_a_new_cluster_finishes_an_interrupted_commit() -> None:
    command("run", *LOAD, "--inline", status=-signal.SIGKILL, JOBRUNNER_FAILPOINTS="table.publish.before=kill")
    Path("in.txt").unlink()
    done = command("run", *LOAD, "--masters", 1, "--json")
    report = json.loads(done.stdout)["report"]
    assert (report["outcome"], report["rows_inserted"], report["table_version"]) == ("already committed", 2, 0)
    assert "already committed" in done.stderr and "recover" not in done.stderr and "other code" not in done.stderr
    assert loaded() == ["milk", "tea"] and not list(Path("table/_jobrunner/table/staging").iterdir())
    assert "other parameters" in command("run", *LOAD, "--inline", "--param", "a=b", status=2).stderr


def test_running_cluster_attaches_loses_a_race_and_records_a_repeat() -> None:
    with LocalCluster(masters=1, workers=1, settings=LONG_LEASES) as cluster:
        where = ["--dir", cluster.directory]
        Path("hold").touch()
        job = command("submit", *LOAD, *where).stdout.strip()
        assert command("submit", *LOAD, *where).stdout.strip() == job
        wait_until(Path("hold.seen").exists)
        Path("job.py").write_text(JOB.format(hold="nothing"))
        winner = report_of("run", *LOAD, "--inline")
        Path("hold").unlink()
        repeated = winner | {"outcome": "already committed"}
        assert winner["outcome"] == "committed" and report_of("wait", job, *where) == repeated
        later = command("submit", *LOAD, *where).stdout.strip()
        assert later != job and report_of("wait", later, *where) == repeated
        assert "job_id     nightly 2026-12-02\n" in command("status", later, *where).stdout
        assert cluster.client.job(job).ended(cleanup=True).warnings == ()
    assert loaded() == ["milk", "tea"] and len(list(Path("table").rglob("*.parquet"))) == 1
