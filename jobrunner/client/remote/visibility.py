"""Waiting until this host sees a commit that a worker has made, so that a program reads its own writes.

Not every client's cache can be refreshed, so this polls the output.
"""

import logging
import time
from datetime import UTC, datetime, timedelta

from jobrunner.commit.registry import committer_at
from jobrunner.data.storage.mounts import is_on_network
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId

logger = logging.getLogger(__name__)

_TIMEOUT_S = 30.0
_POLL_S = 0.1

# No cache lasts this long, so the output of an older job is either visible or deleted.
_RECENT = timedelta(minutes=10)


def wait_until_visible(status: JobStatus, *, since: float, deadline: float) -> None:
    """If a job has just committed on a network mount, wait until this host sees that.

    Give up with a warning 30 seconds after `since`. Raises TimeoutError at the caller's `deadline`, if that is earlier.
    Both times are monotonic.
    """
    job = status.report.committed_by if status.report else None
    if job is None or status.finished_at is None or not is_on_network(status.output):
        return
    if datetime.now(UTC) - datetime.fromisoformat(status.finished_at) > _RECENT:
        return

    while not _is_visible(status.output, job):
        if time.monotonic() >= since + _TIMEOUT_S:
            text = "job %s has committed, but after %g s this host does not see that at %s: it may read old data there"
            logger.warning(text, job, _TIMEOUT_S, status.output)
            return
        if time.monotonic() >= deadline:
            raise TimeoutError(f"job {job} has committed, but this host does not see that yet at {status.output}")
        time.sleep(_POLL_S)


def _is_visible(url: str, job: JobId) -> bool:
    try:
        return committer_at(url).is_visible(url, job)
    except (OSError, JobrunnerError) as error:
        # A user who may not read the output has nothing to wait for. A stale cache can cause any other error.
        return isinstance(error, PermissionError)
