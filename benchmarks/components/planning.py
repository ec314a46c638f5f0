"""Planning a job over files of 1 GB each: all that the submitter does before it uploads the job.

The files are sparse and local, so the figures exclude the latency of an object store. This benchmark uses internal
modules, so `--base` needs a tree that has the same ones.
"""

import os
import re
import time
from pathlib import Path

from benchmarks.runner.definition import Benchmark, Figures, Side, Trial


def generate(directory: Path, files: int) -> None:
    for number in range(files):
        path = directory / f"{number // 1_000:05}" / f"events-{number:08}.txt"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"a line\n" * 585)  # One block of the disk.
        os.truncate(path, 10**9)


def with_jobrunner(trial: Trial) -> Figures:
    from benchmarks.jobs.scripts.count_job import job
    from jobrunner.client.submission.preparation import prepare
    from jobrunner.client.submission.requests import make_request
    from jobrunner.support.settings.loader import checked_settings

    started = time.process_time()
    request = make_request(job, input=trial.data, output=trial.output)
    built = prepare(request, checked_settings(None), slots=lambda: 0)
    cpu_s = time.process_time() - started
    assert built.submit.stages[0].tasks >= trial.size
    # getrusage would report the peak of the runner, from which this process was forked.
    peak_kib = int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
    return {
        "The submitter's CPU time, s": cpu_s,
        "The submitter's memory, MiB": peak_kib / 1024,
        "Stored by each master, MB": sum(blob.bytes for blob in built.submit.large_blobs) / 1e6,
        "Downloaded by each worker, kB": len(built.blobs[built.submit.plan]) / 1e3,
    }


BENCHMARK = Benchmark(
    workloads=["plan"],
    sides=[Side("jobrunner", with_jobrunner)],
    unit="files of 1 GB",
    size=100_000,
    tiny_size=10,
    rounds=1,
    generate=generate,
    # Do not read 100 TB of sparse files into the page cache.
    input_directories=lambda trial: [],
)
