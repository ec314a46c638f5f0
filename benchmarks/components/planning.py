"""Benchmark of planning a large input with default settings.

    python -m benchmarks.planning DATA_DIR [--tb 100] [--files 100000] [--slots 0]

It times `prepare`, which is all that `jobrunner run` does before it uploads a job: listing, checking and dividing the
input, and encoding the plan. The files are real but sparse, and are created in DATA_DIR on first use, which takes 4 KiB
of disk for each. They are local, so the figure excludes the latency of an object store.
"""

import argparse
import os
import resource
import time
from pathlib import Path

from jobrunner import Job, Sum
from jobrunner.client.submission.preparation import make_request, prepare
from jobrunner.support.settings.loader import resolve_settings

FILES_PER_DIRECTORY = 1_000
HEAD = b"a line\n" * 585


def words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def create_input(directory: Path, *, files: int, file_bytes: int) -> None:
    for number in range(files):
        path = directory / f"{number // FILES_PER_DIRECTORY:05}" / f"events-{number:08}.txt"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(HEAD)
            os.truncate(path, file_bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("--tb", type=float, default=100)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--slots", type=int, default=0, help="of the cluster at submission")
    args = parser.parse_args()
    directory = args.data_dir / f"{args.tb:g}-tb-in-{args.files}"
    create_input(directory, files=args.files, file_bytes=int(args.tb * 1e12) // args.files)

    started = time.process_time()
    request = make_request(Job(map=words, reduce=Sum()), input=directory, output=args.data_dir / "out")
    built = prepare(request, resolve_settings(None), slots=lambda: args.slots)
    cpu_s = time.process_time() - started

    maps, reducers = (stage.tasks for stage in built.submit.stages)
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    print(f"{maps} maps, {reducers} reducers")
    print(f"{cpu_s:.1f} CPU s, {peak_mib} MiB of memory")
    print(f"each worker downloads a plan of {len(built.blobs[built.submit.plan])} bytes")
    print(f"each master stores {sum(blob.bytes for blob in built.submit.large_blobs)} bytes of large blobs")


if __name__ == "__main__":
    main()
