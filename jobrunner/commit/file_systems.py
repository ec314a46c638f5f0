"""The refusal of mounted file systems on which a commit is not atomic.

A mounted bucket behaves like a disk until a machine is lost: it renames a directory object by object. No probe can
detect that, so a FUSE mount is judged by its type, and refused unless it is known to be safe.
"""

import os
from collections.abc import Mapping

from jobrunner.data.storage.mounts import GLUSTERFS, MOOSEFS, Mount, lookup_by_mount, read_mounts
from jobrunner.data.storage.urls import is_local, local_path
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import OutputSection

# These pass each rename on to the directory that is their source.
_LAYERS = frozenset({"fuse.bindfs", "fuse.gocryptfs"})
_DOCKER_DESKTOP = frozenset({"fuse.grpcfuse", "fuse.osxfs"})
_ATOMIC_FUSE = {GLUSTERFS, MOOSEFS, "fuse.ceph", "fuse.ceph-fuse", "fuse.fuse-overlayfs", *_DOCKER_DESKTOP, *_LAYERS}

# With these options of NFS and SMB, other hosts do not see a lock.
_LOCAL_LOCKS = ("nolock", "local_lock=all", "local_lock=posix", "nobrl")


def check_file_system(url: str, settings: OutputSection, *, role: str = "output", is_sqlite: bool = False) -> None:
    """Raise SpecError if a path is on a mount that cannot commit. Other URLs, and "", always pass."""
    if not url or not is_local(url):
        return

    # Resolve the path first, because that may trigger an automount.
    path = os.path.realpath(local_path(url, role))
    mount = _underlying_mount(path, read_mounts())
    if mount is None:
        return

    if mount.kind.partition(".")[0] == "fuse" and mount.kind not in _ATOMIC_FUSE:
        problem = "which may not rename atomically, so a lost machine could leave partial data"
        advice = "for a bucket, use its own URL, such as s3://BUCKET/PATH"
    elif is_sqlite and (cause := _sqlite_hazard(mount)):
        problem = f"where SQLite can lose commits because of {cause}"
        advice = "use PostgreSQL, or another file system for this file"
    else:
        return

    point = mount.point or "/"
    trusted = [os.path.realpath(entry.strip()) for entry in settings.trusted_mounts.split(",") if entry.strip()]
    if point not in trusted:
        raise SpecError(
            f"{role}: {path} is on a mount of the type {mount.kind}, {problem}; {advice}. "
            f"If you know that the mount is safe, add {point} to the setting output.trusted_mounts"
        )


def _sqlite_hazard(mount: Mount) -> str:
    """Return why a lock on this mount does not give a host the latest content of a file, or ""."""
    # See findings/gluster_client_caches.sh.
    if mount.kind == GLUSTERFS:
        return "the clients' caches"
    return next((f"the option {option}" for option in _LOCAL_LOCKS if option in mount.options.split(",")), "")


def _underlying_mount(path: str, mounts: Mapping[str, Mount]) -> Mount | None:
    """Return the mount that stores a path, below any layers."""
    mount = lookup_by_mount(path, mounts)
    if mount is None or mount.kind not in _LAYERS or not os.path.isabs(mount.source):
        return mount
    # A layer may be mounted over its own source.
    others = {point: other for point, other in mounts.items() if other is not mount}
    return _underlying_mount(mount.source, others)
