"""Cell output of jobs run in a real notebook kernel."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient

from tests.support.docs.documentation import ROOT

CELLS = [
    "from jobrunner import Job, Sum\n"
    "where = dict(input='in.txt', masters=1)\n"
    "def words(line):\n    return [(word, 1 / (word != '<c>')) for word in line.split()]\n"
    "Job(map=words, reduce=Sum()).run(output='good', params={}, **where)",
    "where['input'] = 'bad.txt'\nJob(map=words, reduce=Sum()).run(output='bad', **where)",
    "import logging, warnings\n"
    "import jobrunner as jr\n"
    "log = logging.getLogger('mine')\n"
    "log.setLevel('INFO')\n"
    "def look(number):\n"
    "    print('printed', number)\n"
    "    log.info('logged %s', number)\n"
    "    logging.getLogger('library').setLevel('DEBUG')\n"
    "    logging.getLogger('library').debug('noise')\n"
    "    warnings.warn(f'warned {number}')\n"
    "    return number\n"
    "numbers = jr.from_items([7])\n"
    "rows = numbers.map(look).collect(masters=1, progress=False)",
    "from loguru import logger\nnumbers.map(lambda number: logger.info(number)).collect(masters=1)",
    "import sqlite3\nconfig = {'database': sqlite3.connect(':memory:')}\nconfig['database']",
    "numbers.map(lambda number: len(config)).collect(masters=1)",
    "%run script.py\n%run script.py",
    # Interrupts the kernel once, when the progress is first updated.
    "import signal, time\n"
    "publisher = get_ipython().display_pub\n"
    "def interrupt(message):\n"
    "    if message['msg_type'] == 'update_display_data':\n"
    "        publisher.unregister_hook(interrupt)\n"
    "        signal.raise_signal(signal.SIGINT)\n"
    "    return message\n"
    "publisher.register_hook(interrupt)\n"
    "numbers.map(lambda number: time.sleep(600)).collect(masters=1)",
]

SCRIPT = """
import jobrunner as jr

if __name__ == "__main__":
    print(jr.from_items([1]).map(lambda number: number + 1).collect(inline=True))
"""

FROZEN_TEST = """
import datetime

import freezegun
import jobrunner as jr

items = [{"day": datetime.date(2020, 1, day), "at": datetime.datetime(2020, 1, day)} for day in (1, 2, 2)]
reused = jr.from_items(items)
reused.count(inline=True)
with freezegun.freeze_time("2020-01-02"):
    assert reused.collect(inline=True) == items
    for schema in (None, {"day": "date32", "at": "timestamp[us]"}):
        is_today = (jr.col("day") == datetime.date.today()) & (jr.col("at") <= datetime.datetime.now())
        counts = jr.from_items(items, schema=schema).filter(is_today).groupby("day").aggregate(n=jr.Count())
        assert counts.collect(inline=True) == [{"day": datetime.date(2020, 1, 2), "n": 2}]
