"""A reader sees the old output or the new one, or is refused, wherever an overwrite is killed or paused."""

import os
import re
import signal
import subprocess
import sys

import pytest

import jobrunner as jr
from jobrunner.commit.maintenance import recover

PROGRAM = """
import sys
import jobrunner as jr

jr.from_items([{"n": 200}]).write_parquet(sys.argv[1], mode="overwrite", inline=True)
"""
PATTERNS = ["", "*", "*/*", "*/out/*.parquet", "day=*/out", "**/*.parquet"]


def total(url):
    try:
        return sum(row["n"] for row in jr.read_parquet(url).collect(inline=True))
    except jr.SpecError as error:
        return "refused" if re.search("is being overwritten|begin with _", str(error)) else str(error)


@pytest.mark.parametrize("action", ["kill", "pause"])
@pytest.mark.parametrize(
    ("point", "seen"), [("success.after", 21), ("replace.moved", "refused"), ("publish.after", 201)]
)
@pytest.mark.ci_cases("replace.moved-*", "publish.after-201-kill", "success.after-21-pause")
def test_reader_never_misses_a_day(tmp_path, action, point, seen):
    daily = tmp_path / "daily"
    for day, n in ((1, 1), (2, 20)):
        jr.from_items([{"n": n}]).write_parquet(daily / f"day={day}/out", inline=True)
    output = daily / "day=2/out"

    environment = os.environ | {"JOBRUNNER_FAILPOINTS": f"commit.{point}={action}"}
    with subprocess.Popen([sys.executable, "-c", PROGRAM, output], env=environment) as writer:
        try:
            os.waitid(os.P_PID, writer.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
            assert {total(f"{daily}/{pattern}") for pattern in PATTERNS} == {seen}
            assert total(daily / "day=1") == total(f"{daily}/*=1/*") == 1
            recover(str(output))
            writer.send_signal(signal.SIGCONT)
            writer.wait()
        finally:
            writer.kill()
    assert total(daily) == 201
