"""Following the logs of a job's attempts."""

from pathlib import Path

import pytest

from jobrunner.client.launch.task_output import LINES_MAX, TaskOutput


@pytest.fixture
def log(tmp_path: Path) -> Path:
    (tmp_path / "map/3/0").mkdir(parents=True)
    return tmp_path / "map/3/0/stdout"


def test_each_line_is_shown_once_and_whole(tmp_path: Path, log: Path, capsys: pytest.CaptureFixture[str]) -> None:
    output = TaskOutput(tmp_path, advice="")
    log.write_text("one\ntw")
    output.show_new_lines()
    assert capsys.readouterr() == ("", "[map/3/0] one\n")

    log.write_text("one\n\x1b[1;32mtwo\x1b[0m\x1b\n1%\r100%")
    output.show_new_lines(has_ended=True)
    assert capsys.readouterr() == ("", "[map/3/0] two\\x1b\n[map/3/0] 100%\n")


@pytest.mark.parametrize("text", ["line\n", "x" * 2_000], ids=["lines", "no newline"])
def test_advice_follows_the_limit(tmp_path: Path, log: Path, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    output = TaskOutput(tmp_path, advice="look elsewhere")
    log.write_text(text * 1_000)
    output.show_new_lines()
    output.show_new_lines(has_ended=True)

    *lines, advice = capsys.readouterr().err.splitlines()
    assert len(lines) == LINES_MAX
    assert advice.endswith("look elsewhere")
