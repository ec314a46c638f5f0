"""The blocking client for a running cluster."""

import math
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from os import PathLike
from pathlib import Path
from shlex import quote
from typing import Self, Unpack

import msgspec

from jobrunner.client.remote.cluster_connection import TOKEN_FILE_ENV, default_token, with_ca_beside
from jobrunner.client.remote.handle import JobHandle
from jobrunner.client.remote.kv import Kv
from jobrunner.client.remote.locks import Lock, OnInDoubt, force_release, list_locks, make_lock_handle, new_lock
from jobrunner.client.remote.remote_cluster import RemoteCluster
from jobrunner.client.remote.upload import submit
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.graph.stages import JobDefinition
from jobrunner.protocol.client import (
    FindJobs,
    GetClusterEvents,
    JobMatches,
    JobState,
    ListJobs,
    TransferLeadership,
    TransferResponse,
)
from jobrunner.protocol.cluster import (
    DrainStatus,
    DrainWorker,
    ForgetWorker,
    GetMasters,
    MasterList,
    MasterMember,
    RemoveMaster,
)
from jobrunner.protocol.locks import LockList, LockOwner, RevokeTokens
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.run_options import SubmitOptions, check_names
from jobrunner.protocol.status import (
    ClusterHistory,
    ClusterInfo,
    JobStatus,
)
from jobrunner.support.errors import ClusterUnavailable, RequestRefused, SpecError, UnknownJob
from jobrunner.support.ids import JobId, is_job_prefix, parse_job_id
from jobrunner.support.public_calls import private_constructor, public_call, public_methods
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings

_BACKUP_BYTES_MAX = 1 << 32
_BACKUP_TIMEOUT_S = 600.0
_RETRY_DELAY_S = 0.2


