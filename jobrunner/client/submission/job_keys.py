"""Computes the digests that tell whether a run with a known `job_id` is the same job as before.

Repeating a job is harmless, as when a scheduler retries it. Reusing its id for a different job is an error.
"""

import hashlib
from ast import literal_eval
from collections.abc import Mapping, Sequence
from itertools import islice, permutations, product

import msgspec

from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.program.reach import reach_of
from jobrunner.engine.shipping.packing.local_modules import local_files
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.params import SetLiteral, sets_in

_SHUFFLED_ITEMS_MAX = 8
_ORDERS_MAX = 50_000  # They take about a fifth of a second, and only a run that would be refused tries them all.


def make_key(text: str, request: JobRequest) -> JobKey:
    """Return the key of a request. The input is not read, since it may be gone when the job is repeated."""
    inputs = sorted(set(request.graph.provenance().identity))
    params = _params_digest(request.params, request.limit)
    return JobKey(text=text, inputs=_digest(inputs), params=params, code=_code_digest(request.graph))


def has_params_of(request: JobRequest, stored: JobKey) -> bool:
    """Return whether a stored key was made from the request's parameters and limit.

    Release 0.1.0 hashed the items of a set in whichever order its process had them, so other orders are tried too.
    """
    sets = {repr(items): items for text in request.params.values() for items in sets_in(text)}
    for orders in islice(product(*map(_orders_of, sets.values())), _ORDERS_MAX):
        texts = {name: str(value) for name, value in request.params.items()}
        for literal, order in zip(sets, orders, strict=True):
            texts = {name: text.replace(literal, repr(SetLiteral(order))) for name, text in texts.items()}
        if _params_digest(texts, request.limit) == stored.params:
            return True
    return False


def _orders_of(items: SetLiteral) -> list[Sequence[str]]:
    if len(items) <= _SHUFFLED_ITEMS_MAX:
        return list(permutations(items))

    # A large set has too many. If its items are numbers, or the hash seed is fixed, it likely had this process's order.
    own_order = list(map(repr, literal_eval(repr(items))))
    return [items, own_order]


def _params_digest(params: Mapping[str, object], limit: int) -> str:
    texts = sorted((name, str(value)) for name, value in params.items())
    return _digest([texts, limit])


@planning_lock()
def _code_digest(graph: JobGraph) -> str:
    """Hash the user's code and the values that it can reach."""
    functions = list(graph.user_functions())
    # The digest precedes planning and is stored, so it cannot use the snapshot of the compiled stages.
    snapshot = reach_of(functions, graph.module, local_files)
    fingerprints = list(map(snapshot.hasher.fingerprint, snapshot.codes))
    fingerprints += [reached.fingerprint for reached in snapshot.reached.values()]
    parts = {fingerprint.hex() for fingerprint in fingerprints}
    # Functions of installed packages are identified by name. A dataset is identified by a summary of its operations,
    # because the functions that the operations compile to vary with the input.
    function_names = (getattr(function, "__qualname__", type(function).__name__) for function in functions)
    names = graph.description.summary or list(function_names)
    return _digest([sorted(parts), names])


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:32]
