"""Client: talks to the masters of a running cluster."""

import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from os import PathLike
from pathlib import Path
from shlex import quote
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self

import msgspec

from jobrunner.api.cluster_connection import Calls, ClusterConnection, connect_masters, usual_token
from jobrunner.api.handle import ENDED, JobHandle
from jobrunner.api.job import Job, Urls
from jobrunner.api.kv import Kv
from jobrunner.api.locks import Lock, OnDoubt, make_lock_handle
from jobrunner.api.prepare import JobRequest, make_request, prepare, resolve_settings
from jobrunner.api.sentinel import submitting
from jobrunner.api.sessions import Sessions
from jobrunner.errors import OutputBusy, Refused, SpecError, Unavailable, Unknown, UnknownJob
from jobrunner.failpoints import failpoint
from jobrunner.host import is_loopback
from jobrunner.ids import JobId, is_job_prefix, parse_job_id
from jobrunner.protocol.client import (
    BlobsHeld,
    ClusterEventLog,
    ClusterInfo,
    FindJobs,
    GetCluster,
    GetClusterEvents,
    GetJob,
    HaveBlobs,
    JobList,
    JobsFound,
    JobState,
    JobStatus,
    ListJobs,
    PutBlob,
    Submitted,
    SubmitWithBlobs,
    TransferLeadership,
    Transferred,
)
from jobrunner.protocol.cluster import (
    Draining,
    DrainWorker,
    ForgetWorker,
    GetMasters,
    GetSlots,
    MasterList,
    MasterMember,
    RemoveMaster,
    Slots,
)
from jobrunner.protocol.locks import ForceRelease, ListLocks, LockList, LockOwner
from jobrunner.protocol.messages import Ack
from jobrunner.spec.settings import Settings

if TYPE_CHECKING:
    from jobrunner.api.doctor import DoctorReport
    from jobrunner.planner.build import BuiltJob


_BACKUP_BYTES_MAX = 1 << 32
_BACKUP_S = 600.0
_PAUSE_S = 0.2
_CLEAN_UP_S = 10.0  # An ended job's clean-up takes no longer.
_SMALL_BLOB_SHARE = 16  # A blob of at most this part of a piece travels with its job: asking first would take longer.
_SUBMIT_TRIES = 3


