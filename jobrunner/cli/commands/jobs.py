"""The `jobs`, `status`, `kill`, `priority` and `history` commands."""

import sys
import time
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, find_path, open_client
from jobrunner.cli.options import JobArg, JsonOpt, StaleOpt, takes_cluster
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, TaskId

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.protocol.client import JobState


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
    from jobrunner.cli.output.formatting import jobs_text, to_json
    from jobrunner.protocol.status import JobList

    if since is not None and day is not None:
        raise SpecError("--since, --day: found both, allowed: one of them")
    begin = None
    end = None
    if day is not None:
        begin, end = day_of(day)
    elif since is not None:
        begin = time_of(since)
    with open_client(where) as client:
        listed = client.jobs(user=user, name=name, states=_states(states or []), since=begin, until=end, stale=stale)
    if as_json:
        print(to_json(JobList(listed)))
    else:
        print(jobs_text(listed, long=long, now_ms=time.time_ns() // 1_000_000))


def _states(texts: list[str]) -> "list[JobState]":
    from jobrunner.protocol.client import JobState

    states = []
    for text in texts:
        try:
            states.append(JobState(text.lower()))
        except ValueError:
            raise SpecError(f"--state: found {text}, allowed: {', '.join(JobState)}") from None
    return states


_UNITS = {"m": "minutes", "h": "hours", "d": "days", "w": "weeks"}


def time_of(text: str) -> datetime:
    """Parse a relative time such as "2h", or an ISO date or datetime (UTC by default). Raises SpecError."""
    amount = text[:-1]
    unit = _UNITS.get(text[-1:])
    try:
        if unit and amount.isdecimal():
            return datetime.now(UTC) - timedelta(**{unit: int(amount)})
        moment = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        raise SpecError(f"--since: found {text!r}, allowed: 30m, 2h, 3d, 1w, 2026-11-22 or 2026-11-22T18:00") from None
    if moment.tzinfo:
        return moment
    return moment.replace(tzinfo=UTC)


def day_of(text: str) -> tuple[datetime, datetime]:
    """Return the start and end of a UTC day, given a date, "today" or "yesterday". Raises SpecError."""
    today = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    days = {"today": today, "yesterday": today - timedelta(days=1)}
    try:
        begin = days.get(text) or datetime.strptime(text, "%Y-%m-%d").replace(tzinfo=UTC)
    except ValueError:
        raise SpecError(f"--day: found {text!r}, allowed: a date, such as 2026-11-22, today or yesterday") from None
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
    from jobrunner.cli.output.formatting import status_text, to_json
    from jobrunner.protocol.operations import by_operation

    with open_client(where) as client:
        current = client.job(client.find_job(job, stale=stale)).status(stale=stale)
    if not (stages or as_json):
        current = by_operation(current)
    print(to_json(current) if as_json else status_text(current, time.time_ns() // 1_000_000))


@takes_cluster
def kill(where: ClusterOptions, job: JobArg) -> None:
    """Kill a job and delete its partial output.

    A job that has finished or is publishing its output can no longer be killed. This is not an error.

    \b
    Example:
      jobrunner kill j-06f0
    """
    from jobrunner.protocol.client import JobState

    with open_client(where) as client:
        killed = client.job(client.find_job(job)).kill("killed by `jobrunner kill`")
    if killed.commit_lacks_lock:
        print(f"job {killed.id} will end as killed, unless its output is already published", file=sys.stderr)
    elif killed.state is not JobState.KILLED:
        print(f"job {killed.id} is {killed.state.value}: it was too late to kill it", file=sys.stderr)


@takes_cluster
def priority(
    where: ClusterOptions,
    job: JobArg,
    level: Annotated[
        str,
        typer.Argument(metavar="LEVEL", help="very-high, high, normal, low or very-low.", show_default=False),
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
        current = client.job(client.find_job(job)).prioritize(level)
    if current.priority != level:
        print(f"job {current.id} is {current.state.value}: it was too late to change its priority", file=sys.stderr)


CLUSTER = "cluster"


@takes_cluster
def history(
    where: ClusterOptions,
    what: Annotated[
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
    from jobrunner.cli.output import formatting

    value: object
    with open_client(where) as client:
        if what == CLUSTER:
            value = client.cluster_history()
            text = formatting.cluster_history_text(value)
        else:
            value, text = _job_history(client, what)
    print(formatting.to_json(value) if as_json else text)


def _job_history(client: "Client", what: str) -> tuple[object, str]:
    from jobrunner.cli.output.formatting import history_text, of_attempt

    wanted = find_path(client, what)
    if isinstance(wanted, AttemptId):
        events = of_attempt(client.job(wanted.job).history(wanted.task), wanted)
    elif isinstance(wanted, TaskId):
        events = client.job(wanted.job).history(wanted)
    else:
        events = client.job(wanted).history()
    return events, history_text(events)
