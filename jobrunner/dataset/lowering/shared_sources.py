"""Reading the many sources of a union as one, so that they share a stage and its tasks.

Neighbouring branches are combined if they read different files with the same format, and evaluate only expressions.
Each source has found its own schema and files by then, so sharing changes neither the rows nor their order.
"""

from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from typing import cast

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.formats.inputs import FileInputFormat, unwrapped
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.formats.registry import input_format, is_built_in
from jobrunner.data.formats.source_kinds import scan_listing_of
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.urls import is_local, local_path
from jobrunner.dataset.lowering.branches import BRANCHES_MAX, Branch
from jobrunner.dataset.operators.chain import ChunksByFile, OperatorsByFile
from jobrunner.dataset.plan.graph import fingerprint
from jobrunner.dataset.scans.interface import PrunedSource
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError


class _FileBranch(msgspec.Struct, frozen=True):
    branch: Branch
    urls: Sequence[str]
    format: FileInputFormat
    paths: Sequence[str]  # Of its files, as in `task().split`.
    reader: Hashable  # Equal for the branches whose files are read in the same way.


def with_shared_sources(branches: Sequence[Branch]) -> Sequence[Branch]:
    """Combine the branches of a union, if there are more than one stage can read."""
    return list(_combine_neighbours(branches)) if len(branches) > BRANCHES_MAX else branches


def _combine_neighbours(branches: Sequence[Branch]) -> Iterator[Branch]:
    group: list[_FileBranch] = []
    paths = set[str]()
    for branch in branches:
        member = _as_file_branch(branch)
        if group and (member is None or member.reader != group[0].reader or not paths.isdisjoint(member.paths)):
            yield _combined(group)
            group = []
            paths.clear()

        if member is None:
            yield branch
        else:
            group.append(member)
            paths.update(member.paths)

    if group:
        yield _combined(group)


def _as_file_branch(branch: Branch) -> _FileBranch | None:
    """Describe a branch that can share its tasks, or return None."""
    if branch.source is None or branch.read is None or branch.read.incremental or branch.broadcasts:
        return None

    # A combined source would have only the first one's origin.
    if branch.read.origin is not None:
        return None

    form = "chunks" if branch.scan is None else "batches"
    if not all(
        step.takes == step.gives == form and step.is_per_row and not step.functions for step in branch.operators
    ):
        return None

    format = input_format(branch.source.format)
    if not isinstance(format, FileInputFormat) or not is_built_in(unwrapped(format)):
        return None
    if branch.scan is None and branch.operators and not branch.gives_parsed_json:
        return None

    # The submission reports a source that cannot be listed.
    urls = parse_urls("input", branch.source.urls)
    with suppress(SpecError):
        listing = scan_listing_of(format) or list_inputs(urls)
        paths = [local_path(file.url) if is_local(file.url) else file.url for file in listing.files]
        options = (format, branch.read.source.on_error, branch.read.is_for_checks, branch.steps, branch.tracks_fields)
        return _FileBranch(branch, urls, format, paths, reader=fingerprint((options, branch.is_rescan)))
    return None


def _combined(group: Sequence[_FileBranch]) -> Branch:
    first = group[0].branch
    if len(group) == 1:
        return first

    urls = tuple(url for member in group for url in member.urls)
    note = f"sources: {len(group)}, with {sum(len(member.paths) for member in group)} files"
    combined = replace(first, source=Input(urls, group[0].format), notes=(note, *first.notes[:1]))

    if first.scan is not None:
        from jobrunner.data.formats.projection import NarrowedFiles  # Lazy, because it imports pyarrow.

        formats = cast("list[NarrowedFiles]", [member.format for member in group])
        source = Input(urls, NarrowedFiles.concatenated(formats))

        # This scan cannot be narrowed any further, so it does not offer to be repeated.
        whole_scan = PrunedSource(source, ReadContext(), measure=lambda: None)
        combined = replace(combined, source=source, scan=lambda columns: whole_scan)

    chains = tuple(member.branch.operators for member in group)
    if len(set(map(fingerprint, chains))) == 1:
        return combined

    operator_class = ChunksByFile if first.scan is None else OperatorsByFile
    numbers = {path: number for number, member in enumerate(group) for path in member.paths}
    return replace(combined, operators=(operator_class(chains, numbers),), text_columns=())