@public_methods
class Client:
    """A connection to a running cluster. Use it as a context manager, or call `close`.

        with Client.from_dir(".jobrunner") as client:
            handle = client.submit(job, input="books/", output="counts")
            print(handle.wait().output)

    The client connects on first use. Its methods raise ClusterUnavailable if no master responds within
    `limits.connect_timeout_ms` (one minute by default), and OutcomeUnknown if a request may or may not have been
    applied.
    A child process that is forked after the first use needs its own client: the inherited one raises SpecError.

    Args:
        addresses: The masters, as "host:port,host:port" or as a list.
        token: A personal token or the cluster's. By default it is read from the file named by JOBRUNNER_TOKEN_FILE, or
            from ./.jobrunner.
        cluster_id: The id that the cluster must have. By default, any id is accepted.
        settings: A dict {"section.key": value}, for this client and the jobs that it submits.

    Attributes:
        grant: The `user` and `role` of a personal token, or None with the cluster's token.

    Raises:
        SpecError: An address or a setting is invalid, or no token was found.
    """

    @public_call
    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        token: str | None = None,
        cluster_id: str = "",
        settings: Settings | Mapping[str, object] | None = None,
    ) -> None:
        addresses = parse_addresses(addresses)
        settings = checked_settings(settings)
        if token is None:
            token = default_token()
            settings = with_ca_beside(os.environ.get(TOKEN_FILE_ENV), token, settings)

        options = f"--cluster {','.join(addresses)}"
        self._attach(RemoteCluster(addresses, token=token, cluster_id=cluster_id, settings=settings, options=options))

    def _attach(self, cluster: RemoteCluster) -> None:
        self.addresses = cluster.addresses
        self.settings = cluster.settings
        self.grant = cluster.grant
        self._cluster = cluster
        self._connection = cluster.connection

    @classmethod
    @public_call
    def from_dir(
        cls, directory: str | PathLike[str], *, settings: Settings | Mapping[str, object] | None = None
    ) -> "Client":
        """Return a client for the cluster started by `jobrunner cluster up --dir DIRECTORY`.

        Args:
            directory: The cluster's directory, which holds its addresses, token and settings.
            settings: A dict {"section.key": value} that overrides some of the cluster's settings.

        Raises:
            SpecError: The directory contains no cluster.
        """
        from jobrunner.cluster.directory import SETTINGS_FILE, ClusterDir  # Slow to import.

        cluster = ClusterDir.read(Path(directory))
        if settings is None:
            settings = cluster.settings()
        else:
            settings = checked_settings(settings, cluster.path / SETTINGS_FILE)

        remote = RemoteCluster(
            parse_addresses(cluster.addresses),
            token=cluster.token,
            cluster_id=cluster.cluster_id,
            settings=settings,
            options=f"--dir {quote(str(directory))}",
        )
        return new_client(remote)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections, release this client's locks and delete its ephemeral keys. Jobs keep running."""
        self._cluster.close()

    def submit(self, job: JobDefinition, **options: Unpack[SubmitOptions]) -> JobHandle:
        """Validate, plan and submit a job, and return its handle. Once this returns, the job survives master crashes.

        Args:
            job: A `Job`, or the result of `Dataset.to_job`.
            **options: See `RunOptions`, without the options that choose or start a cluster. With `job_id`, it is safe
                to submit again, even after OutcomeUnknown: the handle then refers to the earlier run if that is still
                in progress, or to a finished run if the job has committed.

        Raises:
            SpecError: The job is invalid. Nothing was sent.
            OutputBusy: Another job is writing the same output.
        """
        check_names(SubmitOptions, options)
        handle, _ = submit(self._cluster, make_request(job, **options))
        return handle

    def job(self, id: str) -> JobHandle:
        """Return a handle for a previously submitted job, without contacting the masters.

        `id` identifies a run, as in `JobHandle.id`. Raises SpecError if it is malformed.
        """
        try:
            return self._cluster.job(parse_job_id(id))
        except ValueError as error:
            raise SpecError(str(error)) from error

    def find_job(self, text: str, *, stale: bool = False) -> JobId:
        """Resolve `text` to a full job id. It may be a job id, a UUID, or a job id prefix such as "j-06f0".

        Only a prefix requires a request to the masters; see `jobs` for `stale`. Raises SpecError if `text` is malformed
        or ambiguous, and UnknownJob if no job matches the prefix.
        """
        return resolve_job(self, text, stale=stale)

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
        """Return the status of each retained job that matches all filters, newest first.

        Args:
            user: Owner of the job.
            name: Glob pattern for the job name, such as "etl-*".
            states: Job states to include, such as "running".
            since: Only jobs submitted at or after this time.
            until: Only jobs submitted before this time.
            stale: Allow any master to respond. The response may be out of date, but does not require a leader.
        """
        request = ListJobs(stale, user=user, name=name, states=tuple(map(JobState, states)))
        if since is not None:
            request = msgspec.structs.replace(request, since_ms=round(since.timestamp() * 1000))
        if until is not None:
            request = msgspec.structs.replace(request, until_ms=round(until.timestamp() * 1000))
        return self._cluster.jobs(request)

    def cluster(self, *, stale: bool = False) -> ClusterInfo:
        """Return the status of the masters and workers, and job counts by state. See `jobs` for `stale`."""
        return self._cluster.info(stale=stale)

    def cluster_history(self) -> ClusterHistory:
        """Return the cluster event log: the retained worker and master events, oldest first."""
        pages = list(self._connection.pages(GetClusterEvents(), ClusterHistory))
        return ClusterHistory([event for page in pages for event in page.events], pages[-1].dropped)

    def drain_worker(self, number: int, *, on: bool = True, reason: str = "") -> DrainStatus:
        """Stop scheduling new attempts on a worker, and return the work that remains on it.

        Repeat the call until the worker is drained; it can then be stopped without any task being rerun.

        Args:
            number: The worker's number, as `cluster()` shows it.
            on: False lets the worker accept attempts again.
            reason: A note for other operators.

        Raises:
            RequestRefused: No live worker has this number.
        """
        return self._connection.call(DrainWorker(number, on, reason), DrainStatus)

    def forget_worker(self, number: int) -> None:
        """Remove the permanently lost worker with this `number` from the worker list.

        Raises RequestRefused if it is live.
        """
        self._connection.call(ForgetWorker(number), Ack)

    def revoke_tokens(self, user: str) -> None:
        """Revoke a user's personal tokens and browser sessions, even if the key-value store is full.

        Raises SpecError for an invalid user name, and Denied unless this client has the cluster token.
        """
        self._connection.call(RevokeTokens(user), Ack)

    def transfer(self, master: int | None = None) -> int:
        """Transfer leadership to `master`, by default the follower with the most complete log. Return the leader's id.

        Raises RequestRefused if that master cannot become leader, and ClusterUnavailable if it does not take over in
        time.
        """
        # Choose on the client, so that a retried request does not transfer leadership twice.
        if master is None:
            info = self.cluster()
            others = [member for member in info.masters if member.id != info.leader and member.role != "down"]
            if not others:
                raise RequestRefused("no other master is running")
            master = max(others, key=lambda member: (member.commit_index, -member.id)).id
        return self._connection.call(TransferLeadership(master), TransferResponse).leader

    # --- master membership -------------------------------------------------------------------------------------------

    def masters(self) -> list[MasterMember]:
        """Return the members of the master group. Use `cluster` for their current status."""
        return self._connection.call(GetMasters(), MasterList).masters

    def remove_master(self, member: str) -> list[MasterMember]:
        """Permanently remove the master whose UUID is `member`, and return the remaining members.

        Idempotent. Raises MemberRefused if the membership change is not allowed.
        """
        return self._connection.call(RemoveMaster(member), MasterList).masters

    def backup(self) -> bytes:
        """Return a backup of the masters' state, in the file format that `jobrunner masters restore` reads.

        The backup includes everything acknowledged before the call. Jobs keep running. Raises ClusterUnavailable if no
        leader responds in time.
        """
        deadline = time.monotonic() + self.settings.limits.connect_timeout_ms / 1000
        while True:
            # Locate the leader, since only it serves backups.
            self.cluster()
            try:
                return self._connection.fetch("/backup", bytes_max=_BACKUP_BYTES_MAX, timeout_s=_BACKUP_TIMEOUT_S)
            except ClusterUnavailable:
                if time.monotonic() >= deadline:
                    raise

                # A new leader may be elected soon.
                time.sleep(_RETRY_DELAY_S)

    def slots(self) -> int:
        """Return the total number of slots on workers that accept new attempts."""
        return self._cluster.slots().count

    # --- locks and the key-value store -------------------------------------------------------------------------------

    def lock(
        self,
        name: str,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
        shared: bool = False,
        delay: float | None = None,
        on_in_doubt: "OnInDoubt | None" = None,
        interrupt: bool = False,
    ) -> "Lock":
        """Return a context manager that acquires and releases a lock.

            with client.lock("warehouse/orders", ttl=10, timeout=60) as lock:
                load_orders(token=lock.token)

        Args:
            name: The lock's name. A running job holds "output:URL", where URL is the canonical URL of its output.
            ttl: Lease duration in seconds: without a response from the masters for this long, the lock is no longer
                safely held. Defaults to `locks.ttl_ms`.
            timeout: Seconds to wait for the lock before raising LockBusy. None waits indefinitely; 0 does not wait.
                Without a leader, the wait raises ClusterUnavailable, at most three seconds later.
            shared: Acquire in shared mode, which excludes only exclusive holders.
            delay: Seconds for which the lock stays unavailable if this process dies. Does not apply after a release.
            on_in_doubt: Called with the lock, in another thread, when it is lost or in doubt, which means that no
                master has confirmed it within `ttl`. Must not use this client.
            interrupt: Also raise LockInDoubt or LockLost in the `with` body at that point. Main thread only.

        Raises:
            SpecError: `ttl`, `timeout` or `delay` is out of range.
        """
        handle = make_lock_handle(
            self._cluster.sessions, self.settings.locks, name, ttl=ttl, timeout=timeout, shared=shared, delay=delay
        )
        return new_lock(self._connection, handle, on_in_doubt=on_in_doubt, interrupt=interrupt)

    def locks(self, prefix: str = "") -> "LockList":
        """List the locks whose names start with `prefix` and that are held, awaited, or within their lock delay.

        The result also lists the locks that operators recently force-released.
        """
        return self._connection.run(list_locks(self._connection, prefix))

    def release_lock(self, name: str, *, reason: str) -> "list[LockOwner]":
        """Force-release a lock and return its former holders, which find out at their next keepalive.

        Args:
            name: The lock's name. One call releases at most 1,000 holders of a shared lock.
            reason: A note that `locks()` shows with the release.

        Raises:
            RequestRefused: The lock is not held, or is held by a job.
        """
        return self._connection.run(force_release(self._connection, name, reason=reason))

    @property
    def kv(self) -> "Kv":
        """The cluster's key-value store: `client.kv.put("config/rate", "5")`."""
        return Kv(self._cluster.sessions, self.settings.locks.ttl_ms)


