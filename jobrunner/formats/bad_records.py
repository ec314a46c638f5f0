"""Bad records, which a job leaves out: those that cannot be read, and those for which the map function has failed.

reader, map function ──► BadRecords ──► counters, log of the attempt, and `lines` if the job keeps them
"""

import sys
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

import msgspec

from jobrunner.errors import Fatal
from jobrunner.formats.encoding import escape_surrogates, open_text
from jobrunner.formats.lines import BLOCK_BYTES, SKIPPED_CHARS_MAX
from jobrunner.ids import RecordPosition
from jobrunner.spec.file_counts import BAD_RECORDS, KEPT
from jobrunner.spec.formats import Csv, InputFormat, JsonLines, Text
from jobrunner.spec.plan_values import BadRecordPolicy, InputPlan
from jobrunner.storage.filesystem import open_input, read_exactly
from jobrunner.storage.urls import shown_url

_LOGGED_MAX = 10  # Bad records in the log of one attempt.
_NUMBERED_BYTES_MAX = 1 << 32  # Finding a line number reads the file from its start. Later lines get no number.


class _KeptRecord(msgspec.Struct, frozen=True):
    position: RecordPosition
    plan: InputPlan
    reason: str
    record: Any


class BadRecords:
    """The bad records of one attempt. `plan` is the plan of the current file. Logs the first few, unless `quiet`."""

    def __init__(self, plan: InputPlan, *, quiet: bool = False) -> None:
        self.plan = plan
        self._quiet = quiet
        self.counters: dict[str, int] = {}
        self._kept: list[_KeptRecord] = []
        self._count = 0

    def unread(self, position: RecordPosition, text: str, reason: str) -> None:
        """Add a record that cannot be read. Raises Fatal if there are too many bad records."""
        self._add(position, reason, text, self.plan.bad_records)

    def unmapped(self, position: RecordPosition | None, record: Any, reason: str) -> None:
        """Add a record for which the map function has failed. Raises Fatal if there are too many bad records."""
        self._add(position, reason, record, self.plan.on_error)

    def _add(self, position: RecordPosition | None, reason: str, record: Any, policy: BadRecordPolicy) -> None:
        self._count += 1
        url = shown_url(position.url) if position else "no file"
        where = f"the record at {url}, byte {position.offset}" if position else "a record of no file"
        BAD_RECORDS.count(self.counters, url)
        if self._count <= _LOGGED_MAX and not self._quiet:
            print(f"left out: {where}: {reason}", file=sys.stderr)
        if self._count > self.plan.bad_records_max:
            most = f"more than input.bad_records_max = {self.plan.bad_records_max} bad records"
            raise Fatal(f"{most}; the last one is {where}: {reason}")
        if policy == "keep" and position:
            self._kept.append(_KeptRecord(position, self.plan, reason, record))
            self.counters[KEPT] = len(self._kept)

    def lines(self) -> list[tuple[str, str]]:
        """Return each kept record as a line of JSON, with a key that sorts by file and position."""
        lines = []
        self._kept.sort(key=lambda one: (one.position.url, one.position.offset))
        for url, group in groupby(self._kept, key=lambda one: one.position.url):
            kept = list(group)
            numbers = _line_numbers(url, kept[0].plan, [one.position.offset for one in kept])
            for one, line in zip(kept, numbers, strict=True):
                offset = one.position.offset
                entry = {
                    "file": escape_surrogates(shown_url(url)), "byte": offset, "line": line,
                    "reason": escape_surrogates(one.reason), "record": one.record,
                }  # fmt: skip
                lines.append((f"{url}\0{offset:020d}", _as_json(entry)))
        return lines


def _as_json(entry: dict[str, Any]) -> str:
    """Return a line of JSON. A record that JSON cannot hold is replaced by its repr."""
    record = entry["record"]
    try:
        text = msgspec.json.encode(entry, enc_hook=repr).decode()
        if len(text) <= SKIPPED_CHARS_MAX:
            return text
    except (TypeError, ValueError, RecursionError):  # Lone surrogates are a ValueError.
        pass
    shown = record if isinstance(record, str) else repr(record)
    cut = {"is_cut": True} if len(shown) > SKIPPED_CHARS_MAX else {}
    return msgspec.json.encode({**entry, "record": escape_surrogates(shown[:SKIPPED_CHARS_MAX]), **cut}).decode()


def _line_numbers(url: str, plan: InputPlan, offsets: Iterable[int]) -> Iterator[int | None]:
    """Yield the number, from 1, of the line that begins at each offset. None: the format has no lines, or too many.

    `offsets` must ascend.
    """
    if not isinstance(plan.format, Text | Csv | JsonLines):
        yield from (None for _ in offsets)
        return
    with open_input(url) as file:
        text = open_text(file, url, encoding=plan.format.encoding or plan.encoding)
        position, line, data, before = text.first, 1, text.ahead, b""
        for offset in offsets:
            if offset > _NUMBERED_BYTES_MAX:
                yield None
                continue
            while position < offset:
                data = data or read_exactly(text.file, BLOCK_BYTES)
                some, data = data[: offset - position], data[offset - position :]
                if not some:
                    break  # The file has become shorter. Its reader will report this.
                line += _count_line_ends(some, plan.format, before)
                position, before = position + len(some), some[-1:]
            yield line


def _count_line_ends(data: bytes, shape: InputFormat, before: bytes) -> int:
    """Count the line ends in these bytes. `before` is the byte before them."""
    count = data.count(b"\n")
    if isinstance(shape, Csv):  # In CSV, \r ends a line too, and \r\n is one line end.
        count += data.count(b"\r") - data.count(b"\r\n") - (before == b"\r" and data.startswith(b"\n"))
    return count
