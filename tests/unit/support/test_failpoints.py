"""Failpoints: parsing, counting, and each action."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.support import failpoints
from jobrunner.support.errors import SpecError, StorageFailed
from jobrunner.support.failpoints import NAMES, arm, failpoint, parse


@pytest.fixture(autouse=True)
def _disarm() -> Iterator[None]:
    yield
    arm("")


def test_failpoint_list_is_parsed() -> None:
    """Tests arm several failpoints with one variable."""
    armed = parse(" map.start=kill , reduce.start=error:3,commit.move.one=pause:12,")
    assert {name: (point.action, point.nth) for name, point in armed.items()} == {
        "map.start": ("kill", 1),
        "reduce.start": ("error", 3),
        "commit.move.one": ("pause", 12),
    }
    assert parse("") == {}


@pytest.mark.parametrize(
    "text",
    ["map.start", "map.start=", "map.start=explode", "map.start=kill:", "map.start=kill:0", "map.start=kill:x",
     "map.start=kill:-1", "map.start=kill:1:2", "map.start=kill:²"],
)  # fmt: skip
def test_error_names_invalid_action_or_count(text: str) -> None:
    """A failpoint that never fires would let a crash test pass without a crash."""
    with pytest.raises(SpecError, match=r"name=kill\|pause\|error") as caught:
        parse(text)
    assert text in str(caught.value)


def test_misspelled_name_is_rejected() -> None:
    """A nonexistent failpoint would never fire."""
    with pytest.raises(SpecError, match=r"no failpoint 'map\.begin'"):
        parse("map.begin=kill")


def test_error_action_raises_only_on_nth_hit() -> None:
    """A step that is retried after the failure must succeed."""
    arm("map.start=error:2")
    failpoint("map.start")
    failpoint("reduce.start")
    with pytest.raises(StorageFailed, match=r"map\.start") as caught:
        failpoint("map.start")
    assert caught.value.fields == {"failpoint": "map.start"}
    failpoint("map.start")


def test_undeclared_name_asserts_even_when_unarmed() -> None:
    """`jobrunner --failpoints` lists only declared names, and an undeclared one could never be armed."""
    with pytest.raises(AssertionError):
        failpoint("map.begin")


def test_environment_is_read_on_first_hit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Processes are armed externally, through their environment."""
    monkeypatch.setenv("JOBRUNNER_FAILPOINTS", "map.start=error")
    monkeypatch.setattr(failpoints, "_armed", None)
    with pytest.raises(StorageFailed):
        failpoint("map.start")


def test_file_triggers_once_in_first_process_to_hit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A step that killed every process would never complete. Files are also the only way to arm a running process."""
    monkeypatch.setenv("JOBRUNNER_FAILPOINTS_DIR", str(tmp_path))
    monkeypatch.setattr(failpoints, "_armed", None)
    failpoint("map.start")
    (tmp_path / "map.start").write_text("error\n")
    failpoint("reduce.start")
    with pytest.raises(StorageFailed):
        failpoint("map.start")
    assert [path.name for path in tmp_path.iterdir()] == [f"map.start.{os.getpid()}"]
    failpoint("map.start")
    (tmp_path / "map.start").write_text("explode")
    with pytest.raises(SpecError):
        failpoint("map.start")


def test_file_with_pid_arms_only_that_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a test that targets the leader could hit a follower that reaches the failpoint first."""
    monkeypatch.setenv("JOBRUNNER_FAILPOINTS_DIR", str(tmp_path))
    monkeypatch.setattr(failpoints, "_armed", None)
    (tmp_path / f"map.start@{os.getpid() + 1}").write_text("error")
    failpoint("map.start")
    (tmp_path / f"map.start@{os.getpid()}").write_text("error")
    with pytest.raises(StorageFailed):
        failpoint("map.start")
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        f"map.start.{os.getpid()}", f"map.start@{os.getpid() + 1}",
    ]  # fmt: skip


@pytest.mark.parametrize(("action", "number"), [("kill", signal.SIGKILL), ("pause", signal.SIGSTOP)])
def test_kill_and_pause_signal_current_process(action: str, number: signal.Signals) -> None:
    """A clean exit or a sleep would not simulate a crash or a frozen machine."""
    child = os.fork()
    if child == 0:
        arm(f"map.start={action}")
        failpoint("map.start")
        os._exit(0)
    _, status = os.waitpid(child, os.WUNTRACED)
    if action == "pause":
        assert os.WIFSTOPPED(status) and os.WSTOPSIG(status) == number
        os.kill(child, signal.SIGCONT)
        _, status = os.waitpid(child, 0)
        assert os.WIFEXITED(status) and os.WEXITSTATUS(status) == 0
    else:
        assert os.WIFSIGNALED(status) and os.WTERMSIG(status) == number


def test_every_description_names_process_and_location() -> None:
    """Users choose failpoints from this list."""
    for name, where in NAMES.items():
        assert name == name.strip().lower() and where.split(": ")[0] in ("client", "master", "worker", "slot")
