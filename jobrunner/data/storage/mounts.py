"""Access to this host's mount table."""

import os
import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple, TypeVar

from jobrunner.support.system.portability.selection import MOUNTS

LOCAL_DISKS = frozenset(
    {"bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk", "jfs", "ntfs3", "overlay", "tmpfs",
     "vfat", "xfs", "zfs"}
)  # fmt: skip
GLUSTERFS = "fuse.glusterfs"
MOOSEFS = "fuse.mfs"
ON_OVERLAY = "is on an overlay file system here, so the submitter would not see what this host writes"

T = TypeVar("T")


class Mount(NamedTuple):
    source: str
    kind: str
    options: str
    point: str = ""  # Without a trailing slash.


def read_mounts() -> Mapping[str, Mount]:
    """Return the mounts keyed by mount point (no trailing slash). Later mounts shadow earlier ones."""
    try:
        return _parse_mount_table(MOUNTS.read_bytes())
    except OSError:
        return {}


# Each job reads the table several times, and it rarely changes.
@lru_cache(maxsize=1)
def _parse_mount_table(table: bytes) -> Mapping[str, Mount]:
    rows = (line.split(" ")[:4] for line in os.fsdecode(table).split("\n") if line.count(" ") >= 3)
    mounts = {}
    for source, point, kind, options in rows:
        mount = Mount(source=_unescaped(source), kind=kind, options=options, point=_unescaped(point).rstrip("/"))
        # Some FUSE programs state their name only in the source, as in `mfs#server:9421`.
        if kind == "fuse" and (program := re.match(r"([\w-]+)(#|$)", mount.source)):
            mount = mount._replace(kind=f"fuse.{program[1]}")
        mounts[mount.point] = mount
    return mounts


def lookup_by_mount(path: str, by_point: Mapping[str, T]) -> T | None:
    """Return the value for the innermost mount point that contains an absolute path."""
    while path and path not in by_point:
        path = path.rpartition("/")[0]
    return by_point.get(path)


def may_hang(path: str, mounts: Mapping[str, Mount]) -> bool:
    """Return whether accessing an absolute path could block on a remote mount. This check touches only local disks."""
    for prefix in accumulate(path.split("/"), "{}/{}".format):
        is_remote = prefix in mounts and mounts[prefix].kind not in LOCAL_DISKS
        if is_remote or os.path.islink(prefix):
            return True
    # "" is the root. Without it, the mount table is unknown.
    return "" not in mounts


def is_on_overlay(url: str) -> bool:
    """Return whether a canonical URL is on an overlay file system, whose lower directory never gets the writes."""
    return _kind_at(url) in ("overlay", "aufs", "fuse.fuse-overlayfs")


def is_on_network(url: str) -> bool:
    """Return whether a canonical URL is a path on a mount other than a local disk."""
    kind = _kind_at(url)
    return kind is not None and kind not in LOCAL_DISKS


def _kind_at(url: str) -> str | None:
    if not os.path.isabs(url):
        return None
    mount = lookup_by_mount(os.path.realpath(url), read_mounts())
    return mount.kind if mount else None


def _unescaped(text: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), text)
