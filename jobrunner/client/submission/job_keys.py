"""Computes the digests that tell whether a run with a known `job_id` is the same job as before.

Repeating a job is harmless, as when a scheduler retries it. Reusing its id for a different job is an error.
"""

import hashlib

import msgspec

from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.shipping.packing.snapshot import CapturedGlobals
from jobrunner.support.spec.job_key import JobKey


def make_key(text: str, request: JobRequest) -> JobKey:
    """Return the key of a request. The input is not read, since it may be gone when the job is repeated."""
    inputs = sorted(set(request.graph.provenance().identity))
    params = sorted((name, str(value)) for name, value in request.params.items())
    return JobKey(
        text=text, inputs=_digest(inputs), params=_digest([params, request.limit]), code=_code_digest(request.graph)
    )


@planning_lock()
def _code_digest(graph: JobGraph) -> str:
    """Hash the user's code and the values that it can reach."""
    functions = list(graph.user_functions())
    snapshot = CapturedGlobals(functions, graph.module)
    parts = {snapshot.fingerprint(part).hex() for part in (*snapshot.codes, *snapshot.values())}
    # Functions of installed packages are identified by name. A dataset is identified by a summary of its operations,
    # because the functions that the operations compile to vary with the input.
    function_names = (getattr(function, "__qualname__", type(function).__name__) for function in functions)
    names = graph.dataset_summary or list(function_names)
    return _digest([sorted(parts), names])


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:32]
