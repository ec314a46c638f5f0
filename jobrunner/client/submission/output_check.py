"""Checks that a job is allowed to write to its output location.

The submitter also writes a marker file there, the *sentinel*. A worker that cannot find it does not share that storage
with the submitter, although the path is the same.
"""

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from jobrunner.client.submission.output_choice import choose_output
from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.commit.manifest import decode_manifest, describe_dropped, partitions_of
from jobrunner.commit.registry import committer_for
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat, part_sink
from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, open_input, storage_errors
from jobrunner.data.storage.partition_columns import path_columns
from jobrunner.data.storage.urls import refuse_ray_working_directory, shown_url
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.support.errors import JobrunnerError, OutcomeUnknown, SpecError
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    from jobrunner.engine.planner.plan import JobPlan
    from jobrunner.support.spec.plan_values import OutputTarget


def check_output(request: JobRequest, settings: Settings) -> "OutputTarget":
    """Check that the job may write its output. Return its canonical URL and its committer."""
    if settings.output.external_lock:
        from jobrunner.master.external_locks.address import parse_external_lock

        parse_external_lock(settings.output.external_lock)
    graph = request.graph
    _check_table_is_only_output(graph, settings)
    if graph.is_single_file:
        _check_single_file(request, settings)
    committer, output_request = choose_output(request, settings)
    target = committer.validate(output_request)
    refuse_ray_working_directory("output", target.url)
    if output_request.mode == "overwrite" and not graph.is_single_file:
        _check_partitioning(graph, target.url)
    return target


def _check_table_is_only_output(graph: JobGraph, settings: Settings) -> None:
    """Reject other outputs beside a table, since no transaction would cover both."""
    formats = {**graph.outputs, **graph.named_outputs}
    for format in formats.values():
        if isinstance(format, TransactionalFormat) and len(formats) > 1:
            output = "a database" if isinstance(format, DatabaseFormat) else "a table"
            raise SpecError(f"a job that writes to {output} cannot have named outputs: {', '.join(formats)}")

    keeps_records = graph.keeps_bad_records or graph.keeps_unreadable_records(settings.input.bad_records)
    if keeps_records and isinstance(graph.output_format, DatabaseFormat):
        fix = 'set on_error and input.bad_records to "fail" or "skip"'
        raise SpecError(f"a database has no place for kept records; {fix}")


def _check_single_file(request: JobRequest, settings: Settings) -> None:
    graph = request.graph
    format = graph.output_format
    needs_directory = {
        "partition_by=": format.partitioning(),
        "max_file_bytes=": part_sink(format).file_bytes_max(),
        "job_id=": request.key,
        'on_error="keep"': graph.keeps_bad_records or graph.keeps_unreadable_records(settings.input.bad_records),
    }
    for name in filter(needs_directory.get, needs_directory):
        raise SpecError(f"{name} needs a directory as the output, so it cannot be combined with single_file=True")


def _check_partitioning(graph: JobGraph, url: str) -> None:
    """Refuse to overwrite an output that is partitioned by other columns. Partition values are checked at commit."""
    try:
        with open_input(f"{url}/{SUCCESS}") as file:
            manifest = decode_manifest(file.read(), where=url)
        old_partitions = partitions_of((part.output, part.name) for part in manifest.files)
    except (*NOT_FOUND_ERRORS, JobrunnerError):
        # There is no output, or it has no manifest.
        return
    formats = {**graph.outputs, **graph.named_outputs}
    columns = {name: list(format.partitioning()) for name, format in formats.items()}
    dropped = [name for (output, key), name in old_partitions.items() if list(path_columns(key)) != columns.get(output)]
    if dropped:
        raise SpecError(f"output: {describe_dropped(shown_url(url), dropped)}")


@contextlib.contextmanager
def sentinel(plan: "JobPlan") -> Iterator[None]:
    """Write the sentinel with which workers verify that they see the same output (see commit/directory/paths.py).

    If the block raises an error that proves the job was not accepted, the sentinel is deleted here. Otherwise the job's
    cleanup deletes it. Raises SpecError if writing fails.
    """
    committer = committer_for(plan)
    with storage_errors(f"output: cannot write to {plan.output.url}", brief=True):
        committer.write_sentinel()
    try:
        yield
    except JobrunnerError as error:
        # OutcomeUnknown means that the masters may have accepted the job.
        if not isinstance(error, OutcomeUnknown):
            with contextlib.suppress(OSError):
                committer.delete_sentinel()
        raise
