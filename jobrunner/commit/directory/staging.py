"""Setup and cleanup of a job's staging directory, whose contents paths.py describes. Runs in worker processes.

Each function may run repeatedly, concurrently with itself, or long after the job has finished. A mount may disappear
between any two operations, so a deletion is based only on a successful listing, never on the absence of a path.
"""

import contextlib
import errno
import os
import uuid
from itertools import chain, takewhile
from pathlib import Path

from jobrunner.commit.directory.disk import (
    Disk,
    PosixDisk,
    is_directory,
    mkdir_if_missing,
    remove_unless_occupied,
    rename_unless_occupied,
)
from jobrunner.commit.directory.paths import (
    HIDDEN_SUFFIX,
    PLACEHOLDER,
    SUCCESS,
    InstanceDirectory,
    StagingPaths,
    hidden_name,
)
from jobrunner.commit.directory.replacement import read_old_output, staging_protection
from jobrunner.data.storage.client_cache import refreshing_once
from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.support.errors import CommitRefused, StagingGone
from jobrunner.support.failpoints import failpoint

_ROUNDS_MAX = 20  # Retry limit for cleanup while stale setups recreate the directory.


def write_sentinel(paths: StagingPaths, disk: Disk) -> None:
    """Create the sentinel in the output's nearest existing ancestor. Runs in the submitter. Raises OSError.

    The sentinel is an empty directory. A worker that sees it knows that it shares the submitter's storage.
    """
    for path in paths.sentinels():
        with contextlib.suppress(FileNotFoundError):
            mkdir_if_missing(disk, path)
            return
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), paths.parent)


def find_sentinel(paths: StagingPaths, disk: Disk) -> str | None:
    """Return the sentinel's path, or None if it was deleted or is not visible from this host."""
    return next((path for path in paths.sentinels() if disk.stat(path) is not None), None)


def delete_sentinel(paths: StagingPaths, disk: Disk) -> bool:
    """Delete the sentinel. Return False if there was none."""
    path = find_sentinel(paths, disk)
    if path is not None:
        # In a sticky directory, such as /tmp, only its owner may delete it.
        with contextlib.suppress(PermissionError):
            disk.remove_tree(path)
    return path is not None


def set_up(paths: StagingPaths, disk: Disk, tested: set[int | None] | None = None) -> None:
    """Create the staging directory and any missing parents of the output, and test rename semantics there.

    `tested` caches the devices that have passed the rename test.

    Only this step creates ancestors of the staging directory. Raises CommitRefused if renames lack POSIX semantics,
    StagingGone if the job is cleaned up concurrently, and OSError if a directory cannot be created.

    If the masters then report that the job has finished, the caller must run `clean_up`, because a setup paused before
    its first mkdir will have recreated the staging directory.
    """
    failpoint("commit.setup.before")
    if tested is None:
        tested = set()
    disk.make_parents(paths.parent)
    # A setup that has got as far as `attempts` has protected the directory.
    old = read_old_output(paths.output, disk) if disk.stat(paths.attempts) is None else None
    if old is None:
        mkdir_if_missing(disk, paths.staging)
    else:
        disk.make_protected(paths.staging, staging_protection(old))
    try:
        _create_subdirectories(paths, disk, tested)
    except FileNotFoundError as error:
        # Do not retry, since that would recreate the directory after cleanup.
        raise staging_gone(paths, disk) from error
    disk.sync_directory(paths.parent)
    failpoint("commit.setup.after")


def staging_gone(paths: StagingPaths, disk: Disk) -> StagingGone:
    """Return the error for a missing staging directory.

    Users see it only for a running job, so the directory was either deleted or is not visible from this host.
    """
    if disk.stat(paths.parent) is None:
        text = f"{paths.parent} does not exist: it was deleted, or is not visible from this host"
    else:
        text = (
            f"the staging directory {paths.staging} is gone: it was deleted, "
            f"the job has finished, or this host sees a different {paths.parent}"
        )
    return StagingGone(text, url=paths.output)


def find_instance(paths: StagingPaths, disk: Disk) -> InstanceDirectory | None:
    """Return `commit/<random name>/`, which holds the new output (final/) and the replaced one (old/), or None."""
    try:
        names = disk.list(paths.commit)
    except FileNotFoundError, NotADirectoryError:
        return None
    # Some stores move a second setup's directory into `commit`. Only the real instance contains `old`.
    if len(names) > 1:
        names = [name for name in names if disk.stat(os.path.join(paths.commit, name, "old")) is not None]
    if len(names) != 1:
        return None
    path = os.path.join(paths.commit, names[0])
    if is_directory(disk.stat(path)):
        return InstanceDirectory(path)
    return None


