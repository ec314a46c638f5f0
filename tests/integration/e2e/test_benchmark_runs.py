"""Every benchmark at a tiny size, with all of its sides. The first run downloads the other systems."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from benchmarks.runner.catalog import MODULES, benchmark_named
from benchmarks.runner.definition import ROOT
from jobrunner.testing.local import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1_800)]

# tests/conftest.py trusts only its own certificates, which would stop the downloads.
RUN_TINY = ["env", "-u", "SSL_CERT_FILE", sys.executable, "-m", "benchmarks", "run", "--tiny"]


def run_tiny(*arguments: str) -> str:
    result = subprocess.run([*RUN_TINY, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def require_programs(name: str) -> None:
    sides = benchmark_named(name).sides
    programs = {program for side in sides if side.peer for program in side.peer.programs}
    if not all(map(shutil.which, programs)):
        pytest.skip(f"needs {', '.join(sorted(programs))}")


def cells_of(side: str, tables: str) -> list[list[str]]:
    """Return a side's cells in each table."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in tables.splitlines()]
    return [row[1:] for row in rows if row[:1] == [side]]


@pytest.mark.parametrize("name", [name for name in MODULES if name != "faults"])
def test_all_sides_run_and_agree(name: str) -> None:
    require_programs(name)
    assert f"run {name}`: one round" in run_tiny(name)


def test_faults_cost_jobrunner_what_the_readme_says() -> None:
    tables = run_tiny("faults", "--sides", "jobrunner-cluster")

    views, repeats = cells_of("jobrunner", tables)
    assert views == ["new", "old", "old", "old", "nothing"]
    # Apart from a worker's own output, only one of eight tasks in a stage is lost.
    assert all(int(cell.removesuffix("%")) <= 13 for cell in repeats[1:]), repeats

    views, repeats = cells_of("jobrunner cluster", tables)
    assert views == ["new", "old", "new", "new", "new"]
    assert all(int(cell.removesuffix("%")) <= 13 for cell in repeats), repeats


def test_all_systems_recover_from_a_fault() -> None:
    """A tiny size saves no time here, so this leaves out the other faults."""
    require_programs("faults")
    assert "and then" not in run_tiny("faults", "--only", "driver-late")


def test_terminated_benchmark_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A trial has a process group of its own, and its held call would wait forever."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    runner = psutil.Popen([*RUN_TINY, "faults", "--only", "map-only", "--sides", "jobrunner"], cwd=ROOT)
    wait_until(lambda: any(tmp_path.glob("*/jobrunner-*")), timeout_s=600, what="the trial's cluster")
    descendants = runner.children(recursive=True)

    runner.send_signal(signal.SIGTERM)
    assert runner.wait() == 130
    _, survivors = psutil.wait_procs(descendants, timeout=60)
    assert survivors == []
    assert list(tmp_path.iterdir()) == []


def test_commit_is_a_side() -> None:
    assert " base |" in run_tiny("tiny", "--base", "HEAD")
