"""The interface of a scan, and what its implementations share. See `factory.py`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from jobrunner.client.job import Input
from jobrunner.data.formats.inputs import ReadContext, TableSize, ignore_record
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import InputSection

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.dataset.expressions.tree import Expression

CONSTANT_BYTES = 32  # The size in memory that is assumed for a value that its file does not store.


class UnreadableSourceError(SpecError):
    """The columns of a source cannot be read. Without them its values have other types, so no job may run."""


class EmptySourceError(UnreadableSourceError):
    """A source has no columns because it has no rows. A job may run."""


class PrunedSource:
    """Some columns of a source, without some of the rows that its filters reject.

    input:              Gives batches with exactly these columns.
    read:               Yields those batches in this process.
    files:              The number of files that are read.
    stored_bytes:       Their size.
    skipped_files:      The number of other files, which the filters rule out.
    is_cheap_to_repeat: True if reading the input again costs less than storing its rows.
    """

    def __init__(
        self,
        input: Input,
        *,
        read: Callable[[], Iterator[pa.RecordBatch]],
        measure: Callable[[], TableSize | None],
        files: int = 0,
        stored_bytes: int = 0,
        skipped_files: int = 0,
        is_cheap_to_repeat: bool = False,
    ) -> None:
        self.input = input
        self.files = files
        self.stored_bytes = stored_bytes
        self.skipped_files = skipped_files
        self.is_cheap_to_repeat = is_cheap_to_repeat
        self.read = read
        self._measure = measure

    @property
    def rows(self) -> int | None:
        """An upper bound, or None. It is only for planning, since the input may change before the job runs."""
        if self._size is None:
            return None
        return self._size.rows

    @property
    def bytes(self) -> int | None:
        """A generous estimate of the size in memory, or None. Like `rows`, it is computed on first use."""
        if self._size is None:
            return None
        return self._size.bytes

    @cached_property
    def _size(self) -> TableSize | None:
        return self._measure()


class Scan:
    """A source with known columns. All of them are nullable, and the schema has no metadata."""

    schema: pa.Schema

    def narrow(self, columns: Sequence[str], filters: Sequence[Expression]) -> PrunedSource:
        """Return the input with these columns, in this order. It may lack rows for which some filter is not true."""
        raise NotImplementedError


def local_context(section: InputSection) -> ReadContext:
    """Return the context in which this process reads a source. Bad records that a job would skip are skipped."""
    skip_record = None
    if section.bad_records != "fail":
        skip_record = ignore_record
    return ReadContext(
        encoding=section.encoding, errors=section.errors, line_bytes_max=section.line_bytes_max, skip_record=skip_record
    )


def warn_of_absent(url: str, names: Sequence[str]) -> None:
    for name in names:
        logging.getLogger(__name__).warning("%s: the new files lack the column %r, so it is None", shown_url(url), name)


def refuse_other_columns(found: pa.Schema | None, planned: pa.Schema) -> None:
    """Raise SpecError unless the input of a run has the columns that its job was compiled for."""
    if found is not None and found.equals(planned):
        return
    difference = "no columns"
    if found is not None:
        new = [f"{field.name} ({field.type})" for field in found if field not in list(planned)]
        old = [f"{field.name} ({field.type})" for field in planned if field not in list(found)]
        difference = "the columns in another order"
        if new or old:
            difference = f"{', '.join(new[:5]) or 'no column'} in place of {', '.join(old[:5]) or 'none'}"
    raise SpecError(
        f"input: found {difference}, allowed: the columns that the dataset had when its job was made; "
        "make the job again from a dataset that reads this input"
    )
