"""`run_job`, which runs a job to completion for Python and for the command line.

    run_job ─┬─ a running cluster   connect ─► submit ─► wait
             ├─ inline              plan ─► run each task here ─► commit
             ├─ Ray                 connect to Ray ─► as embedded, with the workers on Ray
             └─ embedded            fork ─► start a cluster, and meanwhile import and plan ─► send ─► wait ─► stop
    run_query                       plan ─► as inline if it is small, and otherwise as embedded

An embedded cluster is forked before this process has an event loop, threads or the user's code. So this module imports
nearly everything lazily, and takes the job and the settings as functions, to call them as late as possible.
A Python program keeps that cluster for its next run: see `cluster/idle_cluster.py`.
"""

import atexit
import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, partial
from types import FrameType
from typing import TYPE_CHECKING, cast

import msgspec

from jobrunner.client.launch.progress import OnStatus, Outcome, Progress, RunStart
from jobrunner.client.launch.progress_lines import PlainDisplay
from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.traffic import traffic
from jobrunner.engine.functions.context import IN_TASK
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.run_options import (
    EXCLUDED_OPTIONS,
    LaunchOptions,
    RunOptions,
    SubmitOptions,
    check_combination,
    resolve_options,
    select_options,
)
from jobrunner.protocol.status import trial_warning_of
from jobrunner.support.errors import SpecError, Unavailable
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.gc_pause import freeze_objects
from jobrunner.support.system.hash_seed import has_hash_seed
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.portability import can_fork, has_open_output
from jobrunner.support.system.signals import signal_handler

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.client.remote.handle import JobHandle, JobResult
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.cluster.idle_cluster import EmbeddedSpec
    from jobrunner.engine.graph.stages import JobDefinition, JobGraph
    from jobrunner.engine.planner.build import BuiltJob
    from jobrunner.engine.planner.request import JobRequest
    from jobrunner.support.spec.plan_values import PlannedInput

_ADDRESS_LIST = re.compile(r"[^/]+:\d+")
_S3_MODULES = ("jobrunner.data.storage.s3", "jobrunner.commit.object_store.committer")


@atexit.register
def _skip_last_collection() -> None:
    """Skip garbage collection at exit (20% of a small query's time), unless an unclosed file may need flushing."""
    if not has_open_output():
        freeze_objects()


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """A job to run, and the place to run it."""

    # The options that the user passed. `load_settings` and `connect` are used instead of `settings` and `cluster`.
    options: LaunchOptions
    load_settings: Callable[[], Settings]
    connect: "Callable[[], AbstractContextManager[Client]] | None"  # Set to use a running cluster and its settings.
    load_job: "Callable[[], JobRequest]"
    shares_hash_seed: Callable[[], bool]  # Whether to fork tasks from this process, so that `hash()` agrees in both.
    handles_signals: bool = False  # SIGTERM and SIGHUP act like Ctrl-C, unless the job's cluster outlives this process.
    keeps_cluster: bool = False  # An embedded cluster may serve later runs of this process.


@traffic.planning()
def run_job(launch: Launch, progress: Progress) -> Outcome:
    """Run a job until it has committed, failed or been killed.

    Ctrl-C kills the job and stops its embedded cluster. On an existing cluster, Ctrl-C only stops waiting and the job
    continues, unless its output is temporary.

    Raises SpecError if the job or the options are invalid, and Unavailable or Unknown if no master responds.
    """
    options = resolve_options(LaunchOptions, launch.options)
    check_combination({**launch.options, "cluster": launch.connect})
    if launch.connect is not None:
        with launch.connect() as client:
            return _run_on_cluster(client, launch, progress)

    launch = msgspec.structs.replace(launch, load_settings=cache(launch.load_settings))
    try:
        if options["inline"]:
            outcome = _run_inline(launch, progress)
        elif options["ray"]:
            outcome = _run_on_ray(launch, options, progress)
        else:
            outcome = _run_embedded(launch, options, progress)
    except IdleRun as idle:
        outcome = Outcome(idle.status(), output_format=idle.request.graph.output_format)

    return msgspec.structs.replace(outcome, storage=StorageOptions(launch.load_settings().storage))


