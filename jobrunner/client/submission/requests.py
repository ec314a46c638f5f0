"""Validates a job and the options of its run, and combines them in a `JobRequest`. No input is read yet."""

import getpass
import os
import re
import secrets
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Unpack, cast, get_args

import msgspec

from jobrunner.client.submission.job_keys import make_key
from jobrunner.data.formats.outputs import TransactionalFormat, with_mode
from jobrunner.data.formats.source_kinds import urls_or_default
from jobrunner.data.formats.values.items import ITEMS_URL, Items
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import JobDefinition, JobGraph, Source, graph_of
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.shipping.loading.importing import refuse_during_import
from jobrunner.protocol.run_options import SubmitOptions, check_utf8, parse_urls, resolve_options
from jobrunner.protocol.secret_masking import program_command
from jobrunner.support.error_text import shown_value
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import new_job_id
from jobrunner.support.spec.params import refuse_read_outside_task
from jobrunner.support.spec.plan_values import FileMode
from jobrunner.support.spelling import option
from jobrunner.support.system.clock import wall_ms

if TYPE_CHECKING:
    pass

_REDUCERS_MAX = 1_000_000

_JOB_NAME = re.compile(r"[^\x00-\x1f\x7f]{1,200}")


def make_request(job: JobDefinition, *, command: str | None = None, **arguments: Unpack[SubmitOptions]) -> JobRequest:
    """Validate the options of a run against the job, and give the run its id. Raises SpecError.

    `command` is the submitting command that `status` displays. It defaults to this program, without its arguments.
    """
    # A worker that imports the user's script must not submit the job again.
    refuse_during_import()
    if not isinstance(job, JobDefinition):
        raise SpecError(f"the job must be a Job, such as Job(map=...) or dataset.to_job(format), not {job!r}")

    options = resolve_options(SubmitOptions, arguments)
    refuse_read_outside_task(options["params"] or ())

    if "mode" in arguments:
        job = _with_mode(job, options["mode"])
    graph = _with_incremental(_with_given_input(graph_of(job), options), options)
    graph = msgspec.structs.replace(graph, max_error_rate=options["max_error_rate"])
    _check_reducers(graph, options["reducers"])

    output = os.fspath(options["output"])
    if not output:
        raise SpecError(f"{option('output')} must be the path or URL of a directory, not ''")

    if command is None:
        command = program_command(sys.argv)
    request = JobRequest(
        graph=graph,
        options=options,
        job=new_job_id(wall_ms(), secrets.randbits(80)),
        name=_job_name(graph, options["name"] or _dataset_name(graph, output)),
        input=tuple(urls_of(source) for source in graph.sources),
        output=output,
        user=options["user"] or this_user(),
        command=command,
    )

    if options["job_id"] is None:
        return request
    return msgspec.structs.replace(request, key=make_key(options["job_id"], request))


def this_user() -> str:
    """Return the name under which jobs are submitted by default."""
    try:
        return getpass.getuser()
    except OSError, KeyError, ImportError:
        # A container's user may have no name.
        return ""


def _with_mode(job: JobDefinition, mode: str) -> JobDefinition:
    """Check the option `mode`, and pass it to the format if the output is a table. Raises SpecError."""
    format = graph_of(job).output_format
    if isinstance(format, TransactionalFormat):
        return job._with_output_format(with_mode(format, mode))
    if mode not in get_args(FileMode):
        raise SpecError(
            f"{option('mode', mode)} needs a Delta, Iceberg or database table as the output; "
            "the modes for files are error, overwrite and overwrite_all"
        )
    return job


def _with_given_input(graph: JobGraph, options: SubmitOptions) -> JobGraph:
    """Return the graph that reads the option `input` or `items`, if one is given. Raises SpecError."""
    urls = cast(tuple[str, ...], options["input"])
    job_source = graph.sources[0]
    if options["items"] is not None:
        if urls or not graph.has_uniform_inputs:
            other = "input=" if urls else "the job's own inputs"
            raise SpecError(f"items= cannot be combined with {other}; use Job(inputs=[Input.from_items(...), ...])")
        return graph.with_source(Source(ITEMS_URL, Items(options["items"]), job_source.map))
    if not urls:
        return graph
    if not graph.has_uniform_inputs:
        reason = "because the job's own inputs have several formats or map functions"
        raise SpecError(f"the input {urls[0]} cannot be used, {reason}")
    if isinstance(job_source.format, Items):
        raise SpecError(f"the input {urls[0]} cannot be used, because the job reads its own items")
    return graph.with_source(msgspec.structs.replace(job_source, urls=urls, origin=None))


def _with_incremental(graph: JobGraph, options: SubmitOptions) -> JobGraph:
    if options["incremental"]:
        if len(graph.sources) > 1:
            fix = "pass incremental=True to the inputs that it applies to"
            raise SpecError(f"{option('incremental', True)} is ambiguous for a job with several inputs; {fix}")
        (source,) = graph.sources
        graph = graph.with_source(msgspec.structs.replace(source, incremental=source.incremental or ChosenInput()))
    on_changed = options["on_changed"]
    if on_changed is None:
        return graph
    if not graph.is_incremental:
        raise SpecError(f"{option('on_changed')} needs {option('incremental', True)}")

    def change(source: Source) -> Source:
        if source.incremental is None:
            return source
        return msgspec.structs.replace(source, incremental=ChosenInput(on_changed))

    return graph.with_sources(change)


def urls_of(source: Source) -> tuple[str, ...]:
    urls = urls_or_default(source.format, parse_urls("input", source.urls))
    if not urls:
        raise SpecError("the job has no input; give at least one file, glob, directory or URL, or items")
    if "" in urls:
        raise SpecError(f"input {urls.index('') + 1} is an empty string; give a file, glob, directory or URL")
    return urls


def _check_reducers(graph: JobGraph, reducers: int | None) -> None:
    if reducers is None:
        return
    if reducers > _REDUCERS_MAX:
        raise SpecError(f"{option('reducers')} must be an integer from 1 to {_REDUCERS_MAX}, not {reducers}")
    if graph.has_reduce and not reducers:
        raise SpecError(f"{option('reducers')} must be at least 1, because the job has a reduce function")
    if reducers and not graph.has_reduce and graph.logical_plan is None:
        raise SpecError(f"{option('reducers', reducers)} cannot be used, because the job has no reduce function")


def _dataset_name(graph: JobGraph, output: str) -> str:
    """Return a name such as "daily:orders", from the script and the output. Return "" for a `Job`."""
    if not graph.description.summary:
        return ""
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "dataset")
    name = script.parent.name if script.stem == "__main__" else script.stem
    # Otherwise the output is temporary.
    if graph.logical_plan is not None:
        name += f":{Path(shown_url(output)).name}"
    return re.sub(r"[^\w.:=-]", "_", name)[:200]


def _job_name(graph: JobGraph, default: str) -> str:
    """Return the job's own name, falling back to `default` and then to its map function's name. Raises SpecError."""
    function = graph.first_map
    function_name = getattr(function, "__name__", None) or type(function).__name__
    name = graph.name or default or str(function_name).strip("<>")
    if not isinstance(name, str) or not _JOB_NAME.fullmatch(name):
        allowed = "text of 1 to 200 characters without control characters"
        raise SpecError(f"a job's name must be {allowed}, not {shown_value(name)}")
    check_utf8("name", [name])
    return name
