"""The `replay` command, which reruns one attempt in this process for debugging."""

import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, locate, open_client, resolve_id
from jobrunner.cli.options import takes_cluster
from jobrunner.cli.output.stdio import unescaped_output
from jobrunner.data.storage.filesystem import InputChanged
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.ids import AttemptId, JobId, TaskId, is_job_prefix, parse_id_path

if TYPE_CHECKING:
    from jobrunner.engine.runtime.replay import Replay


class ReplayError(JobrunnerError):
    """The replayed attempt also failed."""


@takes_cluster
def replay(
    where: ClusterOptions,
    id_text: Annotated[
        str, typer.Argument(metavar="ATTEMPT", help="Attempt id, such as j-06f0/map/17/2.", show_default=False)
    ],
    output: Annotated[
        Path | None, typer.Option("--output", metavar="DIR", help="Write the attempt's output to this new directory.")
    ] = None,
    debug: Annotated[bool, typer.Option("--pdb", help="Start the Python debugger on failure.")] = False,
    target: Annotated[
        str | None,
        typer.Option("--code", metavar="TARGET", help="Run the functions of this job, such as a corrected job.py."),
    ] = None,
) -> None:
    """Rerun one attempt of a failed job locally.

    Runs the submitted code on the attempt's original input, or your corrected code with --code. Printed output appears
    immediately, and breakpoint() works. The job and its output are not affected.
    Use `jobrunner logs JOB --failed` to list failed attempts.

    A reduce attempt reads the finished map output that is kept for --resume, and reruns the other map tasks. A job can
    be replayed only if it has a failed attempt and its logs are still retained.
    Exits with status 1 if the attempt fails again.

    \b
    Examples:
      jobrunner replay j-06f0/map/17/2
      jobrunner replay j-06f0/reduce/3/0 --pdb
      jobrunner replay j-06f0/reduce/3/0 --code job.py
      jobrunner replay j-06f0/map/0/3 --dir /tmp/jobrunner-7boydesl     after a failed `jobrunner run`
    """
    from jobrunner.client.launch.replay_files import move_part

    attempt = _resolve_id_locally(where, id_text)
    if not isinstance(attempt, AttemptId):
        command = f"jobrunner logs {id_text}{where.arguments()} --failed"
        raise SpecError(f"ATTEMPT must look like JOB/STAGE/17/2, not {id_text!r}; `{command}` lists the attempts")
    if output is not None and output.exists():
        raise SpecError(f"--output: {output} already exists")

    from jobrunner.data.storage.spill import spill_directory

    with tempfile.TemporaryDirectory(prefix="jobrunner-replay-", dir=spill_directory()) as scratch:
        work_directory = Path(scratch, "work")
        work_directory.mkdir()
        prepared = _prepare(where, attempt, target, work_directory)
        if output is not None:
            # The job may change the current directory.
            output = output.absolute()

        began = time.monotonic()
        result = _run(attempt, prepared, wants_output=output is not None, debug=debug)
        counters = ", ".join(f"{name} {count}" for name, count in sorted(result.counters.items())) or "no records"
        print(f"{attempt} succeeded locally in {time.monotonic() - began:.2f} s: {counters}", file=sys.stderr)

        if output is not None:
            assert isinstance(result, OutputResult), result
            output.mkdir(parents=True)
            for file in result.files:
                move_part(file.file, work_directory=work_directory, output=output)
                print(f"{output / file.file}: {file.records} records, {file.bytes} bytes", file=sys.stderr)


def _resolve_id_locally(where: ClusterOptions, id_text: str) -> JobId | TaskId | AttemptId:
    """Parse an id and expand its job prefix, querying the masters only if the job is not in the cluster directory."""
    from jobrunner.client.remote.client import single_matching_job

    job, slash, rest = id_text.partition("/")
    if is_job_prefix(job):
        directory = locate(where).directory
        local_jobs = []
        if directory is not None:
            local_jobs = [JobId(path.name) for path in directory.glob(f"jobs/{job.lower()}*")]
        if not local_jobs:
            with open_client(where) as client:
                return resolve_id(client, id_text)
        job = single_matching_job(job, local_jobs[:10], len(local_jobs))
    try:
        return parse_id_path(job + slash + rest)
    except ValueError as error:
        raise SpecError(str(error)) from None


def _prepare(where: ClusterOptions, attempt: AttemptId, target: str | None, work_directory: Path) -> "Replay":
    from jobrunner.cli.target import load_target
    from jobrunner.client.launch.replay_files import download_source, find_source
    from jobrunner.engine.graph.stages import graph_of

    located = locate(where)
    source = find_source(located.directory, attempt.job) if located.directory else None
    if source is None:
        with open_client(where) as client:
            source = download_source(client, located.token, attempt, work_directory.parent)
    corrected = graph_of(load_target(target).job) if target else None
    return source.prepare(attempt, corrected, work_directory=work_directory, token=located.token)


def _run(attempt: AttemptId, prepared: "Replay", *, wants_output: bool, debug: bool) -> MapResult | OutputResult:
    from jobrunner.engine.runtime.replay import plan_of
    from jobrunner.engine.runtime.user_code import describe_failure, original_error

    plan, stage = plan_of(prepared.plan_file, attempt)
    if wants_output and not stage.final:
        raise SpecError(f"--output: {attempt} writes no part of the output, only input of later tasks")

    try:
        with unescaped_output():
            return prepared.run(attempt, plan, stage)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        # SystemExit also fails an attempt.
        original = original_error(error)
        if isinstance(original, InputChanged):
            url = original.fields["url"]
            raise SpecError(f"{attempt} cannot be replayed: {url} has changed since the job was submitted") from None

        failure = describe_failure(error)
        trace = failure.traceback
        if debug:
            print(trace, file=sys.stderr)
            _debug(original)
            trace = ""

        replay_error = ReplayError(f"{attempt} also failed locally: {failure.message}", traceback=trace)
        if failure.position is not None:
            replay_error.add_note(f"it read {failure.position}")
        raise replay_error from None


def _debug(error: BaseException) -> None:
    import pdb

    from jobrunner.engine.runtime.user_code import first_external_frame

    with unescaped_output():
        pdb.post_mortem(first_external_frame(error) or error.__traceback__)
