"""Logs that outlive the worker's disk."""

from pathlib import Path

import pytest

from jobrunner.errors import SpecError
from jobrunner.ids import AttemptId, StageName, Token, job_id_from_number
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import Failed, MapDone
from jobrunner.spec.load import load_settings
from jobrunner.worker.logs import LogStore, log_directory

ATTEMPT = AttemptId(job_id_from_number(1), StageName("map"), 3, 0)
FAILED = Failed(ATTEMPT, Token(1), EndCause.EXCEPTION, "boom")


def make_store(tmp_path: Path, url: str, kept: str = "failed") -> LogStore:
    """Return the store of a worker on whose disk the attempt has printed something."""
    directory = Path(log_directory(str(tmp_path), ATTEMPT))
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "stderr").write_bytes(b"0123456789")
    return LogStore(load_settings(sets=[f"worker.logs_url={url}", f"worker.logs_kept={kept}"]), str(tmp_path))


def finish(store: LogStore) -> None:
    assert store._threads is not None
    store._threads.shutdown()


@pytest.mark.parametrize("url", ["{tmp}/store", "memory://log-store/logs/"])
def test_another_worker_reads_what_one_has_copied(tmp_path: Path, url: str) -> None:
    """The host that ran the attempt is gone, and with it the only log of the failure."""
    url = url.format(tmp=tmp_path)
    store = make_store(tmp_path, url)
    store.keep(FAILED)
    finish(store)
    other = make_store(tmp_path / "other", url)
    assert other.read(ATTEMPT, stream="stderr", offset=2, bytes_max=3) == (b"234", 2, 10)
    assert other.read(ATTEMPT, stream="stderr", offset=-4, bytes_max=100) == (b"6789", 6, 10)
    assert other.read(ATTEMPT, stream="stdout", offset=0, bytes_max=100) is None


def test_only_the_wanted_attempts_are_copied(tmp_path: Path) -> None:
    """Millions of good attempts would fill a bucket."""
    done = MapDone(ATTEMPT, Token(1), 1, 1, 1, {})
    for url, kept, copies in (("", "all", False), (f"{tmp_path}/a", "failed", False), (f"{tmp_path}/b", "all", True)):
        store = make_store(tmp_path, url, kept)
        store.keep(done)
        assert (store._threads is not None) == copies
        store.close()


def test_a_store_that_does_not_answer_fills_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Logs are left out sooner than tasks wait."""
    monkeypatch.setattr("jobrunner.worker.logs._WAITING_MAX", 0)
    store = make_store(tmp_path, f"{tmp_path}/store")
    store.keep(FAILED)
    assert store._threads is None


def test_a_password_in_the_url_is_refused(tmp_path: Path) -> None:
    """It would be in the configuration of every worker, and in its logs."""
    with pytest.raises(SpecError, match="contains a password"):
        make_store(tmp_path, "sftp://me:secret@host/logs")
