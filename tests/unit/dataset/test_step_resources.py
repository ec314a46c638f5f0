"""Steps with their own `cpus`, `gpus` and `memory`."""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.engine.graph.limits import ResourceRequest, stage_request


def same(value):
    return value


def whole_group(key, rows):
    return rows


def gpus_by_stage(dataset: jr.Dataset, *, default: int = 0) -> list[int]:
    stages = dataset.to_job("jsonl")._graph.compiled().stages
    return [stage_request(stage.resources, ResourceRequest(milli_gpus=default)).milli_gpus for stage in stages]


def test_only_functions_with_different_requests_are_separated() -> None:
    rows = jr.from_items([{"id": 1}])
    on_gpu = rows.map(same, gpus=1)
    assert gpus_by_stage(on_gpu.select("id").map_batches(same, gpus=1)) == [1000]
    assert gpus_by_stage(rows.map(same).flat_map(same, gpus=0.5).filter(same)) == [0, 500, 0]
    assert gpus_by_stage(on_gpu.groupby("id").map_groups(whole_group, gpus=2)) == [1000, 2000]
    assert gpus_by_stage(on_gpu.groupby(len).map_groups(whole_group)) == [1000, 0, 0]
    assert gpus_by_stage(on_gpu.map(same).limit(3)) == [1000, 0], "the model must not get all records"
    assert "each task: 1 gpu" in on_gpu.explain()


def test_labels_apply_to_their_step_alone() -> None:
    rows = jr.from_items([{"id": 1}]).map(same).map_batches(same, labels={"kind": "A10G"}).map(same)
    stages = rows.to_job("jsonl")._graph.compiled().stages
    labels = [dict(stage_request(stage.resources, ResourceRequest()).labels) for stage in stages]
    assert labels == [{}, {"kind": "A10G"}, {}]
    assert "each task: the label kind=A10G" in rows.explain()


def test_steps_before_a_limit_get_the_largest_request_including_the_default() -> None:
    on_cpu = jr.from_items([{"id": 1}]).map(same, gpus=0)
    assert gpus_by_stage(on_cpu.map(same, gpus=0.5).map(same).limit(3), default=2000)[0] == 2000
    assert gpus_by_stage(on_cpu.map(same, gpus=0, cpus=2).limit(3), default=2000)[0] == 0


@pytest.mark.parametrize("method", ["map", "map_batches"])
def test_records_keep_their_order_and_their_file_across_stages(method: str, tmp_path: Path) -> None:
    for first in (10, 20, 30):
        pq.write_table(pa.table({"id": range(first, first + 10)}), tmp_path / f"{first}.parquet")
    rows = jr.read_parquet(tmp_path)
    for cpus in (1, 2):
        rows = getattr(rows, method)(same, cpus=cpus)
    with_files = rows.map(lambda row: (row["id"], Path(jr.task().split.path).stem), memory="1GiB")
    assert with_files.collect(inline=True) == [(number, str(number // 10 * 10)) for number in range(10, 40)]


@pytest.mark.parametrize(
    "options",
    [
        {"gpus": 1.5},
        {"gpus": float("nan")},
        {"cpus": 0},
        {"memory": "lots"},
        {"labels": "A10G"},
        {"labels": {"rack": 1}},
    ],
)
def test_invalid_request_is_refused_at_the_call(options: dict[str, object]) -> None:
    with pytest.raises(jr.SpecError, match=next(iter(options))):
        jr.from_items([1]).map(same, **options)
