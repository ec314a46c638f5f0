"""Command output: JSON contracts, text and progress displays."""

import io
import json
import re
import sys
from itertools import count

import msgspec
import pytest
from rich.console import Console

from jobrunner.cli.output.display import LiveDisplay, PlainDisplay
from jobrunner.cli.output.formatting import cluster_object, cluster_text, job_summary_line, jobs_text, to_json
from jobrunner.cli.output.formatting import status_text as text_of
from jobrunner.client.launch.progress_lines import progress_line
from jobrunner.master.config import consensus_info
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import FailureReason, JobProgress, JobStatus, MasterInfo, TaskResources
from jobrunner.support.settings.structs import ClusterSection
from jobrunner.support.system.clock import rfc3339
from tests.support.fakes.cli import JOB, cluster_info, status_of


@pytest.mark.parametrize(("up", "warns"), [(2, True), (3, True), (4, False), (5, False)])
@pytest.mark.parametrize(("leader", "remedy"), [(0, "do not stop master 0"), (None, "start the others")])
def test_cluster_status_warns_if_no_leader_could_be_elected(
    up: int, warns: bool, leader: int | None, remedy: str
) -> None:
    roles = ["leader", *["follower"] * (up - 1), *["down"] * (5 - up), "learner"]
    masters = [MasterInfo(n, f"m{n}", f"host:{n}", None, role, 4, 0, 0) for n, role in enumerate(roles)]
    consensus = consensus_info(ClusterSection(consensus="paxos", commit_quorum=2), voters=5)
    info = msgspec.structs.replace(cluster_info(), leader=leader, masters=masters, consensus=consensus)
    assert (f"only {up} masters are up, too few to elect a leader: {remedy}" in cluster_text(info)) == warns


def test_status_json_matches_contract() -> None:
    """User scripts depend on these keys, which `run`, `wait` and `status` all print."""
    assert json.loads(to_json(status_of(JobState.FAILED))) == {
        "id": JOB,
        "name": "wordcount",
        "state": "failed",
        "waiting_for": None,
        "waiting_since": None,
        "waiting_behind": None,
        "output": "/data/out",
        "warnings": [],
        "submitted_at": "2023-11-14T22:13:20.000Z",
        "finished_at": "2023-11-14T22:13:22.500Z",
        "stages": [
            {
                "name": "map",
                "kind": "map",
                "tasks": 3,
                "done": 1,
                "running": 2,
                "attempts": {"started": 4, "failed": 1, "lost": 0, "superseded": 0, "exception": 1},
                "run_s": None,
                "edges": [],
                "output": None,
                "reused": 0,
                "reruns": {},
                "label": None,
                "seconds": 0.0,
                "rows": None,
                "bytes": None,
                "input_rows": None,
                "input_bytes": None,
                "filtered_rows": 0,
                "skipped_files": 0,
                "learned_memory_bytes": 0,
                "functions": [],
                "operation": None,
                "resources": {"cpus": None, "memory_bytes": None, "gpus": 0, "labels": {}},
            }
        ],
        "skew": None,
        "job_id": None,
        "report": None,
        "advice": [],
        "traffic": None,
        "counters": {"lines": 5},
        "phases": {},
        "notes": {
            "warnings": {},
            "params_read": {},
            "params_unset": {},
            "bad_records": {},
            "undecodable_lines": {},
            "failed_calls": {},
        },
        "error": {
            "kind": "exception",
            "message": "ValueError: bad line",
            "task": f"{JOB}/map/1",
            "attempt": f"{JOB}/map/1/3",
            "traceback": 'Traceback (most recent call last):\n  File "job.py", line 3, in words\n'
            "ValueError: bad line\n",
            "input": {"url": "/data/in.txt", "offset": 42, "row": None},
            "record": "",
        },
        "user": "ann",
        "command": "jobrunner run wordcount.py",
        "params": {"length": "4"},
        "queue": "default",
        "priority": "normal",
        "slots_max": None,
        "resources": {"cpus": None, "memory_bytes": None, "gpus": 0, "labels": {}},
        "sources": [],
        "written": {"files": 0, "records": 0, "bytes": 0},
        "ahead": [],
        "left_s": None,
        "progress": None,
        "lock": None,
        "excluded": [],
        "version": 1,
        "cleaned_up": True,
        "undelivered": [],
    }


