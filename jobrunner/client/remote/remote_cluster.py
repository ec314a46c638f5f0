"""A running cluster as its clients see it. `Client` and `AsyncClient` hold one, and pass it to other modules."""

from functools import partial
from typing import TYPE_CHECKING

from jobrunner.client.remote.cluster_connection import ClusterConnection
from jobrunner.client.remote.handle import JobHandle, new_job_handle
from jobrunner.client.remote.sessions import Sessions
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.resume.stores import WorkerStore
from jobrunner.protocol.client import JobState, ListJobs
from jobrunner.protocol.cluster import GetSlots, SlotCount
from jobrunner.protocol.discovery import connect_masters
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.protocol.rpc.tokens import claims_of
from jobrunner.protocol.status import ClusterInfo, JobList, JobStatus, WorkerState, fetch_cluster_info, trial_warning_of
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.clock import parse_rfc3339

if TYPE_CHECKING:
    from jobrunner.engine.resume.submitter.resumption import ClusterStores

_RECENT_FAILURES = 20


class RemoteCluster:
    """The connection to a cluster's masters, and the settings of the jobs that are submitted through it.

    `settings` must be valid. `options` selects the cluster in suggested commands, as in "--dir .jobrunner".
    """

    def __init__(
        self, addresses: tuple[str, ...], *, token: str, cluster_id: str, settings: Settings, options: str = ""
    ) -> None:
        self.addresses = addresses
        self.settings = settings
        self._token = token

        # The user and role of a personal token, or None with the cluster's token.
        self.grant = claims_of(token)

        connect = partial(connect_masters, addresses, cluster_id=cluster_id, cluster_token=token, settings=settings)
        # Browsers have no client certificate.
        ui_url = "" if settings.cluster.tls_ca else f"http://{addresses[0]}/"
        self.connection = ClusterConnection(connect, settings.limits, options, ui_url=ui_url)
        self.sessions = Sessions(self.connection)

    def close(self) -> None:
        if self.sessions and not self.connection.is_inherited:
            self.connection.run(self.sessions.close())
        self.connection.close()

    def storage_options(self) -> StorageOptions:
        """Return the options for one job. Each job reads the files anew, because credentials may have been renewed."""
        return StorageOptions(self.settings.storage)

    def job(self, job: JobId) -> JobHandle:
        return new_job_handle(self.connection, job, self.storage_options())

    def jobs(self, query: ListJobs) -> list[JobStatus]:
        return [job for page in self.connection.pages(query, JobList) for job in page.jobs]

    def info(self, *, stale: bool = False) -> ClusterInfo:
        pages = fetch_cluster_info(lambda request: self.connection.request(request, ClusterInfo), stale=stale)
        return self.connection.run(pages)

    def slots(self) -> SlotCount:
        return self.connection.call(GetSlots(), SlotCount)

    def earlier_work(self, user: str, output: str, is_resuming: bool) -> "ClusterStores | None":
        """Like `work_stores`. A run that does not resume asks no worker, unless a recent job has left this output."""
        query = ListJobs(user=user, states=(JobState.FAILED, JobState.KILLED), limit=_RECENT_FAILURES)
        if is_resuming or any(job.output == output for job in self.connection.call(query, JobList).jobs):
            return self.work_stores(user, output)
        return None

    def work_stores(self, user: str, output: str) -> "ClusterStores":
        """Return the workers' stores of finished work, and when `user`'s last job to commit `output` was submitted."""
        from jobrunner.engine.resume.submitter.resumption import ClusterStores

        certificates = client_certificates(self.settings.cluster)
        workers = [worker for worker in self.info().workers if worker.state != WorkerState.LOST]
        stores = [WorkerStore(worker.address, self._token, certificates) for worker in workers]

        # Ignore runs that had nothing to do, and runs that were limited to the first records of each source.
        jobs = self.jobs(ListJobs(user=user))
        runs = [job for job in jobs if job.output == output and job.stages and not trial_warning_of(job)]
        committed = (parse_rfc3339(job.submitted_at) for job in runs if job.state == JobState.COMMITTED)
        last = max(runs, key=lambda job: job.id, default=None)
        advice = (
            f"the last job for it, {last.id}, has not committed" if last and last.state != JobState.COMMITTED else ""
        )
        return ClusterStores(stores, max(committed, default=-1), advice)
