"""The checks of `jobrunner doctor`, run locally and, relayed by the leader, on every worker."""

import asyncio
import posixpath
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, TypeVar

import msgspec

from jobrunner.client.remote import diagnosis
from jobrunner.client.remote.cluster_connection import ClusterConnection
from jobrunner.client.remote.diagnosis import CLIENT, CheckedHost, Problem
from jobrunner.data.storage.urls import is_text, plain_url, refuse_password, scheme_of, shown_url
from jobrunner.protocol.doctor import (
    DIALS_MAX,
    TIMEOUT_MS_MAX,
    Check,
    CheckFailed,
    ClockReading,
    CompareUrl,
    DescribeHost,
    DialErrors,
    DialPeers,
    DialTarget,
    HostFacts,
    ReadClock,
    RelayCheck,
    RelayedCheck,
    UrlComparison,
    UrlSample,
)
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.status import ClusterInfo, WorkerState, whole_cluster
from jobrunner.protocol.values import Value
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.worker.doctor import START_S, Inspector
from jobrunner.worker.inspection import CreateMarker, DeleteMarkers, SampleUrl

# These packages serialize the code, plans and map output that machines exchange, so their versions must match.
_PACKAGES = ("pyarrow", "numpy", "cloudpickle", "msgspec", "fsspec")
_STORE_PACKAGES = {"s3": "botocore", "gs": "gcsfs", "abfs": "adlfs", "sftp": "paramiko", "ssh": "paramiko"}
_CHECKS_MAX = 32  # Concurrent checks.
_SAMPLE_MAX = 7
_GRACE_MS = 5_000  # Grace period for the response to a check that timed out.

_Outcome = TypeVar("_Outcome", bound=msgspec.Struct)
Access = Literal["read", "write", "read and write"]


class CheckedUrl(Value, frozen=True):
    """A URL and the access that all workers have to it. `access` is null if a check failed or no worker responded.

    A nonexistent URL is checked as an output and gets the access "write". `files` is the number of files compared.
    """

    url: str
    access: Access | None
    files: int


class DoctorReport(Value, frozen=True):
    """The result of `jobrunner doctor`. `masters` and `workers` count the nodes that responded."""

    ok: bool
    masters: int
    workers: int
    urls: list[CheckedUrl]
    problems: list[Problem]


def check_arguments(urls: Sequence[str], timeout_s: float) -> list[str]:
    """Validate the arguments and return the deduplicated URLs. Raises SpecError."""
    if not 0.1 <= timeout_s <= TIMEOUT_MS_MAX / 1000:
        raise SpecError(f"--timeout: found {timeout_s:g}, allowed: seconds from 0.1 to {TIMEOUT_MS_MAX // 1000}")
    for url in urls:
        if not url or "\0" in url or not is_text(url):
            raise SpecError(f"URL: found {url!a}, allowed: a path, a glob or a URL, in UTF-8")
        refuse_password(url, "URL")
    return list(dict.fromkeys(plain_url(url) for url in urls))


