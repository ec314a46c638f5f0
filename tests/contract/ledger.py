"""A third-party committer for the contract tests. As in a table format, files never move.

    _data/JOB/TOKEN-NAME   the files of all attempts
    _ledger/JOB/           the sentinel. The manifest is written here, so renaming the directory fences publishers
    _SUCCESS               a hard link to the manifest, which only one job can create

It does not sync its directories, and cannot replace an output.
"""

import contextlib
import os
import shutil
import uuid
from pathlib import Path
from typing import Literal, Self

from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.commit.directory.disk import PosixDisk
from jobrunner.commit.manifest import Manifest, decode_manifest, encode_manifest, make_manifest, record_of
from jobrunner.commit.recovery import Leftover, Recovered, RecoveryOutcome
from jobrunner.errors import CommitRefused, SpecError, StageGone
from jobrunner.ids import JobId
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winners
from jobrunner.spec.plan_values import CommitPlan, OutputTarget
from jobrunner.storage.urls import is_local


class Ledger:
    """The files at one output. Implements OutputLocation."""

    def __init__(self, url: str) -> None:
        self.root = Path(url)

    def manifest(self, job: JobId) -> Manifest | None:
        """Return the manifest if `job` is published."""
        with contextlib.suppress(FileNotFoundError):
            manifest = decode_manifest((self.root / "_SUCCESS").read_bytes(), where="_SUCCESS")
            return manifest if manifest.job == job else None
        return None

    def fence(self, job: JobId) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self.root / "_ledger" / job).rename(self.root / "_ledger" / f"{job}.fenced")

    def unpublished(self, job: JobId) -> set[Path]:
        manifest = self.manifest(job)
        published = {self.root / part.path for part in manifest.files} if manifest else set()
        return set(self.root.glob(f"_data/{job}/*")) - published

    def leftovers(self) -> list[Leftover]:
        staged = {JobId(path.stem) for path in self.root.glob("_ledger/*")}
        written = {job for path in self.root.glob("_data/*") if self.unpublished(job := JobId(path.name))}
        return [Leftover(job, len(self.unpublished(job))) for job in sorted(staged | written)]

    def discard(self, job: JobId) -> None:
        self.fence(job)
        for path in self.unpublished(job):
            path.unlink(missing_ok=True)
        shutil.rmtree(self.root / "_ledger" / f"{job}.fenced", ignore_errors=True)

    def delete_if_over(self, job: JobId) -> bool:
        return False

    def delete(self, leftover: Leftover) -> None:
        self.discard(leftover.job)

    def delete_lone_sentinel(self, job: JobId) -> None:
        with contextlib.suppress(OSError):
            (self.root / "_ledger" / job).rmdir()

    def recover(self) -> list[Recovered]:
        """Publication is a single step, so there is never a commit to finish."""
        results = []
        for leftover in self.leftovers():
            is_published = self.manifest(leftover.job) is not None
            if is_published:
                self.discard(leftover.job)
            outcome = RecoveryOutcome.PUBLISHED if is_published else RecoveryOutcome.UNDECIDED
            results.append(Recovered(leftover.job, str(self.root), outcome))
        return results


class LedgerAttempt:
    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._writers: list[tuple[str, OutputWriter]] = []

    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        writer = OutputWriter(PosixDisk().open_new(self._prefix + file_name.replace("/", "%")), file_name)
        self._writers.append((output, writer))
        return writer

    def seal(self) -> list[OutputFile]:
        writers, self._writers = self._writers, []
        for _, writer in writers:
            writer.sync()
            writer.close()
        return [writer.describe(output) for output, writer in writers]

    def discard(self) -> None:
        for _, writer in self._writers:
            writer.abandon()
            Path(self._prefix + writer.name.replace("/", "%")).unlink(missing_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.discard()


class LedgerCommitter(OutputCommitter):
    def __init__(self, plan: CommitPlan) -> None:
        self._plan = plan
        self._ledger = Ledger(plan.output.url)
        self._staging = self._ledger.root / "_ledger" / plan.job
        self._data = self._ledger.root / "_data" / plan.job

    @classmethod
    def supports(cls, url: str) -> bool:
        return is_local(url)

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        if Path(request.url, "_SUCCESS").exists():
            raise SpecError(f"output: {request.url} exists")
        return OutputTarget(os.path.realpath(request.url), "ledger", can_swap=False)

    @classmethod
    def recognizes(cls, url: str) -> bool:
        return Path(url, "_ledger").is_dir()

    @classmethod
    def open_location(cls, url: str) -> Ledger:
        return Ledger(url)

    def write_sentinel(self) -> None:
        self._staging.mkdir(parents=True, exist_ok=True)

    def delete_sentinel(self) -> None:
        self._ledger.delete_lone_sentinel(self._plan.job)

    def _has_sentinel(self) -> bool:
        return self._staging.exists() or self._staging.with_suffix(".fenced").exists()

    def prove_access(self) -> None:
        if not self._has_sentinel() and self._ledger.manifest(self._plan.job) is None:
            raise StageGone(f"{self._staging} does not exist", url=self._plan.output.url)

    def check_writable(self, *, thorough: bool) -> None:
        if not os.access(self._ledger.root, os.W_OK):
            raise PermissionError(self._plan.output.url)

    def set_up(self) -> None:
        self.prove_access()
        self._data.mkdir(parents=True, exist_ok=True)

    def open_attempt(self, partition: int, attempt: int, token: int) -> LedgerAttempt:
        return LedgerAttempt(f"{self._data}/{token}-")

    def discard_attempt(self, partition: int, attempt: int, token: int) -> None:
        for path in self._data.glob(f"{token}-*"):
            path.unlink(missing_ok=True)

    def publish(self, winners: Winners) -> None:
        job = self._plan.job
        record = record_of(self._plan, winners)
        manifest = make_manifest(
            record, lambda winner, file: f"_data/{job}/{winner.token}-{file.file.replace('/', '%')}"
        )
        source = self._staging / uuid.uuid4().hex
        try:
            source.write_bytes(encode_manifest(manifest))
            os.link(source, self._ledger.root / "_SUCCESS")
        except (FileExistsError, FileNotFoundError) as error:
            self.prove_access()
            if self._ledger.manifest(job) is None:
                raise CommitRefused(f"{job} cannot be published: {error}", url=self._plan.output.url) from error

    def retract(self) -> Literal["withdrawn", "published"]:
        self.prove_access()
        self._ledger.fence(self._plan.job)
        return "published" if self._ledger.manifest(self._plan.job) else "withdrawn"

    def clean_up(self) -> bool:
        had_sentinel = self._has_sentinel()
        self._ledger.discard(self._plan.job)
        return had_sentinel
