"""One trial: run a system's program, inject the fault, read the output, and run the program again if needed."""

import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import NamedTuple, Self

import psutil
import pyarrow as pa
from deltalake import write_deltalake

import jobrunner as jr
from benchmarks.faults.job import FAULTS, Action, Calls
from benchmarks.faults.outcome import NEW_OUTPUT, Outcome, read_view
from benchmarks.faults.programs import CLUSTER_DIRECTORY, SETTINGS, SLOTS, WORKERS
from benchmarks.runner.definition import BenchmarkError, Figures, Launch, Side, Trial
from jobrunner.testing import LocalCluster

# The fault waits until nothing has changed for this long, so that the other tasks have written all that they will.
_QUIET_S = 6
_POLL_S = 0.5
_WAIT_S_MAX = 600


class System(NamedTuple):
    side: Side
    writes_delta: bool = False
    needs_cluster: bool = False


class Run:
    """A running program, and all processes that it has started. Some of those would outlive it."""

    def __init__(self, launch: Launch, scratch: str) -> None:
        self._process = launch({"TMPDIR": scratch, "XDG_CACHE_HOME": scratch})
        self._program = psutil.Process(self._process.pid)
        self.descendants: set[psutil.Process] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()

    def _find_descendants(self) -> None:
        with suppress(psutil.NoSuchProcess):
            self.descendants.update(self._program.children(recursive=True))

    def has_ended(self) -> bool:
        self._find_descendants()
        return self._process.poll() is not None

    def wait(self, poll_s: float = _POLL_S) -> int:
        """Return the program's exit status."""
        _wait_until(self.has_ended, "the program to end", poll_s)
        return self._process.returncode

    def kill(self) -> None:
        with suppress(psutil.NoSuchProcess):
            self._program.suspend()
        self._find_descendants()
        _kill([self._program, *self.descendants])
        self._process.wait()


def run_trial(system: System, trial: Trial, launch: Launch) -> Figures:
    """Return the figures of an `Outcome`. Raises BenchmarkError if the program hangs, or fails without a fault."""
    fault = FAULTS[trial.workload]
    directory = trial.output.parent
    stages = [Calls(directory, "first"), Calls(directory, "second")]
    held_calls = Calls(directory, fault.stage)
    for calls in stages:
        calls.log.touch()
    if fault.shuffles:
        _write_old_output(system, trial)

    starting = nullcontext()
    if system.needs_cluster:
        cluster_directory = directory / CLUSTER_DIRECTORY
        starting = LocalCluster(masters=3, workers=WORKERS, slots=SLOTS, settings=SETTINGS, directory=cluster_directory)

    # Not within the trial's directory, where the paths of Ray's sockets would be too long.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, starting as cluster:
        with Run(launch, scratch) as run:
            hold_file = _wait_for_held_call(run, held_calls, trial.output)
            earlier_rows = {calls: set(calls.row_ids()) for calls in stages}
            _inject(fault.action, run, held_calls, hold_file, cluster)

        if cluster is not None:
            _wait_until(lambda: all(job.finished_at for job in cluster.client.jobs()), "the cluster's job to end")
        after_fault = read_view(trial.output, rows=trial.size, is_delta=system.writes_delta)

        if after_fault != NEW_OUTPUT:
            with Run(launch, scratch) as run:
                if status := run.wait():
                    raise BenchmarkError(f"the second run ended with status {status}")

    at_end = read_view(trial.output, rows=trial.size, is_delta=system.writes_delta)
    outcome = Outcome(after_fault=after_fault, at_end=at_end, repeated=_repeated_percent(earlier_rows))
    return outcome.figures(trial.workload)


def _write_old_output(system: System, trial: Trial) -> None:
    old_rows = pa.table({"id": range(-trial.size, 0)})
    if system.writes_delta:
        write_deltalake(trial.output, old_rows)
    else:
        # jobrunner overwrites only its own outputs. To the others, this is a directory of Parquet files like any other.
        jr.from_arrow(old_rows).write_parquet(trial.output, inline=True)


def _wait_for_held_call(run: Run, calls: Calls, output: Path) -> Path:
    """Wait until a call is held and the output no longer changes. Return the file that holds the call."""

    def is_held() -> bool:
        if run.has_ended():
            raise BenchmarkError("the program ended before the fault")
        return calls.find_hold_file() is not None

    def is_quiet() -> bool:
        earlier_files = set(output.rglob("*"))
        time.sleep(_QUIET_S)
        return is_held() and set(output.rglob("*")) == earlier_files

    _wait_until(is_held, "the last call")
    _wait_until(is_quiet, "the output to stop changing")
    return calls.find_hold_file()


def _inject(action: Action, run: Run, calls: Calls, hold_file: Path, cluster: LocalCluster | None) -> None:
    """Cause a fault, and return when the program has ended and the fault's cause is gone."""
    if action is Action.RAISE:
        calls.error_file.touch()
        run.wait()
        hold_file.unlink()
        return

    if action is Action.KILL_WORKER:
        worker = psutil.Process(int(hold_file.read_text()))
        is_ours = worker in run.descendants if cluster is None else worker.pid in [each.pid for each in cluster.workers]
        if not is_ours:
            raise BenchmarkError(f"process {worker.pid} is not one of the program's workers")
        _kill([worker, *worker.children(recursive=True)])
    else:
        run.kill()
        if cluster is not None:
            cluster.kill_leader()
    hold_file.unlink()
    run.wait()


def _kill(processes: Iterable[psutil.Process]) -> None:
    """Kill processes as a lost machine would. All stop first, so that none reacts to the death of another."""
    processes = [process for process in processes if not _is_resource_tracker(process)]
    for send_signal in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                send_signal(process)


def _is_resource_tracker(process: psutil.Process) -> bool:
    """Return whether this is the process of `multiprocessing` that deletes the others' semaphores, and then exits."""
    with suppress(psutil.NoSuchProcess):
        return "from multiprocessing.resource_tracker import main" in " ".join(process.cmdline())
    return False


def _repeated_percent(earlier_rows: dict[Calls, set[int]]) -> float:
    """Return which share of the calls before the fault was made more than once. Several retries count as one."""
    repeated = 0
    for calls, row_ids in earlier_rows.items():
        counts = Counter(calls.row_ids())
        repeated += sum(counts[row_id] > 1 for row_id in row_ids)
    return 100 * repeated / sum(map(len, earlier_rows.values()))


def _wait_until(condition: Callable[[], bool], what: str, poll_s: float = _POLL_S) -> None:
    """Poll slowly, since a condition may list all processes. The runner adds the log to a BenchmarkError."""
    deadline = time.monotonic() + _WAIT_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"waited {_WAIT_S_MAX} s for {what}")
        time.sleep(poll_s)
