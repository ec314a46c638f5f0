"""Generated jobs produce the same pairs, order, counters and errors on a cluster, in run_inline and in a reference."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import JobHandle, TaskError, open_output
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.jobs.generated_jobs import COUNTERS, POISON, Case, Outcome


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(
        masters=1, workers=1, settings=LONG_LEASES | {"attempt.failures_max": 1, "input.split_files_max": 1}
    ) as made:
        yield made


def submit(cluster: LocalCluster, case: Case, home: Path) -> JobHandle:
    (home / "in").mkdir(parents=True)
    for number, split in enumerate(case.splits):
        (home / "in" / f"{number}.txt").write_text("\n".join(split))
    reducers = case.reducers if case.job._graph.has_reduce else None
    return cluster.client.submit(
        case.job, input=home / "in", output=home / "out", reducers=reducers, params=case.params
    )


def outcome_of(handle: JobHandle) -> Outcome:
    try:
        output = open_output(handle.wait(240).output)
    except TaskError as error:
        return POISON if f"ValueError: {POISON}" in str(error) else str(error)
    return list(output), {name: count for name, count in output.counters.items() if name in COUNTERS}


@pytest.mark.parametrize("seeds", [range(1022, 1037), pytest.param(range(1037, 1100), marks=pytest.mark.extended)])
def test_cluster_run_inline_and_reference_agree(cluster: LocalCluster, tmp_path: Path, seeds: range) -> None:
    cases = {seed: Case.draw(seed) for seed in seeds}
    handles = {seed: submit(cluster, case, tmp_path / str(seed)) for seed, case in cases.items()}
    for seed, case in cases.items():
        assert outcome_of(handles[seed]) == case.inline() == case.reference(), f"seed {seed}: {case}"
    assert 0 < sum(case.reference() == POISON for case in cases.values()) < len(cases) // 2
