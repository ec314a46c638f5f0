"""The report of a successful run. It is derived from the job's counters, and published with the output."""

from collections.abc import Mapping
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from jobrunner.protocol.values import Value
from jobrunner.support.ids import JobId
from jobrunner.support.spec.file_counts import (
    BAD_RECORDS,
    CACHE_CALLS,
    CACHE_HITS,
    DELETED,
    INSERTED,
    MERGED,
    RESCANNED,
    UNREADABLE,
    UPDATED,
)
from jobrunner.support.spec.job_key import JobKey, text_of


class RunOutcome(StrEnum):
    """What a successful run has done to its output."""

    COMMITTED = "committed"
    ALREADY_COMMITTED = "already committed"  # Another run with its `job_id` has committed.
    NOTHING_NEW = "nothing new"  # The incremental input has nothing new, or no rows to create the table from.


class RunReport(Value, frozen=True, kw_only=True):
    """What a job has done to its output. A repeat of a committed job has the numbers of the run that committed.

    The row counts are null only if the table remembers the `job_id`, but the job's manifest has been deleted.

    Attributes:
        outcome: "committed", "already committed" (by another run with this `job_id`) or "nothing new".
        job_id: The idempotency key that the job was given, if any.
        committed_by: The id of the run that committed.
        output: The URL of the output.
        table_version: The Delta version or the Iceberg snapshot id. Null for other outputs.
        rows_read: The input records, including those that could not be parsed.
            A source that is scanned twice counts once.
        rows_inserted: The rows that were added to the output.
        rows_updated: The rows that a merge updated.
        rows_deleted: The rows that a merge deleted.
        rows_rejected: The bad records that were skipped or kept aside.
        cache_hits: The rows for which a function with `cache=` was not called in this run, because the cache had the
            answer or another row had the same arguments.
        cache_calls: The rows for which such a function was called, however often it was retried. After a lost task,
            the rows that it had paid for count as hits.
    """

    outcome: RunOutcome
    job_id: str | None
    committed_by: JobId | None
    output: str
    table_version: int | None = None
    rows_read: int | None = 0
    rows_inserted: int | None = 0
    rows_updated: int | None = 0
    rows_deleted: int | None = 0
    rows_rejected: int | None = 0
    # Only `with_cache_counts` sets these.
    cache_hits: int | msgspec.UnsetType = msgspec.UNSET
    cache_calls: int | msgspec.UnsetType = msgspec.UNSET

    def to_json(self) -> str:
        """Return the report as a JSON object on one line."""
        return msgspec.json.encode(self).decode()


def with_cache_counts(report: RunReport, counters: Mapping[str, int]) -> RunReport:
    """Complete a report for the user. The result must not be sent or stored, because earlier releases refuse it."""
    return replace(report, cache_hits=counters.get(CACHE_HITS, 0), cache_calls=counters.get(CACHE_CALLS, 0))


def as_repeat(report: RunReport) -> RunReport:
    """Return the report for a later run of the same job."""
    return replace(report, outcome=RunOutcome.ALREADY_COMMITTED)


class Commit(Value, frozen=True):
    """An output's record of a committed job. `key` is None if the job had no `job_id`, or its manifest is gone."""

    key: JobKey | None
    report: RunReport


def make_report(
    job: JobId,
    key: JobKey | None,
    output: str,
    counters: Mapping[str, int],
    *,
    rows_written: int,
    table_version: int | None = None,
) -> RunReport:
    rows_inserted = rows_written
    # A merge's `rows_written` includes unchanged rows.
    if counters.keys() & {MERGED, INSERTED, UPDATED, DELETED}:
        rows_inserted = counters.get(INSERTED, 0)
    return RunReport(
        outcome=RunOutcome.COMMITTED,
        job_id=text_of(key),
        committed_by=job,
        output=output,
        table_version=table_version,
        rows_read=counters.get("input.records", 0) - counters.get(RESCANNED, 0) + counters.get(UNREADABLE, 0),
        rows_inserted=rows_inserted,
        rows_updated=counters.get(UPDATED, 0),
        rows_deleted=counters.get(DELETED, 0),
        rows_rejected=counters.get(BAD_RECORDS, 0),
    )


def describe_no_op_run(report: RunReport | None) -> str:
    """Return why a successful run has changed nothing, or "" if it has committed."""
    if report is None or report.outcome is RunOutcome.COMMITTED:
        return ""
    if report.outcome is RunOutcome.NOTHING_NEW and report.rows_read:
        return f"nothing new: the new files gave no rows to create {report.output} from, so nothing was committed"
    if report.outcome is RunOutcome.NOTHING_NEW:
        return f"nothing new: there are no new files or rows to load into {report.output}, so nothing was committed"
    by_job = ""
    if report.committed_by:
        by_job = f" by job {report.committed_by}"
    return f"job_id {report.job_id!r} was already committed to {report.output}{by_job}, so nothing was changed"
