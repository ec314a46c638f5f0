"""The embedded cluster (masters and workers in child processes) that a Python program keeps idle for its next run.

    a run commits ─keep─► idle ─take─► the next run, if it would have started the same cluster
                           └─► stopped: by any other run, after `cluster.idle_ms`, or at exit

A cluster serves one run at a time, so a run that fails or is interrupted can stop it and keep its directory. Runs in
other threads start their own clusters. On Ray, a failed run's cluster is kept too: its workers have the finished work.
"""

import atexit
import os
import threading
from typing import TYPE_CHECKING

import msgspec

from jobrunner.cluster.prefork import InheritedState
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster


class EmbeddedSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of an embedded cluster. A cluster is reused only by a run with an equal configuration."""

    # What the cluster inherits from this process, such as its environment, working directory and installed packages.
    inherited_state: InheritedState | None  # None for a cluster that must be new, and that serves one run.
    settings: Settings
    masters: int | None
    workers: int
    slots: int
    ray: str | None = None  # The address of the Ray cluster that runs its workers, or "" for the default.

    @property
    def may_be_kept(self) -> bool:
        # Another program may need the port.
        has_fixed_port = bool(self.settings.web.listen)
        return self.inherited_state is not None and self.settings.cluster.idle_ms > 0 and not has_fixed_port


class _IdleCluster(msgspec.Struct, frozen=True):
    cluster: "EmbeddedCluster"
    spec: EmbeddedSpec
    timer: threading.Timer


class ClusterCache:
    """The owner of at most one idle cluster. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._idle: _IdleCluster | None = None

    @property
    def has_cluster(self) -> bool:
        return self._idle is not None

    @property
    def has_local_cluster(self) -> bool:
        """True if a cluster is running whose workers are on this machine."""
        idle = self._idle
        return idle is not None and idle.spec.ray is None and idle.cluster.is_reusable

    def keep(self, cluster: "EmbeddedCluster", spec: EmbeddedSpec) -> None:
        timer = threading.Timer(spec.settings.cluster.idle_ms / 1000, cluster.stop)
        timer.daemon = True
        with self._lock:
            self.stop()
            try:
                timer.start()
            except RuntimeError:
                # The interpreter is exiting.
                cluster.stop()
            else:
                self._idle = _IdleCluster(cluster, spec, timer)

    def take(self, spec: EmbeddedSpec | None) -> "EmbeddedCluster | None":
        """Return the idle cluster if it has this spec and still works. Stop it otherwise."""
        with self._lock:
            idle = self._idle
            self._idle = None
        if idle is None:
            return None
        idle.timer.cancel()
        # It may be stopping the cluster.
        idle.timer.join()
        if idle.spec == spec and idle.cluster.is_reusable:
            return idle.cluster
        idle.cluster.stop()
        return None

    def stop(self) -> None:
        self.take(None)

    def stop_if_stale(self) -> None:
        """Stop the idle cluster if it no longer works, or if the state that it inherited from this process changed."""
        with self._lock:
            idle = self._idle
            if idle and not (idle.cluster.is_reusable and idle.spec.inherited_state == InheritedState.read()):
                self.stop()

    def reset_after_fork(self) -> None:
        """Forget the idle cluster in a forked child, since the parent still owns it."""
        self._lock = threading.RLock()
        if self._idle is not None:
            self._idle.cluster.close_descriptors()
            self._idle = None


cluster_cache = ClusterCache()
atexit.register(cluster_cache.stop)
os.register_at_fork(after_in_child=cluster_cache.reset_after_fork)
