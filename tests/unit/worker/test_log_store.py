"""The log store, which keeps logs beyond the lifetime of a worker's disk."""

from pathlib import Path

import pytest

from jobrunner.protocol.values import EndCause, LogChunk
from jobrunner.protocol.worker import AttemptFailure, MapResult
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, StageName, Token, job_id_from_number
from jobrunner.support.settings.loader import load_settings
from jobrunner.worker.logs.archive import LogArchive
from jobrunner.worker.logs.capture import log_directory

ATTEMPT = AttemptId(job_id_from_number(1), StageName("map"), 3, 0)
FAILED = AttemptFailure(ATTEMPT, Token(1), EndCause.EXCEPTION, "boom")


def make_store(tmp_path: Path, url: str, kept: str = "failed") -> LogArchive:
    """Return the store of a worker that has a local log for the attempt."""
    directory = Path(log_directory(str(tmp_path), ATTEMPT))
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "stderr").write_bytes(b"0123456789")
    return LogArchive(load_settings(sets=[f"worker.logs_url={url}", f"worker.logs_kept={kept}"]), str(tmp_path))


def finish(store: LogArchive) -> None:
    assert store._threads is not None
    store._threads.shutdown()


@pytest.mark.parametrize("url", ["{tmp}/store", "memory://log-store/logs/"])
def test_uploaded_log_is_readable_by_another_worker(tmp_path: Path, url: str) -> None:
    """Losing the host that ran an attempt must not lose the only log of its failure."""
    url = url.format(tmp=tmp_path)
    store = make_store(tmp_path, url)
    store.keep(FAILED)
    finish(store)
    other = make_store(tmp_path / "other", url)
    assert other.read(ATTEMPT, stream="stderr", offset=2, bytes_max=3) == LogChunk(b"234", 2, 10, "store")
    assert other.read(ATTEMPT, stream="stderr", offset=-4, bytes_max=100) == LogChunk(b"6789", 6, 10, "store")
    assert other.read(ATTEMPT, stream="stdout", offset=0, bytes_max=100) is None


def test_only_selected_attempts_are_uploaded(tmp_path: Path) -> None:
    """Millions of successful attempts would fill a bucket."""
    done = MapResult(ATTEMPT, Token(1), 1, 1, 1, {})
    for url, kept, copies in (("", "all", False), (f"{tmp_path}/a", "failed", False), (f"{tmp_path}/b", "all", True)):
        store = make_store(tmp_path, url, kept)
        store.keep(done)
        assert (store._threads is not None) == copies
        store.close()


def test_upload_queue_is_bounded_when_store_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Skipping logs is better than delaying tasks."""
    monkeypatch.setattr("jobrunner.worker.logs.archive._PENDING_UPLOADS_MAX", 0)
    store = make_store(tmp_path, f"{tmp_path}/store")
    store.keep(FAILED)
    assert store._threads is None


def test_password_in_url_is_rejected(tmp_path: Path) -> None:
    """It would appear in every worker's configuration and logs."""
    with pytest.raises(SpecError, match="contains a password"):
        make_store(tmp_path, "sftp://me:secret@host/logs")
