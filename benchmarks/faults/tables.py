"""The outcomes of all systems as tables. A view is bold if it is neither the previous output nor the new one."""

from collections.abc import Sequence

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
    """Return what a killed driver costs, in plain words for the README."""
    rows = [["System", "The old output is", "Work done twice"]]
    for side in sides:
        outcomes = _outcomes(samples, side=side, fault="driver-late")
        fate = _alternatives([_fate_of_old_output(outcome.after_fault) for outcome in outcomes])
        rows.append([side, fate, _repeat_cell(samples, side=side, fault="driver-late")])
    return rows


def _fate_of_old_output(view: View) -> str:
    if view == OLD_OUTPUT:
        return "intact"
    if view == NEW_OUTPUT:
        return "replaced, as the job finished"
    if view.unreadable:
        return "unreadable"
    if view.old:
        return "mixed with new rows"
    return "gone, and the new one incomplete" if view.new else "gone"


def _outcomes(samples: Samples, *, side: str, fault: str) -> list[Outcome]:
    """Return the outcome of each round."""
    rounds = {
        label: values[side] for label, values in samples.items() if label.startswith(f"{fault}:") and side in values
    }
    return [
        Outcome.from_figures(dict(zip(rounds, figures, strict=True)), fault)
        for figures in zip(*rounds.values(), strict=True)
    ]


def _view_cell(samples: Samples, *, side: str, fault: str) -> str:
    previous_output = OLD_OUTPUT if FAULTS[fault].shuffles else NO_OUTPUT
    texts = []
    for outcome in _outcomes(samples, side=side, fault=fault):
        text = _describe(outcome.after_fault)
        texts.append(text if outcome.after_fault in (previous_output, NEW_OUTPUT) else f"**{text}**")
    return _alternatives(texts)


def _repeat_cell(samples: Samples, *, side: str, fault: str) -> str:
    texts = []
    for outcome in _outcomes(samples, side=side, fault=fault):
        text = f"{outcome.repeated:.0f}%"
        texts.append(text if outcome.at_end == NEW_OUTPUT else f"{text}, **and then {_describe(outcome.at_end)}**")
    return _alternatives(texts)


def _alternatives(texts: list[str]) -> str:
    """Show all results of the rounds, because a median would hide a rare loss."""
    # A side skips only the faults that it cannot have.
    return " or ".join(dict.fromkeys(texts)) or "no worker process"


def _describe(view: View) -> str:
    if view.unreadable:
        return "an error"
    parts = [_rows(kind, share) for kind, share in view._asdict().items() if share]
    return " + ".join(parts) or "nothing"


def _rows(kind: str, share: float) -> str:
    # Rounding must not hide a few wrong rows.
    return kind if share == 100 else f"{min(max(share, 1), 99):.0f}% {kind}"
