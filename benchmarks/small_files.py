"""Benchmark of many small files as records, against Ray Data's read_binary_files.

    python -m benchmarks.small_files DATA_DIR [--count 100000] [--rounds 3]

Both sides read every file of 4 KiB, call the same function on its path and content, and write one CSV row per file.
Runs alternate, are timed from process start to exit, and must write the same rows. Both times include a cold start: of
three masters and a worker, or of Ray. The input is generated in DATA_DIR on first use, and is in the page cache.
"""

import argparse
import csv
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from pathlib import Path
from typing import Any

FILE_BYTES = 4_096
FILES_PER_DIRECTORY = 1_000


def describe(path: str, data: bytes) -> tuple[str, int]:
    return os.path.basename(path), zlib.crc32(data)


def map_file(file: Any) -> list[tuple[str, int]]:
    return [describe(file.path, file.read())]


def map_batch(batch: dict[str, Any]) -> dict[str, Any]:
    names, checksums = zip(*map(describe, batch["path"], batch["bytes"]), strict=True)
    return {"name": list(names), "checksum": list(checksums)}


def run_jobrunner(source: Path, output: Path) -> None:
    from jobrunner import Job

    Job(map=map_file, input_format="files", output_format="csv").run(input=source, output=output)


def run_ray_data(source: Path, output: Path) -> None:
    import ray
    import ray.data

    ray.init("local", include_dashboard=False, log_to_driver=False)  # Never join a cluster from `ray start`.
    ray.data.DataContext.get_current().enable_progress_bars = False
    ray.data.read_binary_files(str(source), include_paths=True).map_batches(map_batch).write_csv(str(output))


SIDES = {"jobrunner": run_jobrunner, "ray-data": run_ray_data}


def generate(source: Path, count: int) -> None:
    rng = random.Random(0)
    for number in range(count):
        directory = source / f"{number // FILES_PER_DIRECTORY:04}"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"{number:08}.bin").write_bytes(rng.randbytes(FILE_BYTES))


def measure(side: str, source: Path) -> tuple[float, list[list[str]]]:
    """Run one side in a new process. Return its seconds and its sorted rows."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "out")
        command = [sys.executable, "-m", "benchmarks.small_files", str(source), "--run", side, str(output)]
        started = time.perf_counter()
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if done.returncode:
            sys.exit(f"{side} failed: {done.stderr[-2_000:]}")
        rows = (row for part in output.glob("*.csv") for row in csv.reader(part.read_text().splitlines()))
        return seconds, sorted(row for row in rows if row != ["name", "checksum"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--count", type=int, default=100_000, help="number of files (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        SIDES[options.run[0]](options.data, Path(options.run[1]))
        return
    home = options.data.resolve() / str(options.count)
    if not (home / "_complete").exists():
        generate(home / "files", options.count)
        (home / "_complete").touch()
    expected = sorted(list(map(str, describe(str(path), path.read_bytes()))) for path in home.glob("files/*/*"))
    seconds: dict[str, list[float]] = {side: [] for side in SIDES}
    for _ in range(options.rounds):
        for side, times in seconds.items():
            elapsed, rows = measure(side, home / "files")
            if rows != expected:
                sys.exit(f"{side}: the output is wrong")
            times.append(elapsed)
    ratio = statistics.median(ours / theirs for ours, theirs in zip(*seconds.values(), strict=True))
    medians = "  ".join(f"{side} {statistics.median(times):.1f} s" for side, times in seconds.items())
    print(f"{options.count} files of 4 KiB: {medians}  jobrunner/ray-data {ratio:.2f}")


if __name__ == "__main__":
    main()
