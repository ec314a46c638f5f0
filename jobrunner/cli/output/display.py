"""Display of job progress and results.

Results go to stdout. Progress and anything printed by the job's functions go to stderr.
"""

import contextlib
import glob
import sys
from itertools import groupby

from jobrunner.cli.output.stdio import redirect_to_devnull, unescaped_stderr
from jobrunner.client.launch.progress_bars import LiveDisplay, can_draw
from jobrunner.client.launch.progress_lines import PlainDisplay
from jobrunner.data.formats.outputs import OutputFormat, part_sink
from jobrunner.support.errors import JobrunnerError, SpecError


def make_display() -> "contextlib.AbstractContextManager[LiveDisplay | PlainDisplay]":
    """Return a display of a job's progress on stderr. Leaving the context restores the terminal."""
    if can_draw():
        return LiveDisplay(unescaped_stderr())
    return contextlib.nullcontext(PlainDisplay(sys.stderr))


def reading_hint(url: str, format: OutputFormat) -> str:
    """Return an expression that reads the main output at `url` with another program, or ""."""
    # The glob excludes _SUCCESS.
    if not (hint := part_sink(format).reading_hint(f"{glob.escape(url)}/part-*", has_rows=False)):
        return ""
    from jobrunner.commit.reader import manifest_of, open_output

    try:
        output = open_output(url)
    except JobrunnerError:
        # The output may be readable only from the workers.
        return hint
    parts = glob.escape(url)
    if len(manifest_of(output).outputs) > 1:
        parts += "/main"
    parts += "/*" * len(format.partitioning()) + "/part-*"
    return part_sink(format).reading_hint(parts, has_rows=output.columns is not None)


def print_result(url: str, format: OutputFormat) -> None:
    """Print an output to stdout: rows as JSON lines, other binary records as text. Stop silently on a broken pipe."""
    from jobrunner.commit.reader import open_output
    from jobrunner.data.formats.textual.text import TextWriter, encode_text, format_text

    output = open_output(url, format=format)
    stdout = sys.stdout.buffer
    try:
        records = None
        # The format cannot read its own parts.
        with contextlib.suppress(SpecError):
            # Rows can be printed without decoding if each line names all of its columns, as in unpartitioned JSONL.
            sink = part_sink(format)
            is_json = not sink.writes_rows() or not (sink.shares_schema or format.partitioning())
            is_printable = format.is_text and (output.columns is None or is_json)
            if not is_printable:
                records = iter(output)

        if records is None:
            stdout.writelines(block for part in output.parts for block in output.blocks(part))
        for is_pair, group in groupby(records or (), lambda record: isinstance(record, tuple) and len(record) == 2):
            if is_pair:
                TextWriter(stdout).write_pairs(group)
            else:
                stdout.writelines(encode_text(f"{format_text(record)}\n") for record in group)
        stdout.flush()
    except BrokenPipeError:
        redirect_to_devnull(sys.stdout)
