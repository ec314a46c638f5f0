"""Benchmark of publishing many partition directories on a file system with latency, such as NFS.

    python -m benchmarks.publishing DATA_DIR [--directories 1000] [--latency-ms 2]

The committer and the files are real. Each operation of the publisher first sleeps for the latency, as if a server that
handles any number of requests at once were that far away. The figure is therefore an upper bound on the gain from
concurrency. With a latency of 0, it shows what the threads cost on a local disk.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.disk import PosixDisk
from jobrunner.data.formats.textual.text import Text
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.ids import Token, new_job_id
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import CommitPlan, OutputPlan


class DistantDisk(PosixDisk):
    def __init__(self, latency_s: float) -> None:
        self._latency_s = latency_s

    def _wait(self) -> None:
        if self._latency_s:
            time.sleep(self._latency_s)

    def mkdir(self, path: str) -> None:
        self._wait()
        super().mkdir(path)

    def rename(self, source: str, target: str) -> None:
        self._wait()
        super().rename(source, target)

    def stat(self, path: str) -> os.stat_result | None:
        self._wait()
        return super().stat(path)

    def sync_directory(self, path: str) -> None:
        self._wait()
        super().sync_directory(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("--directories", type=int, default=1_000)
    parser.add_argument("--latency-ms", type=float, default=2)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.data_dir) as home:
        output = OutputPlan(os.path.join(os.path.realpath(home), "out"), "error", Text(), ".txt")
        plan = CommitPlan(new_job_id(0, 1), output, [], OutputSection())
        writer = DirectoryCommitter(plan)
        writer.write_sentinel()
        writer.set_up()
        with writer.open_attempt(0, 0, 1) as attempt:
            for number in range(args.directories):
                part = attempt.create(f"day={number}/part-00000.txt")
                part.write(b"a line\n", records=1)
                part.finish()
            winners = Winners([Winner(0, 0, Token(1), attempt.seal())], {})

        publisher = DirectoryCommitter(plan, disk=DistantDisk(args.latency_ms / 1000))
        started = time.perf_counter()
        cpu_before = time.process_time()
        publisher.publish(winners)
        cpu_s = time.process_time() - cpu_before
        print(f"{args.directories} directories: {time.perf_counter() - started:.2f} s, {cpu_s:.2f} CPU s")


if __name__ == "__main__":
    main()
