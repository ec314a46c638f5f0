"""The winning attempts of a job, whose files the commit publishes."""

from collections.abc import Iterator

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.views.pages import page_of
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.ids import JobId, Token


def winners(state: MasterState, job_id: JobId, offset: int = 0, *, bytes_max: int = PAGE_BYTES) -> Winners:
    """Return a page of the output partitions' winning attempts, from `offset`. The first page has the job's counters.

    All masters return the same result. Raises ClusterUnavailable until every partition is sealed (has a winner).
    """
    job = state.job(job_id)
    if not job.all_sealed():
        raise ClusterUnavailable(f"job {job_id}: not every partition is sealed")
    page, more = page_of(_winners_from(state, job, offset), bytes_max)
    counters = {}
    if offset == 0:
        counters = job.tally.sorted_counters()
    return Winners(page, counters, more)


def _winners_from(state: MasterState, job: JobRecord, offset: int) -> Iterator[Winner]:
    first = 0  # The job-wide number of the stage's first partition.
    for stage in job.final_stages():
        sealed = state.locks.winners[job.submit.job, stage.spec.name]
        for partition in range(max(0, offset - first), stage.spec.tasks):
            winner = sealed[partition]
            yield Winner(first + partition, winner.attempt, Token(winner.token), winner.files)
        first += stage.spec.tasks
