"""Peak memory of map and reduce tasks whose data is much larger than the shuffle buffer."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import re, sys, threading
from pathlib import Path

from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.engine.planner.plan import ShufflePlan
from tests.support.inline.block_files import read_index
from jobrunner.engine.shuffle.reduce_side.reduce import reduce_partition
import msgspec
from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.shuffle.files.runs import FileRun
from jobrunner.engine.shuffle.map_side.writer import MapOutputWriter

directory, what, count, buffer = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])


def limits(buffer):
    return ShufflePlan(reducers=1, buffer_bytes_max=buffer, compression="lz4")


def total(key, values):
    yield key, sum(map(len, values)) if key == "text" else sum(values)


def work(count, name, buffer):
    combine = Sum() if what == "sums" else None
    given = {
        "one_key": lambda: (("k", i) for i in range(count)),
        "sorted": lambda: (("k", (i * 7919) % count) for i in range(count)),
        "many_keys": lambda: ((f"key {i}", i) for i in range(count)),
        "sums": lambda: ((f"key {i}", i) for i in range(count)),
        "text": lambda: (("text", "x" * 1_000) for _ in range(count // 20)),
    }[what]()
    path, scratch = directory / f"{name}.jrb", directory / name
    scratch.mkdir()
    attempt = AttemptId(JobId("j"), StageName("map"), 0, 0)
    plan = msgspec.structs.replace(limits(buffer), sort_values=what == "sorted")
    writer = MapOutputWriter(scratch, path, attempt, Token(1), 1, plan, combine)
    writer.add(given)
    spills = writer.finish().spills
    index = read_index(path)
    run = FileRun(path, index.offsets[0], index.lengths[0])
    pairs = reduce_partition([run], combine or total, plan, scratch)
    return spills, sum(1 for _ in pairs)


seen, over = [0], threading.Event()


def watch():  # Anonymous memory in MiB. Mapped files belong to the page cache, which can evict them.
    while not over.wait(0.005):
        status = Path("/proc/self/status").read_text()
        seen.append(int(re.search(r"RssAnon:\\s+(\\d+)", status)[1]) >> 10)


work(20_000, "warm", 1 << 16)  # One-time allocations of kernels and allocators.
watcher = threading.Thread(target=watch)
watcher.start()
while len(seen) < 2:
    over.wait(0.001)
before = seen[-1]
spills, pairs = work(count, "real", buffer)
over.set()
watcher.join()
print(max(seen) - before, spills, pairs)
"""


def measure(directory: Path, what: str, *, count: int, buffer: int) -> tuple[int, int]:
    """Return the growth in peak memory in MiB, and the number of spills."""
    answer = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(directory), what, str(count), str(buffer)],
        capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3],
        # With a fixed threshold, glibc returns large blocks at once, so that fragmentation does not count as growth.
        env={**os.environ, "ARROW_DEFAULT_MEMORY_POOL": "system", "MALLOC_MMAP_THRESHOLD_": "65536"},
    )  # fmt: skip
    grown, spills, _ = map(int, answer.stdout.split())
    return grown, spills


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("what", ["one_key", "sorted", "many_keys", "sums", "text"])
@pytest.mark.ci_cases("one_key")
def test_peak_memory_is_bounded_by_buffer_size(tmp_path: Path, what: str) -> None:
    """Otherwise a hot key, or a map that emits 100 times its input, could run out of memory."""
    grown, spills = measure(tmp_path, what, count=300_000, buffer=1 << 20)
    assert spills > 3
    assert grown < 8, f"peak memory is {grown} MiB above the small-input baseline"
