"""The files that `jobrunner replay` needs. They are kept once an attempt fails, because the masters delete theirs."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from jobrunner.support.ids import HASH, JobId
from jobrunner.support.system.files import write_atomically
from jobrunner.worker.logs.capture import make_subdirectory

REPLAY_FILES = ("plan", "code")


def is_replay_file(name: str) -> bool:
    return name in REPLAY_FILES or HASH.fullmatch(name) is not None


def replay_file(cluster_dir: str, job: JobId, name: str) -> str:
    """Return the path of one of REPLAY_FILES, or of the large blob with this hash."""
    assert is_replay_file(name), name
    return os.path.join(cluster_dir, "jobs", job, name)


def keep_for_replay(cluster_dir: str, job: JobId, *, plan: str, code: str, large_blobs: Sequence[str] = ()) -> None:
    """Preserve the job's plan and code for replay, and its large blobs if they can be linked. Raises OSError."""
    make_subdirectory(cluster_dir, os.path.join(cluster_dir, "jobs", job))
    for name, blob in (("code", code), ("plan", plan)):
        target = replay_file(cluster_dir, job, name)
        try:
            os.link(blob, target)
        except FileExistsError:
            continue
        except OSError:
            # Hard links do not work across file systems.
            write_atomically(target, Path(blob).read_bytes(), sync_file=False, sync_name=False)
    for blob in large_blobs:
        with contextlib.suppress(FileExistsError):
            os.link(blob, replay_file(cluster_dir, job, os.path.basename(blob)))


def replay_blobs(cluster_dir: str) -> dict[JobId, list[str]]:
    """Return the paths of the large blobs that are kept for replay, by job."""
    paths: dict[JobId, list[str]] = {}
    for path in Path(cluster_dir).glob("jobs/*/" + "[0-9a-f]" * 64):
        paths.setdefault(JobId(path.parent.name), []).append(str(path))
    return paths
