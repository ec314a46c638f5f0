"""Notebook display of a job's progress and of the first rows of its output."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from decimal import Decimal
from html import escape
from urllib.parse import urlsplit

from jobrunner.commit.reader import open_output
from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobStatus, trial_warning_of
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.system.clock import parse_rfc3339, wall_ms

_ROWS = 20

# Longer values are truncated.
_CHARS_MAX = 200


def is_notebook() -> bool:
    return _is_jupyter() or _is_marimo()


def _is_jupyter() -> bool:
    ipython = sys.modules.get("IPython")
    # A terminal has no kernel.
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def _is_marimo() -> bool:
    marimo = sys.modules.get("marimo")
    return marimo is not None and marimo.running_in_notebook()


@contextmanager
def notebook_progress(ui_url: str) -> Iterator[Callable[[JobStatus], None] | None]:
    """Yield a callback that updates a progress display in the current cell, or None outside a notebook.

    `ui_url` is the start page of the cluster's web UI, or "" if a browser cannot open it directly.
    """
    if _is_jupyter():
        with _jupyter_progress(ui_url) as show:
            yield show
    elif _is_marimo():
        with sys.modules["marimo"].status.spinner() as spinner:
            yield lambda status: spinner.update(subtitle=_progress_html(status, ui_url))
    else:
        yield None


@contextmanager
def _jupyter_progress(ui_url: str) -> Iterator[Callable[[JobStatus], None]]:
    handle = sys.modules["IPython"].display.DisplayHandle()
    shown: dict[str, str] = {}

    def show(status: JobStatus) -> None:
        nonlocal shown
        data = {"text/plain": _progress_text(status), "text/html": _progress_html(status, ui_url)}
        if not shown:
            handle.display(data, raw=True)
        elif data != shown:
            handle.update(data, raw=True)
        shown = data

    try:
        yield show
    except KeyboardInterrupt:
        # The cell would otherwise go on saying that the job is running.
        if shown:
            final = {mime_type: f"Interrupted. The last status was: {text}" for mime_type, text in shown.items()}
            handle.update(final, raw=True)
        raise


def _progress_text(status: JobStatus) -> str:
    status = by_operation(status)
    stages = ", ".join(f"{stage.name} {stage.done}/{stage.tasks}" for stage in status.stages)
    return f"{status.name} {status.state.value}: {stages}; {_elapsed(status)} elapsed"


def _progress_html(status: JobStatus, ui_url: str) -> str:
    status = by_operation(status)
    link = "web UI: <code>jobrunner ui</code>"
    if ui_url:
        job_url = urlsplit(ui_url)._replace(query=f"job={status.id}").geturl()
        link = f'<a href="{escape(job_url)}" target="_blank"><u>web UI</u></a>'

    lines = [f"{escape(status.name)} <b>{status.state.value}</b>, {_elapsed(status)} elapsed, {link}"]
    for stage in status.stages:
        bar = f'<progress max="{stage.tasks}" value="{stage.done}"></progress>'
        lines.append(f"{bar} {stage.done}/{stage.tasks} {escape(stage.name)}")
    if status.waiting_for:
        lines.append(f"waiting for {escape(status.waiting_for)}")
    return f'<div title="{escape(status.id)}">{"<br>".join(lines)}</div>'


def _elapsed(status: JobStatus) -> timedelta:
    end_ms = parse_rfc3339(status.finished_at) if status.finished_at else wall_ms()
    elapsed_ms = max(0, end_ms - parse_rfc3339(status.submitted_at))
    return timedelta(seconds=elapsed_ms // 1000)


def output_html(status: JobStatus) -> str | None:
    """Return the first rows of a committed job's output as an HTML table, or None if the output cannot be read."""
    try:
        output = open_output(status.output)
        if output.job != status.id:
            return None
        table = output.arrow().head(_ROWS)
    except JobrunnerError, OSError, ValueError:
        # Arrow's errors are ValueErrors.
        return None
    records = sum(part.records for part in output.parts)
    caption = f"{min(_ROWS, records)} of {records} rows in {status.output}"
    if warning := trial_warning_of(status):
        caption += f" (a trial, {warning})"
    return table_html(table.column_names, zip(*table.to_pydict().values(), strict=True), caption)


def table_html(names: Iterable[object], rows: Iterable[Iterable[object]], caption: str) -> str:
    head = "".join(f"<th>{_cell(name)}</th>" for name in names)
    body = "".join(_row_html(row) for row in rows)
    return f"<p>{escape(caption)}</p><table><tr>{head}</tr>{body}</table>"


def _row_html(row: Iterable[object]) -> str:
    cells = "".join(f"<td>{_cell(value)}</td>" for value in row)
    return f"<tr>{cells}</tr>"


def _cell(value: object) -> str:
    text = f"{value:f}" if isinstance(value, Decimal) else str(value)
    if len(text) > _CHARS_MAX:
        text = f"{text[:_CHARS_MAX]} ..."
    return escape(text)
