"""All that the runner knows about a *load*: a write whose input depends on what its output already has.

`lakehouse/loads/` implements the interface, and has the rules.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from jobrunner.support.spec.plan_values import InputFile, NewFiles, OnChanged


class ChosenInput(msgspec.Struct, frozen=True):
    """The part of an incremental source that a run reads. It is empty until the load has chosen."""

    on_changed: OnChanged = "fail"
    files: Sequence[InputFile] = ()

    def table_scans(self) -> dict[str, object]:
        """Return what to read of each table, by location."""
        return {}


class Load(Protocol):
    @property
    def failed_rows_return(self) -> bool:
        """True if the next run tries all failed records again."""
        ...

    def commit_data(self) -> NewFiles | None:
        """Return what the commit must record. The runner only carries it to the committer."""
        ...

    def commit_terms(self) -> object:
        """Return the conditions of the commit, which the output's committer checks and plans for."""
        ...

    def fingerprint_parts(self, output_format: object, merge_files: bytes, *, is_reduce: bool) -> Mapping[str, object]:
        """Return the values, by description, on which a stage's output depends because the job reads the output."""
        ...
