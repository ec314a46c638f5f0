"""Garbage collection of the finished tasks that failed jobs keep for a resumed run.

The tasks are stored by *lineage*: a run together with the later runs that resume it.
"""

from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

from jobrunner.client.remote.client import Client, remote_cluster
from jobrunner.client.submission.requests import this_user
from jobrunner.data.storage.urls import canonical_url
from jobrunner.engine.resume.matching import History
from jobrunner.engine.resume.retention import cache_store, stores_in_cluster_directory
from jobrunner.engine.resume.stores import WorkStore, checkpoint_store, scope_of
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.support.errors import SpecError


def running_jobs(client: Client) -> set[str]:
    """Return the ids of the jobs whose files must not be deleted, because they are not yet cleaned up."""
    return {job.id for job in client.jobs() if not job.cleaned_up}


class WorkCollector:
    """Finds this user's finished work for an output, or for all outputs, in the user's cache and in a checkpoint."""

    def __init__(self, *, output: str | None, checkpoint: str | None) -> None:
        self._output = output and canonical_url(output)
        self._checkpoints = [checkpoint_store(canonical_url(checkpoint))] if checkpoint else []
        self._stores: list[WorkStore] = [cache_store()]
        self._users = {this_user()}
        self._running = set[str]()

    def add_cluster(self, client: Client) -> None:
        """Also search a cluster's workers, but keep the work of its running jobs.

        Raises Denied or ClusterUnavailable.
        """
        if client.grant is not None:
            # The client has a personal token, which names a user and a role.
            client.grant.require(AccessRole.SUBMIT)
            self._users.add(client.grant.user)
        self._running = running_jobs(client)
        self._stores += remote_cluster(client).work_stores(this_user(), "").stores  # One store for each live worker.

    def add_stopped_cluster(self, directory: Path) -> None:
        self._stores += stores_in_cluster_directory(directory)

    def collect(self, *, delete: bool, warn: Callable[[str], None]) -> Iterator[str]:
        """Yield a line about the work of each job. Checkpoint errors raise SpecError; other errors go to `warn`."""
        for store, user in product([*self._stores, *self._checkpoints], sorted(self._users)):
            try:
                for lineage in store.lineages(scope_of(user, self._output)):
                    # Some object stores list deleted directories for a while.
                    if store.names(lineage):
                        yield self._collect_lineage(store, lineage, delete=delete)
            except OSError as error:
                if store in self._checkpoints:
                    raise SpecError(f"checkpoint: {store}: {error.strerror or error}") from error
                warn(f"{store}: {error.strerror or error}")

    def _collect_lineage(self, store: WorkStore, lineage: str, *, delete: bool) -> str:
        history = History(lineage)
        history.add(store)
        owner = f"job {history.latest.job} with output {history.latest.output}" if history.runs else lineage
        # A resumed run records the same files again.
        sizes = {task.record.files: task.record.stored_bytes for task in history.tasks if task.is_complete}
        line = f"{owner}: {len(history.tasks)} finished tasks in {store}, {sum(sizes.values()):,} bytes"
        if any(run.job in self._running for run in history.runs.values()):
            return f"{line}; still running"
        if not delete:
            return line
        store.delete(lineage)
        return f"deleted: {line}"
