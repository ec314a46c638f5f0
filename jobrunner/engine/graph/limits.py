"""Validation of a job's limits: the resources of each task, and the calls of a map function."""

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal

import msgspec

from jobrunner.engine.functions.rate_limit import CONCURRENCY_MAX, RATE_MAX, RATE_MIN, RETRY_DELAY_MAX_S, RETRY_DELAY_S
from jobrunner.engine.functions.traits import is_async, is_stage_function
from jobrunner.protocol.values import Labels, ResourceRequest
from jobrunner.support.errors import SpecError
from jobrunner.support.spelling import option

CPUS_MAX = 10_000
GPUS_MAX = 1_000
MEMORY_MAX = 1 << 50
_SIZE = re.compile(r"\s*(?P<number>\d+(\.\d+)?)\s*(?P<unit>[a-z]*)\s*", re.IGNORECASE)
_UNITS = {"": 1, "b": 1} | {
    name: base**power
    for power, letter in enumerate("kmgt", 1)
    for name, base in ((f"{letter}ib", 1024), (f"{letter}i", 1024), (f"{letter}b", 1000))
}


def read_resource_request(
    cpus: float | None = None, memory: int | str | None = None, gpus: float | None = None
) -> ResourceRequest:
    """Validate and return a task's resource request. None means one slot's share. Raises SpecError."""
    return ResourceRequest(_milli_cpus(cpus), _memory_bytes(memory), _milli_gpus(gpus))


class StepResources(msgspec.Struct, frozen=True):
    """The ResourceRequest of one step of a dataset. A field that is None takes the run's value."""

    milli_cpus: int | None = None
    memory_bytes: int | None = None
    milli_gpus: int | None = None
    labels: Labels = ()

    @classmethod
    def read(
        cls, *, cpus: float | None, memory: int | str | None, gpus: float | None, labels: Mapping[str, str] | None
    ) -> "StepResources":
        milli_gpus = None if gpus is None else _milli_gpus(gpus)
        return cls(_milli_cpus(cpus) or None, _memory_bytes(memory) or None, milli_gpus, _labels(labels))

    def with_defaults(self, defaults: ResourceRequest) -> ResourceRequest:
        overrides = {name: amount for name, amount in msgspec.structs.asdict(self).items() if amount is not None}
        return msgspec.structs.replace(defaults, **overrides)


def stage_request(steps: Sequence[StepResources], defaults: ResourceRequest) -> ResourceRequest:
    """Return the request of a task that runs all of these steps: the largest amounts, and all labels."""
    requests = [step.with_defaults(defaults) for step in steps] or [defaults]
    return ResourceRequest(
        milli_cpus=max(request.milli_cpus for request in requests),
        memory_bytes=max(request.memory_bytes for request in requests),
        milli_gpus=max(request.milli_gpus for request in requests),
        labels=tuple(sorted({label for request in requests for label in request.labels})),
    )


def _labels(labels: object) -> Labels:
    if labels is None:
        return ()
    if isinstance(labels, Mapping) and all(isinstance(text, str) for pair in labels.items() for text in pair):
        return tuple(sorted(labels.items()))
    raise SpecError(f'labels must map text to text, as in {{"ray.io/accelerator-type": "A10G"}}, not {labels!r}')


def _milli_cpus(cpus: object) -> int:
    if cpus is None:
        return 0
    if isinstance(cpus, bool) or not isinstance(cpus, int | float) or not 0.001 <= cpus <= CPUS_MAX:
        raise SpecError(f"{option('cpus')} must be a number from 0.001 to {CPUS_MAX}, not {cpus!r}")
    return round(cpus * 1000)


def _milli_gpus(gpus: object) -> int:
    if gpus is None:
        return 0
    if isinstance(gpus, int | float) and not isinstance(gpus, bool):
        is_whole = 0 <= gpus <= GPUS_MAX and gpus == int(gpus)
        if is_whole or 0.001 <= gpus < 1:
            # Rounded down, so that six tasks with 1/6 fit on one device.
            return int(round(gpus * 1000, 6))
    raise SpecError(f"{option('gpus')} must be a whole number up to {GPUS_MAX} or a fraction below 1, not {gpus!r}")


