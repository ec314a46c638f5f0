"""The `workers` subcommands: `drain`, `resume` and `forget`."""

import time
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, open_client
from jobrunner.cli.options import takes_cluster
from jobrunner.protocol.status import WorkerState
from jobrunner.support.errors import ClusterUnavailable, SpecError

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.protocol.cluster import DrainStatus

workers = typer.Typer(
    help="Drain, resume and forget workers.\n\n\b\nExample:\n  jobrunner workers drain 3",
    no_args_is_help=True,
    rich_markup_mode=None,
)
WorkerArg = Annotated[int, typer.Argument(metavar="ID", help="Worker id, from `cluster status`.")]
OptionalWorkerArg = Annotated[int | None, typer.Argument(metavar="[ID]", help="Worker id, from `cluster status`.")]
AllOpt = Annotated[bool, typer.Option("--all", help="All workers that are not lost, instead of ID.")]
_POLL_S = 0.2


@workers.command("drain")
@takes_cluster
def drain(
    where: ClusterOptions,
    worker: OptionalWorkerArg = None,
    all_workers: AllOpt = False,
    wait: Annotated[
        float | None, typer.Option("--wait", metavar="S", help="Wait up to S seconds for the drain; exit 3 on timeout.")
    ] = None,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Reason, shown by `cluster status`.")] = "",
) -> None:
    """Stop assigning new tasks to a worker.

    Other workers copy the map output that jobs still need, unless it is in a checkpoint. Once the worker is drained,
    you can stop it without causing any task to rerun. It stays drained, even across restarts, until you run
    `workers resume`.

    \b
    Example:
      jobrunner workers drain 3 --wait 3600 --reason "new kernel" && ssh node3 systemctl stop jobrunner-worker
    """
    if wait is not None and wait < 0:
        raise SpecError(f"--wait must be at least 0 seconds, not {wait:g}")

    with open_client(where) as client:
        deadline = time.monotonic() + (wait or 0.0)
        numbers = _selected_workers(client, worker, all_workers=all_workers)

        # Keep the other workers from taking new tasks while the first one drains.
        for number in numbers[1:]:
            client.drain_worker(number, reason=reason)

        for number in numbers:
            while True:
                status = client.drain_worker(number, reason=reason)
                if status.drained or wait is None:
                    break
                if time.monotonic() > deadline:
                    raise ClusterUnavailable(
                        f"worker {number} is not drained after {wait:g} s: {_remaining_work(status)}"
                    )
                time.sleep(_POLL_S)

            if status.drained:
                print(f"worker {number} is drained and can be stopped")
            else:
                print(f"worker {number}: {_remaining_work(status)}")


@workers.command("resume")
@takes_cluster
def resume(where: ClusterOptions, worker: OptionalWorkerArg = None, all_workers: AllOpt = False) -> None:
    """Resume assigning tasks to a drained worker.

    \b
    Example:
      jobrunner workers resume 3
    """
    with open_client(where) as client:
        for number in _selected_workers(client, worker, all_workers=all_workers):
            client.drain_worker(number, on=False)
            print(f"worker {number} is accepting new attempts")


@workers.command("forget")
@takes_cluster
def forget(where: ClusterOptions, worker: WorkerArg) -> None:
    """Remove a permanently lost worker from the list.

    If the worker does restart, it rejoins as usual.

    \b
    Example:
      jobrunner workers forget 3
    """
    with open_client(where) as client:
        client.forget_worker(worker)
    print(f"worker {worker} is no longer listed as lost")


def _remaining_work(status: "DrainStatus") -> str:
    return f"{status.running} attempts running, {status.needed} of its map outputs are needed"


def _selected_workers(client: "Client", worker: int | None, *, all_workers: bool) -> list[int]:
    """Return the ids of the workers that the arguments name. Raises SpecError."""
    if all_workers == (worker is not None):
        raise SpecError("give either a worker's id or --all")
    if worker is not None:
        return [worker]
    return sorted({info.id for info in client.cluster().workers if info.state != WorkerState.LOST})
