"""The samples of all three kinds of sort suffice for many reducers."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from jobrunner import Identity, Job, TotalOrder, batch
from jobrunner.client.submission import input_sampler
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.dataset.operators.tables import sorting
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.engine.functions.keys import encode_key
from jobrunner.engine.functions.total_order import StrideSampler, choose_range_bounds
from jobrunner.engine.shuffle import repartition
from jobrunner.support.settings.loader import checked_settings

REDUCERS = 2_000


def largest_part(keys: np.ndarray, range_bounds: np.ndarray) -> float:
    """Return the size of the largest part as a multiple of the mean."""
    sizes = np.bincount(np.searchsorted(range_bounds, keys, side="right"), minlength=len(range_bounds) + 1)
    return float(sizes.max() / sizes.mean())


@pytest.mark.parametrize("task_number", [0, 1, 6])
@pytest.mark.parametrize("batch_rows", [1, 7, 1_000])
def test_even_rows_do_not_depend_on_batches(task_number: int, batch_rows: int) -> None:
    even = StrideSampler(10, task_number)
    sample: list[int] = []
    for start in range(0, 1_000, batch_rows):
        kept, chosen = even.advance(min(batch_rows, 1_000 - start))
        sample = sample[kept] + [start + row for row in chosen]
    assert even.stride == 64
    assert sample == list(range(task_number * 0x9E3779B1 % 64, 1_000, 64))


@batch
def first_digits(lines: pa.RecordBatch) -> pa.RecordBatch:
    import pyarrow.compute as pc

    return pa.record_batch({"key": pc.utf8_slice_codeunits(lines.column("line"), 0, 6), "value": pa.nulls(len(lines))})


@pytest.mark.long
def test_submitter_samples_enough_of_sorted_input(tmp_path: Path) -> None:
    keys = np.arange(100_000, 160_000)
    (tmp_path / "in").write_text("".join(f"{key:<100}\n" for key in keys.tolist()))
    job = Job(map=first_digits, reduce=Identity(), partition=TotalOrder())
    request = make_request(job, input=tmp_path / "in", output=tmp_path / "out", reducers=500)
    range_bounds = prepare(request, checked_settings(None), slots=lambda: 2).plan.stages[0].shuffle.range_bounds
    assert range_bounds is not None
    assert largest_part(keys, np.array([int(bound[1:]) for bound in range_bounds])) < 1.2


def test_long_keys_are_thinned_to_fit_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(input_sampler, "_KEY_BYTES_MAX", 100_000)
    keys = [encode_key(f"{number:04}" + "x" * 2_000) for number in range(1_000)]
    sample = input_sampler._downsample(iter(keys), REDUCERS)
    assert sample == [key[:1_024] for key in keys[::16]]


def test_tasks_with_sorted_rows_sample_different_quantiles(monkeypatch: pytest.MonkeyPatch) -> None:
    current = SimpleNamespace(stage_tasks=4_096, reducers_max=REDUCERS, rank=0)
    monkeypatch.setattr(repartition, "task", lambda: current)
    keys = np.arange(16_000)
    rows = pa.record_batch({"key": [key.to_bytes(2) for key in keys.tolist()]})
    weights: dict[bytes, list[int]] = {}
    for current.partition in range(256):
        for key, weight in repartition.KeySampler(is_composite=False)([[rows]]):
            weights.setdefault(key, []).append(weight)
    merged = repartition.merge_samples((key, iter(weights[key])) for key in sorted(weights))
    range_bounds = choose_range_bounds((key for key, _ in merged), REDUCERS)
    assert largest_part(keys, np.array([int.from_bytes(bound) for bound in range_bounds])) < 1.7


def test_dataset_samples_enough_for_its_reducers(monkeypatch: pytest.MonkeyPatch) -> None:
    current = SimpleNamespace(stage_tasks=8, reducers_max=REDUCERS, rank=0)
    monkeypatch.setattr(sorting, "task", lambda: current)
    keys = np.random.default_rng(1).permutation(1_000_000)
    sample = []
    for current.partition, own in enumerate(np.split(keys, 8)):
        parts = sorting.SampleKeys((SortKey("key"),)).run(iter([pa.record_batch({"key": own})]))
        sample += [part.column("key").to_numpy() for _, part in parts]
    ordered = np.sort(np.concatenate(sample))
    assert largest_part(keys, ordered[np.arange(1, REDUCERS) * len(ordered) // REDUCERS]) < 1.5