class Client:
    """A connection to a running cluster. Use it in a `with` statement, or close it.

        with Client.from_dir(".jobrunner") as client:
            handle = client.submit(job, input="books/", output="counts")
            print(handle.wait().output)

    The client connects at the first call. Its methods raise Unavailable if no master answers for a minute
    (`limits.reach_timeout_ms`), and Unknown if the masters may or may not have done what was asked.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        token: str | None = None,
        cluster_id: str = "",
        settings: Settings | Mapping[str, object] | None = None,
    ) -> None:
        """Take the addresses of the masters, as "host:port,host:port" or as a list.

        `token` is the cluster's secret. Without it, the client reads the file that JOBRUNNER_TOKEN_FILE names, or the
        one in ./.jobrunner. Raises SpecError.
        """
        self.addresses = parse_addresses(addresses)
        self.settings = resolve_settings(settings)
        self._token = usual_token() if token is None else token
        self._cluster_id = cluster_id
        self._connection = ClusterConnection(
            self._connect, self.settings.limits, f"--cluster {','.join(self.addresses)}"
        )
        self.lock_sessions = Sessions(self._connection)

    @classmethod
    def from_dir(
        cls, directory: str | PathLike[str], *, settings: Settings | Mapping[str, object] | None = None
    ) -> "Client":
        """Return a client of the cluster that `jobrunner cluster up --dir DIRECTORY` started.

        `settings` None: those of the cluster. A dict overrides some of them.
        Raises SpecError if there is no cluster in `directory`.
        """
        from jobrunner.cluster.directory import SETTINGS_FILE, ClusterDir  # Slow, and not needed with addresses.

        cluster = ClusterDir.read(Path(directory))
        settings = cluster.settings() if settings is None else resolve_settings(settings, cluster.path / SETTINGS_FILE)
        client = cls(cluster.addresses, token=cluster.token, cluster_id=cluster.cluster_id, settings=settings)
        client._connection.options = f"--dir {quote(str(directory))}"
        return client

    @classmethod
    def over(cls, calls: Calls, *, settings: Settings | None = None) -> "Client":
        """Return a client that sends its calls to `calls`, for tests with a fake cluster."""

        async def connect() -> Calls:
            return calls

        client = cls("fake:1", token="", settings=settings or Settings())
        client._connection = ClusterConnection(connect, client.settings.limits)
        client.lock_sessions = Sessions(client._connection)
        return client

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End the connections, release this client's locks and delete its ephemeral keys. Jobs go on."""
        if self.lock_sessions:
            self._connection.run(self.lock_sessions.close())
        self._connection.close()

    def submit(
        self,
        job: Job,
        *,
        input: Urls = (),
        output: str | PathLike[str],
        reducers: int | None = None,
        params: Mapping[str, object] | None = None,
        if_exists: Literal["error", "replace"] = "error",
        job_id: str | None = None,
        name: str = "",
        queue: str = "default",
        priority: str = "normal",
        slots_max: int | None = None,
        user: str = "",
    ) -> JobHandle:
        """Check and plan the job, submit it, and return its handle. The arguments are those of Job.run.

        When this returns, no crash of a master loses the job. `name` is what `jobrunner jobs` shows. `user`: submit for
        somebody else, whose share of the slots the job then gets.
        Raises SpecError before anything is sent, and OutputBusy if another job writes the same output. After Unknown,
        submit again with `job_id` set to the error's field `job`. The same id is the same job, however often it is
        submitted.
        """
        request = make_request(
            job,
            input=input,
            output=output,
            reducers=reducers,
            params=params,
            if_exists=if_exists,
            job_id=job_id,
            name=name,
            queue=queue,
            priority=priority,
            slots_max=slots_max,
            user=user,
        )
        return self.submit_request(job, request)

    def submit_request(self, job: Job, request: JobRequest) -> JobHandle:
        """Submit a job whose arguments are in `request`."""
        if request.is_repeatable and self._knows(request.job_id):
            return JobHandle(self._connection, request.job_id)  # No checks: its own output may be there by now.
        one_host = all(is_loopback(address.rpartition(":")[0]) for address in self.addresses)
        return self.submit_built(prepare(job, request, self.settings, slots=self.slots, one_host=one_host))

    def submit_built(self, built: "BuiltJob") -> JobHandle:
        """Upload the blobs (plan and code) that the masters lack, and submit the job.

        Raises Unknown with field `job`.
        """
        failpoint("client.submit.before")
        bytes_max = self.settings.limits.piece_bytes // _SMALL_BLOB_SHARE
        small = {name: data for name, data in built.blobs.items() if len(data) <= bytes_max}
        message = SubmitWithBlobs(built.submit, small)
        self._upload_missing(built, message)
        try:
            with submitting(built.plan):
                answer = self._submit_uploaded(built, message)
        except Unknown as error:
            job = built.submit.job
            raise Unknown(f"{error}; submitting again with job id {job} is safe", job=job) from error
        failpoint("client.submit.after")
        return JobHandle(self._connection, answer.job)

    def _submit_uploaded(self, built: "BuiltJob", message: SubmitWithBlobs) -> Submitted:
        """Submit the job, and try again as long as the reason for a refusal goes away."""
        for _ in range(_SUBMIT_TRIES - 1):
            try:
                return self._connection.call(message, Submitted)
            except Refused as refusal:
                # In this order: the clean-up of an ended job also deletes its code, which this job may share.
                output_is_free = self._wait_for_clean_up(refusal)
                if not (self._upload_missing(built, message) or output_is_free):
                    raise
        return self._connection.call(message, Submitted)

    def _upload_missing(self, built: "BuiltJob", message: SubmitWithBlobs) -> bool:
        """Upload the blobs that neither the masters nor `message` have. Return whether there was one."""
        piece_bytes = self.settings.limits.piece_bytes
        large = [name for name in built.blobs if name not in message.blobs]
        missing = self._connection.call(HaveBlobs(large), BlobsHeld).missing if large else []
        for name in missing:
            data = built.blobs[name]
            for offset in range(0, len(data), piece_bytes):
                self._connection.call(PutBlob(name, offset, len(data), data[offset : offset + piece_bytes]), Ack)
        return bool(missing)

    def _wait_for_clean_up(self, refusal: Refused) -> bool:
        """Return True if an ended job had the output only until its clean-up, which is over now."""
        if not (isinstance(refusal, OutputBusy) and refusal.fields["job"]):
            return False
        holder = self.job(refusal.fields["job"])
        try:
            return holder.status().state in ENDED and bool(holder.ended(_CLEAN_UP_S, tidy=True))
        except (TimeoutError, UnknownJob):
            return False

    def job(self, job_id: str) -> JobHandle:
        """Return the handle of a job that was submitted before. Does not ask the masters.

        Raises SpecError if `job_id` is no job id.
        """
        try:
            return JobHandle(self._connection, parse_job_id(job_id))
        except ValueError as error:
            raise SpecError(str(error)) from error

    def find_job(self, text: str, *, stale: bool = False) -> JobId:
        """Return the whole id of a job. `text` is a job id, a uuid, or the beginning of a job id, such as "j-06f0".

        Asks the masters only for the beginning of an id. Raises SpecError if several jobs have it, or if `text` cannot
        be a job id, and UnknownJob if no job has it.
        """
        if not is_job_prefix(text):
            return self.job(text).id
        found = self._connection.call(FindJobs(text.lower(), stale), JobsFound)
        return only_job(text, found.jobs, found.count)

    def jobs(
        self,
        *,
        user: str = "",
        name: str = "",
        states: Iterable[JobState | str] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        stale: bool = False,
    ) -> list[JobStatus]:
        """Return the status of the jobs that the cluster remembers, newest first.

        user:         Only jobs of this user.
        name:         Only jobs whose names match this pattern, such as "etl-*".
        states:       Only jobs in one of these states, such as "running".
        since, until: Only jobs that were submitted at `since` or later, and before `until`.
        stale:        Let any master answer. The answer may be old, but also comes while no master leads.
        """
        request = ListJobs(
            stale,
            user=user,
            name=name,
            states=tuple(map(JobState, states)),
            since_ms=0 if since is None else round(since.timestamp() * 1000),
            until_ms=None if until is None else round(until.timestamp() * 1000),
        )
        page = self._connection.call(request, JobList)
        jobs = [*page.jobs]
        while page.more:
            page = self._connection.call(msgspec.structs.replace(request, after=page.last), JobList)
            jobs += page.jobs
        return jobs

    def cluster(self, *, stale: bool = False) -> ClusterInfo:
        """Return the masters, the workers, and how many jobs are in which state. `stale`: as for `jobs`."""
        return self._connection.call(GetCluster(stale), ClusterInfo)

    def chronicle(self) -> ClusterEventLog:
        """Return what happened to workers and masters, as far as it is kept, in order."""
        found = self._connection.call(GetClusterEvents(), ClusterEventLog)
        events = [*found.events]
        while found.more:
            found = self._connection.call(GetClusterEvents(events[-1].number), ClusterEventLog)
            events += found.events
        return ClusterEventLog(events, found.dropped)

    def drain_worker(self, number: int, *, on: bool = True, reason: str = "") -> Draining:
        """Give a worker no new attempts; `on=False`: give it new attempts again.

        Returns how much is left to do there. Repeat the call until the worker is drained: then it may be stopped, and
        no task runs again for it. Raises Refused if no live worker has this number.
        """
        return self._connection.call(DrainWorker(number, on, reason), Draining)

    def forget_worker(self, number: int) -> None:
        """Stop listing a lost worker that will not come back. Raises Refused if the worker is live."""
        self._connection.call(ForgetWorker(number), Ack)

    def doctor(self, urls: Sequence[str] = (), *, timeout: float = 10.0) -> "DoctorReport":
        """Check the cluster and its access to `urls`, as `jobrunner doctor` does. Raises SpecError for a wrong URL.

        `timeout`: seconds to wait for each connection, worker and URL.
        """
        from jobrunner.api.doctor import Doctor, check_arguments  # Slow to import.

        checked = check_arguments([urls] if isinstance(urls, str) else urls, timeout)
        return self._connection.run(Doctor(self._connection, self.settings, timeout).run(checked))

    def is_shared(self, url: str, *, timeout: float = 10.0) -> bool:
        """Return whether most hosts with a worker see the same storage at `url` as this machine. Raises SpecError."""
        from jobrunner.api.doctor import Doctor, check_arguments

        (checked,) = check_arguments([url], timeout)
        return self._connection.run(Doctor(self._connection, self.settings, timeout).is_shared(checked))

    def transfer(self, master: int | None = None) -> int:
        """Make another master the leader and return its number. None: the master with the most complete log.

        Raises Refused if this master cannot lead, and Unavailable if it does not take over in time.
        """
        if master is None:  # Chosen here, once: if the call is repeated, the new leader must not hand over again.
            info = self.cluster()
            others = [one for one in info.masters if one.id != info.leader and one.role != "down"]
            if not others:
                raise Refused("there is no other master that runs")
            master = max(others, key=lambda one: (one.commit_index, -one.id)).id
        return self._connection.call(TransferLeadership(master), Transferred).leader

    # --- the group of masters ----------------------------------------------------------------------------------------

    def masters(self) -> list[MasterMember]:
        """Return the members of the group of masters. `cluster` returns how they are."""
        return self._connection.call(GetMasters(), MasterList).masters

    def remove_master(self, member: str) -> list[MasterMember]:
        """Remove a member from the group for good, by its uuid. Safe to repeat. Raises MemberRefused."""
        return self._connection.call(RemoveMaster(member), MasterList).masters

    def backup(self) -> bytes:
        """Return the masters' state as the content of a file for `jobrunner masters restore`. Jobs go on meanwhile.

        The state holds all that the masters had acknowledged before the call. Raises Unavailable.
        """
        deadline = time.monotonic() + self.settings.limits.reach_timeout_ms / 1000
        while True:
            self.cluster()  # Finds the leader: only the leader makes backups.
            try:
                return self._connection.fetch("/backup", bytes_max=_BACKUP_BYTES_MAX, timeout_s=_BACKUP_S)
            except Unavailable:
                if time.monotonic() >= deadline:
                    raise
                time.sleep(_PAUSE_S)  # Another master may lead soon.

    def slots(self) -> int:
        """Return the number of slots of all workers that take new attempts."""
        return self._connection.call(GetSlots(), Slots).count

    # --- locks and the key-value store -------------------------------------------------------------------------------

    def lock(
        self,
        name: str,
        *,
        ttl: float | None = None,
        wait: float | None = None,
        shared: bool = False,
        delay: float | None = None,
        on_doubt: "OnDoubt | None" = None,
        interrupt: bool = False,
    ) -> "Lock":
        """Return the lock `name` for a `with` statement, which acquires and releases it.

            with client.lock("warehouse/orders", ttl=10, wait=60) as lock:
                load_orders(token=lock.token)

        ttl:       Seconds without an answer of the masters after which the lock is lost.
        wait:      Seconds in the wait queue before LockBusy is raised. None: no limit. 0: do not wait.
        shared:    Let others hold the lock at the same time, if they also ask for it shared.
        delay:     Seconds before others get the lock if this program dies. After a release they get it at once.
        on_doubt:  Called with the lock when it is in doubt or lost, in another thread. Must not use this client.
        interrupt: Then also raise LockInDoubt or LockLost in the body of the `with`. Only in the main thread.

        A job holds the lock "output:URL" of its output's canonical URL while it runs. Raises SpecError.
        """
        handle = make_lock_handle(
            self.lock_sessions, self.settings.locks, name, ttl=ttl, wait=wait, shared=shared, delay=delay
        )
        return Lock(self._connection, handle, on_doubt=on_doubt, interrupt=interrupt)

    def locks(self, prefix: str = "") -> "LockList":
        """Return the locks that are held, waited for, or closed by their delay. `prefix`: how their names begin.

        The answer also lists the locks that operators released lately.
        """
        page = self._connection.call(ListLocks(prefix), LockList)
        locks = [*page.locks]
        while page.more:
            page = self._connection.call(ListLocks(prefix, after=locks[-1].name), LockList)
            locks += page.locks
        return LockList(locks, False, page.forced, page.now_ms)

    def release_lock(self, name: str, *, reason: str) -> "list[LockOwner]":
        """Take a lock from its holders, who learn of it with their next keepalive. Return these holders.

        A lock that thousands share is taken from the first thousand. Raises Refused if nobody holds the lock, or if a
        job does.
        """
        lock = next((info for info in self.locks(name).locks if info.name == name), None)
        if lock is None or not (lock.holders or lock.job):
            raise Refused(f"lock {name} is not held")
        if lock.job:
            raise Refused(f"lock {name} is held by job {lock.job}: kill the job")
        for holder in lock.holders:
            self._connection.call(ForceRelease(name, holder.token, reason), Ack)
        return lock.holders

    @property
    def kv(self) -> "Kv":
        """The cluster's key-value store: `client.kv.put("config/rate", "5")`."""
        return Kv(self.lock_sessions, self.settings.locks.ttl_ms)

    def _knows(self, job: JobId) -> bool:
        try:
            self._connection.call(GetJob(job), JobStatus)
        except UnknownJob:
            return False
        return True

    async def _connect(self) -> Calls:
        return connect_masters(
            self.addresses, cluster_id=self._cluster_id, cluster_token=self._token, settings=self.settings
        )


