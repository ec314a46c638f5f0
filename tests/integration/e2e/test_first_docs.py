"""The examples in the README and the tutorial."""

from pathlib import Path

import pytest

from tests.support.docs.documentation import FIRST_PAGES, read

# A page has up to 30 commands, and the machine may be busy.
pytestmark = pytest.mark.timeout(900)


@pytest.mark.parametrize("page", FIRST_PAGES, ids=lambda page: page.name)
@pytest.mark.ci_cases("README.md")
def test_documented_examples_run(page: Path, tmp_path: Path) -> None:
    read(page, tmp_path)
