"""The `run`, `submit` and `wait` commands."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from jobrunner.cli.connect import ClusterOptions, open_client, settings_of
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
from jobrunner.cli.output.stdio import users_own_output
from jobrunner.errors import SpecError, Unavailable
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.registry import is_table, output_format
from jobrunner.protocol.run_options import LaunchOptions, RunOptions, SubmitOptions, resolve_options, select_options
from jobrunner.spec.settings import Settings
from jobrunner.system.gc_pause import gc_paused
from jobrunner.system.hash_seed import has_hash_seed

if TYPE_CHECKING:
    from jobrunner.api.job import Job
    from jobrunner.client.handle import JobHandle
    from jobrunner.cluster.job_cluster import JobCluster
    from jobrunner.launch.run import EmbeddedEnd
    from jobrunner.planner.build import BuiltJob
    from jobrunner.protocol.client import JobStatus
    from jobrunner.submission.prepare import JobRequest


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
      jobrunner run wordcount.py:job 'logs/*.txt' --output counts --reducers 4 --if-exists replace
      jobrunner run wordcount.py books/ --output counts --resume
      jobrunner run grep.py --input logs/ --output hits --param pattern=ERROR --json
      curl -s https://example.com/events | jobrunner run events.py - --input-format jsonl --mappers 8
      jobrunner run wordcount.py books/ --limit 100 --inline
      jobrunner run train.py samples/ --output models --memory 8GiB --gpus 1
    """
    where = ClusterOptions(cluster, directory, token_file, connect_timeout)
    sets = sets or []
    load_settings = partial(settings_of, where, config=config, sets=sets)
    is_inline = bool(arguments.options.get("inline"))
    has_cluster = bool(cluster or directory or (os.environ.get("JOBRUNNER_CLUSTER") and not is_inline))
    launch = select_options(LaunchOptions, arguments.options)
    prints = "output" not in arguments.options
    if ray_address:
        launch["ray"] = ray_address
    ray = bool(launch.get("ray"))
    if is_inline and (has_cluster or ray):
        raise SpecError("--inline: given with --cluster, --dir or --ray, allowed: one of them")
    if prints:
        _check_prints(as_json=as_json, has_cluster=has_cluster or ray)
    if ray:
        if cluster or directory:
            raise SpecError("--ray: given with --cluster or --dir, allowed: one of them")
        _run_on_ray(arguments, launch, load_settings, as_json=as_json)
    elif has_cluster:
        if launch:
            raise SpecError("--masters, --workers, --slots: given with a running cluster, allowed: only without one")
        _run_on_cluster(arguments, where, config=config, sets=sets, as_json=as_json)
    else:
        from jobrunner.cluster.run_directory import temporary_output

        with temporary_output() if prints else nullcontext(arguments.options["output"]) as url:
            arguments = msgspec.structs.replace(arguments, options=arguments.options | {"output": url})
            run_here = _run_inline if is_inline else _run_embedded
            run_here(arguments, launch, load_settings, as_json=as_json, prints=prints)


@takes_cluster
@takes_job(SubmitOptions)
def submit(
    where: ClusterOptions,
    arguments: JobArguments,
    config: ConfigOpt = None,
    sets: SetOpt = None,
    # Set by a worker that submits a REST job: its local path may not be the storage that the caller meant.
    require_shared_output: Annotated[bool, typer.Option("--require-shared-output", hidden=True)] = False,
) -> None:
    """Submit a job to a running cluster.

    Prints the job id and returns without waiting. If the connection is lost (exit status 3), the job may or may not
    have been accepted. Pass --job-id to make the command safe to retry.

    \b
    Examples:
      JOB=$(jobrunner submit wordcount.py books/ --output counts)
      jobrunner submit wordcount.py books/ --output counts --job-id $(uuidgen)
      jobrunner submit report.py logs/ --output report --queue etl --priority high --slots-max 8
    """
    from jobrunner.submission import prepare as submission

    with open_client(where, config=config, sets=sets or []) as client:
        output = arguments.options["output"]
        if require_shared_output and not client.is_shared(output):
            raise SpecError(f"output: the workers see different storage at {output}; run `jobrunner doctor` on it")
        job, request = _load(arguments)
        print(submission.submit(client, job, request).id)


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
    if timeout is not None and timeout < 0:
        raise SpecError(f"--timeout: found {timeout:g}, allowed: seconds, at least 0")
    with open_client(where) as client:
        _follow(client.job(client.find_job(job)), where, timeout=timeout, as_json=as_json)


def _check_prints(*, as_json: bool, has_cluster: bool) -> None:
    """Raise SpecError if the result cannot be printed."""
    if as_json or has_cluster:
        when = "on a running cluster, or on Ray"
        if as_json:
            when = "with --json"
        raise SpecError(f"--output: found none, allowed {when}: the URL of a directory to create")


