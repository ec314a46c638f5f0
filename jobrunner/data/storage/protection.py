"""Who may use a file or a directory: its mode, owner, group and access control lists (ACLs).

What replaces a file gets its protection. Where that is impossible, the result admits fewer users, and never more.
"""

import errno
import os
import stat
import struct
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from jobrunner.support.system.portability.files_and_sockets import read_acl, write_acl

_ALL_READ = stat.S_IRGRP | stat.S_IROTH

# Linux stores an ACL as a header, and then the tag, the permissions and the id of each entry.
_ACL_HEADER_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
_OWNING_GROUP_TAG = 4


class Protection(msgspec.Struct, frozen=True):
    """With an ACL, the group's bits of `mode` limit all its entries. HDFS has names as ids, and its ACLs are text."""

    mode: int  # Including the type of the file.
    owner: int | str
    group: int | str
    acl: bytes = b""
    default_acl: bytes = b""

    @property
    def is_public(self) -> bool:
        """True if everyone may read. An ACL could exclude anyone."""
        return self.mode & _ALL_READ == _ALL_READ and not self.acl

    @property
    def writer_bits(self) -> int:
        """All permission bits of the owner, and of each other class of users that may write."""
        group = stat.S_IRWXG if self.mode & stat.S_IWGRP else 0
        others = stat.S_IRWXO if self.mode & stat.S_IWOTH else 0
        return stat.S_IRWXU | group | others

    def narrowed(self, other: "Protection") -> "Protection":
        """Return this protection, closed to each class of users in which someone may be unable to read `other`."""
        if other.is_public:
            return self
        closed = stat.S_IRWXG | stat.S_IRWXO
        # Without the same group, an ACL means the same only if its group reads no less than everyone else.
        if other.acl == self.acl and (other.group == self.group or other.mode & _ALL_READ == _ALL_READ):
            closed &= ~stat.S_IRWXG if other.mode & stat.S_IRGRP else closed
            closed &= ~stat.S_IRWXO if other.mode & stat.S_IROTH else closed
        return replace(self, mode=self.mode & ~closed)

    def for_other_group(self) -> "Protection":
        """Return the protection for a local file that cannot get this group: its own must gain nothing."""
        others = self.mode & stat.S_IRWXO
        if not self.acl:
            common = others & (self.mode >> 3)
            return replace(self, mode=self.mode & ~(stat.S_IRWXG | stat.S_IRWXO) | common << 3 | common)
        acl = self.acl[:_ACL_HEADER_BYTES]
        for tag, bits, id in _ACL_ENTRY.iter_unpack(self.acl[_ACL_HEADER_BYTES:]):
            acl += _ACL_ENTRY.pack(tag, bits & others if tag == _OWNING_GROUP_TAG else bits, id)
        return replace(self, acl=acl)


def read_protection(path: str) -> Protection:
    """Return the protection of a local path, without following a symbolic link. Raises OSError."""
    status = os.lstat(path)
    default_acl = read_acl(path, "default") if stat.S_ISDIR(status.st_mode) else b""
    return Protection(status.st_mode, status.st_uid, status.st_gid, read_acl(path, "access"), default_acl)


def protect(path: str, wanted: Protection) -> None:
    """Give a local path a protection. Only root keeps the owner. Raises OSError."""
    current = read_protection(path)
    if current == wanted:
        return
    if os.geteuid() not in (0, current.owner):
        if current.narrowed(wanted) != current:
            raise PermissionError(errno.EPERM, "it would be open to more users, and only its owner can close it", path)
        return

    # Others may write to the parent, so the path could be a symbolic link by now.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        with suppress(OSError):
            os.fchown(descriptor, int(wanted.owner) if os.geteuid() == 0 else -1, int(wanted.group))
        if os.fstat(descriptor).st_gid != wanted.group:
            wanted = wanted.for_other_group()
        write_acl(descriptor, "access", wanted.acl)
        write_acl(descriptor, "default", wanted.default_acl)
        # For a user outside the group, even an idle chmod would clear the setgid bit.
        if os.fstat(descriptor).st_mode != wanted.mode:
            os.fchmod(descriptor, stat.S_IMODE(wanted.mode))
    finally:
        os.close(descriptor)
