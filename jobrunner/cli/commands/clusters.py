"""The `cluster` subcommands, and the `master` and `worker` daemon commands."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, existing_directory, locate, open_client, settings_of
from jobrunner.cli.options import ConfigOpt, DirOpt, JsonOpt, SetOpt, SlotsOpt, StaleOpt, takes_cluster
from jobrunner.client.remote.cluster_connection import DEFAULT_DIR
from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.master.config import consensus_info
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.loader import named_settings

if TYPE_CHECKING:
    from jobrunner.cluster.ray.launch import RayStatus

cluster = typer.Typer(
    help="Start, inspect and stop a cluster.\n\n\b\nExample:\n  jobrunner cluster up;  jobrunner cluster status",
    no_args_is_help=True,
    rich_markup_mode=None,
)

# A worker preloads these, or their import would delay the first tasks of every dataset.
_DATASET_MODULES = (
    "jobrunner.data.formats.projection",
    "jobrunner.data.formats.tabular.parquet",
    "jobrunner.dataset.operators.records.transport",
    "jobrunner.dataset.operators.spreading",
    "jobrunner.dataset.operators.tables.dictionaries",
    "jobrunner.dataset.operators.tables.joins",
    "pyarrow.parquet",
)


@cluster.command("up")
def up(
    directory: DirOpt = None,
    masters: Annotated[
        int | None, typer.Option("--masters", metavar="N", help="Number of masters.  [default: 3]")
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option("--workers", metavar="N", help="Number of workers.  [default: 2; on Ray, as many as needed]"),
    ] = None,
    slots: SlotsOpt = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
    ray: Annotated[bool, typer.Option("--ray", help="Run on Ray, with workers that follow the load.")] = False,
    ray_address: Annotated[
        str | None, typer.Argument(metavar="[ADDRESS]", help="Ray address (host:port) for --ray.  [default: local]")
    ] = None,
) -> None:
    """Start a local cluster in the background.

    Returns once the cluster accepts jobs. Masters and workers keep running until `jobrunner cluster down`.

    Run the command again to restart daemons that have died or to add workers. All other settings of an existing cluster
    are unchanged. If a worker fails to start, the others keep running and the error points to its log.

    \b
    Examples:
      jobrunner cluster up                           3 masters and 2 workers, in ./.jobrunner
      jobrunner cluster up --dir /var/lib/jr --workers 4 --slots 2
      jobrunner cluster up --ray                     on the local Ray, started if needed
      jobrunner cluster up --ray head:6379 --workers 8
    """
    if ray_address is not None and not ray:
        raise SpecError(f"unexpected argument {ray_address!r}; use --dir for a directory, or --ray for Ray's address")
    from jobrunner.cluster.local import cluster_up, ignored_options

    home = directory or DEFAULT_DIR
    existing_config = home / "cluster.toml"
    if config is None and existing_config.is_file():
        config = existing_config
    sets = list(sets or ())
    if masters is not None:
        sets.append(f"cluster.masters={masters}")
    if workers is not None:
        sets.append(f"cluster.workers={workers}")
    _check_slots(slots)
    settings = settings_of(ClusterOptions(), config=config, sets=sets)
    named = named_settings(config, sets)
    if ray:
        from jobrunner.cluster.ray.launch import ray_up
        from jobrunner.cluster.ray.placement import with_limits

        if workers == 0:
            raise SpecError("--workers is an upper limit on Ray, so it must be at least 1; omit it for no limit")
        limited = with_limits(settings, workers=workers, slots=slots)
        started, warnings = ray_up(home, ray_address or "", limited, named)
        if workers and settings.ray.workers_max not in (0, workers):
            warnings.append(f"--workers is ignored, because the setting ray.workers_max is {settings.ray.workers_max}")
        for line in warnings:
            print(f"warning: {line}", file=sys.stderr)
    else:
        started = cluster_up(home, settings, workers=settings.cluster.workers, slots=slots, named=named)
        for line in ignored_options(started, settings, workers=workers, slots=slots):
            print(f"the existing cluster keeps its settings: {line}", file=sys.stderr)
    place = " on Ray" if ray else ""
    print(f"cluster {started.cluster_id} accepts jobs{place}; its directory is {home}", file=sys.stderr)
    print(",".join(started.addresses))


def _check_slots(slots: int | None) -> None:
    if slots is not None and slots < 1:
        raise SpecError(f"--slots must be at least 1, not {slots}")


@cluster.command("status")
@takes_cluster
def status(where: ClusterOptions, stale: StaleOpt = False, as_json: JsonOpt = False) -> None:
    """Show masters, quorums, workers and job counts.

    A suspect worker has missed heartbeats. A draining worker receives no new tasks. An avoided worker temporarily
    receives none because tasks failed or ran too slowly on it.

    \b
    Examples:
      jobrunner cluster status
      jobrunner cluster status --json | jq .leader
    """
    from jobrunner.cli.output.formatting import cluster_object, cluster_text, to_json

    # Do this first: it also discovers masters that Ray has moved to other nodes.
    ray = _ray_status(where)
    with open_client(where) as client:
        info = client.cluster(stale=stale)
    print(to_json(cluster_object(info, ray)) if as_json else cluster_text(info, ray))


def _ray_status(where: ClusterOptions) -> "RayStatus | None":
    """Return the status of the cluster's Ray actors, or None if it is not on Ray or has no directory."""
    try:
        directory = locate(where).directory
        if directory is None:
            return None
        cluster = ClusterDir.read(directory)
    except SpecError:
        # `open_client` raises this error again, with more detail.
        return None
    if cluster.file.ray is None:
        return None
    from jobrunner.cluster.ray.launch import ray_status

    return ray_status(cluster)


