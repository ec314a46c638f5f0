"""The `verify`, `recover`, `gc` and `compact` commands, which check and repair outputs without a cluster."""

import os
import shlex
import sys
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from jobrunner.cli.discovery import ClusterOptions, locate, open_client, settings_of
from jobrunner.cli.options import ConfigOpt, JsonOpt, SetOpt, takes_cluster
from jobrunner.support.errors import CommitRefused, CorruptData, SpecError, Unavailable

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
    from jobrunner.cli.output.formatting import to_json
    from jobrunner.commit.recovery import RecoveryOutcome
    from jobrunner.commit.registry import committer_at

    use_stores(output, config, sets)
    try:
        recovered = committer_at(output).open_location(output).recover()
    except OSError as error:
        raise unreadable(output, error) from error
    if as_json:
        print(to_json({"jobs": recovered}))
    else:
        for one in recovered:
            line = f"job {one.job}: {one.outcome}"
            if one.detail:
                line += f": {one.detail}"
            print(line)
        if not recovered:
            print("nothing to recover")
    refused = [one for one in recovered if one.outcome is RecoveryOutcome.REFUSED]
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

    Without OUTPUT, searches this machine for directories left by killed `jobrunner run` commands. Your finished work
    for OUTPUT, or for all outputs, is looked for in your cache directory and on the workers of your cluster.

    \b
    Examples:
      jobrunner gc /data/counts
      jobrunner gc /data/counts --delete
    """
    use_stores(checkpoint or output or "", config, sets)
    if output is None:
        _gc_runs(delete=delete)
    else:
        use_stores(output, config, sets)
        _gc_output(where, output, delete=delete, yes=yes)
    _gc_finished_work(where, output, checkpoint, delete=delete)


def _gc_output(where: ClusterOptions, output: str, *, delete: bool, yes: bool) -> None:
    from jobrunner.commit.registry import committer_at

    try:
        location = committer_at(output).open_location(output)
        leftovers = location.leftovers()
        if not leftovers:
            print("no leftovers from dead jobs")
            return
        running = _running(where)
        needed = {one.job for one in leftovers if one.is_decided or one.job in running}
        # Unfinished uploads do not identify their job, so keep them all while any job might need one.
        unneeded = [one for one in leftovers if one.job not in needed and (one.job or not needed)]
        for one in leftovers:
            print(_line(one, running, output))
        if not delete or not unneeded:
            return
        if not yes:
            typer.confirm("Are you sure that none of these jobs is running on another cluster?", abort=True, err=True)
        for one in unneeded:
            location.delete(one)
            print(f"deleted: {one.job or 'unfinished uploads'}")
    except OSError as error:
        raise unreadable(output, error) from error


def _gc_runs(*, delete: bool) -> None:
    from jobrunner.cluster.run_directory import delete_killed_run, killed_runs

    directories = killed_runs()
    for path in directories:
        if not delete:
            print(f"{path}: left by a killed run")
        elif delete_killed_run(path):
            print(f"deleted: {path}")
        else:
            print(f"{path}: cannot be deleted", file=sys.stderr)
    if not directories:
        print("no leftovers from killed runs")


def _gc_finished_work(where: ClusterOptions, output: str | None, checkpoint: str | None, *, delete: bool) -> None:
    from jobrunner.client.submission.preparation import this_user
    from jobrunner.data.storage.urls import canonical_url
    from jobrunner.engine.resume.matching import History
    from jobrunner.engine.resume.retention import cache_store, stores_in_cluster_directory
    from jobrunner.engine.resume.stores import WorkStore, checkpoint_store, scope_of
    from jobrunner.protocol.rpc.tokens import AccessRole

    user = this_user()
    users = {user}
    running = set[str]()
    shared = None
    if checkpoint:
        shared = checkpoint_store(canonical_url(checkpoint))
    stores: list[WorkStore] = [cache_store()]
    if _has_cluster(where):
        located = locate(where)
        settings = settings_of(ClusterOptions(), config=located.settings_file, sets=())
        # A stopped cluster must not delay `gc` for the whole of limits.connect_timeout_ms.
        timeout_s = where.connect_timeout_s or settings.probe_timeout_s
        try:
            with open_client(replace(where, connect_timeout_s=timeout_s)) as client:
                if client.grant is not None:
                    client.grant.require(AccessRole.SUBMIT)
                    users.add(client.grant.user)
                stores += client._kept_work(user, "").stores
                running = {job.id for job in client.jobs() if not job.cleaned_up}
        except Unavailable:
            print("the cluster is not reachable: skipping its workers on other machines", file=sys.stderr)
            if located.directory is not None:
                stores += stores_in_cluster_directory(located.directory)
    if shared is not None:
        stores.append(shared)
    for store, user in product(stores, sorted(users)):
        try:
            for lineage in store.lineages(scope_of(user, output and canonical_url(output))):
                if not store.names(lineage):  # Some object stores list deleted directories for a while.
                    continue
                history = History(lineage)
                history.add(store)
                if history.runs:
                    what = f"job {history.latest.job} with output {history.latest.output}"
                else:
                    what = lineage
                line = f"{what}: {len(history.tasks)} finished tasks in {store}"
                if any(run.job in running for run in history.runs.values()):
                    print(f"{line}; still running")
                elif delete:
                    store.delete(lineage)
                    print(f"deleted: {line}")
                else:
                    print(line)
        except OSError as error:
            if store is shared:
                raise SpecError(f"checkpoint: {store}: {error.strerror or error}") from error
            print(f"{store}: {error.strerror or error}", file=sys.stderr)


def compact(
    table: Annotated[str, typer.Argument(metavar="TABLE", help="Directory, URL or identifier.", show_default=False)],
    format: Annotated[str | None, typer.Option("--format", metavar="NAME[:OPTIONS]", help="The table's kind.")] = None,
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
    from jobrunner.cli.output.formatting import to_json
    from jobrunner.commit.lakehouse import compaction

    use_stores(table, config, sets)
    report = compaction.compact(table, format)
    if as_json:
        print(to_json(report))
    else:
        print(f"data files: {report.files_removed} removed, {report.files_added} added, {report.files_kept} kept")


def use_stores(url: str, config: Path | None, sets: list[str] | None) -> None:
    """Load object store credentials and options from `storage.config_dir`, as jobs do."""
    from jobrunner.data.storage.filesystem import use_config_dir
    from jobrunner.data.storage.urls import is_local
    from jobrunner.support.settings.loader import load_settings

    if config is not None or sets or not is_local(url):
        use_config_dir(load_settings(config, sets or ()).storage.config_dir)


def _running(where: ClusterOptions) -> set[str]:
    """Return the ids of jobs that are not yet cleaned up, or an empty set if there is no cluster."""
    if not _has_cluster(where):
        return set()
    with open_client(where) as client:
        return {job.id for job in client.jobs() if not job.cleaned_up}


def _has_cluster(where: ClusterOptions) -> bool:
    try:
        locate(where)
    except SpecError:
        if where.cluster or where.directory:
            raise
        return False
    return True


def _line(one: "Leftover", running: set[str], output: str) -> str:
    if one.job:
        what = f"job {one.job}: {one.files} files"
    else:
        what = f"{len(one.uploads)} unfinished uploads"
    if one.job in running:
        return f"{what}; still running"
    if one.is_decided:
        return f"{what}; ready to publish: `jobrunner recover {shlex.quote(output)}` finishes it"
    return what


def unreadable(output: str, error: OSError) -> SpecError:
    from jobrunner.data.storage.urls import shown_url

    return SpecError(f"OUTPUT: {shown_url(output)}: {shown_url(error.strerror or str(error))}")


def verify(output: OutputArg, config: ConfigOpt = None, sets: SetOpt = None, as_json: JsonOpt = False) -> None:
    """Check that an output is complete and unmodified.

    Compares the files with the sizes and checksums in the _SUCCESS manifest, or with the metadata of a Delta or
    Iceberg table. No cluster is required. Exits with status 5 if a file is missing or corrupt.

    \b
    Example:
      jobrunner verify counts
    """
    from jobrunner.cli.output.formatting import to_json
    from jobrunner.commit.registry import committer_at
    from jobrunner.data.storage.urls import is_local, local_path, refuse_password

    refuse_password(output, "OUTPUT")
    use_stores(output, config, sets)
    try:
        committer = committer_at(output)
        if is_local(output) and not os.path.isdir(local_path(output)) and not committer.recognizes(output):
            raise SpecError(f"OUTPUT: found {output!r}, allowed: the output directory of a job")
        report = committer.verify(output)
    except OSError as error:
        raise unreadable(output, error) from error
    if as_json:
        result = {
            "output": report.path,
            "ok": report.ok,
            "job": report.job,
            "parts": report.parts,
            "records": report.records,
            "bytes": report.bytes,
            "problems": report.problems,
        }
        print(to_json(result))
    if not report.ok:
        for problem in report.problems:
            print(problem, file=sys.stderr)
        raise CorruptData(f"{report.path} does not match its manifest; problems found: {len(report.problems)}")
    if not as_json:
        summary = f"{report.parts} parts, {report.records} records"
        if report.job:  # A table may have only files from other writers.
            summary = f"job {report.job}, {summary}"
        print(f"{report.path} is intact: {summary}")