def clean_up(paths: StagingPaths, disk: Disk) -> bool:
    """Delete all of the job's files except its output. Return True if the sentinel was found.

    The staging directory is first renamed to the trash path, so that delayed operations on it fail. If the job moved an
    old output away but never published its own, the old output is restored.
    """
    for _ in range(_ROUNDS_MAX):
        if disk.stat(paths.staging) is not None:
            move_to_trash(paths, disk)
        failpoint("commit.cleanup.trash")
        with contextlib.suppress(FileNotFoundError):
            # If a retraction died after that rename, the trash holds the only copy of the old output.
            settle_trash(paths, disk)
            disk.remove_tree(paths.trash)
        if disk.stat(paths.staging) is None and disk.stat(paths.trash) is None:
            failpoint("commit.cleanup.after")
            # Delete the sentinel last: a worker that repeats an interrupted cleanup needs it as proof of access.
            return delete_sentinel(paths, disk)
    raise OSError(errno.EBUSY, "another process keeps recreating it", paths.staging)


def settle_trash(paths: StagingPaths, disk: Disk) -> bool:
    """Stop all publishers, and restore the old output of an unpublished job. Return True if the job is unpublished.

    Renaming the staging directory does not stop a publisher on a network file system. Its client names a directory by
    a handle, which follows the rename, and the server looks up only the last component of each path. So this takes
    away the very names that a publisher's two renames need: `final` and the directory old/.

    Raises FileNotFoundError if the trash is missing or changes concurrently. Otherwise the trash is safe to delete.
    """
    commit = paths.trashed(paths.commit)
    if os.path.basename(commit) not in disk.list(paths.trash):
        return False

    is_unpublished = False
    for name in disk.list(commit):
        instance = InstanceDirectory(os.path.join(commit, name))
        # Publishers create no symlinks. Following this link could move another user's directory.
        if not (isinstance(disk, PosixDisk) and _has_link(instance.old, below=paths.parent)):
            is_unpublished |= _settle_instance(instance, paths, disk)
    return is_unpublished


def _settle_instance(instance: InstanceDirectory, paths: StagingPaths, disk: Disk) -> bool:
    """Settle one instance in the trash, and return True if it is unpublished. Concurrent changes make it look again."""
    for _ in range(_ROUNDS_MAX):
        entries = disk.list(instance.path)
        # A listing may show neither name of a directory that another process is renaming.
        is_unpublished = "withdrawn" in entries or disk.stat(instance.withdrawn) is not None
        if "final" not in entries and "old" not in entries:
            return is_unpublished

        with contextlib.suppress(FileNotFoundError):
            if "final" in entries:
                # Either this rename or the publisher's succeeds, which decides the job's outcome.
                disk.rename(instance.final, instance.withdrawn)
            elif not remove_unless_occupied(disk, os.path.dirname(instance.old)):
                _vacate_old(instance, paths, disk, is_unpublished=is_unpublished)
    raise OSError(errno.EBUSY, "another process keeps changing it", instance.path)


def _vacate_old(instance: InstanceDirectory, paths: StagingPaths, disk: Disk, *, is_unpublished: bool) -> None:
    """Give up old/output if the job has replaced it, and otherwise restore it, beside the output path if need be."""
    # This succeeds only once. If old/output is filled again, a late publisher has moved the current output there.
    if not is_unpublished and rename_unless_occupied(disk, instance.old, instance.obsolete):
        return

    # Nothing is deleted recursively, for the same reason.
    names = disk.list(instance.old)
    if names == [PLACEHOLDER]:
        disk.rmdir(os.path.join(instance.old, PLACEHOLDER))
    elif not names:
        remove_unless_occupied(disk, instance.old)
    else:
        if not rename_unless_occupied(disk, instance.old, paths.output):
            disk.rename(instance.old, paths.fallback_output)
        # The trash is deleted next. A power failure must not keep that deletion and undo this rename.
        disk.sync_directory(paths.parent)


def _has_link(path: str, *, below: str) -> bool:
    """Return whether one of the directories between `below` and `path` is a symbolic link."""
    directories = takewhile(lambda directory: directory != Path(below), Path(path).parents)
    return any(directory.is_symlink() for directory in directories)


