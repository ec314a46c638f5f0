"""The reader of remote files returns the right bytes whatever it was told to expect, and holds few of them."""

import random
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.data.storage import read_ahead
from jobrunner.data.storage.filesystem import read_exactly
from jobrunner.data.storage.read_ahead import FileQueue, RemoteFile, take_prefetched
from jobrunner.data.storage.traffic import REQUESTS_MAX, BackgroundCall, map_in_background
from jobrunner.support.spec.plan_values import InputFile

DATA = random.Random(1).randbytes(5_000)
SIZES = {"SMALL_BYTES": 8, "PIECE_BYTES": 50, "WINDOW_BYTES": 400, "BUDGET_BYTES": 600, "_GAP_BYTES": 4}
spans = st.lists(st.integers(0, len(DATA)), min_size=2, max_size=2).map(sorted).map(tuple)


@pytest.fixture(autouse=True, scope="module")
def _small_sizes() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, size in SIZES.items():
            monkeypatch.setattr(read_ahead, name, size)
        monkeypatch.setattr(read_ahead, "_budget", read_ahead._ByteBudget())
        yield


def opened(fetched: list[int], size: int = len(DATA)) -> Any:
    def fetch(start: int, end: int) -> bytes:
        assert 0 <= start < end <= size
        fetched.append(end - start)
        return DATA[start:end]

    return RemoteFile(fetch, size)


@given(st.lists(spans | st.lists(st.lists(spans, max_size=3), max_size=3), max_size=8), st.integers(0, len(DATA)))
def test_any_read_after_any_announcement_is_right(actions: list[Any], range_end: int) -> None:
    with opened([]) as file:
        file.range_end = range_end
        for action in actions:
            if isinstance(action, list):
                file.expect(action)
            else:
                start, end = action
                file.seek(start)
                assert read_exactly(file, end - start) == DATA[start:end]
    assert read_ahead._budget.used == 0


def test_consecutive_reads_fill_the_window_and_stop_at_the_range() -> None:
    fetched: list[int] = []
    held = []
    with opened(fetched) as file:
        file.range_end = 3_000
        for _ in range(1_000):
            read_exactly(file, 3)
            held.append(read_ahead._budget.used)
    assert (held[0], max(held), sum(fetched)) == (8, 400, 3_000)


def test_columns_larger_than_the_window_are_fetched_once_in_bounded_memory() -> None:
    fetched: list[int] = []
    starts = [0, 1_000, 3_000, 4_000]
    with opened(fetched) as file:
        file.expect([[(start, start + 1_000) for start in starts]])
        for offset in range(0, 1_000, 40):
            for start in starts:
                file.seek(start + offset)
                assert read_exactly(file, 40) == DATA[start + offset :][:40]
                assert read_ahead._budget.used <= 400
    assert sum(fetched) == 4_000


def test_open_files_share_one_budget() -> None:
    files = [opened([]) for _ in range(10)]
    for file in files:
        file.expect([(start, start + 50)] for start in range(0, 5_000, 50))
    assert read_ahead._budget.used == 600
    assert files[-1].read() == DATA
    for file in files:
        file.close()


@pytest.mark.parametrize(("taken", "requests_max"), [(range(0), 0), (range(1_000), 1_000), (range(0, 1_000, 100), 30)])
def test_queue_fetches_little_of_what_is_skipped(taken: range, requests_max: int) -> None:
    fetched: list[int] = []
    files = [InputFile(f"s3://lake/{number}", 5, -1) for number in range(1_000)]
    with FileQueue(dict.fromkeys(files, RemoteFile.expect_start), lambda file: opened(fetched, file.bytes)):
        for number in taken:
            assert take_prefetched(files[number]).read() == DATA[:5]
    assert len(fetched) <= requests_max


def test_nested_calls_finish_although_all_threads_are_busy() -> None:
    all_busy = threading.Barrier(REQUESTS_MAX, timeout=60)

    def outer(number: int) -> int:
        all_busy.wait()
        return BackgroundCall(lambda: number).result()

    assert list(map_in_background(outer, range(REQUESTS_MAX))) == list(range(REQUESTS_MAX))
