"""Jobs on Avro, ORC and WARC files, and what happens where the extra is missing."""

import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr

DATA = Path(__file__).parents[2] / "data"


def test_job_reads_all_formats_in_small_splits(tmp_path: Path) -> None:
    @jr.batch
    def ids(batch):
        return pa.table({"key": ["orc"] * len(batch), "value": batch["id"]})

    inputs = [
        jr.Input(str(DATA / "spark_files/stripes.orc"), "orc", map=ids),
        jr.Input(str(DATA / "spark_files/ids-*.avro"), "avro", map=lambda row: [("avro", row["id"])]),
        jr.Input(
            str(DATA / "wget_files/*.gz"), jr.Warc(types=["response"]), map=lambda page: [("warc", page["status"])]
        ),
    ]
    jr.Job(inputs=inputs, reduce=jr.Sum()).run(output=tmp_path / "out", settings={"input.split_bytes": 2_000})
    assert dict(jr.open_output(tmp_path / "out")) == {
        "orc": sum(range(3000)),
        "avro": 5 * sum(range(20)),
        "warc": 9 * 200,
    }


@pytest.mark.parametrize("on_worker", [False, True])
def test_missing_extra_names_its_command(tmp_path: Path, on_worker: bool) -> None:
    """Python treats a module that is None in sys.modules as missing. The submitter's job file can undo that."""
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['fastavro'] = None")
    undo = "import sys\nif 'jobrunner.cli.target' in sys.modules: del sys.modules['fastavro']\n"
    job = "import jobrunner as jr\njob = jr.Job(map=lambda row: [(1, 1)], input_format='avro')\n"
    (tmp_path / "job.py").write_text(undo * on_worker + job)
    command = [
        sys.executable,
        "-m",
        "jobrunner",
        "run",
        "job.py",
        str(DATA / "spark_files/old.avro"),
        "--output",
        "out",
    ]
    env = {**os.environ, "PYTHONPATH": str(tmp_path)}
    result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    where = " on this worker" * on_worker
    assert f"Avro needs fastavro, which is not installed{where}: pip install 'jobrunner[avro]'" in result.stderr
    assert result.returncode == (1 if on_worker else 2) and not (tmp_path / "out").exists()
    assert on_worker or len(result.stderr.splitlines()) == 1
