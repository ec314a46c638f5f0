"""Sick places, other tenants and killed actors on a real Ray. The programs are in stories.py."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

STORIES = [
    "failed_job_resumes_in_the_same_program",
    "tenants_get_their_turn",
    "retry_gets_another_gpu",
    "overlapping_stages_share_one_cpu",
    "gpu_is_reserved_while_decoding_goes_on",
    "retry_gets_another_node_with_its_label",
    "killed_actors_cost_no_finished_task",
    "job_uses_or_names_its_placement_group",
    "job_leaves_a_placement_group_that_has_filled_up",
    "slow_start_does_not_kill_the_job",
]


@pytest.mark.timeout(600)
@pytest.mark.extended
@pytest.mark.parametrize("story", STORIES)
def test_story(story: str, tmp_path: Path) -> None:
    pytest.importorskip("ray")
    command = [sys.executable, "-u", str(Path(__file__).with_name("stories.py")), story]
    log = tmp_path / "log"

    # The path must be short, because Ray's sockets are created under it.
    with (
        tempfile.TemporaryDirectory(dir="/tmp", prefix="jr-", ignore_cleanup_errors=True) as root,
        log.open("w") as out,
    ):
        env = os.environ | {"TMPDIR": root, "JOBRUNNER_RAY__DIRECTORY": f"{tmp_path}/nodes/{{node}}"}
        env["PYTHONPATH"] = str(Path(__file__).parents[3])
        env["RAY_raylet_start_wait_time_s"] = "120"
        with subprocess.Popen(
            command, cwd=tmp_path, env=env, stdout=out, stderr=out, start_new_session=True
        ) as program:
            with contextlib.suppress(subprocess.TimeoutExpired):
                program.wait(500)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
    assert program.returncode == 0, log.read_text()[-5000:]
