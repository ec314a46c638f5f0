"""The runs of a Python program: from its options to a `Launch`, and from the outcome to a `JobResult`."""

import os
import re
import sys
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, cast

import msgspec

from jobrunner.client.launch.cluster_start import expecting_run, tasks_need_this_hash_seed
from jobrunner.client.launch.progress import OnStatus, Outcome, RunStart
from jobrunner.client.launch.progress_lines import PlainDisplay
from jobrunner.client.launch.request import Launch, LocalQuery
from jobrunner.client.launch.run import run_job
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.protocol.run_options import (
    LaunchOptions,
    RunOptions,
    SubmitOptions,
    resolve_options,
    select_options,
)
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.public_calls import adopt_user_frames
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.streams import reopen_closed_streams

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.client.remote.handle import JobResult
    from jobrunner.engine.graph.stages import JobDefinition

_ADDRESS_LIST = re.compile(r"[^/]+:\d+")


class QueryResult(msgspec.Struct, frozen=True):
    """The result of a job whose records the program reads back."""

    result: "JobResult"
    classes: tuple[type, ...]  # The user's classes, which the records may refer to.


def run_from_python(
    job: "JobDefinition", run_options: RunOptions, local_query: LocalQuery | None = None
) -> "JobResult":
    """Run a job with options that already include the defaults of `configure`."""
    return _result(_outcome(job, run_options, local_query))


def run_query(job: "JobDefinition", run_options: RunOptions, local_query: LocalQuery | None) -> QueryResult:
    """Like `run_from_python`, for a job that a `local_query` may keep in this process."""
    outcome = _outcome(job, run_options, local_query)
    result = _result(outcome)
    if outcome.classes is not None:
        return QueryResult(result, outcome.classes)

    # Another run with this `job_id` has stored the records, so nothing has inspected the stages yet.
    from jobrunner.engine.graph.stages import graph_of
    from jobrunner.engine.shipping.packing.pickling import snapshot_of

    with planning_lock():
        return QueryResult(result, tuple(snapshot_of(graph_of(job)).classes))


def _outcome(job: "JobDefinition", options: RunOptions, local_query: LocalQuery | None = None) -> Outcome:
    from jobrunner.engine.graph.stages import graph_of

    reopen_closed_streams()
    if local_query is not None and local_query.is_small is None:
        # More tasks would only run in sequence.
        options = {"mappers": 1, **options, "slots": 1}

    urls = [source.urls for source in graph_of(job).sources]
    with nullcontext() if local_query else expecting_run(options, urls=urls):
        return run_job(_python_launch(job, options, local_query), partial(_python_progress, options))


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


def _python_launch(job: "JobDefinition", options: RunOptions, local_query: LocalQuery | None) -> Launch:
    with fast_imports():
        from jobrunner.client.submission.requests import make_request
        from jobrunner.engine.graph.stages import graph_of

    connect = None
    if options.get("cluster") is not None:
        connect = partial(open_cluster, options)
    return Launch(
        options=select_options(LaunchOptions, options),
        load_settings=partial(checked_settings, options.get("settings")),
        connect=connect,
        load_job=lambda: make_request(job, **select_options(SubmitOptions, options)),
        shares_hash_seed=partial(tasks_need_this_hash_seed, graph_of(job)),
        keeps_cluster=True,
        local_query=local_query,
    )


def _python_progress(options: RunOptions, started: RunStart) -> AbstractContextManager[OnStatus | None]:
    from jobrunner.client.remote.notebook import is_notebook, notebook_progress

    if options.get("progress") is False or options.get("inline"):
        return nullcontext()
    if is_notebook():
        return notebook_progress(started.ui_url)

    show = None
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

    try:
        return result_for_python(
            outcome.status, outcome.cluster_options, storage=outcome.storage, is_resumable=outcome.is_resumable
        )
    except TaskError as error:
        if outcome.inline_error is not None:
            adopt_user_frames(error, outcome.inline_error)
        raise
