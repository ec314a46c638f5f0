"""The handling of an exception that a user's function raises for one record. See `engine/runtime/record_errors.py`."""

import math
from typing import get_args

import msgspec

from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import BadRecordPolicy

RETRIES_MAX = 100
_RESULTS_OF = " the results of "
BAD_ROW_FIX = 'on_error="skip" or "keep" makes write_delta and write_iceberg leave such rows out'


class ErrorPolicy(msgspec.Struct, frozen=True):
    """The arguments `on_error`, `retries` and `timeout` of one function. The job counts its calls under `name`."""

    on_error: BadRecordPolicy = "fail"
    retries: int = 0
    name: str = ""
    timeout_s: float = 0.0  # 0 means no timeout.

    @property
    def is_default(self) -> bool:
        return self.on_error == "fail" and not self.retries and not self.timeout_s

    def for_results(self, step: str) -> "ErrorPolicy":
        """Return the policy under which the function's results are counted at a step, such as "writing"."""
        return msgspec.structs.replace(self, name=f"{step}{_RESULTS_OF}{self.name}")


def function_counted_as(name: str) -> str:
    """Return the name of the function whose calls or results are counted under this name."""
    return name.rpartition(_RESULTS_OF)[2]


def error_policy(on_error: BadRecordPolicy, retries: int, timeout: float | None = None) -> ErrorPolicy | None:
    """Return the policy for a user's arguments, or None for the defaults. Raises SpecError."""
    if on_error not in get_args(BadRecordPolicy):
        raise SpecError(f'on_error= must be "fail", "skip" or "keep", not {on_error!r}')
    if isinstance(retries, bool) or not isinstance(retries, int) or not 0 <= retries <= RETRIES_MAX:
        raise SpecError(f"retries= must be an integer from 0 to {RETRIES_MAX}, not {retries!r}")
    is_number = isinstance(timeout, int | float) and not isinstance(timeout, bool)
    if timeout is not None and not (is_number and 0 < timeout < math.inf):
        raise SpecError(f"timeout= must be a positive number of seconds, not {timeout!r}")
    if on_error == "fail" and not retries and not timeout:
        return None
    return ErrorPolicy(on_error, retries, timeout_s=float(timeout or 0))


def refuse_policy(policy: ErrorPolicy | None, reason: str) -> None:
    """Raise SpecError if `on_error`, `retries` or `timeout` is set. `reason` completes the message."""
    if policy is None:
        return
    if policy.on_error != "fail":
        raise SpecError(f'on_error="{policy.on_error}" cannot be used {reason}')
    if policy.timeout_s:
        raise SpecError(f"timeout= cannot be used {reason}")
    raise SpecError(f"retries= cannot be used {reason}")
