"""Summing the counters and notes of a job's tasks."""

from pathlib import Path

import msgspec
import pytest

from jobrunner import Job
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.tally import JobTally, PhaseTotals
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapResult
from jobrunner.support.ids import AttemptId, Hash, StageName, Token, job_id_from_number
from jobrunner.support.spec.file_counts import BAD_RECORDS, BAD_RECORDS_KEPT, JOB_FILES_MAX, UNDECODABLE
from jobrunner.support.spec.notes import AttemptNotes, CallCounts
from tests.support.masters.stage_graphs import diamond


def submission(max_error_rate: float | None) -> SubmitJob:
    return SubmitJob(job_id_from_number(1), "job", "/out", Hash(""), Hash(""), [], 1, 0, max_error_rate=max_error_rate)


def report(
    stage: str = "map", counters: dict[str, int] | None = None, partition: int = 0, **notes: object
) -> MapResult:
    attempt = AttemptId(job_id_from_number(1), StageName(stage), partition, 0)
    return MapResult(
        attempt, Token(1), digest=0, rows=2, bytes=30, counters=counters or {}, notes=AttemptNotes(**notes)
    )


def test_empty_notes_take_three_bytes_of_log() -> None:
    assert len(msgspec.msgpack.encode(AttemptNotes())) == 3


def test_job_lists_bounded_number_of_files_but_counts_all_records() -> None:
    """Ten thousand damaged files must not create ten thousand entries on the masters."""
    tally = JobTally()
    for task in range(100):
        by_file = {f"/in/{task}": 2}
        tally.add(report(counters={BAD_RECORDS: 2}, bad_records=by_file, undecodable_lines=by_file))
    assert tally.counters == {BAD_RECORDS: 200}
    assert len(tally.notes.bad_records) == len(tally.notes.undecodable_lines) == JOB_FILES_MAX


def test_notes_are_summed_apart_from_counters() -> None:
    """Otherwise scripts that compare the counters of two runs would always find differences."""
    tally = JobTally()
    tally.add(report("a", {"n": 1}, phase_us={"read": 2_000_000}, phase_bytes={"read": 10}, params_read={"p": True}))
    tally.add(report("b", phase_us={"read": 500_000, "map": 1}, params_read={"p": False, "q": False}, is_reused=True))
    tally.add(report("b", rerun_reason="it changed"))
    assert tally.counters == {"n": 1}
    phases = {"map": PhaseTotals(1e-6, None), "read": PhaseTotals(2.5, 10)}
    assert tally.phases({"a": TaskKind.MAP, "b": TaskKind.MAP}) == {"map": phases}
    assert tally.notes.params_read == {"p": True, "q": False}
    stage = tally.of_stage("b")
    assert (stage.rows, stage.bytes, stage.reused, stage.reruns) == (4, 60, 1, {"it changed": 1})


def test_only_new_names_count_as_growth() -> None:
    """The masters measure a tally whenever it grows, which must not happen for every task."""
    tally = JobTally()
    assert [tally.add(report(counters={"n": 1}, warnings=(text,))) for text in "aab"] == [True, False, True]


def test_downstream_stage_cannot_dismiss_provisional_error() -> None:
    stages = diamond(splits=1, reduces=1)
    tally = JobTally()
    tally.add(report("left", provisional_errors={"x": "no field; try x"}))
    tally.add(report("left", provisional_errors={"x": "no field"}))
    tally.add(report("join", dismissed=("x",)))
    assert tally.confirmed_error(stages, {"left"}) is None
    assert tally.confirmed_error(stages, {"left", "right"}) == ("left", "no field; try x")
    tally.add(report("right", dismissed=("x",)))
    assert tally.confirmed_error(stages, {"left", "right"}) is None


