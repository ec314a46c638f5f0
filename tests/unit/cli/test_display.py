"""The output of `run`: results on stdout, advice on stderr, and suggested commands that work as printed."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from jobrunner.cli.commands.run import _progress_display
from jobrunner.cli.discovery import ClusterOptions
from jobrunner.client.launch.progress import RunStart
from jobrunner.protocol.status import Advice
from tests.support.fakes.cli import invoke
from tests.support.fakes.job_status import STATUS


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
