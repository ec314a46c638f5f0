"""Chains: all attempts of a tiny job, assigned at once to one worker.

    set-up ──► map ──► reduces          Each one follows the attempt before it.

A follower begins when its worker has the result of the attempt before it. So the worker need not wait for the masters
in between, and reports several results together. That saves a tiny job most of its rounds of the log.

A follower needs no slot until then. If the attempt before it ends without a result, the follower is taken back and not
charged (see `MasterState.end_running`). The same happens if that attempt takes long: then the tasks behind it are no
longer worth a place at the same worker.
"""

from jobrunner.master.commands import TINY_JOBS_LEVEL, Placement
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.values import Needs
from jobrunner.protocol.worker import FOLLOWERS_MAX, OLD_FOLLOWERS_MAX

# So many reduces may wait for each other at one worker, and one more if no other worker has a free slot. If there are
# more, each needs a free slot there.
_FEW_REDUCES = 3


def is_tiny(job: SubmitJob, free_slots: int, level: int, *, others_are_free: bool) -> bool:
    """Return whether all tasks of a job may be one chain at a worker. Each of them takes one slot."""
    tasks = [spec.tasks for spec in job.stages]
    few = _FEW_REDUCES if others_are_free else _FEW_REDUCES + 1
    reduces_max = min(max(few, free_slots), FOLLOWERS_MAX) if level >= TINY_JOBS_LEVEL else OLD_FOLLOWERS_MAX
    return tasks[0] == 1 and set(tasks[:-1]) <= {1} and tasks[-1] <= reduces_max and job.needs == Needs()


def followers_of(set_up: Placement, job: SubmitJob) -> list[Placement]:
    """Return the rest of the chain that begins with the set-up of a tiny job."""
    return [
        Placement(job.job, spec.name, partition, set_up.session, is_chained=True)
        for spec in job.stages
        for partition in range(spec.tasks)
    ]
