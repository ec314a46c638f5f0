"""Every benchmark at a tiny size, with all of its sides. The first run downloads the other systems."""

import shutil
import subprocess
import sys

import pytest

from benchmarks.runner.catalog import MODULES, benchmark_named
from benchmarks.runner.definition import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1_800)]


def run_tiny(*arguments: str) -> str:
    # tests/conftest.py trusts only its own certificates, which would stop the downloads.
    command = ["env", "-u", "SSL_CERT_FILE", sys.executable, "-m", "benchmarks", "run", "--tiny", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize("name", MODULES)
def test_all_sides_run_and_agree(name: str) -> None:
    sides = benchmark_named(name).sides
    programs = {program for side in sides if side.peer for program in side.peer.programs}
    if not all(map(shutil.which, programs)):
        pytest.skip(f"needs {', '.join(sorted(programs))}")
    assert f"run {name}`: one round" in run_tiny(name)


def test_commit_is_a_side() -> None:
    assert " base |" in run_tiny("tiny", "--base", "HEAD")