def _run_embedded(
    arguments: JobArguments,
    launch: LaunchOptions,
    load_settings: Callable[[], Settings],
    *,
    as_json: bool,
    prints: bool,
) -> None:
    """Run the job on an embedded cluster. If `prints` is true, print the result instead of its path."""
    from jobrunner.cluster.embedded import prefork_embedded

    launch = resolve_options(LaunchOptions, launch)
    launcher = prefork_embedded(forks_tasks=has_hash_seed())  # Fork before there is user code, a loop or a thread.
    try:
        from jobrunner.protocol.host import default_slots

        settings = load_settings()
        slots = default_slots(settings, workers=launch["workers"], slots=launch["slots"])
    except BaseException:
        launcher.discard()
        raise
    with (
        _signals_as_interrupts(),
        launcher.start(settings, masters=launch["masters"], workers=launch["workers"], slots=slots) as cluster,
    ):
        with gc_paused():  # These imports and the user's overlap with the startup of the masters.
            from jobrunner.launch.run import prepare_embedded

        job, request = _load(arguments, prints=prints)
        request = msgspec.structs.replace(request, is_printed=prints)
        built = prepare_embedded(cluster, job, request, settings, workers=launch["workers"], slots=slots)
        usable = _usable_slots(job, request, lambda: slots * launch["workers"])
        end = _run_built(cluster, built, usable, output="stdout" if prints else "")
    _conclude(
        end.status,
        as_json=as_json,
        end=end,
        file_format=built.plan.output.format,
        prints=prints,
        shows_counters=arguments.is_foreign,
    )


def _run_inline(
    arguments: JobArguments,
    launch: LaunchOptions,
    load_settings: Callable[[], Settings],
    *,
    as_json: bool,
    prints: bool,
) -> None:
    """Run the job in this process. What its functions and a debugger print stays out of a result that is piped."""
    from jobrunner.launch.inline import run_in_process

    settings = load_settings()
    job, request = _load(arguments)
    is_piped = as_json or (prints and not sys.stdout.isatty())
    with _signals_as_interrupts(), redirect_stdout(sys.stderr) if is_piped else nullcontext(), users_own_output():
        status = run_in_process(job, msgspec.structs.replace(request, is_printed=prints), settings, launch)
    _conclude(status, as_json=as_json, file_format=output_format(job.output_format), prints=prints)


def _run_on_ray(
    arguments: JobArguments, launch: LaunchOptions, load_settings: Callable[[], Settings], *, as_json: bool
) -> None:
    from jobrunner.launch.run import prepare_on_ray

    settings = load_settings()
    job, request = _load(arguments)
    with _signals_as_interrupts(), prepare_on_ray(job, request, settings, launch) as (cluster, built):
        end = _run_built(cluster, built, _usable_slots(job, request, lambda: cluster.slots))
    _conclude(end.status, as_json=as_json, end=end, shows_counters=arguments.is_foreign)


def _usable_slots(job: "Job", request: "JobRequest", slots: Callable[[], int]) -> Callable[[], int]:
    """Return a function for the number of slots that --mappers could fill. That is 0 if the job already tries to."""
    from jobrunner.graph.workloads import workloads_of

    return lambda: 0 if request.options["mappers"] or all(one.fills_slots for one in workloads_of(job)) else slots()


def _run_built(cluster: "JobCluster", built: "BuiltJob", slots: Callable[[], int], output: str = "") -> "EmbeddedEnd":
    """Run the job on a job cluster, showing its progress and anything its functions print.

    If given, `output` is displayed instead of the output path.
    """
    from jobrunner.cli.output.display import IdleSlotsHint, UserOutput, make_display
    from jobrunner.launch.run import run_embedded
    from jobrunner.rpc.tls import certificates_of
    from jobrunner.web.access.run_link import run_link

    with make_display() as display, IdleSlotsHint(slots, display.write) as hint:
        printed = UserOutput(cluster.directory, display.write)
        if certificates_of(cluster.settings.cluster) is None:  # Browsers have no client certificate.
            display.write(f"web UI: {run_link(cluster.addresses[0], cluster.token, 0)}")

        def show(status: "JobStatus") -> None:
            display.show(msgspec.structs.replace(status, output=output or status.output))
            hint.update(status)
            printed.poll()

        try:
            return run_embedded(cluster, built, show)
        finally:
            printed.poll(last=True)


def _run_on_cluster(
    arguments: JobArguments, where: ClusterOptions, *, config: Path | None, sets: list[str], as_json: bool
) -> None:
    from jobrunner.submission import prepare as submission

    with open_client(where, config=config, sets=sets) as client:
        job, request = _load(arguments)
        file_format = output_format(job.output_format)
        handle = submission.submit(client, job, request)
        slots = _usable_slots(job, request, client.slots)
        _follow(
            handle,
            where,
            timeout=None,
            as_json=as_json,
            file_format=file_format,
            slots=slots,
            shows_counters=arguments.is_foreign,
        )


