"""conf/Dockerfile, built with buildah and run with runc."""

import json
import subprocess
import uuid
from pathlib import Path

import pytest

from tests.support.clusters.crash_cluster import make_text, read_counts
from tests.support.docs.documentation import ROOT
from tests.support.programs.image import build_image
from tests.support.programs.privileges import ISOLATED, require_root, run

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

LIMIT_BYTES = 1 << 30
EXPORT = """
buildah inspect --type image jobrunner > image.json
cp -a "$(buildah mount "$(buildah from --pull-never jobrunner)")" rootfs
"""
GREEDY = """
import time
import jobrunner as jr

def hoard(item):
    blocks = []
    for _ in range(200):
        blocks.append(b"x" * (10 << 20))
        time.sleep(0.05)

jr.from_items([1]).map(hoard).write_json("/data/out")
"""


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_root("debootstrap", "buildah", "runc")
    directory = tmp_path_factory.mktemp("image")
    build_image(directory, export=EXPORT)
    return directory


def run_container(bundle: Path, data: Path, *command: str) -> "subprocess.CompletedProcess[str]":
    """Run a command as the image's user, with a read-only root, a memory limit, and `data` at /data."""
    image = json.loads((bundle / "image.json").read_text())["OCIv1"]["config"]
    uid, gid = map(int, image["User"].split(":"))
    run("chown", "-R", image["User"], data)

    file = bundle / "config.json"
    file.unlink(missing_ok=True)
    run("runc", "spec", "--bundle", bundle)
    config = json.loads(file.read_text())
    config["process"] |= {"args": command, "env": image["Env"], "cwd": "/data", "terminal": False}
    config["process"]["user"] = {"uid": uid, "gid": gid}
    config["mounts"] += [
        {"destination": "/data", "source": str(data), "type": "bind", "options": ["bind"]},
        {"destination": "/tmp", "source": "tmpfs", "type": "tmpfs"},
    ]
    config["linux"]["resources"]["memory"] = {"limit": LIMIT_BYTES}
    file.write_text(json.dumps(config))

    runc = ["runc", "--root", bundle / "state", "run", "--bundle", bundle, f"jobrunner-tests-{uuid.uuid4().hex}"]
    return subprocess.run([*ISOLATED, *runc], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def test_image_counts_words(bundle: Path, tmp_path: Path) -> None:
    text = make_text(tmp_path / "in")
    run("cp", ROOT / "examples/wordcount.py", tmp_path)
    done = run_container(bundle, tmp_path, "jobrunner", "run", "wordcount.py", "in", "--output", "out")
    assert done.returncode == 0, done.stderr
    assert read_counts(tmp_path / "out") == text.counts


def test_task_that_outgrows_the_container_fails_with_a_reason(bundle: Path, tmp_path: Path) -> None:
    done = run_container(bundle, tmp_path, "python", "-c", GREEDY)
    assert done.returncode == 1 and "TaskError" in done.stderr and "memory" in done.stderr, done.stderr
    assert not (tmp_path / "out").exists()
