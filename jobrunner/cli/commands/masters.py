"""The `masters` subcommands: `list`, `transfer`, `backup`, `restore`, `recover`, `add` and `remove`."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, existing_directory, open_client, settings_of
from jobrunner.cli.options import ConfigOpt, ConnectTimeoutOpt, DirOpt, JsonOpt, SetOpt, StaleOpt, takes_cluster
from jobrunner.cli.output.formatting import masters_text, to_json
from jobrunner.client.remote.cluster_connection import DEFAULT_DIR
from jobrunner.cluster.directory import locked, write_private
from jobrunner.support.errors import SpecError
from jobrunner.support.system.clock import rfc3339, wall_ms

if TYPE_CHECKING:
    from jobrunner.cluster.recovery import Recovery, SurvivingMaster
    from jobrunner.master.group.backup import Backup


masters = typer.Typer(
    help="Show, back up, add, replace and remove masters.\n\n\b\n"
    "Choosing a command:\n"
    "  a master's process died                jobrunner cluster up\n"
    "  a master's disk is lost                jobrunner masters add --replace N\n"
    "  a quorum is permanently lost           jobrunner masters recover\n"
    "  all stop at the same log entry         jobrunner masters recover --fail-job ID\n"
    "  all are lost; you have a backup        jobrunner masters restore FILE --dir NEW",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@masters.command("list")
@takes_cluster
def list_masters(where: ClusterOptions, stale: StaleOpt = False, as_json: JsonOpt = False) -> None:
    """List the masters and their roles.

    COMMIT and APPLIED are each master's commit index and applied index. They are lower on a lagging master.

    \b
    Example:
      jobrunner masters list
    """
    _print_masters(where, as_json=as_json, stale=stale)


@masters.command("transfer")
@takes_cluster
def transfer(
    where: ClusterOptions,
    to: Annotated[
        int | None, typer.Argument(metavar="[ID]", help="Id of the new leader.  [default: the longest log]")
    ] = None,
) -> None:
    """Transfer leadership, for example before a reboot.

    No data is lost, and the cluster does not wait for an election timeout. Requests are delayed briefly.

    \b
    Example:
      jobrunner masters transfer 2
    """
    with open_client(where) as client:
        print(f"master {client.transfer(to)} is now the leader")


# --- backup, restore and recover -------------------------------------------------------------------------------------


FileArg = Annotated[Path, typer.Argument(metavar="FILE", help="Backup file.", show_default=False)]
FailJobOpt = Annotated[
    list[str] | None,
    typer.Option("--fail-job", metavar="ID", help="Fail this job instead of resuming it. Repeatable."),
]


@masters.command("backup")
@takes_cluster
def backup(
    where: ClusterOptions,
    file: FileArg,
    offline: Annotated[
        bool, typer.Option("--offline", help="Back up a stopped cluster from the most recent log in --dir.")
    ] = False,
    as_json: JsonOpt = False,
) -> None:
    """Back up the masters' state to a file.

    The backup contains jobs (code and progress, but not data), locks and the key-value store. Jobs keep running during
    the backup. FILE is checksummed and readable only by its owner.

    \b
    Examples:
      jobrunner masters backup state.backup
      jobrunner masters backup state.backup --offline --dir /var/lib/jr     for a stopped cluster
    """
    from jobrunner.master.group.backup import decode_backup, encode_backup, state_of

    if offline:
        from jobrunner.cluster.recovery import Recovery

        recovery = Recovery(existing_directory(where.directory).absolute())
        if recovery.failure is not None:
            print(recovery.losses(), file=sys.stderr)
        data = encode_backup(recovery.backup())
    else:
        with open_client(where) as client:
            data = client.backup()
    saved = decode_backup(data, "the backup")
    # Fail now if the backup cannot be restored.
    state_of(saved, "the backup")
    try:
        write_private(file, data)
    except OSError as error:
        raise SpecError(f"{file}: cannot be written: {error.strerror or error}") from error
    if as_json:
        print(to_json(_backup_object(file, saved, len(data))))
    else:
        print(_backup_text(file, saved, len(data)))


@masters.command("restore")
def restore(
    file: FileArg,
    directory: Annotated[
        Path, typer.Option("--dir", metavar="DIR", help="Cluster directory to create. Must be empty if it exists.")
    ],
    masters: Annotated[
        int | None, typer.Option("--masters", metavar="N", help="Number of masters.  [default: unchanged]")
    ] = None,
    workers: Annotated[
        int | None, typer.Option("--workers", metavar="N", help="Number of workers.  [default: unchanged]")
    ] = None,
    addresses: Annotated[
        list[str] | None,
        typer.Option("--address", metavar="HOST:PORT", help="Address of a master on another machine. Repeatable."),
    ] = None,
    failed_jobs: FailJobOpt = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Create a new cluster from a backup.

    Stop the old cluster first, or both will run the same jobs. The new cluster has a new id and token. This command
    only creates the cluster directory; start the cluster with `jobrunner cluster up`.

    Unfinished jobs are listed. They resume and rerun their map tasks. Check any that use `--mode overwrite`: they
    also replace output written after the backup. Lock holders lose their locks, and ephemeral keys are deleted.

    The new cluster keeps the consensus protocol and the commit quorum, unless --set or --config changes them.

    Use --address for masters on several machines. Copy DIR to each machine, replacing the old cluster's files, and
    start the daemons as usual.

    \b
    Examples:
      jobrunner masters restore state.backup --dir /var/lib/jr-new
      jobrunner cluster up --dir /var/lib/jr-new
      jobrunner masters restore state.backup --dir new --address a:7100 --address b:7100 --address c:7100
    """
    from jobrunner.client.remote.client import parse_addresses
    from jobrunner.cluster.recovery import restore_cluster, restored_settings
    from jobrunner.master.group.backup import decode_backup

    saved = decode_backup(_read(file), str(file))
    parsed: tuple[str, ...] = ()
    if addresses:
        parsed = parse_addresses(addresses)
        if masters not in (None, len(parsed)):
            raise SpecError(f"--masters is {masters}, but --address names {len(parsed)}; omit --masters")
        masters = len(parsed)

    sets = list(sets or ())
    if workers is not None:
        if workers < 0:
            raise SpecError(f"--workers must be at least 0, not {workers}")
        # Keep `cluster up` from adding workers up to the old count.
        sets.append(f"cluster.workers={workers}")
    settings = restored_settings(saved, masters=masters, config=config, sets=sets)

    # Remote workers are started on their own machines.
    local_workers = 0 if parsed else settings.cluster.workers
    cluster = restore_cluster(
        saved,
        str(file),
        directory.absolute(),
        settings,
        workers=local_workers,
        now_ms=wall_ms(),
        addresses=parsed,
        failed_jobs=failed_jobs or (),
    )

    _print_unfinished_jobs(saved, file, failed_jobs or ())
    _print_next_step(saved, directory, is_remote=bool(parsed))
    if as_json:
        print(to_json({"cluster_id": cluster.cluster_id, "dir": str(directory), "masters": cluster.addresses}))
    else:
        print(cluster.cluster_id)


