"""A sample job status."""

from jobrunner.protocol.client import JobError, JobState
from jobrunner.protocol.status import JobStatus, StageStatus
from jobrunner.protocol.values import TaskKind
from jobrunner.support.ids import StageName
from jobrunner.support.system.clock import rfc3339
from tests.support.masters.fake_cluster import JOB

ERROR = JobError("exception", "ValueError: <b>bad</b> row 501", f"{JOB}/map/3", f"{JOB}/map/3/0", "Traceback ...")
STATUS = JobStatus(
    JOB, "words", JobState.FAILED, None, "/data/out", rfc3339(1_000), rfc3339(2_800),
    [StageStatus(StageName("map"), TaskKind.MAP, 3, 0, 0, {})], {"mine": 1}, ERROR, True, 7, sources=("s3://in/a.txt",),
)  # fmt: skip