@cluster.command("down")
def down(directory: DirOpt = None) -> None:
    """Stop a cluster.

    Running jobs are not lost: they resume when `jobrunner cluster up` restarts the cluster.

    \b
    Example:
      jobrunner cluster down --dir /var/lib/jr
    """
    from jobrunner.cluster.local import cluster_down

    home = existing_directory(directory)
    if ClusterDir.read(home).file.ray is not None:
        from jobrunner.cluster.ray.launch import ray_down

        lines = ray_down(home)
    else:
        lines = cluster_down(home)
    for line in lines or ["nothing was running"]:
        print(line, file=sys.stderr)


@cluster.command("init")
def init(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Cluster directory to create.")],
    addresses: Annotated[
        list[str],
        typer.Option("--address", metavar="HOST:PORT", help="Master address. Repeat for each of 1, 3 or 5 masters."),
    ],
    slots: SlotsOpt = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
) -> None:
    """Create the files for a multi-machine cluster.

    Nothing is started. Copy DIR, and the certificates named in the settings, to the same path on every machine. Then
    run `jobrunner master` and `jobrunner worker` under systemd or another service manager.

    Prints the masters' quorums and the failures that they survive. `cluster.consensus` and `cluster.commit_quorum`
    cannot be changed later.

    \b
    Example:
      jobrunner cluster init /etc/jobrunner --config my.toml --address a:7100 --address b:7100 --address c:7100
      jobrunner master --config /etc/jobrunner/cluster.toml --id 0 --init       on machine a; 1 on b, 2 on c
      jobrunner worker --config /etc/jobrunner/cluster.toml --host a
    """
    from jobrunner.cli.output.formatting import consensus_text
    from jobrunner.client.remote.client import parse_addresses

    parsed = parse_addresses(addresses)
    if len(set(parsed)) < len(parsed):
        raise SpecError(f"--address must be different for each master, but is {', '.join(addresses)}")
    sets = [*(sets or ()), f"cluster.masters={len(parsed)}"]
    settings = settings_of(ClusterOptions(), config=config, sets=sets)
    named = named_settings(config, sets)
    _check_slots(slots)
    created = create_cluster_dir(directory, settings, workers=0, slots=slots or 0, addresses=parsed, named=named)
    print(consensus_text(consensus_info(settings.cluster, len(parsed))), file=sys.stderr)
    next_step = f"copy {directory} to its machines, and start its daemons there"
    print(f"cluster {created.cluster_id}: {next_step}", file=sys.stderr)