@masters.command("recover")
def recover(
    directory: DirOpt = None,
    yes: Annotated[bool, typer.Option("--yes", help="Proceed, accepting possible data loss.")] = False,
    failed_jobs: FailJobOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Recover from a lost quorum or a log entry that raises.

    Creates new masters from the longest surviving log. Without --yes, only reports what may be lost.

    If an entry of that log cannot be applied, the new masters start from the state before it. Pass the job that
    triggers the error to --fail-job, or it may stop them again.

    If the masters are merely down, use `jobrunner cluster up` instead. If there is still a leader, use `jobrunner
    masters add --replace N`, which loses nothing.

    The old directories are kept as master-N.old-M. The new masters reject any old master that comes back.

    On several machines, run this without --yes on each one, then with --yes on the one with the longest log. Copy its
    DIR to the other machines, replacing theirs, and start the daemons as usual.

    \b
    Example:
      jobrunner cluster down
      jobrunner masters recover
      jobrunner masters recover --yes
      jobrunner cluster up
    """
    from jobrunner.cluster.recovery import Recovery

    home = existing_directory(directory).absolute()
    with locked(home):
        recovery = Recovery(home)
        failed_ids = recovery.jobs_to_fail(failed_jobs or ())
        for line in _recovery_lines(recovery, failed_jobs or ()):
            print(line, file=sys.stderr)
        if yes:
            recovery.make_new_group(wall_ms(), failed_jobs=failed_ids)
    if as_json:
        print(to_json(_recovery_object(recovery, done=yes)))
    if not yes:
        raise SpecError("nothing was changed; pass --yes to create the new masters")
    if recovery.is_started_by_operator:
        next_step = f"copy {home} to all its machines, in place of the directories there, and start the daemons there"
    else:
        next_step = f"start it: jobrunner cluster up --dir {home}"
    print(f"done; {next_step}", file=sys.stderr)


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise SpecError(f"{file}: cannot be read: {error.strerror or error}") from error


# --- output ----------------------------------------------------------------------------------------------------------


def _print_next_step(saved: "Backup", directory: Path, *, is_remote: bool) -> None:
    if is_remote:
        next_step = f"copy {directory} to its machines, and start all its daemons there"
    else:
        next_step = f"start it: jobrunner cluster up --dir {directory}"
    print(f"created a new cluster from the state of {rfc3339(saved.about.made_ms)}; {next_step}", file=sys.stderr)


def _print_unfinished_jobs(backup: "Backup", file: Path, failed_jobs: Sequence[str]) -> None:
    from jobrunner.master.group.backup import state_of

    for job in state_of(backup, str(file)).active.values():
        submit = job.submit
        if not job.ended and submit.job not in failed_jobs:
            print(f"job {submit.job} ({submit.name}) will resume and write {submit.output}", file=sys.stderr)
    for id in failed_jobs:
        print(_failed_job_line(id), file=sys.stderr)


def _failed_job_line(id: str) -> str:
    return f"job {id} will not resume: it fails, unless its output is already published"


def _backup_object(file: Path, backup: "Backup", size: int) -> dict[str, object]:
    about = backup.about
    return {
        "file": os.fspath(file),
        "bytes": size,
        "cluster_id": about.cluster_id,
        "member": about.member,
        "epoch": about.epoch,
        "index": about.index,
        "made_at": rfc3339(about.made_ms),
        "complete": about.complete,
    }


def _backup_text(file: Path, backup: "Backup", size: int) -> str:
    about = backup.about
    text = f"{file}: {size} bytes, cluster {about.cluster_id} up to entry {about.index} of epoch {about.epoch}"
    if not about.complete:
        text += " (entries committed later are missing)"
    return text


def _master_line(master: "SurvivingMaster") -> str:
    if master.log is None:
        return f"master {master.master_id}: cannot be used: {master.problem}"
    log = f"log up to entry {master.log.last_index} of epoch {master.log.last_term}"
    if master.problem:
        return f"master {master.master_id}: cannot be used: {master.problem} ({log})"
    return f"master {master.master_id}: {log}, known to be committed up to {master.log.commit}"


def _recovery_lines(recovery: "Recovery", failed_jobs: Sequence[str]) -> list[str]:
    concerned = [] if recovery.failure is None else recovery.failure.jobs
    resumed = [id for id in concerned if id not in failed_jobs]
    return [
        *map(_master_line, recovery.masters),
        f"recovering from master {recovery.best.master_id}, with {len(recovery.masters)} new masters "
        "and a new cluster id",
        recovery.losses(),
        *map(_failed_job_line, failed_jobs),
        *(f"job {id} may stop the masters again; to prevent that, pass --fail-job {id}" for id in resumed),
    ]


def _recovery_object(recovery: "Recovery", *, done: bool) -> dict[str, object]:
    return {
        "done": done,
        "cluster_id": recovery.cluster.cluster_id,
        "from": recovery.best.master_id,
        "may_be_lost": not recovery.is_complete,
        "masters": [_master_object(master) for master in recovery.masters],
    }


def _master_object(master: "SurvivingMaster") -> dict[str, object]:
    last_index = None
    commit_index = None
    if master.log is not None:
        last_index = master.log.last_index
        commit_index = master.log.commit
    return {
        "id": master.master_id,
        "usable": not master.problem,
        "last_index": last_index,
        "commit_index": commit_index,
        "problem": master.problem or None,
    }


# --- add and remove --------------------------------------------------------------------------------------------------


@masters.command("add")
def add(
    master_id: Annotated[
        int | None, typer.Option("--id", metavar="N", help="Id of the new master.  [default: the lowest unused]")
    ] = None,
    replace: Annotated[int | None, typer.Option("--replace", metavar="N", help="Replace the lost master N.")] = None,
    directory: DirOpt = None,
    connect_timeout: ConnectTimeoutOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Add a master or replace a lost one, without downtime.

    The new master starts on this machine and replicates the log from the others. The masters must have a leader;
    otherwise see `jobrunner masters recover`.

    If the command is interrupted, run it again. Use an odd number of masters: four tolerate only one failure, the same
    as three. A replaced master's directory is kept as master-N.old-M.

    \b
    Examples:
      jobrunner masters add --replace 1       after a disk failure or corruption
      jobrunner masters add; jobrunner masters add           from 3 masters to 5
    """
    from jobrunner.cluster.members import add_master, replace_master

    if master_id is not None and replace is not None:
        raise SpecError("--id and --replace cannot be used together")
    home = directory or DEFAULT_DIR
    timeout_s = _connect_timeout_s(home, connect_timeout)
    if replace is not None:
        replace_master(home, replace, timeout_s=timeout_s, log=_log)
    else:
        add_master(home, master_id, timeout_s=timeout_s, log=_log)
    _print_masters(ClusterOptions(directory=home, connect_timeout_s=connect_timeout), as_json=as_json)


@masters.command("remove")
def remove(
    id_or_member: Annotated[
        str,
        typer.Argument(metavar="ID|MEMBER", help="Master id or member UUID, from `masters list`.", show_default=False),
    ],
    directory: DirOpt = None,
    connect_timeout: ConnectTimeoutOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Permanently remove a master and stop its process.

    A quorum of the remaining masters must be running. The directory is kept as master-N.old-M, but the master cannot
    rejoin.

    \b
    Example:
      jobrunner masters remove 4; jobrunner masters remove 3           from 5 masters to 3
    """
    from jobrunner.cluster.members import remove_master

    home = directory or DEFAULT_DIR
    remove_master(home, id_or_member, timeout_s=_connect_timeout_s(home, connect_timeout), log=_log)
    _print_masters(ClusterOptions(directory=home, connect_timeout_s=connect_timeout), as_json=as_json)


def _log(line: str) -> None:
    print(line, file=sys.stderr)


def _connect_timeout_s(home: Path, connect_timeout: ConnectTimeoutOpt) -> float:
    """Return the timeout for reaching the masters. Raises SpecError if there is no cluster directory."""
    if not (home / "cluster.json").is_file():
        raise SpecError(f"--dir: no cluster directory {str(home)!r}")
    where = ClusterOptions(directory=home, connect_timeout_s=connect_timeout)
    return settings_of(where, config=home / "cluster.toml", sets=()).limits.connect_timeout_ms / 1000


def _print_masters(where: ClusterOptions, *, as_json: bool, stale: bool = False) -> None:
    with open_client(where) as client:
        info = client.cluster(stale=stale)
    print(to_json({"masters": info.masters}) if as_json else masters_text(info))
