"""The commit steps on an object store, which complete uploads (S3), move files (GCS), or only write a manifest."""

import time
import uuid
from collections.abc import Callable
from functools import partial

from jobrunner.commit.committer import (
    OutputCommitter,
    OutputRequest,
    find_manifest_commit,
    matching_commit,
    verify_access_on_refusal,
)
from jobrunner.commit.directory.disk import RetryPolicy
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.commit.object_store.attempt import StoreAttempt, discard_attempt, open_store_attempt
from jobrunner.commit.object_store.checks import canonical_store_output, check_store_output, probe_location
from jobrunner.commit.object_store.maintenance import StoreLocation
from jobrunner.commit.object_store.paths import StorePaths, check_store_url
from jobrunner.commit.object_store.publish import StorePublisher, clean_up_store, retract_store
from jobrunner.commit.object_store.staging import inspect_store_output, set_up_store
from jobrunner.commit.recovery import ManifestLocation
from jobrunner.data.storage.capabilities import capabilities_of, open_store
from jobrunner.data.storage.object_store import ManifestStore, ObjectStore
from jobrunner.data.storage.urls import canonical_url, is_local, shown_url
from jobrunner.protocol.run_report import Commit, RunReport
from jobrunner.protocol.worker import CommitOutcome, Winners
from jobrunner.support.errors import StagingGone
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget


class ObjectStoreCommitter(OutputCommitter):
    """A committer that releases staged files (moves them to their final paths), and then writes the manifest."""

    def __init__(
        self, plan: CommitPlan, *, store: ObjectStore | None = None, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        output = plan.output
        if store is None:
            store, path = open_store(output.url)
        else:
            _, _, path = output.url.partition("://")
        self.paths = StorePaths(output.url, path, plan.job)
        if output.commit != store.kind:
            # The store could release files, but the job leaves them in place.
            store = ManifestStore(store)
        self.store = store
        self._plan = plan
        self._retry = RetryPolicy(plan.output_settings.publish_attempts_max, plan.output_settings.retry_ms, sleep)
        self._shown_url = shown_url(output.url)

    @classmethod
    def supports(cls, url: str) -> bool:
        return not is_local(url)

    @classmethod
    def prefetch_calls(cls, request: OutputRequest) -> list[Callable[[], object]]:
        return [lambda: probe_location(capabilities_of, request.url, request.input.files)]

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        return check_store_output(request.url, request.mode, request.input.files)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        return canonical_store_output(request.url)

    @classmethod
    def find_commit(cls, request: OutputRequest, key: str) -> Commit | None:
        url = cls.locate(request)
        return find_manifest_commit(cls.open_location(url), request, url=url, key=key)

    @classmethod
    def open_location(cls, url: str) -> ManifestLocation:
        output = canonical_url(url)
        check_store_url(output)
        store, path = open_store(output)
        return StoreLocation(output, path, store)

    def write_sentinel(self) -> None:
        self.store.put(self.paths.sentinel, self.paths.job.encode())

    def delete_sentinel(self) -> None:
        self.store.delete(self.paths.sentinel)

    def prove_access(self) -> None:
        paths = self.paths
        store = self.store
        if store.head(paths.sentinel) is None and inspect_store_output(paths, store).job != paths.job:
            raise StagingGone(f"{self._shown_url} is not in the store that the submitter saw", url=paths.url)

    def check_writable(self, *, thorough: bool) -> None:
        if thorough:
            probe = f"{self.paths.staging}/probe-{uuid.uuid4().hex}"
            self.store.put(probe, b"probe")
            self.store.delete(probe)

    def set_up(self) -> None:
        action = partial(set_up_store, self.paths, self.store, self._plan.output, self.prove_access)
        with verify_access_on_refusal(self):
            self._retry.run(action, step="set up", url=self._shown_url)

    def open_attempt(self, partition: int, attempt: int, token: int) -> StoreAttempt:
        return open_store_attempt(self.paths, self.store, partition=partition, attempt=attempt, token=token)

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        discard_attempt(self.paths, self.store, partition=partition, attempt=attempt, token=token)

    def publish(self, winners: Winners) -> RunReport:
        record = record_of(self._plan, winners)
        publisher = StorePublisher(self.paths, record, self.store)
        with verify_access_on_refusal(self):
            self._retry.run(publisher.publish, step="publish", url=self._shown_url)
        return report_of(record)

    def stored_commit(self) -> Commit | None:
        return matching_commit(inspect_store_output(self.paths, self.store).manifest, self._plan)

    def retract(self) -> CommitOutcome:
        def action() -> bool:
            self.prove_access()
            return retract_store(self.paths, self.store, can_swap=self._plan.output.can_swap)

        if self._retry.run_mandatory(action, step="retract", url=self._shown_url):
            return CommitOutcome.PUBLISHED
        return CommitOutcome.WITHDRAWN

    def clean_up(self) -> bool:
        # Each request already has its own retries. Repeating the whole step would only keep the submitter waiting.
        single_try = RetryPolicy(tries_max=1, retry_ms=0)
        return single_try.run_mandatory(
            lambda: clean_up_store(self.paths, self.store), step="clean up after", url=self._shown_url
        )


class ManifestCommitter(ObjectStoreCommitter):
    """A committer that leaves files where the attempts wrote them, even if the store could release them."""

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        return check_store_output(request.url, request.mode, request.input.files, as_manifest=True)
