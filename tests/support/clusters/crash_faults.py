"""Arming the failpoints of a running cluster through files, and inspecting the affected processes."""

import contextlib
import os
import secrets
import signal
from collections.abc import Iterator
from pathlib import Path

from jobrunner.consensus.core.messages import EntryKind
from jobrunner.master.state.commands import AnyCommand, decode_entry
from jobrunner.protocol.client import JobState
from jobrunner.support.failpoints import NAMES
from jobrunner.support.system.portability.process_info import descendants
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.clusters.crash_cluster import committed_entries

ENDED = (JobState.COMMITTED, JobState.FAILED, JobState.KILLED)
# Orders random faults. CI always uses the same order, so that a failure points to the change under test.
SEED = os.environ.get("JOBRUNNER_SEED") or ("1" if "CI" in os.environ else str(secrets.randbelow(1_000_000)))


class Faults:
    """JOBRUNNER_FAILPOINTS_DIR. An armed failpoint fires once, in `pid` or the first process to hit it."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self._directory = directory

    @property
    def env(self) -> dict[str, str]:
        return {"JOBRUNNER_FAILPOINTS_DIR": str(self._directory)}

    def arm(self, name: str, action: str, *, pid: int = 0) -> None:
        assert name in NAMES, name
        draft = self._directory / f".{name}"
        draft.write_text(action)
        draft.rename(self._directory / (f"{name}@{pid}" if pid else name))

    def fired(self, name: str) -> int:
        """Return the pid of the process in which the failpoint fired, or 0. Does not wait."""
        found = list(self._directory.glob(f"{name}.[0-9]*"))
        return int(found[0].name.rpartition(".")[2]) if found else 0

    def wait_fired(self, name: str) -> int:
        wait_until(lambda: self.fired(name), what=f"failpoint {name}")
        return self.fired(name)

    def wait_paused(self, name: str) -> int:
        pid = self.wait_fired(name)
        wait_until(lambda: process_state(pid) == "T", what=f"a pause at {name}")
        return pid

    def clear(self) -> None:
        for path in self._directory.iterdir():
            path.unlink()


def process_state(pid: int) -> str:
    """Return the state letter from /proc/PID/stat, or "" if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def make_ready(cluster: LocalCluster, *, workers: int | None = None) -> None:
    """Resume or restart any daemons that the previous test left stopped or dead, and wait until jobs are accepted.

    With `workers`, wait only until that many have a session; the others may still be starting.
    """
    for daemon in [*cluster.masters, *cluster.workers]:
        cluster.resume(daemon)
    cluster.start_missing(wait=workers is None)
    wait_until(lambda: all(m.role in ("leader", "follower") for m in cluster.status().masters), what="all masters")
    if workers is not None:
        wait_until(lambda: live_workers(cluster) >= workers, what=f"the session of {workers} workers")


def live_workers(cluster: LocalCluster) -> int:
    """Count the running workers that have a session."""
    running = {daemon.pid for daemon in cluster.workers if daemon.alive}
    return sum(worker.state == "live" and worker.pid in running for worker in cluster.status().workers)


def end_stopped(pids: list[int]) -> None:
    """Resume stopped orphans so that they notice that their parent was killed."""
    for pid in pids:
        try:
            os.kill(pid, signal.SIGCONT)
        except ProcessLookupError:
            pass


def committed_commands(cluster: LocalCluster, slot: int) -> Iterator[AnyCommand]:
    """Yield the commands in one master's log, up to its commit index."""
    for entry in committed_entries(cluster.directory / f"master-{slot}"):
        if entry.kind == EntryKind.DATA:
            yield decode_entry(entry.data).command


def count_commands(cluster: LocalCluster, kind: type) -> int:
    """Count the committed commands of one type, using the most up-to-date master."""
    return max(sum(isinstance(c, kind) for c in committed_commands(cluster, m.id)) for m in cluster.masters)


def worker_of(cluster: LocalCluster, pid: int) -> int:
    """Return the number of the worker that `pid` is or descends from."""
    for daemon in cluster.workers:
        if pid == daemon.pid or pid in descendants(daemon.pid):
            return daemon.id
    raise AssertionError(f"process {pid} does not belong to a worker")


def kill_worker_of(cluster: LocalCluster, pid: int) -> None:
    """Kill the agent that `pid` is or belongs to, and wait for its children to exit."""
    number = worker_of(cluster, pid)
    forked = descendants(cluster.workers[number].pid)
    cluster.kill_worker(number)
    wait_until(lambda: all(process_state(child) in ("", "Z") for child in forked), what="its children to exit")
    cluster.start_missing(wait=False)


def stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:
        return False


def stopped_slots(cluster: LocalCluster, number: int) -> list[int]:
    daemon = cluster.workers[number]
    return [pid for pid in descendants(daemon.pid) if stopped(pid)] if daemon.alive else []


def wake_slots(cluster: LocalCluster) -> None:
    for number in range(len(cluster.workers)):
        for pid in stopped_slots(cluster, number):
            # It has exited in the meantime.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
