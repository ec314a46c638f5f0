"""Inputs that are smaller than a split for each slot still use all slots, and give each record once."""

import gzip
import json
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.client.submission.input_check import StoredFiles
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.read_context import ScanWork
from jobrunner.data.formats.readers import open_file_range
from jobrunner.engine.planner import file_cuts, task_goals
from jobrunner.engine.planner.splits import plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import Workload
from jobrunner.support.settings.structs import InputSection, Settings
from jobrunner.support.spec.plan_values import InputFile

ROWS = [{"id": number, "text": "line\nbreak"} for number in range(4_000)]


class PlainFiles(StoredFiles):
    def whole_files(self, *arguments: Any) -> set[int]:
        return set()

    def quotes_newlines(self, *arguments: object) -> bool:
        return False

    def compressed_text(self, *arguments: Any) -> None:
        return None


@pytest.mark.parametrize(
    ("url", "sizes", "workload", "tasks"),
    [
        ("/a", [274_000_000], Workload(format=jr.Csv()), 32),
        ("/a", [20 << 20], Workload(format=jr.Csv()), 5),
        ("/a", [7 << 20], Workload(format=jr.Csv()), 1),
        ("/a", [2 << 30], Workload(format=jr.Csv()), 64),
        ("/a", [274_000_000], Workload(format=jr.Csv(), needs_whole_files=True), 9),
        ("/a", [2_000] * 2_000, Workload(format=jr.Csv()), 8),
        ("s3://b/a", [2_000] * 2_000, Workload(format=jr.Csv()), 32),
        ("/a", [20 << 20], Workload(format=jr.Parquet(), calls_python=True), 32),
        ("/a", [20 << 20], Workload(format=jr.Parquet(), scan=ScanWork(share=1, groups=2, rows=2_000_000)), 2),
        (
            "/a",
            [1 << 20],
            Workload(format=jr.Parquet(), scan=ScanWork(share=1, groups=2, rows=2_000_000), calls_python=True),
            32,
        ),
    ],
)
def test_tasks_for_32_slots(url: str, sizes: list[int], workload: Workload, tasks: int) -> None:
    files = [InputFile(f"{url}{number}", size, -1) for number, size in enumerate(sizes)]
    request = SplitRequest(workloads=[workload], section=InputSection(), slots=lambda: 32)
    (planned,) = plan_splits(files, request, PlainFiles()).splits
    assert len(planned) == tasks
    assert sum(piece.length for split in planned for piece in split) == sum(sizes)


def test_compressed_file_for_each_slot_causes_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"{}"))
    files = [InputFile(str(tmp_path / "a.gz"), size << 20, -1) for size in (21, 19)]
    request = SplitRequest(workloads=[Workload(format=jr.JsonLines())], section=InputSection(), slots=lambda: 2)
    assert len(plan_splits(files, request, StoredFiles()).splits[0]) == 2
    assert not caplog.text


@pytest.fixture
def _small_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("TASK_BYTES_MIN", "_PYTHON_ROWS_MIN"):
        monkeypatch.setattr(task_goals, name, 100)
    for name in ("TASK_BYTES_MIN", "_TINY_FILE_BYTES"):
        monkeypatch.setattr(file_cuts, name, 100)
    monkeypatch.setattr(file_cuts, "_ZSTD_RATIO_MAX", 1 << 30)


def rows_by_task(dataset: Any) -> list[list[Any]]:
    request = make_request(dataset.map(dict).to_job("jsonl"), output="out")
    plan = prepare(request, Settings(), slots=lambda: 4).plan

    def rows_of(file_range: Any) -> list[Any]:
        reader = open_file_range(plan.sources[0], plan.inputs, file_range, {}, pytest.fail, batches=True)
        return [row for batch in reader.batches() for row in batch.to_pylist()]

    return [list(chain(*map(rows_of, ranges))) for ranges in plan.splits]


@pytest.mark.usefixtures("_small_tasks")
@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz", "a.csv.zst", "a.jsonl.zst", "a.json.gz"])
def test_tasks_share_text(name: str) -> None:
    texts = {
        "csv": "id,text\n" + "".join(f'{row["id"]},"{row["text"]}"\n' for row in ROWS),
        "jsonl": "\n".join(map(json.dumps, ROWS)),
        "json": json.dumps(ROWS, indent=1),
    }
    with pa.output_stream(name) as file:
        file.write(texts[name.split(".")[1]].encode())
    tasks = rows_by_task(jr.read_csv(name) if "csv" in name else jr.read_json(name))
    assert list(chain(*tasks)) == ROWS
    assert name == "a.json.gz" or (len(tasks) == 4 and all(tasks))


@pytest.mark.usefixtures("_small_tasks")
@pytest.mark.parametrize(("group_rows", "first"), [(4_000, 0), (1_500, 0), (1_500, 1_500)])
def test_tasks_share_row_groups(group_rows: int, first: int) -> None:
    pq.write_table(pa.Table.from_pylist(ROWS), "a.parquet", row_group_size=group_rows)
    rows = jr.read_parquet("a.parquet").filter(jr.col("id") >= first)
    tasks = rows_by_task(rows)
    assert list(chain(*tasks)) == ROWS[first:]
    assert list(map(len, tasks)) == pytest.approx([len(ROWS[first:]) / 4] * 4, abs=2)
    with pytest.raises(jr.TaskError) as caught:
        rows.map(lambda row: 1 / (row["id"] - 3_900)).count(inline=True, slots=4)
    assert "row 3901" in "".join(caught.value.__notes__).replace(",", "")


@pytest.mark.long
@pytest.mark.usefixtures("_small_tasks")
def test_tasks_share_row_group_of_table() -> None:
    pytest.importorskip("deltalake").write_deltalake("table", pa.Table.from_pylist(ROWS))
    assert rows_by_task(jr.read_delta("table")) == [ROWS[start : start + 1_000] for start in range(0, 4_000, 1_000)]
