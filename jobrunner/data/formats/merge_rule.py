"""The options of the mode "merge", which Delta, Iceberg and databases share."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.support.errors import SpecError
from jobrunner.support.spelling import option, output_format_option


class MergeRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    on: tuple[str, ...]  # The key columns.
    sequence_by: str | None = None  # Among the rows of one key, the row with the greatest value in this column wins.
    delete_if: str | None = None  # A boolean column that marks the keys to delete. It is not stored.

    def check(self, *, mode: str) -> None:
        """Raise SpecError unless these options are valid in this mode."""
        non_keys = [column for column in (self.sequence_by, self.delete_if) if column is not None]
        merge_mode = option("mode", "merge")
        if mode != "merge":
            if self.on or non_keys:
                raise SpecError(f"on=, sequence_by= and delete_if= are for merging; pass {merge_mode}")
            return
        if not self.on:
            raise SpecError(f"{merge_mode} needs the key columns, as in {output_format_option('on', 'id')}")
        if not all(isinstance(column, str) and column for column in non_keys):
            raise SpecError(f"sequence_by= and delete_if= must each name one column, but they are {non_keys}")
        if len({*self.on, *non_keys}) < len(self.on) + len(non_keys):
            names = [*self.on, *non_keys]
            raise SpecError(f"on=, sequence_by= and delete_if= must name different columns, not {names}")

    def compared_columns(self) -> Iterator[tuple[str, str]]:
        """Yield (option, column) for each column whose values a merge compares."""
        for name in self.on:
            yield "on", name
        if self.sequence_by is not None:
            yield "sequence_by", self.sequence_by

    def named_columns(self) -> Iterator[tuple[str, str]]:
        """Like `compared_columns`, but include `delete_if`."""
        yield from self.compared_columns()
        if self.delete_if is not None:
            yield "delete_if", self.delete_if

    def stored_schema(self, row_schema: pa.Schema) -> pa.Schema:
        return pa.schema([field for field in row_schema if field.name != self.delete_if])
