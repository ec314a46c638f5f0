"""Counts of bad input. A counter holds the job's total, and `AttemptNotes` holds counts for the first few files."""

from collections.abc import Iterator, Mapping

from jobrunner.support.spec.notes import CallCounts, must_fail_job

# The number of files that get their own count, in a task and in a whole job.
TASK_FILES_MAX = 3

JOB_FILES_MAX = 20
_FILES_SHOWN_MAX = 3

# The number of error messages that get their own count, in a task and in a whole job.
TASK_REASONS_MAX = 5
JOB_REASONS_MAX = 40

SKIPPED_PREFIX = "jobrunner: skipped: "  # Starts the line for a bad record in an attempt's log.

# Names of counters.
UNDECODABLE = "input.undecodable_lines"
BAD_RECORDS = "input.bad_records"

# The bad records that cannot be parsed, and so are not in "input.records".
UNREADABLE = "input.unreadable_records"

# Those of "input.records" that are in a second scan of their source.
RESCANNED = "input.rescanned_records"

BAD_RECORDS_KEPT = "input.bad_records_kept"

# Rows dropped before a join, because the other side lacks their keys.
FILTERED = "join.filtered_rows"

# Files that were not opened, because the other side of a join lacks their partition values.
SKIPPED_FILES = "join.skipped_files"

# The rows of a function with `cache=` that have needed no call, and those that have.
CACHE_HITS = "jobrunner.cache_hits"
CACHE_CALLS = "jobrunner.cache_calls"

ROWS_TO_WRITE = "output.rows_to_write"  # Counted only if the output requires a minimum of rows (`min_rows`).
# Only a merge into a table sets the following counters, which the run report reads.
INSERTED = "output.inserted"
UPDATED = "output.updated"
DELETED = "output.deleted"

# The number of keys in the new rows. It marks a merge even if no row was changed.
MERGED = "output.merged"


def count_file(by_file: dict[str, int], file: str, count: int, *, files_max: int = TASK_FILES_MAX) -> None:
    """Add to the count of a file, unless `files_max` other files are already counted."""
    if file in by_file or len(by_file) < files_max:
        by_file[file] = by_file.get(file, 0) + count


def count_reason(by_reason: dict[str, int], reason: str, count: int, *, reasons_max: int = TASK_REASONS_MAX) -> None:
    """Add to the count of an error message. Beyond `reasons_max` messages, new ones are counted by their kind."""
    if reason not in by_reason and len(by_reason) >= reasons_max:
        reason = kind_of(reason)
    count_file(by_reason, reason, count, files_max=2 * reasons_max)


def kind_of(reason: str) -> str:
    """Return the start of an error message, such as "ValueError"."""
    return reason.partition(": ")[0]


def too_many_bad_records(counters: Mapping[str, int], by_file: Mapping[str, int], allowed: int) -> str:
    """Return an error message if a job skipped more than `allowed` records, else "". 0 means no limit."""
    count = counters.get(BAD_RECORDS, 0)
    if not 0 < allowed < count:
        return ""
    text = f"{count} bad records"
    if by_file:
        text += f" ({_format_file_counts(by_file, count)})"
    text += f", more than input.bad_records_max = {allowed}"
    return f"{text}; see the attempts' logs for details, or allow a share with max_error_rate"


def describe_calls(function: str, counts: CallCounts) -> str:
    """Return a message such as `parse failed for 3 of 100 records (3%), for example with ValueError: no date`."""
    percent = 100 * counts.failed / max(1, counts.records)
    text = f"{function} failed for {counts.failed} of {counts.records} records ({percent:.4g}%)"
    if counts.reason:
        return f"{text}, for example with {counts.reason}"
    return text


def too_many_failures(function: str, counts: CallCounts, max_error_rate: float | None) -> str:
    """Return an error message if these calls fail the job, else ""."""
    if not must_fail_job(counts, max_error_rate):
        return ""
    if must_fail_job(counts, None):
        # All calls have failed.
        return f"no call succeeded: {describe_calls(function, counts)}"
    return f"more than max_error_rate = {max_error_rate:g}: {describe_calls(function, counts)}"


def bad_input_warnings(
    counters: Mapping[str, int],
    *,
    bad_records: Mapping[str, int],
    undecodable_lines: Mapping[str, int],
    failed_calls: Mapping[str, CallCounts],
    keeps_output: bool = True,
) -> Iterator[str]:
    """Yield warnings about bad input for a successful job, given its counters and its counts by file.

    `keeps_output` is False if the output is about to be deleted.
    """
    if lines := counters.get(UNDECODABLE, 0):
        summary = f"{lines} line{'s' * (lines != 1)} of the input held undecodable bytes"
        remedy = "set input.encoding to their encoding, or input.errors to choose how they are handled"
        yield f"{summary} ({_format_file_counts(undecodable_lines, lines)}): {remedy}"
    if records := counters.get(BAD_RECORDS, 0):
        summary = f"{records} bad record{'s' * (records != 1)} skipped"
        kept_count = counters.get(BAD_RECORDS_KEPT, 0)
        advice = "to keep them, pass on_error='keep' to the source or function, or set input.bad_records = keep"
        if kept_count and not keeps_output:
            advice = "they are kept only with an output (--output, or output= in Python)"
        elif kept_count:
            advice = f"{'all' if kept_count == records else kept_count} kept: see open_output(url, name='bad_records')"
        if bad_records:
            summary += f" ({_format_file_counts(bad_records, records)})"
        yield f"{summary}; {advice}"
    for function, counts in failed_calls.items():
        yield describe_calls(function, counts)


def _format_file_counts(by_file: Mapping[str, int], total: int) -> str:
    """Format the largest counts: `7 in /in/b.txt, 2 in /in/a.txt`."""
    largest = sorted(by_file, key=lambda file: (-by_file[file], file))[:_FILES_SHOWN_MAX]
    shown = [f"{by_file[file]} in {file}" for file in largest]
    if sum(by_file[file] for file in largest) < total:
        shown.append("the rest in other files")
    return ", ".join(shown)
