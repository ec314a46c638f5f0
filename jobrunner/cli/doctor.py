"""The command `doctor`."""

import sys
from typing import Annotated

import typer

from jobrunner.cli.connect import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, takes_cluster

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
        typer.Argument(metavar="[URL]...", help="Inputs and outputs: paths, globs in quotes, or URLs."),
    ] = None,
    timeout: Annotated[
        float, typer.Option("--timeout", metavar="S", help="Seconds to wait for each connection, worker and URL.")
    ] = 10.0,
    as_json: JsonOpt = False,
) -> None:
    """Check a cluster's network, storage, versions, clocks and disks.

    Every worker connects to every other worker and to every master, and checks that it sees the same storage as this
    machine at each URL. A URL that does not exist is checked as an output. Hidden temporary files are created at the
    URLs, and deleted again. Run this on the machine that submits your jobs.

    This prints one line for each problem, with the fix. The exit status is 0 if there is no problem, 1 if there is one,
    2 for wrong arguments, and 3 if the cluster does not answer.

    \b
    Examples:
      jobrunner doctor
      jobrunner doctor /mnt/shared/books /mnt/shared/counts --dir /etc/jobrunner
      jobrunner doctor 's3://bucket/logs/*.gz' --json | jq -r '.problems[].fix'
    """
    from jobrunner.cli.present import to_json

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
    found = _count(len(report.problems), "problem") if report.problems else "no problems"
    print(
        f"checked {_count(report.masters, 'master')} and {_count(report.workers, 'worker')}: {found}", file=sys.stderr
    )
    raise typer.Exit(0 if report.ok else 1)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
