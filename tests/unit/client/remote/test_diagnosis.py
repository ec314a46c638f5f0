"""`jobrunner doctor` attributes problems to the right hosts, concisely. tests/faults/hosts tests it on real hosts."""

import os
from collections.abc import Iterable
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from jobrunner.client.remote.diagnosis import (
    CLIENT,
    CheckedHost,
    clock_problems,
    link_problems,
    storage_problems,
    version_problems,
)
from jobrunner.protocol.doctor import CompareUrl, UrlComparison
from jobrunner.worker.inspection import FILES_MAX, compare_url, sample_url

WORKERS = [CheckedHost("worker", number, f"h{number}", f"h{number}:7200") for number in range(40)]
MASTER = CheckedHost("master", 0, "m", "m:7100")


def messages(workers: list[CheckedHost], links: Iterable[tuple[CheckedHost, CheckedHost]]) -> list[str]:
    errors = {(source, target): "refused" for source, target in links if source != target}
    return [problem.message for problem in link_problems(workers, errors)]


def test_isolated_worker_is_reported_once() -> None:
    (message,) = messages(WORKERS, [(WORKERS[7], other) for other in WORKERS])
    assert message.startswith("worker 7 on h7 cannot reach worker 0 on h0, ") and "and 35 more" in message


def test_firewall_between_all_workers_is_reported_once() -> None:
    (message,) = messages(WORKERS, [(one, other) for one in WORKERS for other in WORKERS])
    assert "40 workers" in message and "h1:7200: refused" in message


def test_partition_is_reported_once_per_direction() -> None:
    links = [(one, other) for one in WORKERS for other in WORKERS if (one.id < 10) != (other.id < 10)]
    assert len(messages(WORKERS, links)) == 2


@given(st.sets(st.tuples(st.sampled_from(WORKERS[:4]), st.sampled_from([*WORKERS[:3], MASTER]))))
def test_problems_name_exactly_the_failed_links(links: set[tuple[CheckedHost, CheckedHost]]) -> None:
    named = set()
    for message in messages(WORKERS[:4], links):
        sources, _, targets = message.partition(" cannot reach ")
        ends = [[one for one in (*WORKERS[:4], MASTER) if f" on {one.host}" in text] for text in (sources, targets)]
        named |= {(source, target) for source in ends[0] for target in ends[1]}
    assert named == {(source, target) for source, target in links if source != target}


def test_majority_version_wins_and_client_breaks_ties() -> None:
    old, new = {"Python": "3.11"}, {"Python": "3.12"}
    (problem,) = version_problems({CLIENT: new, WORKERS[0]: old, WORKERS[1]: old}, set())
    assert problem.message.startswith("this machine") and problem.workers == []
    (problem,) = version_problems({WORKERS[0]: old, CLIENT: new}, set())
    assert problem.workers == [0] and "Python 3.12" in problem.fix


def test_leader_clock_skew_blames_only_leader() -> None:
    offsets = {MASTER: (0, 0), CLIENT: (59_990, 60_010), WORKERS[0]: (59_999, 60_001)}
    (problem,) = clock_problems(offsets)
    assert "master 0" in problem.message and "60 s behind" in problem.message


def test_slow_response_is_not_reported_as_clock_skew() -> None:
    assert not list(clock_problems({MASTER: (0, 0), CLIENT: (-9_000, 1), WORKERS[0]: (-1, 9_000)}))


def test_file_modified_during_check_is_not_reported(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("a")
    sample = sample_url(str(tmp_path))
    (tmp_path / "log").write_text("ab")
    outcomes = {WORKERS[0]: compare_url(CompareUrl(sample, "", "", 1))}
    assert list(storage_problems(sample, sample, outcomes, has_marker=False))
    assert not list(storage_problems(sample, sample_url(str(tmp_path)), outcomes, has_marker=False))


def test_unwritable_directory_is_reported_unless_it_contains_input(tmp_path: Path) -> None:
    outcomes = dict.fromkeys(WORKERS, UrlComparison(write_error="Permission denied"))
    empty = sample_url(str(tmp_path))
    assert len(list(storage_problems(empty, empty, outcomes, has_marker=True))) == 1
    (tmp_path / "input").touch()
    filled = sample_url(str(tmp_path))
    assert not list(storage_problems(filled, filled, outcomes, has_marker=True))


def test_marker_is_not_created_in_empty_output_directory(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    assert sample_url(f"{tmp_path}/out").marker_directory == f"{tmp_path}/out"
    (tmp_path / f".out.jr-j-{'0' * 26}").mkdir()
    assert sample_url(f"{tmp_path}/out").marker_directory == str(tmp_path)


def test_sample_of_large_input_is_bounded(tmp_path: Path) -> None:
    for number in range(FILES_MAX + 5):
        (tmp_path / str(number)).touch()
    sample = sample_url(str(tmp_path))
    assert (len(sample.files), sample.is_complete) == (FILES_MAX, False)
    assert compare_url(CompareUrl(sample, "", "", 1)) == UrlComparison()


def test_worker_reports_stale_copies_a_missing_marker_and_a_failed_write(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).write_text("old")
    sample = sample_url(f"{tmp_path}/*")
    (tmp_path / "a").write_text("new")
    os.utime(tmp_path / "b", (1, 1))
    found = compare_url(CompareUrl(sample, marker="", write_to=f"{tmp_path}/a/below", timeout_ms=1))
    assert list(found.differences.values()) == ["has different content", "has a different modification time"]
    assert found.write_error == "Not a directory"
    assert not compare_url(CompareUrl(sample, marker=f"{tmp_path}/.marker", write_to="", timeout_ms=1)).sees_marker
