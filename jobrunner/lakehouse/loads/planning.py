"""The entry point of loads, which the runner finds by name."""

from msgspec.structs import replace

from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.lakehouse.loads.load import checked_load
from jobrunner.support.settings.structs import Settings


def plan_load(request: JobRequest, settings: Settings) -> JobGraph:
    """Return the request's graph with its `load`, and with the chosen input of its incremental sources.

    Raises IdleRun if there is nothing to do, and SpecError.
    """
    if not request.graph.is_incremental:
        return replace(request.graph, load=checked_load(request, settings))

    # Lazy, because every write of a dataset passes through here.
    from jobrunner.lakehouse.loads.incremental import with_new_files

    return with_new_files(request, settings)
