"""The `run`, `submit` and `wait` commands."""

import math
import os
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from jobrunner.cli.discovery import ClusterOptions, open_client, settings_of
from jobrunner.cli.options import (
    ClusterOpt,
    ConfigOpt,
    ConnectTimeoutOpt,
    JobArg,
    JobArguments,
    JsonOpt,
    SetOpt,
    TokenFileOpt,
    takes_cluster,
    takes_job,
)
from jobrunner.cli.output.display import make_display, print_result, reading_hint
from jobrunner.cli.output.formatting import job_summary_line, to_json
from jobrunner.cli.output.stdio import print_outcome, unescaped_output
from jobrunner.client.launch.progress import OnStatus, Outcome, Progress, RunStart
from jobrunner.client.launch.request import Launch
from jobrunner.client.launch.run import follow_on_cluster, run_job
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat
from jobrunner.engine.functions.context import is_built_in
from jobrunner.protocol.run_options import LaunchOptions, RunOptions, SubmitOptions, select_options
from jobrunner.protocol.run_report import describe_no_op_run
from jobrunner.protocol.status import JobStatus, trial_warning_of
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.system.gc_pause import gc_paused
from jobrunner.support.system.hash_seed import has_hash_seed

if TYPE_CHECKING:
    from jobrunner.client.job import Job
    from jobrunner.engine.planner.request import JobRequest


@takes_job(RunOptions, output="print the result")
def run(
    arguments: JobArguments,
    cluster: ClusterOpt = None,
    directory: Annotated[
        Path | None, typer.Option("--dir", metavar="DIR", help="Run on the cluster in this directory.")
    ] = None,
    token_file: TokenFileOpt = None,
    config: ConfigOpt = None,
    sets: SetOpt = None,
    connect_timeout: ConnectTimeoutOpt = None,
    as_json: JsonOpt = False,
    ray_address: Annotated[
        str | None, typer.Option("--ray-address", metavar="HOST:PORT", help="Run the job on this Ray cluster.")
    ] = None,
) -> None:
    """Run a job and wait for it to finish.

    By default the job runs locally: the command starts masters and a worker, and stops them afterwards. If the job
    fails, their logs are kept and the location is printed. A link to their web UI is printed at the start. With
    --cluster or --dir, the job runs on an existing cluster, and with --ray on Ray.
    Without --output, the result is printed to stdout.

    \b
    Examples:
      jobrunner run wordcount.py books/ | head
      jobrunner run wordcount.py:job 'logs/*.txt' --output counts --reducers 4 --mode overwrite
      jobrunner run wordcount.py books/ --output counts --resume
      jobrunner run loader.py landing/ --output lake/orders --job-id nightly-2026-12-02 --json | jq .report
      jobrunner run grep.py --input logs/ --output hits --param pattern=ERROR --json
      curl -s https://example.com/events | jobrunner run events.py - --input-format jsonl --mappers 8
      jobrunner run wordcount.py books/ --limit 100 --inline
      jobrunner run train.py samples/ --output models --memory 8GiB --gpus 1
    """
    where = ClusterOptions(cluster, directory, token_file, connect_timeout)
    options = select_options(LaunchOptions, arguments.options)
    if ray_address:
        options["ray"] = ray_address
    connect = None
    # An option overrides the environment.
    runs_elsewhere = options.get("inline") or options.get("ray")
    if cluster or directory or (os.environ.get("JOBRUNNER_CLUSTER") and not runs_elsewhere):
        connect = partial(open_client, where, config=config, sets=sets or [])
    prints = "output" not in arguments.options
    if prints:
        _check_can_print(as_json=as_json, is_remote=bool(connect or options.get("ray")))
    progress: Progress = _progress_display
    if options.get("inline"):
        progress = partial(_inline_output, is_piped=as_json or (prints and not sys.stdout.isatty()))

    with _output_of(arguments) as output:
        launch = Launch(
            options=options,
            load_settings=partial(settings_of, where, config=config, sets=sets or []),
            connect=connect,
            load_job=partial(_load_request, arguments, output=output, prints=prints),
            shares_hash_seed=has_hash_seed,
            handles_signals=True,
        )
        outcome = run_job(launch, progress)
        with outcome.storage.applied():
            _report_outcome(outcome, as_json=as_json, prints=prints, shows_counters=arguments.is_hadoop_job)


