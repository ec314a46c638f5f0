"""Cell output of jobs run in a real notebook kernel."""

from pathlib import Path
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient

CELLS = [
    "from jobrunner import Job, Sum\n"
    "where = dict(input='in.txt', masters=1)\n"
    "def words(line):\n    return [(word, 1 / (word != '<c>')) for word in line.split()]\n"
    "Job(map=words, reduce=Sum()).run(output='good', params={}, **where)",
    "where['input'] = 'bad.txt'\nJob(map=words, reduce=Sum()).run(output='bad', **where)",
]


@pytest.fixture
def outputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[list[Any]]:
    """The outputs of each cell."""
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_CONFIG_DIR", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path / name.lower()))
        (tmp_path / name.lower()).mkdir()
    (tmp_path / "in.txt").write_text("<a> b <a>\n")
    (tmp_path / "bad.txt").write_text("b\nb <c>\n")
    book = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in CELLS])
    resources = {"metadata": {"path": str(tmp_path)}}
    NotebookClient(book, timeout=120, kernel_name="python3", allow_errors=True, resources=resources).execute()
    return [cell.outputs for cell in book.cells]


def test_cells_show_progress_results_and_user_traceback(outputs: list[list[Any]], tmp_path: Path) -> None:
    """Cells must not show master logs, raw result fields or jobrunner's internal frames."""
    good, bad = outputs
    assert [output.output_type for output in good] == ["display_data", "execute_result"], good
    assert good[0].data["text/plain"].startswith("words committed: map 1/1, reduce ")
    assert "<td>&lt;a&gt;</td><td>2.0</td>" in good[1].data["text/html"]
    assert good[1].data["text/plain"].endswith(f"committed, output='{tmp_path}/good')")

    assert [output.output_type for output in bad] == ["display_data", "error"], bad
    text = "\n".join(bad[1].traceback)
    assert "return [(word, 1 / (word != '<c>')) for word in line.split()]" in text
    assert f"it read 'b <c>' of {tmp_path}/bad.txt at byte 2" in text
    assert "jobrunner replay j-" in text and "jobrunner/launch" not in text and "jobrunner/client" not in text
