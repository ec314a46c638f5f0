"""What a load asks of its commit. The committers of tables and of databases share it."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from jobrunner.commit.committer import OutputRequest
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.scan import SnapshotScan


class Replacement(msgspec.Struct, frozen=True):
    """The work of `on_changed="replace"`: to delete the rows that have one of the paths."""

    column: str
    paths: tuple[str, ...]  # Those of all files that the job reads.
    scan: "SnapshotScan | None" = None  # The data files that may hold such rows, if there are any.
    version: int | None = None  # The version of the table that has those files.

    def for_tasks(self) -> bytes:
        """Encode the paths for the plan. In an operator, a further file would stop `resume` from reusing any task."""
        return msgspec.msgpack.encode(self.paths)


class LoadTerms(msgspec.Struct, frozen=True):
    new_key: tuple[str, ...] = ()  # Columns in which no appended row may equal a row that the table has by then.
    replacement: Replacement | None = None


def terms_of(request: OutputRequest) -> LoadTerms:
    return request.load_terms if isinstance(request.load_terms, LoadTerms) else LoadTerms()


def key_conflict(table: object, key: Mapping[str, object]) -> SpecError:
    """Return the error for an append that violates `LoadTerms.new_key`."""
    return SpecError(
        f"{table} has the key {dict(key)!r:.200}, which skip_existing() took for new, so another writer may have added "
        'it meanwhile; run the job again, or use mode="merge". If there is no other writer, a later step or the '
        "column's type changes the key: give it its stored value before skip_existing()"
    )
