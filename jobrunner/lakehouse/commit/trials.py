"""The mark of a table that a trial run has created. It stops later jobs from adding to the trial's rows."""

import re

from jobrunner.lakehouse.commit.keys import key_number
from jobrunner.lakehouse.format.table import TableAddress, TableSnapshot
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JOB_ID_PATTERN, JobId

TRIAL = "trial"  # The named version with the `key_number` of the trial's job.


def refuse_trial_rows(snapshot: TableSnapshot, mode: str, address: TableAddress) -> None:
    """Raise SpecError if the table still has a file of a trial, and the mode may keep it."""
    trial = None if mode == "overwrite" else snapshot.version_of(TRIAL)
    if trial is None:
        return
    jobs = (JobId(job[0]) for file in snapshot.contents(()).files for job in re.finditer(JOB_ID_PATTERN, file.url))
    if trial in map(key_number, jobs):
        raise trial_rows_error(address)


def trial_rows_error(table: object) -> SpecError:
    return SpecError(
        f"{table} has the rows of a trial run with a limit, which this job would keep; delete the table, or replace "
        'them with mode="overwrite"'
    )
