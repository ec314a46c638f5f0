"""A real cluster on this machine, for fault-injection tests."""

import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from jobrunner.client.remote.client import Client
from jobrunner.client.remote.handle import ENDED, JobHandle
from jobrunner.cluster.directory import CLUSTER_FILE, ClusterDir, Daemon
from jobrunner.cluster.local import cluster_down, cluster_up, start_missing, wait_until_ready
from jobrunner.protocol.status import ClusterInfo, JobStatus
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import checked_settings, load_settings_text
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import remove_tree
from jobrunner.support.system.portability.process_control import send_signal
from jobrunner.support.system.portability.process_info import descendants

# Total for all daemons, since many tools truncate the output of failed tests.
_LOGS_BYTES_MAX = 8_000

_ELECTION_WAIT_S = 60
_POLL_S = 0.05

_ENDED_ADVICE = "wait for fewer tasks, give it more input, or let its later tasks wait"


class LocalCluster:
    """A cluster of real processes on this machine. Leaving the `with` block stops it and deletes its files.

        with LocalCluster(masters=3, workers=2) as cluster:
            handle = cluster.client.submit(job, input="books/", output=tmp_path / "counts")
            cluster.wait_for_tasks(handle, 2)
            cluster.kill_worker()
            cluster.kill_leader()
            handle.wait()

    `Job.run` and datasets accept it as `cluster=`.
    Killed processes are restarted only by `start_missing`. To debug a failing test, print `cluster.logs()`.

    Args:
        masters: The number of master processes.
        workers: The number of worker processes.
        slots: The number of concurrent tasks per worker.
        settings: The cluster's settings, as {"section.key": value}. The three arguments above take precedence.
        directory: The cluster directory, which is kept after `close`. By default, a temporary directory.
        env: Extra environment variables for the daemons, such as JOBRUNNER_FAILPOINTS.

    Raises:
        SpecError: A setting is invalid.
    """

    def __init__(
        self,
        masters: int = 3,
        workers: int = 2,
        slots: int = 2,
        *,
        settings: Settings | Mapping[str, object] | None = None,
        directory: str | os.PathLike[str] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        settings_text = dump_toml(checked_settings(settings))
        self._settings = load_settings_text(settings_text, "settings", [f"cluster.masters={masters}"], environ={})
        self._workers = workers
        self._slots = slots
        self._is_temporary = directory is None
        self.directory = Path(directory or tempfile.mkdtemp(prefix="jobrunner-test-"))
        self._env = dict(env or {})
        self._client: Client | None = None

    def __enter__(self) -> Self:
        try:
            self.up()
        except BaseException:
            # The cluster's directory may not be initialized yet.
            with suppress(SpecError):
                self.close()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def up(self) -> None:
        """Start all masters and workers that are not running."""
        with _environment(self._env):
            cluster_up(self.directory, self._settings, workers=self._workers, slots=self._slots)

    def reopen(self) -> None:
        """Call `up` and reconnect. Needed after `masters recover`, which changes the cluster's identity."""
        self._close_client()
        self.up()

    def _close_client(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def close(self) -> None:
        """Stop all processes, and delete the files unless `directory` was given."""
        self._close_client()
        if not self.directory.exists():
            return

        for daemon in (*self.masters, *self.workers):
            self._signal_daemon(daemon, signal.SIGCONT)
        cluster_down(self.directory)
        if self._is_temporary:
            remove_tree(str(self.directory))

    @property
    def client(self) -> Client:
        """A client for the cluster, created on first use."""
        if self._client is None:
            if not (self.directory / CLUSTER_FILE).exists():
                raise SpecError("the cluster is not running; use it inside `with LocalCluster() as cluster:`")
            self._client = Client.from_dir(self.directory, settings=self._settings)
        return self._client

    def status(self) -> ClusterInfo:
        """Return the state of all masters and workers."""
        return self.client.cluster()

    def leader(self) -> Daemon:
        """Return the leader's daemon, waiting through an election.

        Raises ClusterUnavailable if that takes over a minute.
        """
        deadline = time.monotonic() + _ELECTION_WAIT_S
        while time.monotonic() < deadline:
            with suppress(ClusterUnavailable):
                leader_id = self.status().leader
                # A follower may still name a leader that was just killed.
                if leader_id is not None and (leader := self._cluster.master(leader_id)).alive:
                    return leader
            time.sleep(_POLL_S)
        raise ClusterUnavailable(
            f"no leader was elected within {_ELECTION_WAIT_S} s; a majority of the masters must run"
        )

    def wait_for_tasks(self, handle: JobHandle, count: int, *, stage: str | None = None, timeout: float = 60) -> None:
        """Wait until a job is under way, so that the next fault hits it in the middle.

        Args:
            handle: The job, as `client.submit` returns it.
            count: How many of its map and reduce tasks must have finished.
            stage: Count only the tasks of the stage with this name in `handle.status().stages`, such as "reduce".
            timeout: The longest wait, in seconds.

        Raises:
            SpecError: The job has no such stage.
            AssertionError: The job has ended, so a fault would prove nothing.
            TimeoutError: The tasks did not finish in time.
            ClusterUnavailable: No leader has answered for `limits.connect_timeout_ms`.
        """
        finished = 0
        try:
            for status in handle.watch(timeout):
                finished = _finished_tasks(status, stage)
                if status.state in ENDED:
                    reason = status.error.message if status.error else _ENDED_ADVICE
                    raise AssertionError(f"job {handle.id} has already ended ({status.state}): {reason}")
                if finished >= count:
                    return
        except TimeoutError as error:
            scope = f" of the stage {stage}" if stage else ""
            raise TimeoutError(f"only {finished} of {count} tasks{scope} have finished in time: {error}") from None

    @property
    def _cluster(self) -> ClusterDir:
        return ClusterDir.read(self.directory)

    @property
    def masters(self) -> list[Daemon]:
        """The master processes, including stopped ones. Each has an `id`, a `pid` and the property `alive`."""
        return self._cluster.file.masters

    @property
    def workers(self) -> list[Daemon]:
        """The worker processes, including stopped ones. Each has an `id`, a `pid` and the property `alive`."""
        return self._cluster.file.workers

    def logs(self) -> str:
        """Return the tail of each master and worker log."""
        return daemon_log_tails(self.directory, "*-*/*.log")

    def kill_worker(self, worker: Daemon | int | None = None) -> int:
        """Kill a worker and its running tasks with SIGKILL, and return its pid.

        Args:
            worker: One of `workers`, or its index. By default, the first one that is alive.

        Raises:
            AssertionError: No worker was given, and none is alive.
        """
        if worker is None:
            worker = next((each for each in self.workers if each.alive), None)
        if worker is None:
            raise AssertionError("no worker is alive; call start_missing() first")

        daemon = worker if isinstance(worker, Daemon) else self.workers[worker]
        return self._signal_daemon(daemon, signal.SIGKILL)

    def kill_master(self, master: Daemon | int) -> int:
        """Kill `master`, which is one of `masters` or its id, with SIGKILL. Return its pid."""
        daemon = master if isinstance(master, Daemon) else self._cluster.master(master)
        return self._signal_daemon(daemon, signal.SIGKILL)

    def kill_leader(self) -> int:
        """Kill the leader with SIGKILL, waiting for one if necessary. Return its master id."""
        leader = self.leader()
        self._signal_daemon(leader, signal.SIGKILL)
        return leader.id

    def pause(self, daemon: Daemon) -> list[int]:
        """Suspend `daemon`, a master or worker, and its descendants with SIGSTOP. Return their pids, for `resume`."""
        pids = _process_tree(daemon)
        send_signal(pids, signal.SIGSTOP)
        return pids

    def resume(self, paused: Daemon | list[int]) -> None:
        """Resume `paused`, which is a master, a worker, or the pids that `pause` has returned."""
        pids = _process_tree(paused) if isinstance(paused, Daemon) else paused
        send_signal(pids, signal.SIGCONT)

    def start_missing(
        self, *, wait: bool = True, workers: int | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        """Start all masters and workers that are not running, as `jobrunner cluster up` does.

        Args:
            wait: Block until the cluster accepts jobs.
            workers: Grow the cluster to this many workers. This always waits.
            env: Replaces the extra environment variables, also for daemons that are started later.
        """
        if env is not None:
            self._env = dict(env)
        if workers is not None:
            self._workers = max(self._workers, workers)
            self.up()
            return
        cluster = self._cluster
        with _environment(self._env):
            start_missing(cluster)
        if wait:
            for error in wait_until_ready(cluster):
                raise error

    def _signal_daemon(self, daemon: Daemon, number: signal.Signals) -> int:
        if daemon.alive:
            send_signal([daemon.pid], number)

        # Wait for the exit, so that `start_missing` sees the process as dead.
        if number == signal.SIGKILL:
            wait_until(lambda: not daemon.alive, what=f"the exit of pid {daemon.pid}")
        return daemon.pid


def _finished_tasks(status: JobStatus, stage: str | None) -> int:
    stages = [each for each in status.stages if stage in (None, each.name)]
    if not stages:
        names = ", ".join(each.name for each in status.stages)
        raise SpecError(f"the job has no stage {stage!r}; its stages are {names}")
    return sum(each.done for each in stages)


def _process_tree(daemon: Daemon) -> list[int]:
    # The pid of a dead daemon may belong to another process by now.
    return [daemon.pid, *descendants(daemon.pid)] if daemon.alive else []


def daemon_log_tails(root: Path, pattern: str) -> str:
    """Return the last lines of the daemons' logs that match `pattern`, a few kilobytes in total."""
    paths = [path for path in sorted(root.glob(pattern)) if path.name in ("master.log", "worker.log")]
    parts = []
    for path in paths:
        share = _LOGS_BYTES_MAX // len(paths)
        text = path.read_bytes()[-share:].decode(errors="replace")
        parts.append(f"--- {path.relative_to(root)}\n{text}")
    return "\n".join(parts)


def wait_until(condition: Callable[[], object], *, timeout_s: float = 60.0, what: str = "it") -> None:
    """Poll until `condition()` is true. Raises TimeoutError, mentioning `what`, after `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    pause_s = 0.02
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} did not happen within {timeout_s:g} s")
        time.sleep(pause_s)
        # A condition often asks the masters, which takes CPU time from the job.
        pause_s = min(1.1 * pause_s, 0.2)


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables for the daemons that are started inside the block."""
    originals = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in originals.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
