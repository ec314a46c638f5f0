"""Virtual environments, checkouts and data. Each is built on first use, and stays in the user's cache."""

import fcntl
import hashlib
import inspect
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.runner.definition import CPUS, ROOT, Benchmark, BenchmarkError, Peer
from tests.support.programs.hadoop import class_path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "jobrunner-benchmarks")

_UV = (sys.executable, "-m", "uv", "--quiet")
_EXTRAS = ("delta", "iceberg", "mrjob", "postgresql", "s3", "test")
_DEBIAN_PACKAGES = {
    "java": "default-jdk-headless",
    "javac": "default-jdk-headless",
    "mvn": "maven",
    "etcd": "etcd-server",
    "psql": "postgresql",
}


class Installation(NamedTuple):
    python: Path
    versions: dict[str, str]
    class_path: str = ""


def output_of(*command: object, **variables: str) -> str:
    """Run a command with further environment variables, and return its output."""
    words = list(map(str, command))
    result = subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, check=False)
    if result.returncode:
        raise BenchmarkError(f"`{' '.join(words)}` failed: {result.stderr.strip()}")
    return result.stdout.strip()


def _cached(name: str, key: object, build: Callable[[Path], None]) -> Path:
    """Return a directory that `build` has filled. Another key gives another directory."""
    digest = hashlib.sha256(repr(key).encode()).hexdigest()[:12]
    home = CACHE / f"{name}-{digest}"
    home.mkdir(parents=True, exist_ok=True)
    directory = home / "files"
    # Environments and Iceberg tables hold absolute paths, so they cannot be renamed.
    marker = home / "complete"
    with open(home / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            print(f"preparing {home}", file=sys.stderr)
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            build(directory)
            marker.touch()
    return directory


def generated_data(benchmark: Benchmark) -> Path:
    generate = benchmark.generate
    if generate is None:
        return Path(os.devnull)
    name = f"data-{generate.__module__.removeprefix('benchmarks.')}-{benchmark.size}"
    key = (inspect.getsource(generate), CPUS)
    return _cached(name, key, lambda directory: generate(directory, benchmark.size))


def source_tree(directory_or_commit: str) -> Path:
    """Return the directory of another version of jobrunner."""
    if Path(directory_or_commit, "uv.lock").exists():
        return Path(directory_or_commit).resolve()
    try:
        commit = output_of("git", "-C", ROOT, "rev-parse", "--verify", f"{directory_or_commit}^{{commit}}")
    except BenchmarkError:
        raise BenchmarkError(f"{directory_or_commit} is neither a commit nor a checkout of jobrunner") from None

    def check_out(directory: Path) -> None:
        archive = directory.with_name("tree.tar")
        output_of("git", "-C", ROOT, "archive", "--output", archive, commit)
        output_of("tar", "-xf", archive, "-C", directory)
        archive.unlink()

    return _cached("commit", commit, check_out)


def install_jobrunner(tree: Path, packages: Sequence[str]) -> Installation:
    """Install a tree with its locked dependencies. Development tools stay out, because some slow down every start."""

    def install(directory: Path) -> None:
        options = ["--frozen", "--compile-bytecode", "--python", sys.executable, "--project", tree]
        options += [f"--extra={extra}" for extra in _EXTRAS]
        output_of(*_UV, "sync", *options, UV_PROJECT_ENVIRONMENT=str(directory))
        if packages:
            output_of(*_UV, "pip", "install", "--compile-bytecode", "--python", directory, *packages)

    key = (sys.version, tree, _EXTRAS, (tree / "uv.lock").read_bytes(), *packages)
    python = _cached("jobrunner", key, install) / "bin/python"
    output_of(python, "-m", "compileall", "-q", tree / "jobrunner")
    return Installation(python=python, versions={})


def install_peer(peer: Peer) -> Installation:
    def install(directory: Path) -> None:
        output_of(*_UV, "venv", "--python", sys.executable, directory)
        if peer.packages:
            output_of(*_UV, "pip", "install", "--compile-bytecode", "--python", directory, *peer.packages)

    versions = dict(package.split("==") for package in peer.packages)
    for program in peer.programs:
        _require(program)
        question = "version" if program == "weed" else "--version"
        versions[program] = re.search(r"\d+\.[\d.]+", output_of(program, question))[0]
    classes = ""
    if jars := [*peer.jars, *peer.lone_jars]:
        classes = class_path(peer.jars, alone=peer.lone_jars, sources=peer.java_sources)
        versions.update(jar.split(":")[1:] for jar in jars)
    environment = _cached("peer", (sys.version, peer.packages), install)
    return Installation(python=environment / "bin/python", versions=versions, class_path=classes)


def _require(program: str) -> None:
    if shutil.which(program) is None:
        fix = f"install it (on Debian: apt install {_DEBIAN_PACKAGES[program]}), or choose other --sides"
        raise BenchmarkError(f"{program} is not on PATH: {fix}")
