"""Chooses the committer that will publish a job's output, such as that of a directory or of a Delta table.

The options of incremental loads are validated here too, because not every kind of output supports them.
"""

import msgspec

from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.registry import choose_committer, table_committer
from jobrunner.data.formats.outputs import TransactionalFormat
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.storage.urls import is_database_url
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


def choose_output(request: JobRequest, settings: Settings) -> tuple[type[OutputCommitter], OutputRequest]:
    """Return the committer of a job's output, and the request to pass to it. Raises SpecError."""
    graph = request.graph
    require_extras([graph.output_format])
    if isinstance(graph.output_format, TransactionalFormat):
        committer = table_committer(graph.output_format)
    elif is_database_url(request.output):
        raise SpecError("the output is the URL of a database, which needs write_database or the format Database")
    else:
        committer = choose_committer(request.output, settings.output.commit)

    output_request = OutputRequest(
        url=request.output,
        mode=request.file_mode,
        input=graph.provenance(),
        format=graph.output_format,
        is_trial=bool(request.limit),
        new_key=graph.new_key,
        needs_lock=bool(settings.output.external_lock),
        schema=graph.schemas.get(MAIN_OUTPUT, ""),
        settings=settings.output,
    )
    return committer, output_request


def checked_as_load(request: JobRequest, settings: Settings) -> JobGraph:
    """Apply a dataset's rules for new rows, and return its graph with what they have found. Raises SpecError."""
    graph = request.graph
    if graph.logical_plan is None:
        return graph

    def is_output(input: Provenance) -> bool:
        committer, output_request = choose_output(request, settings)
        return committer.is_own_input(msgspec.structs.replace(output_request, input=input))

    return graph.logical_plan.checked_as_load(graph, is_output, mode=request.mode, per_run=request.options["per_run"])
