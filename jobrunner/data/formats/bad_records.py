"""Tracking of skipped records: those that cannot be parsed, and those for which a function raised.

readers, failed calls ──► BadRecords ──► counts for the job's report, the attempt's log, and rows if the job keeps them
"""

import math
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import groupby, islice, repeat
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.formats.inputs import unwrapped
from jobrunner.data.formats.outputs import OutputFormat, RowWriter
from jobrunner.data.formats.textual.blocks import SKIPPED_CHARS_MAX, line_numbers
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.file_counts import (
    BAD_RECORDS,
    BAD_RECORDS_KEPT,
    SKIPPED_PREFIX,
    UNREADABLE,
    count_file,
    count_reason,
)
from jobrunner.support.spec.notes import TEXT_CHARS_MAX, CallCounts, add_counts
from jobrunner.support.spec.plan_values import InputPlan

if TYPE_CHECKING:
    import pyarrow as pa

_LOGGED_MAX = 10  # Bad records logged per attempt.

# Each flush scans the file for line numbers, so flushes should be rare.
_BUFFER_BYTES_MAX = 16 << 20

# The memory overhead of a kept record, excluding its content and reason.
_ENTRY_OVERHEAD_BYTES = 300

# A row that must be shortened keeps at most this many fields.
_FIELDS_MAX = 2_000

_NO_POSITION = RecordPosition("", -1)


class _KeptRecord(msgspec.Struct, frozen=True):
    position: RecordPosition
    function: str  # The name of the function that raised, or "" if the record could not be parsed.
    plan: InputPlan
    reason: str
    record: bytes  # As JSON.
    is_cut: bool  # Whether `record` was truncated.