def test_running_job_has_null_end_time_and_error() -> None:
    """Consumers check these fields for null."""
    running = status_of(JobState.RUNNING)
    assert (running.finished_at, running.error) == (None, None)
    assert running.waiting_for == "a worker: none is live"


def test_cluster_json_matches_contract() -> None:
    """Monitoring tools depend on it. A master that is down stays in the list."""
    found = json.loads(to_json(cluster_object(cluster_info())))
    assert list(found) == ["cluster_id", "leader", "epoch", "masters", "workers", "jobs", "consensus"]

    assert found["masters"][1] == {
        "id": 1,
        "member": "b" * 32,
        "address": "127.0.0.1:2",
        "pid": None,
        "role": "down",
        "epoch": 3,
        "commit_index": 0,
        "applied_index": 0,
        "level": 1,
        "sync_ms": None,
        "missing_blobs": 0,
        "has_backlog": False,
    }

    assert found["workers"][0] == {
        "id": 0,
        "address": "127.0.0.1:3",
        "pid": 12,
        "host": "host",
        "slots": 3,
        "state": "live",
        "running": 1,
        "needed": 0,
        "reason": "",
        "load": None,
    }


def test_text_output_matches_json() -> None:
    """The text includes every actionable field of the JSON object."""
    failed = text_of(status_of(JobState.FAILED))
    assert "1/3 (2 running, 1 failed)" in failed and "at byte 42 of /data/in.txt: ValueError: bad line" in failed
    assert progress_line(status_of(JobState.RUNNING)) == (
        "running: map 1/3 (2 running, 1 failed); waiting for a worker: none is live"
    )
    assert all(
        part in job_summary_line(status_of(JobState.COMMITTED)) for part in (JOB, "committed", "2.5 s", "/data/out")
    )
    assert "master 1 is the leader (epoch 4)" in cluster_text(cluster_info())
    assert jobs_text([]).split() == ["JOB", "STATE", "TASKS", "SUBMITTED", "USER", "NAME", "OUTPUT"]


def test_progress_line_fits_terminal_with_many_stages() -> None:
    """A ten-step job has twenty stages, which would wrap over four lines."""
    status = status_of(JobState.RUNNING)
    stage = msgspec.structs.replace(status.stages[0], running=0, attempts={})
    done = [msgspec.structs.replace(stage, name=f"{number}-map", done=3) for number in range(1, 8)]
    runs = msgspec.structs.replace(stage, name="8-map", running=2, attempts={"started": 3})
    later = [msgspec.structs.replace(stage, name=f"{number}-map", done=0) for number in range(9, 13)]
    many = msgspec.structs.replace(status, stages=[*done, runs, *later], waiting_for=None)
    assert progress_line(many) == "running: 7 of 12 steps done, 8-map 1/3 (2 running)"
    between = msgspec.structs.replace(many, stages=[*done, *later])
    assert progress_line(between) == "running: 7 of 11 steps done, 9-map 0/3"


def test_status_shows_wait_duration_and_blocking_jobs() -> None:
    """Users need this to decide whether to keep waiting or raise the priority."""
    waits = msgspec.structs.replace(
        status_of(JobState.RUNNING), waiting_for="a slot of queue etl", waiting_since=rfc3339(1_000),
        waiting_behind="words uses 12 of 12",
    )  # fmt: skip
    expected = "waiting for a slot of queue etl, for 40 s; words uses 12 of 12"
    assert expected in text_of(waits, now_ms=41_500) and expected in jobs_text([waits], now_ms=41_500)
    assert "for 2 h 1 min;" in text_of(waits, now_ms=7_261_000 + 1_000)


def changed(status: JobStatus, *, done: int, failed: int = 0) -> JobStatus:
    import msgspec

    stage = msgspec.structs.replace(status.stages[0], done=done, attempts={"failed": failed})
    return msgspec.structs.replace(status, stages=[stage])


