"""stdin, stdout and stderr that are closed, or that nobody reads: the job's end is what counts."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import TextIO

import pytest

from jobrunner.cli.display import make_display
from jobrunner.cli.present import to_json
from jobrunner.cli.stdio import print_outcome
from jobrunner.protocol.client import JobState
from tests.support.cli_fakes import status_of


@pytest.fixture
def unread() -> TextIO:
    """A pipe whose reader has gone, as of `| head`."""
    reading, writing = os.pipe()
    os.close(reading)
    return os.fdopen(writing, "w")


def test_closed_streams_are_opened_before_anything_takes_their_numbers() -> None:
    """Under a supervisor that closes them, libuv aborted every command that spoke to a cluster, and left its files."""
    code = (
        "import os, sys\n"
        "from jobrunner.cli.stdio import open_closed\n"
        "open_closed()\n"
        "print('to nobody', flush=True)\n"
        "print(sys.stdin.read() == '', os.open(os.devnull, 0) > 2, file=sys.stderr)\n"
    )
    words = ["sh", "-c", 'exec "$0" -c "$1" <&- >&-', sys.executable, code]
    answer = subprocess.run(words, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3])
    assert (answer.stdout, answer.stderr) == ("", "True True\n")


def test_a_log_that_cannot_be_written_changes_no_exit_status() -> None:
    """A master whose disk was full, its log's too, ended with 1 or 120, which say nothing, not with 6."""
    with open("/dev/full", "w") as full:
        words = [sys.executable, "-m", "jobrunner", "master", "--config", "/no/such/cluster.toml", "--id", "0"]
        assert subprocess.run(words, stderr=full, check=False, cwd=Path(__file__).parents[3]).returncode == 2


def test_a_name_that_the_terminal_cannot_show_is_spelt_out() -> None:
    """A committed job ended with status 1 and a UnicodeEncodeError where stdout is not UTF-8."""
    code = "from jobrunner.cli.stdio import escape_unprintable\nescape_unprintable()\nprint('Caf\\u00e9')\n"
    answer = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONIOENCODING": "ascii"},
    )
    assert (
        answer.stdout == "Caf\\xe9\n"
        and json.loads(to_json("Caf\u00e9")) == "Caf\u00e9"
        and to_json("\u00e9").isascii()
    )


def test_a_terminal_that_cannot_move_its_cursor_gets_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """In an editor's shell nothing was shown until the end of the job."""
    ours, theirs = os.openpty()
    with os.fdopen(theirs, "w") as stream:
        monkeypatch.setenv("TERM", "dumb")
        with make_display(stream) as display:
            display.show(status_of(JobState.RUNNING))
    shown = b""
    while b"running: map 1/3" not in shown:
        shown += os.read(ours, 10_000)  # One read may give one line. After the last one it raises OSError.
    os.close(ours)


def test_a_job_does_not_end_with_the_reader_of_its_progress(unread: TextIO) -> None:
    """`jobrunner run ... 2>&1 | head` stopped the cluster in the middle of the job."""
    with make_display(unread) as display:
        for state in (JobState.QUEUED, JobState.RUNNING, JobState.COMMITTED):
            display.show(status_of(state))
    unread.close()


def test_a_result_that_nobody_reads_is_no_failure(unread: TextIO, monkeypatch: pytest.MonkeyPatch) -> None:
    """Exit status 1 says that the job has failed."""
    monkeypatch.setattr(sys, "stdout", unread)
    print_outcome("committed")
    print_outcome("committed")
    unread.close()
