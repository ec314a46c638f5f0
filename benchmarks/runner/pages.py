"""Tables of records, for the terminal and for the pages that publish them."""

import re
from pathlib import Path
from statistics import geometric_mean, median

from benchmarks.faults.tables import short_table
from benchmarks.runner.catalog import benchmark_named
from benchmarks.runner.chart import draw_chart
from benchmarks.runner.definition import ROOT, Table
from benchmarks.runner.records import Record, load_records

PAGE = ROOT / "benchmarks/README.md"
CHART = ROOT / "docs/_images/speed.svg"
TABLE = re.compile(r"<!-- record: (?P<name>[\w-]+) -->\n.*?<!-- end -->", re.DOTALL)
README = ROOT / "README.md"
_SUMMARY = re.compile(r"(?<=<!-- summary: faults -->\n).*?(?=<!-- end -->)", re.DOTALL)

# A shorter table needs no summary.
_MEAN_ROWS_MIN = 6


def generated_files() -> dict[Path, str]:
    """Return the text that the pages and the chart must have, according to the records."""
    records = load_records()

    def table(match: re.Match[str]) -> str:
        name = match["name"]
        rows_max = benchmark_named(name).published_rows
        text = report(name, records[name], rows_max) if name in records else "Not recorded yet."
        return f"<!-- record: {name} -->\n\n{text}\n\n<!-- end -->"

    files = {PAGE: TABLE.sub(table, PAGE.read_text())}
    files[CHART] = draw_chart(records)
    if "faults" in records:
        files[README] = _SUMMARY.sub(f"\n{_summary(records['faults'])}\n\n", README.read_text())
    return files


def _summary(record: Record) -> str:
    header, *rows = short_table(record.samples, list(record.sides))
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def report(name: str, record: Record, rows_max: int | None = None) -> str:
    """Return a record as Markdown tables of at most `rows_max` rows, with a caption."""
    tabulate = benchmark_named(name).tabulate
    tables = tabulate(record.samples, list(record.sides)) if tabulate else [_medians_and_ratios(record)]
    tables = [[header, *rows[:rows_max]] for header, *rows in tables]
    rounds = f"{record.rounds} rounds" if tabulate else f"medians of {record.rounds} rounds"
    caption = _caption(name, record, "one round" if record.rounds == 1 else rounds)
    return "\n\n".join([*map(_aligned, tables), caption])


def _medians_and_ratios(record: Record) -> Table:
    rows = [[f"{record.size:,} {record.unit}", *record.sides]]
    for label in record.samples:
        rows.append([label, *(_cell(record, label=label, side=side) for side in record.sides)])
    _, *others = record.sides
    if others and len(record.samples) >= _MEAN_ROWS_MIN:
        rows.append(["Geometric mean", "", *(_mean_ratio(record, side) for side in others)])
    return rows


def _ratio(record: Record, *, label: str, side: str) -> float | None:
    """Return the first side's median divided by that of another side, if that side has one."""
    ours = next(iter(record.sides))
    row = record.samples[label]
    if side == ours or side not in row or median(row[side]) <= 0:
        return None
    return median(row[ours]) / median(row[side])


def _cell(record: Record, *, label: str, side: str) -> str:
    row = record.samples[label]
    if side not in row:
        return ""
    value = median(row[side])
    text = f"{value:,.0f}" if value >= 99.95 or value == 0 else f"{value:#.3g}"
    if len(row) > 1 and value == min(map(median, row.values())):
        text = f"**{text}**"
    if len(row[side]) < record.rounds:
        text += "†"
    if ratio := _ratio(record, label=label, side=side):
        text += f" ({ratio:.2f}×)"
    return text


def _mean_ratio(record: Record, side: str) -> str:
    # Peaks must not dilute the times.
    labels = [label for label in record.samples if not label.endswith(", GB")]
    ratios = [_ratio(record, label=label, side=side) for label in labels]
    known = [ratio for ratio in ratios if ratio and ratio > 0]
    return f"({geometric_mean(known):.2f}×)" if known else ""


def _aligned(rows: Table) -> str:
    label_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    rule = ["-" * label_width, *(":".rjust(width, "-") for width in widths)]
    lines = []
    for label, *cells in (rows[0], rule, *rows[1:]):
        padded = [label.ljust(label_width), *map(str.rjust, cells, widths)]
        lines.append(f"| {' | '.join(padded)} |")
    return "\n".join(lines)


def _caption(name: str, record: Record, rounds: str) -> str:
    machine = record.machine
    hardware = f"{machine.cpus} CPUs ({machine.processor}) and {machine.memory_gib} GiB"
    python_version = machine.python.rpartition(".")[0]
    return f"`python -m benchmarks run {name}`: {rounds}, with Python {python_version} on {hardware}."
