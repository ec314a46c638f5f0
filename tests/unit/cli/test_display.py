"""The output of `run`: results on stdout, user prints on stderr, and suggested commands that work as printed."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from jobrunner.cli.commands.run import _progress_display
from jobrunner.cli.discovery import ClusterOptions
from jobrunner.cli.output.display import UserOutput
from jobrunner.client.launch.progress import RunStart
from jobrunner.protocol.status import Advice
from tests.support.fakes.cli import invoke
from tests.support.fakes.job_status import STATUS


def test_user_output_is_shown_once_in_complete_lines(tmp_path: Path) -> None:
    """Partial or repeated lines would make print debugging confusing."""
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
    # Polling is rate-limited.
    assert shown == []
    now[0] += 1
    printed.poll()
    assert shown == ["one", "warning"]
    (first / "stdout").write_text("one\ntwo")
    printed.poll(last=True)
    printed.poll(last=True)
    assert shown == ["one", "warning", "two"]


def test_excessive_user_output_is_truncated(tmp_path: Path) -> None:
    """Printing every record of a large input would drown out the progress display."""
    shown: list[str] = []
    (tmp_path / "jobs/j").mkdir(parents=True)
    (tmp_path / "jobs/j/stdout").write_text("x" * 99 + "\n" + "y\n" * 2_000_000)
    UserOutput(tmp_path, shown.append).poll(last=True)
    assert 1 << 20 <= sum(map(len, shown)) < 1.2 * (1 << 20) and "output truncated" in shown[-1]


@pytest.mark.parametrize("more", [["--json"], ["--cluster", "a:1"], ["--dir", "here"], ["--ray"]])
def test_output_is_required_when_result_cannot_be_printed(more: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """--json needs stdout for its object, and other machines cannot see a local temporary directory."""
    monkeypatch.delenv("JOBRUNNER_CLUSTER", raising=False)
    _, errors = invoke("run", "wc.py", "in.txt", *more, status=2)
    assert "--output is required" in errors


def test_suggested_commands_include_cluster_options() -> None:
    """Without them, `jobrunner replay ATTEMPT` would fail with "no cluster" for anyone using --dir."""
    assert ClusterOptions().arguments() == ""
    assert (
        ClusterOptions("a:1", Path("my dir"), Path("t")).arguments() == " --cluster a:1 --dir 'my dir' --token-file t"
    )


def test_run_shows_the_advice_about_idle_slots_once(capsys: pytest.CaptureFixture[str]) -> None:
    advice = (Advice("slow_function", "It is f.", "Wait."), Advice("idle_slots", "Slots are idle.", "Use them."))
    with _progress_display(RunStart(SimpleNamespace(is_printed=False))) as show:
        for version in range(2):
            show(replace(STATUS, version=version, advice=advice))
    errors = capsys.readouterr().err
    assert errors.count("jobrunner: Slots are idle. Use them.") == 1 and "It is f." not in errors