@cluster.command("certificates")
def certificates(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for ca.pem, ca.key, cert.pem, key.pem.")],
) -> None:
    """Create TLS certificates for a multi-machine cluster.

    Prints the lines to add to the cluster's settings file. Daemons and administrators need ca.pem, cert.pem and
    key.pem. Users with a personal token get only ca.pem. Store ca.key separately: it can sign new certificates.

    \b
    Example:
      jobrunner cluster certificates /etc/jobrunner/tls
    """
    paths = make_certificates(directory)
    print(f'[cluster]\ntls_ca = "{paths.ca}"\ntls_cert = "{paths.cert}"\ntls_key = "{paths.key}"')


BindOpt = Annotated[
    str | None,
    typer.Option(
        "--bind",
        metavar="ADDRESS[:PORT]",
        help="Address to listen on, such as 0.0.0.0 or :: for all interfaces.  [default: the advertised address]",
    ),
]


def master(
    config: Annotated[
        Path, typer.Option("--config", metavar="DIR/cluster.toml", help="Settings file in the cluster directory.")
    ],
    master_id: Annotated[int, typer.Option("--id", metavar="N", help="Master id: 0, 1, 2 ...")],
    init: Annotated[
        bool, typer.Option("--init", help="If there is no local log, bootstrap a new group or join the running one.")
    ] = False,
    join: Annotated[bool, typer.Option("--join", help="If there is no local log, join the running group.")] = False,
    bind: BindOpt = None,
) -> None:
    """Run one master in the foreground.

    Intended for a service manager such as systemd, where you should always pass --init. On first start, the masters
    wait for each other. If a machine later loses its disk, its master automatically replicates the log from the others
    and replaces the lost member.

    \b
    Examples:
      jobrunner master --config /var/lib/jr/cluster.toml --id 0 --init
      jobrunner master --config /var/lib/jr/cluster.toml --id 3 --join      add a master to a running cluster
      jobrunner master --config /var/lib/jr/cluster.toml --id 0 --init --bind 0.0.0.0      behind NAT
    """
    if init and join:
        raise SpecError("--init and --join cannot be used together")
    from jobrunner.cluster.daemons import run_master

    # --init can create the file.
    if not init:
        _check_config(config)
    raise typer.Exit(run_master(config, master_id, init=init, join=join, bind=bind))


def worker(
    config: Annotated[
        Path, typer.Option("--config", metavar="DIR/cluster.toml", help="Settings file in the cluster directory.")
    ],
    number: Annotated[
        int | None, typer.Option("--id", metavar="N", help="Use DIR/worker-N.  [default: an unused directory]")
    ] = None,
    host: Annotated[
        str | None,
        typer.Option(
            "--host",
            metavar="HOST[:PORT]",
            help="Address advertised to other machines.  [default: this machine's address on the route to the masters]",
        ),
    ] = None,
    port: Annotated[
        int | None, typer.Option("--port", metavar="N", help="Port to listen on.  [default: any free port]")
    ] = None,
    bind: BindOpt = None,
    slots: Annotated[
        int | None, typer.Option("--slots", metavar="N", help="Concurrent attempts.  [default: number of CPUs]")
    ] = None,
) -> None:
    """Run one worker in the foreground.

    Intended for a service manager such as systemd. Options override environment variables such as
    JOBRUNNER_WORKER__PORT, which override [worker] in cluster.toml.

    \b
    Examples:
      jobrunner worker --config /var/lib/jr/cluster.toml
      jobrunner worker --config /var/lib/jr/cluster.toml --host node7 --port 7200      behind a firewall
      jobrunner worker --config /var/lib/jr/cluster.toml --host gateway:17200 --bind 0.0.0.0 --port 7200      behind NAT
    """
    from jobrunner.cluster.daemons import WorkerOptions, run_worker

    options = WorkerOptions(host=host, port=port, bind=bind, slots=slots)
    _check_config(config)
    raise typer.Exit(run_worker(config, number, options, preload=_DATASET_MODULES))


def _check_config(path: Path) -> None:
    if not path.is_file():
        raise SpecError(f"--config: no file {str(path)!r}")
