"""A sort and a skewed join on real workers, while one of them after another is killed and replaced with an empty disk.

    python -m benchmarks.spot --on ray|namespaces [--workers 20] [--sort-mib 4096] [--join-mib 4096] [--kill-every 15]
                              [--only sort|join] [--checkpoint] [--set SECTION.KEY=VALUE ...]

The cluster has three masters, and workers with one slot each. With `ray`, they run on four Ray nodes on this machine.
The leader then sees a kill at once. With `namespaces`, each daemon has a host of its own and uses TLS (see
tests/faults/hosts), and a kill is noticed only when the lease expires. `--kill-every 0` kills no worker.

The sort reads 100-byte rows with random 10-byte keys. The join shuffles both sides, and half of its left rows have one
key. After the cluster has stopped, pyarrow checks the order, and DuckDB the row counts and checksums. The exit status
is 1 if a job fails, is wrong, or ends before the first kill. The defaults are meant for 24 GiB of memory and 25 GiB
in TMPDIR. Nothing is left there.
"""

import argparse
import json
import math
import os
import random
import shutil
import signal
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from jobrunner.support.settings.structs import Settings
from tests.faults.hosts.deployment import Deployment
from tests.faults.hosts.namespaces import SHARED
from tests.integration.ray.nodes import Nodes, RayCluster

MIB = 1 << 20
ROW_BYTES = 100
FILE_ROWS = 320_000
LEFT_ROWS_PER_KEY = 10
RAY_NODES = 4
WORKER_HOSTS = string.ascii_lowercase[3:]  # The masters run on a, b and c.

SETTINGS: dict[str, object] = {
    "worker.slots": 1,
    "worker.memory_bytes": 768 * MIB,  # Each worker would otherwise assume that it has the machine to itself.
    # All daemons share this machine's CPUs and disk, so they respond more slowly than on a real cluster.
    "session.ttl_ms": 10_000,
    "raft.election_ms": 2_000,
    "cluster.start_timeout_ms": 300_000,
    # The test fixtures change these defaults.
    "session.heartbeat_ms": Settings().session.heartbeat_ms,
    "attempt.speculation_percent": Settings().attempt.speculation_percent,
    "input.split_files_max": Settings().input.split_files_max,
}

JOBS = {
    "sort": """
import jobrunner as jr
job = jr.read_parquet("{data}/rows").sort("key").to_job("parquet")
""",
    "join": """
import jobrunner as jr
job = jr.read_parquet("{data}/left").join(jr.read_parquet("{data}/right"), on="key", broadcast=False).to_job("parquet")
""",
}


# --- clusters ---------------------------------------------------------------------------------------------------------


class Cluster(Protocol):
    shared: Path  # The directory that all workers share.
    mount: str  # Its path on the workers.

    def start_command(self, *arguments: str) -> "subprocess.Popen[str]":
        """Start a jobrunner command for this cluster, with a pipe as its stdout."""
        ...

    def replace_worker(self, number: int) -> bool:
        """Kill a worker, and have it start again with an empty directory. Return False if it was not running."""
        ...


class OnRay:
    def __init__(self, stack: ExitStack, home: Path, workers: int, settings: Mapping[str, object]) -> None:
        self.shared = home / "shared"
        self.shared.mkdir()
        self.mount = str(self.shared)
        os.environ["RAY_TMPDIR"] = str(home)
        nodes = Nodes(RAY_NODES, cpus=math.ceil((workers + 1) / RAY_NODES))
        stack.callback(nodes.close)
        self._cluster = RayCluster(home, nodes.address, masters=3, workers=workers, settings=dict(settings))
        stack.callback(self._cluster.down)
        self._cluster.up()
        self._cluster.wait_healthy()

    def start_command(self, *arguments: str) -> "subprocess.Popen[str]":
        argv = [sys.executable, "-m", "jobrunner", *arguments, "--dir", str(self._cluster.directory)]
        return subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)

    def replace_worker(self, number: int) -> bool:
        pids = [one.pid for one in self._cluster.info().workers if one.id == number and one.state != "lost"]
        if not pids:
            return False
        (directory,) = self._cluster.home.glob(f"nodes/*/*/worker-{number}")
        lost = self._cluster.home / "lost-disk"
        os.kill(pids[0], signal.SIGSTOP)  # Its actor restarts it at once, so the disk must go first.
        directory.rename(lost)
        os.kill(pids[0], signal.SIGKILL)
        _delete(lost)
        return True