def test_plain_display_rate_limits_progress_lines() -> None:
    """Otherwise a nightly job's log would have one line per task."""
    stream, clock = io.StringIO(), [0.0]
    lines = PlainDisplay(stream, now=lambda: clock[0])
    running = status_of(JobState.RUNNING)

    def shown(status: JobStatus) -> int:
        before = len(stream.getvalue().splitlines())
        lines.show(status)
        return len(stream.getvalue().splitlines()) - before

    assert shown(changed(running, done=0)) == 2  # The heading and the first progress line.
    assert shown(changed(running, done=0)) == 0
    # Only the counts changed, within the rate limit.
    assert shown(changed(running, done=1)) == 0
    assert shown(changed(running, done=1, failed=1)) == 1
    installing = msgspec.structs.replace(changed(running, done=1, failed=1), waiting_for="its workers")
    # Shown immediately, since the next update may be minutes away.
    assert shown(installing) == 1
    clock[0] = 1.5
    assert shown(changed(running, done=2, failed=1)) == 1
    # The stage is done.
    assert shown(changed(running, done=3, failed=1)) == 1
    assert shown(changed(status_of(JobState.COMMITTED), done=3, failed=1)) == 1


def test_live_display_renders_every_state() -> None:
    """It is only used on a terminal, so other tests do not exercise it."""
    states = (JobState.QUEUED, JobState.RUNNING, JobState.COMMITTING, JobState.COMMITTED)
    statuses = [changed(status_of(state), done=3 if state is JobState.COMMITTED else 1) for state in states]
    for shown in range(1, len(statuses) + 1):
        stage = statuses[shown - 1].stages[0]
        assert re.search(rf"^{stage.name} .* {stage.done}/{stage.tasks} ", drawn(*statuses[:shown]), re.MULTILINE)


def test_status_shows_requested_resources() -> None:
    resources = TaskResources(cpus=1.5, memory_bytes=2 << 30, gpus=1)
    status = msgspec.structs.replace(status_of(JobState.RUNNING), resources=resources)
    assert "1.5 cpus, 2 GiB and 1 gpu for each task" in text_of(status)


def test_live_display_escapes_what_others_write_to_stderr(capfd: pytest.CaptureFixture[str]) -> None:
    with LiveDisplay(sys.stderr):
        print("a\x1b[7m", file=sys.stderr)
    assert r"a\x1b[7m" in capfd.readouterr().err


PAID = JobProgress(
    step="map(ask)", rows_done=1270, rows_total=6000, left_s=81.4, left_step="map(ask)", failed_rows=30,
    reasons=(FailureReason("OSError: busy", 24), FailureReason("ValueError: 7", 6, is_example=True)),
    reused_tasks=27, reused_of=60, cache_hits=1000, cache_calls=270,
)  # fmt: skip


def test_all_displays_show_the_same_progress() -> None:
    status = msgspec.structs.replace(status_of(JobState.RUNNING), progress=PAID)
    plain = io.StringIO()
    PlainDisplay(plain).show(status)
    summary = (
        "1,270 of 6,000 rows done in map(ask); about 1 min 21 s left in this step; 30 rows failed; "
        "27 of 60 tasks reused; 1,000 from the cache, 270 called"
    )
    for text in (plain.getvalue(), drawn(status), text_of(status)):
        assert summary in text
        assert "24 rows: OSError: busy" in text
        assert "6 rows, such as: ValueError: 7" in text


def test_log_repeats_reasons_only_if_one_is_new() -> None:
    plain = io.StringIO()
    display = PlainDisplay(plain, now=count(0, 10).__next__)
    for rows in (1, 2):
        progress = JobProgress(rows_done=rows, reasons=(FailureReason("OSError: busy", rows),))
        display.show(msgspec.structs.replace(status_of(JobState.RUNNING), progress=progress))
    assert "2 rows done" in plain.getvalue()
    assert plain.getvalue().count("busy") == 1


def drawn(*statuses: JobStatus) -> str:
    """Return the live display's text after these statuses."""
    with LiveDisplay(io.StringIO()) as display:
        for status in statuses:
            display.show(status)
        screen = io.StringIO()
        Console(file=screen, width=200).print(display._live.renderable)
    return screen.getvalue()
