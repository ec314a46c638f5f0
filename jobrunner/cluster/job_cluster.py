"""The base class for clusters that are started for a single job, locally or on Ray."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Self

from jobrunner.cluster.run_directory import mark_kept, record_job
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    from jobrunner.cluster.directory import ClusterDir


class JobCluster(ABC):
    """A running job cluster. Leaving the `with` block stops it and deletes its files, unless `keep` was called."""

    keeps_finished_work = False  # True if the work of its workers outlives it.

    def __init__(self, cluster: "ClusterDir") -> None:
        self._cluster = cluster
        self._kept = False
        self._committed = ""
        self._stopped = False
        self._is_between_jobs = False

    @abstractmethod
    def stop(self) -> None:
        """Stop all of the cluster's processes. Idempotent."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    @property
    def directory(self) -> Path:
        return self._cluster.path

    @property
    def is_deleted(self) -> bool:
        """True if the cluster directory has been deleted."""
        from jobrunner.cluster.directory import CLUSTER_FILE

        return not (self.directory / CLUSTER_FILE).exists()

    @property
    def cluster_id(self) -> str:
        return self._cluster.cluster_id

    @property
    def token(self) -> str:
        return self._cluster.token

    @property
    def addresses(self) -> list[str]:
        return self._cluster.addresses

    @property
    def settings(self) -> Settings:
        """The cluster's settings, including the paths of any TLS certificates."""
        return self._cluster.settings()

    def begin_job(self, job: JobId, output: str) -> None:
        """Record the job, so that its files can be cleaned up if this run is killed."""
        self._is_between_jobs = False
        record_job(self.directory, job, output)

    @abstractmethod
    def on_crash_loop(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason, from another thread, if the job can never finish.

        This happens if all workers are in a crash loop or the directory was deleted.
        """

    def job_committed(self, lineage: str) -> None:
        """Note that the finished work of this lineage, and of earlier ones with the same output, is obsolete."""
        self._committed = lineage

    def job_cleaned_up(self) -> None:
        """Note that the job has committed, and that the cluster has nothing left to do for it."""
        self._is_between_jobs = True

    def keep(self) -> None:
        """Keep the directory and its logs for debugging after the cluster stops."""
        self._kept = True
        mark_kept(self.directory)
