"""What Python and the command line pass to `run_job`."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import msgspec

from jobrunner.protocol.run_options import (
    LaunchOptions,
)
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.engine.planner.request import JobRequest
    from jobrunner.support.spec.plan_values import PlannedInput


class LocalQuery(msgspec.Struct, frozen=True, kw_only=True):
    """A dataset's offer to run a job in this process. The job calls none of the user's functions."""

    # Judges the input once it is listed. None if it is known to be small, so that one task is enough.
    is_small: "Callable[[Sequence[PlannedInput]], bool] | None" = None
    is_preview: bool = False  # See `JobRequest`.
    is_read_here: bool = False  # See `JobRequest`. The job must then be sure to stay in this process.
    is_write: bool = False  # The output is the user's, so earlier runs may have left something there.


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """A job to run, and the place to run it."""

    # The options that the user passed. `load_settings` and `connect` are used instead of `settings` and `cluster`.
    options: LaunchOptions
    load_settings: Callable[[], Settings]
    connect: "Callable[[], AbstractContextManager[Client]] | None"  # Set to use a running cluster and its settings.
    load_job: "Callable[[], JobRequest]"
    shares_hash_seed: Callable[[], bool]  # Whether to fork tasks from this process, so that `hash()` agrees in both.
    handles_signals: bool = False  # SIGTERM and SIGHUP act like Ctrl-C, unless the job's cluster outlives this process.
    keeps_cluster: bool = False  # An embedded cluster may serve later runs of this process.
    local_query: LocalQuery | None = None


def ray_address(options: LaunchOptions) -> str | None:
    """Return the address of Ray's head, "" for the default one, or None if the job does not run on Ray."""
    if options["ray"] is True:
        return ""
    return options["ray"] or None
