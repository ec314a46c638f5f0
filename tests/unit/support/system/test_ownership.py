"""Who else can change a path, and the directories that jobrunner refuses for that reason."""

import os
import re
from pathlib import Path

import pytest

from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.cluster.ray.daemon import ClusterFiles
from jobrunner.cluster.ray.placement import check_section
from jobrunner.engine.resume.retention import create_cache
from jobrunner.engine.shipping.loading.environment import _environments_root
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import RaySection, Settings
from jobrunner.support.system.ownership import other_writers, other_writers_along

ROOT = Path(__file__).parents[4]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


def directory(path: Path, mode: int) -> Path:
    path.mkdir(parents=True)
    path.chmod(mode)
    return path


def test_sticky_directory_protects_only_what_is_below_it(tmp_path: Path) -> None:
    sticky, shared = directory(tmp_path / "sticky", 0o1777), directory(tmp_path / "shared", 0o777)
    assert not other_writers_along(directory(sticky / "own", 0o755))
    assert other_writers_along(sticky) == f"every user can write to {sticky}"
    assert not other_writers(directory(shared / "own", 0o700))
    assert other_writers_along(shared / "own") == f"every user can write to {shared}"


def test_link_and_its_target_both_count(tmp_path: Path) -> None:
    shared, private = directory(tmp_path / "shared", 0o777), directory(tmp_path / "private", 0o700)
    (shared / "out").symlink_to(private)
    (private / "in").symlink_to(directory(shared / "own", 0o700))
    assert other_writers_along(shared / "out") and other_writers_along(private / "in")


@needs_root
def test_other_owner_and_group_count(tmp_path: Path) -> None:
    theirs, team = directory(tmp_path / "theirs", 0o755), directory(tmp_path / "team", 0o775)
    os.chown(theirs, 4321, -1)
    os.chown(team, -1, 4321)
    assert "uid 4321" in other_writers_along(theirs / "missing") and "group 4321" in other_writers(team)


def test_ray_directory_must_be_private_on_each_node(tmp_path: Path) -> None:
    files = ClusterFiles.read(create_cluster_dir(tmp_path / "cluster", Settings(), workers=0, slots=1))
    files.write(tmp_path / "nodes/id")
    (tmp_path / "nodes").chmod(0o777)
    with pytest.raises(SpecError, match=r"ray\.directory: every user"):
        files.write(tmp_path / "nodes/other")
    with pytest.raises(SpecError, match=r"ray\.directory: every user"):
        check_section(RaySection(directory=f"{tmp_path}/nodes/{{node}}"))
    assert os.listdir(tmp_path / "nodes") == ["id"]


def test_open_cluster_directory_is_refused(tmp_path: Path) -> None:
    home = directory(tmp_path / "cluster", 0o777)
    with pytest.raises(SpecError, match="every user"):
        create_cluster_dir(home, Settings(), workers=0, slots=1)
    home.chmod(0o700)
    create_cluster_dir(home, Settings(), workers=0, slots=1)
    home.chmod(0o1777)
    with pytest.raises(SpecError, match="every user"):
        ClusterDir.read(home)


@needs_root
def test_cluster_of_another_user_is_used_only_if_named(tmp_path: Path) -> None:
    named = create_cluster_dir(tmp_path / "cluster", Settings(), workers=0, slots=1).path
    os.chown(named, 4321, -1)
    ClusterDir.read(named)
    with pytest.raises(SpecError, match="belongs to another user"):
        ClusterDir.read(named.rename(tmp_path / ".jobrunner"))


def test_open_cache_holds_neither_work_nor_environments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(directory(tmp_path / "cache/jobrunner", 0o777).parent))
    with pytest.raises(PermissionError):
        create_cache()
    assert _environments_root(str(directory(tmp_path / "worker", 0o700))) == tmp_path / "worker/jobrunner/environments"


def test_no_child_interpreter_imports_from_its_working_directory() -> None:
    starts = re.compile(r'(?:sys\.executable|python),\s+("-P",\s+)?"-[mc]"')
    found = [(path.name, flag) for path in ROOT.glob("jobrunner/**/*.py") for flag in starts.findall(path.read_text())]
    assert found and not [name for name, flag in found if not flag]
