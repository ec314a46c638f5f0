"""Where a job's rows come from. The guards of a write know nothing else about its input."""

from collections.abc import Iterable
from itertools import chain
from typing import Protocol

import msgspec


class TableVersion(Protocol):
    """The part of a `TableSnapshot` that identifies it."""

    location: str
    version: int


class VersionedTable(Protocol):
    def latest(self) -> TableVersion | None:
        """Return None if the table does not exist. Raises SpecError."""

    def location(self) -> str:
        """Return where the table is stored, without a request if its name tells. Raises SpecError."""


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one or more inputs. It stays in the submitter.

    Attributes:
        identity: Names on which runs with the same `job_id` must agree.
        files: The paths, globs and URLs that the job reads, which its output must not overlap.
        tables: The tables that the job reads. A job that overwrites one requires it to stay unchanged.
        snapshots: The versions of tables that were read. Later versions count as the work of another writer.
        unknown_versions: The locations of tables that an earlier run has read, at a version that was not recorded.
        missing_tables: The tables of `skip_existing` that did not exist when an earlier job looked for them.
        relations: For a database, its URL if that is known, and the SQL of the table or query.
        owners: The objects whose deletion deletes temporary files that the job reads.
        earlier_files: The `files` of the jobs that have stored the input with `materialize`.
        values: The rest on which runs with the same `job_id` must agree, such as the items of each source.
    """

    identity: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    tables: tuple[VersionedTable, ...] = ()
    snapshots: tuple[TableVersion, ...] = ()
    unknown_versions: tuple[str, ...] = ()
    missing_tables: tuple[VersionedTable, ...] = ()
    relations: tuple[tuple[str | None, str], ...] = ()
    owners: tuple[object, ...] = ()
    earlier_files: tuple[str, ...] = ()
    values: tuple[Iterable[object], ...] = ()

    def latest_versions(self) -> list[TableVersion]:
        """Return the current versions of those `tables` that exist. Raises SpecError."""
        return [version for table in self.tables if (version := table.latest())]

    @classmethod
    def combined(cls, parts: Iterable["Provenance"]) -> "Provenance":
        """Return the description of all these inputs together."""
        by_field = zip(*map(msgspec.structs.astuple, [cls(), *parts]), strict=True)
        return cls(
            **{name: tuple(chain(*values)) for name, values in zip(cls.__struct_fields__, by_field, strict=True)}
        )
