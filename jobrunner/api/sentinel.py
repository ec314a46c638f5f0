"""The output sentinel, which the client writes so that workers can verify access (see commit/directory/paths.py).

Job cleanup normally deletes the sentinel. The client deletes it only if no worker will: when the cluster rejects the
job, or no worker can see the output.
"""

import contextlib
from collections.abc import Iterator

from jobrunner.errors import JobrunnerError, SpecError, Unknown
from jobrunner.protocol.client import NO_ACCESS_ERROR, JobStatus
from jobrunner.spec.plan_values import CommitPlan
from jobrunner.storage.urls import shown_url


@contextlib.contextmanager
def submitting(plan: CommitPlan) -> Iterator[None]:
    """Write the sentinel, and delete it if the body raises a definite rejection. Raises SpecError if writing fails."""
    from jobrunner.commit.committer import committer_for

    committer = committer_for(plan)
    try:
        committer.write_sentinel()
    except OSError as error:
        reason = shown_url(error.strerror or str(error))
        raise SpecError(f"output: cannot write to {shown_url(plan.output.url)}: {reason}") from error
    try:
        yield
    except JobrunnerError as error:
        if not isinstance(error, Unknown):
            with contextlib.suppress(OSError):
                committer.delete_sentinel()
        raise


def delete_unseen_sentinel(status: JobStatus) -> None:
    """Delete the sentinel of a job that failed before setup because no worker could access its output."""
    is_denied = any(worker.path and status.output.startswith(worker.path) for worker in status.excluded)
    if not is_denied or status.error is None or status.error.kind != NO_ACCESS_ERROR:
        return
    from jobrunner.commit.recovery import open_location

    with contextlib.suppress(OSError, JobrunnerError):
        open_location(status.output).delete_lone_sentinel(status.id)
