"""The permissions of new files and directories in an output, which the submitter and the workers create in turn.

They may be different users. Files follow the umask. A new directory also gets its parent's bits for each class of users
that may write to the parent, since those could replace the directory anyway. Existing directories are never changed.
An output that replaces another one gets its protection instead (see `protection.py`).
"""

import os
import stat
import subprocess
from contextlib import suppress

from msgspec.structs import replace

from jobrunner.data.storage.protection import protect, read_protection
from jobrunner.data.storage.temporary import is_temporary_directory
from jobrunner.support.system.files import RealFileSystem, write_atomically
from jobrunner.support.system.portability.files_and_sockets import has_acl

# The umask narrows them.
FILE_MODE = 0o666
DIRECTORY_MODE = 0o777

_GROUP_WRITES = stat.S_IWGRP | stat.S_IXGRP
_OTHERS_WRITE = stat.S_IWOTH | stat.S_IXOTH


def write_output_file(path: str, data: bytes) -> None:
    """Create or replace a file, atomically and durably. Raises OSError."""
    write_atomically(path, data, files=RealFileSystem(waits=False, file_mode=FILE_MODE))


def make_sqlite_file(path: str) -> None:
    """Create an empty database unless it exists. SQLite itself would never let a group write. Raises OSError."""
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE))


def make_output_directory(path: str, mode: int = DIRECTORY_MODE) -> None:
    """Create one directory, with no permission beyond `mode`. Raises OSError, as `os.mkdir` does."""
    parent_path = os.path.dirname(path)
    parent = os.stat(parent_path)
    bits = _inherited_bits(parent.st_mode, has_same_group=True) & mode
    # With an ACL, the group's bits are only a mask, and the default ACL says what is inherited.
    if not bits or has_acl(parent_path) or is_temporary_directory(path):
        os.mkdir(path, mode)
        return

    # For a user outside the directory's group, chmod would clear the setgid bit.
    is_member = os.geteuid() == 0 or parent.st_gid in (os.getegid(), *os.getgroups())
    if parent.st_mode & stat.S_ISGID and not is_member:
        _make_with_wider_umask(path, bits, mode)
        return

    os.mkdir(path, mode)
    # Another process may have removed the directory, and some file systems have fixed modes.
    with suppress(OSError):
        _add_inherited_bits(path, parent, mode)


def _add_inherited_bits(path: str, parent: os.stat_result, mode: int) -> None:
    # Others may write to the parent, so the path could be a symbolic link by now.
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        created = os.fstat(descriptor)
        bits = _inherited_bits(parent.st_mode, has_same_group=created.st_gid == parent.st_gid) & mode
        if bits & ~created.st_mode:
            os.fchmod(descriptor, stat.S_IMODE(created.st_mode) | bits)
    finally:
        os.close(descriptor)


def _make_with_wider_umask(path: str, bits: int, mode: int) -> None:
    """Create a directory in a child process, because all threads of this one share their umask."""
    group, others = stat.filemode(bits)[4:7], stat.filemode(bits)[7:]
    allowed = f"g+{group},o+{others}".replace("-", "")
    if not mode & stat.S_IRWXO:
        allowed += ",o="
    command = ["/bin/sh", "-c", f'umask {allowed} && command -p mkdir -- "$0"', path]
    if subprocess.run(command, stderr=subprocess.DEVNULL, check=False).returncode:
        # This raises the same error, with its number.
        os.mkdir(path)


def make_working_directory(path: str, output: str) -> None:
    """Create a directory for an output's rows, unless it exists. Only those who may write can enter it. Raises OSError.

    They are the writers of the path `output`, if that exists and is protected, and otherwise those of the parent.
    """
    parent = read_protection(os.path.realpath(os.path.dirname(path)))
    model = read_protection(output) if os.path.exists(output) else None
    with suppress(FileExistsError):
        if model is None or model.is_public:
            make_output_directory(path, parent.writer_bits)
        else:
            make_output_directory(path, model.writer_bits)
            protect(path, replace(read_protection(path), group=model.group))


def make_output_directories(path: str) -> None:
    """Create a directory and its parents, unless they exist. Raises OSError."""
    path = os.path.abspath(path)
    missing = []
    while not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)

    for directory in reversed(missing):
        with suppress(FileExistsError):
            make_output_directory(directory)


def _inherited_bits(parent_mode: int, *, has_same_group: bool) -> int:
    """Return the permissions that a new directory gets in addition to those that the umask allows."""
    # In a sticky directory, such as /tmp, nobody can replace another user's entries.
    if parent_mode & stat.S_ISVTX:
        return 0

    others = group = 0
    if parent_mode & _OTHERS_WRITE == _OTHERS_WRITE:
        others = parent_mode & stat.S_IRWXO
    if parent_mode & _GROUP_WRITES == _GROUP_WRITES:
        group = parent_mode & stat.S_IRWXG
    if not has_same_group:
        # To the parent, the members of this group are others.
        group &= others << 3
    return group | others
