"""Finds the scans that read a source again, whose rows `rows_read` must not count a second time.

The scans of one source share their call. Each counts, starting with the widest, unless it overlaps one that does.
"""

import math
from collections import defaultdict
from collections.abc import Container, Iterator

from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.source_kinds import scan_listing_of
from jobrunner.dataset.plan.graph import Node
from jobrunner.dataset.plan.nodes import ReadNode, reads_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules.stored_results import before_stores

_Span = tuple[float, float]  # The start and the end of some bytes of a file.

_WHOLE: _Span = (0, math.inf)
_WHOLE_SOURCE = ""  # In place of the name of a file.


def find_rescans(plan: ResolvedPlan, *, before_limits: Container[Node]) -> set[ReadNode]:
    by_source = defaultdict[int, list[ReadNode]](list)
    for read in reads_of(plan.root):
        by_source[id(read.call)].append(read)

    # Being a rescan is part of a stage's fingerprint, which a later use of its source must not change.
    positions = {node: position for position, node in enumerate(before_stores(plan.root))}
    rescans = set[ReadNode]()
    for reads in by_source.values():
        if len(reads) > 1:
            reads.sort(
                key=lambda read: (
                    read.is_for_checks,
                    positions.get(read, math.inf),
                    read in before_limits,
                    len(read.hints),
                )
            )
            rescans.update(_overlapping(plan, reads))
    return rescans


def _overlapping(plan: ResolvedPlan, reads: list[ReadNode]) -> Iterator[ReadNode]:
    counted: dict[str, list[_Span]] = {}
    for read in reads:
        extent = _extent(plan, read)
        meets_whole = bool(counted) and (_WHOLE_SOURCE in counted or _WHOLE_SOURCE in dict(extent))
        if meets_whole or any(_overlap(span, other) for name, span in extent for other in counted.get(name, ())):
            yield read
        else:
            for name, span in extent:
                counted.setdefault(name, []).append(span)


def _extent(plan: ResolvedPlan, read: ReadNode) -> list[tuple[str, _Span]]:
    """Return the files that a scan reads, with their spans."""
    if read not in plan.scans:
        return [(_WHOLE_SOURCE, _WHOLE)]

    source = plan.pruned_source(read)
    listing = scan_listing_of(input_format(source.input.format))
    if listing is not None:
        return [(file.url, span) for file in listing.files for span in file.spans or [_WHOLE]]

    # The splits of a table do not show their files, so its filters stand for the part that it reads.
    return [(str(read.hints) if source.skipped_files else _WHOLE_SOURCE, _WHOLE)]


def _overlap(first: _Span, second: _Span) -> bool:
    return first[0] < second[1] and second[0] < first[1]
