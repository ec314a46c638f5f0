"""Data locality: the preferred hosts of each split, which are those that store its bytes."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter

from msgspec.structs import replace

from jobrunner.engine.planner.build import BuiltJob
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.protocol.locations import encode_locations
from jobrunner.support.spec.plan_values import DataHost, Extent, FileRange, file_bytes

Extents = Mapping[int, Sequence[Extent]]  # By file index, sorted by offset.

# Below this size, running the whole job on any one worker beats data locality.
_TINY_BYTES = 1 << 20

_END = attrgetter("end")


def hosts_of_split(ranges: Sequence[FileRange], extents: Extents) -> list[DataHost]:
    """Return the hosts that store most of a split, best first. Each has more than half as many bytes as the best.

    A host is private if other hosts may be unable to read its files. If a private host stores any part of the split,
    only that host is returned.
    """
    host_bytes: dict[DataHost, int] = {}
    for file_range in ranges:
        file_extents = extents.get(file_range.file, ())
        end = file_range.start + file_range.length
        for position in range(bisect_right(file_extents, file_range.start, key=_END), len(file_extents)):
            extent = file_extents[position]
            if extent.start >= end:
                break
            size = min(end, extent.end) - max(file_range.start, extent.start)
            for host in extent.hosts:
                if host.is_private:
                    return [host]
                host_bytes[host] = host_bytes.get(host, 0) + size
    best = sorted(host_bytes, key=host_bytes.__getitem__, reverse=True)
    return [host for host in best if 2 * host_bytes[host] > host_bytes[best[0]]]


def with_locations(built: BuiltJob, extents: Extents, *, bytes_max: int) -> BuiltJob:
    """Attach split locations to the job, if any are known and their blob fits in `bytes_max`."""
    is_tiny = len(built.plan.splits) == 1 and sum(map(file_bytes, built.plan.inputs)) <= _TINY_BYTES
    if is_tiny and not any(host.is_private for host in hosts_of_split(built.plan.splits[0], extents)):
        return built
    blobs = dict(built.blobs)
    submit = built.submit
    for position, stage in enumerate(submit.stages):
        if not (stage.reads_splits and extents):
            continue
        splits = range(stage.first_split, stage.first_split + stage.tasks)
        blob = encode_locations(hosts_of_split(built.plan.splits[split], extents) for split in splits)
        if 0 < len(blob) <= bytes_max:
            name = blob_hash(blob)
            blobs[name] = blob
            submit = submit.with_locations(name, position)
    return replace(built, blobs=blobs, submit=submit)
