"""The commands `workers list`, `drain`, `resume` and `forget`."""

import time
from typing import Annotated

import typer

from jobrunner.cli.connect import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, StaleOpt, takes_cluster
from jobrunner.errors import SpecError, Unavailable

workers = typer.Typer(
    help="Show workers, and empty one before you stop it.\n\n\b\nExample:\n  jobrunner workers list",
    no_args_is_help=True,
    rich_markup_mode=None,
)
WorkerArg = Annotated[int, typer.Argument(metavar="N", help="Number of the worker, as `workers list` shows it.")]
_LOOK_S = 0.2


@workers.command("list")
@takes_cluster
def list_workers(where: ClusterOptions, stale: StaleOpt = False, as_json: JsonOpt = False) -> None:
    """Show the state of every worker, and how much it runs.

    A suspect worker has missed heartbeats. A draining worker gets nothing new to do. Nor does an avoided one, for a
    while, because tasks have failed there or took too long.

    \b
    Example:
      jobrunner workers list
    """
    from jobrunner.cli.present import to_json, workers_text
    from jobrunner.protocol.cluster import cluster_view

    with open_client(where) as client:
        info = client.cluster(stale=stale)
    print(to_json({"workers": cluster_view(info).workers}) if as_json else workers_text(info))


@workers.command("drain")
@takes_cluster
def drain(
    where: ClusterOptions,
    worker: WorkerArg,
    wait: Annotated[
        float | None,
        typer.Option("--wait", metavar="S", help="Wait until you may stop it, but at most S seconds (then exit 3)."),
    ] = None,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Shown by `workers list`.")] = "",
) -> None:
    """Give a worker nothing new to do.

    You may stop the worker when nothing runs there and no job needs its map output. Then no task has to run again. The
    worker stays drained, also after a restart, until `workers resume`.

    \b
    Example:
      jobrunner workers drain 3 --wait 3600 --reason "new kernel" && ssh node3 systemctl stop jobrunner-worker
    """
    if wait is not None and wait < 0:
        raise SpecError(f"--wait: found {wait:g}, allowed: seconds, at least 0")
    with open_client(where) as client:
        deadline = time.monotonic() + (wait or 0.0)
        while True:
            left = client.drain_worker(worker, reason=reason)
            if left.drained or wait is None:
                break
            if time.monotonic() > deadline:
                raise Unavailable(
                    f"worker {worker} is not drained after {wait:g} s: {_rest(left.running, left.needed)}"
                )
            time.sleep(_LOOK_S)
    print(f"worker {worker} may stop" if left.drained else f"worker {worker}: {_rest(left.running, left.needed)}")


@workers.command("resume")
@takes_cluster
def resume(where: ClusterOptions, worker: WorkerArg) -> None:
    """Give a drained worker new tasks again.

    \b
    Example:
      jobrunner workers resume 3
    """
    with open_client(where) as client:
        client.drain_worker(worker, on=False)
    print(f"worker {worker} gets new attempts")


@workers.command("forget")
@takes_cluster
def forget(where: ClusterOptions, worker: WorkerArg) -> None:
    """Stop listing a lost worker that will not come back.

    `jobrunner doctor` reports a lost worker until then. If the worker starts again after all, it joins as usual.

    \b
    Example:
      jobrunner workers forget 3
    """
    with open_client(where) as client:
        client.forget_worker(worker)
    print(f"worker {worker} is no longer listed as lost")


def _rest(running: int, needed: int) -> str:
    return f"{running} attempts run there, {needed} of its map outputs are needed"
