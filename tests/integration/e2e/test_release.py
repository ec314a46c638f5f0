"""The wheel and the source distribution are fit to publish. These tests install from the package index."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.docs.documentation import INSTALL, ROOT, read

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

UV = Path(sys.executable).with_name("uv")


@pytest.fixture(scope="module")
def distributions(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source distribution, and the wheel from it. Return their directory."""
    tree = tmp_path_factory.mktemp("tree")
    for name in ("README.md", "LICENSE", "pyproject.toml"):
        shutil.copy(ROOT / name, tree)
    shutil.copytree(ROOT / "jobrunner", tree / "jobrunner", ignore=shutil.ignore_patterns("__pycache__"))
    subprocess.run([UV, "build", "--quiet"], cwd=tree, check=True)
    return tree / "dist"


def test_distributions_pass_twine_check(distributions: Path) -> None:
    files = list(distributions.glob("jobrunner-*"))
    assert len(files) == 2
    subprocess.run([UV, "tool", "run", "twine", "check", "--strict", *files], check=True)


def test_tutorial_runs_from_the_wheel_alone(distributions: Path, tmp_path: Path) -> None:
    (wheel,) = distributions.glob("*.whl")
    tutorial = ROOT / "docs/tutorial.md"
    assert "examples/" not in tutorial.read_text()
    read(tutorial, tmp_path, replaced={INSTALL: INSTALL.removesuffix(".") + str(wheel)})
