import pytest

from jobrunner.data.formats.csv import arrow_rows


@pytest.fixture(autouse=True)
def arrow_splits_tiny_blocks(monkeypatch):
    """The samples of CSV here are tiny, so they would otherwise never reach Arrow's reader."""
    monkeypatch.setattr(arrow_rows, "_BLOCK_BYTES_MIN", 0)
