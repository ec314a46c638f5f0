"""Virtual environments for job requirements. Jobs with the same requirements share an environment.

    ~/.cache/jobrunner/environments/<hash>/         the environment; the file `ready` is written last
    ~/.cache/jobrunner/environments/<hash>.lock     shared lock while in use, exclusive lock for eviction
    ~/.cache/jobrunner/environments/<hash>.install  exclusive lock during creation

uv installs the packages. They take precedence over the worker's packages, which supply all else, such as jobrunner.
"""

import contextlib
import fcntl
import hashlib
import importlib
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
from uv import find_uv_bin

from jobrunner.engine.shipping.bundle import Requirements, open_code
from jobrunner.engine.shipping.distributions import installed_distributions, versions_of
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.extras import DEPENDENCIES
from jobrunner.support.system.files import make_directories, user_cache
from jobrunner.support.system.ownership import other_writers

# The least recently used environment is evicted first.
_ENVIRONMENTS_MAX = 10

_TIMEOUT_S = 1800.0
_ERROR_LINES_MAX = 12


def enter_environment(code_file: str, *, on_install: Callable[[], None], on_conflict: Callable[[], None]) -> None:
    """Make a job's requirements importable in this process. Raises SpecError with uv's error on failure.

    `on_install` is called before waiting for an installation. `on_conflict` is called if this process has already
    imported other versions. It should restart the process, with the current sys.path.
    """
    requirements = open_code(Path(code_file).read_bytes()).requirements
    assert requirements is not None

    name = hashlib.sha256(msgspec.msgpack.encode([requirements, sys.version, sys.prefix])).hexdigest()[:32]
    directory = _environments_root(os.path.dirname(os.path.dirname(code_file))) / name
    usage_lock = os.open(f"{directory}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(usage_lock, fcntl.LOCK_SH)  # Held until this process exits.

    if not (directory / "ready").exists():
        on_install()
        with open(f"{directory}.install", "w") as install_lock:
            fcntl.flock(install_lock, fcntl.LOCK_EX)
            if not (directory / "ready").exists():
                _prune(directory.parent)
                _create(directory, requirements, locks=[usage_lock, install_lock.fileno()])
    os.utime(directory)

    provided_modules = {entry.partition(".")[0] for entry in os.listdir(_site_packages(directory))}
    loaded_versions = versions_of(provided_modules & sys.modules.keys())

    # uv writes no bytecode, so every job would otherwise compile the packages.
    sys.dont_write_bytecode = False
    old_path = list(sys.path)
    site.addsitedir(str(_site_packages(directory)))
    sys.path[:] = [path for path in sys.path if path not in old_path] + old_path

    installed = installed_distributions()
    if any(installed[name].version != version for name, version in loaded_versions.items()):
        on_conflict()

    sys.executable = str(directory / "bin" / "python")
    os.environ["VIRTUAL_ENV"] = str(directory)
    os.environ["PATH"] = f"{directory / 'bin'}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    importlib.invalidate_caches()


def _environments_root(worker_directory: str) -> Path:
    """Return the root directory for environments: in the user's cache if private, else in the worker directory."""
    cache = user_cache()
    with contextlib.suppress(OSError):
        os.makedirs(cache, exist_ok=True)
    for parent in (cache, worker_directory):
        root = Path(parent, "jobrunner", "environments")
        with contextlib.suppress(OSError):
            make_directories(root, levels=2)
            if os.access(root, os.W_OK) and not other_writers(root.parent) and not other_writers(root):
                return root
    raise TaskError(f"requirements: neither {cache} nor {worker_directory} has a place that only you can write to")


def _site_packages(directory: Path) -> Path:
    return directory / "lib" / f"python{sys.version_info.major}.{sys.version_info.minor}" / "site-packages"


def _create(directory: Path, requirements: Requirements, *, locks: Sequence[int]) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    print(f"installing the job's requirements into {directory}", flush=True)
    # The cache may be inside a project, as in CI, whose `required-version` would stop our uv.
    no_project = ["--project", os.sep]
    venv = ["venv", "--quiet", "--no-project", "--python", sys.executable, str(directory)]
    run_uv([*no_project, *venv], directory.parent, locks)

    for package in requirements.packages:
        (directory / package.name).write_bytes(package.data)
    (directory / requirements.file_name).write_text(requirements.text, "utf-8")

    install = ["pip", "install", "--python", str(directory)]
    options = ["--preview-features=pylock"]
    if requirements.file_name == "requirements.txt":
        (directory / "supported.txt").write_text("\n".join(DEPENDENCIES))
        # On PyPI, this name is an unrelated project.
        (directory / "excluded.txt").write_text("jobrunner")
        options = ["--constraints=supported.txt", "--excludes=excluded.txt"]
    run_uv([*no_project, *install, *options, "--requirements", requirements.file_name], directory, locks)

    worker_packages = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    # Interpreters that tasks start find the worker's packages through this file.
    (_site_packages(directory) / "worker.pth").write_text("\n".join(worker_packages))
    (directory / "ready").touch()


def run_uv(arguments: Sequence[str], directory: Path, locks: Sequence[int] = ()) -> str:
    """Run uv and return its output. It inherits `locks`, because it may outlive this process. Raises SpecError."""
    command = [find_uv_bin(), "--color=never", *arguments]
    try:
        process = subprocess.run(
            command, cwd=directory, pass_fds=locks, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise SpecError(f"requirements: uv timed out after {_TIMEOUT_S:g} s") from None
    if process.returncode:
        last_lines = process.stderr.splitlines()[-_ERROR_LINES_MAX:]
        raise SpecError("requirements: uv failed: " + " ".join(map(str.strip, last_lines)))
    print(process.stderr, end="", file=sys.stderr)
    return process.stdout


def _prune(root: Path) -> None:
    """Evict the least recently used environments, complete or not, skipping those in use."""
    used_at = {}
    for directory in filter(Path.is_dir, root.iterdir()):
        # Another worker has just evicted it.
        with contextlib.suppress(FileNotFoundError):
            used_at[directory] = directory.stat().st_mtime
    for directory in sorted(used_at, key=used_at.__getitem__)[:-_ENVIRONMENTS_MAX]:
        lock = os.open(f"{directory}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            (directory / "ready").unlink(missing_ok=True)
            shutil.rmtree(directory, ignore_errors=True)
        except BlockingIOError:
            pass
        finally:
            os.close(lock)
