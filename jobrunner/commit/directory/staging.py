"""The staging directory of a job: made by set-up, deleted by clean-up. Runs in worker processes.

Each function may run twice, at once with itself, or long after the job has ended. A mount may disappear between any two
operations. So nothing is deleted because a path is missing, only because of what a successful listing shows.
"""

import contextlib
import errno
import os
import uuid

from jobrunner.commit.directory.disk import Disk, is_directory, mkdir_unless_there, rename_unless_occupied
from jobrunner.commit.directory.paths import (
    BAD_RECORDS,
    HIDDEN_SUFFIX,
    PLACEHOLDER,
    SUCCESS,
    Instance,
    StagingPaths,
    hidden_name,
)
from jobrunner.errors import CommitRefused, StageGone
from jobrunner.failpoints import failpoint

_ROUNDS_MAX = 20  # Tries to clean up while set-ups wake up and make the directory again.


def write_sentinel(paths: StagingPaths, disk: Disk) -> None:
    """Make the sentinel in the nearest existing directory above the output. Runs in the client. Raises OSError."""
    for path in paths.sentinels():
        with contextlib.suppress(FileNotFoundError):
            mkdir_unless_there(disk, path)
            return
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), paths.parent)


def find_sentinel(paths: StagingPaths, disk: Disk) -> str | None:
    """Return the path of the sentinel, or None if it was deleted or this host does not see it."""
    return next((path for path in paths.sentinels() if disk.stat(path) is not None), None)


def delete_sentinel(paths: StagingPaths, disk: Disk) -> bool:
    """Return False if there was none."""
    path = find_sentinel(paths, disk)
    if path is not None:
        with contextlib.suppress(PermissionError):  # In a sticky directory, such as /tmp, only its owner may delete it.
            disk.remove_tree(path)
    return path is not None


def set_up(paths: StagingPaths, disk: Disk, tested: set[int | None] | None = None) -> None:
    """Make the staging directory and what is missing above the output, and test renames there.

    `tested`: devices on which renames were tested. They are not tested there again.

    Only this step makes directories above the staging directory. Raises CommitRefused if renames do not behave as on a
    POSIX file system, StageGone if the job is cleaned up meanwhile, OSError if a directory cannot be made.

    If the masters then answer that the job is over, the caller must run `clean_up`: a set-up that was paused before its
    first mkdir has made the staging directory again.
    """
    failpoint("commit.setup.before")
    disk.make_parents(paths.parent)
    mkdir_unless_there(disk, paths.staging)
    try:
        _fill(paths, disk, set() if tested is None else tested)
    except FileNotFoundError as error:  # No other try: it would make the directory again after the clean-up.
        raise staging_gone(paths, disk) from error
    disk.sync_directory(paths.parent)
    failpoint("commit.setup.after")


def staging_gone(paths: StagingPaths, disk: Disk) -> StageGone:
    """Return the error for a missing staging directory.

    Only the user of a running job reads it. So somebody has deleted the directory, or this host does not see it.
    """
    if disk.stat(paths.parent) is None:
        text = f"{paths.parent} is not there: somebody has deleted it, or this host does not see it"
    else:
        text = (
            f"the staging directory {paths.staging} is gone: somebody has deleted it, "
            f"unless the job is over or this host sees another {paths.parent}"
        )
    return StageGone(text, url=paths.output)


def find_instance(paths: StagingPaths, disk: Disk) -> Instance | None:
    """Return the instance that counts, or None if the staging directory is gone."""
    try:
        names = disk.list(paths.commit)
    except (FileNotFoundError, NotADirectoryError):
        return None
    if len(names) > 1:  # Some stores move a second set-up's directory into this one. Its instance is one level deeper.
        names = [name for name in names if disk.stat(os.path.join(paths.commit, name, "old")) is not None]
    path = os.path.join(paths.commit, names[0]) if len(names) == 1 else ""
    return Instance(path) if path and is_directory(disk.stat(path)) else None


def clean_up(paths: StagingPaths, disk: Disk) -> bool:
    """Delete everything of the job except its output. Return True if the sentinel was among it.

    A rename comes first, so that late steps find nothing. An old output that was never replaced is put back.
    """
    for _ in range(_ROUNDS_MAX):
        if disk.stat(paths.staging) is not None:
            move_to_trash(paths, disk)
        failpoint("commit.cleanup.trash")
        with contextlib.suppress(FileNotFoundError):
            restore_old_output(paths, disk)
            disk.remove_tree(paths.trash)
        if disk.stat(paths.staging) is None and disk.stat(paths.trash) is None:
            failpoint("commit.cleanup.after")
            return delete_sentinel(paths, disk)
    raise OSError(errno.EBUSY, "somebody keeps making it again", paths.staging)


