"""Every command and every block of Python in docs/ does what the page says, in order."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.documentation import FIRST_PAGES, INSTALL, PAGES, ROOT, SERVER_PAGES, read

pytestmark = pytest.mark.timeout(900)  # A page has up to 30 commands, and the machine may be busy.


@pytest.mark.parametrize(
    "page", [page for page in PAGES if page not in [*FIRST_PAGES, *SERVER_PAGES]], ids=lambda page: page.name
)
def test_a_page_does_what_it_says(page: Path, tmp_path: Path) -> None:
    read(page, tmp_path)


def test_the_installation_ends_well_in_a_fresh_clone(tmp_path: Path) -> None:
    """The other tests have it installed already. This one asks the package index, as a newcomer's pip does."""
    clone = tmp_path / "clone"
    clone.mkdir()
    for name in ("README.md", "LICENSE", "pyproject.toml", "jobrunner", "examples"):
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, clone / name)
    first = next(line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith(INSTALL))
    printed = subprocess.run(["bash", "-c", first], cwd=clone, capture_output=True, text=True, check=True).stdout
    assert printed.split()[1].isdigit()
