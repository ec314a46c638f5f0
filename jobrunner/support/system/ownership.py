"""Checks that no other user can change a file or directory from which we take code, pickles or paths.

This user and root are trusted. The functions return why a path is not private, or "". They also return "" for
a missing path, so check a directory after creating it.
"""

import grp
import os
import pwd
import stat
from functools import cache
from pathlib import Path

StrPath = str | os.PathLike[str]


def other_writers(path: StrPath) -> str:
    """Describe who else can write to a file or directory, ignoring the permissions of its ancestors."""
    try:
        status = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return ""
    return _other_owner(path, status) or _loose_permissions(path, status)


def other_writers_along(path: StrPath) -> str:
    """Like `other_writers`, but also describe who else can replace `path`, or a directory or link above it."""
    absolute = Path(path).absolute()
    resolved = Path(os.path.realpath(path))
    for entry in (*absolute.parents, absolute, *resolved.parents):
        try:
            status = os.lstat(entry)
        except FileNotFoundError, NotADirectoryError:
            continue
        if reason := _other_owner(entry, status):
            return reason
        # In a sticky directory, such as /tmp, others can add entries but not replace ours.
        is_exempt = stat.S_ISLNK(status.st_mode) or status.st_mode & stat.S_ISVTX
        if not is_exempt and (reason := _loose_permissions(entry, status)):
            return reason
    return other_writers(resolved)


def other_owner(path: StrPath) -> str:
    """Describe who else owns a file, a directory or a link."""
    try:
        status = os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return ""
    return _other_owner(path, status)


def _other_owner(path: StrPath, status: os.stat_result) -> str:
    # In a user namespace, root's uid may not be 0.
    if status.st_uid in (os.geteuid(), 0, os.stat("/").st_uid):
        return ""
    return f"{path} belongs to another user (uid {status.st_uid})"


def _loose_permissions(path: StrPath, status: os.stat_result) -> str:
    if status.st_mode & stat.S_IWOTH:
        return f"every user can write to {path}"
    if status.st_mode & stat.S_IWGRP and not _is_own_group(status.st_gid):
        return f"the group {status.st_gid} can write to {path}"
    return ""


@cache
def _is_own_group(gid: int) -> bool:
    """Return whether `gid` is this user's private group. Many systems make a user's files writable by that group."""
    try:
        user = pwd.getpwuid(os.geteuid())
        group = grp.getgrgid(gid)
    except KeyError:
        return False
    return gid == user.pw_gid and group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}
