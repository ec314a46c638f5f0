"""Fixtures for the tests that run documentation pages."""

from pathlib import Path

import pytest

from jobrunner import Job


@pytest.fixture(params=["inline", pytest.param("cluster", marks=pytest.mark.extended)])
def either_way(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the jobs of a page's Python blocks in this process, or each on its own cluster, at two CPU seconds."""
    monkeypatch.chdir(tmp_path)
    if request.param == "inline":
        run = Job.run
        monkeypatch.setattr(Job, "run", lambda job, **options: run(job, **options | {"inline": True}))
