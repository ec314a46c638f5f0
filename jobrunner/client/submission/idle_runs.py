"""Runs that succeed without any task: the `job_id` has already committed, or an incremental input has no new files.

`launch.run` imports this module before it forks a cluster, so the imports are lazy.
"""

import time
from typing import TYPE_CHECKING

import msgspec

from jobrunner.protocol.client import JobState, SubmitJob
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.status import JobStatus, base_job_status
from jobrunner.protocol.tally import JobTally
from jobrunner.support.ids import Hash

if TYPE_CHECKING:
    from jobrunner.engine.planner.request import JobRequest


class IdleRun(Exception):
    """The run succeeded with nothing to do. Any step of a submission may raise this, and every launcher handles it."""

    def __init__(self, request: "JobRequest", report: "RunReport") -> None:
        super().__init__(report.outcome)
        self.request = request
        self.report = report

    def submission(self) -> "SubmitJob":
        """Return the message with which the masters record this run."""
        from jobrunner.protocol.secret_masking import mask_params

        request = self.request
        return SubmitJob(
            job=request.job,
            name=request.name,
            output=self.report.output,
            plan=Hash(""),
            code=Hash(""),
            stages=[],
            failures_max=1,
            submitted_ms=time.time_ns() // 1_000_000,
            user=request.user,
            params=mask_params({name: str(value) for name, value in request.params.items()}),
            command=request.command,
            key=request.key,
            report=self.report,
        )

    def status(self) -> JobStatus:
        """Return the status that masters would show for this run."""
        status = base_job_status(self.submission(), JobTally(), JobState.COMMITTED, [])
        return msgspec.structs.replace(status, finished_at=status.submitted_at, cleaned_up=True, report=self.report)
