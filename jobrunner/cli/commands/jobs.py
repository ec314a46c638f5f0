"""The `jobs`, `status`, `kill`, `priority` and `history` commands."""

import sys
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, open_client, resolve_id
from jobrunner.cli.options import JobArg, JsonOpt, StaleOpt, takes_cluster
from jobrunner.cli.output.formatting import (
    attempt_history,
    cluster_history_text,
    history_text,
    jobs_text,
    status_text,
    to_json,
)
from jobrunner.protocol.client import JobState
from jobrunner.protocol.operations import by_operation
from jobrunner.protocol.status import JobList, commit_lacks_lock
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, TaskId
from jobrunner.support.system.clock import wall_ms

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client


@takes_cluster
def jobs(
    where: ClusterOptions,
    user: Annotated[str, typer.Option("--user", metavar="NAME", help="Filter by user.", show_default=False)] = "",
    name: Annotated[
        str, typer.Option("--name", metavar="GLOB", help="Filter by name, such as 'etl-*'.", show_default=False)
    ] = "",
    states: Annotated[
        list[str] | None,
        typer.Option("--state", metavar="STATE", help="Filter by state, such as running or failed. Repeatable."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="WHEN", help="Only jobs submitted since WHEN: 2h, 3d or 2026-11-22T18:00."),
    ] = None,
    day: Annotated[
        str | None,
        typer.Option("--day", metavar="DAY", help="Only jobs submitted on this day (UTC): 2026-11-22 or today."),
    ] = None,
    long: Annotated[bool, typer.Option("--long", help="Also show each job's command and parameters.")] = False,
    stale: StaleOpt = False,
    as_json: JsonOpt = False,
) -> None:
    """List jobs, newest first.

    Filters can be combined. All times are in UTC.

    \b
    Examples:
      jobrunner jobs --state running --state queued
      jobrunner jobs --user ann --name 'etl-*' --day today --long
      jobrunner jobs --state failed --since 12h --json | jq -r '.jobs[].id'
    """
    if since is not None and day is not None:
        raise SpecError("--since and --day cannot be used together")
    begin = None
    end = None
    if day is not None:
        begin, end = _parse_day(day)
    elif since is not None:
        begin = _parse_since(since)
    with open_client(where) as client:
        statuses = client.jobs(
            user=user, name=name, states=_parse_states(states or []), since=begin, until=end, stale=stale
        )
    if as_json:
        print(to_json(JobList(statuses)))
    else:
        print(jobs_text(statuses, long=long, now_ms=wall_ms()))


def _parse_states(names: list[str]) -> list[JobState]:
    states = []
    for text in names:
        try:
            states.append(JobState(text.lower()))
        except ValueError:
            raise SpecError(f"--state must be one of {', '.join(JobState)}, not {text!r}") from None
    return states


_UNITS = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


def _parse_since(text: str) -> datetime:
    """Parse a relative time such as "2h", or an ISO date or datetime (UTC by default). Raises SpecError."""
    amount = text[:-1]
    unit = _UNITS.get(text[-1:])
    try:
        if unit and amount.isdecimal():
            return datetime.now(UTC) - timedelta(**{unit: int(amount)})
        moment = datetime.fromisoformat(text)
    except ValueError, OverflowError:
        examples = "30m, 2h, 3d, 1w, 2026-11-22 or 2026-11-22T18:00"
        raise SpecError(f"--since must be an age or a time, such as {examples}, not {text!r}") from None
    if moment.tzinfo:
        return moment
    return moment.replace(tzinfo=UTC)


def _parse_day(text: str) -> tuple[datetime, datetime]:
    """Return the start and end of a UTC day, given a date, "today" or "yesterday". Raises SpecError."""
    today = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    days = {"today": today, "yesterday": today - timedelta(days=1)}
    try:
        begin = days.get(text) or datetime.strptime(text, "%Y-%m-%d").replace(tzinfo=UTC)
    except ValueError:
        raise SpecError(f"--day must be today, yesterday or a date such as 2026-11-22, not {text!r}") from None
    return begin, begin + timedelta(days=1)


@takes_cluster
def status(
    where: ClusterOptions,
    job: JobArg,
    stages: Annotated[
        bool, typer.Option("--stages", help="Show a dataset's stages instead of its operations.")
    ] = False,
    stale: StaleOpt = False,
    as_json: JsonOpt = False,
) -> None:
    """Show a job's state and what it is waiting for.

    The output includes task progress, counters and, for a failed job, the error.

    \b
    Examples:
      jobrunner status j-06f0
      jobrunner status j-06f0 --json | jq .state
    """
    with open_client(where) as client:
        job_status = client.job(client.find_job(job, stale=stale)).status(stale=stale)
    if not (stages or as_json):
        job_status = by_operation(job_status)
    print(to_json(job_status) if as_json else status_text(job_status, wall_ms()))


@takes_cluster
def kill(where: ClusterOptions, job: JobArg) -> None:
    """Kill a job and delete its partial output.

    A job that has finished or is publishing its output can no longer be killed. This is not an error.

    \b
    Example:
      jobrunner kill j-06f0
    """
    with open_client(where) as client:
        killed = client.job(client.find_job(job)).kill("killed by `jobrunner kill`")
    if commit_lacks_lock(killed):
        # It is committing, but does not hold the external lock on its output.
        print(f"job {killed.id} will end as killed, unless its output is already published", file=sys.stderr)
    elif killed.state is not JobState.KILLED:
        print(f"job {killed.id} is {killed.state.value}: it was too late to kill it", file=sys.stderr)


@takes_cluster
def priority(
    where: ClusterOptions,
    job: JobArg,
    level: Annotated[
        str, typer.Argument(metavar="LEVEL", help="very-high, high, normal, low or very-low.", show_default=False)
    ],
) -> None:
    """Change the priority of a job.

    Priority ranks a job among the same user's jobs in the same queue. Each level gets about four times as many slots as
    the one below it. Running tasks are not preempted.

    \b
    Example:
      jobrunner priority j-06f0 high
    """
    with open_client(where) as client:
        job_status = client.job(client.find_job(job)).prioritize(level)
    if job_status.priority != level:
        print(
            f"job {job_status.id} is {job_status.state.value}: it was too late to change its priority", file=sys.stderr
        )


@takes_cluster
def history(
    where: ClusterOptions,
    subject: Annotated[
        str,
        typer.Argument(
            metavar="JOB|TASK|ATTEMPT|cluster",
            help="For example j-06f0, j-06f0/map/17, j-06f0/map/17/2 or cluster.",
            show_default=False,
        ),
    ],
    as_json: JsonOpt = False,
) -> None:
    """Show the event history of a job, task or cluster.

    The cluster's history lists workers and masters joining and leaving.

    For a large job, the masters keep only the earliest and the most recent events and failures.

    \b
    Examples:
      jobrunner history j-06f0
      jobrunner history j-06f0/reduce/3
      jobrunner history cluster                  worker and leadership changes
    """
    value: object
    with open_client(where) as client:
        if subject == "cluster":
            value = client.cluster_history()
            text = cluster_history_text(value)
        else:
            value, text = _job_history(client, subject)
    print(to_json(value) if as_json else text)


def _job_history(client: "Client", id_text: str) -> tuple[object, str]:
    subject = resolve_id(client, id_text)
    if isinstance(subject, AttemptId):
        events = attempt_history(client.job(subject.job).history(subject.task), subject)
    elif isinstance(subject, TaskId):
        events = client.job(subject.job).history(subject)
    else:
        events = client.job(subject).history()
    return events, history_text(events)
