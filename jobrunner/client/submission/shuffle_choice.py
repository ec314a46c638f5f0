"""Chooses how many reduce tasks a run has, which range of keys each one gets, and how much memory it needs."""

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

import msgspec

from jobrunner.engine.functions.total_order import choose_range_bounds
from jobrunner.engine.planner.build import ShuffleParameters, input_plans
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.planner.splits import InputDivision
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.variables import resolve_env, temporary_variables
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability.machine_info import machine_bytes

if TYPE_CHECKING:
    from jobrunner.engine.resume.submitter.resumption import Resumption

# Reading the cgroup limits takes 10% of the time to submit a small job.
_machine_bytes = cache(machine_bytes)


def choose_shuffle(
    request: JobRequest,
    settings: Settings,
    division: InputDivision,
    resumption: "Resumption",
    *,
    bundle: bytes,
    slots: Callable[[], int],
) -> ShuffleParameters:
    """Choose the reducers and their key ranges. A resumed run keeps those of the earlier one if it can."""
    graph = request.graph
    reducers = request.options["reducers"] or 0
    slots_to_fill = slots() if any(stage.is_spread for stage in graph.stages) else 0
    if graph.has_reduce and not reducers:
        # With a limit, the job reads very little.
        input_bytes = 0 if request.limit else division.data_bytes
        slots_to_fill = slots()
        reducers = resumption.planned_reducers(input_bytes, slots=slots_to_fill, tasks_max=settings.limits.tasks_max)

    range_bounds = resumption.earlier_range_bounds(graph, reducers) or _sample_range_bounds(
        request, division, bundle, reducers
    )
    return ShuffleParameters(reducers=reducers, range_bounds=range_bounds, slots=slots_to_fill)


def with_known_memory(
    shuffle: ShuffleParameters, settings: Settings, slots: Callable[[], int], *, one_host: bool, shares_settings: bool
) -> ShuffleParameters:
    """Add the memory of the host if all workers run on this one, and that of a slot if they use these settings."""
    host_bytes = _machine_bytes() if one_host else 0
    slot_bytes = _slot_bytes(settings, slots()) if shares_settings else 0
    return msgspec.structs.replace(shuffle, host_bytes=host_bytes, slot_bytes=slot_bytes)


def _slot_bytes(settings: Settings, slots: int) -> int:
    # Local execution must not import the worker package.
    from jobrunner.worker.resources import memory_share

    return memory_share(settings.worker.memory_bytes, slots=max(1, slots))


def _sample_range_bounds(
    request: JobRequest, division: InputDivision, bundle: bytes, reducers: int
) -> list[bytes] | None:
    """Return the encoded partition boundaries, or None unless the submitter samples the input for TotalOrder()."""
    graph = request.graph
    if not graph.samples_input:
        return None

    # Sampling would map records beyond the limit, so send all keys to one reducer instead.
    if request.limit:
        return choose_range_bounds((), reducers)
    from jobrunner.client.submission.input_sampler import sample_range_bounds
    from jobrunner.engine.shipping.loading.side_files import temporary_side_files

    with temporary_side_files(open_code(bundle).files), temporary_variables(resolve_env(graph.env)):
        return sample_range_bounds(
            graph.stages[0].functions,
            input_plans(graph, division.section)[0],
            division.files,
            reducers=reducers,
            job=request.job,
            params=request.params,
            whole_files=division.has_whole_files,
        )
