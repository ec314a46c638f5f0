"""The list of the sweep's entries, to which the other modules add.

Both sides run in a directory that has links to the files of data.py, and leave their result at `OUTPUT`.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

OUTPUT = "output"

Program = Callable[[], object]
Result = Literal["parquet", "sorted", "sample", "csv", "json", "lines", "delta", "iceberg", "sqlite", "arrow", "avro"]


class Entry(NamedTuple):
    """A task, done with jobrunner and without it.

    A program writes `OUTPUT` itself, or returns what the runner is to write there: a dataset or an Arrow table as
    Parquet, and any other value as a line. A peer that is text is a query for DuckDB, whose rows become Parquet.
    """

    ours: Program
    peer: Program | str
    covers: tuple[str, ...]  # The public names that it times.
    result: Result = "parquet"
    old_output: str | None = None  # A table in the data, which is copied to `OUTPUT` before the clock starts.


ENTRIES: dict[str, Entry] = {}  # By MODULE.NAME.

# The public names that have no entry, and why.
LEFT_OUT = {
    "explain": "runs no job",
    "schema": "runs no job",
    "to_job": "runs no job",
    "SequenceFile": "only Hadoop and Spark can read it, and the start of their JVM would hide our time",
}


def entry(
    peer: Program | str, *, covers: str = "", result: Result = "parquet", old_output: str | None = None
) -> Callable[[Program], Program]:
    """Add a function as an entry. It covers the public name that is its own, and those in `covers`."""

    def add(ours: Program) -> Program:
        names = (ours.__name__, *covers.split())
        module = ours.__module__.rpartition(".")[2]
        ENTRIES[f"{module}.{ours.__name__}"] = Entry(ours, peer, names, result, old_output)
        return ours

    return add
