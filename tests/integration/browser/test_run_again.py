"""The command under *Run again*, pasted into a shell."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import Visit

JOB = """
import json
import jobrunner as jr

def amounts(line):
    order = json.loads(line)
    yield order.get(jr.param("group_key")), order["amount"]

job = jr.Job(map=amounts, reduce=jr.Sum())
"""
ORDERS = '{"land": "fr", "amount": 1}\n{"land": "de", "amount": 2}\n{"land": "fr", "amount": 4}\n'
RUN = "jobrunner run job.py --param group_key=land --output out --output-format text"


def shell(command: str, home: Path) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return subprocess.run(command, shell=True, cwd=home, env=env, input="", capture_output=True, text=True, check=False)


def fail(command: str, home: Path, visit: Visit) -> tuple[Locator, str]:
    """Run a command on a bad record. Return what the job's page says under *Run again*, and the command's stderr."""
    (home / "job.py").write_text(JOB)
    (home / "it's  in").write_text(f"BAD\n{ORDERS}")
    printed = shell(command, home).stderr
    job = re.search(r"jobrunner replay (j-[^/]+)", printed)
    assert job, printed
    return visit().open(f"?job={job[1]}").locator(".facts > div", has_text="Run again"), printed


@pytest.mark.parametrize(
    ("options", "rows"),
    [("", ["de\t2", "fr\t5"]), pytest.param("--limit 2", ["de\t2", "fr\t1"], marks=pytest.mark.extended)],
)
def test_pasted_command_writes_the_right_rows(
    cluster: LocalCluster, tmp_path: Path, visit: Visit, options: str, rows: list[str]
) -> None:
    again, printed = fail(f'{RUN} --dir {cluster.directory} {options} -- "it\'s  in"', tmp_path, visit)
    command = again.locator(".command code").inner_text()
    assert re.findall("to resume it: (.*)", printed) == ([] if options else [command])

    (tmp_path / "it's  in").write_text(ORDERS)
    pasted = shell(command, tmp_path)
    assert pasted.returncode == 0, pasted.stderr
    assert sorted(row for part in tmp_path.glob("out/part-*") for row in part.read_text().splitlines()) == rows


def test_job_that_read_a_pipe_offers_no_command(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """Without the pipe, it would commit an empty output."""
    again, printed = fail(f"cat it* | {RUN} --dir {cluster.directory} -", tmp_path, visit)
    expect(again).to_contain_text("add --resume")
    expect(again.get_by_role("button")).to_have_count(0)
    assert "run it again with --resume" in printed
