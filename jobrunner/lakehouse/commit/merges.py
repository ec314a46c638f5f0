"""The committer's part of a merge: the files that its tasks search, and its conflicts with other writers.

A merge reads one version of the table, and may commit on a later version if the result would be the same. This is the
case if the files that hold its keys are unchanged, and no file that is new or changed can hold any of its keys.
A `Footprint` is the read set for this check: the merge's keys, and the files that hold them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.commit.terms import Replacement
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.format.table import Footprint, LakehouseTarget, TableSnapshot, as_parquet, table_errors
from jobrunner.support.errors import CorruptData, SpecError

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.scan_file import ScanFile

_Deletions = tuple[bytes, set[str]]  # A file's deletion vector, and the URLs of its delete files.


def plan_merge(
    target: LakehouseTarget, rule: MergeRule, snapshot: TableSnapshot | None
) -> tuple[LakehouseTarget, bytes]:
    """Return a merge's target, and the encoded list of files to search. Raises SpecError, and the library's errors."""
    from jobrunner.lakehouse.format.merging import NO_FILES, table_files

    if target.mode == "overwrite":
        snapshot = None
    if snapshot is None or target.schema_mode is not None:
        _check_row_schema(target, rule)
    if snapshot is None:
        return replace(target, merge=rule), msgspec.msgpack.encode(NO_FILES)
    files = table_files(snapshot, rule.on)
    files.scan.check_decodable()
    _check_columns(target, rule, files.scan.schema)
    return replace(target, merge=rule, merged_version=snapshot.version), msgspec.msgpack.encode(files)


def plan_replacement(
    target: LakehouseTarget, replacement: Replacement, snapshot: TableSnapshot | None
) -> LakehouseTarget:
    """Return the target of an append with `on_changed="replace"`. If it deletes rows, it commits as a merge."""
    if replacement.scan is None or snapshot is None:
        return target
    snapshot.layout("merge")  # Refuses a table whose files must not be rewritten.
    return replace(target, mode="merge", merge=MergeRule((replacement.column,)), merged_version=replacement.version)


def _check_row_schema(target: LakehouseTarget, rule: MergeRule) -> None:
    rows = target.rows
    for option, name in rule.compared_columns():
        if rows is not None and name not in rows.names:
            raise SpecError(f"{option}= names {name!r}, which is not a column of the schema: {', '.join(rows.names)}")


def _check_columns(target: LakehouseTarget, rule: MergeRule, schema: pa.Schema) -> None:
    for option, name in rule.compared_columns():
        if name in schema.names:
            if schema.field(name).type.num_fields:
                column = f"{option}= names {name!r} of type {schema.field(name).type}"
                raise SpecError(f"{column}, but a merge cannot compare lists, maps or structs")
        elif option == "on" or target.schema_mode is None:
            message = f"{option}= names {name!r}, which is not a column of {target.address}: {', '.join(schema.names)}"
            if option == "sequence_by":
                message += '; schema_mode="merge" adds a new one'
            raise SpecError(message)


def combine_footprints(files: Iterable[bytes]) -> Footprint:
    """Combine the content of the tasks' files, in which each line is a Footprint. Raises CorruptData."""
    keys = None
    replaced = []
    unchanged = []
    for data in files:
        try:
            footprints = msgspec.json.Decoder(Footprint).decode_lines(data)
        except msgspec.MsgspecError as error:
            raise CorruptData(f"the list of the files that a merge replaces is damaged: {error}") from error
        for footprint in footprints:
            replaced += footprint.replaced
            unchanged += footprint.unchanged
            # Only one task reports the keys.
            if footprint.keys is not None:
                keys = footprint.keys
    return Footprint(keys, replaced, unchanged)


def check_merge(target: LakehouseTarget, footprint: Footprint, snapshot: TableSnapshot) -> None:
    """Raise SpecError if another writer may have changed the result of a merge since its submission."""
    if target.mode != "merge" or footprint.keys is None or snapshot.version == target.merged_version:
        return
    assert target.merge is not None
    from jobrunner.lakehouse.format.merging import table_files

    with table_errors("look for the changes of other writers in", target.address):
        old_deletions = _deletions_at_submission(target)
        current_files = table_files(snapshot, target.merge.on)
    new_deletions = {file.url: _deletions_of(file) for file in current_files.scan.files}
    message_suffix = "while the job ran, and merging would lose that change: run the job again"
    # If another writer has deleted rows from a file that we replace, our copy would bring them back. A file that we
    # keep matters too: a new row was dropped in favor of a row in that file, which may now be gone.
    for url in (*footprint.replaced, *footprint.unchanged):
        if new_deletions.get(url) != old_deletions[url]:
            raise SpecError(f"another writer changed rows of {target.address} in {shown_url(url)} {message_suffix}")
    # The tasks never searched a file that was added since. If it holds one of our keys, the table would get it twice.
    for number in current_files.candidates(footprint.keys):
        url = current_files.scan.files[number].url
        if old_deletions.get(url) != new_deletions[url]:
            raise SpecError(
                f"another writer added {shown_url(url)} to {target.address} while the job ran, and its rows may have "
                "the same keys: run the job again"
            )


def _deletions_at_submission(target: LakehouseTarget) -> dict[str, _Deletions]:
    if target.merged_version is None or target.merged_version < 0:
        return {}
    scan = as_parquet(load_snapshot(target.address, target.merged_version)).scan()
    return {file.url: _deletions_of(file) for file in scan.files}


def _deletions_of(file: ScanFile) -> _Deletions:
    equality_deletes = (url for deletes in file.equality_deletes for url in deletes.urls)
    return file.deletion_vector, {*file.position_deletes, *equality_deletes}
