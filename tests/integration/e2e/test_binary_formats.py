"""Jobs that read Avro, ORC and WARC or write Avro and SequenceFiles, and what happens where the extra is missing."""

import io
import os
import subprocess
import sys
from datetime import date
from pathlib import Path

import fastavro
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.connectors.sequence_file import read_header

DATA = Path(__file__).parents[2] / "data"


def test_job_reads_all_formats_in_small_splits(tmp_path: Path) -> None:
    @jr.batch
    def ids(batch):
        return pa.table({"key": ["orc"] * len(batch), "value": batch["id"]})

    inputs = [
        jr.Input(str(DATA / "spark_files/stripes.orc"), "orc", map=ids),
        jr.Input(str(DATA / "spark_files/ids-*.avro"), "avro", map=lambda row: [("avro", row["id"])]),
        jr.Input(
            str(DATA / "wget_files/*.gz"),
            jr.Warc(record_types=["response"]),
            map=lambda page: [("warc", page["status"])],
        ),
    ]
    jr.Job(inputs=inputs, reduce=jr.Sum()).run(output=tmp_path / "out", settings={"input.split_bytes": 2_000})
    assert dict(jr.open_output(tmp_path / "out")) == {
        "orc": sum(range(3000)),
        "avro": 5 * sum(range(20)),
        "warc": 9 * 200,
    }


@pytest.mark.extended
def test_sequence_file_output_is_input_of_avro_job(tmp_path: Path) -> None:
    """Most of the parts are empty, and must still have the classes or the schema of the others."""
    (tmp_path / "in").write_text("a b a\n")
    counts = jr.SequenceFile(value_class="IntWritable")
    jr.Job(map=str.split, reduce=jr.Count(), output_format=counts).run(
        input=tmp_path / "in", output=tmp_path / "seq", reducers=4
    )
    job = jr.Job(map=lambda pair: [pair], reduce=jr.Sum(), input_format="sequence", output_format="avro")
    job.run(input=tmp_path / "seq", output=tmp_path / "avro", reducers=4)
    for name in ("seq", "avro"):
        assert sorted(jr.open_output(tmp_path / name)) == [("a", 2), ("b", 1)]
        assert verify_output(str(tmp_path / name)).ok
    headers = [read_header(io.BytesIO(path.read_bytes())) for path in tmp_path.glob("seq/*.seq")]
    assert [(header.key, header.value) for header in headers] == [("Text", "IntWritable")] * 4
    readers = [fastavro.reader(io.BytesIO(path.read_bytes())) for path in tmp_path.glob("avro/*.avro")]
    assert len(readers) == 4 and len({reader.metadata["avro.schema"] for reader in readers}) == 1


def test_partitioned_avro_has_one_schema_and_is_read_back(tmp_path: Path) -> None:
    rows = [{"day": date(2026, 1, 1 + number % 2), "n": number} for number in range(4)]
    rows[-1] |= {"n": 0.5, "late": [2**64]}
    job = jr.Job(map=lambda row: [row], output_format=jr.Avro(partition_by=["day"]))
    job.run(items=rows, output=tmp_path / "out", mappers=4)
    assert sorted(jr.open_output(tmp_path / "out"), key=lambda row: (row["n"] == 0.5, row["n"])) == [
        {"late": None} | row for row in rows
    ]
    assert verify_output(str(tmp_path / "out")).ok
    readers = [fastavro.reader(io.BytesIO(path.read_bytes())) for path in tmp_path.glob("out/day=*/*.avro")]
    assert len(readers) == 4 and len({reader.metadata["avro.schema"] for reader in readers}) == 1
    job = jr.Job(map=lambda row: [(row["day"], row["n"])], reduce=jr.Sum(), input_format="avro")
    job.run(input=tmp_path / "out", output=tmp_path / "sums")
    assert dict(jr.open_output(tmp_path / "sums")) == {date(2026, 1, 1): 2, date(2026, 1, 2): 1.5}


@pytest.mark.parametrize("on_worker", [False, True])
@pytest.mark.ci_cases("False")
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
    assert f"Avro needs fastavro, which is not installed{where}: pip install 'fastavro>=" in result.stderr
    assert result.returncode == (1 if on_worker else 2) and not (tmp_path / "out").exists()
    assert on_worker or len(result.stderr.splitlines()) == 1
