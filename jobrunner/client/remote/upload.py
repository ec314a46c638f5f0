"""The last two steps of a submission, which need the masters: uploading the blobs, and submitting the job.

submit ─┬─ submission.prepare ──► BuiltJob
        └─ send ──► JobHandle
"""

import io
import logging
from functools import cache
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from jobrunner.client.remote.handle import ENDED, JobHandle, temporary_inputs, wait_while_cleaning_up
from jobrunner.client.remote.remote_cluster import RemoteCluster
from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.output_check import sentinel
from jobrunner.client.submission.repeats import locate_output, unless_repeated
from jobrunner.client.submission.work_digests import with_work
from jobrunner.data.storage.blobs import catalog
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.shipping.packing.hash_calls import warn_of_other_hash_seed
from jobrunner.protocol.client import (
    SMALL_BLOB_BYTES,
    GetJob,
    HaveBlobs,
    JobState,
    ListJobs,
    MissingBlobs,
    PutBlob,
    SubmitResponse,
    SubmitWithBlobs,
)
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.rpc.transfer import BlobId
from jobrunner.protocol.status import JobList, JobStatus
from jobrunner.support.errors import OutcomeUnknown, OutputBusy, RequestRefused, UnknownJob
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import Hash, JobId

if TYPE_CHECKING:
    from jobrunner.engine.planner.build import BuiltJob

logger = logging.getLogger(__name__)

# Blobs are uploaded in chunks of this size, one per log entry.
_CHUNK_BYTES = 1 << 18

_SUBMIT_TRIES = 3


def submit(cluster: RemoteCluster, request: JobRequest) -> "tuple[JobHandle, tuple[type, ...] | None]":
    """Submit a job to a cluster, and return it with its `BuiltJob.classes`. Raises as `prepare` and `send` do.

    If another run of the job is in progress or has committed, there are no classes.
    """
    with cluster.storage_options().applied():
        return _plan_and_send(cluster, request)


def _plan_and_send(cluster: RemoteCluster, request: JobRequest) -> "tuple[JobHandle, tuple[type, ...] | None]":
    from jobrunner.client.submission.preparation import prepare  # Lazy, because most commands submit no job.

    def is_active(other: JobId) -> bool:
        try:
            return not cluster.connection.call(GetJob(other), JobStatus).cleaned_up
        except UnknownJob:
            return False

    if cluster.grant is not None:
        # The masters check this too, but only after the planning.
        cluster.grant.require(AccessRole.SUBMIT)
        request = msgspec.structs.replace(request, user=request.options["user"] or cluster.grant.user)

    warn_of_other_hash_seed(request.graph)
    one_host = all(is_loopback(address.rpartition(":")[0]) for address in cluster.addresses)
    request = with_work(request, cluster.settings)
    if running := _find_running(cluster, request):
        return running, None

    slots = cache(cluster.slots)
    try:
        with unless_repeated(request, cluster.settings, is_active):
            built = prepare(
                request,
                cluster.settings,
                slots=lambda: slots().count,
                one_host=one_host,
                spans_hosts=lambda: slots().spans_hosts,
                stores=cluster.earlier_work,
            )
    except IdleRun as idle:
        # There is nothing to do, so the masters only record the run.
        cluster.connection.call(idle.submission(), SubmitResponse)
        return cluster.job(request.job), None

    try:
        return send(cluster, built), built.classes
    except OutputBusy:
        if running := _find_running(cluster, request):
            # Another run was submitted during the planning.
            return running, None
        raise


def _find_running(cluster: RemoteCluster, request: JobRequest) -> JobHandle | None:
    """Return the unfinished run of the same job: one with this `job_id`, input, parameters, work and output."""
    if request.key is None:
        return None
    query = ListJobs(states=tuple(state for state in JobState if state not in ENDED), repeated_by=request.key)
    for page in cluster.connection.pages(query, JobList):
        for status in page.jobs:
            if status.output == locate_output(request, cluster.settings):
                logger.warning("job_id %r is already running as job %s", request.key.text, status.id)
                return cluster.job(status.id)
    return None


