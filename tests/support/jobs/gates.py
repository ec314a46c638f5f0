"""Holding a task until its test is ready for it to continue."""

import time
from pathlib import Path

import jobrunner as jr


def wait_at_gate(gate: Path, waiting: Path) -> None:
    """Wait in a task until the file `gate` exists. The file `waiting` tells the test that a task is held."""
    while not gate.exists():
        waiting.touch()
        jr.task().progress()
        time.sleep(0.02)
