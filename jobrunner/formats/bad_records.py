"""Tracking of skipped records: those that cannot be parsed, and those on which the map function raised.

reader, map function ──► BadRecords ──► counters, attempt log, and `rows` if the job keeps them
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from jobrunner.errors import Fatal
from jobrunner.formats.encoding import escape_surrogates, open_text
from jobrunner.formats.outputs import OutputFormat, RowWriter
from jobrunner.formats.textual.lines import BLOCK_BYTES, SKIPPED_CHARS_MAX, LineFormat
from jobrunner.ids import RecordPosition
from jobrunner.spec.file_counts import BAD_RECORDS, KEPT, count_file
from jobrunner.spec.plan_values import BadRecordPolicy, InputPlan
from jobrunner.storage.filesystem import open_input, read_exactly
from jobrunner.storage.urls import shown_url

if TYPE_CHECKING:
    import pyarrow as pa

_LOGGED_MAX = 10  # Bad records logged per attempt.
_NUMBERED_BYTES_MAX = 1 << 32  # Line numbers require a scan from the start, so they are omitted past this offset.


class _KeptRecord(msgspec.Struct, frozen=True):
    position: RecordPosition
    plan: InputPlan
    reason: str
    record: object


class BadRecords:
    """The bad records of one attempt. `plan` applies to the current file. The first few are logged unless `quiet`."""

    def __init__(self, plan: InputPlan, *, quiet: bool = False) -> None:
        self.plan = plan
        self._quiet = quiet
        self.counters: dict[str, int] = {}
        self.by_file: dict[str, int] = {}
        self._kept: list[_KeptRecord] = []
        self._count = 0

    def unread(self, position: RecordPosition, text: str, reason: str) -> None:
        """Add a record that cannot be parsed. Raises Fatal if there are too many bad records."""
        self._add(position, reason, text, self.plan.bad_records)

    def unmapped(self, position: RecordPosition | None, record: object, reason: str) -> None:
        """Add a record on which the map function raised. Raises Fatal if there are too many bad records."""
        self._add(position, reason, record, self.plan.on_error)

    def _add(self, position: RecordPosition | None, reason: str, record: object, policy: BadRecordPolicy) -> None:
        self._count += 1
        url = "no file"
        if position:
            url = shown_url(position.url)
        self.counters[BAD_RECORDS] = self._count
        count_file(self.by_file, url, 1)
        where = _describe_position(position)
        if self._count <= _LOGGED_MAX and not self._quiet:
            print(f"skipped: {where}: {reason}", file=sys.stderr)
        if self._count > self.plan.bad_records_max:
            most = f"more than input.bad_records_max = {self.plan.bad_records_max} bad records"
            raise Fatal(f"{most}; the last one is {where}: {reason}")
        if policy == "keep" and position:
            self._kept.append(_KeptRecord(position, self.plan, reason, record))
            self.counters[KEPT] = len(self._kept)

    def rows(self) -> list[dict[str, str]]:
        """Return the kept records as rows for KeptRecordFormat, ordered by file and position."""
        rows = []
        self._kept.sort(key=lambda one: (one.position.url, one.position.offset))
        for url, group in groupby(self._kept, key=lambda one: one.position.url):
            kept = list(group)
            offsets = [one.position.offset for one in kept]
            lines = line_numbers(url, kept[0].plan.format, offsets, encoding=kept[0].plan.encoding)
            for one, line in zip(kept, lines, strict=True):
                rows.append({"json": _as_json(one, line)})
        return rows


class KeptRecordFormat(OutputFormat):
    """The format of the reserved output. Its rows are JSON already, because no bad record may fail to be written."""

    extension = ".jsonl"

    def open_rows(self, stream: BinaryIO, schema: "pa.Schema") -> RowWriter:
        return _KeptRecordWriter(stream)


class _KeptRecordWriter(RowWriter):
    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write(self, row: dict[str, str]) -> None:
        self._stream.write(row["json"].encode() + b"\n")


def _describe_position(position: RecordPosition | None) -> str:
    if not position:
        return "a record without a source file"
    if position.offset < 0:
        return f"a record of {shown_url(position.url)}"
    return f"the record at {shown_url(position.url)}, byte {position.offset}"


def _as_json(kept: _KeptRecord, line: int | None) -> str:
    """Encode a record as one line of JSON. A record that is not JSON-serializable is replaced by its repr."""
    offset = kept.position.offset
    entry = {
        "file": escape_surrogates(shown_url(kept.position.url)),
        "byte": offset if offset >= 0 else None,
        "line": line,
        "reason": escape_surrogates(kept.reason),
        "record": kept.record,
    }
    with suppress(TypeError, ValueError, RecursionError):  # Lone surrogates raise ValueError.
        text = msgspec.json.encode(entry, enc_hook=repr).decode()
        if len(text) <= SKIPPED_CHARS_MAX:
            return text
    if isinstance(kept.record, str):
        shown = kept.record
    else:
        shown = repr(kept.record)
    entry["record"] = escape_surrogates(shown[:SKIPPED_CHARS_MAX])
    if len(shown) > SKIPPED_CHARS_MAX:
        entry["is_cut"] = True
    return msgspec.json.encode(entry).decode()


def line_numbers(url: str, format: object, offsets: Iterable[int], *, encoding: str) -> Iterator[int | None]:
    """Yield the 1-based number of the line that starts at each offset. `offsets` must be ascending.

    Yields None if the format is not line-based or the offset is too large.
    """
    if not isinstance(format, LineFormat):
        yield from (None for _ in offsets)
        return
    with open_input(url) as file:
        text = open_text(file, url, encoding=format.encoding or encoding)
        position = text.first
        line = 1
        data = text.ahead
        before = b""
        for offset in offsets:
            if not 0 <= offset <= _NUMBERED_BYTES_MAX:
                yield None
                continue
            while position < offset:
                data = data or read_exactly(text.file, BLOCK_BYTES)
                some = data[: offset - position]
                data = data[offset - position :]
                if not some:
                    break  # The file was truncated; its reader will report that.
                line += format.count_line_ends(some, before)
                position += len(some)
                before = some[-1:]
            yield line
