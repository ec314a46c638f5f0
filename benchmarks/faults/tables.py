"""The outcomes of all systems as tables. A view is bold if it is neither the previous output nor the new one."""

from collections.abc import Sequence
from statistics import median_high

from benchmarks.faults.job import FAULTS
from benchmarks.faults.outcome import NEW_OUTPUT, NO_OUTPUT, OLD_OUTPUT, Outcome, View
from benchmarks.runner.definition import Samples, Table


def full_tables(samples: Samples, sides: Sequence[str]) -> list[Table]:
    faults = [name for name in FAULTS if any(label.startswith(f"{name}:") for label in samples)]
    titles = [FAULTS[name].title for name in faults]
    views = [["A reader sees", *titles]]
    repeats = [["Calls repeated", *titles]]
    for side in sides:
        views.append([side, *(_view_cell(samples, side=side, fault=fault) for fault in faults)])
        repeats.append([side, *(_repeat_cell(samples, side=side, fault=fault) for fault in faults)])
    return [views, repeats]


def short_table(samples: Samples, sides: Sequence[str]) -> Table:
    """Return what a killed driver costs, for the README."""
    rows = [["System", "A reader sees", "Work repeated", "The same, without a shuffle"]]
    for side in sides:
        view = _view_cell(samples, side=side, fault="driver-late")
        repeats = [_repeat_cell(samples, side=side, fault=fault) for fault in ("driver-late", "map-only")]
        rows.append([side, view, *repeats])
    return rows


def _outcome(samples: Samples, *, side: str, fault: str) -> Outcome | None:
    figures = {
        label: median_high(values[side])
        for label, values in samples.items()
        if label.startswith(f"{fault}:") and side in values
    }
    return Outcome.from_figures(figures, fault) if figures else None


def _view_cell(samples: Samples, *, side: str, fault: str) -> str:
    outcome = _outcome(samples, side=side, fault=fault)
    if outcome is None:
        return ""
    previous_output = OLD_OUTPUT if FAULTS[fault].shuffles else NO_OUTPUT
    text = _describe(outcome.after_fault)
    return text if outcome.after_fault in (previous_output, NEW_OUTPUT) else f"**{text}**"


def _repeat_cell(samples: Samples, *, side: str, fault: str) -> str:
    outcome = _outcome(samples, side=side, fault=fault)
    if outcome is None:
        return ""
    text = f"{outcome.repeated:.0f}%"
    return text if outcome.at_end == NEW_OUTPUT else f"{text}, **and then {_describe(outcome.at_end)}**"


def _describe(view: View) -> str:
    if view.unreadable:
        return "an error"
    parts = [_rows(kind, share) for kind, share in view._asdict().items() if share]
    return " + ".join(parts) or "nothing"


def _rows(kind: str, share: float) -> str:
    # Rounding must not hide a few wrong rows.
    return kind if share == 100 else f"{min(max(share, 1), 99):.0f}% {kind}"
