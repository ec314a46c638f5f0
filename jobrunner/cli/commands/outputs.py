"""The `verify`, `recover`, `gc` and `compact` commands, which check and repair outputs without a cluster."""

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from msgspec.structs import replace

from jobrunner.cli.discovery import ClusterOptions, locate, open_client, settings_of
from jobrunner.cli.options import ConfigOpt, JsonOpt, SetOpt, takes_cluster
from jobrunner.cli.output.formatting import to_json
from jobrunner.data.storage.options import DEFAULT_STORAGE, StorageOptions
from jobrunner.data.storage.urls import is_local
from jobrunner.protocol.default_options import set_defaults
from jobrunner.support.errors import ClusterUnavailable, CommitRefused, CorruptData, SpecError
from jobrunner.support.settings.loader import load_settings

if TYPE_CHECKING:
    from jobrunner.commit.recovery import Leftover

OutputArg = Annotated[str, typer.Argument(metavar="OUTPUT", help="Output directory or URL.", show_default=False)]


def recover(output: OutputArg, config: ConfigOpt = None, sets: SetOpt = None, as_json: JsonOpt = False) -> None:
    """Publish finished output after losing all masters.

    Completes a commit that was interrupted by the loss of the masters. It is always safe to run.

    The output of unfinished jobs stays hidden; use `jobrunner gc` to delete it. Exits with status 2 if an output cannot
    be published.

    \b
    Example:
      jobrunner recover /data/counts
    """
    from jobrunner.commit import maintenance
    from jobrunner.commit.recovery import RecoveryOutcome

    with _storage_options([output], config, sets).applied():
        recovered = maintenance.recover(output)
    if as_json:
        print(to_json({"jobs": recovered}))
    else:
        for result in recovered:
            line = f"job {result.job}: {result.outcome}"
            if result.detail:
                line += f": {result.detail}"
            print(line)
        if not recovered:
            print("nothing to recover")
    refused = [result for result in recovered if result.outcome is RecoveryOutcome.REFUSED]
    if refused:
        text = f"{len(refused)} of {len(recovered)} jobs cannot be published: {refused[0].detail}"
        raise CommitRefused(text, url=output)


@takes_cluster
def gc(
    where: ClusterOptions,
    output: Annotated[
        str | None, typer.Argument(metavar="[OUTPUT]", help="Output directory or URL.", show_default=False)
    ] = None,
    delete: Annotated[bool, typer.Option("--delete", help="Delete the files instead of listing them.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation before deleting.")] = False,
    checkpoint: Annotated[
        str | None, typer.Option("--checkpoint", metavar="URL", help="Also look for finished work in this checkpoint.")
    ] = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
) -> None:
    """List or delete what dead jobs left behind.

    Failed jobs keep their finished work for --resume. Temporary files remain only if all masters or workers are lost.
    Files of jobs running on your cluster are never deleted. If an output is ready to be published, use
    `jobrunner recover` instead.

    Without OUTPUT, searches this machine for directories left by killed `jobrunner run` commands. In both cases, also
    searches your cache directory and your cluster's workers for the finished work of your jobs.

    \b
    Examples:
      jobrunner gc /data/counts
      jobrunner gc /data/counts --delete
    """
    with _storage_options([output, checkpoint], config, sets).applied():
        if output is None:
            _gc_runs(delete=delete)
        else:
            _gc_output(where, output, delete=delete, yes=yes)
        _gc_finished_work(where, output, checkpoint, delete=delete)


def _gc_output(where: ClusterOptions, output: str, *, delete: bool, yes: bool) -> None:
    from jobrunner.client.remote.work_collector import running_jobs
    from jobrunner.commit.maintenance import OutputGarbage

    garbage = OutputGarbage(output)
    if not garbage.leftovers:
        print("no leftovers from dead jobs")
        return
    running = set[str]()
    if _has_cluster(where):
        with open_client(where) as client:
            running = running_jobs(client)
    for leftover in garbage.leftovers:
        print(_leftover_line(leftover, running, output))
    deletable = garbage.deletable(running) if delete else []
    if deletable and not yes:
        typer.confirm("Are you sure that none of these jobs is running on another cluster?", abort=True, err=True)
    for leftover in deletable:
        garbage.delete(leftover)
        print(f"deleted: {leftover.job or 'unfinished uploads'}")


