"""Deletes the temporary output files that killed or ended jobs have left behind, before a new run starts.

Files that may still be needed are kept, with a warning.
"""

import logging
import shlex
from collections.abc import Callable

from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.cluster.run_directory import killed_runs_of
from jobrunner.commit.committer import OutputRequest
from jobrunner.commit.directory.checks import canonical_output
from jobrunner.commit.object_store.paths import PROBE
from jobrunner.commit.recovery import Leftover, OutputLocation
from jobrunner.commit.registry import choose_committer, file_committer, table_committer
from jobrunner.data.formats.outputs import OutputFormat, TransactionalFormat
from jobrunner.data.storage.urls import canonical_url, is_local, refuse_password, shown_url
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings

logger = logging.getLogger(__name__)

_SHOWN_LEFTOVERS_MAX = 5


@planning_lock()
def clean_up_leftovers(
    url: str,
    job: JobId,
    settings: Settings,
    is_active: Callable[[JobId], bool] = lambda job: False,
    *,
    format: OutputFormat | None = None,
    is_single_file: bool = False,
) -> None:
    """Clean up an output location for `job`. Jobs for which `is_active` returns True are left alone.

    Leftovers never block a job, so errors are ignored here and reported by output validation.
    """
    try:
        refuse_password(url, "output")
        if isinstance(format, TransactionalFormat):
            committer = table_committer(format)
            output = committer.locate(OutputRequest(url, "error", format=format))
        else:
            if is_local(url):
                output = canonical_output(url)
            else:
                output = canonical_url(url)
            committer = file_committer(output) if is_single_file else choose_committer(output, settings.output.commit)
        location = committer.open_location(output)

        for run, killed_job in killed_runs_of(output):
            location.discard(killed_job)
            run.forget_job()

        leftovers = [leftover for leftover in location.leftovers() if leftover.job != job]
        active_jobs = {leftover.job for leftover in leftovers if leftover.job and is_active(leftover.job)}
        inactive_jobs = [leftover.job for leftover in leftovers if leftover.job and leftover.job not in active_jobs]
        deleted = [other for other in inactive_jobs if _delete_if_ended(location, other)]
        if deleted:
            # Their unfinished uploads are gone too.
            leftovers = [leftover for leftover in location.leftovers() if leftover.job != job]
    except (JobrunnerError, OSError) as error:
        logger.debug("output %s: cannot look for leftovers: %s", shown_url(url), error)
        return

    shown = shown_url(output)
    # A probe is a test upload, with which a submitter checks the store. It holds no output.
    only_probes = all(PROBE in upload.target for leftover in leftovers for upload in leftover.uploads)
    # Unfinished uploads have no job id, and may belong to a running job.
    if active_jobs or only_probes:
        leftovers = [leftover for leftover in leftovers if leftover.job and leftover.job not in active_jobs]

    for leftover in leftovers[:_SHOWN_LEFTOVERS_MAX]:
        logger.warning("output %s: %s", shown, _describe(leftover, shlex.quote(shown)))
    if len(leftovers) > _SHOWN_LEFTOVERS_MAX:
        logger.warning("output %s: `jobrunner gc` lists %d more", shown, len(leftovers) - _SHOWN_LEFTOVERS_MAX)


def _delete_if_ended(location: OutputLocation, job: JobId) -> bool:
    try:
        return location.delete_if_ended(job)
    except (JobrunnerError, OSError) as error:
        # The files may belong to another user. They are then reported.
        logger.debug("job %s: cannot delete its leftovers: %s", job, error)
        return False


def _describe(leftover: Leftover, output: str) -> str:
    gc = f"`jobrunner gc {output} --delete`"
    if not leftover.job:
        return f"there are {len(leftover.uploads)} unfinished uploads; if no other job runs there, {gc} deletes them"

    if leftover.is_decided:
        # The decision to commit the job is recorded, so `recover` can publish its output.
        return (
            f"job {leftover.job} has not finished its commit. Its files in {leftover.path} are kept, with any output "
            f"that it replaces: see `jobrunner recover {output}` and `jobrunner gc {output}`"
        )
    return f"job {leftover.job} has staged files in {leftover.path}; if it no longer runs, {gc} deletes them"
