"""The client's part in proving access: it makes the sentinel of a job's output (see commit/directory/paths.py).

The job's clean-up deletes the sentinel. The client does so only if no worker will: the cluster has not accepted the
job, or no worker sees the output.
"""

import contextlib
from collections.abc import Iterator

from jobrunner.errors import JobrunnerError, SpecError, Unknown
from jobrunner.protocol.client import NO_ACCESS_ERROR, JobStatus
from jobrunner.spec.plan_values import CommitPlan
from jobrunner.storage.urls import shown_url


@contextlib.contextmanager
def submitting(plan: CommitPlan) -> Iterator[None]:
    """Make the sentinel, and delete it again if the context shows that the job was not accepted. Raises SpecError."""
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
    """Delete the sentinel of a job that has failed before set-up, because no worker can access its output."""
    is_denied = any(worker.path and status.output.startswith(worker.path) for worker in status.excluded)
    if not is_denied or status.error is None or status.error.kind != NO_ACCESS_ERROR:
        return
    from jobrunner.commit.recovery import open_location

    with contextlib.suppress(OSError, JobrunnerError):
        open_location(status.output).delete_lone_sentinel(status.id)