"""


@pytest.fixture(autouse=True)
def own_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_CONFIG_DIR", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path / name.lower()))
        (tmp_path / name.lower()).mkdir()


@pytest.fixture
def outputs(tmp_path: Path) -> list[list[Any]]:
    """The outputs of each cell."""
    (tmp_path / "in.txt").write_text("<a> b <a>\n")
    (tmp_path / "bad.txt").write_text("b\nb <c>\n")
    (tmp_path / "script.py").write_text(SCRIPT)
    book = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in CELLS])
    resources = {"metadata": {"path": str(tmp_path)}}
    NotebookClient(book, timeout=120, kernel_name="python3", allow_errors=True, resources=resources).execute()
    return [cell.outputs for cell in book.cells]


def test_cells_show_progress_results_and_user_traceback(outputs: list[list[Any]], tmp_path: Path) -> None:
    """Cells must not show master logs, raw result fields or jobrunner's internal frames."""
    good, bad, printed, refused, _, refused_after_display, rerun, interrupted = outputs
    assert [output.output_type for output in good] == ["display_data", "execute_result"], good
    assert good[0].data["text/plain"].startswith("words committed: map 1/1, reduce ")
    assert re.search(r'0:\d\d:\d\d elapsed, <a href="http://\S+/\?job=j-\w+#t=', good[0].data["text/html"])
    assert "<td>&lt;a&gt;</td><td>2.0</td>" in good[1].data["text/html"]
    assert good[1].data["text/plain"].endswith(f"committed, output='{tmp_path}/good')")

    assert [output.output_type for output in bad] == ["display_data", "error"], bad
    text = "\n".join(bad[1].traceback)
    assert "return [(word, 1 / (word != '<c>')) for word in line.split()]" in text
    assert f"it read 'b <c>' of {tmp_path}/bad.txt at byte 2" in text
    assert (
        "jobrunner replay j-" in text
        and "jobrunner/client/launch" not in text
        and "jobrunner/client/remote" not in text
    )

    assert {output.name for output in printed} == {"stderr"}
    shown = "".join(output.text for output in printed)
    assert [shown.count(line) for line in ("printed 7", "logged 7", "warned 7", "noise")] == [1, 1, 1, 0]

    (error,) = refused
    assert error.evalue.startswith("global 'logger' of __main__ cannot be sent")
    (error,) = refused_after_display
    assert error.evalue.startswith("global 'config' of __main__ cannot be sent")
    assert "".join(output.text for output in rerun) == "[2]\n[2]\n"

    assert interrupted[0].data["text/html"].startswith("Interrupted")
    assert interrupted[-1].ename == "KeyboardInterrupt"


def test_dates_are_constants_while_time_is_frozen() -> None:
    subprocess.run([sys.executable, "-c", FROZEN_TEST], check=True)


def test_example_notebook_runs(tmp_path: Path) -> None:
    book = nbformat.read(ROOT / "examples/explore_sales.ipynb", as_version=4)
    cells = [cell for cell in book.cells if cell.cell_type == "code"]
    assert not any(cell.outputs for cell in cells), "clear the outputs before you commit the notebook"
    (tmp_path / "data").symlink_to(ROOT / "examples/data")
    NotebookClient(book, timeout=120, coalesce_streams=True, resources={"metadata": {"path": str(tmp_path)}}).execute()

    preview, schema, pivot, plan, written, one_day = (cell.outputs[-1] for cell in cells)
    assert "<td>1250</td>" in preview.data["text/html"]
    assert "size: string" in schema.data["text/plain"]
    shops = [line.split() for line in pivot.data["text/plain"].splitlines()[2:]]
    assert shops == [["north", "2250.0", "399.0"], ["south", "NaN", "2130.0"], ["west", "2100.0", "NaN"]]
    assert "read_csv" in plan.text
    assert "committed" in written.data["text/plain"]
    sales = [line.split() for line in one_day.text.splitlines()[3:]]
    assert sales == [["2026-12-16", "north", "1000"], ["2026-12-16", "south", "780"]]


def test_cache_notices_a_redefined_function_but_not_a_repeated_cell(tmp_path: Path) -> None:
    define = "def ask(text):\n    return 'Label ' + text"
    run = "print(jr.from_items(['a', 'b']).map(ask, cache='answers').write_text('out', **how).report.cache_calls)"
    cells = ["import jobrunner as jr\nhow = dict(masters=1, mode='overwrite', progress=False)", define, run]
    cells += [define, run, define.replace("Label", "Judge"), run]
    book = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, cells)))
    resources = {"metadata": {"path": str(tmp_path)}}
    NotebookClient(book, timeout=120, kernel_name="python3", allow_errors=True, resources=resources).execute()

    first, second, edited = (cell.outputs[-1] for cell in book.cells[2::2])
    assert (first.text, second.text) == ("2\n", "0\n")
    assert "the function ask" in edited.evalue and "keep_answers=" in edited.evalue
