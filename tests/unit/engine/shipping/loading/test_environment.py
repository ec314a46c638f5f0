"""Job requirements: parsing in the client, and shared environments on workers."""

import fcntl
import os
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from jobrunner import Job
from jobrunner.cluster.ray.placement import check_section
from jobrunner.engine.shipping.bundle import Requirements
from jobrunner.engine.shipping.loading import environment
from jobrunner.engine.shipping.packing.side_files import read_requirements
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import RaySection


def test_requirements_files_are_inlined_with_local_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers do not have these files."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "own-1.0-py3-none-any.whl").write_bytes(b"wheel")
    (tmp_path / "more" / "base.txt").write_text("b==2 \\\n --hash=x\nown-1.0-py3-none-any.whl[all]\n")
    (tmp_path / "all.txt").write_text("# ours\na>=1  # why\n\n-r more/base.txt\nc @ https://host/c.whl#sha256=1\n")
    found = read_requirements(Job(map=str.split, requirements="all.txt").graph)
    lines = ["a>=1", "b==2   --hash=x", "./own-1.0-py3-none-any.whl[all]", "c @ https://host/c.whl#sha256=1"]
    assert found.text.splitlines() == lines
    assert [(package.name, package.data) for package in found.packages] == [("own-1.0-py3-none-any.whl", b"wheel")]


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ("none.txt", r"none\.txt cannot be read: No such file"),
        (["-e ."], r"found '-e \.', allowed: .* built packages"),
        (["./x.whl"], r"found '\./x\.whl'"),
        (["jobrunner[s3]"], "the libraries of those extras"),
        (["-r loop.txt"], "levels of -r includes"),
    ],
)
def test_requirements_that_cannot_be_installed_are_rejected(
    lines: str | list[str], line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are rejected before submission."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "loop.txt").write_text("-r loop.txt")
    with pytest.raises(SpecError, match=line):
        read_requirements(Job(map=str.split, requirements=lines).graph)


def test_jobrunner_is_never_installed_by_name(tmp_path: Path) -> None:
    """Neither as a requirement, nor as a requirement's dependency on a worker that runs from PYTHONPATH."""
    assert read_requirements(Job(map=str.split, requirements=["jobrunner>=0", "a"]).graph).text == "a"
    version = environment._declare_jobrunner(tmp_path, [])
    assert [one.version for one in distributions(name="jobrunner", path=[str(tmp_path)])] == [version]
    with pytest.raises(SpecError, match="unrelated project"):
        check_section(RaySection(runtime_env='{"pip": {"packages": ["a", "jobrunner[ray]"]}}'))


def test_environment_is_created_once_and_shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An exclusive lock would block other processes for as long as its holder runs."""
    made = []

    def make(directory: Path, requirements: Requirements) -> None:
        made.append(requirements.text)
        packages = directory / "lib" / f"python{sys.version_info.major}.{sys.version_info.minor}" / "site-packages"
        packages.mkdir(parents=True)
        (directory / "ready").touch()

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", os.environ["PATH"])
    monkeypatch.setenv("VIRTUAL_ENV", "")
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(environment, "_create", make)
    for text in ("a", "a", "b"):
        environment.enter_environment(Requirements(text), "")
    assert made == ["a", "b"]
    assert str(tmp_path) in sys.path[0]


def test_oldest_environments_are_evicted_unless_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_KEPT", 1)
    for used_at, name in enumerate(("busy", "old", "new")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "ready").touch()
        os.utime(tmp_path / name / "ready", (used_at, used_at))
    with open(tmp_path / "busy.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        environment._prune(tmp_path)
    assert {file.parent.name for file in tmp_path.glob("*/ready")} == {"busy", "new"}