def run_from_python(job: "JobDefinition", run_options: RunOptions) -> "JobResult":
    """Run a job with options that already include the defaults of `configure`."""
    from jobrunner.engine.graph.stages import graph_of

    urls = [source.urls for source in graph_of(job).sources]
    with expecting_run(run_options, urls=urls):
        return _result(run_job(_python_launch(job, run_options), partial(_python_progress, run_options)))


def run_query(
    job: "JobDefinition", run_options: RunOptions, is_small: "Callable[[Sequence[PlannedInput]], bool]"
) -> "JobResult":
    """Run a job that has no user functions: in this process if its input `is_small`, else on an embedded cluster."""
    with fast_imports():
        from jobrunner.client.launch.inline import run_small_query
    from jobrunner.client.submission.preparation import prepare

    launch = _python_launch(job, run_options)
    options = resolve_options(LaunchOptions, launch.options)
    settings = launch.load_settings()
    request = msgspec.structs.replace(launch.load_job(), is_small=is_small)
    slots = partial(default_slots, settings, slots=options["slots"])

    storage = StorageOptions(settings.storage)
    with storage.applied():
        built = prepare(request, settings, slots=slots, one_host=True, in_place=True)
        if built.plan.is_small_query:
            return _result(Outcome(run_small_query(built, settings), storage=storage))

    launch = msgspec.structs.replace(launch, load_job=lambda: request)
    outcome = _run_embedded(launch, options, partial(_python_progress, run_options), built)
    return _result(msgspec.structs.replace(outcome, storage=storage))


@contextmanager
def expecting_run(
    options: Mapping[str, object], preload: Sequence[str] = (), *, urls: Sequence[object] = ()
) -> Iterator[None]:
    """Start the fork server for a `Job.run` with these options in the background, while the block prepares the job.

    `urls` are the job's other inputs and outputs, as the user gave them. They are only a hint for what to import early.
    """
    if any("s3://" in str(url) for url in (options.get("input"), options.get("output"), *urls)):
        preload = [*preload, *_S3_MODULES]
    with ExitStack() as stack:
        if not any(options.get(name) for name in EXCLUDED_OPTIONS):
            with fast_imports():
                from jobrunner.cluster.idle_cluster import cluster_cache
                from jobrunner.cluster.prefork import InheritedState, early_fork_server

            # The workers inherit the working directory.
            with planning_lock():
                cluster_cache.stop_if_stale()
                if not cluster_cache.has_cluster:
                    stack.enter_context(
                        early_fork_server(
                            shares_hash_seed=False, preload=preload, inherited_state=InheritedState.read()
                        )
                    )
        yield


def open_cluster(options: LaunchOptions) -> "AbstractContextManager[Client]":
    """Return the client for the option `cluster`. A client that the user has passed stays open. Raises SpecError."""
    from jobrunner.client.remote.client import Client

    cluster = resolve_options(LaunchOptions, select_options(LaunchOptions, options))["cluster"]
    if not isinstance(cluster, str | os.PathLike):
        if options.get("settings") is not None:
            raise SpecError("settings= cannot be combined with a Client; pass them as Client(settings=...)")
        return nullcontext(cast(Client, cluster))
    if isinstance(cluster, str) and _ADDRESS_LIST.fullmatch(cluster):
        return Client(cluster, settings=options.get("settings"))
    return Client.from_dir(cluster, settings=options.get("settings"))


def _python_launch(job: "JobDefinition", options: RunOptions) -> Launch:
    with fast_imports():
        from jobrunner.client.submission.preparation import make_request
        from jobrunner.engine.graph.stages import graph_of

    connect = None
    if options.get("cluster") is not None:
        connect = partial(open_cluster, options)
    return Launch(
        options=select_options(LaunchOptions, options),
        load_settings=partial(checked_settings, options.get("settings")),
        connect=connect,
        load_job=lambda: make_request(job, **select_options(SubmitOptions, options)),
        shares_hash_seed=partial(_tasks_need_this_hash_seed, graph_of(job)),
        keeps_cluster=True,
    )