# Unlike `Client(...)`, this does not validate the settings again, which needs a slow import.
new_client = private_constructor(Client, Client._attach)


def remote_cluster(client: Client) -> RemoteCluster:
    """Return the internal object of a client."""
    return client._cluster


def parse_addresses(text: str | Sequence[str]) -> tuple[str, ...]:
    """Parse addresses given as "host:port,host:port" or as a list. Raises SpecError naming the invalid one."""
    parts = text.split(",") if isinstance(text, str) else text
    addresses = tuple(part.strip() for part in parts if part.strip())
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65_536:
            raise SpecError(f"a cluster address must have the form host:port,host:port,..., not {address!r}")
        if ":" in host and not host.startswith("["):
            raise SpecError(f"the IPv6 host of the cluster address {address!r} must be in brackets, as in [::1]:7100")
    if not addresses:
        raise SpecError(f"a cluster address must have the form host:port,host:port,..., not {text!r}")
    return addresses


def resolve_job(client: Client, text: str, *, stale: bool = False, timeout_s: float = math.inf) -> JobId:
    """Resolve `text` as `Client.find_job` does.

    Raises ClusterUnavailable if no master has answered after `timeout_s`.
    """
    if not is_job_prefix(text):
        return client.job(text).id
    request = FindJobs(text.lower(), stale)
    matches = remote_cluster(client).connection.call(request, JobMatches, timeout_s=timeout_s)
    return single_matching_job(text, matches.jobs, matches.count)


def single_matching_job(text: str, jobs: Sequence[JobId], count: int) -> JobId:
    """Return the only job whose id starts with `text`. `jobs` is a subset of the `count` matching jobs.

    Raises UnknownJob if no job matches, and SpecError if several do.
    """
    if not count:
        raise UnknownJob(f"no job {text}", job=text)
    if count > 1:
        names = ", ".join(sorted(jobs))
        if count > len(jobs):
            names += f" and {count - len(jobs)} more"
        raise SpecError(f"the job id prefix {text} is ambiguous: it may be {names}")
    return jobs[0]
