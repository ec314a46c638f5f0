"""Chooses the hosts of each input split, from the hosts of its files' extents."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter

import msgspec

from jobrunner.planner.build import BuiltJob
from jobrunner.planner.plan import blob_hash
from jobrunner.protocol.locations import encode_locations
from jobrunner.spec.plan_values import DataHost, Extent, Piece

Extents = Mapping[int, Sequence[Extent]]  # By the index of the file, in the order of their bytes.
_TINY_BYTES = 1 << 20  # A job gains more by going whole to any worker than by reading so little from a local disk.
_END = attrgetter("end")


def hosts_of_split(pieces: Sequence[Piece], extents: Extents) -> list[DataHost]:
    """Return the hosts with most bytes of a split, the best first. Each has more than half as many as the best.

    A private host comes alone, however little it has: perhaps no other one can run the task.
    """
    held: dict[DataHost, int] = {}
    for piece in pieces:
        of_file, end = extents.get(piece.file, ()), piece.start + piece.length
        for position in range(bisect_right(of_file, piece.start, key=_END), len(of_file)):
            extent = of_file[position]
            if extent.start >= end:
                break
            size = min(end, extent.end) - max(piece.start, extent.start)
            for host in extent.hosts:
                if host.is_private:
                    return [host]
                held[host] = held.get(host, 0) + size
    best = sorted(held, key=held.__getitem__, reverse=True)
    return [host for host in best if 2 * held[host] > held[best[0]]]


def with_locations(built: BuiltJob, extents: Extents, *, bytes_max: int) -> BuiltJob:
    """Return the job with the locations of its splits, if any are known and their blob has at most `bytes_max`."""
    is_tiny = len(built.plan.splits) == 1 and sum(file.bytes for file in built.plan.inputs) <= _TINY_BYTES
    if is_tiny and not any(host.is_private for host in hosts_of_split(built.plan.splits[0], extents)):
        return built
    blob = encode_locations(hosts_of_split(pieces, extents) for pieces in built.plan.splits) if extents else b""
    if not 0 < len(blob) <= bytes_max:
        return built
    name = blob_hash(blob)
    return msgspec.structs.replace(built, blobs={**built.blobs, name: blob}, submit=built.submit.located(name))
