"""What a load asks of its commit. The committers of tables and of databases share it."""

from collections.abc import Mapping

import msgspec

from jobrunner.commit.committer import OutputRequest
from jobrunner.support.errors import SpecError


class LoadTerms(msgspec.Struct, frozen=True):
    new_key: tuple[str, ...] = ()  # Columns in which no appended row may equal a row that the table has by then.


def terms_of(request: OutputRequest) -> LoadTerms:
    return request.load_terms if isinstance(request.load_terms, LoadTerms) else LoadTerms()


def key_conflict(table: object, key: Mapping[str, object]) -> SpecError:
    """Return the error for an append that violates `LoadTerms.new_key`."""
    return SpecError(
        f"{table} has the key {dict(key)!r:.200}, which skip_existing() took for new, so another writer may have added "
        'it meanwhile; run the job again, or use mode="merge". If there is no other writer, a later step or the '
        "column's type changes the key: give it its stored value before skip_existing()"
    )
