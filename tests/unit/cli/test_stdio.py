"""Closed or broken standard streams must not affect a job's outcome."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, TextIO

import pytest

from jobrunner.cli.output.display import LiveDisplay, make_display
from jobrunner.cli.output.formatting import to_json
from jobrunner.cli.output.stdio import guard_streams, print_outcome, unescaped_stderr
from jobrunner.protocol.client import JobState
from tests.support.fakes.cli import status_of


@pytest.fixture
def unread() -> TextIO:
    """Return a pipe whose read end is closed, as after `| head`."""
    reading, writing = os.pipe()
    os.close(reading)
    return os.fdopen(writing, "w")


def test_closed_standard_streams_are_reopened_at_startup() -> None:
    """Otherwise libuv aborts commands started by a supervisor that closes these streams."""
    code = (
        "import os, sys\n"
        "from jobrunner.support.system.streams import reopen_closed_streams\n"
        "reopen_closed_streams()\n"
        "print('to nobody', flush=True)\n"
        "print(sys.stdin.read() == '', os.open(os.devnull, 0) > 2, file=sys.stderr)\n"
    )
    words = ["sh", "-c", 'exec "$0" -c "$1" <&- >&-', sys.executable, code]
    answer = subprocess.run(words, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3])
    assert (answer.stdout, answer.stderr) == ("", "True True\n")


def test_unwritable_stderr_does_not_change_exit_status() -> None:
    """A master whose disk is full must exit with 6, not 1 or 120, even if its log is on that disk."""
    with open("/dev/full", "w") as full:
        words = [sys.executable, "-m", "jobrunner", "master", "--config", "/no/such/cluster.toml", "--id", "0"]
        assert subprocess.run(words, stderr=full, check=False, cwd=Path(__file__).parents[3]).returncode == 2


def test_unencodable_characters_are_escaped() -> None:
    """A successful job must not fail with UnicodeEncodeError if stdout is not UTF-8."""
    code = "from jobrunner.cli.output.stdio import escape_unprintable\nescape_unprintable()\nprint('Caf\\u00e9')\n"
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


def test_dumb_terminal_gets_plain_progress_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """The live display would show nothing in an editor's shell until the job finished."""
    ours, theirs = os.openpty()
    with os.fdopen(theirs, "w") as stream:
        monkeypatch.setenv("TERM", "dumb")
        with redirect_stderr(stream), make_display() as display:
            display.show(status_of(JobState.RUNNING))
    shown = b""
    while b"running: map 1/3" not in shown:
        # A read may return a single line. Reading past the end raises OSError.
        shown += os.read(ours, 10_000)
    os.close(ours)


@pytest.mark.parametrize("make", [make_display, lambda: LiveDisplay(unescaped_stderr())])
def test_job_survives_broken_progress_pipe(make: Callable[[], Any], unread: TextIO) -> None:
    """`jobrunner run ... 2>&1 | head` must not stop the cluster mid-job, and neither must a closed terminal."""
    with unread, redirect_stderr(unread), redirect_stdout(unread):
        guard_streams()
        with make() as display:
            for state in (JobState.QUEUED, JobState.RUNNING, JobState.COMMITTED):
                display.show(status_of(state))


def test_broken_stdout_pipe_is_not_failure(unread: TextIO, monkeypatch: pytest.MonkeyPatch) -> None:
    """Exit status 1 would mean that the job failed."""
    monkeypatch.setattr(sys, "stdout", unread)
    print_outcome("committed")
    print_outcome("committed")
    unread.close()


def test_controls_are_escaped_on_a_terminal_but_not_in_a_pipe() -> None:
    code = """if True:
        import sys
        from jobrunner.cli.output.stdio import guard_streams, unescaped_output
        guard_streams()
        print("a\\x1b[7m", flush=True)
        for byte in b"\\xc2\\x9b\\n":
            sys.stdout.buffer.write(bytes([byte]))
            sys.stdout.buffer.flush()
        with unescaped_output():
            print("\\x1b[1m")
    """
    command = [sys.executable, "-c", code]
    assert subprocess.check_output(command) == b"a\x1b[7m\n\xc2\x9b\n\x1b[1m\n"
    ours, theirs = os.openpty()
    with open(ours, "rb") as terminal, open(theirs, "wb") as child:
        subprocess.run(command, stdout=child, check=True)
        assert [terminal.readline().strip() for _ in range(3)] == [rb"a\x1b[7m", rb"\u009b", b"\x1b[1m"]
