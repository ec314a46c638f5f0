"""Pure functions that turn `jobrunner doctor` measurements into problems and suggested fixes.

Problems are grouped by cause: workers with the same fault share one entry, as do all failed links to one worker.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Literal, TypeVar

import msgspec

from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.protocol.doctor import CheckFailed, HostFacts, UrlComparison, UrlSample
from jobrunner.protocol.status import ClusterInfo, WorkerState
from jobrunner.protocol.values import Value

SKEW_MS_MAX = 2_000
_GIB = 1 << 30
_NAMES_MAX = 5  # Per message. A Problem's fields list all nodes.

CheckName = Literal["masters", "workers", "network", "storage", "versions", "clock", "disk"]
Key = TypeVar("Key", bound=Hashable)


class CheckedHost(msgspec.Struct, frozen=True, order=True):
    """A master, a worker, or the machine on which the command runs."""

    role: Literal["client", "master", "worker"]
    id: int = 0
    host: str = ""
    address: str = ""


CLIENT = CheckedHost("client")


class Problem(Value, frozen=True):
    """A problem and its fix. `workers` and `masters` list the ids of the affected nodes."""

    check: CheckName
    message: str
    fix: str
    workers: list[int]
    masters: list[int]


def problem(check: CheckName, nodes: Iterable[CheckedHost], message: str, fix: str) -> Problem:
    ordered = sorted(nodes)
    workers = [node.id for node in ordered if node.role == "worker"]
    masters = [node.id for node in ordered if node.role == "master"]
    return Problem(check=check, message=" ".join(message.split()), fix=fix, workers=workers, masters=masters)


def names(nodes: Iterable[CheckedHost]) -> str:
    """Format nodes as a string such as "worker 1 on b and worker 2 on c"."""
    texts = [_name(node) for node in sorted(nodes)]
    if len(texts) > _NAMES_MAX:
        texts[_NAMES_MAX - 1 :] = [f"{len(texts) - _NAMES_MAX + 1} more"]
    *others, last = texts
    if not others:
        return last
    return f"{', '.join(others)} and {last}"


def _name(node: CheckedHost) -> str:
    if node == CLIENT:
        return "this machine"
    return f"{node.role} {node.id} on {node.host}"


def _group(keys: Mapping[CheckedHost, Key]) -> dict[Key, list[CheckedHost]]:
    groups = defaultdict(list)
    for node in sorted(keys):
        groups[keys[node]].append(node)
    return groups


def daemon_problems(cluster: ClusterInfo) -> Iterator[Problem]:
    for master in cluster.masters:
        if master.role == "down":
            yield problem(
                "masters",
                [CheckedHost("master", master.id)],
                f"master {master.id} at {master.address} is down, or the leader cannot reach it",
                f"start it and open its port; if its disk is lost, run `jobrunner masters add --replace {master.id}`",
            )
    present = [worker for worker in cluster.workers if worker.state != WorkerState.LOST]
    # A worker that rejoined with a new disk is listed twice.
    replaced = {(worker.id, worker.host) for worker in present}
    lost = {(one.id, one.host): one for one in cluster.workers if (one.id, one.host) not in replaced}
    for worker in lost.values():
        node = CheckedHost("worker", worker.id, worker.host)
        message = f"{_name(node)} is lost"
        if worker.reason:
            message += f" ({worker.reason})"
        yield problem(
            "workers",
            [node],
            message,
            f"start it and let it reach the masters; if it is decommissioned, run `jobrunner workers forget {node.id}`",
        )
    if not present:
        yield problem("workers", [], "no worker is live", "start one with `jobrunner worker` or `jobrunner cluster up`")
    elif all(worker.state == WorkerState.DRAINING for worker in present):
        nodes = [CheckedHost("worker", worker.id) for worker in present]
        yield problem("workers", nodes, "all workers are draining", "run `jobrunner workers resume N`, or add a worker")


def unresponsive_problems(reasons: Mapping[CheckedHost, str]) -> Iterator[Problem]:
    for reason, nodes in _group(reasons).items():
        fix = "check the worker's log, and restart it if it hangs; on a busy machine, raise --timeout"
        yield problem("workers", nodes, f"{names(nodes)} did not respond ({reason})", fix)


def link_problems(
    workers: Sequence[CheckedHost], errors: Mapping[tuple[CheckedHost, CheckedHost], str]
) -> Iterator[Problem]:
    """Summarize link errors, keyed by (source, target), in as few problems as possible.

    Repeatedly blame the source or target with the most remaining errors (greedy set cover).
    """
    left = dict(errors)
    to_workers = [target for _, target in left if target.role == "worker"]
    if len(workers) > 1 and len(to_workers) == len(workers) * (len(workers) - 1):
        example = f"{workers[1].address}: {left[workers[0], workers[1]]}"
        message = f"none of the {len(workers)} workers can reach another (for example {example})"
        yield problem("network", workers, message, _target_fix(workers))
        left = {(source, target): error for (source, target), error in left.items() if target.role != "worker"}
    # Maps (is_source, node) to the peers of its failed links.
    ends: dict[tuple[bool, CheckedHost], set[CheckedHost]] = defaultdict(set)
    for source, target in sorted(left):
        ends[False, target].add(source)
        ends[True, source].add(target)
    blamed: dict[tuple[bool, frozenset[CheckedHost]], list[CheckedHost]] = defaultdict(list)
    while ends:
        # A tie goes to the target, because a closed port is the more common cause.
        is_source, node = max(ends, key=lambda key: (len(ends[key]), not key[0]))
        others = ends.pop((is_source, node))
        for other in others:
            ends[not is_source, other].discard(node)
        if others:
            blamed[is_source, frozenset(others)].append(node)
    for (is_source, peers), nodes in blamed.items():
        if is_source:
            sources = nodes
            targets = sorted(peers)
        else:
            sources = sorted(peers)
            targets = nodes
        detail = f"{targets[0].address}: {left[sources[0], targets[0]]}"
        fix = _target_fix(targets)
        if is_source:
            fix = f"allow outgoing connections there, and check its routes and name resolution; or {fix}"
        yield problem("network", nodes, f"{names(sources)} cannot reach {names(targets)} ({detail})", fix)


def _target_fix(targets: Sequence[CheckedHost]) -> str:
    ports = sorted({target.address.rpartition(":")[2] for target in targets})
    if len(ports) <= 2:
        opened = f"open TCP port {' and '.join(ports)}"
    else:
        opened = "open their TCP ports"
    if all(target.role == "master" for target in targets):
        return f"{opened} to all workers, and check that they resolve the master's name"
    return f"{opened} to all workers (`jobrunner worker --port` sets it), or advertise a reachable address with --host"


def version_problems(versions: Mapping[CheckedHost, Mapping[str, str]], optional: Set[str]) -> Iterator[Problem]:
    """Compare each version with the most common one, breaking ties in favor of the client's.

    Missing `optional` packages are ignored here and reported for the URL that needs them.
    """
    for name in dict.fromkeys(name for found in versions.values() for name in found):
        groups = _group({node: found.get(name, "") for node, found in versions.items()})
        installed = Counter({version: len(nodes) for version, nodes in groups.items() if version})
        if not installed:
            continue
        ((usual, _),) = installed.most_common(1)
        for version, nodes in groups.items():
            if version == usual or (not version and name in optional):
                continue
            if version:
                found = f"{name} is {version}"
            else:
                found = f"{name} is not installed"
            install = f"install {name}=={usual}"
            if name == "Python":
                install = f"install your clone or wheel of jobrunner with Python {usual}"
            elif name == "jobrunner":  # The name on PyPI is another project's.
                install = f"install the clone or wheel of jobrunner {usual}"
            fix = f"{install} there"
            if nodes != [CLIENT]:
                fix += ", and restart the worker"
            yield problem("versions", nodes, f"{names(nodes)}: {found}, but {usual} on {names(groups[usual])}", fix)


def clock_problems(offsets: Mapping[CheckedHost, tuple[int, int]]) -> Iterator[Problem]:
    """Compare each clock with the median. `offsets` bounds each node's offset from a common clock, in ms.

    A slow response only widens the bounds, so it cannot cause a false positive.
    """
    median_low, median_high = sorted(offsets.values(), key=sum)[len(offsets) // 2]
    for node, (low, high) in sorted(offsets.items()):
        ahead_ms = low - median_high
        behind_ms = median_low - high
        if ahead_ms > SKEW_MS_MAX:
            skew = f"{ahead_ms / 1000:.0f} s ahead of"
        elif behind_ms > SKEW_MS_MAX:
            skew = f"{behind_ms / 1000:.0f} s behind"
        else:
            continue
        message = f"the clock of {_name(node)} is {skew} the cluster's"
        yield problem("clock", [node], message, "synchronize it with NTP: `timedatectl set-ntp true`")


def disk_problems(facts: Mapping[CheckedHost, HostFacts]) -> Iterator[Problem]:
    """Report workers with less than 10% free disk space, with the threshold clamped to between 1 and 10 GiB."""
    for node, found in sorted(facts.items()):
        wanted = min(max(found.disk_total_bytes // 10, _GIB), 10 * _GIB)
        if node != CLIENT and found.disk_free_bytes < wanted:
            free = f"{found.disk_free_bytes / _GIB:.2f} GiB of {found.disk_total_bytes / _GIB:.2f} GiB"
            fix = f"free at least {wanted / _GIB:.3g} GiB there, or mount a larger disk at that path"
            yield problem("disk", [node], f"{names([node])}: only {free} is free in {found.directory}", fix)


def host_failure_problems(failures: Mapping[CheckedHost, CheckFailed]) -> Iterator[Problem]:
    for failure, nodes in _group(failures).items():
        message = f"{names(nodes)} cannot read the package versions and the free disk space ({failure.reason})"
        yield problem("disk", nodes, message, "check the disks of the installation and of the worker's directory")


def access_problem(nodes: Sequence[CheckedHost], url: str, failure: CheckFailed, verb: str = "read") -> Problem:
    if failure.cause == "timeout":
        fix = "repair the mount or the connection to the store; if it is only slow, raise --timeout"
    elif failure.cause == "invalid":
        fix = "install the store's package there, and restart the worker"
    elif nodes == [CLIENT]:
        fix = "check the URL and your permissions, and run this on the machine that submits the jobs"
    elif is_local(url):
        fix = f"give the worker's user permission to {verb} it"
        if verb != "read":
            fix += ", and mount it read-write"
    else:
        fix = f"give the worker credentials to {verb} it (in worker.env or storage.config_dir), and restart it"
    return problem("storage", nodes, f"{names(nodes)} cannot {verb} {shown_url(url)} ({failure.reason})", fix)


def storage_problems(
    sample: UrlSample,
    later: UrlSample,
    outcomes: Mapping[CheckedHost, UrlComparison | CheckFailed],
    *,
    has_marker: bool,
) -> Iterator[Problem]:
    """Compare the workers' views of a URL with the client's, ignoring files that differ in its `later` sample."""
    url = sample.url
    failures = {node: one for node, one in outcomes.items() if isinstance(one, CheckFailed)}
    for failure, nodes in _group(failures).items():
        yield access_problem(nodes, url, failure)
    compared = {node: one for node, one in outcomes.items() if isinstance(one, UrlComparison)}
    stable = {file.url for file in set(sample.files) & set(later.files)}
    evidence: dict[CheckedHost, str] = {}
    for node, one in compared.items():
        differing = [f"{shown_url(file)} {how}" for file, how in one.differences.items() if file in stable]
        if not one.sees_marker:
            evidence[node] = "a file that was just created is missing"
        elif differing:
            evidence[node] = differing[0]
        elif one.has_more_files and not has_marker and sample.files == later.files:
            evidence[node] = "it has additional files"
    for text, nodes in _group(evidence).items():
        if not is_local(url):
            fix = "give the worker the same endpoint and account as this machine"
        elif len(nodes) == len(outcomes):
            fix = "use an object store, or a file system that this machine and all workers mount at the same path"
        else:
            fix = "mount the shared file system there at the same path"
        message = f"{names(nodes)}: {shown_url(url)} is not the same storage as on this machine ({text})"
        yield problem("storage", nodes, message, fix)
    write_errors = {node: one.write_error for node, one in compared.items() if node not in evidence}
    # Files that are read-only for all workers are assumed to be input. Any other write error is a problem.
    if not sample.files or not all(write_errors.values()):
        for error, nodes in _group(write_errors).items():
            if error:
                yield access_problem(nodes, url, CheckFailed("error", error), "write to")
