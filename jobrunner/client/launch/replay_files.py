"""The files of `jobrunner replay`: the plan and code that workers keep for a failed job, and the attempt's output."""

import hashlib
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from jobrunner.client.launch.replay_plan import plan_replay
from jobrunner.client.remote.client import Client, remote_cluster
from jobrunner.client.remote.worker_files import WorkerFiles
from jobrunner.commit.directory.paths import hidden_name
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.plan import decode_plan, encode_plan
from jobrunner.engine.resume.retention import cache_store, stores_in_cluster_directory
from jobrunner.engine.resume.stores import WorkStore
from jobrunner.engine.runtime.replay import Replay, plan_of
from jobrunner.protocol.rpc.tls import Certificates, client_certificates
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.support.errors import Denied, SpecError
from jobrunner.support.ids import AttemptId, JobId
from jobrunner.worker.logs.replay_files import REPLAY_FILES, replay_file


class ReplaySource(msgspec.Struct, frozen=True):
    """The plan and the code of a job as it was submitted, and the stores that may hold its finished tasks' output."""

    plan: Path
    code: Path
    stores: Sequence[WorkStore]
    certificates: Certificates | None = None

    def prepare(self, attempt: AttemptId, new_job: JobGraph | None, *, work_directory: Path, token: str) -> Replay:
        """Write the plan and the code for a replay next to `work_directory`. `new_job` replaces the submitted code."""
        plan, _ = plan_of(str(self.plan), attempt)
        with StorageOptions(plan.storage).applied():
            plan, code = plan_replay(plan, self.code.read_bytes(), attempt, self.stores, new_job)

        work_directory.with_name("plan").write_bytes(encode_plan(plan))
        work_directory.with_name("code").write_bytes(code)
        # Tasks look for blobs next to the plan.
        for blob in plan.replay_blobs:
            if not work_directory.with_name(blob).exists():
                work_directory.with_name(blob).symlink_to(self.plan.absolute().with_name(blob))
        return Replay(
            plan_file=str(work_directory.with_name("plan")),
            code_file=str(work_directory.with_name("code")),
            work_directory=work_directory,
            log=lambda text: print(text, file=sys.stderr),
            cluster_token=token,
            certificates=self.certificates,
        )


def find_source(cluster_directory: Path, job: JobId) -> ReplaySource | None:
    """Return the job's files if a worker has kept them in this directory."""
    plan, code = (Path(replay_file(str(cluster_directory), job, name)) for name in REPLAY_FILES)
    if not (plan.is_file() and code.is_file()):
        return None
    return ReplaySource(plan, code, [cache_store(), *stores_in_cluster_directory(cluster_directory)])


def download_source(client: Client, token: str, attempt: AttemptId, scratch: Path) -> ReplaySource:
    """Copy the job's files to `scratch` from a worker on which it failed. Raises SpecError or Denied."""
    # Check a personal token here: a worker's refusal would be reported as "unreachable".
    if client.grant is not None:
        client.grant.require(AccessRole.SUBMIT)
        owner = client.job(attempt.job).status().user
        if owner != client.grant.user:
            raise Denied(f"this job belongs to {owner}: replaying it needs that user's token or the cluster token")
    failures = client.job(attempt.job).attempts(failed_only=True)
    if not failures:
        raise SpecError(f"{attempt}: no attempt of this job has failed. Only the code of failed attempts is kept")
    stores = remote_cluster(client).work_stores("", "").stores
    certificates = client_certificates(client.settings.cluster)
    for worker in dict.fromkeys(info.worker for info in failures):
        with suppress(OSError):
            _download(WorkerFiles(token, client.settings), worker, attempt.job, scratch)
            return ReplaySource(scratch / "plan", scratch / "code", stores, certificates)
    raise SpecError(
        f"{attempt}: code not available: only the workers where the job failed keep it, and none is reachable "
        f"({len(failures)} failed attempts)"
    )


def _download(files: WorkerFiles, worker: str, job: JobId, scratch: Path) -> None:
    for name in REPLAY_FILES:
        (scratch / name).write_bytes(files.read(worker, f"/jobs/{job}/{name}"))
    for blob in decode_plan((scratch / "plan").read_bytes()).replay_blobs:
        with files.open(worker, f"/jobs/{job}/{blob}") as source, open(scratch / blob, "w+b") as file:
            shutil.copyfileobj(source, file)
            file.seek(0)
            if hashlib.file_digest(file, "sha256").hexdigest() != blob:
                raise OSError(f"blob {blob} is damaged")


def move_part(name: str, *, work_directory: Path, output: Path) -> None:
    """Move a part that a replay has staged below `work_directory` into `output`, even across file systems."""
    (output / name).parent.mkdir(parents=True, exist_ok=True)
    shutil.move(next(work_directory.rglob(hidden_name(name))), output / name)
