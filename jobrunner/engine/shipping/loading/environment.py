"""Virtual environments for job requirements. Jobs with the same requirements share an environment.

    ~/.cache/jobrunner/environments/<hash>/         the environment; the file `ready` is written last
    ~/.cache/jobrunner/environments/<hash>.lock     exclusive lock during creation, shared lock while in use

The environment is layered over the worker's own packages. Packages that jobrunner has already loaded are pinned.
"""

import contextlib
import fcntl
import hashlib
import importlib.util
import os
import shutil
import signal
import site
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

import jobrunner
from jobrunner.engine.shipping.bundle import Requirements
from jobrunner.support.errors import TaskError
from jobrunner.support.system.files import make_directories, user_cache
from jobrunner.support.system.ownership import other_writers

_KEPT = 10  # Maximum number of cached environments. The least recently used is evicted first.
_INSTALL_S = 1800.0
_FAILED_S = 60.0  # For this long after a failed installation, attempts fail immediately instead of reinstalling.
_LINES_MAX = 8  # Maximum lines of pip's error output in a message.


def enter_environment(requirements: Requirements, worker_directory: str) -> None:
    """Make the required packages importable in this process. Raises TaskError with pip's error on failure."""
    name = hashlib.sha256(msgspec.msgpack.encode([requirements, sys.version, sys.prefix])).hexdigest()[:32]
    home = _home(worker_directory)
    directory = home / name
    with _import_timer_paused():
        lock = os.open(f"{directory}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_SH)  # Held until this process exits, to prevent eviction.
            if not (directory / "ready").exists():
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not (directory / "ready").exists():
                    _create(directory, requirements)
                    _prune(home)
                fcntl.flock(lock, fcntl.LOCK_SH)
            os.utime(directory / "ready")
        except BaseException:
            os.close(lock)
            raise
    before = list(sys.path)
    site.addsitedir(str(_packages(directory)))
    sys.path[:] = [path for path in sys.path if path not in before] + before
    os.environ["VIRTUAL_ENV"] = str(directory)
    os.environ["PATH"] = f"{directory / 'bin'}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    importlib.invalidate_caches()


def _home(worker_directory: str) -> Path:
    """Return the root directory for environments: in the user's cache if private, else in the worker directory."""
    cache = user_cache()
    with contextlib.suppress(OSError):
        os.makedirs(cache, exist_ok=True)
    for parent in (cache, worker_directory):
        home = Path(parent, "jobrunner", "environments")
        with contextlib.suppress(OSError):
            make_directories(home, levels=2)
            if os.access(home, os.W_OK) and not other_writers(home.parent) and not other_writers(home):
                return home
    raise TaskError(f"requirements: neither {cache} nor {worker_directory} has a place that only you can write to")


def _packages(directory: Path) -> Path:
    return directory / "lib" / f"python{sys.version_info.major}.{sys.version_info.minor}" / "site-packages"


def _create(directory: Path, requirements: Requirements) -> None:
    failure = directory / "failure"
    if failure.exists() and time.time() - failure.stat().st_mtime < _FAILED_S:
        raise TaskError(failure.read_text())
    shutil.rmtree(directory, ignore_errors=True)
    print(f"installing the job's requirements into {directory}", flush=True)
    _run([sys.executable, "-P", "-m", "venv", "--without-pip", str(directory)], directory.parent)
    own = [path for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    (_packages(directory) / "worker.pth").write_text("\n".join(own))  # Lets pip see the worker's packages.
    for package in requirements.packages:
        (directory / package.name).write_bytes(package.data)
    (directory / "requirements.txt").write_text(requirements.text)
    own_version = _declare_jobrunner(_packages(directory), own)
    loaded = sorted({*_loaded_packages(), f"jobrunner=={own_version}"})
    (directory / "loaded.txt").write_text("\n".join(loaded))
    python = str(directory / "bin" / "python")
    if importlib.util.find_spec("pip") is None:
        _run([python, "-P", "-m", "ensurepip"], directory)
    try:
        _run([python, "-P", "-m", "pip", "install", "-r", "requirements.txt", "-c", "loaded.txt"], directory)
    except TaskError as error:
        text = f"{error} (jobrunner has loaded {', '.join(loaded)}: these versions cannot be changed)"
        failure.write_text(text)
        raise TaskError(text) from None
    (directory / "ready").touch()


def _declare_jobrunner(packages: Path, paths: list[str]) -> str:
    """Make sure that pip finds jobrunner installed, and return the version that it finds.

    If a requirement depended on jobrunner, pip would otherwise download the unrelated project of that name.
    """
    from importlib.metadata import distributions

    for installed in distributions(name="jobrunner", path=paths):
        return installed.version
    version = jobrunner.__version__  # This worker runs from a directory on PYTHONPATH.
    record = packages / f"jobrunner-{version}.dist-info"
    record.mkdir()
    (record / "METADATA").write_text(f"Metadata-Version: 2.1\nName: jobrunner\nVersion: {version}\n")
    return version


def _run(argv: list[str], directory: Path) -> None:
    """Run a command, sending its output to the import log. Raises TaskError if it fails."""
    environment = {**os.environ, "PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_NO_INPUT": "1"}
    try:
        done = subprocess.run(
            argv, cwd=directory, env=environment, stderr=subprocess.PIPE, text=True, timeout=_INSTALL_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise TaskError(f"requirements: installation timed out after {_INSTALL_S:g} s") from None
    print(done.stderr, file=sys.stderr)
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if line.startswith("ERROR")] or done.stderr.splitlines()
        raise TaskError("requirements: this worker cannot install them: " + " ".join(errors[-_LINES_MAX:]))


def _loaded_packages() -> list[str]:
    """Return pip constraints that pin every package with a loaded module."""
    from importlib.metadata import packages_distributions, version

    names = {name for top, names in packages_distributions().items() if _is_loaded(top) for name in names}
    return [f"{name}=={version(name)}" for name in sorted(names - {"jobrunner"})]


def _is_loaded(top: str) -> bool:
    return top in sys.modules and top != "_distutils_hack"  # Part of setuptools, loaded at interpreter startup.


def _prune(home: Path) -> None:
    """Evict the least recently used environments, skipping those in use."""
    ready = sorted(home.glob("*/ready"), key=lambda file: file.stat().st_mtime, reverse=True)
    for file in ready[_KEPT:]:
        lock = os.open(f"{file.parent}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(file.parent, ignore_errors=True)
        except BlockingIOError:
            pass
        finally:
            os.close(lock)


@contextlib.contextmanager
def _import_timer_paused() -> Iterator[None]:
    """Pause the worker.import_timeout_ms timer, which does not apply to downloads."""
    left, _ = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, left)
