"""Finished work with object stores: as a checkpoint, and for a map-only job that writes to one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.stores.servers import StoreServer

JOB = """
import jobrunner as jr

def parse(line):
    with open(jr.param("calls"), "a") as calls:
        calls.write(line + "\\n")
    yield line, int(line)

job = jr.Job(map=parse)
"""


@pytest.mark.parametrize(
    ("server", "scheme", "uses_checkpoint"),
    [
        ("seaweed_server", "s3", True),
        pytest.param("seaweed_server", "s3", False, marks=pytest.mark.extended),
        pytest.param("fake_gcs_server", "gs", True, marks=pytest.mark.extended),
        pytest.param("azurite_server", "abfs", True, marks=pytest.mark.extended),
    ],
)
@pytest.mark.extended
def test_map_only_job_on_a_store_resumes(
    request: pytest.FixtureRequest, tmp_path: Path, server: str, scheme: str, uses_checkpoint: bool
) -> None:
    store: StoreServer = request.getfixturevalue(server)
    root = f"{scheme}://test/resume-{uses_checkpoint}"
    checkpoint = ["--checkpoint", f"{root}/kept"] * uses_checkpoint

    def run(cache: str, *words: str) -> subprocess.CompletedProcess[str]:
        env = os.environ | store.env | {"XDG_CACHE_HOME": str(tmp_path / (cache if uses_checkpoint else "cache"))}
        # Both machines have the key of the checkpoint.
        env["XDG_CONFIG_HOME"] = str(tmp_path / "config")
        argv = [sys.executable, "-m", "jobrunner", *words]
        return subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120, check=False)

    (tmp_path / "job.py").write_text(JOB)
    for name, text in {"a": "1", "b": "2", "c": "oops"}.items():
        (tmp_path / f"{name}.txt").write_text(text)
    words = ["run", "job.py", "a.txt", "b.txt", "c.txt", "--output", f"{root}/out", "--masters", "1", "--slots", "1",
             "--set", "input.split_files_max=1", "--param", f"calls={tmp_path}/calls", *checkpoint]  # fmt: skip
    assert "oops" in run("first", *words).stderr
    (tmp_path / "c.txt").write_text("3")
    resumed = run("second", *words, "--resume")
    assert resumed.returncode == 0 and "2 of 3 in map" in resumed.stderr, resumed.stderr
    assert [line for line in (tmp_path / "calls").read_text().split() if line != "oops"] == ["1", "2", "3"]
    assert "3 parts, 3 records" in run("second", "verify", f"{root}/out").stdout
    assert "finished tasks" not in run("second", "gc", *checkpoint).stdout
