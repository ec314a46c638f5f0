"""Summing the counters and notes of a job's tasks."""

from pathlib import Path

import msgspec

from jobrunner import Job
from jobrunner.ids import AttemptId, StageName, Token, job_id_from_number
from jobrunner.protocol.tally import JobTally, PhaseTotals
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapDone
from jobrunner.spec.file_counts import BAD_RECORDS, JOB_FILES_MAX, UNDECODABLE
from jobrunner.spec.notes import AttemptNotes


def report(stage: str = "map", counters: dict[str, int] | None = None, **notes: object) -> MapDone:
    attempt = AttemptId(job_id_from_number(1), StageName(stage), 0, 0)
    return MapDone(attempt, Token(1), digest=0, rows=2, bytes=30, counters=counters or {}, notes=AttemptNotes(**notes))


def test_empty_notes_take_one_byte_of_log() -> None:
    assert len(msgspec.msgpack.encode(AttemptNotes())) == 1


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


def test_only_parallel_stage_refutes_suspicion() -> None:
    parents = {"left": [], "right": [], "both": ["left", "right"]}
    tally = JobTally()
    tally.add(report("left", suspected={"no field": "; try x"}))
    tally.add(report("left", suspected={"no field": ""}))
    tally.add(report("both", refuted=("no field",)))
    assert tally.confirmed_suspicion(parents, {"left"}) is None
    assert tally.confirmed_suspicion(parents, {"left", "right"}) == ("left", "no field; try x")
    tally.add(report("right", refuted=("no field",)))
    assert tally.confirmed_suspicion(parents, {"left", "right"}) is None


def test_undecodable_lines_are_attributed_to_their_files(tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    for name, data in {"a": b"\xff\n", "b": b"fine\n", "c": b"\xfe\nx\n\xfd\n"}.items():
        (tmp_path / "in" / name).write_bytes(b"text\n" + data)
    job = Job(map=lambda line: [(len(line), 1)])
    result = job.run(input=str(tmp_path / "in"), output=str(tmp_path / "out"), inline=True, mappers=1)
    assert result.counters[UNDECODABLE] == 3
    by_name = {Path(file).name: count for file, count in result.status.notes.undecodable_lines.items()}
    assert by_name == {"a": 1, "c": 2}
