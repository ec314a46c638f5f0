"""run_inline produces the same results and errors as a real run."""

import random
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import jobrunner as jr
from jobrunner import Identity, Input, Job, NonRetryableError, SpecError, Step, TaskError, TotalOrder, task
from jobrunner.engine.runtime.replay import LocalAttempts
from jobrunner.support.ids import StageName
from jobrunner.testing import run_inline
from tests.support.jobs.generated_jobs import Case
from tests.support.jobs.long_jobs import check_shuffled, shuffles


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 80), marks=pytest.mark.extended)])
def test_generated_jobs_match_reference(seeds: range) -> None:
    for seed in seeds:
        case = Case.draw(seed)
        assert case.inline() == case.reference(), f"seed {seed}: {case}"


def test_pairs_are_in_part_order_with_explicit_reducers_else_key_order() -> None:
    job = Job(map=lambda n: [(n, None)], reduce=Identity(), partition=lambda n, reducers: n % reducers)
    assert [key for key, _ in run_inline(job, [3, 2, 1, 0], reducers=2)] == [0, 2, 1, 3]
    assert [key for key, _ in run_inline(job, [3, 2, 1, 0])] == [0, 1, 2, 3]


def test_later_step_has_one_task_per_part() -> None:
    first = Step(map=lambda n: [(n, None)], reduce=Identity(), partition=lambda n, reducers: n % reducers)
    job = Job(steps=[first, Step(map=lambda pair: [(task().stage, (task().partition, pair[0]))])])
    assert run_inline(job, [3, 2, 1, 0], reducers=3) == [("2-map", at) for at in [(0, 0), (0, 3), (1, 1), (2, 2)]]


@pytest.mark.parametrize(
    ("output_format", "values", "message"),
    [
        ("text", [{1}, {2}], "cannot be written as text"),
        ("lines", ["a\nb", "c"], "contains a newline"),
        # Each value is in a separate part.
        ("parquet", [1, "a"], "one type"),
        # The first part is rewritten.
        ("parquet", [2**53 + 1, 0.5], "is not a value of type float"),
    ],
)
def test_output_unsupported_by_format_is_rejected(output_format: Any, values: list[Any], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        run_inline(Job(map=lambda value: [("k", value)], output_format=output_format), values)


def test_unsubmittable_job_is_rejected() -> None:
    lock = threading.Lock()
    with pytest.raises(SpecError, match="cannot be sent to workers"):
        run_inline(Job(map=lambda line: [(line, lock.locked())]), ["a"])
    step = Step(map=lambda record: [("k", 1)], reduce=Identity())
    with pytest.raises(SpecError, match="reducers"):
        run_inline(Job(steps=[step]), ["a"], reducers=0)
    with pytest.raises(SpecError, match=r"must have 2 lists, .* not 1"):
        run_inline(Job(inputs=[Input("a", map=str.split), Input("b", map=str.splitlines)]), [["a"]])


def test_bad_record_limit_applies_across_tasks() -> None:
    job = Job(map=lambda line: [(int(line), 1)], on_error="skip")
    assert run_inline(job, ["x", "1"] + ["x"] * 999) == [(1, 1)]
    with pytest.raises(NonRetryableError, match="1001 bad records"):
        run_inline(job, ["x", "x", "1"] + ["x"] * 999)


def test_function_that_mutates_its_record_gets_a_copy() -> None:
    """TotalOrder() maps the records twice."""
    records = [{"id": 2}, {"id": 1}]
    job = Job(map=lambda row: [(row.pop("id"), None)], reduce=Identity(), partition=TotalOrder())
    assert run_inline(job, records, reducers=2) == [(1, None), (2, None)]
    assert records == [{"id": 2}, {"id": 1}]


def test_tasks_are_seeded_and_caller_generators_are_untouched() -> None:
    def next_numbers() -> tuple[float, float]:
        return random.random(), np.random.random()

    def seed() -> None:
        random.seed(1)
        np.random.seed(1)

    job = Job(map=lambda line: [next_numbers()])
    seed()
    expected = next_numbers()
    seed()
    drawn = run_inline(job, ["a", "b"])
    assert run_inline(job, ["a", "b"]) == drawn
    with pytest.raises(ZeroDivisionError):
        run_inline(Job(map=lambda line: [(next_numbers(), 1 / 0)]), ["a"])
    assert next_numbers() == expected
    assert len({number for pair in drawn for number in pair}) == 4


def test_async_map_is_sampled_for_a_total_order(tmp_path: Path) -> None:
    """It reads records ahead, and so saves their positions."""

    async def key_of(line: str) -> list[tuple[int, int]]:
        return [(int(line), 1)]

    (tmp_path / "in").write_text("3\n1\n2\n")
    job = Job(map=key_of, reduce=Identity(), partition=TotalOrder())
    result = job.run(input=tmp_path / "in", output=tmp_path / "out", reducers=2, inline=True)
    assert list(result.results()) == ["1\t1", "2\t1", "3\t1"]


def test_failure_of_an_inline_run_masks_secret_parameters() -> None:
    def connect(number: int) -> None:
        raise ValueError(f"{jr.param('db_password')} was rejected")

    with pytest.raises(jr.TaskError, match=r"\*\*\* was rejected") as caught:
        jr.from_items([1]).map(connect).collect(params={"db_password": "hunter2Zq9xW7"}, inline=True)
    assert "hunter2" not in repr((str(caught.value), caught.value.fields))


def test_output_is_deleted_once_its_last_reader_has_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stored_stages = []
    delete_output = LocalAttempts.delete_output

    def count_and_delete(attempts: LocalAttempts, name: StageName) -> None:
        stored_stages.append(len(list(attempts.work_directory.glob("blocks/*/*"))))
        delete_output(attempts, name)

    monkeypatch.setattr(LocalAttempts, "delete_output", count_and_delete)
    shuffles(rounds=6, rows=10).run(output=tmp_path / "out", params={"gate": str(tmp_path)}, inline=True)

    check_shuffled(tmp_path / "out", rounds=6, rows=10)
    assert len(stored_stages) > 6 and max(stored_stages) <= 4
