"""A program runs its jobs even if its supervisor has closed the standard streams."""

import subprocess
import sys

import pytest

PROGRAM = """
import jobrunner as jr

def doubled(n):
    print("doubling")
    return 2 * n

# The file takes the descriptor of the first closed stream.
with open("result", "w") as result:
    numbers = jr.from_items([21]).map(doubled)
    print(numbers.collect(inline=False, masters=1, slots=1), numbers.collect(inline=True), file=result)
"""


@pytest.mark.parametrize("closed", ["<&- >&- 2>&-", ">&- 2>&-", "2>&-"], ids=["all", "outputs", "stderr"])
@pytest.mark.ci_cases("all")
def test_job_runs_without_standard_streams(closed, tmp_path):
    subprocess.run(["sh", "-c", f'exec "$0" -c "$1" {closed}', sys.executable, PROGRAM], cwd=tmp_path, check=True)
    assert (tmp_path / "result").read_text() == "[42] [42]\n"