def _python_progress(options: RunOptions, started: RunStart) -> AbstractContextManager[OnStatus | None]:
    from jobrunner.client.remote.notebook import notebook_progress

    if options.get("progress") is False or options.get("inline"):
        return nullcontext()
    if show := notebook_progress():
        return nullcontext(show)

    # A job on Ray may wait a long time, and a log is often its only display.
    if started.cluster is not None and started.cluster.ray_workers is not None:
        display = PlainDisplay(sys.stderr)
        display.write(started.cluster.web_ui_line())
        show = display.show

    # A program may have replaced stderr with any object that has `write`.
    if hasattr(sys.stderr, "isatty") and sys.stderr.isatty():
        from jobrunner.client.launch.progress_bars import delayed_display

        return delayed_display()
    return nullcontext(show)


def _result(outcome: Outcome) -> "JobResult":
    from jobrunner.client.remote.handle import result_for_python

    return result_for_python(
        outcome.status, outcome.cluster_options, storage=outcome.storage, is_resumable=outcome.is_resumable
    )


def follow_on_cluster(
    handle: "JobHandle", on_status: OnStatus | None, *, cluster_options: str, timeout_s: float | None = None
) -> Outcome:
    """Wait for a job on a running cluster. A timeout (which raises Unavailable) or Ctrl-C leaves the job running."""
    from jobrunner.client.remote.handle import wait_for_end

    job = f"{handle.id} {cluster_options}".strip()
    try:
        status = wait_for_end(handle, on_status, timeout_s)
    except TimeoutError as error:
        raise Unavailable(f"{error}; it is still running: wait again, or `jobrunner kill {job}`") from error
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"interrupted; the job is still running: `jobrunner wait {job}` or `jobrunner kill {job}`"
        ) from None
    return Outcome(status, cluster_options=cluster_options, is_resumable=not trial_warning_of(status))


def _run_on_cluster(client: "Client", launch: Launch, progress: Progress) -> Outcome:
    from jobrunner.client.launch.job_cluster import wait_for_job
    from jobrunner.client.remote.client import remote_cluster
    from jobrunner.client.remote.upload import submit
    from jobrunner.cluster.run_directory import is_temporary_output

    cluster = remote_cluster(client)
    request = launch.load_job()
    handle = submit(cluster, request)
    with progress(RunStart(request)) as on_status:
        if is_temporary_output(request.output):
            # The caller deletes this output next, so all tasks must have ended.
            wait_for_job(handle, on_status, cleans_up=lambda _: True)
        outcome = follow_on_cluster(handle, on_status, cluster_options=cluster.connection.options)
    return msgspec.structs.replace(
        outcome, output_format=request.graph.output_format, storage=cluster.storage_options()
    )


def _run_inline(launch: Launch, progress: Progress) -> Outcome:
    from jobrunner.client.launch.inline import run_in_process

    settings = launch.load_settings()
    request = launch.load_job()
    slots = default_slots(settings, slots=launch.options.get("slots"))
    with _signals_as_interrupts(launch), progress(RunStart(request)), StorageOptions(settings.storage).applied():
        status = run_in_process(request, settings, slots=slots)
    return Outcome(status, output_format=request.graph.output_format)


def _run_on_ray(launch: Launch, options: LaunchOptions, progress: Progress) -> Outcome:
    from jobrunner.cluster.ray.job import join_ray
    from jobrunner.cluster.ray.placement import with_limits
    from jobrunner.engine.shipping.packing.hash_calls import warn_of_other_hash_seed

    limited = with_limits(launch.load_settings(), workers=launch.options.get("workers"), slots=options["slots"])
    # The job's module may call `ray.init()`.
    request = launch.load_job()
    warn_of_other_hash_seed(request.graph)
    # Threads must not connect at the same time.
    with planning_lock():
        settings = join_ray(_ray_address(options) or "", limited)
    launch = msgspec.structs.replace(
        launch, load_settings=lambda: settings, load_job=lambda: request, shares_hash_seed=lambda: False
    )
    return _run_embedded(launch, options, progress)


def _ray_address(options: LaunchOptions) -> str | None:
    """Return the address of Ray's head, "" for the default one, or None if the job does not run on Ray."""
    if options["ray"] is True:
        return ""
    return options["ray"] or None