class BadRecords:
    """The bad records of one attempt. The first few are logged unless `quiet` is set.

    `plan` has the input settings of the current file. Under the policy "keep", records are buffered. They are passed
    to the callback `store`, as rows for KeptRecordFormat, on `flush` and whenever the buffer is full.

    `mask` hides the secrets in a reason before it is logged, reported or kept. A kept record itself is not changed.
    """

    def __init__(self, plan: InputPlan, *, quiet: bool = False, mask: Callable[[str], str] = str) -> None:
        self.plan = plan
        self.source = 0  # The index of the job's source to which `plan` belongs.
        self.sent_files: dict[str, tuple[int, InputPlan]] = {}  # Both of these, for files that other tasks have read.
        self.store: Callable[[list[dict[str, str]]], None] = lambda rows: None
        self.is_repeated_read = False  # Another task reads the same input, and reports its records.
        self._quiet = quiet
        self._mask = mask
        self.counters: dict[str, int] = {}
        self.by_file: dict[str, int] = {}  # The number of bad records, by file URL.
        self.by_reason: dict[str, int] = {}
        self.store_count = 0  # The number of calls to `store`.
        self.calls: dict[str, CallCounts] = {}  # By function name.
        self._first_unread = ""  # Describes the first record that could not be parsed.
        self._buffer: list[_KeptRecord] = []
        self._buffer_bytes = 0

    def source_of(self, url: str) -> int:
        return self.sent_files[url][0] if url in self.sent_files else self.source

    def calls_of(self, policy: ErrorPolicy) -> CallCounts:
        """Return the call counts of the function to which `policy` applies, for the caller to update."""
        return self.calls.setdefault(policy.name, CallCounts(are_kept=policy.on_error == "keep"))

    def counted_calls(self) -> dict[str, CallCounts]:
        return {name: counts for name, counts in self.calls.items() if counts.records}

    def unread(self, position: RecordPosition, text: str, reason: str) -> None:
        """Add a record that cannot be parsed. Raises NonRetryableError if there are too many bad records."""
        if self.is_repeated_read:
            return

        add_counts(self.counters, {UNREADABLE: 1})
        if not self._first_unread:
            self._first_unread = f"{_describe_position(position)}: {self._mask(reason)[:TEXT_CHARS_MAX]}"
        self._count(position, reason)
        if self.plan.bad_records == "keep":
            self._keep(position, text, function="", reason=reason)

    def nothing_parsed_error(self) -> str:
        """Return the job's error if no task has parsed any record of this source, or "" if none was skipped."""
        # With this rate, the job's totals decide, since a load may then reject all of a few records.
        if not self._first_unread or self.plan.max_error_rate == 1:
            return ""
        return f"no record of the input could be parsed, such as {self._first_unread}"

    def failed(
        self,
        policy: ErrorPolicy,
        position: RecordPosition | None,
        record: object,
        reason: str,
        *,
        counted_as: ErrorPolicy | None = None,
    ) -> None:
        """Add a record or a result of a function. Raises NonRetryableError if there are too many bad records."""
        counts = self.calls_of(counted_as or policy)
        counts.failed += 1
        counts.reason = counts.reason or self._shown(reason)
        self._count(position, reason)
        if policy.on_error == "keep":
            self._keep(position or _NO_POSITION, record, function=policy.name, reason=reason)

    def _shown(self, reason: str) -> str:
        return " ".join(self._mask(reason)[:TEXT_CHARS_MAX].split())

    def _count(self, position: RecordPosition | None, reason: str) -> None:
        add_counts(self.counters, {BAD_RECORDS: 1})
        count = self.counters[BAD_RECORDS]
        count_reason(self.by_reason, self._shown(reason), 1)
        # Each of a job's items has a position of its own, and is in no file.
        if position and not position.url.startswith("items["):
            count_file(self.by_file, shown_url(position.url), 1)
        if count <= _LOGGED_MAX and not self._quiet:
            print(f"{SKIPPED_PREFIX}{_describe_position(position)}: {self._mask(reason)}", file=sys.stderr)
        if 0 < self.plan.count_max < count:
            problem = f"more than input.bad_records_max = {self.plan.count_max} bad records"
            last = f"{_describe_position(position)}: {self._mask(reason)}"
            raise NonRetryableError(f"{problem}; the last one is {last}", has_too_many_bad_records=True)

    def _keep(self, position: RecordPosition, record: object, *, function: str, reason: str) -> None:
        encoded, is_cut = _encode_record(record)
        _, plan = self.sent_files.get(position.url, (self.source, self.plan))
        entry = _KeptRecord(
            position=position, function=function, plan=plan, reason=self._mask(reason), record=encoded, is_cut=is_cut
        )
        self._buffer.append(entry)
        self._buffer_bytes += len(encoded) + len(reason) + _ENTRY_OVERHEAD_BYTES
        add_counts(self.counters, {BAD_RECORDS_KEPT: 1})
        if self._buffer_bytes >= _BUFFER_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Pass the buffered records to `store`, ordered by file and position."""
        entries = sorted(self._buffer, key=lambda entry: (entry.position.url, entry.position.offset, entry.function))
        self._buffer = []
        self._buffer_bytes = 0
        rows = []
        for url, group in groupby(entries, key=lambda entry: entry.position.url):
            file_entries = list(group)
            lines: Iterable[int | None] = repeat(None)
            if url:
                offsets = [entry.position.offset for entry in file_entries]
                plan = file_entries[0].plan
                lines = line_numbers(url, unwrapped(plan.format), offsets, encoding=plan.encoding)
            rows += [{"json": _as_json(entry, line)} for line, entry in zip(lines, file_entries, strict=False)]
        if rows:
            self.store_count += 1
            self.store(rows)


class KeptRecordFormat(OutputFormat):
    """The output format for kept bad records. Rows arrive encoded as JSON, so that no value can fail to be written."""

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
    if not position.place:
        return f"a record of {shown_url(position.url)}"
    return f"the record at {shown_url(position.url)}, {position.place}"


def _encode_record(record: object) -> tuple[bytes, bool]:
    """Return a record as JSON, and whether any of it was shortened or replaced by its `repr`."""
    encoded, is_cut = _encode_value(record, SKIPPED_CHARS_MAX)
    if is_cut:
        # Reading the fields of an object may run user code.
        with suppress(Exception):
            if row := as_row(record):
                return _encode_fields(row), True
    return encoded, is_cut


def _encode_fields(row: Mapping[object, object]) -> bytes:
    """Encode a row whose small fields stay whole, while the others share the remaining space."""
    sizes = {name: len(_encode_value(row[name], SKIPPED_CHARS_MAX)[0]) for name in islice(row, _FIELDS_MAX)}
    fields: dict[object, msgspec.Raw] = {}
    chars_left = SKIPPED_CHARS_MAX
    for name in sorted(sizes, key=sizes.__getitem__):
        share = chars_left // (len(sizes) - len(fields))
        encoded, _ = _encode_value(row[name], share)
        fields[name] = msgspec.Raw(encoded)
        chars_left -= min(share, len(encoded))
    return msgspec.json.encode({name: fields[name] for name in sizes})


def _encode_value(value: object, chars_max: int) -> tuple[bytes, bool]:
    """Like `_encode_record`, but a value that is too long, or that JSON cannot hold, becomes text as a whole."""
    has_repr = False

    def convert(part: Any) -> object:
        nonlocal has_repr
        if row := as_row(part):
            return row
        # An array or scalar of NumPy or PyTorch. NumPy would turn some times into integers.
        is_array = hasattr(part, "tolist") and hasattr(part, "dtype") and "time" not in str(part.dtype)
        if is_array and math.prod(part.shape) <= chars_max:
            return part.tolist()
        has_repr = True
        return repr(part)

    # Lone surrogates raise ValueError, and the conversion of an object may be user code.
    with suppress(Exception):
        encoded = msgspec.json.encode(value, enc_hook=convert)
        if len(encoded) <= chars_max or len(encoded.decode()) <= chars_max:
            return encoded, has_repr

    shown = f"an object of type {type(value).__name__}"
    with suppress(Exception):
        shown = value if isinstance(value, str) else repr(value)
    is_cut = len(shown) > chars_max or not isinstance(value, str)
    return msgspec.json.encode(escape_surrogates(shown[:chars_max])), is_cut


def _as_json(entry: _KeptRecord, line: int | None) -> str:
    offset = entry.position.offset
    # A row has no byte offset of its own, only the offset of its row group.
    if entry.position.row is not None:
        offset = -1
        line = entry.position.row
    fields = {
        "function": entry.function or None,
        "file": escape_surrogates(shown_url(entry.position.url)) or None,
        "byte": offset if offset >= 0 else None,
        "line": line,
        "reason": escape_surrogates(entry.reason),
        "record": msgspec.Raw(entry.record),
    }
    if entry.is_cut:
        fields["is_cut"] = True
    return msgspec.json.encode(fields).decode()
