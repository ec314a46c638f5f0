"""Jobs, finished work and workers of a made-up other release, which is an edited copy of the package."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster
from tests.support.stored.releases import ROOT, run_script
from tests.support.stored.samples import PROGRAMS

RUN = "jobrunner run paid.py:dataset --output labels --slots 1 --set input.split_files_max=1"


def make_release(directory, *edits):
    """Copy the package as release 0.0.1. Each edit is a file, a regular expression and its replacement."""
    shutil.copytree(ROOT / "jobrunner", directory / "jobrunner")
    for name, pattern, replacement in [("__init__.py", r"(?m)^__version__ = .*", '__version__ = "0.0.1"'), *edits]:
        path = directory / "jobrunner" / name
        text, count = re.subn(pattern, replacement, path.read_text(), count=1)
        assert count, pattern
        path.write_text(text)
    return directory


@pytest.fixture(scope="module")
def rearranged(tmp_path_factory):
    """A release whose datasets are in another package, and whose operators, plans and formats have more options."""
    release = make_release(
        tmp_path_factory.mktemp("rearranged"),
        ("dataset/operators/chain.py", r"    result_policy: .*\n", r"\g<0>    is_new: bool = False\n"),
        ("engine/planner/plan.py", r"    given_mappers: .*\n", r"\g<0>    is_new: bool = False\n"),
    )
    (release / "jobrunner/dataset").rename(release / "jobrunner/queries")
    for module in release.rglob("*.py"):
        if "jobrunner.dataset" in (text := module.read_text()):
            module.write_text(text.replace("jobrunner.dataset", "jobrunner.queries"))
    return release


@pytest.fixture
def project(tmp_path, monkeypatch):
    place = shutil.copytree(PROGRAMS, tmp_path / "project")
    monkeypatch.chdir(place)
    Path("copied").mkdir()
    for line in "abc":
        Path("copied", line).write_text(line)
    return place


def fail_with(release, project):
    assert run_script(f"touch outage; {RUN}", project, package=release, check=False).returncode == 1
    assert Path("calls").read_text() == "a\nb\n"
    Path("outage").unlink()


def test_resume_survives_moved_classes_and_new_options(rearranged, project):
    fail_with(rearranged, project)
    run_script(f"{RUN} --resume", project)
    assert Path("calls").read_text() == "a\nb\nc\n"
    assert sorted(row["label"] for row in jr.open_output("labels")) == ["A", "C"]


def test_changed_code_stops_resume_after_an_upgrade(rearranged, project):
    fail_with(rearranged, project)
    stopped = run_script(f'sed -i \'s/"B"/"A"/\' paid.py; {RUN} --resume', project, check=False)
    assert stopped.returncode == 2
    assert re.search(r"cannot reuse .* resume with 0\.0\.1, or run without --resume", stopped.stderr)
    assert Path("calls").read_text() == "a\nb\n"

    # Nothing was deleted.
    run_script(f'sed -i \'s/"A"/"B"/\' paid.py; {RUN} --resume', project, package=rearranged)
    assert Path("calls").read_text() == "a\nb\nc\n"


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (("engine/shuffle/files/blocks.py", r"ROWS_VERSION: Final = ", r"\g<0>100 + "), "format of the shuffle"),
        (("engine/runtime/finished_work.py", r"distribution\.version", '"0.0"'), "package"),
    ],
    ids=["shuffle", "packages"],
)
@pytest.mark.ci_cases("packages")
def test_unusable_work_stops_resume_before_a_call(edit, cause, project, tmp_path):
    fail_with(make_release(tmp_path / "release", edit), project)
    stopped = run_script(f"{RUN} --resume", project, check=False)
    assert stopped.returncode != 0
    assert re.search(f"cannot reuse .* because .*{cause}", stopped.stderr)
    assert Path("calls").read_text() == "a\nb\n"


@pytest.mark.extended
def test_newer_python_stops_resume_and_is_named(project):
    uv = Path(sys.executable).with_name("uv")
    newer = f">=3.{sys.version_info.minor + 1}"
    if subprocess.run([uv, "venv", "--no-python-downloads", "--python", newer, "newer"], check=False).returncode:
        pytest.skip("no newer Python is installed")
    python = project / "newer/bin/python"
    subprocess.run([uv, "pip", "install", "--python", python, "--requirements", ROOT / "pyproject.toml"], check=True)

    fail_with(ROOT, project)
    stopped = run_script(f"{RUN} --resume", project, python=python, check=False)
    assert stopped.returncode == 2
    assert f"because they ran on Python 3.{sys.version_info.minor}." in stopped.stderr
    assert Path("calls").read_text() == "a\nb\n"


def test_dataset_of_another_release_fails_once_and_a_job_runs(rearranged, project):
    with LocalCluster(masters=1, workers=1, slots=1, directory="cluster") as cluster:
        failed = run_script(
            "jobrunner run squares.py --output out --dir cluster", project, package=rearranged, check=False
        )
        assert "submitted with jobrunner 0.0.1" in failed.stderr
        assert "ModuleNotFoundError" not in failed.stderr
        (job,) = cluster.client.jobs()
        assert [stage.attempts["started"] for stage in cluster.client.job(job.id).status().stages] == [1]

        run_script("jobrunner run words.py copied --output out --dir cluster", project, package=rearranged)
        assert dict(jr.open_output("out")) == {"a": 1, "b": 1, "c": 1}


def test_cluster_up_fails_if_its_workers_are_turned_away(project, tmp_path):
    edit = ("protocol/worker.py", r"    lacking_bytes: .*\n", r"\g<0>    invented_later: int = 0\n")
    with LocalCluster(masters=1, workers=0, directory="cluster"):
        release = make_release(tmp_path / "release", edit)
        done = run_script("jobrunner cluster up --dir cluster --workers 1", project, package=release, check=False)
    assert done.returncode != 0
    assert "accepts jobs" not in done.stderr
    assert f"is the worker running another version than {jr.__version__}?" in done.stderr
