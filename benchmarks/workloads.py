"""Common workloads as one cold job per process, with the same command line as the other frameworks' scripts.

    python -m benchmarks.workloads WORKLOAD --input DATA [--users USERS] --output OUT [--parts N] [--workers 2]

    w1, w1list             word count with a Python generator, or a list
    w1listcount, w1count   word count with Count(), from a list of pairs or from bare keys
    w2                     word count with the built-in word counter
    w2batch, w2kernels     word count with a batch function, using split_words() or only Arrow kernels
    w3                     global sort of 100-byte records
    w4py, w4pyclass        sum and count of amounts by user country over CSV, called per split or per line
    w4                     the same with batch functions over Parquet
    w5                     w1 on a tiny input

To interleave it with other frameworks, pass this command to their runner with its placeholders:
`... workloads.py w3 --input {data}/records --output {out}`.
"""

import argparse
import os
import shutil
import sys
from pathlib import Path

from jobrunner.cli import main as jobrunner

HERE = Path(__file__).parent
TARGETS = {
    "w1": "wordcount_python.py:gen",
    "w1list": "wordcount_python.py:list_",
    "w1listcount": "wordcount_python.py:list_count",
    "w1count": "wordcount_python.py:count",
    "w2": "wordcount_arrow.py:built_in",
    "w2batch": "wordcount_arrow.py:batch_",
    "w2kernels": "wordcount_arrow.py:batch_kernels",
    "w3": "../../examples/terasort.py:job",
    "w4py": "join.py:by_split",
    "w4pyclass": "join.py:by_function",
    "w4": "join.py:by_batch",
    "w5": "wordcount_python.py:gen",
}


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("workload", choices=TARGETS)
    words.add_argument("--input", required=True)
    words.add_argument("--users", default="", help="the users' table of w4 (Parquet) and w4py (CSV)")
    words.add_argument("--output", required=True)
    words.add_argument("--parts", default="4", help="reducers")
    words.add_argument("--workers", default="2", help="slots")
    words.add_argument("--masters", default="3")
    asked = words.parse_args()
    shutil.rmtree(asked.output, ignore_errors=True)  # As the other frameworks' scripts do.
    file, _, name = TARGETS[asked.workload].partition(":")
    target = f"{(HERE / file).resolve()}:{name}"
    sys.argv[1:] = ["run", target, asked.input, "--output", asked.output, "--reducers", asked.parts]
    sys.argv += ["--slots", asked.workers, "--masters", asked.masters, "--json"]
    if asked.users:
        sys.argv += ["--param", f"users={os.path.abspath(asked.users)}"]
    jobrunner()


if __name__ == "__main__":
    main()
