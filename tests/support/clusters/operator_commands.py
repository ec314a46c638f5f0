"""Private clusters, and the commands that an operator runs on them."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from jobrunner.testing.local import LocalCluster


def jobrunner(directory: Path, *words: str, status: int = 0) -> str:
    """Run a command, check its exit status and return its combined output."""
    result = subprocess.run(
        [sys.executable, "-m", "jobrunner", *words, "--dir", str(directory)],
        capture_output=True, text=True, timeout=150, check=False,
    )  # fmt: skip
    assert result.returncode == status, (words, result)
    assert "Traceback" not in result.stderr, result.stderr
    return result.stdout + result.stderr


@contextmanager
def cluster_of(
    tmp_path: Path, settings: dict[str, object], *, workers: int = 1, directory: Path | None = None
) -> Iterator[LocalCluster]:
    """Start a private cluster whose logs are printed if the test fails."""
    with LocalCluster(workers=workers, settings=settings, directory=directory or tmp_path / "cluster") as cluster:
        try:
            yield cluster
        except BaseException:
            print(cluster.logs())
            raise
