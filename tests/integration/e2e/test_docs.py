"""Every command and Python block in docs/, run in order and compared with the documented output."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.docs.documentation import FIRST_PAGES, INSTALL, PAGES, RECIPES, ROOT, SERVER_PAGES, read

# A page has up to 30 commands, and the machine may be busy.
pytestmark = pytest.mark.timeout(900)

# These pages start clusters or install packages, for features that have tests of their own.
SLOW_PAGES = (
    "configuration", "deploy", "loads", "locks", "migrating", "monitoring", "operations", "project", "rest", "resume",
    "security", "sharing", "testing", "web",
)  # fmt: skip
CASES = [
    pytest.param(page, id=page.name, marks=pytest.mark.extended if page.stem in SLOW_PAGES else ())
    for page in PAGES
    if page not in [*FIRST_PAGES, *SERVER_PAGES, *RECIPES]
]


@pytest.mark.parametrize("page", CASES)
@pytest.mark.usefixtures("either_way")
def test_documented_examples_run(page: Path, tmp_path: Path) -> None:
    read(page, tmp_path)


@pytest.mark.extended
def test_installation_succeeds_in_fresh_clone(tmp_path: Path) -> None:
    """Unlike the other tests, this one installs from the package index, as a new user would."""
    clone = tmp_path / "clone"
    clone.mkdir()
    for name in ("README.md", "LICENSE", "pyproject.toml", "jobrunner", "examples"):
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, clone / name)
    first = next(line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith(INSTALL))
    printed = subprocess.run(["bash", "-c", first], cwd=clone, capture_output=True, text=True, check=True).stdout
    assert printed.split()[1].isdigit()
