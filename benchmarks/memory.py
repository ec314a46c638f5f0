"""Benchmark of peak memory, disk use and time for jobs that would exhaust memory without limits.

    python -m benchmarks.memory [CASE ...] [--scale 1.0] [--limit MIB] [--set section.key=value]... [--dir DIR]

Each case is one `jobrunner run` with three masters and two slots. Settings are the defaults, except for those of the
case, --set, and attempt.memory_bytes (256 MiB, unless the case or --limit overrides it).

Memory is sampled four times per second: the PSS of the whole process tree (including mapped block files, which the
kernel can reclaim), its anonymous part (Pss_Anon), and the largest RssAnon of any one process. Disk use covers the
cluster directory and the output. A case that is expected to fail specifies its error message.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

_PERIOD_S = 0.25
_JOBS = Path(__file__).with_name("memory_jobs.py")
_LINE_BYTES = 1 << 30


@dataclass(frozen=True)
class Case:
    """A job from memory_jobs.py on a scalable input that `make` writes. `fails` is the expected error message."""

    job: str
    make: Callable[[Path, float], None]
    settings: tuple[str, ...] = ()
    params: tuple[str, ...] = ()
    reducers: int = 2
    fails: str = ""
    limit: int = 256  # Memory limit per attempt, in MiB.


def seeds(count: int, *, files: int = 4) -> Callable[[Path, float], None]:
    """Return a function that writes `count` numbers, one per line, across several files."""

    def make(directory: Path, scale: float) -> None:
        for number in range(files):
            rows = range(number, max(files, int(count * scale)), files)
            (directory / f"{number}.txt").write_text("".join(f"{row}\n" for row in rows))

    return make


def one_line(directory: Path, scale: float) -> None:
    """Write a 1 GiB line between short ones."""
    with open(directory / "long.txt", "wb") as file:
        file.write(b"short\n")
        for _ in range(int(_LINE_BYTES * scale) >> 20):
            file.write(b"x" * (1 << 20))
        file.write(b"\nshort\n")


def many_files(directory: Path, scale: float) -> None:
    """Write 100,000 one-line files in 100 directories."""
    for number in range(int(100_000 * scale)):
        below = directory / f"{number % 100:02}"
        below.mkdir(exist_ok=True)
        (below / f"{number:06}.txt").write_text("some words in a line\n")


def text(directory: Path, scale: float) -> None:
    """Write 32 MiB of 100-byte lines."""
    row = ("words " * 16 + "%03d\n").encode()
    with open(directory / "text.txt", "wb") as file:
        for _ in range(int((32 << 20) * scale) // 100_000 + 1):
            file.write(b"".join(row % number for number in range(1_000)))


ONE_TASK_A_FILE = ("input.split_files_max=1",)
ONCE = ("attempt.failures_max=1",)
CASES = {
    "one-key-generator": Case("one_key_generator", seeds(100), ONE_TASK_A_FILE),
    "one-key-sum": Case("one_key_sum", seeds(100), ONE_TASK_A_FILE),
    "one-key-sorted": Case("one_key_sorted", seeds(100), ONE_TASK_A_FILE),
    "one-key-collect": Case("one_key_collect", seeds(100), (*ONE_TASK_A_FILE, *ONCE), fails="attempt.memory_bytes"),
    "many-keys-count": Case("many_keys_count", seeds(200), ONE_TASK_A_FILE),
    "many-keys-generator": Case("many_keys_generator", seeds(200), ONE_TASK_A_FILE),
    "long-line-refused": Case("long_line", one_line, ONCE, fails="input.line_bytes_max", limit=1024),
    "long-line-allowed": Case("long_line", one_line, ("input.line_bytes_max=1500000000",), limit=4096),
    "small-files": Case("small_files", many_files),
    "amplified": Case("amplified", text),
    "huge-values": Case("huge_values", seeds(40), ONE_TASK_A_FILE, ("mib=32",), limit=1024),
    "value-too-large": Case("huge_values", seeds(4), ("shuffle.record_bytes_max=16777216", "attempt.failures_max=1"),
                            ("mib=32",), fails="shuffle.record_bytes_max"),
    "huge-batches": Case("huge_batches", seeds(50, files=50), ONE_TASK_A_FILE, ("rows=400000",)),
    "huge-batch-refused": Case("huge_batches", seeds(4), ONCE, ("rows=8000000",), fails="attempt.memory_bytes"),
}  # fmt: skip


@dataclass
class Peaks:
    """The peak values observed, in bytes."""

    tree: int = 0
    own: int = 0
    process: int = 0
    disk: int = 0
    processes: dict[int, int] = field(default_factory=dict)

    def look(self, root: int, *directories: Path) -> None:
        tree = tree_own = 0
        for pid in descendants(root):
            pss, anonymous, own = memory_of(pid)
            tree += pss
            tree_own += anonymous
            self.processes[pid] = max(own, self.processes.get(pid, 0))
        self.tree = max(self.tree, tree)
        self.own = max(self.own, tree_own)
        self.process = max(self.processes.values(), default=0)
        self.disk = max(self.disk, sum(map(disk_of, directories)))


def descendants(root: int) -> list[int]:
    """Return a process and its current descendants."""
    parents: dict[int, int] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                parents[int(entry)] = int(Path("/proc", entry, "stat").read_text().rpartition(")")[2].split()[1])
            except OSError:
                continue
    found, new = [root], [root]
    while new:
        new = [pid for pid, parent in parents.items() if parent in new]
        found += new
    return found


def memory_of(pid: int) -> tuple[int, int, int]:
    """Return the PSS, Pss_Anon and RssAnon of a process in bytes, or zeros if it has exited."""
    try:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0, 0, 0
    fields = dict(re.findall(r"^(\w+):\s+(\d+) kB", rollup + status, re.M))
    pss, anonymous, own = (int(fields.get(name, 0)) << 10 for name in ("Pss", "Pss_Anon", "RssAnon"))
    return pss, anonymous, own


def disk_of(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                total += os.lstat(os.path.join(parent, name)).st_blocks * 512
            except OSError:
                continue
    return total


def run_case(name: str, case: Case, root: Path, *, scale: float, limit: int, settings: list[str]) -> str:
    """Run a case and return its table row. Raises RuntimeError if the job's outcome is unexpected."""
    source, scratch, output = root / "in", root / "tmp", root / "out"
    for directory in (source, scratch, output):
        directory.mkdir(parents=True)
    case.make(source, scale)
    command = [sys.executable, "-m", "jobrunner", "run", f"{_JOBS}:{case.job}", str(source)]
    command += ["--output", str(output / "result"), "--slots", "2", "--reducers", str(case.reducers)]
    limits = f"attempt.memory_bytes={limit << 20}", f"worker.memory_bytes={limit << 21}"
    for setting in (*limits, *case.settings, *settings):
        command += ["--set", setting]
    for param in case.params:
        command += ["--param", param]
    peaks, began = Peaks(), time.monotonic()
    with open(root / "log", "w+b") as log:
        job = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, "TMPDIR": str(scratch)})
        try:
            while job.poll() is None:
                peaks.look(job.pid, scratch, output)
                time.sleep(_PERIOD_S)
        finally:
            job.terminate()
            job.wait()
        seconds = time.monotonic() - began
        log.seek(0)
        said = log.read().decode(errors="replace")
    if job.returncode != (1 if case.fails else 0) or case.fails not in said:
        raise RuntimeError(f"{name}: exit status {job.returncode}\n{said[-8000:]}")
    if case.fails:
        print(next((line for line in said.splitlines() if case.fails in line), said))
    sizes = (f"{size / (1 << 20):10,.0f}" for size in (peaks.tree, peaks.own, peaks.process, peaks.disk))
    return f"{name:20} {'fails' if case.fails else 'done':6} {seconds:7.1f} {limit:6,}{''.join(sizes)}"


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    words.add_argument("--scale", type=float, default=1.0)
    words.add_argument("--limit", type=int, help="memory limit per attempt in MiB (default: per case)")
    words.add_argument("--set", action="append", default=[], dest="settings")
    words.add_argument("--dir", help="working directory for input, scratch and output (default: temporary)")
    asked = words.parse_args()
    print(
        f"{'case':20} {'end':6} {'seconds':>7} {'limit':>6}{'tree MiB':>10}{'own':>10}{'process':>10}{'disk MiB':>10}",
        flush=True,
    )
    for name in asked.cases:
        root = Path(tempfile.mkdtemp(prefix="memory-", dir=asked.dir))
        try:
            limit = asked.limit or CASES[name].limit
            row = run_case(name, CASES[name], root, scale=asked.scale, limit=limit, settings=asked.settings)
            print(row, flush=True)
        finally:
            shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main()
