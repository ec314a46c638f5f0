"""CLI output and exit statuses, tested against an in-memory cluster."""

import errno
import json
import re
import time
from pathlib import Path

import msgspec
import pytest
from typer.main import get_command

from jobrunner.cli.app import make_app
from jobrunner.cli.commands.logs import LogPrinter
from jobrunner.engine.planner.plan import decode_plan
from jobrunner.protocol.client import JobState, KillJob, ListJobs, SubmitJob
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.status import ExternalLockStatus
from jobrunner.support.errors import ClusterUnavailable, Denied, OutcomeUnknown, StorageFailed
from jobrunner.support.ids import AttemptId, job_id_from_number
from tests.support.commits.commit_fixtures import make_commit, prepare, run_job
from tests.support.fakes.cli import JOB, FakeMasters, client_over, failed_attempt, invoke, masters, status_of

__all__ = ["masters"]  # Fixtures.


def test_submit_prints_only_job_id(masters: FakeMasters) -> None:
    """Scripts rely on `JOB=$(jobrunner submit ...)`."""
    out, _ = invoke("submit", "wordcount.py", "in.txt", "--output", "out")
    (job,) = masters.jobs
    assert out == f"{job}\n"


def test_arguments_of_a_command_do_not_travel(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = ["submit", "wordcount.py", "in.txt", "--output", "out"]
    monkeypatch.setattr("sys.argv", ["jobrunner", *arguments])
    invoke(*arguments)
    (job,) = (message for message in masters.received if isinstance(message, SubmitJob))
    assert not decode_plan(masters.blobs[job.plan]).large_blobs


def test_submit_forwards_every_argument(masters: FakeMasters) -> None:
    """A dropped argument would only show up as wrong output."""
    invoke(
        *("submit", "wordcount.py", "in.txt", "--input", "wordcount.py", "--output", "out", "--reducers", "7"),
        *("--param", "a=b=c", "--job-id", "night 5", "--set", "input.split_bytes=1"),
    )
    (job,) = (message for message in masters.received if isinstance(message, SubmitJob))
    assert (job.key.text, job.name, job.stages[1].tasks) == ("night 5", "wordcount", 7)


def test_run_json_prints_only_one_object_to_stdout(masters: FakeMasters) -> None:
    """Consumers parse all of stdout as JSON."""
    out, err = invoke("run", "wordcount.py", "in.txt", "--output", "out", "--json")
    assert json.loads(out)["state"] == "committed"
    assert "-> " in err


def test_run_without_json_prints_output_location(masters: FakeMasters) -> None:
    """Users look for it on the last line."""
    out, _ = invoke("run", "wordcount.py", "in.txt", "--output", "out")
    assert "committed in 2.5 s" in out and len(out.splitlines()) == 1


def test_failed_job_prints_user_traceback_and_one_line_error(masters: FakeMasters) -> None:
    """The exit status is 1, and the JSON object is still printed."""
    masters.states = [JobState.FAILED]
    out, err = invoke("run", "wordcount.py", "in.txt", "--output", "out", "--json", status=1)
    assert json.loads(out)["error"]["kind"] == "exception"
    assert err.index("line 3, in words") < err.index("jobrunner: job ")
    assert "it read /data/in.txt at byte 42" in err


def test_killed_job_exits_with_status_4(masters: FakeMasters) -> None:
    """Schedulers need to distinguish a kill from a failure."""
    masters.jobs[JOB] = status_of(JobState.KILLED)
    out, err = invoke("wait", JOB, "--json", status=4)
    assert json.loads(out)["state"] == "killed" and "was killed" in err


def test_wait_times_out(masters: FakeMasters) -> None:
    """The job keeps running, and the message suggests what to do next."""
    masters.states = [JobState.RUNNING]
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    _, err = invoke("wait", JOB, "--timeout", "0.01", status=3)
    assert f"jobrunner kill {JOB}" in err
    invoke("wait", JOB, "--timeout", "-1", status=2)


def test_status_and_jobs_print_json_objects(masters: FakeMasters) -> None:
    """`status`, `wait` and `run` print the same object; `jobs` prints a list of them under one key."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED)
    status = json.loads(invoke("status", JOB, "--json")[0])
    assert json.loads(invoke("jobs", "--json")[0]) == {"jobs": [status], "next": None}
    assert json.loads(invoke("wait", JOB, "--json")[0]) == status
    assert "committed" in invoke("status", JOB)[0] and JOB in invoke("jobs")[0]
    assert json.loads(invoke("cluster", "status", "--json")[0])["epoch"] == 4


def test_killing_finished_job_succeeds(masters: FakeMasters) -> None:
    """Cleanup scripts call `kill` unconditionally."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED)
    assert "committed" in invoke("kill", JOB)[1]
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    assert invoke("kill", JOB) == ("", "")


@pytest.mark.parametrize(("lock", "says"), [("held", "too late"), ("waiting", "will end as killed")])
def test_kill_of_committing_job_fails_only_if_lock_is_held(masters: FakeMasters, lock: str, says: str) -> None:
    """Otherwise the user would wait for output that never appears."""
    masters.jobs[JOB] = msgspec.structs.replace(
        status_of(JobState.COMMITTING), lock=ExternalLockStatus("", "", lock, "")
    )
    assert says in invoke("kill", JOB)[1]


def test_unknown_job_is_usage_error(masters: FakeMasters) -> None:
    """Every command that takes a job exits with status 2."""
    for command in ("wait", "status", "kill", "logs"):
        masters.attempts = []
        if command != "logs":
            assert "no job" in invoke(command, JOB, status=2)[1]
        assert "not a job id" in invoke(command, "x", status=2)[1]
        assert invoke(command, "j-x", status=2)[1] == "jobrunner: no job j-x\n"


def test_job_id_accepts_only_unique_prefix(masters: FakeMasters) -> None:
    """Full ids are 28 characters long, but guessing at an ambiguous prefix could kill the wrong job."""
    other = job_id_from_number(78)
    for job in (JOB, other):
        masters.jobs[job] = status_of(JobState.COMMITTED, job=job)
    assert JOB in invoke("status", JOB[:-1] + JOB[-1].upper())[0]
    _, err = invoke("kill", JOB[:-1], status=2)
    assert JOB in err and other in err and not any(isinstance(message, KillJob) for message in masters.received)
    del masters.jobs[other]
    for command in ("status", "wait", "kill", "logs", "history"):
        invoke(command, JOB[:9])
    masters.attempts = [failed_attempt()]
    assert "Traceback: x" in invoke("logs", f"{JOB[:9]}/map/1/3")[0]


def test_jobs_sends_filters_to_masters(masters: FakeMasters) -> None:
    """Filtering on the masters avoids transferring thousands of jobs."""
    invoke("jobs", "--user", "ann", "--name", "etl-*", "--state", "Running", "--state", "queued", "--day", "2026-11-22")
    (asked,) = (message for message in masters.received if isinstance(message, ListJobs))
    day_ms = 86_400_000
    assert asked == ListJobs(
        user="ann", name="etl-*", states=(JobState.RUNNING, JobState.QUEUED), since_ms=asked.since_ms,
        until_ms=asked.since_ms + day_ms,
    )  # fmt: skip
    assert asked.since_ms == 1_795_305_600_000
    for wrong in (("--state", "busy"), ("--since", "soon"), ("--day", "monday"), ("--day", "today", "--since", "1h")):
        assert invoke("jobs", *wrong, status=2)[1].startswith(
            f"jobrunner: {wrong[0] if len(wrong) == 2 else '--since'}"
        )


def test_recorded_command_masks_secrets(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command is stored permanently and shown by `status`. The job's functions still get the real value."""
    words = ["submit", "wordcount.py", "in.txt", "--output", "out", "--param", "api_key=hunter2", "--param", "n=4"]
    monkeypatch.setattr("sys.argv", ["/usr/bin/jobrunner", *words])
    invoke(*words)
    (submit,) = (message for message in masters.received if isinstance(message, SubmitJob))
    assert submit.params == {"api_key": "***", "n": "4"}
    assert submit.command == "jobrunner submit wordcount.py in.txt --output out --param 'api_key=***' --param n=4"
    assert decode_plan(masters.blobs[submit.plan]).params == {"api_key": "hunter2", "n": "4"}


@pytest.mark.parametrize(
    ("error", "status"),
    [(ClusterUnavailable("nobody"), 3), (OutcomeUnknown("perhaps"), 3), (Denied("no"), 2), (StorageFailed("disk"), 6)],
)
def test_cluster_error_prints_one_line_and_sets_exit_status(
    masters: FakeMasters, error: Exception, status: int
) -> None:
    """Exit statuses are a public contract, and an internal traceback does not help users."""
    masters.fail_submit = error
    out, err = invoke("submit", "wordcount.py", "in.txt", "--output", "out", status=status)
    assert out == "" and len(err.splitlines()) == 1 and err.startswith(f"jobrunner: {error}")


@pytest.mark.long
def test_invalid_arguments_print_one_line_and_submit_nothing(masters: FakeMasters) -> None:
    """The exit status is 2, and the message gives the key, the value and the allowed values."""
    good = ["submit", "wordcount.py", "in.txt", "--output", "out"]
    for words, line in (
        ([*good, "--reducers", "0"], "--reducers must be at least 1"),
        ([*good, "--mode", "append"], "--mode append needs a Delta"),
        ([*good, "--param", "x"], "--param must have the form NAME=VALUE, not 'x'"),
        ([*good, "--job-id", ""], "--job-id must be text of 1 to 200"),
        (["submit", "wordcount.py", "--output", "out"], "the job has no input"),
        (["submit", "wordcount.py", "no1", "no2", "--output", "out"], "no1"),
        (["submit", "wordcount.py", "in.txt", "--output", "in.txt"], "in.txt"),
        (
            ["run", "wordcount.py", "in.txt", "--output", "out", "--masters", "3"],
            "cannot be combined with --masters",
        ),
        # Invalid address, or Ray is not installed.
        (["cluster", "up", "--ray", "nowhere"], "jobrunner: Ray"),
        (["cluster", "up", "--slots", "0"], "--slots must be at least 1, not 0"),
        (["cluster", "down", "--dir", "none"], "no cluster directory 'none'"),
        (["master", "--config", "none", "--id", "0"], "no file 'none'"),
        (["verify", "none"], "'none' is neither the output"),
        *(
            ([command, "s3://u:secret@b/x"], "OUTPUT: s3://u:***@b/x contains a password")
            for command in ("verify", "gc", "recover")
        ),
    ):
        _, err = invoke(*words, status=2)
        assert line in err and len(err.splitlines()) == 1, err

    assert masters.jobs == {}


def test_click_errors_exit_with_status_2(masters: FakeMasters) -> None:
    """This covers misspelled options and commands."""
    for words in (["run"], ["frobnicate"], ["run", "x.py", "--outptu", "y"], ["submit", "x", "--reducers", "many"]):
        invoke(*words, status=2)


def test_interrupted_wait_leaves_job_running_and_prints_hint(
    masters: FakeMasters, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C exits with status 130 without killing the job."""
    from jobrunner.cli.output import display

    def interrupt(self: object, status: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(display.PlainDisplay, "show", interrupt)
    masters.states = [JobState.RUNNING]
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    _, err = invoke("wait", JOB, status=130)
    assert f"jobrunner wait {JOB}" in err
    assert masters.jobs[JOB].state is JobState.RUNNING


def test_logs_fall_back_to_cluster_directory(masters: FakeMasters, tmp_path: Path) -> None:
    """A failed attempt's logs must outlive its worker."""
    masters.attempts = [failed_attempt(worker="127.0.0.1:1")]
    place = tmp_path / "jobs" / JOB / "logs" / "map" / "1" / "3"
    place.mkdir(parents=True)
    (place / "stdout").write_text("printed\n")
    (place / "traceback").write_text("Traceback: boo\n")
    out, _ = invoke("logs", JOB, "--failed")
    assert out == (
        f"==> {JOB}/map/1/3 stdout (exception) <==\nprinted\n\n"
        f"==> {JOB}/map/1/3 traceback (exception) <==\nTraceback: x\n"
    )


def test_identical_tracebacks_are_printed_once(masters: FakeMasters) -> None:
    """A single bug can fail hundreds of tasks with the same traceback."""
    first = failed_attempt()
    others = [msgspec.structs.replace(first, attempt=AttemptId(JOB, first.attempt.stage, 7, n)) for n in range(12)]
    other = msgspec.structs.replace(first, attempt=AttemptId(JOB, first.attempt.stage, 8, 0), traceback="Traceback: y")
    masters.attempts = [first, *others, other]
    out, _ = invoke("logs", JOB, "--failed")
    assert out.count("Traceback: x") == out.count("Traceback: y") == 1
    assert f"{JOB}/map/1/3, {JOB}/map/7/0, " in out and " and 3 more traceback (exception)" in out


def test_logs_fall_back_to_tail_on_masters(masters: FakeMasters) -> None:
    """The worker and the cluster directory may both be unreachable."""
    masters.attempts = [failed_attempt()]
    out, _ = invoke("logs", f"{JOB}/map/1/3")
    assert "the tail\n" in out and "Traceback: x" in out
    assert "no such attempt" in invoke("logs", f"{JOB}/map/1/4")[1]


def test_duplicate_master_address_is_rejected() -> None:
    """Otherwise the error would only surface when the second master fails to start."""
    _, err = invoke("cluster", "init", "made", "--address", "127.0.0.1:7100", "--address", "127.0.0.1:7100", status=2)
    assert err.startswith("jobrunner: --address must be different for each master, but is 127.0.0.1:7100, 127.0")


def test_os_error_prints_one_line(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, `jobrunner jobs > file` on a full disk must not print a traceback."""

    def full(*_: object, **__: object) -> str:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("jobrunner.cli.commands.jobs.jobs_text", full)
    # CliRunner's stdout has no fd.
    monkeypatch.setattr("jobrunner.cli.app.redirect_to_devnull", lambda _: None)
    assert invoke("jobs", status=2) == ("", "jobrunner: [Errno 28] No space left on device: '<stdout>'\n")


def test_version_failpoints_and_help() -> None:
    """--failpoints lists the names that JOBRUNNER_FAILPOINTS accepts."""
    from jobrunner.support.failpoints import NAMES

    assert invoke("--version")[0].startswith("jobrunner 0.")
    assert {line.split()[0] for line in invoke("--failpoints")[0].splitlines()} == set(NAMES)
    assert "Examples:" in invoke("--help")[0] and "Exit status:" in invoke("--help")[0]


def help_sections(*command: str) -> dict[str, list[str]]:
    """Return the first word of each entry, by section."""
    sections = re.findall(r"^(\w.*):\n((?: .*\n)+)", invoke(*command, "--help")[0], re.MULTILINE)
    return {title: re.findall(r"^  ([\w-]+)", body, re.MULTILINE) for title, body in sections}


def test_help_lists_every_command_in_a_section() -> None:
    *sections, _ = help_sections().values()
    assert sections[0][:3] == ["run", "submit", "wait"]
    assert sorted(name for names in sections for name in names) == sorted(get_command(make_app()).commands)


@pytest.mark.parametrize("command", ["run", "submit"])
def test_help_starts_with_the_everyday_options(command: str) -> None:
    """A new option belongs in a section of cli/help.py."""
    sections = help_sections(command)
    assert list(sections)[:2] == ["Arguments", "Everyday options"]
    assert sections["Everyday options"][0] == "--output"
    assert sections["Other options"] == ["--name", "--config", "--set", "-h"]


def test_every_command_has_example_and_short_summary() -> None:
    """Most users read only the command list and the example."""
    groups, seen = [((), get_command(make_app()))], 0
    while groups:
        path, group = groups.pop()
        for name, command in group.commands.items():
            text = command.get_short_help_str(limit=66)
            assert not text.endswith("..."), f"{(*path, name)}: {text}"
            assert "Example" in command.help or "Choosing a command" in command.help, (*path, name)
            groups += [((*path, name), command)] if hasattr(command, "commands") else []
            seen += 1
    assert seen > 35


def test_since_takes_an_age_or_a_time_in_utc(masters: FakeMasters) -> None:
    before = time.time()
    for since in ("2h", "2026-11-22", "2026-11-22T01:00+01:00"):
        invoke("jobs", "--since", since)
    age, *times = (message.since_ms for message in masters.received)
    assert before - 1 <= age / 1000 + 7200 <= time.time() + 1
    assert times == [1_795_305_600_000] * 2


def test_logs_are_followed_until_the_job_ends_and_printed_once(masters: FakeMasters) -> None:
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    masters.attempts = [failed_attempt()]
    out, _ = invoke("logs", f"{JOB}/map/1", "--follow")
    assert out.count("the tail") == out.count("Traceback: x") == 1


def test_drain_reports_the_remaining_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.cli.commands.workers.open_client", lambda _: client_over(FakeMasters()))
    left = DrainStatus(draining=True, running=2, needed=5, drained=False)
    monkeypatch.setattr("jobrunner.Client.drain_worker", lambda *_, **__: left)
    assert "2 attempts running, 5 of its map outputs" in invoke("workers", "drain", "0")[0]
    assert "not drained" in invoke("workers", "drain", "0", "--wait", "0", status=3)[1]


def test_gc_spares_running_jobs(masters: FakeMasters, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.cli.commands.outputs.locate", lambda _: None)
    monkeypatch.setattr("jobrunner.cli.commands.outputs.open_client", lambda _: client_over(masters))
    monkeypatch.setattr("jobrunner.cli.commands.outputs._gc_finished_work", lambda *_, **__: None)
    running, dead = (make_commit(tmp_path / "out", number) for number in (77, 78))
    prepare(running)
    prepare(dead)
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    assert "still running" in invoke("gc", "out", "--delete", "--yes")[0]
    assert Path(running.paths.staging).exists() and not Path(dead.paths.staging).exists()


def test_verify_and_recover_report_as_json(tmp_path: Path) -> None:
    output = str(tmp_path / "out")
    run_job(make_commit(output))
    prepare(make_commit(output, 77))
    report = json.loads(invoke("verify", output, "--json")[0])
    assert (report["ok"], report["parts"], report["problems"]) == (True, 2, [])
    (job,) = json.loads(invoke("recover", output, "--json")[0])["jobs"]
    assert "COMMIT.json" in job.pop("detail")
    assert job == {"job": JOB, "output": output, "outcome": "undecided"}
    assert "No such file" in invoke("recover", f"{tmp_path}/absent/out", status=2)[1]


def test_cluster_before_a_subcommand_is_refused(masters: FakeMasters) -> None:
    """Ignoring the option would release the lock on the default cluster."""
    _, error = invoke("locks", "--dir", "other", "release", "orders", "--reason", "it hangs", status=2)
    assert "after `release`" in error and not masters.received


def test_log_is_printed_unchanged_wherever_its_chunks_end(capsys: pytest.CaptureFixture[str]) -> None:
    printer = LogPrinter()
    for byte in "5 €\nunfinished".encode():
        printer.write(failed_attempt(), "stdout", bytes([byte]))
    printer.write(failed_attempt(), "stderr", b"other\n")
    assert "<==\n5 €\nunfinished\n\n==>" in capsys.readouterr().out