def test_undecodable_lines_are_attributed_to_their_files(tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    for name, data in {"a": b"\xff\n", "b": b"fine\n", "c": b"\xfe\nx\n\xfd\n"}.items():
        (tmp_path / "in" / name).write_bytes(b"text\n" + data)
    job = Job(map=lambda line: [(len(line), 1)])
    settings = {"input.errors": "surrogateescape"}
    result = job.run(
        input=str(tmp_path / "in"), output=str(tmp_path / "out"), inline=True, mappers=1, settings=settings
    )
    assert result.counters[UNDECODABLE] == 3
    by_name = {Path(file).name: count for file, count in result.status.notes.undecodable_lines.items()}
    assert by_name == {"a": 1, "c": 2}


def calls(stage: str, partition: int, *, failed: int) -> MapResult:
    counts = CallCounts(records=10, failed=failed, are_kept=True)
    return report(stage, {BAD_RECORDS: failed, BAD_RECORDS_KEPT: failed}, partition, calls={"f": counts})


def test_share_of_failed_calls_is_judged_over_parallel_stages() -> None:
    parents = {"left": [], "right": [], "both": ["left", "right"]}
    tally = JobTally()
    tally.add(calls("left", 0, failed=10))
    assert tally.failed_calls_error(parents, {"left"}, submission(0.1)) == ""
    tally.add(calls("right", 0, failed=0))
    assert tally.failed_calls_error(parents, {"left", "right"}, submission(0.5)) == ""
    assert "f failed for 10 of 20 records (50%)" in tally.failed_calls_error(
        parents, {"left", "right"}, submission(0.49)
    )


def test_rerun_replaces_failed_calls_of_its_task() -> None:
    """A service may go down between two runs of a task, or come back."""
    tally = JobTally()
    tally.add(calls("map", 0, failed=0))
    tally.add(calls("map", 1, failed=3))
    for partition, failed, total in [(0, 10, 13), (1, 0, 10), (1, 10, 20)]:
        assert tally.failed_calls_error({"map": []}, {"map"}, submission(None)) == ""
        tally.add(calls("map", partition, failed=failed), is_rerun=True)
        assert tally.calls["f"] == CallCounts(records=20, failed=total, are_kept=True)
        assert tally.counters == {BAD_RECORDS: total, BAD_RECORDS_KEPT: total}
    assert "no call succeeded" in tally.failed_calls_error({"map": []}, {"map"}, submission(None))


def test_rerun_leaves_no_trace_of_the_discarded_counts() -> None:
    failing = {"f": CallCounts(records=7, failed=1, reason="gone")}
    discarded = report("map", {"found": 2**64 - 1, "input.records": 7}, 5, bad_records={"a": 1}, calls=failing)
    other = report("map", {"input.records": 1}, 2, undecodable_lines={"a": 1})
    used = report("map", {"failed": -3}, 5, bad_records={"b": 2}, calls={"f": CallCounts(4)}, warnings=("late",))
    tally, expected = JobTally(), JobTally()
    tally.add(msgspec.structs.replace(discarded, rows=9, bytes=99))
    tally.add(other)
    for _ in range(2):
        tally = msgspec.msgpack.decode(msgspec.msgpack.encode(tally), type=JobTally)
        tally.add(used, is_rerun=True)
    expected.add(other)
    expected.add(used)
    for field in ("counters", "notes", "stages", "calls"):
        assert getattr(tally, field) == getattr(expected, field)


def test_rerun_beyond_the_ledger_gives_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.protocol.tally.LEDGER_BYTES_MAX", 0)
    tally = JobTally()
    tally.add(report(counters={"n": 1}))
    tally.add(report(counters={"n": 2}), is_rerun=True)
    (warning,) = tally.notes.warnings
    assert tally.counters == {"n": 1} and "too many counters" in warning


def test_installation_counts_once() -> None:
    tally = JobTally()
    for stage, seconds in (("a", 2), ("a", 2), ("b", 3)):
        tally.add(report(stage, install_us=seconds * 1_000_000))
    assert tally.phases({"a": TaskKind.MAP, "b": TaskKind.REDUCE}) == {"map": {"install": PhaseTotals(3, None)}}
