"""Chooses the committer that will publish a job's output, such as that of a directory or of a Delta table."""

from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.registry import choose_committer, file_committer, table_committer
from jobrunner.data.formats.outputs import TransactionalFormat
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.storage.urls import is_database_url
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
    elif graph.is_single_file:
        committer = file_committer(request.output)
    else:
        committer = choose_committer(request.output, settings.output.commit)

    output_request = OutputRequest(
        url=request.output,
        mode=request.file_mode,
        input=graph.provenance(),
        format=graph.output_format,
        is_trial=bool(request.limit),
        load_terms=graph.load and graph.load.commit_terms(),
        needs_lock=bool(settings.output.external_lock),
        schema=graph.schemas.get(MAIN_OUTPUT, ""),
        settings=settings.output,
    )
    return committer, output_request
