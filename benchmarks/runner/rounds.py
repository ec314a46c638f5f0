"""Running the sides of a benchmark in turns, and comparing their answers."""

import compileall
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.runner import timed
from benchmarks.runner.definition import ROOT, Benchmark, BenchmarkError, Figures, Launch, Samples, Side, Trial
from benchmarks.runner.installation import CACHE, Installation, install_jobrunner, install_peer
from benchmarks.runner.records import Record, new_record
from benchmarks.runner.resources import sampled_peaks

# A peer that takes this long, and this many times as long as jobrunner, runs once: no noise would change the winner.
_SLOW_S = 8
_SLOW_RATIO = 2
_TRIAL_S_MAX = 3_600
_STOP_S_MAX = 10

_LOG_FILE = "log"
_LOG_CHARACTERS_MAX = 3_000


class InstalledSide(NamedTuple):
    side: Side
    installation: Installation


def install_sides(benchmark: Benchmark, base: Path | None) -> list[InstalledSide]:
    """Install all sides. With `base`, the second side is jobrunner from that tree."""
    installed = []
    for side in benchmark.sides:
        installation = install_peer(side.peer) if side.peer else install_jobrunner(ROOT, benchmark.packages)
        installed.append(InstalledSide(side, installation))
    if base is not None:
        installed.insert(
            1, InstalledSide(benchmark.sides[0]._replace(name="base"), install_jobrunner(base, benchmark.packages))
        )
    return installed


def measure(benchmark: Benchmark, sides: Sequence[InstalledSide], data: Path) -> Record:
    versions = {side.name: installation.versions for side, installation in sides}
    record = new_record(benchmark, versions)
    with _workspace() as workspace:
        for workload in benchmark.workloads:
            trial = Trial(workload=workload, size=benchmark.size, data=data, output=workspace / "trial/output")
            able = [entry for entry in sides if entry.side.workloads is None or workload in entry.side.workloads]
            record.samples.update(_run_rounds(benchmark, able, trial, workspace))
    return record


@contextmanager
def _workspace() -> Iterator[Path]:
    """Yield a directory with a copy of the benchmarks. Beside the original, a side would import this tree's package."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=CACHE) as directory:
        shutil.copytree(ROOT / "benchmarks", Path(directory, "benchmarks"), ignore=shutil.ignore_patterns("*.pyc"))
        compileall.compile_dir(directory, quiet=1)
        yield Path(directory)


def _run_rounds(benchmark: Benchmark, sides: Sequence[InstalledSide], trial: Trial, workspace: Path) -> Samples:
    samples: Samples = {}
    first_name = sides[0].side.name
    expected = None

    for number in range(benchmark.rounds):
        for installed in sides:
            name = installed.side.name
            try:
                figures, answer = _run_trial(benchmark, installed, trial, workspace)
            except BenchmarkError as error:
                raise BenchmarkError(f"{name} failed on {trial.workload}: {error}\n{_end_of_log(trial)}") from None

            if expected is None:
                expected = answer
            if not benchmark.is_same(answer, expected):
                answers = f"{name} gave {answer!r:.300}, but {first_name} gave {expected!r:.300}"
                raise BenchmarkError(f"the answers to {trial.workload} differ: {answers}")

            for label, value in figures.items():
                print(f"round {number + 1}  {name:18}{value:10.3f}  {label}", file=sys.stderr)
                samples.setdefault(label, {}).setdefault(name, []).append(round(value, 4))

        if number == 0 and trial.workload in samples:
            seconds = samples[trial.workload]
            limit_s = max(_SLOW_S, _SLOW_RATIO * seconds[first_name][0])
            sides = [entry for entry in sides if entry.side.peer is None or seconds[entry.side.name][0] < limit_s]
        # No side always follows the same other side.
        sides = sides[::-1]
    return samples


def _run_trial(benchmark: Benchmark, installed: InstalledSide, trial: Trial, workspace: Path) -> tuple[Figures, object]:
    """Run one side once. Return its figures and its answer."""
    side, installation = installed
    directory = trial.output.parent
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()

    command = [installation.python, "-m", timed.__name__, side.run.__module__, side.run.__name__, *map(str, trial)]
    # Variables such as PYTHONUNBUFFERED and JOBRUNNER_CLUSTER would change what is measured.
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "JOBRUNNER_"))}
    variables["PYTHONPATH"] = str(workspace)
    variables["CLASSPATH"] = installation.class_path
    # Daft would report its use from a background thread.
    variables["DO_NOT_TRACK"] = "true"
    variables["XDG_CACHE_HOME"] = str(workspace / "cache" / side.name)

    sampling = nullcontext({})
    if benchmark.samples_peaks:
        variables["TMPDIR"] = variables["XDG_CACHE_HOME"] = str(directory)
        sampling = sampled_peaks(trial.workload, directory)

    def launch(more_variables: dict[str, str]) -> subprocess.Popen[bytes]:
        with open(directory / _LOG_FILE, "a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            return subprocess.Popen(command, cwd=directory, env=variables | more_variables, process_group=0, **streams)

    if benchmark.supervise is not None:
        return benchmark.supervise(side, trial, launch), None

    answer = None
    with benchmark.fixture(trial):
        if benchmark.generate is not None:
            _fill_page_cache(benchmark.input_directories(trial))
        # Otherwise this side would wait for the dirty pages of the previous one.
        os.sync()
        with sampling as peaks:
            seconds = _time_process(launch)
        figures = {trial.workload: seconds, **peaks}
        if benchmark.answer is not None:
            answer = benchmark.answer(trial)

    if (directory / timed.FIGURES_FILE).exists():
        figures = json.loads((directory / timed.FIGURES_FILE).read_text())
    return figures, answer


def _fill_page_cache(directories: Sequence[Path]) -> None:
    """Read the input before each side runs, so that the first side does not fill the cache for the others."""
    buffer = bytearray(1 << 20)
    for directory in directories:
        for path in filter(Path.is_file, directory.rglob("*")):
            with path.open("rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass


def _time_process(launch: Launch) -> float:
    started = time.perf_counter()
    process = launch({})
    # A wait with a timeout would poll, and round times up.
    deadline = threading.Timer(_TRIAL_S_MAX, stop, [process])
    deadline.start()
    try:
        status = process.wait()
        seconds = time.perf_counter() - started
    finally:
        deadline.cancel()
        stop(process)
    if status:
        raise BenchmarkError(f"status {status}")
    return seconds


def _end_of_log(trial: Trial) -> str:
    log = trial.output.with_name(_LOG_FILE)
    return log.read_text(errors="replace")[-_LOG_CHARACTERS_MAX:] if log.exists() else ""


def stop(process: subprocess.Popen[bytes]) -> None:
    """Let a side stop its servers, and then kill what is left, which would slow down the next side."""
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(_STOP_S_MAX)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
