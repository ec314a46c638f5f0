"""TotalOrder(): key ranges derived from a sample, identical for every attempt."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import (
    Count,
    CountDistinct,
    Identity,
    Job,
    SpecError,
    Step,
    Sum,
    TotalOrder,
    batch,
    counter,
    open_output,
    whole_split,
)
from jobrunner.client.submission.input_sampler import SAMPLE_BYTES, SAMPLES, plan_samples
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.functions.keys import encode_key, encode_keys
from jobrunner.engine.functions.total_order import choose_range_bounds
from jobrunner.engine.shuffle.kernels.columns import compose
from jobrunner.engine.shuffle.kernels.sorting import bound_positions, sort_order
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing import run_inline

keys = st.lists(st.binary(max_size=3), max_size=30)


@settings(max_examples=100)
@given(keys, keys, st.integers(1, 6), st.booleans())
def test_keys_are_partitioned_by_range(sample: list[bytes], given_keys: list[bytes], reducers: int, both: bool) -> None:
    """A key on the wrong side of a range bound is out of order in the output."""
    range_bounds = choose_range_bounds(map(encode_key, sample), reducers)
    column = encode_keys(given_keys)
    rows = compose(column, encode_keys([1] * len(given_keys))) if both else column
    order = sort_order(rows)
    ends = bound_positions(rows, order, range_bounds, composite=both)
    assert len(ends) == reducers - 1
    for bound, end in zip(range_bounds, ends, strict=True):
        ordered = [encode_key(given_keys[row]) for row in order.tolist()]
        assert all(key < bound for key in ordered[:end]) and all(key >= bound for key in ordered[end:])


@batch
def by_line(lines: pa.RecordBatch) -> pa.RecordBatch:
    return pa.record_batch({"key": lines.column("line"), "value": pa.nulls(len(lines))})


@settings(max_examples=30)
@given(st.lists(st.text("ab", max_size=3), max_size=30))
def test_output_is_totally_ordered(lines: list[str]) -> None:
    """Duplicate lines are kept, since nothing is reduced."""
    for function in (by_line, lambda line: [(line, None)]):
        job = Job(map=function, reduce=Identity(), partition=TotalOrder())
        assert [key for key, _ in run_inline(job, lines, reducers=3)] == sorted(lines)


def test_range_bounds_are_deterministic() -> None:
    """Two attempts of a map with different range bounds would lose some rows and duplicate others."""
    with TemporaryDirectory() as name:
        for number in range(3):
            Path(name, f"{number}").write_text("".join(f"{i * 7919 % 50_000:05}\n" for i in range(number, 50_000, 3)))
        job = Job(map=by_line, reduce=Identity(), partition=TotalOrder(), output_format="lines")
        plans = []
        for _ in range(2):
            request = make_request(job, input=name, output=f"{name}-out", reducers=4)
            plans.append(prepare(request, checked_settings(None), slots=lambda: 2).plan)
        range_bounds = plans[0].stages[0].shuffle.range_bounds
        assert range_bounds is not None and range_bounds == plans[1].stages[0].shuffle.range_bounds
        assert [int(bound[1:]) // 1_000 for bound in range_bounds] == pytest.approx([12, 25, 37], abs=1)


@batch
class Lengths:
    """A batch function that returns its table after reading all lines."""

    def setup(self) -> None:
        self.lines: list[str] = []

    def __call__(self, lines: pa.RecordBatch) -> None:
        self.lines += lines.column("line").to_pylist()

    def close(self) -> pa.Table:
        return pa.table({"key": self.lines, "value": [1] * len(self.lines)})


@pytest.mark.parametrize(
    "job",
    [
        Job(map=lambda line: [line], reduce=Count(), partition=TotalOrder()),
        Job(map=whole_split(lambda lines: [*lines]), reduce=Count(), partition=TotalOrder()),
        Job(map=Lengths, reduce=Sum(), partition=TotalOrder()),
    ],
    ids=["bare keys", "bare keys of a split", "a table at the end"],
)
def test_sampling_accepts_every_valid_map_function(tmp_path: Path, job: Job) -> None:
    """A job that works without TotalOrder() must not be rejected with it."""
    lines = [f"{i:03}" for i in range(300)]
    (tmp_path / "in").write_text("".join(f"{line}\n" for line in lines))
    request = make_request(job, input=tmp_path / "in", output=tmp_path / "out", reducers=3)
    range_bounds = prepare(request, checked_settings(None), slots=lambda: 2).plan.stages[0].shuffle.range_bounds
    assert range_bounds == [encode_key("100"), encode_key("200")]
    assert run_inline(job, lines, reducers=3) == [(line, 1) for line in lines]


def test_sampling_error_names_map_function(tmp_path: Path) -> None:
    """The job has not been submitted yet, so only the client can report the error."""
    (tmp_path / "in").write_text("a\n")
    job = Job(map=lambda line: 1 // 0, reduce=Identity(), partition=TotalOrder())
    request = make_request(job, input=tmp_path / "in", output=tmp_path / "out", reducers=2)
    with pytest.raises(SpecError, match=r"partition: map .* failed on a sample .* ZeroDivisionError"):
        prepare(request, checked_settings(None), slots=lambda: 2)


def test_sample_positions_cover_all_files() -> None:
    """A sample of only the first file would misrepresent sorted input."""
    places = plan_samples([10 << 20, 0, 30 << 20], whole_files=False)
    assert len(places) == SAMPLES and {place.file for place in places} == {0, 2}
    assert sum(place.file == 2 for place in places) == SAMPLES * 3 // 4
    assert all(0 < place.length <= SAMPLE_BYTES for place in places)
    assert plan_samples([5, 0, 7], whole_files=False)[0].length == 5


@pytest.mark.parametrize(
    "options",
    [
        {"reduce": Identity()},
        {"reduce": Count()},
        {"reduce": CountDistinct()},
        {"reduce": Identity(), "combine": Count()},
    ],
    ids=str,
)
def test_later_step_is_sorted_into_even_parts_and_maps_once(options: dict[str, Any], tmp_path: Path) -> None:
    def scatter(pair: tuple[str, int]) -> list[tuple[int, int]]:
        counter("calls").add()
        return [(int(pair[0]) * 7 % 3_000, 1)]

    first = Step(map=lambda line: [(line, 1)], reduce=Sum())
    job = Job(steps=[first, Step(map=scatter, partition=TotalOrder(), **options)])
    result = job.run(items=list(map(str, range(3_000))), output=tmp_path / "out", slots=3, inline=True)
    output = open_output(result.output)
    assert list(output) == [(n, 1) for n in range(3_000)]
    assert all(950 < part.records < 1_050 for part in output.parts) and result.counters["calls"] == 3_000
