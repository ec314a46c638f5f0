"""Rotation of a log with the real logrotate."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until


def rotate(log: Path, night: int, directives: Sequence[str]) -> None:
    """Rotate a log, and keep three old files. With `dateext`, the night decides the date in the name."""
    program = shutil.which("logrotate", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("needs logrotate")

    with tempfile.NamedTemporaryFile("w") as configuration:
        lines = [f'"{log}" {{', "rotate 3", f"dateformat -202701{night + 1:02}", *directives, "}"]
        print(*lines, sep="\n", file=configuration, flush=True)
        subprocess.run([program, "--force", "--state", os.devnull, configuration.name], check=True)

        def file_time() -> int:
            os.utime(configuration.name)
            return os.stat(configuration.name).st_mtime_ns

        # File times are coarse, and those of different nights must differ.
        rotated_at = file_time()
        wait_until(lambda: file_time() > rotated_at)
