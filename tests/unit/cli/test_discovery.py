"""Cluster and token discovery."""

import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner.cli.discovery import ClusterOptions, locate, settings_of
from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


@pytest.fixture
def cluster(tmp_path: Path) -> ClusterDir:
    return create_cluster_dir(tmp_path / "home", Settings(), workers=1, slots=1)


def test_cluster_precedence_is_flag_directory_environment_default(cluster: ClusterDir, tmp_path: Path) -> None:
    """A kill sent to the wrong cluster is worse than one that fails."""
    none, home = tmp_path / "none", cluster.path
    environ = {"JOBRUNNER_CLUSTER": "env:1", "JOBRUNNER_TOKEN_FILE": str(home / "token")}
    own = tuple(cluster.addresses)
    assert locate(ClusterOptions(cluster="flag:1", directory=home), environ, none).addresses == ("flag:1",)
    assert locate(ClusterOptions(directory=home), environ, none).addresses == own
    assert locate(ClusterOptions(), environ, home).addresses == ("env:1",)
    found = locate(ClusterOptions(), {}, home)
    assert (found.addresses, found.token, found.cluster_id) == (own, cluster.token, cluster.cluster_id)


def test_token_comes_from_flag_environment_or_directory(cluster: ClusterDir, tmp_path: Path) -> None:
    """A token file inside a cluster directory also supplies the cluster id."""
    other = tmp_path / "token"
    other.write_text("secret\n")
    none = tmp_path / "none"
    assert locate(ClusterOptions(cluster="a:1", token_file=other), {}, none).token == "secret"
    assert locate(ClusterOptions(cluster="a:1"), {"JOBRUNNER_TOKEN_FILE": str(other)}, none).token == "secret"
    assert locate(ClusterOptions(cluster="a:1"), {}, cluster.path).token == cluster.token
    assert locate(ClusterOptions(cluster="a:1", token_file=other), {}, none).cluster_id == ""
    assert (
        locate(ClusterOptions(cluster="a:1", token_file=cluster.path / "token"), {}, none).cluster_id
        == cluster.cluster_id
    )


def test_error_names_missing_cluster_or_token(cluster: ClusterDir, tmp_path: Path) -> None:
    """New users hit these errors with their first command."""
    none, empty = tmp_path / "none", tmp_path / "empty"
    empty.touch()
    for where, line in (
        (ClusterOptions(), "no cluster: pass --cluster"),
        (ClusterOptions(cluster="a:1"), "no token: pass --token-file"),
        (ClusterOptions(cluster="a"), "must have the form host:port"),
        (ClusterOptions(cluster="a:1", token_file=none), "cannot be read: No such file"),
        (ClusterOptions(cluster="a:1", token_file=empty), "file is empty"),
        (ClusterOptions(directory=none), "not a cluster directory"),
    ):
        with pytest.raises(SpecError, match=line):
            locate(where, {}, none)


def test_connect_timeout_overrides_setting() -> None:
    """The default of 60 s is too long for a health check."""
    assert settings_of(ClusterOptions(connect_timeout_s=1.5), config=None, sets=[]).limits.connect_timeout_ms == 1500
    with pytest.raises(SpecError, match=r"--connect-timeout must be .*, not 0"):
        settings_of(ClusterOptions(connect_timeout_s=0), config=None, sets=[])


def test_help_imports_no_heavy_modules() -> None:
    """Importing pyarrow and aiohttp would add half a second to `--help`."""
    code = (
        "import sys\nfrom jobrunner.cli import app\napp.make_app()\n"
        "heavy = 'pyarrow', 'numpy', 'aiohttp', 'pydantic', 'fsspec'\n"
        "print([name for name in heavy if name in sys.modules])"
    )
    root = Path(__file__).parents[3]
    answer = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=root)
    assert answer.stdout.strip() == "[]"
