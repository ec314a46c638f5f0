"""Failpoints of a running cluster, armed one at a time by files; and looks at what a test has struck."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from jobrunner.failpoints import NAMES
from jobrunner.master.state.commands import AnyCommand, decode_entry
from jobrunner.protocol.client import JobState
from jobrunner.raft.core.messages import EntryKind
from jobrunner.system import descendants
from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.crash_cluster import committed_entries

ENDED = (JobState.COMMITTED, JobState.FAILED, JobState.KILLED)


class Faults:
    """The directory of JOBRUNNER_FAILPOINTS_DIR: whichever process passes an armed point first acts, once; or `pid`."""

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

    def struck(self, name: str) -> int:
        """Pid of the process that acted; 0 if none has. Waits for nothing."""
        found = list(self._directory.glob(f"{name}.[0-9]*"))
        return int(found[0].name.rpartition(".")[2]) if found else 0

    def wait_struck(self, name: str) -> int:
        wait_until(lambda: self.struck(name), what=f"passing {name}")
        return self.struck(name)

    def wait_paused(self, name: str) -> int:
        pid = self.wait_struck(name)
        wait_until(lambda: process_state(pid) == "T", what=f"pausing at {name}")
        return pid

    def clear(self) -> None:
        for path in self._directory.iterdir():
            path.unlink()


def process_state(pid: int) -> str:
    """The letter of /proc/PID/stat; "" if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def make_ready(cluster: LocalCluster, *, workers: int | None = None) -> None:
    """No daemon is stopped or missing, whatever the test before has left, and the cluster accepts jobs.

    With `workers` it is enough that so many have a session; the others may still be starting.
    """
    for daemon in [*cluster.masters, *cluster.workers]:
        if daemon.alive:
            cluster.resume([daemon.pid, *descendants(daemon.pid)])
    cluster.start_missing(wait=workers is None)
    wait_until(lambda: all(m.role in ("leader", "follower") for m in cluster.status().masters), what="all masters")
    if workers is not None:
        wait_until(lambda: live_workers(cluster) >= workers, what=f"the session of {workers} workers")


def live_workers(cluster: LocalCluster) -> int:
    """Workers with a session, of those that run."""
    running = {daemon.pid for daemon in cluster.workers if daemon.alive}
    return sum(worker.state == "live" and worker.pid in running for worker in cluster.status().workers)


def end_stopped(pids: list[int]) -> None:
    """Let stopped processes whose parents were killed find that out."""
    for pid in pids:
        try:
            os.kill(pid, signal.SIGCONT)
        except ProcessLookupError:
            pass


def committed_commands(cluster: LocalCluster, slot: int) -> Iterator[AnyCommand]:
    """Every command in the log of one master, in order, up to what it knows to be committed."""
    for entry in committed_entries(cluster.directory / f"master-{slot}"):
        if entry.kind == EntryKind.DATA:
            yield decode_entry(entry.data).command


def count_commands(cluster: LocalCluster, kind: type) -> int:
    """How many commands of a kind are committed, by the master that knows most."""
    return max(sum(isinstance(c, kind) for c in committed_commands(cluster, m.id)) for m in cluster.masters)


def worker_of(cluster: LocalCluster, pid: int) -> int:
    """The number of the worker that `pid` is, or is a child of."""
    for daemon in cluster.workers:
        if pid == daemon.pid or pid in descendants(daemon.pid):
            return daemon.id
    raise AssertionError(f"{pid} is of no worker")


def kill_worker_of(cluster: LocalCluster, pid: int) -> None:
    """Kill the agent that `pid` is or belongs to, and see its children go."""
    number = worker_of(cluster, pid)
    forked = descendants(cluster.workers[number].pid)
    cluster.kill_worker(number)
    wait_until(lambda: all(process_state(child) in ("", "Z") for child in forked), what="the end of what it forked")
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
            with contextlib.suppress(ProcessLookupError):  # It was killed since it was seen.
                os.kill(pid, signal.SIGCONT)