def restore_old_output(paths: StagingPaths, disk: Disk) -> bool:
    """Put back the old output that is in the trash of an unpublished job. Return True if the trash shows such a job.

    `final` exists until the rename that publishes it. If it is gone, the old output stays replaced, whatever happened
    to the new one since. If the output's path is taken, the old output gets one beside it.

    Raises FileNotFoundError if there is no trash, or if it changes meanwhile. Otherwise the trash may be deleted.
    """
    commit = paths.trashed(paths.commit)
    is_unpublished = False
    for name in disk.list(commit) if os.path.basename(commit) in disk.list(paths.trash) else ():
        instance = Instance(os.path.join(commit, name))
        entries = disk.list(instance.path)
        if "final" not in entries or "old" not in entries:
            continue
        is_unpublished = True
        if disk.list(os.path.dirname(instance.old)) and disk.list(instance.old) not in ([], [PLACEHOLDER]):
            if not rename_unless_occupied(disk, instance.old, paths.output):
                disk.rename(instance.old, paths.set_aside)
            disk.sync_directory(paths.parent)
    return is_unpublished


def hide_replaced_output(paths: StagingPaths, disk: Disk) -> None:
    """Hide the files of the old output. The caller has found the job's own output, and has made its name durable.

    The old output will never be put back if a listing shows that `final` is gone, as in `restore_old_output`.
    """
    with contextlib.suppress(OSError):
        instance = find_instance(paths, disk)
        if instance is not None and disk.list(instance.path) == ["old"]:
            _hide_files(instance.old, disk)


def hide_withdrawn_output(paths: StagingPaths, disk: Disk) -> None:
    """Hide the files in the trash that a publisher had moved into final/. Nobody can publish them any more."""
    commit = paths.trashed(paths.commit)
    with contextlib.suppress(OSError):
        for name in disk.list(commit):
            _hide_files(Instance(os.path.join(commit, name)).final, disk)


def _hide_files(directory: str, disk: Disk) -> None:
    """Give hidden names to the files of an output that only waits for clean-up. So a failure here is harmless.

    Renaming takes the same time for any size, unlike deleting, and the directory stays occupied.
    """
    if not is_directory(disk.stat(directory)):  # Never follow a link.
        return
    for name in disk.list(directory):
        path = os.path.join(directory, name)
        if name == BAD_RECORDS:
            _hide_files(path, disk)
        elif name not in (SUCCESS, PLACEHOLDER) and not name.endswith(HIDDEN_SUFFIX):
            with contextlib.suppress(FileNotFoundError):  # Another process was faster.
                disk.rename(path, os.path.join(directory, hidden_name(name)))


def move_to_trash(paths: StagingPaths, disk: Disk) -> bool:
    """Rename the staging directory. Return False if there is trash already, because a set-up has woken up since: the
    caller must delete the trash first."""
    try:
        return rename_unless_occupied(disk, paths.staging, paths.trash)
    except FileNotFoundError:
        return True


def _fill(paths: StagingPaths, disk: Disk, tested: set[int | None]) -> None:
    parent, staging = disk.stat(paths.parent), disk.stat(paths.staging)
    if parent is not None and staging is not None and parent.st_dev != staging.st_dev:
        raise CommitRefused(f"{paths.staging} is another file system than {paths.parent}", url=paths.output)
    mkdir_unless_there(disk, paths.attempts)
    mkdir_unless_there(disk, paths.temporary)
    _make_instance(paths, disk)
    device = staging.st_dev if staging is not None else None
    if device not in tested:
        _test_renames(paths, disk)
        tested.add(device)
    disk.sync_directory(paths.commit)
    disk.sync_directory(paths.staging)


def _make_instance(paths: StagingPaths, disk: Disk) -> None:
    """Make `commit/<instance>/` with final/ and old/ by one rename. Only the first set-up succeeds."""
    drawn = uuid.uuid4().hex
    top = os.path.join(paths.temporary, drawn)
    instance = Instance(os.path.join(top, drawn))
    for path in (top, instance.path, instance.final, os.path.dirname(instance.old)):
        disk.mkdir(path)
    disk.sync_directory(instance.path)
    if not rename_unless_occupied(disk, top, paths.commit):
        disk.remove_tree(top)


def _test_renames(paths: StagingPaths, disk: Disk) -> None:
    """Raise CommitRefused if a directory can replace one that is not empty, or move into it. Publishing relies on
    this."""
    probe = os.path.join(paths.temporary, uuid.uuid4().hex)
    disk.mkdir(probe)
    disk.mkdir(os.path.join(probe, "probe"))
    before = disk.list(paths.commit)
    if rename_unless_occupied(disk, probe, paths.commit) or disk.list(paths.commit) != before:
        raise CommitRefused(f"{paths.parent}: a rename there replaces a directory that is not empty", url=paths.output)
    disk.remove_tree(probe)