class InNamespaces:
    def __init__(self, stack: ExitStack, home: Path, workers: int, settings: Mapping[str, object]) -> None:
        self._hosts = Deployment(home / "hosts")
        stack.callback(self._hosts.close)
        self._hosts.start(masters="abc", workers=WORKER_HOSTS[:workers], settings=settings)
        self.shared = self._hosts.shared
        self.mount = SHARED

    def start_command(self, *arguments: str) -> "subprocess.Popen[str]":
        return self._hosts.client.popen(["jobrunner", *arguments, "--dir", "/etc/jobrunner"], stdout=subprocess.PIPE)

    def replace_worker(self, number: int) -> bool:
        host = self._hosts[WORKER_HOSTS[number]]
        was_running = host.is_running("worker")
        host.power_off()  # SIGKILL for all its processes.
        _delete(host.disk / f"etc/jobrunner/worker-{number}")
        host.power_on()
        return was_running


def _delete(directory: Path) -> None:
    """Delete a killed worker's directory, to which its slots may write for another moment."""
    while directory.exists():
        shutil.rmtree(directory, ignore_errors=True)


CLUSTERS: dict[str, Callable[[ExitStack, Path, int, Mapping[str, object]], Cluster]] = {
    "ray": OnRay,
    "namespaces": InNamespaces,
}


# --- data -------------------------------------------------------------------------------------------------------------


def random_bytes(generator: np.random.Generator, rows: int, width: int) -> pa.Array:
    data = pa.py_buffer(generator.bytes(rows * width))
    return pa.Array.from_buffers(pa.binary(width), rows, [None, data]).cast(pa.binary())


def write_files(directory: Path, rows: int, columns: Callable[[np.ndarray], dict[str, object]]) -> None:
    """Write Parquet files. `columns` gets the numbers of a file's rows."""
    directory.mkdir(parents=True)
    for first in range(0, rows, FILE_ROWS):
        table = pa.table(columns(np.arange(first, min(rows, first + FILE_ROWS))))
        pq.write_table(table, directory / f"{first:012}.parquet", compression="none", use_dictionary=False)


def write_sort_input(data: Path, rows: int) -> None:
    generator = np.random.default_rng(1)

    def columns(numbers: np.ndarray) -> dict[str, object]:
        key = random_bytes(generator, len(numbers), 10)
        return {"key": key, "payload": random_bytes(generator, len(numbers), ROW_BYTES - 10)}

    write_files(data / "rows", rows, columns)