def _memory_bytes(memory: object) -> int:
    if memory is None:
        return 0
    size = _parse_size(memory)
    if not 1 << 20 <= size <= MEMORY_MAX:
        raise SpecError(f"{option('memory')} must be at least 1 MiB, in bytes or like 4GiB or 500MB, not {memory!r}")
    return size


def _parse_size(size: object) -> int:
    """Convert a byte count or a string such as "4 GiB" to bytes. Return 0 for any other value."""
    if isinstance(size, bool) or not isinstance(size, int | str):
        return 0
    match = _SIZE.fullmatch(str(size))
    if match is None:
        return 0
    unit = _UNITS.get(match["unit"].lower(), 0)
    return int(Decimal(match["number"]) * unit)


def check_call_limits(concurrency: object, rate_limit: object, functions: Sequence[object]) -> None:
    """Raise SpecError unless these limits are valid for at least one of the map functions. None means no limit."""
    if concurrency is not None:
        _check_concurrency(concurrency, functions)
    if rate_limit is not None:
        _check_rate_limit(rate_limit, functions)


def read_expensive(expensive: object) -> bool:
    """Validate and return the option `expensive`. Raises SpecError."""
    if not isinstance(expensive, bool):
        raise SpecError(f"expensive= must be True or False, not {expensive!r:.200}")
    return expensive


def check_timeout(function: object, *, concurrency: int | None) -> None:
    """Raise SpecError unless a function with `timeout=` makes one call at a time."""
    if (concurrency or 0) > 1 or (is_async(function) and not concurrency):
        raise SpecError(
            "timeout= cannot stop one of several concurrent calls, in threads or async: set a timeout in the library "
            "that the function calls, as in urlopen(url, timeout=30), or pass concurrency=1 and use more slots"
        )


def read_retry_delay(delay: object, *, retries: int) -> float:
    """Validate and return the seconds before the first retry. None means the default. Raises SpecError."""
    if delay is None:
        return RETRY_DELAY_S
    if isinstance(delay, bool) or not isinstance(delay, int | float) or not 0 <= delay <= RETRY_DELAY_MAX_S:
        raise SpecError(f"retry_delay= must be a number of seconds from 0 to {RETRY_DELAY_MAX_S:g}, not {delay!r}")
    if not retries:
        raise SpecError(f"retry_delay={delay!r} has no effect without retries=")
    return float(delay)


def _check_concurrency(concurrency: object, functions: Sequence[object]) -> None:
    if isinstance(concurrency, bool) or not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
        raise SpecError(f"concurrency= must be an integer from 1 to {CONCURRENCY_MAX}, not {concurrency!r}")
    if any(is_async(function) and not is_stage_function(function) for function in functions):
        return
    if not functions or any(map(is_stage_function, functions)):
        raise SpecError(f"concurrency={concurrency} works only with a function of a record or a batch")

    # Not all of the functions may be thread-safe.
    if any(function is not functions[0] for function in functions):
        raise SpecError(
            f"concurrency={concurrency} cannot apply to several functions that are not async; set it for each, "
            "as in Step(map=function, concurrency=8)"
        )


def _check_rate_limit(rate: object, functions: Sequence[object]) -> None:
    if isinstance(rate, bool) or not isinstance(rate, int | float) or not RATE_MIN <= rate <= RATE_MAX:
        raise SpecError(f"rate_limit= must be from {RATE_MIN:g} to {RATE_MAX:g} calls per second, not {rate!r}")
    # If any function is async, the limit applies only to the async ones.
    limited = [function for function in functions if is_async(function)] or functions
    if any(map(is_stage_function, limited)):
        raise SpecError("rate_limit= needs a function of a record or a batch, not a @whole_split function")
