"""`configure`: the default options of a program, or of one `with` block."""

from contextlib import AbstractContextManager
from typing import Unpack

from jobrunner.engine.graph.limits import read_resource_request
from jobrunner.protocol.default_options import set_defaults
from jobrunner.protocol.run_options import (
    DefaultOptions,
    RunOptions,
    WriteOptions,
    check_combination,
    check_names,
    declared,
    resolve_options,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call


@public_call
def configure(**options: Unpack[DefaultOptions]) -> AbstractContextManager[None]:
    """Set default options for datasets and `Job.run`: where jobs run, and what their tasks need.

    A plain call applies to the rest of the program. In a `with` statement, it applies only to the block, and only to
    the current thread or asyncio task. Later calls take precedence, and so do the arguments of a run or a `Job`.

    Args:
        **options: The options that `RunOptions` lists under "Where" and "Tasks". None removes a default.
            `cluster`, `ray` and `inline` replace each other. `settings` are merged key by key.

    Returns:
        A context manager, which a plain call can ignore.

    Raises:
        SpecError: An option is invalid, or belongs to a single job, as `job_id` and `mode` do.

    Examples:
        >>> with jr.configure(inline=True):
        ...     jr.from_items([1, 2]).map(str).collect()
        ['1', '2']
    """
    for name in options:
        if name not in declared(DefaultOptions) and name in declared(RunOptions) | declared(WriteOptions):
            raise SpecError(f"{name}= belongs to a single job, so it has no default; pass it to the call that runs it")
    check_names(DefaultOptions, options)
    resolve_options(DefaultOptions, {name: value for name, value in options.items() if value is not None})
    if options.get("settings") is not None:
        # Lazy: workers do not need it.
        from jobrunner.support.settings.loader import checked_settings

        checked_settings(options["settings"])
    read_resource_request(options.get("cpus"), options.get("memory"), options.get("gpus"))
    check_combination(options)

    return set_defaults(options)
