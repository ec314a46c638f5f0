"""Where a job's rows come from. The guards of a write know nothing else about its input."""

from collections.abc import Iterable
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.table import TableAddress, TableSnapshot


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one or more inputs. It stays in the submitter.

    Attributes:
        identity: Names on which runs with the same `job_id` must agree.
        files: The paths, globs and URLs that the job reads, which its output must not overlap.
        tables: The tables that the job reads. A job that overwrites one requires it to stay unchanged.
        snapshots: The versions of tables that were read. Later versions count as the work of another writer.
        unknown_versions: The locations of tables that an earlier run has read, at a version that was not recorded.
        relations: For a database, its URL if that is known, and the SQL of the table or query.
    """

    identity: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    tables: "tuple[TableAddress, ...]" = ()
    snapshots: "tuple[TableSnapshot, ...]" = ()
    unknown_versions: tuple[str, ...] = ()
    relations: tuple[tuple[str | None, str], ...] = ()

    @classmethod
    def combined(cls, parts: Iterable["Provenance"]) -> "Provenance":
        """Return the description of all these inputs together."""
        by_field = zip(*map(msgspec.structs.astuple, [cls(), *parts]), strict=True)
        return cls(
            **{name: tuple(chain(*values)) for name, values in zip(cls.__struct_fields__, by_field, strict=True)}
        )