class Doctor:
    """A single run of all checks, in the connection's event loop."""

    def __init__(self, connection: ClusterConnection, settings: Settings, timeout_s: float) -> None:
        self._connection = connection
        self._settings = settings
        self._timeout_ms = round(timeout_s * 1000)
        self._in_flight = asyncio.Semaphore(_CHECKS_MAX)
        self._identities: dict[CheckedHost, str] = {}  # Workers that have responded.
        self._unresponsive: dict[CheckedHost, str] = {}  # With the reasons. Later checks leave them out.

    async def run(self, urls: Sequence[str]) -> DoctorReport:
        """Run all checks. Raises SpecError if a URL is invalid here, and Unavailable if there is no leader."""
        cluster = await whole_cluster(lambda request: self._connection.request(request, ClusterInfo))
        masters = {
            CheckedHost("master", one.id, split_address(one.address)[0], one.address): one.member
            for one in cluster.masters
            if one.role != "down"
        }
        workers = [
            CheckedHost("worker", one.id, one.host, one.address)
            for one in cluster.workers
            if one.state != WorkerState.LOST
        ]
        leader = next((node for node in masters if node.id == cluster.leader), None)
        problems = await self._check_clocks(workers, leader)
        checked = []
        for url in urls:
            result, found = await self._check_url(url)
            checked.append(result)
            problems += found
        problems += await self._check_hosts(urls)
        problems += await self._check_links(masters)
        problems = [
            *diagnosis.daemon_problems(cluster),
            *diagnosis.unresponsive_problems(self._unresponsive),
            *problems,
        ]
        return DoctorReport(
            ok=not problems, masters=len(masters), workers=len(self._workers), urls=checked, problems=problems
        )

    @property
    def _workers(self) -> list[CheckedHost]:
        return sorted(self._identities.keys() - self._unresponsive.keys())

    async def _relay(self, worker: CheckedHost, check: Check, extra_ms: int = 0) -> RelayedCheck:
        """Run a check on a worker. The caller holds `_in_flight`."""
        request = RelayCheck(worker.id, worker.address, check, self._timeout_ms + extra_ms)
        relayed = await self._connection.request(request, RelayedCheck, long_poll_ms=request.timeout_ms)
        if isinstance(relayed.outcome, CheckFailed) and relayed.outcome.cause == "silent":
            self._unresponsive.setdefault(worker, relayed.outcome.reason)
        return relayed

    async def _inspect_workers(
        self, check: Callable[[CheckedHost], Check], kind: type[_Outcome]
    ) -> dict[CheckedHost, _Outcome | CheckFailed]:
        """Run a check on all workers and return the outcomes of those that respond."""

        async def inspect(worker: CheckedHost) -> object:
            async with self._in_flight:
                relayed = await self._relay(worker, check(worker), extra_ms=round(START_S * 1000) + _GRACE_MS)
            return relayed.outcome

        workers = self._workers
        outcomes = zip(workers, await asyncio.gather(*map(inspect, workers)), strict=True)
        return {
            node: one
            for node, one in outcomes
            if node not in self._unresponsive and isinstance(one, kind | CheckFailed)
        }

    async def _check_clocks(self, workers: Sequence[CheckedHost], leader: CheckedHost | None) -> list[Problem]:
        """Measure offsets from the leader's clock, bracketing each reading between two readings of another clock.

        Source: Cristian, Probabilistic clock synchronization, Distributed Computing 3, 1989.
        """
        offsets: dict[CheckedHost, tuple[int, int]] = {}
        if leader is not None:
            offsets[leader] = (0, 0)

        async def read(worker: CheckedHost) -> None:
            async with self._in_flight:
                before_ms = time.time_ns() // 1_000_000
                relayed = await self._relay(worker, ReadClock())
                after_ms = time.time_ns() // 1_000_000
            offsets.setdefault(CLIENT, (before_ms - relayed.sent_ms, after_ms - relayed.received_ms))
            reading = relayed.outcome
            if isinstance(reading, ClockReading):
                self._identities[worker] = reading.identity
                offsets[worker] = reading.wall_ms - relayed.received_ms, reading.wall_ms - relayed.sent_ms

        await asyncio.gather(*map(read, workers))
        if not offsets:
            return []
        return list(diagnosis.clock_problems(offsets))

    async def _check_hosts(self, urls: Sequence[str]) -> list[Problem]:
        of_stores = {_STORE_PACKAGES[scheme] for scheme in map(scheme_of, urls) if scheme in _STORE_PACKAGES}
        check = DescribeHost([*_PACKAGES, *sorted(of_stores)], self._timeout_ms)
        async with Inspector(self._settings) as inspector:
            own, others = await asyncio.gather(inspector.call(check), self._inspect_workers(lambda _: check, HostFacts))
        outcomes = {CLIENT: own, **others}
        facts = {node: one for node, one in outcomes.items() if isinstance(one, HostFacts)}
        failures = {node: one for node, one in outcomes.items() if isinstance(one, CheckFailed)}
        return [
            *diagnosis.version_problems({node: one.versions for node, one in facts.items()}, of_stores),
            *diagnosis.disk_problems(facts),
            *diagnosis.host_failure_problems(failures),
        ]

    async def _check_links(self, masters: Mapping[CheckedHost, str]) -> list[Problem]:
        workers = self._workers
        identities = {**masters, **self._identities}
        errors: dict[tuple[CheckedHost, CheckedHost], str] = {}

        async def dial_from(position: int, source: CheckedHost) -> None:
            # Each worker starts with its successor, so that they do not all dial the same peer at once.
            targets = [*workers[position + 1 :], *workers[:position], *masters]
            async with self._in_flight:
                while targets and source not in self._unresponsive:
                    batch = targets[:DIALS_MAX]
                    targets = targets[DIALS_MAX:]
                    check = DialPeers([DialTarget(node.address, identities[node]) for node in batch], self._timeout_ms)
                    outcome = (await self._relay(source, check, _GRACE_MS)).outcome
                    if isinstance(outcome, DialErrors):
                        failed = zip(batch, outcome.errors, strict=True)
                        errors.update({(source, target): error for target, error in failed if error})

        await asyncio.gather(*(dial_from(position, source) for position, source in enumerate(workers)))
        errors = {link: error for link, error in errors.items() if self._unresponsive.keys().isdisjoint(link)}
        return list(diagnosis.link_problems(self._workers, errors))

    async def _check_url(self, url: str) -> tuple[CheckedUrl, list[Problem]]:
        async with Inspector(self._settings) as inspector:
            sample = await inspector.call(SampleUrl(url, self._timeout_ms))
            if isinstance(sample, CheckFailed):
                if sample.cause == "invalid":
                    raise SpecError(sample.reason)
                return CheckedUrl(shown_url(url), None, 0), [diagnosis.access_problem([CLIENT], url, sample)]
            assert isinstance(sample, UrlSample), sample
            access, problems = await self._compare_with_workers(inspector, sample)
        if problems:
            access = None
        return CheckedUrl(shown_url(sample.url), access, len(sample.files)), problems

    async def _compare_with_workers(
        self, inspector: Inspector, sample: UrlSample
    ) -> tuple[Access | None, list[Problem]]:
        marker = posixpath.join(sample.marker_directory, f".jobrunner-doctor-{uuid.uuid4().hex}")
        created = None
        if sample.marker_directory:
            created = await inspector.call(CreateMarker(marker, self._timeout_ms))
        has_marker = created is not None and not isinstance(created, CheckFailed)
        writes = has_marker and sample.kind != "files"
        files: dict[CheckedHost, str] = {}  # The file that each worker tries to write.
        if writes:
            files = {worker: f"{marker}-{self._identities[worker]}" for worker in self._workers}
        access: Access | None = None
        outcomes: dict[CheckedHost, UrlComparison | CheckFailed] = {}
        if isinstance(created, CheckFailed) and (not sample.files or created.cause == "timeout"):
            problems = [diagnosis.access_problem([CLIENT], sample.url, created, "write to")]
        else:
            expected = marker if has_marker else ""
            outcomes = await self._inspect_workers(
                lambda worker: CompareUrl(sample, expected, files.get(worker, ""), self._timeout_ms),
                UrlComparison,
            )
            later = await inspector.call(SampleUrl(sample.url, self._timeout_ms))
            if not isinstance(later, UrlSample):
                later = sample
            problems = list(diagnosis.storage_problems(sample, later, outcomes, has_marker=has_marker))
            access = _common_access(sample, list(outcomes.values()), writes=writes)
        if has_marker:
            # A failed worker may have left its marker file behind.
            others = [file for worker, file in files.items() if outcomes.get(worker) != UrlComparison()]
            deleted = await inspector.call(DeleteMarkers(marker, others, self._timeout_ms))
            if isinstance(deleted, CheckFailed):
                message = f"this machine cannot delete {shown_url(marker)} ({deleted.reason})"
                fix = "delete all files with this prefix, and allow deletion: jobs need it"
                problems.append(diagnosis.problem("storage", [], message, fix))
        return access, problems


def _common_access(sample: UrlSample, outcomes: list[UrlComparison | CheckFailed], *, writes: bool) -> Access | None:
    """Return the access that all workers have. `writes` means that they have tried to write."""
    if not outcomes:
        return None
    if not writes or any(outcome != UrlComparison() for outcome in outcomes):
        return "read"
    if sample.kind == "missing":
        return "write"
    return "read and write"
