"""Internal counters that belong to one stage: its rows and bytes, and its suspicions.

A suspicion is a mistake that no single task can prove, such as a field name that none of its records has. Any task may
raise it. A task of the same stage may refute it, and so may one of a parallel stage, such as another branch of a union.
Once all these stages are complete, a suspicion that stands fails the job.
"""

from collections.abc import Container, Iterable, Mapping

import msgspec

_TOTALS = "jobrunner.stage."
_SUSPECTED = "jobrunner.suspected."
_REFUTED = "jobrunner.refuted."
_DETAIL = "\n"
_DETAILED_TASKS = 4  # Details may differ between tasks, and the number of counters is limited.


class StageTotals(msgspec.Struct, frozen=True):
    """What the finished tasks of a stage have written, after combining, and what they have read of the job's input."""

    rows: int = 0
    bytes: int = 0
    input_rows: int = 0
    input_bytes: int = 0

    def __str__(self) -> str:
        written = f"wrote {_size(self.rows, self.bytes)}"
        if self.input_rows:
            return f"read {_size(self.input_rows, self.input_bytes)}; {written}"
        return written


def _size(rows: int, size: int) -> str:
    return f"{rows} row{'s' * (rows != 1)}, {size} bytes"


def total_counters(stage: str, counters: Mapping[str, int], *, rows: int, bytes: int) -> dict[str, int]:
    """Return the counters that add a finished task to the totals of its stage. `counters` are the task's own."""
    totals = StageTotals(rows, bytes, counters.get("input.records", 0), counters.get("input.bytes", 0))
    return {f"{_TOTALS}{stage}.{name}": count for name, count in msgspec.structs.asdict(totals).items() if count}


def stage_totals(stage: str, counters: Mapping[str, int]) -> StageTotals:
    """Return the totals of a stage, given the job's counters."""
    return StageTotals(*(counters.get(f"{_TOTALS}{stage}.{name}", 0) for name in StageTotals.__struct_fields__))


def suspicion_counter(stage: str, partition: int, message: str, detail: str = "") -> str:
    """Return the name of the counter that raises a suspicion. `detail` is appended to the error message."""
    return f"{_SUSPECTED}{stage}/{message}{_DETAIL}{detail if partition < _DETAILED_TASKS else ''}"


def refutation_counter(stage: str, message: str) -> str:
    """Return the name of the counter that refutes the suspicion with this message."""
    return f"{_REFUTED}{stage}/{message}"


def confirmed_suspicion(
    parents: Mapping[str, Iterable[str]], complete: Container[str], counters: Mapping[str, int]
) -> tuple[str, str] | None:
    """Return a stage and the error message for a suspicion that can no longer be refuted, if there is one.

    `parents` has the sources of each stage's edges, in topological order.
    """
    raised = sorted((name for name in counters if name.startswith(_SUSPECTED)), reverse=True)  # Details come first.
    ancestors: dict[str, set[str]] = {}
    for stage, sources in parents.items() if raised else ():
        ancestors[stage] = {one for source in sources for one in (source, *ancestors[source])}
    for name in raised:
        stage, _, text = name.removeprefix(_SUSPECTED).partition("/")
        message, _, detail = text.rpartition(_DETAIL)
        parallel = [one for one in parents if one not in ancestors.get(stage, ()) and stage not in ancestors[one]]
        if all(one in complete and refutation_counter(one, message) not in counters for one in parallel):
            return stage, message + detail
    return None