def send(cluster: RemoteCluster, built: "BuiltJob") -> JobHandle:
    """Upload the blobs (plan, code and data) that the masters lack, and submit the job.

    Raises RequestRefused if the masters reject the job, and OutcomeUnknown, with the job id in its `job` field, if the
    outcome is indeterminate.
    """
    failpoint("client.submit.before")
    small = {name: built.blobs[name] for name in built.submit.blobs if len(built.blobs[name]) <= SMALL_BLOB_BYTES}
    message = SubmitWithBlobs(built.submit, small)
    _upload_large(cluster, built)
    _upload_missing(cluster, built, message)
    if owners := [source.origin.owners for source in built.graph.sources if source.origin]:
        temporary_inputs[built.submit.job] = owners
    try:
        with sentinel(built.plan):
            response = _submit_uploaded(cluster, built, message)
    except OutcomeUnknown as error:
        job = built.submit.job
        advice = f"`jobrunner status {job}` shows whether the job was accepted"
        if built.submit.key is not None:
            advice = "submitting again with the same job_id is safe"
        raise OutcomeUnknown(f"{error}; {advice}", job=job) from error
    failpoint("client.submit.after")
    return cluster.job(response.job)


# --- upload -----------------------------------------------------------------------------------------------------------


def _upload_large(cluster: RemoteCluster, built: "BuiltJob") -> None:
    """Upload the large blobs to a commit quorum of the masters. They do not pass through the replicated log."""
    for blob in built.submit.large_blobs:
        with _open_large(built, blob.hash) as file:
            cluster.connection.upload_blob(BlobId(built.submit.job, blob.hash), file, blob.bytes)


def _open_large(built: "BuiltJob", name: Hash) -> BinaryIO:
    # The plan is the only large blob that is held in memory.
    if name in built.blobs:
        return io.BytesIO(built.blobs[name])
    return catalog.open(name)


def _upload_missing(cluster: RemoteCluster, built: "BuiltJob", message: SubmitWithBlobs) -> bool:
    """Upload the blobs that are neither on the masters nor in `message`. Return True if there were any."""
    candidates = [name for name in dict.fromkeys(built.submit.blobs) if name not in message.blobs]
    if not candidates:
        return False
    missing = cluster.connection.call(HaveBlobs(candidates), MissingBlobs).missing
    for name in missing:
        data = built.blobs[name]
        for offset in range(0, len(data), _CHUNK_BYTES):
            cluster.connection.call(PutBlob(name, offset, len(data), data[offset : offset + _CHUNK_BYTES]), Ack)
    return bool(missing)


# --- submit -----------------------------------------------------------------------------------------------------------


def _submit_uploaded(cluster: RemoteCluster, built: "BuiltJob", message: SubmitWithBlobs) -> SubmitResponse:
    """Submit the job, retrying a limited number of times after transient refusals."""
    for _ in range(_SUBMIT_TRIES - 1):
        try:
            return cluster.connection.call(message, SubmitResponse)
        except RequestRefused as refusal:
            # Order matters: cleaning up a finished job also deletes its code, which this job may share.
            output_is_free = _wait_for_clean_up(cluster, refusal)
            if not (_upload_missing(cluster, built, message) or output_is_free):
                raise
    return cluster.connection.call(message, SubmitResponse)


def _wait_for_clean_up(cluster: RemoteCluster, refusal: RequestRefused) -> bool:
    """Wait for the cleanup of a finished job that still holds the output. Return True if the output is now free."""
    if not (isinstance(refusal, OutputBusy) and refusal.fields["job"]):
        return False
    holder = cluster.job(JobId(refusal.fields["job"]))
    try:
        return holder.status().state in ENDED and bool(wait_while_cleaning_up(holder))
    except TimeoutError, UnknownJob:
        return False