def _load(arguments: JobArguments, *, prints: bool = False) -> "tuple[Job, JobRequest]":
    from jobrunner.cli.target import load_target
    from jobrunner.protocol.secret_masking import mask_command
    from jobrunner.submission.prepare import make_request

    if isinstance(arguments.target, str):
        target = load_target(arguments.target)
    else:
        target = arguments.target()
    job = _with_overrides(target.job, arguments.overrides)
    if prints and is_table(job.output_format):
        job = _with_overrides(job, {"output_format": "jsonl"})
    options = select_options(SubmitOptions, {"name": target.name} | arguments.options)
    return job, make_request(job, command=mask_command(["jobrunner", *sys.argv[1:]]), **options)


def _with_overrides(job: "Job", overrides: dict[str, Any]) -> "Job":
    if not overrides:
        return job
    from dataclasses import replace

    extended: dict[str, Any] = {
        name: [*getattr(job, name), *value] for name, value in overrides.items() if isinstance(value, list)
    }
    return replace(job, **overrides | extended)


def _follow(
    handle: "JobHandle",
    where: ClusterOptions,
    *,
    timeout: float | None,
    as_json: bool,
    file_format: OutputFormat | None = None,
    slots: Callable[[], int] = lambda: 0,
    shows_counters: bool = False,
) -> None:
    from jobrunner.cli.output.display import IdleSlotsHint, make_display

    job = f"{handle.id}{where.arguments()}"

    try:
        with make_display() as display, IdleSlotsHint(slots, display.write) as hint:
            for status in handle.watch(timeout):
                display.show(status)
                hint.update(status)
    except TimeoutError as error:
        raise Unavailable(f"{error}; it is still running: wait again, or `jobrunner kill {job}`") from error
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"interrupted; the job is still running: `jobrunner wait {job}` or `jobrunner kill {job}`"
        ) from None
    _conclude(status, as_json=as_json, where=where, file_format=file_format, shows_counters=shows_counters)


def _conclude(
    status: "JobStatus",
    *,
    as_json: bool,
    end: "EmbeddedEnd | None" = None,
    where: ClusterOptions | None = None,
    file_format: OutputFormat | None = None,
    prints: bool = False,
    shows_counters: bool = False,
) -> None:
    """Print the job's outcome or result. Raises TaskError or JobKilled, which determine the exit status.

    `end` is the outcome on a job cluster; `where` identifies a long-running cluster.
    """
    from jobrunner.cli.output.display import print_result, reading_hint
    from jobrunner.cli.output.present import end_line, position_note, to_json
    from jobrunner.cli.output.stdio import print_outcome
    from jobrunner.client.handle import (
        add_resume_note,
        failure_notes,
        job_warnings,
        ran_user_code,
        result_of,
        reuse_report,
    )
    from jobrunner.errors import JobrunnerError
    from jobrunner.functions.context import is_built_in
    from jobrunner.protocol.client import limit_note_of
    from jobrunner.protocol.views import job_view
    from jobrunner.spec.file_counts import closing_lines

    kept = end.kept if end else None
    for line in reuse_report(status):
        print(f"resume: {line}", file=sys.stderr)
    if as_json:
        print_outcome(to_json(job_view(status)))
    try:
        result_of(status)
    except JobrunnerError as error:
        if status.error and status.error.input:
            error.add_note(position_note(status.error.input))
        for note in failure_notes(status):
            error.add_note(note)
        if status.error and ran_user_code(status, status.error.attempt or ""):
            if kept:
                options = ClusterOptions(directory=kept)
            else:
                options = where or ClusterOptions()
            error.add_note(f"to replay it locally: jobrunner replay {status.error.attempt}{options.arguments()}")
        if end.is_resumable if end else where is not None and not limit_note_of(status):
            add_resume_note(error, status.command)
        if kept:
            error.add_note(f"the logs of masters and workers are kept in {kept}")
        raise
    for line in (*closing_lines(status.counters, output_stays=not prints), *job_warnings(status)):
        print(f"jobrunner: {line}", file=sys.stderr)
    for name, count in sorted(status.counters.items()) if shows_counters else ():
        if not is_built_in(name):
            print(f"jobrunner: counter {name} = {count}", file=sys.stderr)
    if prints:
        assert file_format is not None
        print_result(status.output, file_format)
    elif not as_json:
        print_outcome(end_line(status))
        if hint := reading_hint(status.output, file_format) if file_format else "":
            print(f"jobrunner: to read it: {hint}", file=sys.stderr)
    if note := limit_note_of(status):
        sys.stdout.flush()
        print(f"jobrunner: this was a trial, {note} (--limit)", file=sys.stderr)


@contextmanager
def _signals_as_interrupts() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the job cluster stops with the command.

    Signals that are already ignored, for example under `nohup`, stay ignored.
    """

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt(f"interrupted by {signal.Signals(number).name}")

    handled = [n for n in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(n) is not signal.SIG_IGN]
    before = {number: signal.signal(number, interrupt) for number in handled}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        sys.stdout.flush()
