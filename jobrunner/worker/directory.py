"""The worker's local directory, its background cleanup, and the agent's configuration.

    worker-N/directory.json          {"uuid", "cluster_id"}; replaced only if the directory turns out to be a copy
    worker-N/blobs/<hash>            plans, code and large blobs, verified against their hash
    worker-N/responses/<job>/...     long lists of map output locations and of winning attempts, for slots to read
    worker-N/scratch/<job>/slot-1/   per slot; emptied after each attempt, deleted after the slot exits
    worker-N/scratch/<job>/broadcasts/   shared by the slots; deleted when a later stage fetches another
    worker-N/tmp/1/                  per slot; TMPDIR of its isolated functions, deleted after the slot exits
    worker-N/blocks/<job>/...        block files (map output)
    worker-N/finished/...            finished work: task output kept for resuming a job; see `engine/resume`
    worker-N/trash/                  pending deletion

Only one agent can use a directory: it holds a lock on directory.json until it exits.
"""

import asyncio
import contextlib
import fcntl
import json
import logging
import os
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path

import msgspec

from jobrunner.commit.registry import committer_named
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.planner.plan import JobPlan, blob_hash
from jobrunner.engine.resume.retention import is_disk_nearly_full, prune
from jobrunner.engine.resume.stores import DirectoryStore
from jobrunner.engine.runtime.ipc import OUTPUTS_BYTES_MAX, EncodedOutputs
from jobrunner.engine.shuffle.files.blocks import block_path
from jobrunner.protocol.values import Capacity, TaskKind
from jobrunner.protocol.worker import Start
from jobrunner.support.encoding import big_integers
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import CorruptData, JobrunnerError, SpecError
from jobrunner.support.ids import HASH, AttemptId, DirectoryId, Hash, JobId
from jobrunner.support.settings.structs import ResumeSection, Settings
from jobrunner.support.system.directory_watch import check_own_directory
from jobrunner.support.system.disk_limit import DiskLimit, disk_status, used_bytes
from jobrunner.support.system.files import empty_directory, make_directories, remove_tree, write_atomically
from jobrunner.worker.logs.pruning import prune_logs

IDENTITY_FILE = "directory.json"

# Deleting a larger file could delay heartbeats, so it goes to the trash.
_UNLINK_BYTES_MAX = 16 << 20

# Each has one subdirectory per job.
_JOB_FOLDERS = ("responses", "scratch", "blocks")

# A disk is running low if its free space is below a reserve: a quarter of its size, up to this limit.
_RESERVE_DIVISOR = 4
_RESERVE_BYTES_MAX = 8 << 30

# A shortage is rounded up to this fraction of the reserve, since each increase causes a heartbeat and a log entry.
_STEPS_PER_RESERVE = 8


class Directory(msgspec.Struct, frozen=True):
    """A worker's directory, locked by this process. Its `uuid` identifies the worker across restarts."""

    path: str
    uuid: DirectoryId
    lock: int  # The descriptor that holds the lock.
    number: int | None = None  # Overrides the N of worker-N for a copied directory.

    def below(self, *names: str) -> str:
        return os.path.join(self.path, *names)

    def check(self) -> None:
        """Raise CorruptData if the directory was deleted or moved."""
        check_own_directory(self.below(IDENTITY_FILE), self.uuid)


