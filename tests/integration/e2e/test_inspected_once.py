"""A job's code is inspected once, so records keep their classes whatever happens to the globals afterwards."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.client.launch import from_python
from jobrunner.engine.program.reach import Walk
from jobrunner.testing import LocalCluster, run_inline
from tests.support.clusters.crash_cluster import LONG_LEASES


@dataclass
class Even:
    number: int


@dataclass
class Odd:
    number: int


@dataclass
class Special:
    number: int


OVERRIDES: dict[int, object] = {}

# With these, the inspection reaches the classes in another order than with none.
LATER_OVERRIDES = [{100: Odd(100), 101: Even(101)}, {100: Even(100), 101: Odd(101)}]

NUMBERS = [1, 2]
RIGHT = [Odd(1), Even(2)]


def classify(number: int) -> object:
    parity = Odd(number) if number % 2 else Even(number)
    return OVERRIDES.get(number, parity)


@pytest.fixture(autouse=True)
def _no_overrides() -> Iterator[None]:
    yield
    OVERRIDES.clear()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=1, workers=1, slots=1, settings=LONG_LEASES) as running:
        yield running


@pytest.fixture(params=["inline", "standing", "embedded"])
def where(request: pytest.FixtureRequest) -> dict[str, Any]:
    if request.param == "standing":
        return {"cluster": request.getfixturevalue("cluster").client}
    return {"inline": True} if request.param == "inline" else {"masters": 1, "slots": 1}


def records_of(action: str, **options: Any) -> list[object]:
    classified = jr.from_items(NUMBERS).map(classify)
    if action == "collect":
        return classified.collect(**options)
    return classified.materialize(**options).collect(inline=True)


@pytest.mark.ci_cases("inline-*", "*-collect")
@pytest.mark.parametrize("action", ["collect", "materialize"])
def test_globals_change_while_the_job_runs(where: dict[str, Any], action: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_job = from_python.run_job

    def run_and_replace_overrides(*arguments: Any) -> object:
        outcome = run_job(*arguments)
        OVERRIDES.clear()
        OVERRIDES.update(LATER_OVERRIDES[0])
        return outcome

    monkeypatch.setattr(from_python, "run_job", run_and_replace_overrides)
    OVERRIDES[1] = Special(1)
    assert records_of(action, **where) == [Special(1), Even(2)]


@pytest.mark.ci_cases("inline-*", "standing-collect")
@pytest.mark.parametrize("action", ["collect", "materialize"])
def test_repeated_job_id_reaches_the_classes_in_another_order(
    where: dict[str, Any], action: str, tmp_path: Path
) -> None:
    options = {"output": tmp_path / "out", "job_id": "once", **where}
    assert records_of(action, **options) == RIGHT
    for overrides in LATER_OVERRIDES:
        OVERRIDES.update(overrides)
        assert records_of(action, **options) == RIGHT


@pytest.mark.parametrize("action", ["collect", "materialize"])
def test_repeated_job_id_names_a_class_that_it_cannot_reach(action: str, tmp_path: Path) -> None:
    options = {"output": tmp_path / "out", "job_id": "once", "inline": True}
    OVERRIDES[1] = Special(1)
    records_of(action, **options)

    OVERRIDES.clear()
    with pytest.raises(jr.JobrunnerError, match=r"Special.*another job_id"):
        records_of(action, **options)


def test_each_run_takes_one_snapshot(where: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshots = []
    take_snapshot = Walk.__init__

    def take_and_count(snapshot: Walk, *arguments: Any, **options: Any) -> None:
        # Its subclasses answer other questions, and skip large values.
        if type(snapshot) is Walk:
            snapshots.append(snapshot)
        take_snapshot(snapshot, *arguments, **options)

    monkeypatch.setattr(Walk, "__init__", take_and_count)
    classified = jr.from_items(NUMBERS).map(classify)
    sorting = jr.Job(map=lambda number: [(number, 1)], reduce=jr.Sum(), partition=jr.TotalOrder())

    classified.collect(**where)
    classified.materialize(**where)
    sorting.run(items=NUMBERS, output=tmp_path / "out", reducers=2, **where)
    run_inline(sorting, NUMBERS)
    assert len(snapshots) == 4
