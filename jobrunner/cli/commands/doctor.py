"""The `doctor` command."""

import sys
from typing import Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, takes_cluster
from jobrunner.support.error_text import counted

_ACCESS = {
    "read": "all workers can read it",
    "read and write": "all workers can read it and write to it",
    "write": "does not exist; all workers can create it",
}


@takes_cluster
def doctor(
    where: ClusterOptions,
    urls: Annotated[
        list[str] | None,
        typer.Argument(metavar="[URL]...", help="Inputs and outputs to check: paths, quoted globs or URLs."),
    ] = None,
    timeout: Annotated[
        float, typer.Option("--timeout", metavar="S", help="Timeout in seconds per connection, worker and URL.")
    ] = 10.0,
    as_json: JsonOpt = False,
) -> None:
    """Check a cluster's network, storage, versions, clocks and disks.

    Every worker connects to all other workers and all masters, and checks that each URL refers to the same storage as
    on this machine. A URL that does not exist is checked as an output. Hidden temporary files are created at the URLs
    and then deleted. Run this on the machine that submits your jobs.

    Prints one line per problem, with a suggested fix. Exit status: 0 if there are no problems, 1 if there are, 2 for
    invalid arguments, 3 if the cluster is unreachable.

    \b
    Examples:
      jobrunner doctor
      jobrunner doctor /mnt/shared/books /mnt/shared/counts --dir /etc/jobrunner
      jobrunner doctor 's3://bucket/logs/*.gz' --json | jq -r '.problems[].fix'
    """
    from jobrunner.cli.output.formatting import to_json

    with open_client(where) as client:
        report = client.doctor(urls or [], timeout=timeout)
    if as_json:
        print(to_json(report))
    else:
        for problem in report.problems:
            print(f"{problem.check}: {problem.message}. Fix: {problem.fix}")
    sys.stdout.flush()
    for url in report.urls:
        if url.access:
            print(f"{url.url}: {_ACCESS[url.access]}", file=sys.stderr)
    checked = f"checked {counted(report.masters, 'master')} and {counted(report.workers, 'worker')}"
    if report.problems:
        print(f"{checked}: {counted(len(report.problems), 'problem')}", file=sys.stderr)
        raise typer.Exit(1)
    print(f"{checked}: no problems", file=sys.stderr)