def _run_embedded(
    launch: Launch, options: LaunchOptions, progress: Progress, built: "BuiltJob | None" = None
) -> Outcome:
    with (
        _signals_as_interrupts(launch),
        _embedded_cluster(launch, options) as (cluster, spec),
        StorageOptions(spec.settings.storage).applied(),
    ):
        request = launch.load_job()
        with fast_imports():
            from jobrunner.client.launch.job_cluster import prepare_embedded, prepare_on_ray, run_planned_embedded

        if cluster.ray_workers is not None:
            built = prepare_on_ray(request, spec.settings, cluster)
        elif built is None:
            built = prepare_embedded(request, spec.settings, workers=spec.workers, slots=spec.slots)
        cluster.begin_job(request.job, built.plan.output.url)
        cluster.wait_for_masters()
        with progress(RunStart(request, cluster)) as on_status:
            return run_planned_embedded(cluster, built, on_status)


@contextmanager
def _embedded_cluster(launch: Launch, options: LaunchOptions) -> "Iterator[tuple[EmbeddedCluster, EmbeddedSpec]]":
    """Yield the cluster kept from an earlier run if its configuration matches, or a new one. Then keep or stop it."""
    with fast_imports():
        from jobrunner.cluster.embedded import prefork_embedded
    from jobrunner.cluster.idle_cluster import EmbeddedSpec, cluster_cache
    from jobrunner.cluster.prefork import next_inherited_state

    ray = _ray_address(options)

    # Lazy, so that the first cluster is forked before the slow import of the settings validator.
    @cache
    def load_spec() -> EmbeddedSpec:
        settings = launch.load_settings()
        workers = options["workers"] if ray is None else 0
        slots = default_slots(settings, workers=workers, slots=options["slots"])
        return EmbeddedSpec(
            inherited_state=inherited_state,
            settings=settings,
            masters=options["masters"],
            workers=workers,
            slots=slots,
            ray=ray,
        )

    # The workers inherit the working directory.
    with planning_lock():
        shares_hash_seed = launch.shares_hash_seed()
        # The environment, working directory and so on. If None, the cluster is not kept.
        inherited_state = None
        if launch.keeps_cluster and not shares_hash_seed and IN_TASK not in os.environ:
            inherited_state = next_inherited_state()

        cluster = cluster_cache.take(load_spec()) if cluster_cache.has_cluster else None
        if cluster is None:
            launcher = prefork_embedded(shares_hash_seed=shares_hash_seed, has_workers=ray is None)

    try:
        spec = load_spec()
    except BaseException:
        launcher.discard()
        raise
    if cluster is None:
        cluster = launcher.start(spec.settings, masters=spec.masters, workers=spec.workers, slots=spec.slots, ray=ray)

    with ExitStack() as stopping:
        stopping.enter_context(cluster)
        try:
            yield cluster, spec
        finally:
            if spec.may_be_kept and cluster.is_reusable:
                cluster.end_job()
                cluster_cache.keep(cluster, spec)
                stopping.pop_all()


def _tasks_need_this_hash_seed(job: "JobGraph") -> bool:
    """Return whether tasks should be forks of this program, so that `hash()` returns the same values in both.

    Otherwise they start from a fresh interpreter, as on any cluster, so that their work can be resumed.
    """
    from jobrunner.cluster.idle_cluster import cluster_cache
    from jobrunner.engine.shipping.packing.hash_calls import calls_hash, warn_of_other_hash_seed

    if has_hash_seed() or not calls_hash(job):
        return False

    # An idle cluster has threads here, which the kernel may still list just after they have been joined.
    python_threads = [thread.native_id for thread in threading.enumerate()]
    cluster_cache.stop()
    if can_fork(known_threads=python_threads):
        return True

    warn_of_other_hash_seed(job)
    return False


@contextmanager
def _signals_as_interrupts(launch: Launch) -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, if the launch asks for it, so that the job stops with the command.

    Signals that are already ignored, for example under `nohup`, stay ignored.
    """
    if not launch.handles_signals:
        yield
        return

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt(f"interrupted by {signal.Signals(number).name}")

    handled = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is not signal.SIG_IGN]
    try:
        with signal_handler(interrupt, *handled):
            yield
    finally:
        sys.stdout.flush()
