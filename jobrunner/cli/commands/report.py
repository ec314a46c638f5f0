"""The `report` command, which saves a job's web UI page as a single file."""

import json
import time
import urllib.error
from pathlib import Path
from typing import Annotated

import typer

from jobrunner.cli.discovery import ClusterAddress, ClusterOptions, from_daemon, locate, open_client
from jobrunner.cli.options import takes_cluster
from jobrunner.support.errors import SpecError, Unavailable
from jobrunner.support.system.clock import rfc3339


@takes_cluster
def report(
    where: ClusterOptions,
    job: Annotated[str, typer.Argument(metavar="JOB", help="Job id or a unique prefix.", show_default=False)],
    file: Annotated[
        Path, typer.Option("--html", metavar="FILE", help="File to create or overwrite.", show_default=False)
    ],
) -> None:
    """Save a job report as a single HTML file.

    The report contains everything on the job's web UI page, including the logs of failed attempts. It opens offline in
    any browser, so you can attach it to a ticket.

    \b
    Example:
      jobrunner report j-06f0 --html words.html
    """
    from jobrunner.cluster.web.report import collect, make_page

    located = locate(where)
    with open_client(where) as client:
        id = client.find_job(job)
        located = located.with_settings(client.settings)
    responses = collect(lambda path: _fetch(located, path), id)
    file.write_text(make_page(responses, id, rfc3339(time.time_ns() // 1_000_000)), encoding="utf-8")


def _fetch(located: ClusterAddress, path: str) -> bytes:
    """Return the response body from the first master that responds. Raises SpecError or Unavailable."""
    reasons = []
    for address in located.addresses:
        try:
            return from_daemon(located, address, f"/api/v1/{path}")
        except urllib.error.HTTPError as error:
            detail = json.loads(error.read() or b"{}").get("detail", str(error))
            if error.code < 500:
                raise SpecError(detail) from None
            reasons.append(f"{address}: {detail}")
        except OSError as error:
            reasons.append(f"{address}: {error}")
    raise Unavailable(f"no master is reachable: {'; '.join(reasons)}")
