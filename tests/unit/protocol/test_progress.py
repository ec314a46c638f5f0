"""The reasons for failed rows, and what peers of an earlier release get of a job's progress."""

import msgspec
import pytest

import jobrunner as jr
from jobrunner.protocol.client import JobState
from jobrunner.protocol.progress import commonest_reasons
from jobrunner.protocol.rpc.levels import for_level
from jobrunner.protocol.status import FailureReason, JobList, JobProgress
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.worker import MapResult, Report
from jobrunner.support.ids import AttemptId, job_id_from_number
from jobrunner.support.spec.file_counts import TASK_REASONS_MAX, count_reason
from jobrunner.support.spec.notes import AttemptNotes
from tests.support.fakes.cli import status_of


def result(**notes):
    return MapResult(AttemptId(job_id_from_number(1), "map", 0, 0), 1, 0, 2, 30, {}, notes=AttemptNotes(**notes))


def test_messages_that_quote_their_row_count_as_one_reason():
    counts = {}
    for row in range(1000):
        count_reason(counts, "OSError: busy" if row % 10 == 0 else f"ValueError: row {row}", 1)
    count_reason(counts, "KeyError: 'day'", 1)
    assert len(counts) <= 2 * TASK_REASONS_MAX
    assert commonest_reasons(counts) == (
        FailureReason("ValueError: row 1", 900, is_example=True),
        FailureReason("OSError: busy", 100),
        FailureReason("KeyError", 1),
    )


def test_task_that_ran_again_replaces_its_reasons():
    tally = JobTally()
    tally.add(result(reasons={"OSError: busy": 3}, rows_read=10))
    tally.add(result(reasons={"OSError: gone": 1}, rows_read=10), is_rerun=True)
    assert commonest_reasons(tally.reasons) == (FailureReason("OSError: gone", 1),)
    assert tally.rows_read == {"map": 10}


def test_earlier_release_gets_no_new_field():
    jobs = JobList([msgspec.structs.replace(status_of(JobState.RUNNING), progress=JobProgress())])
    assert b"progress" in msgspec.msgpack.encode(for_level(jobs, 3))
    assert b"progress" not in msgspec.msgpack.encode(for_level(jobs, 2))
    report = Report(1, [result(reasons={"OSError": 1}, rows_read=1, carrier_rows=1, is_reused=True)])
    assert for_level(report, 2) == Report(1, [result(is_reused=True)])


def text_of(n):
    return str(1 // n)


@pytest.mark.long
def test_rows_that_carry_bad_records_or_field_names_are_not_counted(tmp_path):
    text = jr.apply(text_of, "n", type="string", cache=str(tmp_path / "answers"), on_error="keep")
    answers = jr.from_items([{"n": n} for n in range(30)]).with_columns(text=text)
    progress = answers.write_json(tmp_path / "out", inline=True).status.progress
    assert (progress.rows_done, progress.rows_total, progress.failed_rows) == (30, 30, 1)