@takes_cluster
@takes_job(SubmitOptions)
def submit(where: ClusterOptions, arguments: JobArguments, config: ConfigOpt = None, sets: SetOpt = None) -> None:
    """Submit a job to a running cluster.

    Prints the job id and returns without waiting. If the connection is lost (exit status 3), the job may or may not
    have been accepted. Pass --job-id to make the command safe to retry.

    \b
    Examples:
      JOB=$(jobrunner submit wordcount.py books/ --output counts)
      jobrunner submit wordcount.py books/ --output counts --job-id nightly-2026-12-02
      jobrunner submit report.py logs/ --output report --queue etl --priority high --slots-max 8
    """
    from jobrunner.client.remote import upload as submission
    from jobrunner.client.remote.client import remote_cluster

    with open_client(where, config=config, sets=sets or []) as client:
        request = _load_request(arguments, output=arguments.options["output"])
        handle, _ = submission.submit(remote_cluster(client), request)
        print(handle.id)


@takes_cluster
def wait(
    where: ClusterOptions,
    job: JobArg,
    timeout: Annotated[
        float | None, typer.Option("--timeout", metavar="S", help="Stop waiting after S seconds (exit 3).")
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Wait for a job to finish.

    Exit status: 0 if the job succeeded, 1 if it failed, 4 if it was killed.

    \b
    Example:
      jobrunner wait j-06f0 --timeout 600 && jobrunner verify counts
    """
    from jobrunner.client.remote.client import resolve_job

    if timeout is not None and timeout < 0:
        raise SpecError(f"--timeout must be at least 0 seconds, not {timeout:g}")
    with open_client(where) as client:
        started_at = time.monotonic()
        job_id = resolve_job(client, job, timeout_s=math.inf if timeout is None else timeout)
        if timeout is not None:
            # Count whole seconds, so that messages show a round timeout.
            spent_s = int(time.monotonic() - started_at)
            timeout = max(0, timeout - spent_s)

        handle = client.job(job_id)
        options = where.arguments().strip()
        with make_display() as display:
            outcome = follow_on_cluster(handle, display.show, cluster_options=options, timeout_s=timeout)
    _report_outcome(outcome, as_json=as_json)


# --- loading the job --------------------------------------------------------------------------------------------------


def _check_can_print(*, as_json: bool, is_remote: bool) -> None:
    if as_json or is_remote:
        when = "with --json" if as_json else "on a running cluster or on Ray"
        raise SpecError(f"--output is required {when}, because the result cannot be printed")


def _output_of(arguments: JobArguments) -> AbstractContextManager[object]:
    if "output" in arguments.options:
        return nullcontext(arguments.options["output"])
    from jobrunner.cluster.run_directory import temporary_output

    return temporary_output()


def _load_request(arguments: JobArguments, *, output: object, prints: bool = False) -> "JobRequest":
    """Import the job and validate its options. With `prints`, the result goes to stdout, and `output` is temporary."""
    with gc_paused():
        import jobrunner.client.remote.client  # noqa: F401 - this loads most of the modules that a run needs
        from jobrunner.cli.target import load_target
        from jobrunner.client.submission.requests import make_request
        from jobrunner.data.formats.registry import output_format
        from jobrunner.protocol.secret_masking import credentials_in, mask_command

    if isinstance(arguments.target, str):
        target = load_target(arguments.target)
    else:
        target = arguments.target()
    job = _with_overrides(target.job, arguments.overrides)
    format = output_format(job.output_format)
    if prints and isinstance(format, DatabaseFormat):
        raise SpecError("--output is required, and names the table; to print rows, use --output-format jsonl")
    if prints and isinstance(format, TransactionalFormat):
        job = _with_overrides(job, {"output_format": "jsonl"})
    options = select_options(SubmitOptions, {"name": target.name, **arguments.options, "output": output})
    command = mask_command(["jobrunner", *sys.argv[1:]], credentials_in(os.environ))
    request = make_request(job, command=command, **options)
    return msgspec.structs.replace(request, is_printed=prints)


def _with_overrides(job: "Job", overrides: dict[str, Any]) -> "Job":
    from jobrunner.client.job import changed_job
    from jobrunner.engine.graph.stages import graph_of
    from jobrunner.engine.shipping.variables import resolve_env

    changes = dict(overrides)
    for name, value in overrides.items():
        if name == "env":
            changes[name] = {**resolve_env(graph_of(job).env), **resolve_env(value)}
        elif name == "depends_on":
            changes[name] = [*(graph_of(job).depends_on or ()), *(path for path in value if path != "none")]
        elif isinstance(value, list):
            # A list option, such as --file, extends the job's own list.
            changes[name] = [*getattr(graph_of(job), name), *value]
    return changed_job(job, **changes)


# --- progress ---------------------------------------------------------------------------------------------------------


@contextmanager
def _progress_display(started: RunStart) -> Iterator[OnStatus]:
    """Show the job's progress. If this run started the cluster, also show its web UI link."""
    with make_display() as display:
        shown_advice = set[str]()
        if started.cluster is not None:
            display.write(started.cluster.web_ui_line())

        def show(status: JobStatus) -> None:
            for advice in status.advice:
                # The user may want to restart now.
                if advice.kind == "idle_slots" and advice.kind not in shown_advice:
                    shown_advice.add(advice.kind)
                    display.write(f"jobrunner: {advice}")
            if started.request.is_printed:
                status = msgspec.structs.replace(status, output="stdout")
            display.show(status)

        yield show


@contextmanager
def _inline_output(started: RunStart, *, is_piped: bool) -> Iterator[None]:
    """Leave the terminal to the job's functions and the debugger. If the result is piped, they print to stderr."""
    stdout = sys.stderr if is_piped else sys.stdout
    with redirect_stdout(stdout), unescaped_output():
        yield


# --- outcome ----------------------------------------------------------------------------------------------------------


def _report_outcome(outcome: Outcome, *, as_json: bool, prints: bool = False, shows_counters: bool = False) -> None:
    """Print the job's outcome or result. Raises TaskError or JobKilled, which determine the exit status."""
    from jobrunner.client.remote.handle import bad_input_lines, job_warnings, result_of, reuse_report

    status = outcome.status
    for line in reuse_report(status):
        print(f"resume: {line}", file=sys.stderr)
    if as_json:
        print_outcome(to_json(status))
        if reason := describe_no_op_run(status.report):
            print(f"jobrunner: {reason}", file=sys.stderr)

    try:
        # Raises unless the job has committed.
        result_of(status, outcome.storage)
    except JobrunnerError as error:
        _explain_failure(error, outcome)
        raise

    bad_input = bad_input_lines(status, keeps_output=not prints)
    for line in (*bad_input, *job_warnings(status)):
        print(f"jobrunner: {line}", file=sys.stderr)
    for name, count in sorted(status.counters.items()):
        if shows_counters and not is_built_in(name):
            print(f"jobrunner: counter {name} = {count}", file=sys.stderr)

    if prints:
        assert outcome.output_format is not None
        print_result(status.output, outcome.output_format)
    elif not as_json:
        print_outcome(job_summary_line(status))
        if outcome.output_format and (hint := reading_hint(status.output, outcome.output_format)):
            print(f"jobrunner: to read it: {hint}", file=sys.stderr)
    if note := trial_warning_of(status):
        sys.stdout.flush()
        print(f"jobrunner: this was a trial, {note} (--limit)", file=sys.stderr)


def _explain_failure(error: JobrunnerError, outcome: Outcome) -> None:
    """Add notes to a job's error that say where the job failed, and how to replay and resume it."""
    from jobrunner.client.remote.handle import add_failure_notes, add_resume_note

    status = outcome.status
    if status.error and status.error.input:
        error.add_note(f"it read {status.error.input}")
    add_failure_notes(error, status, outcome.cluster_options)
    if outcome.is_resumable:
        add_resume_note(error, status.command, status.sources)
    if outcome.kept_directory:
        error.add_note(f"the logs of masters and workers are kept in {outcome.kept_directory}")
