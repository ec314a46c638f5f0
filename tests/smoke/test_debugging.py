"""A breakpoint in a function. It is a smoke test, because the way in which pdb quits depends on Python's version."""

import subprocess
import sys

import pytest

PROGRAM = """
import jobrunner as jr

def look(number):
    if number == 7:
        breakpoint()
    return number

print(jr.from_items(range(200)).map(look, {function_options}).count({run_options}))
"""


@pytest.mark.parametrize(
    ("function_options", "run_options", "message"),
    [
        ("on_error='skip'", "masters=1", "inline=True"),
        ("on_error='skip', timeout=60", "masters=1", "inline=True"),
        ("on_error='skip', retries=1", "inline=True", "the debugger was quit"),
    ],
    ids=["cluster", "isolated", "inline"],
)
def test_quitting_the_debugger_skips_no_record(function_options: str, run_options: str, message: str) -> None:
    program = PROGRAM.format(function_options=function_options, run_options=run_options)
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    assert done.returncode != 0
    assert message in done.stderr
