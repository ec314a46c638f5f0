"""Benchmark of a large sort and two word counts against earlier trees.

    python -m benchmarks.large DATA_DIR --base TREE [--only sort|sum|count_words] [--rounds 5]

TREE is a worktree of an earlier version; there may be several. Missing inputs are generated in DATA_DIR.

sort: `examples/terasort.py` on 1 GiB in DATA_DIR/records.
sum: a generator of pairs with Sum(), on 64 MiB in DATA_DIR/words-64.
count_words: the built-in word counter, on eight copies of that text in DATA_DIR/words-512.

Each job is a cold `jobrunner run` with four reducers. Runs are interleaved, and the outputs of all trees are compared.
Prints the same figures as tiny.py.
"""

import argparse
import os
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks import hadoop_jobs
from benchmarks.tiny import HERE, Figures, compare, run, timed
from jobrunner.support.encoding.checksum import crc32

JOBS = {  # The target and the input.
    "sort": ("examples/terasort.py", "records"),
    "sum": ("benchmarks/wordcount_python.py:gen", "words-64"),
    "count_words": ("benchmarks/wordcount_arrow.py:built_in", "words-512"),
}


def generate(data: Path) -> None:
    if not (data / "records").exists():
        run(HERE, sys.executable, "examples/terasort.py", "generate", data / "records", "--mib", 1024)
    if not (data / "words-64").exists():
        hadoop_jobs.generate(data / "words-64", 64)
    if not (data / "words-512").exists():
        (data / "words-512").mkdir()
        for number, path in enumerate(sorted((data / "words-64").iterdir()) * 8):
            shutil.copy(path, data / "words-512" / f"{number}.txt")


def checksum(output: Path, *, is_ordered: bool) -> int:
    parts = map(Path.read_bytes, sorted(output.glob("part-*")))
    value = 0
    for data in parts if is_ordered else sorted(line for part in parts for line in part.splitlines(keepends=True)):
        value = crc32(data, value)
    return value


def measure(tree: Path, job: str, source: Path, checksums: set[int]) -> Figures:
    os.sync()  # Otherwise this run would pay for deleting the previous output.
    with tempfile.TemporaryDirectory(prefix="benchmark-", dir=source.parent) as name:
        output = Path(name, "out")
        figures = timed(tree, "-m", "jobrunner", "run", JOBS[job][0], source, "--output", output, "--reducers", 4)
        checksums.add(checksum(output, is_ordered=job == "sort"))
    assert len(checksums) == 1, f"{tree} wrote a different output"
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--base", type=Path, action="append", default=[])
    parser.add_argument("--only", choices=JOBS, action="append")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    trees = {"this tree": HERE} | {tree.name: tree.resolve() for tree in options.base}
    generate(options.data.resolve())
    for job in options.only or JOBS:
        source, checksums = options.data.resolve() / JOBS[job][1], set[int]()
        print(job, flush=True)
        compare({side: partial(measure, tree, job, source, checksums) for side, tree in trees.items()}, options.rounds)


if __name__ == "__main__":
    main()
