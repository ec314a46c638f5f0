"""Earlier releases, taken from the history of this repository, and a shell in which one release is `jobrunner`."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]

# The commit of each release, from the oldest. Of the first one, only snapshots and backups must open.
RELEASES = {"before-0.1.0": "0d7e38b9", "0.1.0": "8ac09fbe", "0.2.0": "35a56406d"}
PREVIOUS = list(RELEASES)[-1]


def export(release, directory):
    """Write the files of a release into a new directory, and return it."""
    directory.mkdir()
    archive = subprocess.run(["git", "archive", RELEASES[release]], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory


def install(release, directory):
    """Install a release without its dependencies, and return the directory that has its package."""
    source = export(release, directory / "source")
    installed = directory / "installed"
    uv = Path(sys.executable).with_name("uv")
    subprocess.run([uv, "pip", "install", "--quiet", "--no-deps", "--target", installed, source], check=True)
    return installed


def run_script(script, directory, *, package=ROOT, python=sys.executable, check=True, **variables):
    """Run a shell script in which `python` and `jobrunner` use the package in the directory `package`."""
    interpreter = shlex.quote(str(python))
    functions = f'python() {{ {interpreter} "$@"; }}; jobrunner() {{ {interpreter} -m jobrunner "$@"; }}'

    # Finished work belongs to one user, and is kept in their cache.
    environment = os.environ | {
        "PYTHONPATH": str(package),
        "PYTHONHASHSEED": "0",
        "LOGNAME": "ann",
        "XDG_CACHE_HOME": str(directory / "cache"),
        "XDG_CONFIG_HOME": str(directory / "config"),
    }
    done = subprocess.run(
        ["bash", "-e", "-c", f"{functions}\n{script}"],
        cwd=directory,
        env=environment | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0 or not check, f"{script}\n{done.stdout}{done.stderr}"
    return done
