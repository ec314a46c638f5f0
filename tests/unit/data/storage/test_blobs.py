"""The catalog through which a process opens large blobs."""

from pathlib import Path

import pytest

from jobrunner.data.storage.blobs import BlobCatalog, BlobSpools, catalog
from jobrunner.support.ids import Hash


def submission(name: str, data: bytes) -> BlobSpools:
    spools = BlobSpools(100)
    spool = spools.create(name)
    spool.append([data])
    spool.finish()
    return spools


def test_spool_is_listed_as_long_as_its_submission_exists() -> None:
    outer = submission("<piped>", b"outer")
    inner = submission("<piped>", b"inner")
    assert catalog.open("<piped>").read() == b"inner"
    del inner
    assert catalog.open("<piped>").read() == b"outer"
    del outer
    with pytest.raises(FileNotFoundError, match="no longer stored"):
        catalog.open("<piped>")


def test_missing_file_is_not_replaced_by_another_jobs_blob_of_that_name(tmp_path: Path) -> None:
    blobs = BlobCatalog()
    (tmp_path / "a").write_bytes(b"first")
    blobs.add_directory(str(tmp_path), {"<stdin>": Hash("a")})
    blobs.add_directory(str(tmp_path), {"<stdin>": Hash("b")})
    with pytest.raises(FileNotFoundError):
        blobs.open("<stdin>")
    blobs.add_directory(str(tmp_path), {"<stdin>": Hash("a")})
    with blobs.open("<stdin>") as file:
        assert file.read() == b"first"
