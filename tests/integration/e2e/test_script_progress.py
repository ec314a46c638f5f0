"""The progress that a script shows in a terminal."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

PROGRAM = """
import os, sys, time
import jobrunner as jr

def invert(number):
    while number == 8 and not os.path.exists("seen"):
        time.sleep(0.05)
    time.sleep(0.15)
    return 1 / number

if __name__ == "__main__":
    jr.configure(masters=1, slots=1)
    jr.from_items([2.5]).map(time.sleep).count(progress=False)
    print("second run", file=sys.stderr)
    print(jr.from_items(range(10)).map(invert, on_error="skip").count(mappers=10))
"""


def test_script_shows_its_progress_unless_told_not_to(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(PROGRAM)
    terminal, device = os.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120"}
    command = [sys.executable, "main.py"]
    shown = b""
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=device) as script:
        os.close(device)
        try:
            while not re.search(rb"8 of 10 rows done in .*; about \d+ s left; 1 row failed", shown):
                shown += os.read(terminal, 10_000)
        finally:
            (tmp_path / "seen").touch()
            with contextlib.suppress(OSError), open(terminal, "rb") as rest:
                rest.read()
        assert script.communicate()[0] == b"9\n"
    assert shown.startswith(b"second run")
