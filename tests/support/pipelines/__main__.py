"""Compare random Dataset pipelines on Arrow batches, on Python values and in DuckDB, and as nightly loads.

    python -m tests.support.pipelines [--pipelines 20000] [--seed 0] [--processes 2] [--directory DIR] [--only nights]

Each pipeline depends only on its seed. The first differences of each kind are printed with their script and tables.
"""

import argparse
import multiprocessing
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from itertools import groupby, repeat
from pathlib import Path

from tests.support.pipelines.comparison import CHECKS, compare_group, prepare_process
from tests.support.pipelines.steps import SEEDS_PER_GROUP

_COMMAND = "python -m tests.support.pipelines --pipelines 1 --directory NEW_DIR --seed"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pipelines", type=int, default=1_000)
    parser.add_argument("--seed", type=int, default=0, help="of the first pipeline")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--reports", type=int, default=2, help="differences of each kind to print in full")
    parser.add_argument("--directory", type=Path, help="keep the tables in this new directory")
    parser.add_argument("--only", choices=CHECKS, help="make only this comparison")
    options = parser.parse_args()

    checks = [options.only] if options.only else list(CHECKS)
    seeds = range(options.seed, options.seed + options.pipelines)
    groups = [list(group) for _, group in groupby(seeds, lambda seed: seed // SEEDS_PER_GROUP)]

    agreed: Counter[str] = Counter()
    differing: defaultdict[str, list[int]] = defaultdict(list)
    started = time.monotonic()
    with ProcessPoolExecutor(options.processes, multiprocessing.get_context("spawn"), prepare_process) as pool:
        try:
            for results in pool.map(compare_group, groups, repeat(options.directory), repeat(checks)):
                for seed, outcome, report in results:
                    if not report:
                        agreed[outcome] += 1
                        continue
                    differing[outcome].append(seed)
                    if len(differing[outcome]) <= options.reports:
                        print(f"=== {_COMMAND} {seed}\n{report}", flush=True)
        finally:
            # Also after an interrupt, or a crash of a process.
            different = sum(map(len, differing.values()))
            print(f"{agreed.total()} comparisons agree {dict(agreed)}, {different} differ", end="")
            print(f", in {time.monotonic() - started:.0f} s")
            for kind, some in sorted(differing.items(), key=lambda item: -len(item[1])):
                print(f"{len(some):6}  {kind}  (seeds {', '.join(map(str, some[:6]))})")
            sys.stdout.flush()
            pool.shutdown(cancel_futures=True)

    if differing:
        sys.exit(1)


if __name__ == "__main__":
    main()
