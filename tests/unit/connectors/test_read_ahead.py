"""The thread and the file between a database's connection and a task."""

import os
import sys
import threading
import time
import tracemalloc
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from jobrunner.connectors.database.read_ahead import read_ahead
from jobrunner.support.system import disk_limit
from jobrunner.testing.local import wait_until

BATCH_BYTES = 1 << 20


def start(batches: Iterable[Any], directory: Path) -> tuple[Generator[Any, None, None], threading.Event]:
    """Return the reader, and an event that is set when it has released its connection."""
    released = threading.Event()
    resources = ExitStack()
    resources.callback(released.set)
    return read_ahead(batches, resources, None, lambda: str(directory)), released


def test_backlog_waits_on_disk_and_is_followed_by_its_error(tmp_path: Path) -> None:
    def batches() -> Iterator[bytes]:
        yield from (bytes([number]) * BATCH_BYTES for number in range(40))
        raise ConnectionError("lost")

    interval_s = sys.getswitchinterval()
    tracemalloc.start()
    try:
        reader, released = start(batches(), tmp_path)
        assert next(reader)[0] == 0
        assert released.wait(60)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * BATCH_BYTES
    assert len(os.listdir(tmp_path)) == 1  # The worker counts it.
    assert [next(reader)[-1] for _ in range(39)] == list(range(1, 40))
    with pytest.raises(ConnectionError, match="lost"):
        next(reader)
    assert sys.getswitchinterval() == pytest.approx(interval_s, rel=0.01)


def test_task_that_stops_releases_the_connection_and_the_file(tmp_path: Path) -> None:
    has_backlog = threading.Event()

    def endless() -> Iterator[int]:
        yield from range(10)
        has_backlog.set()
        while True:
            time.sleep(0.001)
            yield 0

    descriptors = psutil.Process().num_fds()
    reader, released = start(endless(), tmp_path)
    next(reader)
    assert has_backlog.wait(60)
    reader.close()
    assert released.wait(60)
    assert psutil.Process().num_fds() <= descriptors


@pytest.mark.parametrize("obstacle", ["unpicklable values", "no directory", "little space"])
def test_reader_waits_for_the_task_if_it_cannot_use_the_disk(
    obstacle: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches: list[Any] = [bytes([number]) * 100 for number in range(50)]
    if obstacle == "unpicklable values":
        batches = list(map(memoryview, batches))
    elif obstacle == "no directory":
        tmp_path /= "missing"
    else:
        monkeypatch.setattr(disk_limit, "_limit", disk_limit.DiskLimit((str(tmp_path),), bytes=500))
        monkeypatch.setattr(disk_limit, "_measure_at", 0.0)

    unread = iter(batches)
    reader, released = start(unread, tmp_path)
    first = next(reader)
    wait_until(lambda: unread.__length_hint__() <= 46, what="the memory to fill")
    assert not released.wait(0.05)
    assert [first, *reader] == batches