def hide_replaced_output(paths: StagingPaths, disk: Disk) -> None:
    """Hide the old output's files. The caller must have seen the job's own output and synced its directory entry.

    Once a listing shows that `final` is gone, `settle_trash` will never restore the old output.
    """
    with contextlib.suppress(OSError):
        instance = find_instance(paths, disk)
        if instance is not None and disk.list(instance.path) == ["old"]:
            _hide_files(instance.old, disk)


def hide_withdrawn_output(paths: StagingPaths, disk: Disk) -> None:
    """Hide the files in the trash that a publisher had moved into final/, since they can no longer be published."""
    commit = paths.trashed(paths.commit)
    with contextlib.suppress(OSError):
        for name in disk.list(commit):
            _hide_files(InstanceDirectory(os.path.join(commit, name)).withdrawn, disk)


@refreshing_once()
def _hide_files(directory: str, disk: Disk) -> None:
    """Give hidden names to the files of an output that awaits cleanup. Failures are harmless.

    Unlike deletion, renaming takes constant time per file. It also keeps the directory non-empty, so that a paused
    publisher cannot rename the committed output onto it.
    """
    # Never follow a symlink.
    if not is_directory(disk.stat(directory)):
        return
    paths = [os.path.join(directory, name) for name in disk.list(directory)]
    while paths:
        children = map_concurrently(lambda path: _hide_entry(path, disk), paths)
        paths = list(chain.from_iterable(children))


def _hide_entry(path: str, disk: Disk) -> list[str]:
    """If `path` is a file, hide it and return []. If it is a directory, return the paths of its entries."""
    directory, name = os.path.split(path)
    is_hidden = name.startswith("_") and name.endswith(HIDDEN_SUFFIX)
    if is_hidden or name in (SUCCESS, PLACEHOLDER):
        return []

    # Judging by name saves a request for each part.
    is_part = name.startswith("part-") and "=" not in name
    if not is_part and is_directory(disk.stat(path)):
        return [os.path.join(path, entry) for entry in disk.list(path)]

    # Another process renamed it first.
    with contextlib.suppress(FileNotFoundError):
        disk.rename(path, os.path.join(directory, hidden_name(name)))
    return []


def move_to_trash(paths: StagingPaths, disk: Disk) -> bool:
    """Rename the staging directory to its trash path.

    Return False if the trash already exists, because a stale setup recreated the staging directory. The caller must
    then delete the trash first.
    """
    try:
        return rename_unless_occupied(disk, paths.staging, paths.trash)
    except FileNotFoundError:
        return True


def _create_subdirectories(paths: StagingPaths, disk: Disk, tested_devices: set[int | None]) -> None:
    parent = disk.stat(paths.parent)
    staging = disk.stat(paths.staging)
    if parent is not None and staging is not None and parent.st_dev != staging.st_dev:
        raise CommitRefused(f"{paths.staging} is on a different file system than {paths.parent}", url=paths.output)
    mkdir_if_missing(disk, paths.attempts)
    mkdir_if_missing(disk, paths.temporary)
    _make_instance(paths, disk)
    device = staging.st_dev if staging is not None else None
    if device not in tested_devices:
        _test_renames(paths, disk)
        tested_devices.add(device)
    disk.sync_directory(paths.commit)
    disk.sync_directory(paths.staging)


def _make_instance(paths: StagingPaths, disk: Disk) -> None:
    """Create `commit/<instance>/` with final/ and old/ in one rename. Only the first setup succeeds."""
    # A setup that wakes up after the job's cleanup recreates the staging directory. Without a unique name, it would
    # give a paused publisher an empty `final` to publish, and a free old/output to move the committed output into.
    unique_name = uuid.uuid4().hex
    new_commit = os.path.join(paths.temporary, unique_name)
    instance = InstanceDirectory(os.path.join(new_commit, unique_name))
    for path in (new_commit, instance.path, instance.final, os.path.dirname(instance.old)):
        disk.mkdir(path)
    disk.sync_directory(instance.path)
    if not rename_unless_occupied(disk, new_commit, paths.commit):
        disk.remove_tree(new_commit)


def _test_renames(paths: StagingPaths, disk: Disk) -> None:
    """Raise CommitRefused if a rename can replace or move into a non-empty directory, which would break publication."""
    probe = os.path.join(paths.temporary, uuid.uuid4().hex)
    disk.mkdir(probe)
    disk.mkdir(os.path.join(probe, "probe"))
    names_before = disk.list(paths.commit)
    if rename_unless_occupied(disk, probe, paths.commit) or disk.list(paths.commit) != names_before:
        raise CommitRefused(f"{paths.parent}: a rename there replaces a directory that is not empty", url=paths.output)
    disk.remove_tree(probe)
