"""Notebook display of a job's progress and of the first rows of its output."""

import sys
from collections.abc import Callable, Iterable
from html import escape

from jobrunner.commit.reader import open_output
from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobStatus
from jobrunner.support.errors import JobrunnerError

_ROWS = 20

# Longer values are truncated.
_CHARS_MAX = 200


def notebook_progress() -> Callable[[JobStatus], None] | None:
    """Return a callback that updates a progress display in the current cell, or None outside a notebook."""
    ipython = sys.modules.get("IPython")
    # A terminal has no kernel.
    if ipython is None or not hasattr(ipython.get_ipython(), "kernel"):
        return None
    display = ipython.display.display
    display_handle = None

    def show(status: JobStatus) -> None:
        nonlocal display_handle
        data = {"text/plain": progress_text(status), "text/html": progress_html(status)}
        if display_handle is None:
            display_handle = display(data, raw=True, display_id=True)
        else:
            display_handle.update(data, raw=True)

    return show


def progress_text(status: JobStatus) -> str:
    status = by_operation(status)
    stages = ", ".join(f"{stage.name} {stage.done}/{stage.tasks}" for stage in status.stages)
    return f"{status.name} {status.state.value}: {stages}"


def progress_html(status: JobStatus) -> str:
    status = by_operation(status)
    bars = "".join(
        f' {escape(stage.name)} <progress max="{stage.tasks}" value="{stage.done}"></progress>'
        f" {stage.done}/{stage.tasks}"
        for stage in status.stages
    )
    waiting = ""
    if status.waiting_for:
        waiting = f" waiting for {escape(status.waiting_for)}"
    return f'<div title="{escape(status.id)}">{escape(status.name)} <b>{status.state.value}</b>{bars}{waiting}</div>'


def output_html(status: JobStatus) -> str | None:
    """Return the first rows of a committed job's output as an HTML table, or None if the output cannot be read."""
    try:
        output = open_output(status.output)
        if output.job != status.id:
            return None
        table = output.arrow().head(_ROWS)
    except (JobrunnerError, OSError, ValueError):
        # Arrow's errors are ValueErrors.
        return None
    records = sum(part.records for part in output.parts)
    caption = f"{min(_ROWS, records)} of {records} rows in {status.output}"
    return table_html(table.column_names, zip(*table.to_pydict().values(), strict=True), caption)


def table_html(names: Iterable[object], rows: Iterable[Iterable[object]], caption: str) -> str:
    head = "".join(f"<th>{_cell(name)}</th>" for name in names)
    body = "".join(_row_html(row) for row in rows)
    return f"<p>{escape(caption)}</p><table><tr>{head}</tr>{body}</table>"


def _row_html(row: Iterable[object]) -> str:
    cells = "".join(f"<td>{_cell(value)}</td>" for value in row)
    return f"<tr>{cells}</tr>"


def _cell(value: object) -> str:
    text = value if isinstance(value, str) else repr(value)
    if len(text) > _CHARS_MAX:
        text = f"{text[:_CHARS_MAX]} ..."
    return escape(text)
