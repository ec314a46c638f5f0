"""What `run` shows: the result on stdout, what functions print on stderr, and commands that work as printed."""

from pathlib import Path

import pytest

from jobrunner.cli.connect import ClusterOptions
from jobrunner.cli.display import UserOutput
from tests.support.cli_fakes import invoke


def test_lines_that_functions_print_are_shown_once_and_whole(tmp_path: Path) -> None:
    """Half a line, or the same again at each look, would be no help to whoever prints to understand a job."""
    shown: list[str] = []
    now = [10.0]
    printed = UserOutput(tmp_path, shown.append, lambda: now[0])
    printed.poll()
    first, second = tmp_path / "jobs/j/logs/map/0/0", tmp_path / "jobs/j/logs/map/1/0"
    for directory in (first, second):
        directory.mkdir(parents=True)
    (first / "stdout").write_text("one\ntw")
    (second / "stderr").write_text("warning\n")
    (second / "traceback").write_text("not printed\n")
    printed.poll()
    assert shown == []  # Not at every change of a job with thousands of tasks.
    now[0] += 1
    printed.poll()
    assert shown == ["one", "warning"]
    (first / "stdout").write_text("one\ntwo")
    printed.poll(last=True)
    printed.poll(last=True)
    assert shown == ["one", "warning", "two"]


def test_a_job_that_prints_without_end_does_not_flood_the_terminal(tmp_path: Path) -> None:
    """A print for each record of a large input would hide how the job goes."""
    shown: list[str] = []
    (tmp_path / "jobs/j").mkdir(parents=True)
    (tmp_path / "jobs/j/stdout").write_text("x" * 99 + "\n" + "y\n" * 2_000_000)
    UserOutput(tmp_path, shown.append).poll(last=True)
    assert 1 << 20 <= sum(map(len, shown)) < 1.2 * (1 << 20) and "output truncated" in shown[-1]


@pytest.mark.parametrize("more", [["--json"], ["--cluster", "a:1"], ["--dir", "here"], ["--ray"]])
def test_a_result_is_printed_only_where_it_can_be(more: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """--json prints an object to stdout, and other machines do not see a temporary directory of this one."""
    monkeypatch.delenv("JOBRUNNER_CLUSTER", raising=False)
    _, errors = invoke("run", "wc.py", "in.txt", *more, status=2)
    assert "--output: found none, allowed" in errors


def test_proposed_commands_name_the_cluster() -> None:
    """`jobrunner replay ATTEMPT` alone ended in "no cluster" for everybody who had said --dir."""
    assert ClusterOptions().arguments() == ""
    assert (
        ClusterOptions("a:1", Path("my dir"), Path("t")).arguments() == " --cluster a:1 --dir 'my dir' --token-file t"
    )
