"""A table's description of one data file."""

from __future__ import annotations

import builtins
from typing import Any

import msgspec

from jobrunner.support.spec.plan_values import InputFile


class EqualityDeletes(msgspec.Struct, frozen=True):
    """Parquet files that list the keys of deleted rows."""

    encoded_keys: builtins.bytes  # The key columns, as in a `SnapshotScan`. The table may have dropped them.
    urls: tuple[str, ...]


class ScanFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A data file, with the partition values and deletions that the table's metadata records for it."""

    url: str
    bytes: int
    records: int  # The number of rows, including deleted rows, or 0 if the table does not record it.
    constants: dict[str, Any] = {}  # Delta's partition values by column, with dates and times as integers.
    deletion_vector: builtins.bytes = b""  # A compressed bitmap of deleted rows. It supersedes `position_deletes`.
    defaults: dict[str, Any] = {}  # Iceberg's partition values, which apply only if the file lacks the column.
    position_deletes: tuple[str, ...] = ()  # Iceberg: the URLs of files that list deleted rows.
    listed_as: str = ""  # This file's path as it appears in the `position_deletes` files.
    groups: tuple[int, ...] | None = None  # The row groups that remain after a filter. `bytes` is then their size.
    whole_bytes: int = 0  # The size of the whole file, if `groups` is set.
    equality_deletes: tuple[EqualityDeletes, ...] = ()

    @property
    def stored(self) -> InputFile:
        return InputFile(self.url, self.whole_bytes or self.bytes, -1)  # The whole file, with an unknown mtime.

    def may_share_partition(self, other: ScanFile) -> bool:
        other_values = other.defaults | other.constants
        own_values = self.defaults | self.constants
        return all(repr(other_values.get(name, value)) == repr(value) for name, value in own_values.items())