def _gc_runs(*, delete: bool) -> None:
    from jobrunner.cluster.run_directory import killed_runs

    directories = killed_runs()
    for run in directories:
        if not delete:
            print(f"{run.path}: left by a killed run")
        elif run.delete_if_killed():
            print(f"deleted: {run.path}")
        else:
            print(f"{run.path}: cannot be deleted", file=sys.stderr)
    if not directories:
        print("no leftovers from killed runs")


def _gc_finished_work(where: ClusterOptions, output: str | None, checkpoint: str | None, *, delete: bool) -> None:
    from jobrunner.client.remote.work_collector import WorkCollector

    collector = WorkCollector(output=output, checkpoint=checkpoint)
    if _has_cluster(where):
        located = locate(where)
        settings = settings_of(ClusterOptions(), config=located.settings_file, sets=())
        # A stopped cluster must not delay `gc` for the whole of limits.connect_timeout_ms.
        timeout_s = where.connect_timeout_s or settings.probe_timeout_s
        try:
            with open_client(replace(where, connect_timeout_s=timeout_s)) as client:
                collector.add_cluster(client)
        except ClusterUnavailable:
            print("the cluster is not reachable: skipping its workers on other machines", file=sys.stderr)
            if located.directory is not None:
                collector.add_stopped_cluster(located.directory)
    for line in collector.collect(delete=delete, warn=lambda text: print(text, file=sys.stderr)):
        print(line)


def compact(
    table: Annotated[str, typer.Argument(metavar="TABLE", help="Directory, URL or identifier.", show_default=False)],
    format: Annotated[str | None, typer.Option("--format", metavar="NAME[:K=V,...]", help="delta or iceberg.")] = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Combine the small files of a Delta or Iceberg table.

    Changes no row and deletes no history. Other writers may commit meanwhile. No cluster is required.

    \b
    Examples:
      jobrunner compact s3://lake/orders
      jobrunner compact shop.sales --format iceberg:catalog=./lake
    """
    from jobrunner.lakehouse.commit import compaction

    with set_defaults({"settings": load_settings(config, sets or ())}):
        report = compaction.compact(table, format)
    if as_json:
        print(to_json(report))
    else:
        print(f"data files: {report.files_removed} removed, {report.files_added} added, {report.files_kept} kept")


def _storage_options(urls: list[str | None], config: Path | None, sets: list[str] | None) -> StorageOptions:
    """Return the credentials and options in `storage.config_dir`, unless nothing calls for loading the settings."""
    if config is None and not sets and all(map(is_local, filter(None, urls))):
        return DEFAULT_STORAGE
    return StorageOptions(load_settings(config, sets or ()).storage)


def _has_cluster(where: ClusterOptions) -> bool:
    try:
        locate(where)
    except SpecError:
        if where.cluster or where.directory:
            raise
        return False
    return True


def _leftover_line(leftover: "Leftover", running: set[str], output: str) -> str:
    if leftover.job:
        description = f"job {leftover.job}: {leftover.files} files"
    else:
        description = f"{len(leftover.uploads)} unfinished uploads"
    if leftover.job in running:
        return f"{description}; still running"
    if leftover.is_decided:
        # The masters had decided to commit this job.
        return f"{description}; ready to publish: `jobrunner recover {shlex.quote(output)}` finishes it"
    return description


def verify(output: OutputArg, config: ConfigOpt = None, sets: SetOpt = None, as_json: JsonOpt = False) -> None:
    """Check that an output is complete and unmodified.

    Compares the files with the sizes and checksums in the _SUCCESS manifest, or with the metadata of a Delta or
    Iceberg table. No cluster is required. Exits with status 5 if a file is missing or corrupt.

    \b
    Example:
      jobrunner verify counts
    """
    from jobrunner.commit import maintenance

    with _storage_options([output], config, sets).applied():
        report = maintenance.verify(output)
    if as_json:
        fields = msgspec.structs.asdict(report)
        print(to_json({"output": fields.pop("path"), "ok": report.ok, **fields}))
    if not report.ok:
        for problem in report.problems:
            print(problem, file=sys.stderr)
        raise CorruptData(f"{report.path} does not match its manifest; problems found: {len(report.problems)}")
    if not as_json:
        summary = f"{report.parts} parts, {report.records} records"
        # Empty for a table whose files were all written by other programs.
        if report.job:
            summary = f"job {report.job}, {summary}"
        print(f"{report.path} is intact: {summary}")
