"""Private clusters, and the commands that an operator runs on them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from typer.testing import CliRunner

from jobrunner.cli.app import make_app
from jobrunner.testing.local import LocalCluster


def jobrunner(directory: Path, *words: str, status: int = 0) -> str:
    """Run a command in this process, check its exit status and return its combined output."""
    result = CliRunner().invoke(make_app(words[0]), [*words, "--dir", str(directory)], catch_exceptions=False)
    assert result.exit_code == status, (words, result.output)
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
