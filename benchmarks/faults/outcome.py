"""What a reader sees in an output, and what a fault has cost."""

from pathlib import Path
from typing import NamedTuple

from benchmarks.runner.definition import Figures


class View(NamedTuple):
    """The rows that a reader gets, as percentages of a complete output. Old rows have negative ids."""

    old: float = 0
    new: float = 0
    duplicated: float = 0
    unreadable: float = 0  # 100 if the reader raises.


OLD_OUTPUT = View(old=100)
NEW_OUTPUT = View(new=100)
NO_OUTPUT = View()


class Outcome(NamedTuple):
    after_fault: View
    at_end: View  # After the second run, if one was needed.
    repeated: float  # The percentage of the calls before the fault that were made again.

    def figures(self, fault: str) -> Figures:
        figures = {f"{fault}: repeated calls, %": self.repeated}
        for moment, view in (("after the fault", self.after_fault), ("at the end", self.at_end)):
            figures |= {f"{fault}: {kind} rows {moment}, %": share for kind, share in view._asdict().items()}
        return figures

    @classmethod
    def from_figures(cls, figures: Figures, fault: str) -> "Outcome":
        def view(moment: str) -> View:
            return View(*(figures[f"{fault}: {kind} rows {moment}, %"] for kind in View._fields))

        return cls(view("after the fault"), view("at the end"), figures[f"{fault}: repeated calls, %"])


def read_view(output: Path, *, rows: int, is_delta: bool) -> View:
    """Read an output as another program would, without looking for a marker such as _SUCCESS."""
    import pyarrow as pa

    try:
        ids = _read_ids(output, is_delta=is_delta)
    except pa.ArrowInvalid, OSError:
        return View(unreadable=100)

    distinct_ids = set(ids)
    old_rows = sum(row_id < 0 for row_id in distinct_ids)
    new_rows = len(distinct_ids) - old_rows
    duplicates = len(ids) - len(distinct_ids)
    return View(old=100 * old_rows / rows, new=100 * new_rows / rows, duplicated=100 * duplicates / rows)


def _read_ids(output: Path, *, is_delta: bool) -> list[int]:
    import pyarrow.dataset
    from deltalake import DeltaTable

    if not output.exists() or (is_delta and not DeltaTable.is_deltatable(str(output))):
        return []
    files = DeltaTable(output).file_uris() if is_delta else output
    return pyarrow.dataset.dataset(files, format="parquet").to_table().to_pydict().get("id", [])
