"""The cost of a block: the CPU time of one shuffle, divided among few and among many maps and reducers.

    python -m benchmarks.blocks [--base TREE] [--tasks 10 500] [--pairs 1000000]

A pair has about 60 bytes. The cluster has three masters and three workers with one slot each, and uses lz4 and no TLS.
The CPU time is that of all processes, from the start of the cluster to its end. TREE is a checkout of another version,
which runs with its own `.venv` if it has one. Needs Linux.
"""

import argparse
import ctypes
import hashlib
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_LINE_BYTES = 20


def pairs(line: str) -> Iterator[tuple[str, str]]:
    """Yield the pairs with the numbers in a range. Their values do not compress."""
    first, end = map(int, line.split())
    for number in range(first, end):
        text = hashlib.sha1(b"%d" % number).hexdigest()
        yield f"{number:010}", text


def only_value(key: str, values: Iterator[str]) -> Iterator[tuple[str, str]]:
    (value,) = values
    yield key, value


def run_job(directory: Path, tasks: int, count: int) -> None:
    """Run the shuffle with the jobrunner that this interpreter imports."""
    from jobrunner import Job
    from jobrunner.testing import LocalCluster

    source = directory / "ranges"
    source.mkdir()
    for number in range(tasks):
        line = f"{number * count // tasks:9} {(number + 1) * count // tasks:9}\n"
        (source / f"{number:06}.txt").write_text(line)
    settings = {"input.split_bytes": _LINE_BYTES, "shuffle.compression": "lz4"}
    with LocalCluster(masters=3, workers=3, slots=1, settings=settings) as cluster:
        job = Job(map=pairs, reduce=only_value)
        handle = cluster.client.submit(job, input=str(source), output=str(directory / "out"), reducers=tasks)
        handle.wait()
        counts = {stage.name: stage.tasks for stage in handle.status().stages}
        assert (counts["map"], counts["reduce"]) == (tasks, tasks), counts


def measure(tree: Path, tasks: int, count: int) -> tuple[float, int]:
    """Run the job from a source tree. Return the CPU seconds, and an order-independent hash of the output."""
    python = tree / ".venv/bin/python"
    if not python.exists():
        python = Path(sys.executable)
    with tempfile.TemporaryDirectory() as directory:
        before = _children_cpu_s()
        command = [str(python), __file__, "--run", directory, "--tasks", str(tasks), "--pairs", str(count)]
        environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
        process = subprocess.Popen(command, cwd=directory, env=environment)
        with suppress(ChildProcessError):
            while True:  # The daemons become children of this process, which then accounts for their CPU time.
                pid, status = os.wait()
                if pid == process.pid:
                    process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            sys.exit(f"{tree}: the job failed")
        seconds = _children_cpu_s() - before
        lines = [line for part in Path(directory, "out").glob("part-*") for line in part.read_bytes().splitlines()]
    if len(lines) != count:
        sys.exit(f"{tree}: {len(lines)} pairs instead of {count}")
    return seconds, sum(map(hash, lines))


def _children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--base", type=Path, help="source tree of an earlier version")
    parser.add_argument("--tasks", type=int, nargs="+", default=[10, 500], help="numbers of maps, and of reducers")
    parser.add_argument("--pairs", type=int, default=1_000_000)
    parser.add_argument("--run", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        run_job(options.run, options.tasks[0], options.pairs)
        return
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for tasks in options.tasks:
        seconds, digest = measure(Path(__file__).resolve().parents[1], tasks, options.pairs)
        print(f"{tasks} by {tasks}: {seconds:.1f} CPU s", flush=True)
        if options.base:
            base_seconds, base_digest = measure(options.base.resolve(), tasks, options.pairs)
            if digest != base_digest:
                sys.exit("the outputs differ")
            print(f"    base: {base_seconds:.1f} CPU s, ratio {seconds / base_seconds:.2f}", flush=True)


if __name__ == "__main__":
    main()
