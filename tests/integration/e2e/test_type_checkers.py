"""mypy finds a user's mistakes in calls of the public API, and accepts the correct calls."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import jobrunner
from tests.support.docs.documentation import ROOT

PROGRAM = """\
import jobrunner as jr

rows = jr.read_csv("a.csv", delimiter=";", types={"zip": "string"}, null_values=["NA"])
rows.sort("zip", descending=True).write_parquet("out", compression="zstd", reducers=2)
rows.to_job("parquet", memory="4GiB", name="rows").run(output="out", inline=True)
length: int = jr.param("length", default=5)

jr.read_csv("a.csv", delimeter=";")  # wrong
jr.read_csv("a.csv", header="yes")  # wrong
jr.read_json("a.jsonl", shema=None)  # wrong
jr.read_parquet("a", colums=["a"])  # wrong
jr.read_text("a", encodng="latin-1")  # wrong
rows.sort("zip", ascending=False)  # wrong
rows.write_csv("out", delimeter=";")  # wrong
rows.to_job(memry="4GiB")  # wrong
jr.Job(map=str.split).run(output="out", reducer=2)  # wrong
jr.nothing  # wrong
name: str = jr.param("length", default=5)  # wrong
"""
WRONG_LINES = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
CHECKERS = [
    pytest.param([sys.executable, "-m", "mypy"], id="mypy"),
    pytest.param(
        ["npx", "--yes", "pyright@1.1.407", "--pythonpath", sys.executable], id="pyright", marks=pytest.mark.extended
    ),
]


@pytest.mark.parametrize("checker", CHECKERS)
def test_checker_reports_exactly_the_mistakes(checker: list[str], tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    printed = subprocess.run([*checker, program], cwd=ROOT, capture_output=True, text=True, check=False).stdout
    reported = re.findall(r"program\.py:(\d+).* error:", printed)
    assert set(map(int, reported)) == WRONG_LINES, printed


def test_completion_offers_only_public_names() -> None:
    assert [name for name in dir(jobrunner) if name not in jobrunner.__all__] == ["__version__"]
