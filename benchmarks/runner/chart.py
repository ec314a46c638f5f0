"""The chart of the speed of nine workloads. It is plain SVG, so that the same records give the same bytes anywhere."""

from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from benchmarks.runner.records import Record


class Panel(NamedTuple):
    title: str
    benchmark: str
    row: str


PANELS = (
    Panel("Word count in Python", "wordcount", "python"),
    Panel("Sessions of each user", "everyday", "sessions"),
    Panel("Sort", "sort", "sort"),
    Panel("Sales by day, from CSV", "everyday", "daily-sales"),
    Panel("Python on a column", "tpch", "comments"),
    Panel("TPC-H query 3", "tpch", "q3"),
    Panel("Small Parquet files on S3", "s3", "small-parquet"),
    Panel("Small JSON files on S3", "s3", "small-json"),
    Panel("Writing 365 partitions to S3", "s3", "partitioned-write"),
)

_COLUMNS = 3
_MARGIN = 12
_PANEL_WIDTH = 290
_LABEL_WIDTH = 88
_BAR_WIDTH_MAX = 135
_LINE_HEIGHT = 20
_BLUE = "#2f6fba"
_GRAY = "#a9b0b8"


def draw_chart(records: dict[str, Record]) -> str:
    panels = [panel for panel in PANELS if panel.benchmark in records]
    elements = ['<rect width="100%" height="100%" fill="white"/>']
    top = 2 * _MARGIN
    for start in range(0, len(panels), _COLUMNS):
        bars = 0
        for column, panel in enumerate(panels[start : start + _COLUMNS]):
            record = records[panel.benchmark]
            elements.append(f'<g transform="translate({_MARGIN + column * _PANEL_WIDTH} {top})">')
            elements.extend(_draw_panel(panel, record))
            elements.append("</g>")
            bars = max(bars, len(record.samples[panel.row]))
        top += (bars + 3) * _LINE_HEIGHT
    elements.append(f'<text x="{_MARGIN}" y="{top}" fill="#555">From process start to exit. Shorter is better.</text>')
    size = f'width="{_MARGIN + _COLUMNS * _PANEL_WIDTH}" height="{top + _MARGIN}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
    return "\n".join([head, *elements, "</svg>\n"])


def _draw_panel(panel: Panel, record: Record) -> Iterator[str]:
    seconds = {side: median(values) for side, values in record.samples[panel.row].items()}
    yield f'<text font-weight="bold">{panel.title}</text>'
    yield f'<text y="16" fill="#555">{record.size:,} {record.unit}, {record.machine.cpus} CPUs</text>'
    for line, side in enumerate(sorted(seconds, key=seconds.get), start=2):
        baseline = line * _LINE_HEIGHT
        width = round(_BAR_WIDTH_MAX * seconds[side] / max(seconds.values()))
        color = _BLUE if side == "jobrunner" else _GRAY
        yield f'<text y="{baseline}">{side}</text>'
        yield f'<rect x="{_LABEL_WIDTH}" y="{baseline - 12}" width="{width}" height="15" fill="{color}"/>'
        yield f'<text x="{_LABEL_WIDTH + width + 4}" y="{baseline}">{seconds[side]:.1f} s</text>'