def open_directory(path: str, cluster_id: str) -> Directory:
    """Lock the directory at `path`, creating it if necessary.

    Raises SpecError if it is in use or belongs to another cluster, or CorruptData if it cannot be read.
    """
    for name in ("", "blobs", "responses", "scratch", "tmp", "blocks", "trash"):
        try:
            os.mkdir(os.path.join(path, name), mode=0o700)
        except FileExistsError:
            pass
        except FileNotFoundError:
            # Recreating the parent would produce an invalid cluster directory.
            raise SpecError(f"{os.path.dirname(path)} is gone", path=path) from None

    file = os.path.join(path, IDENTITY_FILE)
    if not os.path.exists(file):
        write_new_identity(path, cluster_id)

    # NFS grants an exclusive lock only on a file that is open for writing.
    lock = os.open(file, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        raise SpecError(f"{path} is in use by another worker process", path=path) from None

    try:
        identity = json.loads(Path(file).read_bytes())
        directory_id = DirectoryId(identity["uuid"])
        stored_cluster_id = identity["cluster_id"]
    except (ValueError, KeyError, TypeError) as error:
        os.close(lock)
        raise CorruptData(f"{file}: {error!r}", path=file) from None
    if stored_cluster_id != cluster_id:
        os.close(lock)
        raise SpecError(f"{path} belongs to cluster {stored_cluster_id}, not {cluster_id}", path=path)
    return Directory(path, directory_id, lock, identity.get("number"))


def write_new_identity(path: str, cluster_id: str, number: int | None = None) -> None:
    """Assign a new uuid to the directory at `path`. Raises OSError."""
    identity: dict[str, str | int] = {"uuid": uuid.uuid4().hex, "cluster_id": cluster_id}
    if number is not None:
        identity["number"] = number
    write_atomically(os.path.join(path, IDENTITY_FILE), json.dumps(identity).encode())


def is_available(path: str, cluster_id: str) -> bool:
    """Return whether the directory at `path` is new, or belongs to this cluster and is not in use. Raises OSError."""
    try:
        with open(os.path.join(path, IDENTITY_FILE), "rb") as identity_file:
            fcntl.flock(identity_file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return cluster_id.encode() in identity_file.read()
    except FileNotFoundError:
        return True
    except BlockingIOError:
        return False


def adopt_directory(path: str, cluster_id: str) -> None:
    """Transfer the directory to a recovered cluster, keeping its uuid, number and block files.

    Raises SpecError if it is in use, or CorruptData if it cannot be read.
    """
    file = os.path.join(path, IDENTITY_FILE)
    with open(file, "r+b") as identity_file:
        try:
            fcntl.flock(identity_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SpecError(f"{path} is in use by a worker process", path=path) from None
        try:
            stored = json.loads(identity_file.read())
            # The uuid is required.
            identity = {**stored, "uuid": stored["uuid"], "cluster_id": cluster_id}
        except (ValueError, KeyError, TypeError) as error:
            raise CorruptData(f"{file}: {error!r}", path=file) from None
        write_atomically(file, json.dumps(identity).encode())


def blob_file(directory: Directory, blob: Hash) -> str:
    """Return the path of a blob. Raises CorruptData if `blob` is not a hash, which prevents path traversal."""
    if not HASH.fullmatch(blob):
        raise CorruptData(f"invalid blob name: {blob!r}")
    return directory.below("blobs", blob)


def store_blob(directory: Directory, blob: Hash, data: bytes) -> str:
    """Store a blob and return its path. Raises CorruptData if the data does not match the hash."""
    if blob_hash(data) != blob:
        raise CorruptData(f"data from a master does not match the hash of blob {blob}")
    path = blob_file(directory, blob)
    make_directories(os.path.dirname(path), levels=1)
    write_atomically(path, data, sync_file=False, sync_name=False)
    return path


def encode_outputs(directory: Directory, job: JobId, name: str, outputs: msgspec.Struct) -> EncodedOutputs:
    """Encode MapOutputs or Winners for slots to read. Raises OSError."""
    data = big_integers.encode(outputs)
    if len(data) <= OUTPUTS_BYTES_MAX:
        return EncodedOutputs(data=data)
    folder = directory.below("responses", job)
    make_directories(folder, levels=1)
    path = os.path.join(folder, name)
    write_atomically(path, data, sync_file=False, sync_name=False)
    return EncodedOutputs(path)


def split_file(directory: Directory, attempt: AttemptId) -> str:
    """Return the path of the split that was fetched for an attempt. It is deleted with the job."""
    return directory.below("responses", attempt.job, f"split-{attempt.stage}-{attempt.partition}")


def delete_attempt(directory: Directory, start: Start, plan: JobPlan | None) -> None:
    """Delete the files of a discarded attempt. Anything it writes later is deleted when the job finishes."""
    attempt = start.attempt
    if start.kind in (TaskKind.MAP, TaskKind.REDUCE):
        with contextlib.suppress(OSError):
            block_path(Path(directory.below("blocks")), attempt, start.token).unlink(missing_ok=True)
    if plan is not None and plan.find_stage(attempt.stage) is not None:
        with contextlib.suppress(OSError, JobrunnerError), StorageOptions(plan.storage).applied():
            committer = committer_named(plan.output.commit)
            # Otherwise the files stay until the job's cleanup.
            if committer.discards_eagerly:
                committer(plan).discard_attempt(plan.output_partition(attempt), attempt.attempt, start.token)


def delete_files(paths: Iterable[str]) -> None:
    """Delete these files, ignoring errors."""
    for path in paths:
        with contextlib.suppress(OSError):
            os.unlink(path)


def lacking_bytes(directory: Directory, kept_bytes_max: int = 0) -> int:
    """Return how much to delete so that the directory's disk is not running low. Raises OSError.

    `kept_bytes_max` is the setting `resume.bytes_max`. Output that no task needs is finished work too, so it must keep
    to a limit that the user has lowered. The default would delete output for which a large disk has room.
    """
    disk = disk_status(directory.path)
    size = disk.f_blocks * disk.f_frsize
    free = disk.f_bavail * disk.f_frsize
    if 0 < kept_bytes_max < min(size, ResumeSection().bytes_max):
        size = kept_bytes_max
        free = min(free, kept_bytes_max - used_bytes([directory.path]))
    reserve = max(1, min(size // _RESERVE_DIVISOR, _RESERVE_BYTES_MAX))
    shortage = reserve - free
    if shortage <= 0:
        return 0
    step = divide_up(reserve, _STEPS_PER_RESERVE)
    return step * divide_up(shortage, step)


def jobs_with_files(directory: Directory) -> set[JobId]:
    """Return the jobs that have files in this directory. Raises OSError."""
    return {JobId(name) for folder in _JOB_FOLDERS for name in os.listdir(directory.below(folder))}


def drop_job(directory: Directory, job: JobId, blobs: list[Hash]) -> list[str]:
    """Move all files of a job to the trash, so that the job could restart here immediately.

    Return the paths that the caller must delete, which may be slow. If a rename fails, as it can on a full disk, the
    original path is returned.
    """
    paths = [directory.below(folder, job) for folder in _JOB_FOLDERS]

    # Delete now: a later deletion could hit the next job's blob with the same hash.
    for blob in blobs:
        with contextlib.suppress(OSError):
            if os.path.getsize(blob_file(directory, blob)) <= _UNLINK_BYTES_MAX:
                os.unlink(blob_file(directory, blob))

    with contextlib.suppress(OSError):
        # The names of temporary files, and of the files extracted from a job's code, start with the blob's hash.
        names = os.listdir(directory.below("blobs"))
        paths += [directory.below("blobs", name) for name in names if name.partition(".")[0] in blobs]

    to_delete = []
    for path in paths:
        trash = directory.below("trash", uuid.uuid4().hex)
        try:
            os.rename(path, trash)
        except OSError:
            if os.path.lexists(path):
                to_delete.append(path)
        else:
            to_delete.append(trash)
    return to_delete


def delete_leftovers(directory: Directory) -> None:
    """Delete everything that a previous agent left behind, except block files. Called at startup.

    Blobs are deleted too, because this agent does not know their jobs and could never evict them.
    """
    for folder in ("responses", "blobs", "scratch", "tmp", "trash"):
        # Keep the folder: recreating it could fail on a full disk.
        empty_directory(directory.below(folder))
        make_directories(directory.below(folder), levels=1)


# --- agent configuration ---------------------------------------------------------------------------------------------


class AgentConfig(msgspec.Struct, frozen=True):
    cluster_id: str
    cluster_token: str
    masters: tuple[str, ...]
    settings: Settings
    directory: str  # The path of worker-N/.
    cluster_dir: str  # Contains jobs/JOB/logs/.
    name: int  # The N of worker-N.
    slots: int
    capacity: Capacity = Capacity()  # Total over all slots.
    gpus: tuple[str, ...] = ()  # Device names, as in CUDA_VISIBLE_DEVICES.
    host: str = "127.0.0.1"
    port: int = 0
    advertised_host: str = ""  # The host that peers connect to. Defaults to the bound address.
    advertised_port: int = 0  # Defaults to the bound port.
    ignore_interrupt: bool = False  # The parent process handles Ctrl-C and stops this worker.
    # Directories for finished work, instead of worker-N/finished/. The first shares a file system with `directory`.
    finished: tuple[str, ...] = ()

    @property
    def disk_limit(self) -> DiskLimit:
        if not self.settings.worker.disk_bytes:
            return DiskLimit()
        directories = (self.directory, str(Path(self.cluster_dir, "jobs")))
        # The slots of a worker on Ray are added later.
        return DiskLimit(directories, self.settings.worker.disk_bytes, writers=self.slots or os.cpu_count() or 1)


# --- janitor ---------------------------------------------------------------------------------------------------------
# Reclaims disk space in the background by deleting the files of finished jobs, then finished work, and then old logs.
# This needs no free space, and failed deletions are retried.

logger = logging.getLogger(__name__)

# Check periodically, because other programs can fill the disk too.
_PERIOD_S = 10.0

# Any further undeletable paths are deleted when the worker restarts.
_RETRIED_PATHS_MAX = 1_000


class Janitor:
    """The background cleanup task. See `prune_logs` for `running` and `has_ended`."""

    def __init__(
        self,
        cluster_dir: str,
        *,
        jobs_max: int,
        running: Callable[[], set[JobId]],
        has_ended: Callable[[JobId], Awaitable[bool]],
        finished: Sequence[str] = (),
        limits: ResumeSection = ResumeSection(),
    ) -> None:
        self._finished_work_roots = finished
        self._limits = limits
        self._prune_at = time.monotonic() + _PERIOD_S
        self._cluster_dir = cluster_dir
        self._jobs_max = jobs_max
        self._running = running
        self._has_ended = has_ended
        self._paths: list[str] = []
        self._due = asyncio.Event()

    def delete(self, paths: Iterable[str]) -> None:
        """Schedule these files or directories for deletion."""
        self._paths += paths
        self.wake()

    def wake(self) -> None:
        """Schedule a round at once, which also deletes finished work and logs if the disk is nearly full."""
        self._due.set()

    def job_ended(self, lineage: str, *, is_resumable: bool) -> None:
        """Schedule the deletion of a committed job's finished work. For a resumable job, only enforce the limits."""
        if is_resumable:
            self._prune_at = 0.0
            return
        for root in self._finished_work_roots:
            with contextlib.suppress(OSError):
                self.delete(os.path.join(root, name) for name in DirectoryStore(root).superseded_by(lineage))

    async def run(self) -> None:
        retried_paths: list[str] = []
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PERIOD_S):
                    await self._due.wait()
            self._due.clear()
            paths = self._paths
            self._paths = []
            should_prune = time.monotonic() >= self._prune_at
            if should_prune:
                self._prune_at = time.monotonic() + _PERIOD_S
            undeleted = await asyncio.to_thread(_remove_all, [*paths, *retried_paths])
            for path in set(undeleted).difference(retried_paths):
                logger.warning("cannot delete %s; retrying every %g s", path, _PERIOD_S)
            retried_paths = undeleted[:_RETRIED_PATHS_MAX]
            with contextlib.suppress(OSError, JobrunnerError):
                await asyncio.to_thread(self._prune_finished_work, is_due=should_prune)
                # Do not prune logs for space while pending deletions will free some.
                await prune_logs(
                    self._cluster_dir, self._jobs_max, self._running(), self._has_ended, makes_space=not self._paths
                )

    def _prune_finished_work(self, *, is_due: bool) -> None:
        for root in self._finished_work_roots:
            if is_due or (os.path.isdir(root) and is_disk_nearly_full(root)):
                prune(root, self._limits)


def _remove_all(paths: list[str]) -> list[str]:
    """Delete the paths, and return those that could not be deleted completely."""
    return [path for path in paths if not remove_tree(path)]
