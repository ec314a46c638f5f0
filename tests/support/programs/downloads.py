"""Directories that are costly to build, and so stay in the user's cache: jars and virtual environments."""

import fcntl
import hashlib
import os
import shlex
import subprocess
import sys
from pathlib import Path

MODEL_LIBRARIES = (
    "geopandas==1.2.1",
    "datasets[vision]==5.3.0",
    "ray[data]==2.61.0",
    "tokenizers==1.0.1",
    "trafilatura==2.4.0",
)

_ROOT = Path(__file__).parents[3]
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "jobrunner-tests")


def built(name: str, files: dict[str, str], command: list[str]) -> Path:
    """Return a cached directory in which `command` has succeeded on `files`."""
    directory = _CACHE / f"{name}-{hashlib.sha256(repr((files, command)).encode()).hexdigest()[:12]}"
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "done").exists():
            for file, text in files.items():
                (directory / file).parent.mkdir(exist_ok=True)
                (directory / file).write_text(text)
            result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
            assert result.returncode == 0, result.stdout + result.stderr
            (directory / "done").touch()
    return directory


def environment_with(requirement: str, *more: str) -> Path:
    """Return the `bin` directory of a virtual environment with pinned packages, and this checkout for Delta."""
    uv = [sys.executable, "-m", "uv", "--quiet"]
    create = [*uv, "venv", "--clear", "--python", sys.executable, "venv"]
    install = [*uv, "pip", "install", "--python", "venv", requirement, *more, "--editable", f"{_ROOT}[delta]"]
    script = f"unset SSL_CERT_FILE; {shlex.join(create)} && {shlex.join(install)}"  # See tests/conftest.py.
    # A change gives a new environment.
    dependencies = {"dependencies.toml": (_ROOT / "pyproject.toml").read_text()}
    return built(requirement.replace("==", "-"), dependencies, ["sh", "-c", script]).resolve() / "venv/bin"