def write_join_input(data: Path, rows: int) -> None:
    """Half of the left rows have the key 0. Some of the others have no match."""
    generator = np.random.default_rng(2)
    keys = rows // LEFT_ROWS_PER_KEY

    def left(numbers: np.ndarray) -> dict[str, object]:
        key = generator.integers(0, keys + keys // 20, len(numbers))
        key[numbers % 2 == 0] = 0
        return {"id": numbers, "key": key, "payload": random_bytes(generator, len(numbers), ROW_BYTES - 16)}

    def right(numbers: np.ndarray) -> dict[str, object]:
        return {"key": numbers, "label": random_bytes(generator, len(numbers), 16)}

    write_files(data / "left", rows, left)
    write_files(data / "right", keys, right)


# --- verification -----------------------------------------------------------------------------------------------------


def compare(data: Path, output: Path, *, expected: str, columns: str) -> list[str]:
    """Compare the row count, and a checksum that ignores the order, with those of the SQL relation `expected`."""
    with duckdb.connect(config={"memory_limit": "4GB", "temp_directory": str(data / "duckdb")}) as database:
        query = f"SELECT count(*), sum(hash({columns})) FROM "
        wanted = database.execute(query + expected).fetchone()
        found = database.execute(query + f"'{output}/*.parquet'").fetchone()
    if found != wanted:
        return [f"rows and checksum: found {found}, expected {wanted}"]
    return []


def check_sort(data: Path, output: Path) -> list[str]:
    problems = compare(data, output, expected=f"'{data}/rows/*.parquet'", columns="key, payload")
    last = pa.array([b""])
    for part in sorted(output.glob("*.parquet")):
        keys = pq.read_table(part, columns=["key"])["key"].cast(pa.binary())
        keys = pa.concat_arrays([last, *keys.chunks])
        if pc.any(pc.less(keys[1:], keys[:-1])).as_py():
            problems.append(f"{part.name} is out of order")
        last = keys[-1:]
    return problems


def check_join(data: Path, output: Path) -> list[str]:
    joined = f"'{data}/left/*.parquet' JOIN '{data}/right/*.parquet' USING (key)"
    return compare(data, output, expected=joined, columns="id, key, payload, label")


CHECKS = {"sort": check_sort, "join": check_join}


# --- trials -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Trial:
    """`status` is the job's final status, as JSON."""

    seconds: float
    kills: int
    status: dict


def output_of(cluster: Cluster, *arguments: str) -> str:
    process = cluster.start_command(*arguments)
    output, _ = process.communicate()
    if process.returncode:
        raise SystemExit(f"jobrunner {arguments[0]} exited with status {process.returncode}")
    return output


def run_trial(cluster: Cluster, name: str, options: argparse.Namespace) -> Trial:
    """Run a job, and replace a random worker at fixed intervals from its submission until it ends."""
    mount = cluster.mount
    (cluster.shared / f"{name}_job.py").write_text(JOBS[name].format(data=f"{mount}/data"))
    arguments = [f"{mount}/{name}_job.py", "--output", f"{mount}/{name}"]
    if options.checkpoint:
        arguments += ["--checkpoint", f"{mount}/checkpoint"]
    job = output_of(cluster, "submit", *arguments).strip()
    started = time.monotonic()
    victims = random.Random(f"{name} {options.seed}")
    kills = 0
    waiter = cluster.start_command("wait", job, "--timeout", str(options.timeout))
    due = started + options.kill_every
    while waiter.poll() is None:
        if options.kill_every and time.monotonic() >= due:
            number = victims.randrange(options.workers)
            if cluster.replace_worker(number):
                print(f"{time.monotonic() - started:6.0f} s  {name}: killed worker {number}", file=sys.stderr)
                kills += 1
                due += options.kill_every
        time.sleep(0.1)
    seconds = time.monotonic() - started
    waiter.communicate()
    status = json.loads(output_of(cluster, "status", job, "--json"))
    if status["finished_at"] is None:  # It would slow down the next trial.
        output_of(cluster, "kill", job)
    return Trial(seconds, kills, status)


def print_trial(name: str, trial: Trial) -> None:
    print(f"{name}: {trial.status['state']} after {trial.seconds:.0f} s, with {trial.kills} workers killed")
    for stage in trial.status["stages"]:
        attempts = ", ".join(f"{count} {kind}" for kind, count in stage["attempts"].items() if count)
        print(f"  {stage['name']}: {stage['done']} of {stage['tasks']} tasks; attempts: {attempts}", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--on", choices=CLUSTERS, required=True)
    parser.add_argument("--workers", type=int, default=20)
    parser.add_argument("--sort-mib", type=int, default=4096)
    parser.add_argument("--join-mib", type=int, default=4096, help="size of the left side")
    parser.add_argument("--kill-every", type=float, default=15, metavar="SECONDS")
    parser.add_argument("--seed", type=int, default=1, help="chooses the workers that are killed")
    parser.add_argument("--timeout", type=float, default=1800, metavar="SECONDS", help="for each job")
    parser.add_argument("--only", choices=JOBS)
    parser.add_argument("--checkpoint", action="store_true")
    parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE")
    options = parser.parse_args()
    if options.on == "namespaces" and options.workers > len(WORKER_HOSTS):
        parser.error(f"--workers: at most {len(WORKER_HOSTS)} in namespaces")
    return options


def run_all(home: Path, options: argparse.Namespace) -> bool:
    """Run and check the jobs. Return whether all gave the right output."""
    names = [name for name in JOBS if options.only in (None, name)]
    data = home / "data"
    if "sort" in names:
        write_sort_input(data, options.sort_mib * MIB // ROW_BYTES)
    if "join" in names:
        write_join_input(data, options.join_mib * MIB // ROW_BYTES)
    settings = SETTINGS | dict(setting.split("=", 1) for setting in options.set)
    trials = {}
    with ExitStack() as stack:
        started = time.monotonic()
        cluster = CLUSTERS[options.on](stack, home, options.workers, settings)
        print(f"{options.workers} workers on {options.on} started in {time.monotonic() - started:.0f} s", flush=True)
        data = data.rename(cluster.shared / "data")
        for name in names:
            trials[name] = run_trial(cluster, name, options)
            print_trial(name, trials[name])
    is_right = True
    for name, trial in trials.items():
        if trial.status["state"] == "committed":
            problems = CHECKS[name](data, cluster.shared / name)
        else:
            problems = [f"no output: {trial.status['error']}"]
        if options.kill_every and not trial.kills:
            problems.append("it ended before the first kill: use more data, or a shorter --kill-every")
        print(f"{name}: {'; '.join(problems) or 'the output is right'}")
        is_right = is_right and not problems
    return is_right


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up, as after Ctrl-C.
    with tempfile.TemporaryDirectory(prefix="s") as home:  # A short name, because Ray puts sockets below it.
        is_right = run_all(Path(home), options)
    sys.exit(int(not is_right))


if __name__ == "__main__":
    main()
