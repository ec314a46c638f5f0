"""The start of a job with a lock file of pandas and scikit-learn, on a running cluster with a warm package cache."""

import inspect
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

from benchmarks.runner.definition import Benchmark, Figures, Side, Trial


def write_project(directory: Path, size: int) -> None:
    pins = [f"pandas=={version('pandas')}", f"numpy=={version('numpy')}", "scikit-learn==1.10.0"]
    uv = [sys.executable, "-m", "uv", "--quiet", "--directory", str(directory)]
    subprocess.run([*uv, "init", "--bare", "--no-workspace", "--python", sys.executable], check=True)
    subprocess.run([*uv, "add", "--no-sync", "--python", sys.executable, *pins], check=True)
    subprocess.run([*uv, "export", "--frozen", "--no-hashes", "--output-file", "requirements.txt"], check=True)


def times(_: object) -> Iterator[tuple[str, float]]:
    yield "first task", time.time()
    import pandas  # noqa: F401
    import sklearn  # noqa: F401

    yield "both imported", time.time()


def two_jobs(trial: Trial, home: Path) -> Figures:
    import jobrunner as jr
    from jobrunner.testing import LocalCluster

    home.mkdir()
    # It has no environment yet.
    os.environ["XDG_CACHE_HOME"] = str(home)
    reads_locks = "check_versions" in inspect.signature(jr.Job).parameters  # False for an old --base.
    requirements = trial.data / ("uv.lock" if reads_locks else "requirements.txt")
    job = jr.Job(map=times, requirements=requirements)
    figures = {}
    with LocalCluster(masters=1, workers=1, directory=home / "cluster") as cluster:
        for name in ("first", "second"):
            began = time.time()
            cluster.client.submit(job, items=[0], output=home / name).wait()
            for event, at in jr.open_output(home / name):
                figures[f"{name} job: {event}, s"] = at - began
    return figures


def with_jobrunner(trial: Trial) -> Figures:
    os.environ["UV_CACHE_DIR"] = str(Path("uv-cache").absolute())
    os.environ["PIP_CACHE_DIR"] = str(Path("pip-cache").absolute())
    two_jobs(trial, Path("warm-up").absolute())
    return two_jobs(trial, trial.output)


BENCHMARK = Benchmark(
    workloads=["lock-file"],
    sides=[Side("jobrunner", with_jobrunner)],
    unit="task",
    size=1,
    tiny_size=1,
    generate=write_project,
)
