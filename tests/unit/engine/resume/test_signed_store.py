"""A signed checkpoint verifies any byte range of a file without reading the rest."""

from pathlib import Path
from random import Random

import pytest

from jobrunner.engine.resume.stores import checkpoint_store
from jobrunner.support.errors import CorruptData

PAGE = 1 << 16
STORED_PAGE = PAGE + 65
KEY = "ab" * 32
NAME = "lineage/block"


@pytest.mark.parametrize("url", ["", "memory://signed"])
@pytest.mark.parametrize("size", [0, 2 * PAGE, 2 * PAGE + 5])
def test_ranges_are_read_back(tmp_path: Path, url: str, size: int) -> None:
    store = checkpoint_store(url or str(tmp_path), KEY)
    data = Random(size).randbytes(size)
    store.create("lineage")
    store.write(NAME, [data[:100], data[100:]])
    assert store.read(NAME) == data
    for start, end in ((0, 1), (PAGE - 1, PAGE + 1), (PAGE, 2 * PAGE), (3, size), (size - 1, size)):
        if size:
            assert store.read(NAME, start, end - start) == data[start:end]


def test_changed_moved_and_dropped_pages_are_refused(tmp_path: Path) -> None:
    store = checkpoint_store(str(tmp_path), KEY)
    store.create("lineage")
    store.write(NAME, [Random(1).randbytes(2 * PAGE)])
    path = Path(store.url, NAME)
    stored = path.read_bytes()
    first, second, last = stored[:STORED_PAGE], stored[STORED_PAGE : 2 * STORED_PAGE], stored[2 * STORED_PAGE :]
    for forged in (first + second[::-1] + last, second + first + last, first + last, first):
        path.write_bytes(forged)
        with pytest.raises(CorruptData):
            store.read(NAME, PAGE + 9, 1)
        with pytest.raises(CorruptData):
            store.read(NAME)
