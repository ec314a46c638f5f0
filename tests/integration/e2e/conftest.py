"""Fixtures for the tests that run documentation pages."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import configure


@pytest.fixture(params=["inline", pytest.param("cluster", marks=pytest.mark.extended)])
def either_way(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run the jobs of a page's Python blocks in this process, or each on its own cluster, at two CPU seconds."""
    monkeypatch.chdir(tmp_path)
    with configure(inline=request.param == "inline"):
        yield
