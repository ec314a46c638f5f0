"""A slow publication of many files gets a speculative attempt, so two publishers work on one output."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import SETTINGS, check_output, cluster_for, entries, make_text
from tests.support.clusters.crash_faults import Faults, end_stopped, process_state
from tests.support.jobs.crash_jobs import wordcount

FILES = 40
# On a busy machine, slow reduces must not exhaust the speculation budget.
PATIENT = SETTINGS | {"attempt.speculation_percent": 100}


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory) -> Faults:
    return Faults(tmp_path_factory.mktemp("publishers") / "faults")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, faults: Faults) -> Iterator[LocalCluster]:
    root = tmp_path_factory.mktemp("publishers")
    with cluster_for(root, PATIENT, masters=1, workers=2, slots=1, env=faults.env) as running:
        yield running


@pytest.mark.parametrize(
    ("first", "second", "woken"),
    [
        ("commit.move.one", "commit.move.all", ["first"]),
        ("commit.move.one", "commit.move.all", ["second"]),
        ("commit.record.after", "commit.move.one", ["first", "second"]),
        ("commit.move.one", "commit.publish.after", ["first"]),
    ],
    ids=["the first wins", "the second wins", "both move files", "the first finds the output published"],
)
@pytest.mark.ci_cases("the second wins", "both move files")
def test_slow_publication_is_speculated_and_leaves_one_output(
    cluster: LocalCluster, faults: Faults, tmp_path: Path, first: str, second: str, woken: list[str]
) -> None:
    """A slow machine must not stall the job, and neither publisher may fail on files that the other has moved.

    Each publisher pauses at a failpoint while its worker stays alive, so only speculation can start the second one.
    """
    text, points = make_text(tmp_path / "in", files=2, lines=100), {"first": first, "second": second}
    faults.clear()
    for point in points.values():
        faults.arm(point, "pause")
    handle = cluster.client.submit(wordcount, input=text.directory, output=tmp_path / "out", reducers=FILES)
    pids = {name: faults.wait_paused(point) for name, point in points.items()}
    running = [one for one in handle.attempts() if one.state == "running" and one.attempt.stage == "publish"]
    assert len(running) == len({one.worker_id for one in running}) == 2
    end_stopped([pids[name] for name in woken])
    status = handle.ended(120, cleanup=True)
    wait_until(lambda: all(process_state(pid) != "T" for pid in pids.values()), what="the slower publisher to exit")
    wait_until(lambda: not entries(tmp_path, "*.jr-*"), what="cleanup after a late second setup")
    check_output(cluster, status, text)
    assert len(entries(tmp_path / "out", "part-*")) == FILES
    events = handle.history().events
    assert [one.what for one in events if one.task == "publish/0"] == ["assigned", "assigned", "superseded", "done"]
