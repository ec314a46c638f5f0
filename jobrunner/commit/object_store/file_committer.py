"""The committer of `single_file=True` on an object store. Releasing the one staged file publishes it.

The staging files are those of paths.py, in a hidden directory beside the file. A store that cannot release a staged
file gets a copy of it instead, which also appears at once.
"""

import contextlib
from collections.abc import Callable

from msgspec.structs import replace

from jobrunner.commit.committer import OutputRequest, check_single_file, verify_access_on_refusal
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.commit.object_store.attempt import JOB, read_sealed
from jobrunner.commit.object_store.checks import checked_output_url, probe_location
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.object_store.paths import staging_of_file
from jobrunner.commit.object_store.staging import withdraw_all
from jobrunner.commit.recovery import ManifestLocation
from jobrunner.data.storage.capabilities import capabilities_of, open_store
from jobrunner.data.storage.filesystem import open_input
from jobrunner.data.storage.listing import list_names
from jobrunner.data.storage.object_store import StagedObject
from jobrunner.data.storage.urls import canonical_url, is_object_store, shown_url
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.worker import CommitOutcome, Winner, Winners
from jobrunner.support.errors import CommitRefused, SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget

_COPY_BYTES = 8 << 20


class StoreFileCommitter(ObjectStoreCommitter):
    def __init__(self, plan: CommitPlan) -> None:
        store, self._target = open_store(plan.output.url)
        kind = store.kind if plan.output.can_withdraw else "manifest"
        # There is no _SUCCESS to reserve.
        staging = replace(plan.output, url=staging_of_file(plan.output.url), commit=kind, can_withdraw=False)
        super().__init__(CommitPlan(plan.job, staging, plan.inputs, plan.output_settings))
        self._file_plan = plan
        # Another job may replace the file, and with it the metadata that names this job.
        self._published = f"{self.paths.staging}/PUBLISHED"

    @classmethod
    def prefetch_calls(cls, request: OutputRequest) -> list[Callable[[], object]]:
        # The usual probe would make a directory of the file's path.
        return []

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        with checked_output_url(request.url, request.input.files) as url:
            if not is_object_store(url):
                raise SpecError(f"output: single_file=True needs a path, S3, GCS or Azure, not {shown_url(url)}")
            store, path = open_store(url)
            check_single_file(request, is_file=store.head(path) is not None, is_other=bool(store.list_files(path)))
        can_release = probe_location(capabilities_of, staging_of_file(url), ()).kind != "manifest"
        return OutputTarget(url, "object", can_create=False, can_withdraw=can_release)

    @classmethod
    def recognizes(cls, url: str) -> bool:
        return is_object_store(url) and bool(list_names(staging_of_file(canonical_url(url))))

    @classmethod
    def open_location(cls, url: str) -> ManifestLocation:
        return super().open_location(staging_of_file(canonical_url(url)))

    def publish(self, winners: Winners) -> RunReport:
        (winner,) = (winner for winner in winners.winners if winner.files)
        with verify_access_on_refusal(self):
            self._retry.run(lambda: self._release(winner), step="publish", url=shown_url(self._file_plan.output.url))
        return report_of(record_of(self._file_plan, winners))

    def _release(self, winner: Winner) -> None:
        url = self._file_plan.output.url
        if self._is_published():
            return
        is_released = False
        # Another process may have released or withdrawn the file.
        with contextlib.suppress(FileNotFoundError):
            identity = {"partition": winner.partition, "attempt": winner.attempt, "token": winner.token}
            (staged,) = read_sealed(self.paths, self.store, **identity).values()
            release = self._copy if self.store.kind == "manifest" else self.store.release
            failpoint("commit.publish.before")
            is_released = release(staged, if_absent=self._plan.output.mode == "error")
            failpoint("commit.publish.after")
        if not is_released and not self._is_published():
            raise CommitRefused(f"{shown_url(url)} was written by another job, or this one was withdrawn", url=url)
        self.store.put(self._published, b"")

    def _copy(self, staged: StagedObject, *, if_absent: bool) -> bool:
        if if_absent and self.store.head(self._target) is not None:
            return False
        source = self.paths.url + staged.source.removeprefix(self.paths.output)
        with open_input(source) as file, contextlib.closing(self.store.stage(self._target, self._target, {})) as sink:
            while data := file.read(_COPY_BYTES):
                sink.write(memoryview(data))
            sink.sync()
        return True

    def _is_published(self) -> bool:
        file = self.store.head(self._target)
        is_own = file is not None and file.metadata.get(JOB) == self.paths.job
        return is_own or self.store.head(self._published) is not None

    def retract(self) -> CommitOutcome:
        def withdraw() -> CommitOutcome:
            self.prove_access()
            withdraw_all(self.paths, self.store)
            return CommitOutcome.PUBLISHED if self._is_published() else CommitOutcome.WITHDRAWN

        return self._retry.run_mandatory(withdraw, step="retract", url=self._shown_url)
