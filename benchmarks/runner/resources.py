"""The peak memory and temporary disk of a side, which are sampled while it runs."""

import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.runner.definition import Figures

_INTERVAL_S = 0.5


@contextmanager
def sampled_peaks(workload: str, directory: Path) -> Iterator[Figures]:
    """Yield the peaks of a directory's size, and of the memory of all processes whose environment names it."""
    meters = {f"{workload}: memory, GB": memory_bytes, f"{workload}: disk, GB": _disk_bytes}
    peaks = dict.fromkeys(meters, 0.0)
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(_INTERVAL_S):
            for label, meter in meters.items():
                peaks[label] = max(peaks[label], round(meter(directory) / 1e9, 2))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield peaks
    finally:
        ended.set()
        sampler.join()


def memory_bytes(directory: Path) -> int:
    """Add up the anonymous proportional set sizes, which count a shared page once and the page cache not at all."""
    total = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if bytes(directory) in (process / "environ").read_bytes():
                sizes = re.findall(r"Pss_Anon: +(\d+)", (process / "smaps_rollup").read_text())
                total += sum(map(int, sizes)) << 10
    return total


def _disk_bytes(directory: Path) -> int:
    # Files may vanish.
    usage = subprocess.run(["du", "-sB1", directory], capture_output=True, text=True, check=False)
    return int(usage.stdout.split()[0])
