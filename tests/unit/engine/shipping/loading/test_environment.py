"""Job requirements: parsing in the client, and shared environments on workers."""

import fcntl
import os
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from jobrunner import Job
from jobrunner.cluster.ray.placement import check_section
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.shipping.bundle import Requirements
from jobrunner.engine.shipping.loading import environment
from jobrunner.engine.shipping.packing.pickling import pack_job
from jobrunner.engine.shipping.packing.requirements import RequirementsReader
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import RaySection
from tests.support.wheels import write_wheel


def read_requirements(job: JobGraph) -> Requirements:
    return RequirementsReader().read(job)


def test_requirements_files_are_inlined_with_local_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers do not have these files."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "own-1.0-py3-none-any.whl").write_bytes(b"wheel")
    (tmp_path / "more" / "base.txt").write_text("b==2 \\\n --hash=x\nown-1.0-py3-none-any.whl[all]\n")
    (tmp_path / "all.txt").write_text("# ours\na>=1  # why\n\n-r more/base.txt\nc @ https://host/c.whl#sha256=1\n")
    found = read_requirements(Job(map=str.split, requirements="all.txt")._graph)
    lines = ["a>=1", "b==2   --hash=x", "./own-1.0-py3-none-any.whl[all]", "c @ https://host/c.whl#sha256=1"]
    assert found.text.splitlines() == lines
    assert [(package.name, package.data) for package in found.packages] == [("own-1.0-py3-none-any.whl", b"wheel")]


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ("none.txt", r"none\.txt cannot be read: No such file"),
        (["msgspec==0.18.0 --hash=x"], r"msgspec 0.18.0, .* msgspec>=0.23"),
        (["Typing_Extensions==3.7"], "typing-extensions>="),
        (["numpy==1.26.4"], "numpy>=2"),
        ("pylock.toml", "pyarrow>=22"),
        ("pyproject.toml", "not a valid uv.lock"),
        (["./x.whl"], r"x\.whl"),
        (["jobrunner[s3]"], "the libraries of those extras"),
        (["rates @ git+https://host/rates@main"], "full hash of a commit"),
        (["https://host/rates/archive/main.zip"], "full hash of a commit"),
        (["--find-links none"], "not a directory"),
        (["-r loop.txt"], "levels of -r includes"),
    ],
)
def test_requirements_that_cannot_be_installed_are_rejected(
    lines: str | list[str], line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are rejected before submission."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "loop.txt").write_text("-r loop.txt")
    (tmp_path / "pyproject.toml").write_text("[project]")
    (tmp_path / "pylock.toml").write_text('[[packages]]\nname = "pyarrow"\nversion = "16.0"')
    with pytest.raises(SpecError, match=line):
        read_requirements(Job(map=str.split, requirements=lines)._graph)


def test_jobrunner_is_never_installed_by_name() -> None:
    assert read_requirements(Job(map=str.split, requirements=["jobrunner>=0", "a"])._graph).text == "a"
    with pytest.raises(SpecError, match="unrelated project"):
        check_section(RaySection(runtime_env='{"pip": {"packages": ["a", "jobrunner[ray]"]}}'))


def test_export_loses_only_projects_and_jobrunner(tmp_path: Path) -> None:
    kept = ["numpy==1.0 ; python_version < '3'", "A_b==2 ; python_version >= '3'", "c==1.*"]
    dropped = ["-e .", f"file://{tmp_path} ; os_name == 'posix'", "jobrunner @ git+https://host/x", "./jobrunner-1.whl"]
    reader = RequirementsReader()
    assert reader.read(Job(map=str.split, requirements=dropped + kept)._graph).text.splitlines() == kept
    assert reader.pins == {"a-b": "2"}


def test_only_complete_environment_is_shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A waiting worker holds the shared lock throughout, which must not block the one that installs."""
    monkeypatch.setattr(os, "environ", {**os.environ, "XDG_CACHE_HOME": str(tmp_path)})
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "executable", sys.executable)
    monkeypatch.setattr(sys, "dont_write_bytecode", sys.dont_write_bytecode)
    wheel = write_wheel(tmp_path, "greeting", "1.0", {"greeting.py": ""}, requires="jobrunner")
    code = tmp_path / "code"
    code.write_bytes(pack_job(Job(map=str.split, requirements=[str(wheel)])._graph))
    installations = []

    def enter() -> None:
        environment.enter_environment(str(code), on_install=lambda: installations.append(1), on_conflict=pytest.fail)

    def interrupted(directory: Path, *_: object, **__: object) -> None:
        environment._site_packages(directory).mkdir(parents=True)
        (environment._site_packages(directory) / "half.py").touch()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(environment, "_create", interrupted)
        enter()
    enter()
    enter()
    assert len(installations) == 2
    assert not Path(sys.path[0], "half.py").exists()
    assert [one.name for one in distributions(path=sys.path[:1])] == ["greeting"]


def test_oldest_environments_are_evicted_unless_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_ENVIRONMENTS_MAX", 1)
    for used_at, name in enumerate(("busy", "old", "new")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "ready").touch()
        os.utime(tmp_path / name, (used_at, used_at))
    with open(tmp_path / "busy.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        environment._prune(tmp_path)
    assert {file.parent.name for file in tmp_path.glob("*/ready")} == {"busy", "new"}


def test_lock_file_is_read_whichever_uv_its_project_requires(tmp_path):
    project = '[project]\nname = "shop"\nversion = "2"\n[tool.uv]\nrequired-version = "==0.1.0"\n'
    (tmp_path / "pyproject.toml").write_text(project)
    package = '[[package]]\nname = "shop"\nversion = "2"\nsource = { editable = "." }\n'
    (tmp_path / "uv.lock").write_text(f'version = 1\nrequires-python = ">=3.14"\n{package}')

    reader = RequirementsReader()
    assert reader.read(Job(map=str.split, requirements=tmp_path / "uv.lock")._graph).file_name == "pylock.toml"
    assert reader.directories == [tmp_path.resolve()]


def test_environment_is_created_inside_a_project_that_requires_another_uv(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[tool.uv]\nrequired-version = "==0.1.0"\n')
    directory = tmp_path / "cache" / "environment"
    directory.parent.mkdir()
    environment._create(directory, Requirements(""), locks=())
    assert (directory / "ready").exists()
