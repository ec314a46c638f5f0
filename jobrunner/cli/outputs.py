"""The `verify`, `recover` and `gc` commands, which check and repair outputs without a cluster."""

import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.connect import ClusterOptions, locate, open_client
from jobrunner.cli.options import ConfigOpt, JsonOpt, SetOpt, takes_cluster
from jobrunner.errors import CommitRefused, CorruptData, SpecError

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
    from jobrunner.cli.present import to_json
    from jobrunner.commit.recovery import RecoveryOutcome
    from jobrunner.commit.registry import committer_at

    use_stores(output, config, sets)
    try:
        recovered = committer_at(output).recover(output)
    except OSError as error:
        raise unreadable(output, error) from error
    if as_json:
        rows = [{"job": r.job, "output": r.output, "outcome": str(r.outcome), "detail": r.detail} for r in recovered]
        print(to_json({"jobs": rows}))
    else:
        for one in recovered:
            print(f"job {one.job}: {one.outcome}" + (f": {one.detail}" if one.detail else ""))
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
    config: ConfigOpt = None,
    sets: SetOpt = None,
) -> None:
    """List or delete temporary files left by dead jobs.

    Jobs clean up after themselves unless all masters or workers are lost. Files of jobs running on your cluster are
    never deleted. If an output is ready to be published, use `jobrunner recover` instead.

    Without OUTPUT, searches this machine for directories left by killed `jobrunner run` commands.

    \b
    Examples:
      jobrunner gc /data/counts
      jobrunner gc /data/counts --delete
    """
    if output is None:
        _gc_runs(delete=delete)
        return
    from jobrunner.commit.registry import committer_at

    use_stores(output, config, sets)
    try:
        location = committer_at(output).open_location(output)
        leftovers = location.leftovers()
        running = _running(where) if leftovers else set()
        needed = {one.job for one in leftovers if one.is_decided or one.job in running}
        # Unfinished uploads do not identify their job, so keep them all while any job might need one.
        unneeded = [one for one in leftovers if one.job not in needed and (one.job or not needed)]
        for one in leftovers:
            print(_line(one, running, output))
        if not leftovers:
            print("no leftovers from dead jobs")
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


def use_stores(url: str, config: Path | None, sets: list[str] | None) -> None:
    """Load object store credentials and options from `storage.config_dir`, as jobs do."""
    from jobrunner.spec.load import load_settings
    from jobrunner.storage.filesystem import use_config_dir
    from jobrunner.storage.urls import is_local

    if config is not None or sets or not is_local(url):
        use_config_dir(load_settings(config, sets or ()).storage.config_dir)


def _running(where: ClusterOptions) -> set[str]:
    """Return the ids of jobs that are not yet cleaned up, or an empty set if there is no cluster."""
    try:
        locate(where)
    except SpecError:
        if where.cluster or where.directory:
            raise
        return set()
    with open_client(where) as client:
        return {job.id for job in client.jobs() if not job.cleaned_up}


def _line(one: "Leftover", running: set[str], output: str) -> str:
    what = f"job {one.job}: {one.files} files" if one.job else f"{len(one.uploads)} unfinished uploads"
    if one.job in running:
        return f"{what}; still running"
    return what + (
        f"; ready to publish: `jobrunner recover {shlex.quote(output)}` finishes it" if one.is_decided else ""
    )


def unreadable(output: str, error: OSError) -> SpecError:
    from jobrunner.storage.urls import shown_url

    return SpecError(f"OUTPUT: {shown_url(output)}: {shown_url(error.strerror or str(error))}")


def verify(
    output: Annotated[str, typer.Argument(metavar="OUTPUT", help="Output directory or URL.", show_default=False)],
    config: ConfigOpt = None,
    sets: SetOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Check that an output is complete and unmodified.

    Compares the files with the sizes and checksums in the _SUCCESS manifest, or with the metadata of a Delta or
    Iceberg table. No cluster is required. Exits with status 5 if a file is missing or corrupt.

    \b
    Example:
      jobrunner verify counts
    """
    from jobrunner.cli.present import to_json
    from jobrunner.commit.registry import committer_at
    from jobrunner.storage.urls import is_local, local_path, refuse_password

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
        print(
            to_json(
                {
                    "output": report.path,
                    "ok": report.ok,
                    "job": report.job,
                    "parts": report.parts,
                    "records": report.records,
                    "bytes": report.bytes,
                    "problems": report.problems,
                }
            )
        )
    if not report.ok:
        for problem in report.problems:
            print(problem, file=sys.stderr)
        raise CorruptData(f"{report.path} does not match its manifest; problems found: {len(report.problems)}")
    if not as_json:
        job = f"job {report.job}, " if report.job else ""  # A table may have only files from other writers.
        print(f"{report.path} is intact: {job}{report.parts} parts, {report.records} records")