def parse_addresses(text: str | Sequence[str]) -> tuple[str, ...]:
    """Split and check addresses, given as "host:port,host:port" or as a list. Raises SpecError naming the wrong one."""
    parts = text.split(",") if isinstance(text, str) else text
    addresses = tuple(part.strip() for part in parts if part.strip())
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
            raise SpecError(f"cluster address: found {address!r}, allowed: host:port,host:port,...")
        if ":" in host and not host.startswith("["):
            raise SpecError(f"cluster address: found {address!r}, allowed: an IPv6 address in brackets, as [::1]:7100")
    if not addresses:
        raise SpecError(f"cluster address: found {text!r}, allowed: host:port,host:port,...")
    return addresses


def only_job(text: str, jobs: Sequence[JobId], count: int) -> JobId:
    """Return the job whose id begins with `text`. `jobs` are some of the `count` jobs that have this beginning.

    Raises UnknownJob if there is none, and SpecError if there are several.
    """
    if not count:
        raise UnknownJob(f"no job {text}", job=text)
    if count > 1:
        names = ", ".join(sorted(jobs)) + (f" and {count - len(jobs)} more" if count > len(jobs) else "")
        raise SpecError(f"job: found {text}, which may be {names}; allowed: as much of an id as only one job has")
    return jobs[0]
